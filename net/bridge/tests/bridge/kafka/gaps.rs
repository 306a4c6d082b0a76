//! Messages that were never read, and records that an end has lost.

use ringcache_test_support::server::Directory;

use super::Case;
use super::messages::VALUES;
use super::topic::COMPACTED;
use crate::harness::{Bridge, wait_for};

/// With this protocol, a stopped bridge leaves its group.
const LEAVING: &str = ", format = 'value', properties = { 'group.protocol' = 'consumer' }";

impl Case<'_> {
    /// Reads `price=old`, and stops.
    fn read_old_price(&self, config: &str) {
        self.topic.publish(0, &["price=old"]);
        self.stop_at_end(self.start(config));
        assert_eq!(self.node.connect().get("price").as_deref(), Some("old"));
    }

    /// Expects a stop at each start. Then `on_gap` must leave this value of `price`.
    #[track_caller]
    fn expect_gap(&self, more: &str, cause: &str, on_gap: &str, price: Option<&str>) {
        (0..2).for_each(|_| self.start(&self.consuming(more)).fails_with(cause));
        Bridge::start_with(&self.folder, &self.consuming(more), &["check"]).fails_with(cause);
        self.topic.publish(0, &["last=1"]);
        let bridge = self.start(&self.consuming(&format!("{more}, on_gap = '{on_gap}'")));
        self.node.wait_for_value("last", Some("1"));
        self.stop_at_end(bridge);
        assert_eq!(self.node.connect().get("price").as_deref(), price);

        self.topic.publish(0, &["last"]);
        let bridge = self.start(&self.consuming(more));
        self.node.wait_for_value("last", None);
        self.stop_at_end(bridge);
    }
}

pub fn removed_messages_are_a_gap(case: &mut Case<'_>) {
    case.topic.create(1, &[]);
    for (on_gap, price) in [("keep", Some("old")), ("copy", None)] {
        case.read_old_price(&case.consuming(VALUES));
        case.topic.publish(0, &["price"]);
        case.topic.delete_records();
        case.expect_gap(VALUES, "Kafka has removed the unread offsets", on_gap, price);
    }
}

pub fn a_new_topic_and_moved_offsets_are_gaps(case: &mut Case<'_>) {
    case.topic.create(1, &[]);
    case.read_old_price(&case.consuming(LEAVING));
    case.topic.publish(0, &["price=new", "other=1"]);
    case.topic.move_offset(2);
    case.expect_gap(LEAVING, "advanced the group's offset to 2", "copy", Some("new"));

    // The new topic has more messages than the old one, so the old offset becomes valid in it.
    let running = case.start(&case.consuming(LEAVING));
    case.topic.publish(0, &["price=old"]);
    case.topic.wait_until_read();
    case.topic.delete();
    case.topic.create(1, &[]);
    case.topic.publish(0, &["other=2"; 10]);
    running.fails_with("so changes were missed");
    case.expect_gap(LEAVING, "so changes were missed", "copy", None);
}

