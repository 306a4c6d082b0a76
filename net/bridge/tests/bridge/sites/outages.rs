//! Broken networks, killed processes, full spools and gaps.

use std::process::Command;
use std::thread::JoinHandle;

use ringcache_test_support::disk::Disk;
use ringcache_test_support::ports::free_port;
use ringcache_test_support::process::Process;
use ringcache_test_support::server::Directory;

use super::Site;
use crate::harness::{Bridge, Monitor, Scenario, campaign, installed, rounds, wait_for};

fn wait_for_problem(monitor: &Monitor, text: &str) {
    wait_for(text, || {
        monitor.request("/health").is_some_and(|(ok, body)| !ok && body.contains(text))
    });
}

#[test]
fn deletes_outlast_an_outage_in_which_the_caches_turn_over() {
    let small = ["-m", "16"];
    let (west, east) = (Site::start(1, &small), Site::start(2, &[]));
    let (mut bridge, monitor) = west.watched_bridge(&west.config(&east, "deletes", "", ""));
    east.store("k", 2000, "old");
    east.store("kept", 100, "east");
    east.gate.set_refusing(true);
    east.gate.cut();
    west.delete("k", 2000);
    wait_for("the spool", || monitor.metric("spool_bytes") > Some(2000.0 * 20.0));
    (0..4).for_each(|round| west.store(&format!("fill{round}:"), 10_000, &"x".repeat(1000)));
    assert!(west.stat_number("evictions") > 0);
    wait_for_problem(&monitor, "the other site does not take its changes");
    bridge.restart();
    wait_for("the lag", || monitor.metric("lag_seconds") > Some(1.0));
    east.gate.set_refusing(false);
    wait_for("the deletes", || east.count("k", 2000, "old") == 0);
    assert_eq!(east.count("kept", 100, "east"), 100);
    wait_for("an empty spool", || {
        monitor.is_healthy() && monitor.metric("spool_bytes") == Some(0.0)
    });
}

#[test]
fn a_full_spool_keeps_no_old_value_and_raises_alerts() {
    let (west, east) = (Site::start(1, &[]), Site::start(2, &[]));
    let config = west.config(&east, "values", "", ", spool_max = '256KiB'");
    let (mut bridge, monitor) = west.watched_bridge(&config);
    west.store("k", 20_000, "old");
    wait_for("the values", || {
        monitor.metric("spool_bytes") == Some(0.0) && east.count("k", 20_000, "old") > 0
    });
    east.gate.set_refusing(true);
    east.gate.cut();
    west.store("k", 20_000, &"x".repeat(500));
    bridge.process.wait_for_log("further values only remove older ones");
    bridge.process.wait_for_log("so no changes are read");
    wait_for_problem(&monitor, "the spool is full");
    assert!(monitor.metric("dropped_values_total") > Some(0.0));
    expect_alerts(&monitor, &["PipelineDown", "SiteLags", "SpoolFills"]);
    east.gate.set_refusing(false);
    wait_for("the removals", || east.count("k", 20_000, "old") == 0);
    wait_for("a healthy bridge", || monitor.is_healthy());
    assert_eq!(monitor.metric("gaps_total"), Some(0.0));
}

/// Lets Prometheus watch a bridge with the rules of the manual, until these alerts are pending.
fn expect_alerts(bridge: &Monitor, alerts: &[&str]) {
    let Some(program) = installed("prometheus") else { return };
    let (folder, server) = (Directory::create(), Monitor(free_port()));
    let rules = include_str!("../../../../../docs/monitoring/bridge-rules.yml");
    let metrics = bridge.get("/metrics").unwrap();
    let names = rules.split([' ', '(', '[', '\n']).filter(|it| it.starts_with("ringcache_"));
    names.for_each(|name| assert!(metrics.contains(&format!("\n{name}{{")), "{name}"));
    folder.write("rules.yml", rules);
    let config = format!(
        "global: {{ scrape_interval: 1s, evaluation_interval: 1s }}\nrule_files: [rules.yml]\n\
         scrape_configs: [{{ job_name: b, static_configs: [{{ targets: ['127.0.0.1:{}'] }}] }}]",
        bridge.0
    );
    folder.write("prometheus.yml", config);
    let mut command = Command::new(program);
    command.args(["--config.file=prometheus.yml", "--storage.tsdb.path=data"]);
    command.arg(format!("--web.listen-address=127.0.0.1:{}", server.0));
    let _prometheus = Process::spawn(folder.path(), command);
    for alert in alerts.iter().map(|name| format!("Ringcache{name}")) {
        wait_for(&alert, || server.get("/api/v1/alerts").is_some_and(|all| all.contains(&alert)));
    }
    assert!(!server.get("/api/v1/rules").unwrap().contains("\"health\":\"err\""));
}

#[test]
fn a_full_disk_only_delays_changes() {
    let (west, east, state) = (Site::start(1, &[]), Site::start(2, &[]), Directory::create());
    let Some(_disk) = Disk::mount(&state, 16) else { return };
    std::os::unix::fs::symlink(state.path(), west.folder.path().join("state")).unwrap();
    let (mut bridge, monitor) = west.watched_bridge(&west.config(&east, "values", "", ""));
    east.gate.set_refusing(true);
    east.gate.cut();
    let value = "x".repeat(1000);
    west.store("k", 30_000, &value);
    bridge.process.wait_for_log("has filled its disk");
    wait_for_problem(&monitor, "the spool is full");
    east.gate.set_refusing(false);
    wait_for("all values", || east.stat_number("curr_items") == 30_000);
    assert_eq!(east.count("k", 30_000, &value), 30_000);
}

