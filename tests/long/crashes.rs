//! `--keep always` outside a cluster. `RINGCACHE_RESTART_ROUNDS` sets the number of kills.

use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::PathBuf;
use std::time::Duration;

use ringcache_engine::checksum::crc32c;
use ringcache_test_support::process::Signal;
use ringcache_test_support::random::Random;
use ringcache_test_support::records::{await_equal, await_records, write_some};
use ringcache_test_support::writers::ledger::{OperationOutcome, Reply};
use ringcache_test_support::writers::{WriterPlan, Writers};
use serde_json::Value;

use crate::server::{Directory, Launch, Listen, Server};

fn memory(folder: &Directory) -> PathBuf {
    folder.path().join("memory")
}

fn start(folder: &Directory, flags: &[&str]) -> Server {
    let file = memory(folder).display().to_string();
    let flags = [&["-e", &file, "--keep", "always", "-t", "2"], flags].concat();
    Server::start(Launch {
        listen: Listen::Port(crate::ports::free_port()),
        ..Launch::ringcached(&flags)
    })
}

fn kill_under_writes(flags: &[&str], may_evict: bool) {
    kill_under_writes_in(&Directory::inside("/dev/shm".as_ref()).unwrap(), flags, may_evict);
}

pub fn kill_under_writes_in(folder: &Directory, flags: &[&str], may_evict: bool) {
    let (mut node, mut random) = (start(folder, flags), Random(1));
    let writers = Writers::start(
        WriterPlan { may_evict, pause: Duration::ZERO, ..WriterPlan::busy(2, 1) },
        vec![],
    );
    for round in 1..=std::env::var("RINGCACHE_RESTART_ROUNDS").map_or(5, |it| it.parse().unwrap()) {
        if round % 4 == 0 {
            assert_eq!(node.ask("flush_all"), "OK");
            writers.pause().record_flush(OperationOutcome::Acked(Reply::Done, 0));
        }
        writers.redirect(vec![node.address().clone()]);
        writers.await_changes(1000 + random.below(5000));
        node.kill();
        writers.redirect(vec![]);
        node.restart();
        if round % 3 == 0 {
            node.stop_with(Signal::TERM).unwrap();
            node.restart();
        }
        assert!(writers.assert_intact(&node).0.records > 20, "round {round}: {}", node.stderr());
    }
}

#[test]
fn every_acknowledged_write_survives_a_kill() {
    kill_under_writes(&["-m", "512"], false);
}

#[test]
fn a_full_cache_has_no_old_value_after_a_kill() {
    kill_under_writes(&["-m", "8", "--compress"], true);
}

#[test]
fn flash_has_no_old_value_after_a_kill() {
    let disk = Directory::create();
    kill_under_writes(
        &["-m", "8", "-o", &format!("ext_path={}/flash:64m", disk.path().display())],
        true,
    );
}

#[test]
fn records_on_flash_survive_a_kill() {
    let (folder, keys) = (Directory::create(), || (0..10_000).map(|key| key.to_string()));
    let mut node = start(
        &folder,
        &["-m", "8", "-o", &format!("ext_path={}/flash:128m", folder.path().display())],
    );
    let mut client = node.connect();
    keys().for_each(|key| client.set(&key, format!("{key:4000}")));
    for key in ["1", "2"] {
        assert_eq!(node.ask(&format!("delete {key}")), "DELETED");
        node.kill();
        node.restart();
        assert_eq!(node.connect().get(key), None);
        let found = node.connect().get_all(keys()).into_iter().zip(keys());
        assert!(found.filter(|(value, key)| *value == Some(format!("{key:4000}"))).count() > 8_000);
    }
}

#[test]
fn a_replica_keeps_its_records_and_then_drops_the_outdated_ones() {
    let (folder, mut primary) = (Directory::create(), Server::primary(&[]));
    let mut replica =
        start(&folder, &["--replica-of", &format!("127.0.0.1:{}", primary.replication_port())]);
    ["kept", "deleted"].iter().for_each(|key| primary.connect().set(key, "value"));
    await_records(&[&replica], 2);
    replica.kill();
    assert_eq!(primary.ask("delete deleted"), "DELETED");
    write_some(&mut primary.connect(), 0, 100);
    replica.restart();
    await_equal(&primary, &replica);
    primary.kill();
    replica.kill();
    replica.restart();
    assert_eq!(replica.connect().get("kept").as_deref(), Some("value"));
    assert_eq!(replica.connect().get("deleted"), None);
}

#[test]
fn a_recovered_replica_does_not_copy_a_primary_that_has_restarted_empty() {
    let (folder, mut primary) = (Directory::create(), Server::primary(&[]));
    let mut replica =
        start(&folder, &["--replica-of", &format!("127.0.0.1:{}", primary.replication_port())]);
    primary.connect().set("kept", "value");
    await_records(&[&replica], 1);
    let port = primary.replication_port().to_string();
    // The note in the file is renewed once per second.
    std::thread::sleep(std::time::Duration::from_secs(3));
    replica.kill();
    primary.kill();
    let _empty = Server::primary(&["--replication-port", &port]);
    replica.restart();
    ringcache_test_support::wait::await_value(
        || replica.stderr(),
        |log| log.contains("restarted empty"),
    );
    assert_eq!(replica.connect().get("kept").as_deref(), Some("value"));
}

/// Changes the JSON of the note (net/node/src/server/memory_file/run_note.rs).
pub fn change_note(file: &File, change: impl Fn(&mut Value)) {
    let mut text = vec![0; 4096 - 517];
    file.read_exact_at(&mut text, 517).unwrap();
    let mut note = serde_json::from_slice(&text).unwrap();
    change(&mut note);
    let text = format!("{:1$}", note.to_string(), text.len()).into_bytes();
    file.write_all_at(&[&crc32c(&text).to_le_bytes(), &text[..]].concat(), 513).unwrap();
}

fn change_boot(note: &mut Value) {
    let mut stop: Vec<u8> = serde_json::from_value(note["stop"].take()).unwrap();
    stop[32] ^= 1;
    let crc = crc32c(&stop[..40]);
    stop[40..44].copy_from_slice(&crc.to_le_bytes());
    note["stop"] = stop.into();
}

#[test]
fn a_file_in_doubt_starts_empty_and_says_why() {
    let folder = Directory::create();
    let mut node = start(&folder, &[]);
    for reason in
        ["truncated", "a panic", "while it loaded", "machine has restarted", "a copy", "in a row"]
    {
        node.connect().set("key", "value");
        node.kill();
        let file = fs::OpenOptions::new().read(true).write(true).open(memory(&folder)).unwrap();
        match reason {
            "truncated" => file.set_len(1 << 20).unwrap(),
            "a panic" => file.write_all_at(&[1], 512).unwrap(),
            "while it loaded" => change_note(&file, |note| note["phase"] = "Loading".into()),
            "machine has restarted" => change_note(&file, change_boot),
            "a copy" => change_note(&file, |note| note["file"][1] = 1.into()),
            _ => (0..3).for_each(|_| {
                node.restart();
                assert!(node.connect().get("key").is_some());
                node.kill();
            }),
        }
        node.restart();
        assert_eq!(node.connect().get("key"), None, "{reason}");
        crate::wait::await_value(|| node.stderr(), |log| log.contains(reason));
    }
}
