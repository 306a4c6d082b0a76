//! The memory files and node files of every release open with all that they contain.

use std::process::Stdio;
use std::time::Duration;

use serde_json::Value;

use super::fixture::{Fixture, PastNode, RELEASES, USED_RELEASES};
use crate::server::ringcached_command;
use crate::wait::{await_that, await_value};

const DAY: u64 = 86_400;
/// The flags of the nodes that wrote the files.
const SAME: &str = "-t 2 -m 8";

/// Starts a node on the fixture's memory file, `later` seconds after the file was written.
fn start(fixture: &Fixture, later: u64, flags: &str) -> PastNode {
    let memory = fixture.path("memory");
    let mut flags: Vec<&str> = ["-e", &memory].into_iter().chain(flags.split(' ')).collect();
    if later >= DAY && std::fs::exists(fixture.path("catalog")).expect("the folder is readable") {
        flags.extend(["--downtime-max", "0"]);
    }
    PastNode::start(fixture.records("records").time + later, &flags)
}

/// Like [`start`], with the node file and a replication port.
fn start_replicating(fixture: &Fixture, flags: &str) -> PastNode {
    let node_file = fixture.path("node");
    start(fixture, 0, &format!("{flags} --replication-port -1 --node-file {node_file}"))
}

fn replication(node: &PastNode) -> Value {
    node.result(&["status"])["replication"].take()
}

fn saved_status(fixture: &Fixture) -> Value {
    serde_json::from_slice(&fixture.read("status.json")).expect("JSON")
}

#[test]
fn every_record_is_loaded_and_survives_the_next_restart() {
    for release in RELEASES {
        for flags in [SAME, "-t 1 -m 8", "-t 3 -m 64", "-t 2 -m 512"] {
            let fixture = Fixture::unpack(release, "primary");
            let (records, case) = (fixture.records("records"), format!("{release} {flags}"));
            let node = start(&fixture, 0, flags);
            records.assert_in(&node, &case);
            let started = node.save();
            let mut node = start(&fixture, 0, flags);
            node.started = started;
            records.assert_in(&node, &format!("{case}, again"));
        }
    }
}

#[test]
fn a_nearly_full_cache_keeps_every_record() {
    for release in RELEASES {
        for flags in [SAME, "-t 1 -m 8", "-t 2 -m 8 -M", "-t 4 -m 16"] {
            let fixture = Fixture::unpack(release, "full-cache");
            let node = start(&fixture, 0, flags);
            fixture.records("records").assert_in(&node, &format!("{release} {flags}"));
            assert!(!node.server.stderr().contains("do not fit"), "{}", node.server.stderr());
        }
    }
}

#[test]
fn a_used_cache_keeps_every_record() {
    for release in USED_RELEASES {
        for flags in [SAME, "-t 2 -m 8 -M", "-t 3 -m 64"] {
            let fixture = Fixture::unpack(release, "used-cache");
            let node = start(&fixture, 0, flags);
            fixture.records("records").assert_in(&node, &format!("{release} {flags}"));
        }
    }
}

#[test]
fn a_used_cache_with_compression_keeps_every_record() {
    for release in &USED_RELEASES[4..] {
        for flags in ["-t 2 -m 8 --compress --compress-except=key1", "-t 3 -m 64"] {
            let fixture = Fixture::unpack(release, "used-compressed");
            let node = start(&fixture, 0, flags);
            fixture.records("records").assert_in(&node, &format!("{release} {flags}"));
        }
    }
}

#[test]
fn compressed_records_are_loaded_with_and_without_the_flag() {
    for release in &RELEASES[4..] {
        for flags in ["-t 2 -m 8 --compress", "-t 1 -m 64"] {
            let (fixture, case) =
                (Fixture::unpack(release, "compressed"), format!("{release} {flags}"));
            fixture.records("records").assert_in(&start(&fixture, 0, flags), &case);
        }
    }
}

#[test]
fn records_that_do_not_fit_are_reported() {
    // Without evictions, saved records may also use the overdraft.
    for (flags, percent) in [("-t 2 -m 4", 33..67), ("-t 2 -m 4 -M", 1..33)] {
        let fixture = Fixture::unpack(RELEASES[0], "full-cache");
        let node = start(&fixture, 0, flags);
        let log = node.server.stderr();
        let warning = log.lines().find(|line| line.contains("do not fit")).expect(&log);
        let dropped: u64 = warning.rsplit('=').next().and_then(|n| n.parse().ok()).expect(warning);
        let saved = fixture.records("records").present();
        assert!(percent.contains(&(100 * dropped / saved)), "{flags}: {dropped} of {saved}");
        assert_eq!(node.server.stat("curr_items"), (saved - dropped).to_string(), "{flags}");
    }
}

#[test]
fn tombstones_and_times_of_access_are_kept() {
    for release in RELEASES {
        let fixture = Fixture::unpack(release, "primary");
        let node = start_replicating(&fixture, SAME);
        for key in ["small0", "large70000"] {
            assert_eq!(node.result(&["explain-miss", key])["state"], "deleted", "{release}: {key}");
        }
        let fixture = Fixture::unpack(release, "primary");
        let node = start(&fixture, DAY, SAME);
        let idle = node.result(&["explain-miss", "small3"])["record"]["idle_seconds"].as_u64();
        assert_eq!(idle.map(|idle| (idle + DAY / 2) / DAY), Some(1), "{release}: {idle:?} s idle");
    }
}