pub fn two_bridges_both_find_a_gap_and_repair_all_partitions(case: &mut Case<'_>) {
    let Case { topic, node, .. } = &*case;
    let folders = [(); 3].map(|()| Directory::create());
    let start = |at: usize, more: &str| {
        let settings = ", format = 'value', properties = { 'heartbeat.interval.ms' = '200' }";
        Bridge::start(&folders[at], &case.consuming(&format!("{settings}{more}")))
    };
    let fill = |name: &str| (0..2).for_each(|id| topic.publish(id, &[&format!("{name}{id}=1")]));
    let expect = |name: &str, value| {
        (0..2).for_each(|id| node.wait_for_value(&format!("{name}{id}"), value))
    };
    let wait_for_notes = |at: usize| {
        wait_for("the notes", || {
            let saved = std::fs::read_to_string(folders[at].path().join("state/p.json"));
            saved.unwrap_or_default().matches(r#""next":1"#).count() == 2
        });
    };
    topic.create(2, &[]);
    let both = [0, 1].map(|at| start(at, ""));
    fill("old");
    [0, 1].into_iter().for_each(wait_for_notes);
    both.into_iter().for_each(Bridge::stop);
    topic.delete();
    topic.create(2, &[]);
    fill("new");
    // This one commits new offsets for both partitions.
    let first = start(0, ", on_gap = 'copy'");
    expect("old", None);
    expect("new", Some("1"));
    start(1, "").fails_with("the group's offsets are gone");
    let mut second = start(1, ", on_gap = 'copy'");
    second.process.wait_for_log("deleting the keys");
    fill("last");
    expect("last", Some("1"));
    expect("new", Some("1"));

    // Only the first bridge knows the cache from before the flush.
    [first, second].into_iter().for_each(Bridge::stop);
    assert_eq!(node.ask("flush_all"), "OK");
    let _newcomer = start(2, "");
    fill("later");
    expect("later", Some("1"));
    let _first = start(0, "");
    expect("new", Some("1"));
}

pub fn removed_tombstones_are_a_gap(case: &mut Case<'_>) {
    case.topic.create(1, &COMPACTED);
    case.topic.publish(0, &["first=1"]);
    case.read_old_price(&case.consuming(VALUES));
    case.topic.publish(0, &["price"]);
    case.topic.wait_until_compacted("price");
    case.expect_gap(VALUES, "longer than the topic keeps tombstones", "copy", None);
    assert_eq!(case.node.connect().get("first").as_deref(), Some("1"));
}

pub fn a_new_group_at_the_end_skips_nothing_after_its_start(case: &mut Case<'_>) {
    case.topic.create(2, &[]);
    case.topic.publish(1, &["earlier=1"]);
    let config =
        case.consuming(", format = 'value', properties = { 'auto.offset.reset' = 'latest' }");
    drop(case.start(&config).running());
    case.topic.publish(1, &["later=1"]);
    let _bridge = case.start(&config);
    case.node.wait_for_value("later", Some("1"));
    assert_eq!(case.node.connect().get("earlier"), None);
}

pub fn an_emptied_cache_gets_only_the_newest_values(case: &mut Case<'_>) {
    case.topic.create(2, &[]);
    // One batch of the bridge would hide the old values anyway, so they are far apart.
    let filler = (0..10_000).map(|_| r#"{"key":"filler","value":"x"}"#);
    let line = |key, value| format!(r#"{{"key":"{key}","value":"{value}"}}"#);
    let filler = Vec::from_iter(filler).join("\n");
    let lines = [line("filler", "old"), line("other", "1"), filler, line("filler", "new")];
    case.import(&lines.join("\n"), VALUES).succeeds();
    let mut bridge = case.start(&case.consuming(VALUES));
    case.node.wait_for_value("filler", Some("new"));
    case.node.wait_for_value("other", Some("1"));
    case.node.restart();
    bridge.process.wait_for_log("has restarted empty, so records are missing");
    case.node.wait_for_value("filler", Some("new"));
    case.node.wait_for_value("other", Some("1"));
    wait_for("exactly two writes", || case.node.stat_number("cmd_set") == 2);
}

pub fn a_new_topic_gets_all_records_again(case: &mut Case<'_>) {
    case.topic.create(1, &[]);
    let mut bridge = case.start(&case.publishing(VALUES));
    case.node.connect().set("kept", "1");
    wait_for("a mark with the message", || {
        case.node.connect().set("tick", "1");
        let saved = std::fs::read(case.folder.path().join("state/out.json")).unwrap_or_default();
        let saved: serde_json::Value = serde_json::from_slice(&saved).unwrap_or_default();
        saved["target"]["ends"]["0"].as_u64() > Some(1)
    });
    bridge.process.kill();
    case.topic.delete();
    case.topic.create(1, &[]);
    bridge.process.start();
    case.topic.receive("kept");
    bridge.process.wait_for_log("was created again or truncated");
}
