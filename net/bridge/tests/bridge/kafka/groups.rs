//! Restarts, both group protocols, added partitions, and two bridges in one group.

use ringcache_test_support::server::Directory;
use rustix::process::Signal;

use super::Case;
use super::messages::VALUES;
use crate::harness::{Bridge, wait_for};

const NEW_PROTOCOL: &str = "'group.protocol' = 'consumer'";

/// The classic sessions last longer than the deadline, and those of the new protocol 45 s.
pub fn a_restart_waits_for_no_session(case: &mut Case<'_>) {
    let (classic, instance) = ("'session.timeout.ms' = '200000'", ", 'group.instance.id' = 'own'");
    let name = case.topic.name.clone();
    for (at, (protocol, instance)) in
        [(classic, ""), (classic, instance), (NEW_PROTOCOL, ""), (NEW_PROTOCOL, instance)]
            .iter()
            .enumerate()
    {
        case.topic.name = format!("{name}{at}");
        case.topic.create(2, &[]);
        let config = case.consuming(&format!("{VALUES}, properties = {{ {protocol}{instance} }}"));
        for round in ["first", "stopped", "killed"].into_iter().take(if *protocol == classic {
            3
        } else {
            2
        }) {
            case.topic.publish(0, &[&format!("{at}={round}")]);
            let (started, bridge) = (std::time::Instant::now(), case.start(&config));
            case.node.wait_for_value(&at.to_string(), Some(round));
            println!("{protocol}{instance}: read after {:.1?} ({round})", started.elapsed());
            assert!(!bridge.process.log().contains("its session has not timed out"));
            if round == "first" {
                bridge.stop();
            }
        }
    }
}

pub fn the_new_protocol_reads_versions_from_zero(case: &mut Case<'_>) {
    let config = |more| {
        case.consuming(&format!(
            ", properties = {{ {NEW_PROTOCOL} }}, \
             record = {{ key = 'k', value = '{{revision}}', version = '{{revision}}'{more} }}"
        ))
    };
    case.topic.create(1, &[]);
    case.topic.publish(0, &[r#"={"revision":0}"#]);
    Bridge::start_with(&case.folder, &config(""), &["run", "--dry-run"])
        .fails_with("add `version_starts_at_zero = true`");
    let _bridge = case.start(&config(", version_starts_at_zero = true"));
    case.node.wait_for_value("k", Some("0"));
    case.topic.publish(0, &[r#"={"revision":1}"#, r#"={"revision":0}"#]);
    case.topic.wait_until_read();
    assert_eq!(case.node.connect().get("k").as_deref(), Some("1"));
}

pub fn added_partitions_are_read_from_their_start(case: &mut Case<'_>) {
    let Case { topic, node, folder } = &*case;
    topic.create(1, &[]);
    let newest = ", version_from_offset = true, properties = { 'auto.offset.reset' = 'latest' }";
    let _consumer = case.start(&case.consuming(&format!("{VALUES}{newest}"))).running();
    let source = crate::harness::Node::start(folder, &[]);
    let (from, to) = (source.as_source(", prefixes = ['u:']"), topic.settings(VALUES));
    let _publisher = case.start(&format!("[pipeline.out]\n{from}\nto = {{ {to} }}"));
    let keys = || (0..30).map(|key| format!("u:{key}"));
    keys().for_each(|key| source.connect().set(&key, "1"));
    topic.publish(0, &["moved=1", "moved=2"]);
    wait_for("the keys", || !node.connect().get_all(keys()).contains(&None));
    node.wait_for_value("moved", Some("2"));

    topic.grow(3);
    topic.publish(2, &["moved=3"]);
    node.wait_for_value("moved", Some("3"));
    source.connect().ask("flush_all");
    wait_for("the clear", || node.connect().get_all(keys()).iter().all(Option::is_none));
    assert_eq!(node.connect().get("moved").as_deref(), Some("3"));
}

pub fn a_key_that_has_moved_in_the_backlog_gets_its_newest_value(case: &mut Case<'_>) {
    let Case { topic, node, .. } = &*case;
    let config = case.consuming(&format!("{VALUES}, properties = {{ {NEW_PROTOCOL} }}"));
    topic.create(1, &[]);
    topic.publish(0, &["ready=1"]);
    case.stop_at_end(case.start(&config));
    // These delay the old value until the other partition has been read.
    let large = format!("large={}", "x".repeat(900_000));
    topic.publish(0, &Vec::from_iter([&*large; 20].into_iter().chain(["moved=old"])));
    topic.grow(2);
    topic.publish(1, &["moved=new", "last=1"]);
    let _bridge = case.start(&config);
    node.wait_for_value("last", Some("1"));
    topic.wait_until_read();
    assert_eq!(node.connect().get("moved").as_deref(), Some("new"));
}

/// The first bridge holds a batch for a cache that does not accept writes, and is then frozen.
pub fn a_frozen_bridge_restores_no_old_value(case: &mut Case<'_>) {
    case.topic.create(1, &[]);
    let config =
        case.consuming(", format = 'value', properties = { 'session.timeout.ms' = '6000' }");
    let mut frozen = case.start(&config);
    case.topic.publish(0, &["ready=1"]);
    case.topic.wait_until_read();
    case.node.kill();
    case.topic.publish(0, &["price=old"]);
    frozen.process.wait_for_log("(os error 111); retrying");
    frozen.process.signal(Signal::STOP);
    case.node.restart();
    let folder = Directory::create();
    let _other = Bridge::start(&folder, &config);
    case.topic.publish(0, &["price=new"]);
    case.node.wait_for_value("price", Some("new"));
    frozen.process.signal(Signal::CONT);
    frozen.process.wait_for_log("may have reassigned the partitions");
    assert_eq!(case.node.connect().get("price").as_deref(), Some("new"));
}
