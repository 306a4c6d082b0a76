//! Damaged backups, and unfit folders and caches: each is refused, and nothing is harmed.

use std::fs;
use std::os::unix::fs::PermissionsExt;

use ringcache_test_support::ports::free_port;
use ringcache_test_support::server::Directory;

use super::{backup_of, expect, expect_of, files_in, fill, item_count, source_node};
use crate::harness::{Node, namespace};

#[test]
fn a_damaged_backup_is_not_restored() {
    let folder = Directory::create();
    let (old, new) = (source_node(&folder, &[]), Node::start(&folder, &[]));
    fill(&old, "key", 3000, 1000);
    expect(&folder, &backup_of(&old, "saved"), 0, "is complete");
    let files = files_in(&folder.path().join("saved"));
    let [manifest, first, .., last] = &files[..] else { panic!("{files:?}") };
    let (part, text) = (fs::read(last).unwrap(), fs::read_to_string(manifest).unwrap());
    let mut flipped = part.clone();
    flipped[part.len() / 2] ^= 1;
    let edited = |change: &dyn Fn(&mut serde_json::Value)| {
        let mut manifest = serde_json::from_str(&text).unwrap();
        change(&mut manifest);
        Some(manifest.to_string().into_bytes())
    };
    let shortened = edited(&|manifest| drop(manifest["parts"].as_array_mut().unwrap().pop()));
    for (file, contents, message) in [
        (last, None, "backup is missing"),
        (last, Some(part[..part.len() - 1].to_vec()), "bytes instead of"),
        (last, Some(flipped), "damaged at byte"),
        (last, Some(vec![0; part.len()]), "not a backup"),
        (manifest, None, "there is no manifest.json"),
        (manifest, Some(text[..text.len() / 2].into()), "manifest.json is damaged"),
        (manifest, shortened, "do not cover all slots"),
        (manifest, edited(&|manifest| manifest["format"] = 2.into()), "written in format 2"),
        (manifest, edited(&|it| it["parts"][0]["identity"] = "1".into()), "is not the part"),
    ] {
        let intact = fs::read(file).unwrap();
        contents.map_or_else(|| fs::remove_file(file), |bytes| fs::write(file, bytes)).unwrap();
        expect(&folder, "verify saved", 1, message);
        expect(&folder, &format!("restore saved --to {}", new.address()), 1, message);
        fs::write(file, intact).unwrap();
    }
    assert_eq!(item_count(&new), 0);
    assert_eq!(fs::metadata(first).unwrap().permissions().mode() & 0o777, 0o600);
    fs::write(manifest, format!("\u{feff}{}", text.replace('\n', "\r\n"))).unwrap();
    expect(&folder, "verify saved", 0, "saved is intact: 3000 records");
    expect(&folder, "verify saved --part 1/2", 0, "share 1/2 of saved is intact");
    expect(&folder, "verify saved/manifest.json", 1, "name the folder");
    expect(&folder, &format!("verify {}", last.display()), 0, "have no manifest");
    let unrelated = format!("{},{}", new.address(), old.address());
    expect(&folder, &format!("restore saved --merge --to {unrelated}"), 1, "not nodes of one");
    expect(&folder, &format!("verify saved --against {unrelated}"), 1, "not nodes of one");
    assert_eq!(item_count(&new), 0);
    expect(&folder, "verify elsewhere", 1, "there is no backup");
}

