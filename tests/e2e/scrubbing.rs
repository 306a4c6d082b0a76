//! Corrupted memory in a running node: the record becomes a miss, never a wrong value, and nodes
//! that replicate each other converge.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::Path;

use ringcache_test_support::records::{await_equal, records, write_some};
use ringcache_test_support::text;

use crate::server::{Directory, Server};
use crate::wait::await_that;

/// The value that [`damage`] searches for.
pub const VALUE: &str = "nobody else has such bytes";
/// Offsets of the key and of the key's length in a record without client flags.
const KEY_OFFSET: u64 = 28;
const KEY_LENGTH_OFFSET: u64 = 24;

/// Flips a bit in a memory file, `before` bytes before the [`VALUE`] that was stored there.
pub fn damage(memory: &Path, before: u64) {
    let file = File::options().read(true).write(true).open(memory).expect("the file is writable");
    // The file is sparse, and the few slabs in use are at its front.
    let mut bytes = vec![0; 8 << 20];
    file.read_exact_at(&mut bytes, 0).expect("the file is longer than the node's memory");
    let offset = bytes.windows(VALUE.len()).position(|bytes| bytes == VALUE.as_bytes());
    let at = offset.expect("a record is in the file") as u64 - before;
    file.write_all_at(&[bytes[at as usize] ^ 4], at).expect("the file is writable");
}

fn in_file(memory: &Path) -> [&str; 8] {
    let path = memory.to_str().expect("UTF-8");
    ["-m", "4", "-t", "1", "-e", path, "--scrub-seconds", "1"]
}

#[test]
fn a_corrupted_record_is_a_miss_and_is_logged() {
    let directory = Directory::create();
    let memory = directory.path().join("memory");
    let server = Server::ringcached(&in_file(&memory));
    let mut connection = server.connect();
    write_some(&mut connection, 0, 500);
    // The flipped bit is in the value, then in the key, and then in the key's length.
    for (number, before) in
        [0, 1, "victim".len() as u64 + KEY_OFFSET - KEY_LENGTH_OFFSET].into_iter().enumerate()
    {
        assert_eq!(connection.ask(&format!("set victim 0 0 {}\r\n{VALUE}", VALUE.len())), "STORED");
        damage(&memory, before);
        await_that("the corruption is detected", || {
            server.stat_number("ringcache_damaged_records") == number as u64 + 1
        });
        assert_eq!(connection.ask("get victim"), "END");
        assert_eq!(connection.ask("set victim 0 0 1\r\nx"), "STORED", "the node still works");
    }
    await_that("it is logged", || server.stderr().contains("removed a corrupted record"));
    assert!(server.stderr().contains("key=victim"), "{}", server.stderr());
    assert!(server.stat_number("ringcache_scrub_passes") > 0);
    assert_eq!(server.stat_number("ringcache_damaged_slabs"), 3);
}

#[test]
fn a_replica_requests_its_corrupted_records_again() {
    let directory = Directory::create();
    let memory = directory.path().join("memory");
    let primary = Server::primary(&["-t", "2"]);
    let mut connection = primary.connect();
    write_some(&mut connection, 0, 500);
    assert_eq!(connection.ask(&format!("set victim 0 0 {}\r\n{VALUE}", VALUE.len())), "STORED");
    let replica = Server::replica_of(primary.replication_port(), &in_file(&memory));
    for (number, before) in [0, 1].into_iter().enumerate() {
        await_equal(&primary, &replica);
        damage(&memory, before);
        let server = &replica;
        await_that("the corruption is detected", || {
            server.stat_number("ringcache_damaged_records") == number as u64 + 1
        });
        await_that("the record is restored", || records(&replica).contains_key("victim"));
    }
    await_equal(&primary, &replica);
    assert_eq!(replica.ringctl(&["verify"]).status.code(), Some(0));
}

