//! Sites that are full, lose records, or have a wrong clock.

use ringcache_engine::Version;

use super::Site;
use crate::harness::{Bridge, millis, wait_for};

#[test]
fn a_renewal_undoes_no_logout_and_its_miss_removes_no_session() {
    let (west, east) = (Site::start(1, &[]), Site::start(2, &["-m", "16"]));
    east.store("fill", 30_000, &"x".repeat(1000));
    let prefixes = ", prefixes = ['session', 'both']";
    let start = |from: &Site, to| from.watched_bridge(&from.config(to, "values", prefixes, "")).0;
    let (out, _back) = (start(&west, &east), start(&east, &west));
    west.store("session", 2, "in");
    wait_for("the sessions", || east.count("session", 2, "in") == 2);
    out.stop();
    west.delete("session", 1);
    west.connect().set("session2", "in");
    std::thread::sleep(millis(5));
    let replies = [0, 1, 2].map(|at| east.ask(&format!("touch session{at} 900")));
    assert_eq!(replies, ["TOUCHED", "TOUCHED", "NOT_FOUND"]);
    let _out = start(&west, &east);
    west.wait_until_sent(&east);
    east.wait_until_sent(&west);
    for site in [&west, &east] {
        assert_eq!([1, 3].map(|count| site.count("session", count, "in")), [0, 2]);
    }
    assert_ne!(west.ask("mg session1 t"), "HD t-1");
}

#[test]
fn a_failover_while_the_bridge_is_stopped_is_a_gap() {
    let (west, east) = (Site::without_number(3, &["--replicas", "2"]), Site::start(2, &[]));
    west.set_number(1);
    assert!(west.ringctl(&["cluster", "wait"]).status.success());
    let config = west.config(&east, "deletes", "", "");
    let bridge = west.bridge(&config);
    west.wait_for_checkpoint();
    bridge.stop();
    let primary = &west.nodes[0].admin.cluster().unwrap()["groups"][0]["primary"];
    let (primaries, others): (Vec<_>, Vec<_>) =
        west.nodes.iter().partition(|it| *primary == it.link_address());
    primaries[0].signal("KILL");
    wait_for("the failover", || {
        others.iter().all(|it| it.stat_number("ringcache_last_takeover") > 0)
    });
    Bridge::start(&west.folder, &config).process.wait_for_log("a failover without semi-sync");
}

#[test]
fn a_node_whose_clock_is_ahead_writes_with_the_time_of_its_site() {
    let west = Site::without_number(3, &["-o", "relaxed_privileges"]);
    west.set_number(1);
    assert!(west.ringctl(&["cluster", "wait"]).status.success());
    std::thread::sleep(millis(1000));
    assert_eq!(west.ask("debugtime 7200"), "OK");
    let soon = std::time::UNIX_EPOCH.elapsed().unwrap().as_millis() as u64 + 600_000;
    for key in 0..50 {
        let reply = west.ask(&format!("ms {key} 1 c\r\nx"));
        assert!(Version(reply[4..].parse().unwrap()).unix_millis() < soon);
    }
}

#[test]
fn compare_finds_the_values_that_a_site_has_lost_and_check_finds_two_sites() {
    let [west, east, empty] = [1, 2, 2].map(|number| Site::start(number, &[]));
    let _back = east.bridge(&east.config(&west, "values", "", ""));
    east.store("session", 50, "in");
    wait_for("the sessions", || west.count("session", 50, "in") == 50);
    let run = |config: &str, words: &[&str]| Bridge::start_with(&west.folder, config, words);
    let config = west.config(&empty, "values", "", ", refill = true");
    run(&config, &["compare"]).fails_with("50 missing");
    run(&config, &["compare", "--repair"]).succeeds();
    assert_eq!(empty.count("session", 50, "in"), 50);

    let both = [&east, &empty].map(|site| site.gate.address());
    run(&west.pipeline("p", &both, "", ", send = 'values'"), &["check"])
        .fails_with("different sites");
    run(&west.config(&east, "values", ", prefixes = ['a:*']", ""), &["check"])
        .fails_with("no patterns");
}
