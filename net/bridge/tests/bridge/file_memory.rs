//! The memory of imports and exports is bounded in bytes.

use std::fs::{self, File};
use std::os::unix::fs::FileExt;

use ringcache_test_support::server::Directory;

use crate::harness::{Bridge, Node, millis};

const PEAK_KIB_MAX: u64 = 128 << 10;

/// Runs a pipeline to its end, checks its peak memory, and returns its log.
#[track_caller]
fn run_within_limit(folder: &Directory, from: &str, to: &str) -> String {
    let config =
        format!("[pipeline.p]\non_error = 'skip'\nfrom = {{ type = 'file', {from} }}\n{to}");
    let log = folder.path().join("log");
    let mut command = Bridge::command();
    command.args(["run", "--restart"]).arg(folder.write("bridge.toml", config));
    command.current_dir(folder.path()).stderr(File::create(&log).unwrap());
    let (mut child, mut peak) = (command.spawn().unwrap(), 0);
    while child.try_wait().unwrap().is_none() {
        let status = fs::read_to_string(format!("/proc/{}/status", child.id())).unwrap_or_default();
        let line = status.lines().find_map(|line| line.strip_prefix("VmHWM:"));
        peak = line.map_or(peak, |line| line.trim_end_matches("kB").trim().parse().unwrap());
        std::thread::sleep(millis(2));
    }
    child.wait().unwrap();
    assert!(peak <= PEAK_KIB_MAX, "{from}: {peak} KiB");
    fs::read_to_string(log).unwrap()
}

/// Writes a sparse file with `bytes` zeros between `before` and `after`.
fn write_sparse(folder: &Directory, name: &str, before: &str, bytes: u64, after: &str) {
    let file = File::options().write(true).open(folder.write(name, before)).unwrap();
    file.write_all_at(after.as_bytes(), before.len() as u64 + bytes).unwrap();
}

#[test]
fn a_huge_row_is_skipped_and_the_next_one_is_read() {
    let folder = Directory::create();
    let (old, new) = (Node::start(&folder, &[]), Node::start(&folder, &[]));
    old.connect().set("d", "next");
    let from_old = format!(", values_from.servers = ['{}']", old.address());
    for (name, before, after, settings, key) in [
        ("a.csv", "key,value\nx,", "\na,next\n", "", "a"),
        ("b.csv", "key,value\nx,\"", "\nx,inside\"\nb,next\n", "", "b"),
        ("c.jsonl", "\n{\"value\":\"", "\"}\n{\"key\":\"c\",\"value\":\"next\"}", "", "c"),
        ("d.mgdump", "OK\r\nmg ", "\r\nmg d\r\n", &from_old, "d"),
    ] {
        write_sparse(&folder, name, before, 250_000_000, after);
        let log =
            run_within_limit(&folder, &format!("path = '{name}'{settings}"), &new.as_target());
        assert!(log.contains(&format!("{name}:2: ")) && log.contains("`max_row_mib`"), "{log}");
        assert_eq!([key, "x"].map(|key| new.connect().get(key)), [Some("next".into()), None]);
    }
}

#[test]
fn the_limit_of_a_row_can_be_raised() {
    let folder = Directory::create();
    let old = Node::start(&folder, &["-I", "16m"]);
    old.connect().set("k", vec![0; 9 << 20]);
    old.control(&["backup", folder.path().join("a.backup").to_str().unwrap()]);
    write_sparse(&folder, "a.csv", "key,value\nk,", 9 << 20, "\n");
    folder.write("a.mgdump", "mg k\r\n");
    for name in ["a.csv", "a.backup", "a.mgdump"] {
        let new = Node::start(&folder, &["-I", "16m"]);
        let run = |limit: u32| {
            let from = format!("path = '{name}', values_from.servers = ['{}']", old.address());
            let from = format!("from = {{ type = 'file', {from}, max_row_mib = {limit} }}");
            Bridge::start(&folder, &format!("[pipeline.p]\n{from}\n{}", new.as_target()))
        };
        run(8).fails_with("longer than 8 MiB (`max_row_mib`");
        run(10).succeeds();
        assert_eq!(new.connect().get_bytes("k").unwrap().len(), 9 << 20);
    }
}

#[test]
fn a_dump_of_large_values_is_fetched_in_pieces() {
    let folder = Directory::create();
    let (old, new) = (Node::start(&folder, &["-I", "2m"]), Node::start(&folder, &["-I", "2m"]));
    let (mut client, value) = (old.connect(), vec![b'x'; 1_100_000]);
    client.set("k", &value);
    folder.write("a.mgdump", "mg k\r\n".repeat(130));
    let from = format!("path = 'a.mgdump', values_from.servers = ['{}']", old.address());
    assert!(run_within_limit(&folder, &from, &new.as_target()).contains(": 130 changes"));
    assert!(new.connect().get_bytes("k") == Some(value));
}

#[test]
#[ignore = "converts 300 MB four times"]
fn large_values_pass_through_every_format() {
    let folder = Directory::create();
    let value = "x".repeat(1_000_000);
    let rows: String = (0..300).map(|key| format!("{key},{value}\n")).collect();
    folder.write("a.csv", format!("key,value\n{rows}"));
    for step in ["a.csv", "b.jsonl", "c.csv.gz", "d.jsonl.gz", "e.csv"].windows(2) {
        let to = format!("to = {{ type = 'file', path = '{}' }}", step[1]);
        let log = run_within_limit(&folder, &format!("path = '{}'", step[0]), &to);
        assert!(log.contains(": 300 changes"), "{log}");
    }
}
