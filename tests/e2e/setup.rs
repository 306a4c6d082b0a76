//! `ringctl setup`: its directory, and nodes that run with the files of its bundles.
//! `tests/packages/production` installs them with `ringctl join`.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;
use std::process::Command;

use ringcache_test_support::text;

use crate::server::{Directory, ringcached_command, ringcached_path, run};

fn setup(folder: &Directory, arguments: &str) -> (Option<i32>, String) {
    let mut command = Command::new(ringcached_path().with_file_name("ringctl"));
    let output = run(command.current_dir(folder.path()).arg("setup").args(arguments.split(' ')));
    (output.status.code(), text(&output.stdout) + &text(&output.stderr))
}

fn files(folder: &Directory) -> BTreeMap<PathBuf, Vec<u8>> {
    let entries = fs::read_dir(folder.path().join("cluster")).into_iter().flatten().flatten();
    entries.map(|entry| (entry.path(), fs::read(entry.path()).unwrap())).collect()
}

/// The flags in a file of a bundle, which is unpacked into `folder`.
fn flags(folder: &Directory, bundle: &str, file: &str) -> Vec<String> {
    let mut tar = Command::new("tar");
    let unpacked =
        run(tar.current_dir(folder.path()).args(["-xf", &format!("cluster/{bundle}.tar")]));
    assert!(unpacked.status.success(), "{unpacked:?}");
    let options = fs::read_to_string(folder.path().join("etc").join(file)).unwrap();
    let options =
        options.split('"').nth(1).unwrap().replace("/run/ringcache/", "").replace("/etc", "etc");
    options.split_whitespace().filter(|word| *word != "\\").map(str::to_owned).collect()
}

#[test]
fn the_nodes_accept_the_files_and_fit_into_the_memory() {
    let folder = Directory::create();
    let (code, output) =
        setup(&folder, "a B --witness 10.0.0.3 --memory 0.5g --client dalli -- -I 2m");
    assert!(code == Some(0) && output.contains("list a:11211,b:11211,"), "{output}");
    for (bundle, file) in [
        ("a", "ringcached-1.conf"),
        ("b", "ringcached-2.conf"),
        ("10.0.0.3", "ringcached-1.conf"),
        ("application", "ringcached.conf"),
    ] {
        let flags = flags(&folder, bundle, file);
        let ask = |question| {
            let mut node = ringcached_command();
            node.current_dir(folder.path()).env("STATE_DIRECTORY", folder.path());
            let output = run(node.args(&flags).args(["-l", "127.0.0.1", question]));
            assert!(output.status.success(), "{bundle}: {output:?}");
            text(&output.stdout)
        };
        assert!(ask("--check").starts_with("These flags work"));
        assert!(ask("--memory-needed").trim().parse::<u64>().unwrap() <= 256);
        assert!(flags.contains(&"-I".to_owned()), "{bundle}");
    }
    let secret = fs::read_to_string(folder.path().join("cluster/secret")).unwrap();
    assert!(!output.contains(secret.trim()));
    for (path, contents) in files(&folder) {
        assert_eq!(fs::metadata(&path).unwrap().mode() & 0o777, 0o600, "{path:?}");
        let is_for_nodes = !path.ends_with("application.tar");
        assert!(is_for_nodes || !text(&contents).contains(secret.trim()));
    }
}

#[test]
fn a_proxy_is_advised_for_a_client_that_cannot_skip_a_dead_server() {
    for (client, needs_proxy) in [("libmemcached", true), ("dalli", false)] {
        let arguments = format!("a b c --memory 1g --client {client}");
        let (code, output) = setup(&Directory::create(), &arguments);
        assert_eq!((code, output.contains("use a proxy")), (Some(0), needs_proxy), "{output}");
        assert_eq!(output.contains("with the settings"), !needs_proxy, "{output}");
    }
}