#[test]
fn replicas_delete_records_that_their_primary_has_lost() {
    let directory = Directory::create();
    let memory = directory.path().join("memory");
    let primary = Server::primary(&in_file(&memory));
    let mut connection = primary.connect();
    write_some(&mut connection, 0, 500);
    let replica = Server::replica_of(primary.replication_port(), &["-t", "2"]);
    for before in [0, 1] {
        assert_eq!(connection.ask(&format!("set victim 0 0 {}\r\n{VALUE}", VALUE.len())), "STORED");
        await_equal(&primary, &replica);
        damage(&memory, before);
        await_that("the record is removed", || !records(&primary).contains_key("victim"));
        await_that("the replica removes it too", || !records(&replica).contains_key("victim"));
    }
    await_equal(&primary, &replica);
    assert_eq!(replica.ringctl(&["verify"]).status.code(), Some(0));
}

/// A replica requests a corrupted large record again, because the link may have damaged it. In this
/// test, the nodes do not search for corrupted memory.
#[test]
fn a_corrupted_large_record_does_not_stop_replication() {
    let directory = Directory::create();
    let memory = directory.path().join("memory");
    let primary = Server::primary(&[&in_file(&memory)[..6], &["--scrub-seconds", "0"]].concat());
    let mut connection = primary.connect();
    write_some(&mut connection, 0, 500);
    let large = format!("{VALUE}{}", "x".repeat(100_000));
    assert_eq!(connection.ask(&format!("set victim 0 0 {}\r\n{large}", large.len())), "STORED");
    damage(&memory, 0);
    let replica = Server::replica_of(primary.replication_port(), &["-t", "2"]);
    await_that("the record is removed", || !records(&primary).contains_key("victim"));
    write_some(&mut connection, 500, 100);
    await_equal(&primary, &replica);
    assert!(records(&replica).len() > 400);
}

/// The checksum of a batch is derived from those of its long records, so it does not match either.
#[test]
fn a_corrupted_record_that_is_sent_in_place_does_not_stop_replication() {
    let directory = Directory::create();
    let memory = directory.path().join("memory");
    let primary = Server::primary(&[&in_file(&memory)[..6], &["--scrub-seconds", "0"]].concat());
    let mut connection = primary.connect();
    for (key, text) in [("before", ""), ("victim", VALUE), ("after", "")] {
        assert_eq!(connection.ask(&format!("set {key} 0 0 7000\r\n{text:x<7000}")), "STORED");
    }
    damage(&memory, 0);
    let replica = Server::replica_of(primary.replication_port(), &["-t", "1"]);
    await_that("the others arrive", || records(&replica).len() == 2);
    assert!(!records(&replica).contains_key("victim"));
    let stat = |name| replica.connect().stat("stats replication", name);
    assert_eq!(
        ["damaged_batches", "damaged_records"].map(stat),
        ["1", "1"].map(|it| Some(it.into()))
    );
}

#[test]
fn a_backup_reports_a_corrupted_record_and_the_next_succeeds() {
    let directory = Directory::create();
    let (memory, backup) = (directory.path().join("memory"), directory.path().join("backup"));
    let backup = backup.to_str().expect("UTF-8");
    let node = Server::ringcached(&[&in_file(&memory)[..6], &["--scrub-seconds", "0"]].concat());
    let mut connection = node.connect();
    write_some(&mut connection, 0, 500);
    for length in [0, 100_000] {
        let value = format!("{VALUE}{}", "x".repeat(length));
        assert_eq!(connection.ask(&format!("set victim 0 0 {}\r\n{value}", value.len())), "STORED");
        damage(&memory, 0);
        let failed = node.ringctl(&["backup", backup]);
        assert!(
            text(&failed.stderr).contains("removed the corrupted record of victim"),
            "{failed:?}"
        );
        await_that("the record is removed", || connection.ask("get victim") == "END");
        assert_eq!(node.ringctl(&["backup", backup]).status.code(), Some(0));
    }
}