#[test]
fn a_backup_replaces_nothing_and_mixes_no_caches() {
    let folder = Directory::create();
    let (node, path) = (source_node(&folder, &[]), |name: &str| folder.path().join(name));
    fill(&node, "key", 100, 10);
    expect(&folder, &backup_of(&node, "saved"), 0, "is complete");
    let before = files_in(&path("saved"));
    expect(&folder, &backup_of(&node, "saved"), 1, "already holds a backup");
    assert_eq!(files_in(&path("saved")), before);
    expect(&folder, &backup_of(&node, "."), 1, "holds other files");
    expect(&folder, &backup_of(&node, "secret"), 1, "Not a directory");
    for name in ["gs://bucket", "s3:/bucket", "S3:bucket", "bucket --endpoint http://127.0.0.1:1"] {
        expect(&folder, &backup_of(&node, name), 1, "s3://BUCKET/PATH");
    }
    fs::create_dir(path("browsed")).unwrap();
    folder.write("browsed/.DS_Store", "");
    expect(&folder, &backup_of(&node, "browsed"), 0, "is complete");

    folder.write_secret("wrong", "the secret of another node");
    let (other, own) =
        (Node::start(&folder, &["--replication-secret", "wrong"]), node.link_address());
    expect(&folder, &format!("backup new --nodes {own} --secret wrong"), 1, "--secret must match");
    expect(&folder, &backup_of(&node, &format!("new --nodes {own}")), 1, "belongs to no cluster");
    let closed = format!("backup new --nodes 127.0.0.1:{} --retry-for 0", free_port());
    expect(&folder, &closed, 1, "cannot connect");
    assert!(!path("new").exists());

    expect(&folder, &backup_of(&node, "new --part 1/2"), 0, "is saved");
    let foreign = format!("backup new --nodes {} --secret wrong", other.link_address());
    expect(&folder, &foreign, 1, "began in another cache");
    // A part that is lost before the backup is complete is taken again.
    fs::remove_file(&files_in(&path("new"))[0]).unwrap();
    let note = folder.write("new/note.txt", "mine");
    expect(&folder, &backup_of(&node, "new"), 0, "is complete: 100 records");
    expect(&folder, "verify new", 0, "is intact: 100 records");
    assert!(note.exists() && files_in(&path("new")).len() == 4);
}

#[test]
fn a_resumed_backup_has_no_damaged_or_old_parts() {
    let folder = Directory::create();
    let (node, saved) = (source_node(&folder, &[]), folder.path().join("saved"));
    fill(&node, "key", 100, 100);
    expect(&folder, &backup_of(&node, "saved --part 1/2"), 0, "is saved");
    let [part, _, plan] = &files_in(&saved)[..] else { panic!("a part, its receipt and a plan") };
    let mut bytes = fs::read(part).unwrap();
    bytes[500] ^= 1;
    fs::write(part, bytes).unwrap();
    let mut old: serde_json::Value = serde_json::from_slice(&fs::read(plan).unwrap()).unwrap();
    old["started_unix_seconds"] = (old["started_unix_seconds"].as_u64().unwrap() - 86_400).into();
    fs::write(plan, old.to_string()).unwrap();
    expect(&folder, &backup_of(&node, "saved"), 1, "raise --resume-within");
    expect(&folder, &backup_of(&node, "saved --resume-within 90000"), 0, "is taken again");
    expect(&folder, "verify saved", 0, "is intact: 100 records");
}

