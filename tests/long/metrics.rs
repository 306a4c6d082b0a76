//! `/metrics`, and the dashboard and rules of `docs/monitoring/` in a real Prometheus.

use std::fs::{self, File};
use std::process::Command;
use std::time::Duration;

use ringcache_test_support::cluster::Cluster;
use ringcache_test_support::http::{await_ready, exchange, get, http_port, scrape};
use ringcache_test_support::text;
use serde_json::{Value, json};

use crate::server::{Connection, Directory, Launch, Server, ServerAddress, peer_program};
use crate::wait::await_value;

const RULES: &str = include_str!("../../docs/monitoring/rules.yml");
const DASHBOARD: &str = include_str!("../../docs/monitoring/grafana.json");

/// The series that dashboards and alerts for memcached_exporter read, such as Grafana's memcached
/// mixin.
const EXPORTER_SERIES: &str = r#"up uptime_seconds version{version="1.6.45"} current_bytes
    limit_bytes commands_total{command="get",status="hit"} commands_total{command="set"}
    current_items items_total items_evicted_total items_reclaimed_total current_connections
    max_connections connections_total read_bytes_total written_bytes_total
    process_user_cpu_seconds_total process_system_cpu_seconds_total
    slab_items_outofmemory_total{slab="1"}"#;

/// Stores and reads 10 MB of new records.
fn load(client: &mut Connection, round: usize) {
    for key in 0..500 {
        client.ask(&format!("set {round}:{key} 0 0 20000\r\n{}", "x".repeat(20_000)));
        client.ask(&format!("mg {round}:{key}"));
    }
}

