//! Quorum queues, which drop a message after too many failed deliveries.

use ringcache_test_support::server::Directory;

use super::broker::{Rabbit, text};
use crate::harness::{Bridge, Node, wait_for};

/// RabbitMQ 4's default limit is 20. A lower one needs fewer starts.
const DELIVERY_LIMIT: i32 = 3;
const STARTS: i32 = 2 * DELIVERY_LIMIT;

fn declare(rabbit: &Rabbit, queue: &str) {
    let dead = format!("{queue}-dead");
    rabbit.declare(&dead, &[]);
    let arguments = [
        ("x-queue-type", text("quorum")),
        ("x-delivery-limit", DELIVERY_LIMIT.into()),
        ("x-dead-letter-exchange", text("")),
        ("x-dead-letter-routing-key", text(&dead)),
    ];
    rabbit.declare(queue, &arguments);
}

fn set(key: impl ToString, value: impl ToString) -> String {
    serde_json::json!({ "key": key.to_string(), "value": value.to_string() }).to_string()
}

/// Waits until the broker has taken back the messages of a bridge that has ended.
fn wait_for_messages(rabbit: &Rabbit, queue: &str, messages: u32) {
    wait_for("the returned messages", || rabbit.counts(queue) == (messages, 0));
}

fn wait_for_keys(node: &Node, keys: std::ops::Range<u32>) {
    let all = || node.connect().get_all(keys.clone().map(|key| key.to_string()));
    wait_for("the good messages", || all().iter().all(Option::is_some));
}

pub fn a_bad_message_uses_up_no_deliveries(rabbit: &Rabbit) {
    let folder = Directory::create();
    let node = Node::start(&folder, &[]);
    declare(rabbit, "bad");
    let bodies = (0..=100).map(|at| if at == 10 { "{".into() } else { set(at, 1) });
    rabbit.publish_all("bad", bodies);
    let config = rabbit.consuming(&node, "queue = 'bad'");
    for _ in 0..STARTS {
        Bridge::start_with(&folder, &config, &["check"]).succeeds();
        Bridge::start_with(&folder, &config, &["run", "--dry-run"]).fails_with("delivery limit");
        Bridge::start(&folder, &config).fails_with("in the queue bad: invalid JSON");
        wait_for_keys(&node, 0..10);
        wait_for("the end of the consumer", || rabbit.counts("bad").1 == 0);
    }
    assert_eq!(rabbit.take("bad-dead"), None);
    let _bridge = Bridge::start(&folder, &(config + "on_error = 'skip'"));
    wait_for_keys(&node, 11..101);
    wait_for("the dead letter", || rabbit.take("bad-dead") == Some(b"{".into()));

    // The other remedy: the user removes the message, and a new one takes its place.
    declare(rabbit, "removed");
    rabbit.publish("removed", b"{");
    let (folder, config) = (Directory::create(), rabbit.consuming(&node, "queue = 'removed'"));
    for expected in ["invalid JSON", "invalid JSON", "add --restart"] {
        Bridge::start(&folder, &config).fails_with(expected);
        wait_for_messages(rabbit, "removed", 1);
    }
    assert_eq!(rabbit.take("removed"), Some(b"{".into()));
    rabbit.publish("removed", set(200, 1).as_bytes());
    let _bridge = Bridge::start_with(&folder, &config, &["run", "--restart"]);
    wait_for_keys(&node, 200..201);
}

/// The first target accepts a connection but no change.
pub fn kills_use_up_no_deliveries(rabbit: &Rabbit) {
    let folder = Directory::create();
    let mut node = Node::start(&folder, &[]);
    declare(rabbit, "killed");
    rabbit.declare("full", &[("x-max-length", 0.into()), ("x-overflow", text("reject-publish"))]);
    let config = rabbit.consuming(&node, "queue = 'killed'");
    let mut bridge = Bridge::start(&folder, &config);
    rabbit.publish("killed", set(0, 0).as_bytes());
    wait_for_keys(&node, 0..1);
    node.signal("STOP");
    rabbit.publish_all("killed", [set("twice", "old"), set("twice", "new")]);
    rabbit.publish_all("killed", (1..50).map(|key| set(key, 1)));
    wait_for("the prefetch", || rabbit.counts("killed") == (0, 1));
    bridge.process.kill();
    node.kill();

    let (from, to) = (rabbit.settings("queue = 'killed'"), rabbit.settings("queue = 'full'"));
    let stalling = format!("[pipeline.in]\nfrom = {{ {from} }}\nto = {{ {to} }}");
    for _ in 0..STARTS {
        wait_for_messages(rabbit, "killed", 51);
        Bridge::start(&folder, &stalling).process.wait_for_log("a queue is full");
    }
    wait_for_messages(rabbit, "killed", 51);
    let node = Node::start(&folder, &[]);
    let _bridge = Bridge::start(&folder, &rabbit.consuming(&node, "queue = 'killed'"));
    rabbit.publish("killed", set(50, 1).as_bytes());
    wait_for_keys(&node, 1..51);
    assert_eq!(node.connect().get("twice").as_deref(), Some("new"));
    assert_eq!(rabbit.take("killed-dead"), None);
}