#[test]
fn a_gap_is_reported_and_empties_at_most_the_target() {
    for (on_gap, kept) in [("", 100), (", on_gap = 'flush'", 0)] {
        let (west, east) = (Site::start(1, &["-m", "16"]), Site::start(2, &[]));
        let config = west.config(&east, "deletes", on_gap, "");
        let _back = east.bridge(&east.config(&west, "deletes", on_gap, ""));
        let bridge = west.bridge(&config);
        west.wait_until_sent(&east);
        bridge.stop();
        east.store("kept", 100, "east");
        west.delete("k", 100_000);
        (0..6).for_each(|round| west.store(&format!("fill{round}:"), 10_000, &"x".repeat(1000)));
        west.store("kept", 100, "west");
        let (_bridge, monitor) = west.watched_bridge(&config);
        wait_for("the gap", || monitor.metric("gaps_total") > Some(0.0));
        west.wait_until_sent(&east);
        east.wait_until_sent(&west);
        assert_eq!([west.count("kept", 100, "west"), east.count("kept", 100, "east")], [100, kept]);
        if on_gap.is_empty() {
            expect_alerts(&monitor, &["SiteGap"]);
        }
    }
}

#[test]
fn a_restarted_bridge_does_not_flush_again() {
    let (mut west, east) = (Site::start(1, &[]), Site::start(2, &[]));
    let config = west.config(&east, "deletes", ", on_gap = 'flush'", "");
    let bridge = west.bridge(&config);
    west.wait_until_sent(&east);
    west.wait_for_checkpoint();
    east.connect().set("k", "old");
    west.nodes[0].restart();
    east.wait_for_value("k", None);
    west.wait_until_sent(&east);
    west.wait_for_checkpoint();
    east.connect().set("k", "new");
    bridge.stop();
    let _bridge = west.bridge(&config);
    west.wait_until_sent(&east);
    assert_eq!(east.connect().get("k").as_deref(), Some("new"));
}

#[test]
fn a_flush_of_the_source_can_stop_the_pipeline() {
    let (west, east) = (Site::start(1, &[]), Site::start(2, &[]));
    let bridge = west.bridge(&west.config(&east, "values", ", on_gap = 'stop'", ""));
    west.wait_until_sent(&east);
    west.ask("flush_all");
    bridge.fails_with("was flushed");
}

#[test]
fn a_site_that_restarts_empty_is_filled_again_only_on_request() {
    for (to, filled) in [(", refill = true", 1000), ("", 0)] {
        let (west, mut east) = (Site::start(1, &[]), Site::start(2, &[]));
        let mut bridge = west.bridge(&west.config(&east, "values", "", to));
        // The keys must not belong to the first copy, which the bridge may repeat.
        west.wait_until_sent(&east);
        west.store("k", 1000, "west");
        wait_for("the values", || east.count("k", 1000, "west") == 1000);
        west.wait_for_checkpoint();
        east.nodes[0].restart();
        bridge.process.wait_for_log("has lost a group or is new");
        wait_for("the restart", || east.ask("md none") == "NF");
        west.wait_until_sent(&east);
        wait_for("the copy", || east.count("k", 1000, "west") == filled);
    }
}

struct SiteScenario {
    sites: [Site; 2],
    bridges: [Bridge; 2],
    writer: Option<JoinHandle<()>>,
}

impl Scenario for SiteScenario {
    const VICTIMS: &[&str] = &["bridge", "source", "target", "other bridge"];

    fn produce(&mut self, run: u64) {
        let [primary, _] =
            self.sites.each_ref().map(|site| rounds::wait_until_in_sync(&site.nodes));
        let port = self.sites[0].nodes[(primary + 1) % 3].port();
        self.writer = Some(rounds::write(port, run, rounds::command));
    }

    fn kill(&mut self, victim: &str) {
        if victim.ends_with("bridge") {
            return self.bridges[usize::from(victim != "bridge")].restart();
        }
        let nodes = &mut self.sites[usize::from(victim == "target")].nodes;
        let primary = rounds::wait_until_in_sync(nodes);
        nodes[primary].restart();
    }

    fn verify(&mut self, run: u64) {
        self.writer.take().unwrap().join().unwrap();
        for site in &self.sites {
            rounds::wait_until_in_sync(&site.nodes);
            rounds::wait_for_round(&mut site.connect(), run);
        }
    }
}

#[test]
fn kills_lose_nothing() {
    let flags = "--replicas 2 --min-replicas 1 --replication-mode semi-sync -t 1";
    let sites = [1, 2].map(|number| {
        let site = Site::without_number(3, &flags.split(' ').collect::<Vec<_>>());
        site.set_number(number);
        site
    });
    let bridges = [0, 1].map(|at| {
        let servers = Vec::from_iter(sites[1 - at].nodes.iter().map(|it| it.address().to_string()));
        sites[at].bridge(&sites[at].pipeline("other", &servers, "", ", send = 'values'"))
    });
    campaign(&mut SiteScenario { sites, bridges, writer: None });
}
