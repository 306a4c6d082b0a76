//! Tests of a memory file on a full file system: the engine continues with the memory that it has,
//! and every write gets a reply. The tests mount a small file system, which needs root, and are
//! skipped if the mount fails.

use std::fs::{self, File, OpenOptions};
use std::io::Write as _;
use std::path::PathBuf;
use std::process::Command;
use std::sync::mpsc;
use std::thread;
use std::time::Duration;

use ringcache_engine::{
    Engine, EngineOptions, Expiry, MemoryFile, Now, Op, StartOutcome, Status, Store,
};

use crate::harness::{Node, START};

const MEMORY_BYTES: u64 = 16 << 20;
/// Turns that a write may wait for memory.
const TURNS_MAX: u32 = 1_000;

/// A file system of 24 MiB.
struct Disk(PathBuf);

impl Disk {
    fn mount(name: &str) -> Option<Self> {
        let path = std::env::temp_dir().join(format!("ringcache-{name}-{}", std::process::id()));
        fs::create_dir_all(&path).expect("the temporary directory is writable");
        let mount = Command::new("mount")
            .args(["-t", "tmpfs", "-o", "size=24m", "none"])
            .arg(&path)
            .status();
        if mount.is_ok_and(|status| status.success()) {
            return Some(Self(path));
        }
        fs::remove_dir(&path).expect("the directory exists");
        assert!(std::env::var_os("CI").is_none(), "no file system can be mounted, and CI must");
        // The test harness would hide the output of `eprintln!`.
        let _ = writeln!(std::io::stderr(), "skipped: no file system can be mounted");
        None
    }

    fn create(&self, name: &str) -> File {
        let mut options = OpenOptions::new();
        options.read(true).write(true).create_new(true).open(self.0.join(name)).expect("writable")
    }

    /// Uses all free space.
    fn fill(&self) {
        let mut other = self.create("other");
        while other.write(&[1; 4096]).is_ok() {}
    }
}

impl Drop for Disk {
    fn drop(&mut self) {
        let unmounted = Command::new("umount").arg("-l").arg(&self.0).status();
        assert!(unmounted.is_ok_and(|status| status.success()) && fs::remove_dir(&self.0).is_ok());
    }
}

fn open(file: &File, shards: u16, start: u8, metadata: Option<&[u8]>) -> (Node, StartOutcome) {
    let memory =
        MemoryFile { file: file.try_clone().expect("a descriptor").into(), identity: [start; 16] };
    let options = EngineOptions { memory_bytes: MEMORY_BYTES, shards, ..EngineOptions::default() };
    let now = Now::from_unix_millis(START);
    let (engine, shards, outcome) =
        Engine::open_in_file(&options, 1, memory, metadata, now).expect("address space");
    (Node { reader: engine.reader(), engine, shards, now }, outcome)
}

/// Stores a value of 1,000 bytes, in as many turns as it takes.
fn set(node: &mut Node, key: u32) -> Status {
    for _ in 0..TURNS_MAX {
        let op = Op::Store(Store::set(&[b'v'; 1_000], 0, Expiry::NEVER));
        let status = node.apply(&key.to_le_bytes(), op).status;
        if status != Status::TryAgain {
            return status;
        }
        node.maintain();
    }
    panic!("key {key} waits for memory after {TURNS_MAX} turns")
}

fn items(node: &Node) -> u64 {
    node.shards.iter().map(|shard| node.engine.stats(shard.id()).items).sum()
}

/// Goal: a restart that has to copy all records completes and loses few of them. Method: no disk
/// space is free for the first copies.
#[test]
fn a_restart_with_more_shards_completes() {
    let Some(disk) = Disk::mount("full-restart") else { return };
    let file = disk.create("memory");
    let (mut node, _) = open(&file, 1, 1, None);
    assert!((0..8_000).all(|key| set(&mut node, key) == Status::Stored));
    drop(node.reader);
    let metadata = node.engine.save(node.shards, node.now).expect("no reader is active");
    disk.fill();
    let (sender, receiver) = mpsc::channel();
    thread::spawn(move || {
        let (mut node, outcome) = open(&file, 3, 2, Some(&metadata));
        let loaded = items(&node);
        let is_stored = (0..2_000).all(|key| set(&mut node, key) == Status::Stored);
        sender.send((outcome, loaded, is_stored))
    });
    let (outcome, loaded, is_stored) =
        receiver.recv_timeout(Duration::from_secs(60)).expect("the restart completes");
    assert!(matches!(outcome, StartOutcome::Loaded(_)), "{outcome:?}");
    assert!(loaded > 6_000 && is_stored, "{loaded} records were loaded");
}

/// Goal: a node that has little memory when the file system fills up evicts old records for new
/// ones.
#[test]
fn a_small_cache_continues_with_what_it_has() {
    let Some(disk) = Disk::mount("full-cache") else { return };
    for (number, records) in [0, 100, 500, 3_000].into_iter().enumerate() {
        let file = disk.create(&format!("memory{number}"));
        let (mut node, _) = open(&file, 2, 1, None);
        assert!((0..records).all(|key| set(&mut node, key) == Status::Stored));
        disk.fill();
        let mut stored = 0;
        for key in 0..10_000 {
            stored += u32::from(set(&mut node, 1_000_000 + key) == Status::Stored);
            if key % 50 == 0 {
                node.now = Now::from_unix_millis(node.now.unix_millis + 100);
                node.maintain();
            }
        }
        println!(
            "{records} records: {stored} of 10,000 later ones were stored, {} are left",
            items(&node)
        );
        assert!(records < 500 || stored > 9_900, "{records} records: {stored} were stored");
        fs::remove_file(disk.0.join("other")).expect("the file exists");
        fs::remove_file(disk.0.join(format!("memory{number}"))).expect("the file exists");
    }
}