#[test]
fn a_backup_says_that_its_cluster_has_lost_a_group() {
    const WARNING: &str = "all nodes of a group ended during this backup";
    let folder = Directory::create();
    let mut nodes = Node::cluster(&folder, &["--replicas", "0"]);
    fill(&nodes[0], "key", 300, 10);
    expect(&folder, &backup_of(&nodes[0], "whole"), 0, "is complete: 300 records");
    let manifest = fs::read_to_string(folder.path().join("whole/manifest.json")).unwrap();
    assert!(manifest.contains(r#""has_lost_a_group": false"#), "{manifest}");
    expect(&folder, &backup_of(&nodes[0], "saved --part 1/2"), 0, "is saved");
    drop(nodes.pop());
    expect(&folder, &backup_of(&nodes[0], "saved"), 4, WARNING);
    expect(&folder, "verify saved", 4, WARNING);
    expect(&folder, &format!("restore saved --merge --to {}", nodes[0].address()), 4, WARNING);
    expect(&folder, &backup_of(&nodes[0], "later"), 0, "is complete");
}

#[test]
fn a_drain_is_no_flaw_of_a_backup_but_a_flush_is() {
    let folder = Directory::create();
    let nodes = Node::cluster(&folder, &["--replicas", "0"]);
    assert_eq!(nodes[0].connect().ask("flush_all"), "OK");
    fill(&nodes[0], "key", 300, 10);
    let [drained, flushed] = ["drained", "flushed"].map(|name| backup_of(&nodes[0], name));
    expect(&folder, &format!("{drained} --part 1/2"), 0, "is saved");
    nodes[2].control(&["cluster", "drain"]);
    expect(&folder, &drained, 0, "is complete: 300 records");
    expect(&folder, &format!("{flushed} --part 1/2"), 0, "is saved");
    assert_eq!(nodes[0].connect().ask("flush_all"), "OK");
    expect(&folder, &flushed, 4, "the cache was flushed during this backup");
}

#[test]
fn a_full_disk_leaves_a_backup_that_can_be_resumed() {
    let folder = Directory::create();
    let node = source_node(&folder, &[]);
    fill(&node, "key", 6000, 1000);
    // Room for three and a half parts. A part that fits without its receipt would be taken again.
    let setup = "mkdir -p disk; mount -t tmpfs -o size=3584k none disk";
    let Some(mut shell) = namespace(&folder, &[], setup) else { return };
    let script = format!(
        "{0} 2>log && exit 1; grep 'No space left.*free some space' log
        kept=$(ls disk/saved/*.backup); mount -o remount,size=16m disk
        {0}; ls $kept; ringcache-bridge verify disk/saved",
        format_args!("ringcache-bridge {} --parallel 1", backup_of(&node, "disk/saved"))
    );
    shell.args(["bash", "-ec", &script]);
    expect_of(&folder, shell, 0, "is intact: 6000 records");
}

#[test]
fn a_cache_without_room_keeps_its_records() {
    let folder = Directory::create();
    let old = source_node(&folder, &["-I", "2m"]);
    fill(&old, "key", 240, 90_000);
    old.connect().set("large", vec![b'x'; 1 << 20]);
    expect(&folder, &backup_of(&old, "saved"), 0, "is complete");
    let restore = |node: &Node, flags| format!("restore saved --to {} {flags}", node.address());

    let limited = Node::start(&folder, &[]);
    limited.connect().set("large", "own");
    expect(&folder, &restore(&limited, ""), 1, "the cache is not empty");
    expect(&folder, &restore(&limited, "--merge"), 1, "start its nodes with -I 2m");
    assert_eq!((item_count(&limited), limited.connect().get("large").unwrap()), (1, "own".into()));

    let small = Node::start(&folder, &["-m", "16", "-I", "2m"]);
    expect(&folder, &restore(&small, ""), 1, "the cache is too small");
    assert_eq!(item_count(&small), 0);
    expect(&folder, &restore(&small, "--allow-evictions"), 0, "has evicted");
    let verify = format!("verify saved --against {}", small.address());
    expect(&folder, &verify, 0, "has evicted");
    fill(&small, "other", 3000, 10_000);
    assert!(small.stat_number("evictions") > 241);
    assert_eq!(small.connect().ask("flush_all"), "OK");
    expect(&folder, &verify, 3, "records are missing or different");

    let used = Node::start(&folder, &["-m", "48", "-I", "2m"]);
    expect(&folder, &restore(&used, ""), 0, "241 records stored");
    expect(&folder, &restore(&used, "--merge"), 0, "241 there already");
    assert_eq!(used.connect().ask("flush_all"), "OK");
    fill(&used, "own", 300, 90_000);
    expect(&folder, &restore(&used, "--merge"), 1, "nothing was restored: the cache is too small");
    assert_eq!(item_count(&used), 300);
}
