//! Wrong configurations, clocks and spools.

use std::os::unix::fs::{FileExt, PermissionsExt};

use super::Site;
use crate::harness::{Bridge, Node, wait_for};

#[test]
fn a_wrong_target_or_source_is_named() {
    let [west, twin] = [1, 1].map(|number| Site::start(number, &[]));
    let (plain, single) = (Site::without_number(1, &[]), Node::start(&west.folder, &[]));
    let guarded = Site::start(2, &["-F"]);
    twin.connect().set("k", "kept");
    west.ask("delete k");
    let to_single =
        west.pipeline("single", &[single.address().to_string()], "", ", send = 'values'");
    let to_guarded = west.config(&guarded, "values", ", on_gap = 'flush'", "");
    let to_guarded = to_guarded.replace("pipeline.other", "pipeline.guarded");
    for (site, config, error) in [
        (&west, west.config(&twin, "deletes", "", ""), "are both site 1"),
        (&twin, twin.config(&plain, "deletes", "", ""), "its cluster has no site"),
        (&west, to_single, "belongs to no cluster, or its release has no sites"),
        (&plain, plain.config(&west, "values", "", ""), "`from` is no site"),
        (&west, to_guarded, "refuses flush_all"),
        (&west, west.config(&twin, "deletes", "", ", refill = true"), "needs send = \"values\""),
        (&west, west.config(&twin, "all", "", ""), "unknown variant `all`"),
        (&west, west.config(&twin, "values", "", ", repeat_after = 5"), "needs send = \"deletes\""),
        (&west, west.config(&twin, "values", "", ", spool_max = 9"), "at least 64KiB"),
        (&west, west.config(&twin, "values", ", follow = false", ""), "follow = true"),
    ] {
        for command in ["check", "run"] {
            Bridge::start_with(&site.folder, &config, &[command]).fails_with(error);
        }
    }
    assert_eq!(twin.connect().get("k").as_deref(), Some("kept"));
}

#[test]
fn a_clock_that_is_hours_ahead_leaves_no_old_value() {
    let flags = ["-o", "relaxed_privileges"];
    let (mut west, east) = (Site::start(1, &flags), Site::start(2, &[]));
    west.nodes[0].launch.clock_ahead = 3 * 3600;
    west.nodes[0].restart();
    wait_for("the restart", || west.ask("incr k0 1") == "NOT_FOUND");
    let (mut bridge, monitor) = west.watched_bridge(&west.config(&east, "values", "", ""));
    east.store("k", 2, "old");
    west.connect().set("k0", "new");
    bridge.process.wait_for_log("Correct the clocks");
    east.wait_for_value("k0", None);
    assert_eq!(east.connect().get("k1").as_deref(), Some("old"));
    let (is_healthy, health) = monitor.request("/health").unwrap();
    assert!(!is_healthy && health.contains("clocks"), "{health}");
}

#[test]
fn damage_is_a_gap_and_a_spool_has_one_bridge() {
    for fault in ["overwritten", "shortened", "removed"] {
        let (west, east) = (Site::start(1, &[]), Site::start(2, &[]));
        let config = west.config(&east, "deletes", "", "");
        let (bridge, monitor) = west.watched_bridge(&config);
        Bridge::start(&west.folder, &config).fails_with("another");
        east.store("k", 1000, "old");
        east.store("kept", 100, "east");
        east.gate.set_refusing(true);
        east.gate.cut();
        west.delete("k", 1000);
        wait_for("the spool", || monitor.metric("spool_bytes") > Some(1000.0 * 20.0));
        // Damage in blocks that are not synced yet is no gap: their changes are read again.
        west.wait_for_checkpoint();
        bridge.stop();
        let spool = west.folder.path().join("state/other.spool");
        let files = spool.read_dir().unwrap().map(|entry| entry.unwrap().path());
        let largest = files.max_by_key(|path| path.metadata().unwrap().len()).unwrap();
        assert_eq!(largest.metadata().unwrap().permissions().mode() & 0o077, 0);
        let file = std::fs::File::options().write(true).open(largest).unwrap();
        match fault {
            "overwritten" => file.write_all_at(b"damage", 10_000).unwrap(),
            // A disk that has lost what the checkpoint relies on.
            "shortened" => file.set_len(10_000).unwrap(),
            _ => std::fs::remove_dir_all(spool).unwrap(),
        }
        east.gate.set_refusing(false);
        let (mut bridge, monitor) = west.watched_bridge(&config);
        bridge.process.wait_for_log("was damaged or removed");
        wait_for("the gap", || monitor.metric("gaps_total") == Some(1.0));
        wait_for("the deletes that the nodes still have", || east.count("k", 1000, "old") == 0);
        assert_eq!(east.count("kept", 100, "east"), 100);
    }
}

#[test]
fn a_running_bridge_replaces_a_removed_spool() {
    let (west, east) = (Site::start(1, &[]), Site::start(2, &[]));
    let (_bridge, monitor) = west.watched_bridge(&west.config(&east, "deletes", "", ""));
    west.wait_until_sent(&east);
    let spool = west.folder.path().join("state/other.spool");
    wait_for("the removal", || std::fs::remove_dir_all(&spool).is_ok());
    // The sender closes its file once per second, and only then misses it.
    wait_for("a new spool", || {
        west.wait_until_sent(&east);
        spool.join("head").exists()
    });
    west.wait_until_sent(&east);
    wait_for("the gap", || monitor.metric("gaps_total") >= Some(1.0));
}

#[test]
fn a_new_cluster_accepts_its_number_at_once() {
    for _ in 0..5 {
        let site = Site::without_number(1, &[]);
        let output = site.ringctl(&["cluster", "set", "site", "1"]);
        assert!(output.status.success(), "{output:?}");
    }
}
