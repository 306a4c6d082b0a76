//! Delete markers: their memory is bounded, and no older value passes them.

use std::ops::Range;

use ringcache_test_support::server::Directory;
use serde_json::{Value, json};

use crate::cache_target::{apply, delete, pipeline, set};
use crate::harness::{Bridge, Node};

fn keys(prefix: &str, ids: Range<u32>) -> impl Iterator<Item = String> {
    ids.map(move |id| format!("{prefix}:{id}"))
}

fn sets(prefix: &str, ids: Range<u32>, version: u64) -> Vec<Value> {
    keys(prefix, ids).map(|key| set(&key, version)).collect()
}

fn cached(node: &Node, prefix: &str, ids: Range<u32>) -> usize {
    node.connect().get_all(keys(prefix, ids)).iter().flatten().count()
}

#[test]
fn a_later_change_in_the_batch_does_not_drop_a_marker() {
    let folder = Directory::create();
    let node = Node::start(&folder, &[]);
    let plain_delete = |key| json!({"event": "delete", "key": key});
    let first = [
        [delete("a", 100), plain_delete("a")],
        [delete("b", 100), json!({"key": "b", "value": "", "expires": 1000})],
        [delete("c", 100), set("c", 101)],
        [plain_delete("c"), plain_delete("c")],
    ];
    apply(&folder, &first.concat(), &(node.as_target() + "\non_error = 'skip'")).succeeds();
    apply(&folder, &["a", "b", "c"].map(|key| set(key, 50)), &node.as_target()).succeeds();
    assert_eq!(["a", "b", "c"].map(|key| node.connect().get(key)), [None, None, None]);
}

#[test]
fn a_marker_of_the_release_is_honoured() {
    let folder = Directory::create();
    let node = Node::start(&folder, &[]);
    for name in [&format!("{:032x}", xxhash_rust::xxh3::xxh3_128(b"k")), "latest"] {
        assert_eq!(node.connect().ask(&format!("ms ~bridge:{name} 0 E9\r\n")), "HD");
    }
    apply(&folder, &[set("k", 9), set("other", 1)], &node.as_target()).succeeds();
    assert_eq!(["k", "other"].map(|key| node.connect().get(key).is_some()), [false, true]);
}

#[test]
fn many_deletes_of_two_bridges_leave_the_records_and_keep_the_order() {
    let folders = [Directory::create(), Directory::create()];
    let (folder, node) = (&folders[0], Node::start(&folders[0], &["-m", "8"]));
    let (mut client, to) = (node.connect(), node.as_target());
    keys("session", 0..2500).for_each(|key| client.set(&key, "x".repeat(2000)));
    let before = cached(&node, "session", 0..2500);
    let configs = [(&folders[0], 0..30_000), (&folders[1], 30_000..60_000)].map(|(folder, ids)| {
        let deletes: Vec<_> = keys("user", ids).map(|key| delete(&key, 100)).collect();
        (folder, pipeline(folder, &deletes, &to))
    });
    for bridge in configs.map(|(folder, config)| Bridge::start(folder, &config)) {
        assert_eq!(bridge.succeeds().matches("markers are packed").count(), 1);
    }
    let after = cached(&node, "session", 0..2500);
    assert!(after * 100 >= before * 95, "{after} of {before} records are left");

    let older = [sets("user", 0..2000, 100), sets("user", 58_000..60_000, 99)].concat();
    apply(folder, &older, &to).fails_with("values were refused, because packed delete markers");
    let log = apply(folder, &older, &format!("{to}\non_error = 'skip'")).succeeds();
    assert!(log.contains("refused by packed delete markers"), "{log}");
    assert_eq!(cached(&node, "user", 0..2000) + cached(&node, "user", 58_000..60_000), 0);

    apply(folder, &[sets("user", 0..500, 101), sets("item", 0..500, 1)].concat(), &to).succeeds();
    assert_eq!(cached(&node, "user", 0..500) + cached(&node, "item", 0..500), 1000);
}

#[test]
fn refused_values_are_stored_once_the_markers_have_expired() {
    let folder = Directory::create();
    let node = Node::start(&folder, &["-m", "8"]);
    let to = node.as_target().replace('}', ", remember_deletes = 1 }");
    let deletes: Vec<_> = keys("user", 0..8000).map(|key| delete(&key, 100)).collect();
    assert!(apply(&folder, &deletes, &to).succeeds().contains("markers are packed"));
    crate::harness::wait_for("the expiry", || {
        let mut bridge = apply(&folder, &sets("user", 7000..8000, 1), &to);
        bridge.process.wait().success() && cached(&node, "user", 7000..8000) == 1000
    });
}
