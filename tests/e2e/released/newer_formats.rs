//! Files of a newer or unknown format are refused with both versions, and are left untouched.

use std::fs::{self, File, Permissions};
use std::io::Read;
use std::os::unix::fs::{MetadataExt, PermissionsExt};

use ringcache_test_support::text;

use super::fixture::{Fixture, PastNode, RELEASES};
use crate::server::run_ringcached;

const READABLE: &str = "this version reads formats 1.1, 4.1, 8.1 and 16.1";

/// Inode, length, number of blocks and all data of each file, or `None` if it does not exist.
fn snapshot(fixture: &Fixture, names: &[&str]) -> Vec<Option<([u64; 3], Vec<u8>)>> {
    let of = |name: &&str| {
        let (file, mut bytes) = (File::open(fixture.path(name)).ok()?, Vec::new());
        let metadata = file.metadata().expect("an open file");
        file.take(4 << 20).read_to_end(&mut bytes).expect("a readable file");
        Some(([metadata.ino(), metadata.len(), metadata.blocks()], bytes))
    };
    names.iter().map(of).collect()
}

/// Checks that a node with these flags exits with `texts` in its message, and changes no file.
#[track_caller]
fn assert_refused(fixture: &Fixture, files: &[&str], flags: &[&str], texts: &[&str]) {
    let before = snapshot(fixture, files);
    let output = run_ringcached(&[&["-l", "127.0.0.1", "-p", "-1"], flags].concat());
    let message = text(&output.stderr);
    assert_eq!(output.status.code(), Some(71), "{message}");
    assert!(texts.iter().all(|part| message.contains(part)), "{texts:?}: {message}");
    assert!(snapshot(fixture, files) == before, "{texts:?}: a file was changed");
}

/// Overwrites the engine's part of the metadata, `at` bytes after its start.
fn patch_metadata(fixture: &Fixture, at: usize, bytes: &[u8]) {
    let start = memchr::memmem::find(&fixture.read("memory.meta"), b"RINGBOOK");
    fixture.patch("memory.meta", start.expect("the magic") + at, bytes);
}

#[test]
fn a_node_does_not_start_over_a_memory_file_of_another_format() {
    type Change = fn(&Fixture);
    let cases: [(Change, [&str; 2]); 7] = [
        (|files| patch_metadata(files, 8, &[7]), ["has format 7.1", READABLE]),
        (|files| patch_metadata(files, 12, &[2]), ["has format 4.2", READABLE]),
        (|files| patch_metadata(files, 0, b"RINGLIST"), ["unknown format", READABLE]),
        (|files| files.patch("memory", 8, &[3]), ["has format 3", "reads formats 1 to 2"]),
        (
            |files| {
                patch_metadata(files, 8, &[7]);
                files.patch("memory.meta", 0, b"another prefix");
            },
            ["has format 7.1", READABLE],
        ),
        (
            |files| {
                files.patch("memory", 8, &[3]);
                fs::remove_file(files.path("memory.meta")).expect("the file exists");
            },
            ["has format 3", "reads formats 1 to 2"],
        ),
        // A file of a known format that others can read is replaced.
        (
            |files| {
                patch_metadata(files, 8, &[7]);
                let mode = Permissions::from_mode(0o644);
                fs::set_permissions(files.path("memory"), mode).expect("the file exists");
            },
            ["has format 7.1", READABLE],
        ),
    ];
    for (change, [found, readable]) in cases {
        let fixture = Fixture::unpack(RELEASES[1], "primary");
        change(&fixture);
        let memory = fixture.path("memory");
        let advice = format!("delete {memory} and {memory}.meta");
        let flags = ["-e", &memory, "-m", "8"];
        assert_refused(&fixture, &["memory", "memory.meta"], &flags, &[found, readable, &advice]);
    }
}

#[test]
fn the_files_of_memcached_are_reused() {
    let fixture = Fixture::unpack(RELEASES[1], "primary");
    let memory = fixture.path("memory");
    fs::remove_file(&memory).expect("the file exists");
    fs::remove_file(fixture.path("memory.meta")).expect("the file exists");
    let Some(mut memcached) = crate::server::Server::memcached(&["-e", &memory]) else { return };
    assert_eq!(memcached.connect().ask("set key 0 0 1\r\nv"), "STORED");
    memcached.signal("USR1");
    memcached.wait();
    assert!(!fixture.read("memory.meta").is_empty());
    assert_eq!(crate::server::Server::ringcached(&["-e", &memory]).stat_number("curr_items"), 0);
}

#[test]
fn a_newer_backup_is_not_restored_even_in_part() {
    let fixture = Fixture::unpack(RELEASES[0], "backups");
    fixture.patch("full", 8, &[2]);
    let (path, message) = (fixture.path("full"), "written in format 2; this version reads up to 1");
    assert_refused(&fixture, &["full"], &["--restore", &path], &[message]);
    assert_refused(&fixture, &["full"], &["--restore", &path, "--salvage"], &[message]);
    let node = PastNode::start(fixture.records("full.records").time, &["--log-changes"]);
    let (before, next) = (snapshot(&fixture, &["full"]), fixture.path("next"));
    let commands =
        [&["restore", &path][..], &["backup", &next, "--since", &path], &["backup", &path]];
    for command in commands {
        let output = node.ringctl(command);
        let printed = text(&[output.stdout, output.stderr].concat());
        assert!(!output.status.success() && printed.contains(message), "{command:?}: {printed}");
    }
    assert!(snapshot(&fixture, &["full"]) == before);
}

#[test]
fn a_node_file_of_another_format_is_not_replaced() {
    let fixture = Fixture::unpack(RELEASES[0], "primary");
    let (path, first) = (fixture.path("node"), fixture.read("node"));
    for bytes in [[&first[..], b"zone a\n"].concat(), b"format 2\n".to_vec(), vec![0xff; 24]] {
        fs::write(&path, bytes).expect("a writable file");
        let flags = ["--replication-port", "-1", "--node-file", &path];
        assert_refused(&fixture, &["node"], &flags, &["not a node file of format 1"]);
    }
}