pub fn a_refused_value_waits_for_a_larger_cache(rabbit: &Rabbit) {
    let folder = Directory::create();
    let (small, large) = (Node::start(&folder, &[]), Node::start(&folder, &["-I", "2m"]));
    declare(rabbit, "refused");
    rabbit.publish_all("refused", [set(0, "x".repeat(1_100_000)), set(1, 1)]);
    let start = |node, more| Bridge::start(&folder, &rabbit.consuming(node, more));
    for _ in 0..STARTS {
        start(&large, "queue = 'refused', max_message_size = 100").fails_with("raise `max_mes");
        wait_for_messages(rabbit, "refused", 2);
    }
    for _ in 0..STARTS {
        start(&small, "queue = 'refused'").fails_with("key 0: ");
        wait_for_messages(rabbit, "refused", 2);
    }
    let _bridge = start(&large, "queue = 'refused'");
    wait_for_keys(&large, 0..2);
}

pub fn a_failure_among_redelivered_messages_keeps_their_order(rabbit: &Rabbit) {
    let folder = Directory::create();
    let (small, large) = (Node::start(&folder, &[]), Node::start(&folder, &["-I", "2m"]));
    declare(rabbit, "among");
    let refused = set("twice", "x".repeat(1_100_000));
    rabbit.publish_all("among", [set(0, 1), set(1, 1), refused, set("twice", "new")]);
    rabbit.hold("among", 4, || ());
    wait_for_messages(rabbit, "among", 4);
    let start = |node| Bridge::start(&folder, &rabbit.consuming(node, "queue = 'among'"));
    for _ in 0..STARTS {
        start(&small).fails_with("key twice: ");
    }
    let _bridge = start(&large);
    rabbit.publish("among", set(2, 1).as_bytes());
    wait_for_keys(&large, 2..3);
    assert!(large.connect().get("twice").as_deref() == Some("new"));
    assert!(rabbit.take("among-dead").is_none());
}

pub fn a_saved_copy_is_used_only_if_its_original_returns(rabbit: &Rabbit) {
    let folder = Directory::create();
    let node = Node::start(&folder, &[]);
    declare(rabbit, "held");
    rabbit.publish("held", b"{");
    let config = rabbit.consuming(&node, "queue = 'held'");
    let start = || Bridge::start(&folder, &config);
    for _ in 0..2 {
        start().fails_with("invalid JSON");
        wait_for_messages(rabbit, "held", 1);
    }
    let waiting = rabbit.hold("held", 1, || {
        let mut bridge = start();
        bridge.process.wait_for_log("to return to the queue held");
        bridge
    });
    waiting.fails_with("Trying a saved copy");
    assert_eq!(rabbit.take("held"), Some(b"{".into()));

    let mut bridge = start();
    bridge.process.wait_for_log("discarding the saved copy");
    rabbit.publish("held", set(0, 1).as_bytes());
    wait_for_keys(&node, 0..1);
}

/// Another consumer takes the original and writes a newer value. Then the queue grows again.
pub fn an_outdated_copy_leaves_no_old_value(rabbit: &Rabbit) {
    let folder = Directory::create();
    let (small, large) = (Node::start(&folder, &[]), Node::start(&folder, &["-I", "2m"]));
    declare(rabbit, "shared");
    rabbit.publish("shared", set("twice", "x".repeat(1_100_000)).as_bytes());
    let start = |node| Bridge::start(&folder, &rabbit.consuming(node, "queue = 'shared'"));
    for _ in 0..2 {
        start(&small).fails_with("key twice: ");
        wait_for_messages(rabbit, "shared", 1);
    }
    assert!(rabbit.take("shared").is_some());
    large.connect().set("twice", "new");
    rabbit.publish_all("shared", [set(0, 1), set(1, 1)]);
    let _bridge = start(&large);
    wait_for_keys(&large, 0..2);
    assert!(large.connect().get("twice").is_none());
}

pub fn only_a_classic_queue_is_created_again(rabbit: &Rabbit) {
    let folder = Directory::create();
    let node = Node::start(&folder, &[]);
    declare(rabbit, "deleted");
    let mut bridge = Bridge::start(&folder, &rabbit.consuming(&node, "queue = 'deleted'"));
    wait_for("the consumer", || rabbit.counts("deleted").1 == 1);
    rabbit.delete("deleted");
    bridge.process.wait_for_log("the queue deleted was deleted: create it again");
    declare(rabbit, "deleted");
    rabbit.publish("deleted", set(0, 1).as_bytes());
    wait_for_keys(&node, 0..1);
    drop(bridge);

    let mut bridge = Bridge::start(&folder, &rabbit.consuming(&node, "queue = 'own'")).running();
    bridge.process.wait_for_log("created the queue own");
    rabbit.delete("own");
    wait_for("the new queue", || bridge.process.log().matches("created the queue").count() == 2);
    rabbit.publish("own", set(2, 1).as_bytes());
    wait_for_keys(&node, 2..3);
    drop(bridge);

    // A queue can also expire while the bridge is stopped.
    let config = rabbit.consuming(&node, "queue = 'own', on_gap = 'stop'");
    let bridge = Bridge::start(&folder, &config).running();
    rabbit.publish("own", set(1, 1).as_bytes());
    wait_for_keys(&node, 0..2);
    bridge.stop();
    rabbit.delete("own");
    Bridge::start(&folder, &config).fails_with("the queue own was deleted, so changes were missed");
}
