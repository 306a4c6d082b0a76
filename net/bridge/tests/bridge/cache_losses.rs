//! An import succeeds only if the cache has its records.

use ringcache_test_support::server::Directory;
use serde_json::{Value, json};

use crate::cache_target::{apply, pipeline};
use crate::harness::{Bridge, Node};

fn records(count: usize, bytes: usize) -> Vec<Value> {
    (0..count).map(|key| json!({"key": format!("k:{key}"), "value": "x".repeat(bytes)})).collect()
}

#[test]
fn evicted_records_are_counted_and_fail_the_import() {
    let folder = Directory::create();
    let node = Node::start(&folder, &["-m", "8"]);
    let changes = records(1200, 10_000);
    let mut bridge = apply(&folder, &changes, &node.as_target());
    assert_eq!(bridge.process.wait().code(), Some(1));
    let values = node.connect().get_all((0..1200).map(|key| format!("k:{key}")));
    let missing = values.iter().filter(|value| value.is_none()).count();
    let log = bridge.process.log();
    assert!(log.contains(&format!(" {missing} written records were evicted")), "{missing}: {log}");
    let log = apply(&folder, &changes, &(node.as_target() + "\non_error = 'skip'")).succeeds();
    assert!(log.contains("written records were evicted"), "{log}");
    apply(&folder, &changes, &Node::start(&folder, &["-m", "64"]).as_target()).succeeds();
    assert!(!folder.path().join("state/p.keys").exists());
}

#[test]
fn a_resumed_import_finds_what_was_lost_meanwhile() {
    let folder = Directory::create();
    let node = Node::start(&folder, &["-I", "1m"]);
    let mut changes = records(5000, 1);
    changes.extend([
        json!({"key": "gone:1", "value": ""}),
        json!({"event": "clear", "key": "gone:"}),
        json!({"event": "delete", "key": "k:1"}),
        json!({"key": "k:2", "value": "x".repeat(1_100_000)}),
    ]);
    let config = pipeline(&folder, &changes, &node.as_target());
    Bridge::start(&folder, &config).fails_with("too large");
    node.connect().ask("flush_all");
    let log = Bridge::start(&folder, &format!("{config}\non_error = 'skip'")).succeeds();
    // The first batch, except for the two keys that the second one removes.
    assert!(log.contains(" 4094 written records were lost"), "{log}");
}