#[test]
fn commands_and_evictions_are_counted() {
    let server = Server::ringcached(&["--http", "-1", "-t", "2", "-m", "4"]);
    let mut client = server.connect();
    for command in ["set a 0 0 1\r\n1", "cas a 0 0 1 1\r\n2", "mg a", "get b", "get c", "incr a 1"]
    {
        client.ask(command);
    }
    let metrics = scrape(&server);
    for (series, value) in [
        (r#"memcached_commands_total{command="set",status="hit"}"#, 1.0),
        (r#"memcached_commands_total{command="cas",status="badval"}"#, 1.0),
        (r#"memcached_commands_total{command="get",status="miss"}"#, 2.0),
        (r#"ringcache_command_duration_seconds_count{command="get"}"#, 3.0),
        (r#"ringcache_command_duration_seconds_count{command="incr"}"#, 1.0),
        (r#"ringcache_role{role="standalone"}"#, 1.0),
    ] {
        assert_eq!(metrics.get(series), Some(&value), "{series}");
    }
    load(&mut client, 0);
    let evictions = || {
        let metrics = scrape(&server);
        [metrics["memcached_items_evicted_total"], metrics["ringcache_eviction_age_seconds_count"]]
    };
    await_value(evictions, |[all, by_age]| *all > 0.0 && all == by_age);
}

#[test]
fn latency_includes_the_wait_for_another_node() {
    let nodes = Cluster::formed(2, &["--http", "-1", "-t", "1"]);
    let (key, server) = (nodes.key_of(1), &nodes.node(0));
    let mut client = server.connect();
    let before = scrape(server)["memcached_read_bytes_total"];
    nodes.node(1).signal("STOP");
    let state = || fs::read_to_string(format!("/proc/{}/status", nodes.node(1).pid()));
    await_value(|| state().expect("it runs"), |state| state.contains("(stopped)"));
    client.send(format!("mg {key}\r\n"));
    await_value(|| scrape(server)["memcached_read_bytes_total"], |bytes| *bytes > before);
    std::thread::sleep(Duration::from_millis(100));
    nodes.node(1).signal("CONT");
    client.receive_line();
    assert!(scrape(server)[r#"ringcache_command_duration_seconds_sum{command="get"}"#] >= 0.1);
}

/// Goal: no statistic in the table of metrics is misspelled. Its series would be omitted silently.
#[test]
fn every_series_of_the_table_exists() {
    let directory = Directory::create();
    let flash = format!("ext_path={}:8m", directory.path().join("flash").display());
    let nodes = Cluster::formed(1, &["--http", "-1", "--zone", "a", "-o", &flash, "--compress"]);
    nodes.await_that("the zone is known", |status| status["nodes"][0]["zone"] == "a");
    let server = &nodes.node(0);
    await_value(|| server.connect().ask("set a 0 0 1\r\nx"), |reply| reply == "STORED");
    let metrics = scrape(server);
    let table = include_str!("../../net/monitor/src/metrics/table.txt").lines();
    let declared = ringcache_node::stats::declared::all().filter_map(|statistic| statistic.metric);
    for series in table.filter_map(|line| Some(line.split_once(' ')?.0)).chain(declared) {
        let is_optional = ["#", "_tls_", "_certificate_", "_upstream_", "_open_fds"]
            .iter()
            .any(|part| series.contains(part));
        assert!(is_optional || metrics.contains_key(series), "{series}");
    }
}

/// A Prometheus with the rules. Dropping it kills the process.
struct Prometheus(Server);

impl Prometheus {
    fn start<'a>(nodes: impl Iterator<Item = &'a Server>) -> Self {
        let directory = Directory::create();
        let targets = nodes.map(|node| format!("127.0.0.1:{}", http_port(node)));
        let targets: Vec<_> = targets.collect();
        let job = json!({ "job_name": "cache", "static_configs": [{ "targets": targets }] });
        let global = json!({ "scrape_interval": "2s", "evaluation_interval": "1s" });
        let config =
            json!({ "global": global, "rule_files": ["rules.yml"], "scrape_configs": [job] });
        directory.write("rules.yml", RULES);
        directory.write("config.yml", config.to_string());
        let address = ServerAddress::loopback(crate::ports::free_port());
        let listen = format!("--web.listen-address={address}");
        let flags = ["--config.file=config.yml", "--storage.tsdb.path=data", &listen];
        let working_directory = Some(directory.path().to_owned());
        let launch = Launch::other("prometheus".into(), directory, &flags, address);
        let server = Server::start(Launch { working_directory, ..launch });
        await_value(|| server.stderr(), |log| log.contains("ready to receive"));
        Self(server)
    }

    fn api(&self, path: &str) -> Value {
        let (status, body) =
            exchange(self.0.port(), &format!("GET /api/v1/{path} HTTP/1.0\r\n\r\n"));
        assert_eq!(status, 200, "{body}");
        serde_json::from_str::<Value>(&body).expect("JSON")["data"].take()
    }

    fn has_data(&self, query: &str) -> bool {
        let encoded: String = query.bytes().map(|byte| format!("%{byte:02x}")).collect();
        list(&self.api(&format!("query?query={encoded}"))["result"])
            .any(|series| series["value"][1] != "NaN")
    }

    fn await_data(&self, query: &str) {
        await_value(|| (query, self.has_data(query)), |(_, has_data)| *has_data);
    }
}

fn list(value: &Value) -> impl Iterator<Item = &Value> {
    value.as_array().into_iter().flatten()
}

/// The queries of all panels, with the variables that Grafana would insert.
fn dashboard_queries() -> Vec<String> {
    let filled = DASHBOARD.replace("$job", "cache").replace("$instance", ".+");
    let dashboard: Value =
        serde_json::from_str(&filled.replace("$__rate_interval", "5m")).expect("JSON");
    let targets = list(&dashboard["panels"]).flat_map(|panel| list(&panel["targets"]));
    targets.map(|target| target["expr"].as_str().expect("a query").to_owned()).collect()
}

#[test]
fn every_panel_has_data_and_failures_raise_alerts() {
    let Some(_) = peer_program("prometheus") else { return };
    let mut nodes = Cluster::formed(4, &["--http", "-1", "--replicas", "1", "-t", "1", "-m", "8"]);
    nodes.running().for_each(await_ready);
    let authority = ringcache_test_support::certificates::Authority::create();
    let links = authority.link_flags();
    let flags = [
        &["--http", "-1", "-o", "ext_path={node}.flash:8m"][..],
        &links.each_ref().map(String::as_str),
    ];
    let with_flash = Server::primary(&flags.concat());
    let prometheus = Prometheus::start(nodes.running().chain([&with_flash]));
    prometheus.await_data("sum(up) == 5");
    (0..3).for_each(|round| load(&mut nodes.node(0).connect(), round));
    let mut queries = dashboard_queries();
    assert!(queries.len() > 25, "{queries:?}");
    queries.extend(EXPORTER_SERIES.split_whitespace().map(|series| format!("memcached_{series}")));
    let rules = RULES.lines().filter(|line| !line.contains('#'));
    let words = rules.flat_map(|line| line.split([' ', '(', ')', '[', '{']));
    let names =
        words.filter(|word| word.starts_with("ringcache_") || word.starts_with("memcached_"));
    queries.iter().map(String::as_str).chain(names).for_each(|query| prometheus.await_data(query));
    prometheus.await_data(r#"absent(ALERTS{alertname=~".*(Down|Degraded|NoMajority|Unserved)"})"#);
    nodes.kill(3);
    prometheus.await_data("memcached_up == 0");
    prometheus.await_data(r#"count(ALERTS{alertname=~"RingcacheDown|RingcacheDegraded"}) == 2"#);
    (1..3).for_each(|at| nodes.kill(at));
    prometheus.await_data(r#"ALERTS{alertname="RingcacheNoMajority"}"#);
    // One group has a longer interval, and may not have been evaluated yet.
    let is_evaluated = |rules: &Value| !rules.to_string().contains(r#""health":"unknown""#);
    let rules = await_value(|| prometheus.api("rules"), is_evaluated);
    for rule in list(&rules["groups"]).flat_map(|group| list(&group["rules"])) {
        assert_eq!(rule["health"], "ok", "{rule}");
    }
}

#[test]
fn a_total_outage_pages_within_two_minutes_and_a_dead_machine_pages_nobody() {
    let Some(promtool) = peer_program("promtool") else { return };
    let directory = Directory::create();
    directory.write("rules.yml", RULES);
    // The first `lost` nodes fail after five minutes, and `up` then has these values.
    let case = |lost: usize, up: &str, pages: Value| {
        let names = ["up", "ringcache_ready", "ringcache_cluster_has_majority"];
        let series = (0..6).flat_map(|node| {
            names.map(|name| {
                let later = if name == "up" { up } else { "stale" };
                let values = format!("1x5 {}", if node < lost { later } else { "1x90" });
                let series = format!("{name}{{job='cache',instance='{node}'}}");
                json!({ "series": series, "values": values })
            })
        });
        let expr = "count(ALERTS{alertstate='firing',severity='critical'})";
        let at = |time| json!({ "expr": expr, "eval_time": time, "exp_samples": pages });
        json!({ "input_series": Vec::from_iter(series), "promql_expr_test": [at("7m"), at("50m")] })
    };
    let one = json!([{ "labels": "{}", "value": 1 }]);
    let tests = [case(6, "0x90", one.clone()), case(6, "stale", one), case(2, "0x90", json!([]))];
    let tests = tests.map(|mut test| {
        test["interval"] = json!("1m");
        test
    });
    let file = json!({ "rule_files": ["rules.yml"], "evaluation_interval": "15s", "tests": tests });
    let file = directory.write("tests.yml", file.to_string());
    let output = Command::new(promtool).args(["test", "rules"]).arg(file).output().unwrap();
    assert!(output.status.success(), "{}{}", text(&output.stdout), text(&output.stderr));
}

/// Prometheus itself asks for OpenMetrics, so this covers the other format.
#[test]
fn promtool_finds_no_fault() {
    let Some(promtool) = peer_program("promtool") else { return };
    let (nodes, directory) = (Cluster::formed(1, &["--http", "-1"]), Directory::create());
    let (server, path) = (&nodes.node(0), directory.path().join("metrics"));
    server.connect().ask("set a 0 0 1\r\nx");
    fs::write(&path, get(server, "/metrics", &[]).1).expect("the folder is writable");
    let input = File::open(path).expect("it was just written");
    let output = Command::new(promtool)
        .args(["check", "metrics"])
        .stdin(input)
        .output()
        .expect("it is installed");
    assert!(output.status.success(), "{}", text(&output.stderr));
}
