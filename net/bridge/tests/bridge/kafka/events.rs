//! Histories of a topic in which single messages do not show every change.

use ringcache_test_support::server::Directory;

use super::Case;
use crate::harness::{Bridge, Node};

const RULE: &str = ", debezium = { key = 'user:{id}' }";

fn event(op: &str, id: u32, snapshot: &str) -> String {
    let row = format!(r#"{{"id":{id}}}"#);
    format!(r#"{row}={{"after":{row},"source":{{"snapshot":"{snapshot}"}},"op":"{op}"}}"#)
}

fn publish(case: &Case<'_>, id: u32, message: &str) {
    case.topic.publish(0, &[message]);
    case.node.wait_for_value(&format!("user:{id}"), Some(&format!(r#"{{"id":{id}}}"#)));
}

pub fn a_second_snapshot_deletes_the_rows_that_it_lacks(case: &mut Case<'_>) {
    case.topic.create(2, &[]);
    let bridge = case.start(&case.consuming(RULE));
    for (id, mark) in [(1, "first"), (2, "last"), (3, "incremental")] {
        publish(case, id, &event("r", id, mark));
    }
    assert!(case.node.connect().get("user:1").is_some());
    case.stop_at_end(bridge);
    let _bridge = case.start(&case.consuming(RULE));
    publish(case, 4, &event("r", 4, "true"));
    assert_eq!(case.node.connect().get("user:1"), None);
}

pub fn an_unknown_key_is_a_gap(case: &mut Case<'_>) {
    case.topic.create(1, &[]);
    let bridge = case.start(&(case.consuming(RULE) + "on_error = 'skip'"));
    publish(case, 1, &event("c", 1, "false"));
    case.topic.publish(0, &[r#"{"row":7}={"before":{"row":7,"id":0},"source":{},"op":"d"}"#]);
    bridge.fails_with("REPLICA IDENTITY FULL");
    let _bridge = case.start(&case.consuming(&format!("{RULE}, on_gap = 'copy'")));
    publish(case, 2, &event("c", 2, "false"));
    assert_eq!(case.node.connect().get("user:1"), None);
}

pub fn a_second_cache_cannot_share_the_group(case: &mut Case<'_>) {
    case.topic.create(1, &[]);
    let first = case.start(&case.consuming(RULE));
    publish(case, 1, &event("c", 1, "false"));
    let folder = Directory::create();
    let other = Node::start(&folder, &[]);
    let config = case.consuming(RULE).replace(&case.node.as_target(), &other.as_target());
    Bridge::start(&folder, &config).fails_with("give each its own `group`");
    case.stop_at_end(first);
    let _second = Bridge::start(&folder, &config);
    other.wait_for_value("user:1", Some(r#"{"id":1}"#));
}

pub fn a_plain_key_of_a_tombstone_is_its_only_field(case: &mut Case<'_>) {
    case.topic.create(1, &[]);
    let bridge = case.start(&case.consuming(", record = { key = 'user:{id}' }"));
    publish(case, 1, r#"1={"id":1}"#);
    case.topic.publish(0, &["1"]);
    case.node.wait_for_value("user:1", None);
    case.topic.publish(0, &[r#"other={"id":2}"#, "other"]);
    bridge.fails_with("lacks the fields in `key`");
}