/// The fixture has a flush that is due after 25 days.
#[test]
fn records_expire_and_a_delayed_flush_happens_on_time() {
    for release in RELEASES {
        let fixture = Fixture::unpack(release, "primary");
        let node = start(&fixture, 24 * DAY, SAME);
        fixture.records("records").assert_in(&node, release);
        let mut connection = node.server.connect();
        assert_eq!(connection.ask(&format!("debugtime {}", 2 * DAY)), "OK");
        await_that("the flush is executed", || connection.ask("mg small3") == "EN");

        let fixture = Fixture::unpack(release, "primary");
        let node = start(&fixture, 26 * DAY, SAME);
        assert_eq!(node.server.connect().ask("mg small3"), "EN", "{release}");
    }
}

#[test]
fn a_replica_keeps_its_identity_and_its_position() {
    for release in RELEASES {
        let fixture = Fixture::unpack(release, "replica");
        // Its primary is down, so all that it knows comes from its files.
        let absent = crate::ports::free_port();
        let node = start_replicating(&fixture, &format!("{SAME} --replica-of 127.0.0.1:{absent}"));
        let (saved, status) = (saved_status(&fixture), replication(&node));
        for field in ["node", "followed_history", "positions"] {
            assert_eq!(status[field], saved[field], "{release}: {field}");
        }
        assert_eq!(status["incarnation"], 2, "{release}");
        node.result(&["promote"]);
        fixture.records("records").assert_in(&node, release);
    }
}

#[test]
fn a_primary_and_its_replica_continue_together() {
    for release in RELEASES {
        let [first, second] = ["primary", "replica"].map(|name| Fixture::unpack(release, name));
        let primary = start_replicating(&first, SAME);
        let status = replication(&primary);
        assert_eq!(status["former_history"], saved_status(&first)["history"], "{release}");
        let flags = format!("{SAME} --replica-of 127.0.0.1:{}", status["port"]);
        let replica = start_replicating(&second, &flags);
        await_value(
            || replication(&replica),
            |own| own["followed_history"] == status["history"] && own["position"].is_string(),
        );
        assert_eq!(replica.result(&["verify"])["equal"], true, "{release}");
        first.records("records").assert_in(&replica, release);
    }
}

/// Goal: `position_age_ms` is the time since the write at the position, by the wall clock.
#[test]
fn the_age_of_a_position_counts_from_its_write() {
    let fixture = Fixture::unpack(RELEASES[1], "replica");
    let absent = crate::ports::free_port();
    let node = start(&fixture, 3 * DAY, &format!("{SAME} --replica-of 127.0.0.1:{absent}"));
    let age = replication(&node)["position_age_ms"].as_u64().expect("an age");
    assert_eq!(age / 1000 / DAY, 3, "{age} ms");
}

#[test]
fn a_conversion_that_fails_serves_no_record() {
    let fixture = Fixture::unpack(RELEASES[0], "full-cache");
    // In a value that is converted long after the first ones.
    let mut memory = vec![0; 8 << 20];
    let file = std::fs::File::open(fixture.path("memory")).expect("a readable file");
    std::os::unix::fs::FileExt::read_exact_at(&file, &mut memory, 0).expect("a readable file");
    let at = memchr::memmem::find(&memory, b"key2001/").expect("the record is in the file");
    fixture.patch("memory", at, b"K");
    let node = start(&fixture, 0, SAME);
    assert!(node.server.stderr().contains("has changed"), "{}", node.server.stderr());
    assert_eq!(node.server.stat_number("curr_items"), 0);
    assert_eq!(node.server.connect().ask("mg key1"), "EN");
}

/// Method: kill the node as soon as it has taken the metadata, then put the metadata back.
#[test]
fn an_interrupted_conversion_leaves_all_records_or_none() {
    for delay_millis in [0, 5, 20, 60] {
        let fixture = Fixture::unpack(RELEASES[0], "full-cache");
        let (metadata, path) = (fixture.read("memory.meta"), fixture.path("memory.meta"));
        let mut command = ringcached_command();
        command.args(["-l", "127.0.0.1", "-p", "-1", "--admin-socket", "off"]);
        command.args(SAME.split(' ')).arg("-e").arg(fixture.path("memory")).stderr(Stdio::null());
        let mut child = command.spawn().expect("ringcached was built");
        await_that("the metadata is taken", || !std::path::Path::new(&path).exists());
        std::thread::sleep(Duration::from_millis(delay_millis));
        child.kill().expect("a child process");
        child.wait().expect("a child process");
        std::fs::write(&path, metadata).expect("a writable directory");
        let node = start(&fixture, 0, SAME);
        if node.server.stat_number("curr_items") > 0 {
            fixture.records("records").assert_in(&node, "killed before the first change");
        }
    }
}
