//! A mirror stays equal to its source, whatever either of them loses.

use ringcache_test_support::server::{Directory, Server};
use rustix::process::Signal;

use crate::harness::rounds::wait_until_in_sync;
use crate::harness::{Bridge, Monitor, Node, example, wait_for};

fn mirroring(source: &Node, more: &str, mirror: &Server) -> String {
    let to = format!("to = {{ type = 'cache', servers = ['{}'] }}", mirror.address());
    format!("[pipeline.p]\n{}\n{to}\n", source.as_source(more))
}

fn wait_for_value(server: &Server, key: &str, value: Option<&str>) {
    wait_for(key, || {
        server.connect().try_ask(&format!("mg {key}")).is_ok_and(|it| !it.contains("ERROR"))
    });
    wait_for(key, || server.connect().get(key).as_deref() == value);
}

#[test]
fn the_recipe_fills_a_mirror_that_restarts_or_is_flushed() {
    let (folder, monitor) = (Directory::create(), Monitor::new());
    let (source, mut mirror) = (Node::start(&folder, &[]), Node::start(&folder, &[]));
    let config = example("bridge/cache-source.md", "Mirror a cache", "toml")
        .replace("127.0.0.1:12211", &source.link_address())
        .replace("127.0.0.1:11311", &mirror.address().to_string());
    source.connect().set("session:1", "1");
    let mut bridge = Bridge::start(&folder, &monitor.serving(&config));
    mirror.wait_for_value("session:1", Some("1"));
    mirror.restart();
    // A repeated write can bring the value back before the bridge has noticed the restart.
    wait_for("the repair", || monitor.metric("gaps_total") == Some(1.0) && monitor.is_healthy());
    mirror.wait_for_value("session:1", Some("1"));
    assert_eq!(mirror.ask("flush_all"), "OK");
    wait_for("the second gap", || monitor.metric("gaps_total") == Some(2.0));
    mirror.wait_for_value("session:1", Some("1"));
    assert_eq!(monitor.metric("gaps_total"), Some(2.0));

    bridge.process.kill();
    mirror.restart();
    bridge.process.start();
    mirror.wait_for_value("session:1", Some("1"));
}

#[test]
fn a_warm_restart_is_no_gap_but_a_silent_mirror_is_unhealthy() {
    let (folder, monitor) = (Directory::create(), Monitor::new());
    let source = Node::start(&folder, &[]);
    let mut mirror =
        Node::start(&folder, &["-m", "16", "-e", "memory", "-o", "relaxed_privileges"]);
    let config = mirroring(&source, ", on_gap = 'stop'", &mirror) + "timeout = 4";
    let bridge = Bridge::start(&folder, &monitor.serving(&config));
    source.connect().set("a", "1");
    mirror.wait_for_value("a", Some("1"));
    mirror.stop_with(Signal::USR1).unwrap();
    wait_for("the stall", || !monitor.is_healthy() && monitor.metric("lag_seconds") > Some(4.0));
    mirror.restart();
    wait_for("its end", || monitor.is_healthy());
    assert_eq!(monitor.metric("gaps_total"), Some(0.0));
    mirror.restart();
    bridge.fails_with("has restarted empty, so records are missing");
}

#[test]
fn a_source_that_is_down_is_unhealthy_before_the_first_retry() {
    let (folder, monitor) = (Directory::create(), Monitor::new());
    let (mut source, mirror) = (Node::start(&folder, &[]), Node::start(&folder, &[]));
    let _bridge = Bridge::start(&folder, &monitor.serving(&mirroring(&source, "", &mirror)));
    wait_for("the start", || monitor.is_healthy() && monitor.metric("lag_seconds") == Some(0.0));
    // This listener never answers, so each attempt to reconnect takes 5 s.
    source.kill();
    let mut silent = None;
    wait_for("the port", || {
        silent = std::net::TcpListener::bind(source.link_address()).ok();
        silent.is_some()
    });
    wait_for("the stall", || !monitor.is_healthy() && monitor.metric("lag_seconds") > Some(10.0));
    assert_eq!(monitor.metric("retries_total"), Some(0.0));
}