#[test]
fn a_change_keeps_the_secrets_and_renews_the_bundles() {
    let folder = Directory::create();
    setup(&folder, "a b c --memory 1g --client dalli");
    let before = files(&folder);
    for change in ["--add d", "--replace b e", "--remove c", "--renew --memory 2g"] {
        assert_eq!(setup(&folder, change).0, Some(0), "{change}");
    }
    let after = files(&folder);
    let unchanged = after.keys().filter(|path| before.get(*path) == after.get(*path));
    let names = |paths: Vec<&PathBuf>| {
        Vec::from_iter(paths.iter().map(|path| path.file_name().unwrap().to_str().unwrap()))
            .join(" ")
    };
    assert_eq!(names(unchanged.collect()), "dashboard-password nodes-ca.key nodes-ca.pem secret");
    let bundles = after.keys().filter(|path| path.extension().is_some_and(|end| end == "tar"));
    assert_eq!(names(bundles.collect()), "a.tar application.tar d.tar e.tar");
    assert!(
        flags(&folder, "e", "ringcached-1.conf").contains(&"a:11211,e:11211,d:11211".to_owned())
    );
}

#[test]
fn the_removal_of_a_witness_changes_no_list() {
    let folder = Directory::create();
    setup(&folder, "a b c d --witness w --memory 1g --client dalli");
    for (name, is_listed) in [("w", false), ("d", true)] {
        let (code, output) = setup(&folder, &format!("--remove {name}"));
        assert!(code == Some(0) && output.contains(&format!("retire {name}")), "{output}");
        assert_eq!(output.contains("list changes"), is_listed, "{output}");
    }
}

#[test]
fn the_next_steps_name_an_interim_port_until_the_final_one() {
    let folder = Directory::create();
    let (_, output) = setup(&folder, "a b c --memory 1g --interim-port 11311");
    assert!(output.contains("ringctl needs -p 11311"), "{output}");
    let (code, output) = setup(&folder, "--final-port");
    assert!(code == Some(0) && !output.contains("11311"), "{output}");
}

#[test]
fn bad_input_is_named_and_changes_nothing() {
    let folder = Directory::create();
    let refuses = |arguments: &str, reason: &str| {
        let before = files(&folder);
        let (code, output) = setup(&folder, arguments);
        assert!(code != Some(0) && output.contains(reason), "{arguments}: {output}");
        assert!(files(&folder) == before, "{arguments}");
    };
    for name in ["$(reboot)", "a;b", "../x", "c\"", "c:11211", "c\nd", "ä"] {
        refuses(&format!("a b {name} --memory 1g"), "neither a host name nor");
    }
    for (arguments, reason) in [
        ("a b c", "--memory"),
        ("a --memory 1g", "a second machine"),
        ("a b --memory 1g", "--witness"),
        ("a b A --memory 1g", "has the machine a already"),
        ("a b localhost --memory 1g", "cannot reach"),
        ("a b c --memory 16", "too little"),
        ("a b c --memory much", "such as 16g"),
        ("a b c --memory 1g --client rails", "dalli"),
        ("10.0.0.1 10.0.0.2 c --memory 1g --client spymemcached-ketama", "IPv4 address of c"),
        ("a b c --memory 1g --port 65000", "--port"),
        ("a b c --memory 1g --interim-port 12211", "--interim-port"),
        ("a b c --memory 1g -- -m 5", "--memory-limit"),
        ("a b c --memory 1g -- --no-such-flag", "no-such-flag"),
        ("a b c --memory 1g -- --compress-except $HOME", "cannot hold"),
        ("--add d", "does not exist"),
    ] {
        refuses(arguments, reason);
    }
    assert!(!folder.path().join("cluster").exists());
    setup(&folder, "a b c --memory 1g");
    for (arguments, reason) in [
        ("x y z --memory 1g", "has a cluster already"),
        ("--add a", "already"),
        ("--add d --memory 2g", "--renew"),
        ("--replace x d", "none of the machines"),
        ("--replace c c", "install c.tar"),
        ("--remove c", "two machines"),
    ] {
        refuses(arguments, reason);
    }
}
