//! A panic in one worker ends the process.

use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::os::unix::process::ExitStatusExt;

use ringcache_engine::{KeyHash, ShardId};

use crate::server::Server;

const VALUE_BYTES: u32 = 12_345;
/// Length of the record: a header of 28 bytes, the key and the value, padded to a multiple of 4.
const RECORD_BYTES: u64 = 12_384;
const SIGABRT: i32 = 6;

/// No request can cause a panic of a worker, so the test changes the worker's memory from outside.
/// It sets the number of live records in a slab to zero, and then deletes a record of that slab.
/// The build determines which assertion fails first. Periodic work may notice the change
/// earlier, so the process can end at any moment after it.
#[test]
#[cfg_attr(not(debug_assertions), ignore = "needs debug assertions")]
fn a_panic_in_one_worker_ends_the_process() {
    for worker in 0..2 {
        let owned = |key: &String| KeyHash::of(key.as_bytes()).shard(2) == ShardId(worker);
        let key = (0..100)
            .map(|number| format!("panic-key{number:02}"))
            .find(owned)
            .expect("one of a hundred");
        let mut server = Server::ringcached(&["-t", "2", "-m", "8", "--hash-seed", "0"]);
        let mut connection = server.connect();
        let value = "v".repeat(VALUE_BYTES as usize);
        connection.send(format!("set {key} 0 0 {VALUE_BYTES}\r\n{value}\r\n"));
        assert_eq!(connection.receive_line(), "STORED");
        assert!(forget_record(server.pid()) > 0, "the slab's metadata is in memory");
        let _ = connection.try_send(format!("delete {key}\r\n"));
        assert_eq!(server.wait().signal(), Some(SIGABRT), "{}", server.stderr());
        assert!(server.stderr().contains("panicked at"), "{}", server.stderr());
    }
}

/// Only the mapping for records is larger than this.
const RECORDS_BYTES_MIN: u64 = 1 << 30;

/// Sets the number of live records in the slab to zero. That number is 1, and is stored near the
/// slab's count of live bytes, so every 1 near such a count is changed. Returns the number of
/// changes.
fn forget_record(pid: u32) -> usize {
    const DISTANCE_MAX: usize = 128;
    let memory = File::options().read(true).write(true).open(format!("/proc/{pid}/mem"));
    let memory = memory.expect("a parent may change the memory of its child");
    let mut changed = 0;
    for (start, bytes) in writable_mappings(pid, &memory) {
        let is_count = |at: &usize| bytes[*at..*at + 8] == RECORD_BYTES.to_le_bytes();
        for count in (0..bytes.len()).step_by(8).filter(is_count) {
            let nearby =
                count.saturating_sub(DISTANCE_MAX)..(count + DISTANCE_MAX).min(bytes.len());
            for at in nearby.step_by(4).filter(|at| bytes[*at..*at + 4] == 1u32.to_le_bytes()) {
                changed += usize::from(memory.write_all_at(&[0; 4], start + at as u64).is_ok());
            }
        }
    }
    changed
}

/// Every writable anonymous mapping of a process, with its address. Excludes those that are too
/// long to read.
fn writable_mappings(pid: u32, memory: &File) -> Vec<(u64, Vec<u8>)> {
    let maps = fs::read_to_string(format!("/proc/{pid}/maps")).expect("the process runs");
    let ranges = maps.lines().filter_map(|line| {
        let (range, rest) = line.split_once(' ')?;
        let (start, end) = range.split_once('-')?;
        let is_anonymous = rest.starts_with("rw") && rest.split_whitespace().count() <= 4;
        let start = u64::from_str_radix(start, 16).ok()?;
        let length = u64::from_str_radix(end, 16).ok()? - start;
        (is_anonymous && length < RECORDS_BYTES_MIN).then_some((start, length))
    });
    let read = |(start, length): (u64, u64)| {
        let mut bytes = vec![0; usize::try_from(length).ok()?];
        memory.read_exact_at(&mut bytes, start).ok()?;
        Some((start, bytes))
    };
    ranges.filter_map(read).collect()
}