#[test]
fn an_asynchronous_failover_of_the_mirror_leaves_no_old_value() {
    let folder = Directory::create();
    let (source, mut nodes) =
        (Node::start(&folder, &[]), Node::cluster(&folder, &["--replicas", "2"]));
    let primary = wait_until_in_sync(&nodes);
    let mut primary = nodes.remove(primary);
    let mut bridge = Bridge::start(&folder, &mirroring(&source, ", prefixes = ['k:']", &nodes[0]));
    source.connect().set("k:a", "new");
    wait_for_value(&nodes[0], "k:a", Some("new"));
    // These stand for values whose replacement the replicas have not received.
    for key in ["k:a", "k:deleted", "other"] {
        assert_eq!(primary.ask(&format!("ms {key} 3 E5\r\nold")), "HD");
    }
    wait_for("the replicas", || nodes.iter().all(|node| node.stat_number("curr_items") == 3));
    primary.kill();
    bridge.process.wait_for_log("so the last changes may be lost");
    wait_for_value(&nodes[0], "k:a", Some("new"));
    let values = nodes[0].connect().get_all(["k:deleted", "other"].map(String::from));
    assert_eq!(values, [None, Some("old".into())]);
}

#[test]
fn a_gap_in_the_source_deletes_what_the_source_lacks_unless_it_is_kept() {
    for (on_gap, left) in [("", None), (", on_gap = 'keep'", Some("old"))] {
        let folder = Directory::create();
        let (mut source, mirror) = (Node::start(&folder, &[]), Node::start(&folder, &[]));
        let _bridge = Bridge::start(&folder, &mirroring(&source, on_gap, &mirror));
        source.connect().set("a", "old");
        mirror.wait_for_value("a", Some("old"));
        crate::cache_source::wait_for_position(&folder);
        source.restart();
        let keys = || (0..20).map(|key| key.to_string());
        keys().for_each(|key| source.connect().set(&key, "new"));
        wait_for("both shards", || !mirror.connect().get_all(keys()).contains(&None));
        mirror.wait_for_value("a", left);
    }
}

#[test]
fn a_mirror_follows_touches() {
    let folder = Directory::create();
    let (source, mirror) = (Node::start(&folder, &[]), Node::start(&folder, &[]));
    let _bridge = Bridge::start(&folder, &mirroring(&source, "", &mirror));
    let seconds_left =
        |key| mirror.ask(&format!("mg {key} t")).strip_prefix("HD t")?.parse::<i64>().ok();
    for (key, bytes) in [("small", 1), ("large", 900_000)] {
        source.connect().set(key, "x".repeat(bytes));
        wait_for("the value", || seconds_left(key) == Some(-1));
        for (command, range) in [
            ("touch KEY 1000", 800..=1001),
            ("mg KEY T5000", 4800..=5001),
            ("touch KEY 0", -1..=-1),
        ] {
            source.ask(&command.replace("KEY", key));
            wait_for(command, || seconds_left(key).is_some_and(|left| range.contains(&left)));
        }
        source.ask(&format!("touch {key} -1"));
        mirror.wait_for_value(key, None);
    }
}

/// The address that the cluster announces leads to another cache, as behind a forwarded port.
#[test]
fn a_clear_is_not_applied_with_the_keys_of_another_cache() {
    let folder = Directory::create();
    let bystander = Node::start(&folder, &[]);
    let hidden = Node::cluster(&folder, &["--advertise-client", &bystander.address().to_string()]);
    hidden[0].wait_until_announced(bystander.port());
    folder.write("in.jsonl", r#"{"event":"clear","key":"a:"}"#);
    let from = "from = { type = 'file', path = 'in.jsonl' }";
    let config = format!("[pipeline.p]\nretry_for = 0\n{from}\n{}", hidden[0].as_target());
    Bridge::start(&folder, &config).fails_with("belongs to another cache");
}
