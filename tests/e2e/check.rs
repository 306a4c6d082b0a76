//! `--check`, and a start with the files of a running server.

use std::fs;

use ringcache_test_support::text;

use crate::server::{Directory, Server, in_namespace, ringcached_command, ringcached_path, run};

/// Runs `ringcached` in `folder`, and returns its exit code and its output.
fn run_in(folder: &Directory, flags: &str) -> (Option<i32>, String) {
    let mut command = ringcached_command();
    command.current_dir(folder.path()).env("STATE_DIRECTORY", folder.path());
    let output = run(command.args(["-l", "127.0.0.1", "-p", "-1"]).args(flags.split(' ')));
    (output.status.code(), text(&output.stdout) + &text(&output.stderr))
}

#[test]
fn the_files_of_a_running_memcached_are_left_alone() {
    let folder = Directory::create();
    let [memory, pid] = ["memory", "pid"].map(|it| folder.path().join(it).display().to_string());
    let Some(old) = Server::memcached(&["-u", "root", "-e", &memory, "-P", &pid]) else { return };
    old.connect().set("key", "value");
    for flags in ["-e memory", "-o ext_path=memory:64m"] {
        let (code, output) = run_in(&folder, flags);
        assert!(code == Some(71) && output.contains("another process uses it"), "{output}");
    }
    let (code, output) = run_in(&folder, &format!("--check -e memory -P pid -p {}", old.port()));
    let in_use = format!("In use by a running server: 127.0.0.1:{}, memory", old.port());
    assert!(code == Some(0) && output.contains(&in_use), "{output}");
    drop(Server::ringcached(&["-P", &pid]));
    assert_eq!(fs::read_to_string(&pid).unwrap().trim(), old.pid().to_string());
    drop(Server::ringcached(&["-P", &memory]));
    assert!(fs::metadata(&memory).unwrap().len() > 1 << 20, "a pid has replaced the records");
    assert_eq!(old.connect().get("key").as_deref(), Some("value"));
    drop(old);
    let new = Server::ringcached(&["-e", &memory, "-P", &pid]);
    assert_eq!(fs::read_to_string(&pid).unwrap().trim(), new.pid().to_string());
}

#[test]
fn an_unrelated_file_is_left_alone() {
    let folder = Directory::create();
    let long = "a line of text\n".repeat(10_000);
    for (flag, contents) in [("-e", &long[..]), ("-e", "x"), ("-P", "user:password\n")] {
        for path in [folder.write("public", contents), folder.write_secret("private", contents)] {
            let name = path.to_str().unwrap();
            let (code, output) = run_in(&folder, &format!("--check {flag} {name}"));
            assert!(code == Some(0) && output.contains("has other contents"), "{output}");
            let node = Server::ringcached(&[flag, name]);
            crate::wait::await_value(|| node.stderr(), |log| log.contains("has other contents"));
            node.connect().set("key", "value");
            assert_eq!(fs::read_to_string(&path).unwrap(), contents);
        }
    }
    assert_eq!(fs::read_dir(folder.path()).unwrap().count(), 2);
}

#[test]
fn a_file_that_two_flags_name_is_refused_before_it_is_changed() {
    let folder = Directory::create();
    let secret = "0123456789abcdef0123456789abcdef";
    let path = folder.write_secret("secret", secret);
    for flags in [
        "-e memory -o ext_path=./memory.meta:64m",
        "-e memory --admin-socket memory",
        "-e memory --replication-port -1 --node-file memory",
        "-o ext_path=secret:64m --replication-port -1 --replication-secret secret",
    ] {
        for mode in ["--check", "-v"] {
            let (code, output) = run_in(&folder, &format!("{mode} {flags}"));
            assert!(code == Some(71) && output.contains("two flags name one file"), "{output}");
        }
    }
    assert_eq!(fs::read_to_string(path).unwrap(), secret);
    assert_eq!(fs::read_dir(folder.path()).unwrap().count(), 1);
}

#[test]
fn a_file_system_without_fallocate_is_named() {
    let folder = Directory::create();
    let path = folder.path().display();
    for check in ["--check", "-v"] {
        let mount = format!("mount -t ramfs none {path}");
        let Some(mut command) = in_namespace("--mount", &mount) else { return };
        command.arg(ringcached_path()).args([check, "-l", "127.0.0.1", "-p", "-1", "-e"]);
        let output = run(command.arg(folder.path().join("memory")));
        assert_eq!(output.status.code(), Some(71), "{output:?}");
        assert!(text(&output.stderr).contains("lacks fallocate"), "{output:?}");
    }
}

#[test]
fn a_check_creates_no_file() {
    let folder = Directory::create();
    folder.write_secret("secret", "0123456789abcdef0123456789abcdef");
    let port = crate::ports::free_port();
    let cluster = format!("--cluster 127.0.0.1:{port} --replication-port {port} --cluster-dir a/b");
    for flags in [
        "-d -P pid -e memory --keep always -o ext_path=flash:64m --warm-from 127.0.0.1:1",
        "--admin-socket admin --replication-port -1 --node-file node",
        &format!("{cluster} --replication-secret secret"),
    ] {
        let (code, output) = run_in(&folder, &format!("--check {flags}"));
        assert!(code == Some(0) && output.contains("These flags work"), "{output}");
        assert_eq!(fs::read_dir(folder.path()).unwrap().count(), 1, "{flags}");
    }
}

#[test]
fn a_check_fails_as_the_start_does() {
    let port = crate::ports::free_port();
    for flags in [
        "-e missing/memory",
        "-e /dev/null",
        "-e memory -m 60000000",
        "-o ext_path=missing/flash:64m",
        "-Y missing",
        "-Z -o ssl_chain_cert=missing",
        "--restore missing",
        "--admin-socket missing/admin",
        &format!("--admin-socket {}", "long".repeat(30)),
        "--replication-port -1 --node-file missing/node",
        &format!("-p {port} --http 127.0.0.1:{port}"),
    ] {
        let folder = Directory::create();
        let [checked, started] =
            ["--check ", ""].map(|it| run_in(&folder, &format!("{it}{flags}")));
        assert!(checked.0 == started.0 && started.0 != Some(0), "{checked:?} {started:?}");
    }
}
