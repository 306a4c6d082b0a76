//! Queues that drop messages at a TTL, a maximum length or a maximum size.

use lapin::types::AMQPValue;

use super::broker::{Rabbit, text};
use super::invalidator::Invalidator;
use crate::harness::wait_for;

pub fn messages_that_expire_during_a_stop_are_a_gap(rabbit: &Rabbit) {
    for kind in ["classic", "quorum"] {
        // The broker names some of these before the TTL.
        let arguments = [
            ("x-queue-type", text(kind)),
            ("x-expires", AMQPValue::LongInt(600_000)),
            ("x-dead-letter-exchange", text("")),
            ("x-dead-letter-routing-key", text("it's of type 'x'")),
            ("x-single-active-consumer", AMQPValue::Boolean(false)),
            ("x-message-ttl", AMQPValue::LongInt(1000)),
        ];
        let queue = format!("expiring-{kind}");
        let pipeline = Invalidator::new(rabbit, &queue, &arguments);
        pipeline.stop_and_miss_a_change(pipeline.start(""));
        wait_for("the message expires", || rabbit.counts(&queue).0 == 0);
        let mut bridge = pipeline.start("");
        bridge.process.wait_for_log("within the TTL of its messages, so changes were missed");
        assert_eq!(pipeline.node.connect().get("user:1"), None);
    }
    // A policy is as invisible as no limit.
    let pipeline = Invalidator::new(rabbit, "policy", &[]);
    pipeline.stop_and_miss_a_change(pipeline.start(", message_ttl = 1"));
    rabbit.take("policy");
    std::thread::sleep(std::time::Duration::from_secs(1));
    let _bridge = pipeline.start(", message_ttl = 1");
    assert_eq!(pipeline.node.connect().get("user:1"), None);
}

pub fn a_stop_within_the_limits_is_no_gap(rabbit: &Rabbit) {
    let arguments = [
        ("x-message-ttl", AMQPValue::LongInt(600_000)),
        ("x-max-length", AMQPValue::LongInt(100_000)),
    ];
    let pipeline = Invalidator::new(rabbit, "roomy", &arguments);
    pipeline.stop_and_miss_a_change(pipeline.start(""));
    pipeline.node.connect().set("user:2", "current");
    let _bridge = pipeline.start("");
    assert_eq!(pipeline.node.connect().get("user:1"), None);
    assert_eq!(pipeline.node.connect().get("user:2").as_deref(), Some("current"));
}

pub fn a_queue_that_overflows_behind_a_slow_target_is_a_gap(rabbit: &Rabbit) {
    let pipeline =
        Invalidator::new(rabbit, "overflowing", &[("x-max-length", AMQPValue::LongInt(500))]);
    let mut bridge = pipeline.start("");
    pipeline.node.connect().set("user:50", "old");
    pipeline.node.signal("STOP");
    rabbit.publish_all("overflowing", (1..1000).map(|id| format!(r#"{{"id":{id}}}"#)));
    pipeline.node.signal("CONT");
    bridge.process.wait_for_log("was at or near its maximum length");
    pipeline.node.wait_for_value("user:50", None);
    assert_eq!(rabbit.counts("overflowing").0, 0, "the repair follows the last message");
}

pub fn no_burst_overflows_a_short_queue_unnoticed(rabbit: &Rabbit) {
    let pipeline =
        Invalidator::new(rabbit, "bursting", &[("x-max-length", AMQPValue::LongInt(20))]);
    let _bridge = pipeline.start("");
    let mut client = pipeline.node.connect();
    for _ in 0..3 {
        let keys = Vec::from_iter((1..600).map(|id| format!("user:{id}")));
        keys.iter().for_each(|key| client.set(key, "old"));
        rabbit.publish_all("bursting", (1..600).map(|id| format!(r#"{{"id":{id}}}"#)));
        wait_for("all keys are deleted", || keys.iter().all(|key| client.get(key).is_none()));
    }
}

pub fn a_queue_that_overflows_its_size_is_a_gap(rabbit: &Rabbit) {
    let message = |id: u32| format!(r#"{{"id":{id},"padding":"{:080}"}}"#, 0);
    for kind in ["classic", "quorum"] {
        let queue = format!("bytes-{kind}");
        let arguments =
            [("x-queue-type", text(kind)), ("x-max-length-bytes", AMQPValue::LongInt(10_000))];
        let pipeline = Invalidator::new(rabbit, &queue, &arguments);
        let bridge = pipeline.start("");
        pipeline.node.connect().set("user:kept", "current");
        for _ in 0..15 {
            rabbit.publish_all(&queue, (10..20).map(message));
            pipeline.wait_until_read();
        }
        assert!(pipeline.node.connect().get("user:kept").is_some(), "there was no backlog");

        pipeline.stop_and_miss_a_change(bridge);
        rabbit.publish_all(&queue, (100..300).map(message));
        let mut bridge = pipeline.start("");
        bridge.process.wait_for_log("may have reached its maximum size");
        pipeline.node.wait_for_value("user:1", None);
    }
    // The same limit in a policy.
    let pipeline = Invalidator::new(rabbit, "bytes-policy", &[]);
    pipeline.stop_and_miss_a_change(pipeline.start(", max_length_bytes = 10000"));
    rabbit.take("bytes-policy");
    rabbit.publish_all("bytes-policy", (100..190).map(message));
    let _bridge = pipeline.start(", max_length_bytes = 10000");
    pipeline.node.wait_for_value("user:1", None);
}
