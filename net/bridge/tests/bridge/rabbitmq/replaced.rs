//! Queues that are deleted and declared again, and consumers that the broker loses.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::mpsc::{self, Sender};

use ringcache_test_support::proxy::{DataHandler, FrameSizes, Proxy, ProxyChunk};
use ringcache_test_support::server::{Directory, REPLY_TIMEOUT};
use rustix::process::Signal;

use super::broker::{Rabbit, text};
use super::invalidator::Invalidator;
use crate::harness::{Bridge, Node, wait_for};

const GAP: &str = "was deleted, so changes were missed";
/// The class and method of `basic.consume` and `queue.declare`.
const CONSUME: [u8; 4] = [0, 60, 0, 20];
const DECLARE: [u8; 4] = [0, 50, 0, 10];

/// The user `read` may not create a sentinel.
pub fn a_queue_that_is_replaced_under_its_consumer_is_a_gap(rabbit: &Rabbit) {
    for kind in ["classic", "quorum"] {
        for user in ["guest", "read"] {
            let queue = format!("replaced-{kind}-{user}");
            let mut pipeline = Invalidator::new(rabbit, &queue, &[("x-queue-type", text(kind))]);
            pipeline.authority.insert_str(0, &format!("{user}:{user}@"));
            let mut bridge = pipeline.start("");
            let warns = bridge.process.log().contains("cannot notice if the queue");
            assert_eq!(warns, user == "read");
            // Whether RabbitMQ 3 subscribes a consumer again depends on a race.
            for _ in 0..3 {
                pipeline.node.connect().set("user:1", "old");
                // The bridge must not see that the queue is missing.
                bridge.process.signal(Signal::STOP);
                pipeline.replace_queue();
                bridge.process.signal(Signal::CONT);
                pipeline.node.wait_for_value("user:1", None);
                pipeline.wait_until_read();
            }
            bridge.process.wait_for_log(GAP);
        }
    }
}

pub fn a_queue_that_is_replaced_during_a_stop_is_a_gap(rabbit: &Rabbit) {
    for kind in ["classic", "quorum"] {
        let queue = format!("replaced-{kind}");
        let pipeline = Invalidator::new(rabbit, &queue, &[("x-queue-type", text(kind))]);
        pipeline.stop_and_miss_a_change(pipeline.start(""));
        pipeline.replace_queue();
        for _ in 0..2 {
            pipeline.spawn(", on_gap = 'stop'").fails_with(GAP);
        }
        let bridge = pipeline.start("");
        assert_eq!(pipeline.node.connect().get("user:1"), None);

        pipeline.stop_and_miss_a_change(bridge);
        let _bridge = pipeline.start(", on_gap = 'stop'");
    }
}

/// The other bridge has no checkpoint, so it cannot know of the earlier queue.
pub fn another_bridge_does_not_hide_the_gap(rabbit: &Rabbit) {
    let pipeline = Invalidator::new(rabbit, "replaced-shared", &[]);
    pipeline.stop_and_miss_a_change(pipeline.start(""));
    pipeline.replace_queue();
    let other = Invalidator::new(rabbit, "replaced-shared", &[]);
    other.start("").stop();
    let _bridge = pipeline.start("");
    assert_eq!(pipeline.node.connect().get("user:1"), None);
}

pub fn the_owner_has_time_to_declare_a_classic_queue_again(rabbit: &Rabbit) {
    let pipeline = Invalidator::new(rabbit, "owned", &[("x-max-length", 1000.into())]);
    let mut bridge = pipeline.start("");
    pipeline.node.connect().set("user:1", "old");
    rabbit.delete("owned");
    bridge.process.wait_for_log("the queue owned was deleted: create it again");
    rabbit.declare("owned", &[("x-max-length", 2000.into())]);
    pipeline.node.wait_for_value("user:1", None);
}

/// The bridge learns about a queue with requests that could create it.
pub fn a_queue_that_is_deleted_during_a_connection_is_left_to_its_owner(rabbit: &Rabbit) {
    // The search for the type is the first consumer, and that for the arguments follows a passive
    // declaration.
    for (queue, method, earlier) in [("lost-type", CONSUME, 0), ("lost-arguments", DECLARE, 1)] {
        let (send_pause, pauses) = mpsc::channel();
        let connections = AtomicUsize::new(0);
        let handlers = move || {
            let is_second = connections.fetch_add(1, Ordering::Relaxed) == 1;
            [(); 2].map(|()| {
                let send_pause = is_second.then(|| send_pause.clone());
                Box::new(PausingAtMethod { method, earlier, send_pause }) as Box<dyn DataHandler>
            })
        };
        let proxy = Proxy::start_with(rabbit.port, Box::new(handlers)).unwrap();
        let mut pipeline = Invalidator::new(rabbit, queue, &[("x-queue-type", text("quorum"))]);
        pipeline.authority = proxy.address();
        let mut bridge = pipeline.start("");
        pipeline.node.connect().set("user:1", "old");
        proxy.cut();
        let pause = pauses.recv_timeout(REPLY_TIMEOUT).expect("the bridge connects again");
        rabbit.delete(queue);
        drop(pause);
        bridge.process.wait_for_log("was deleted: create it again");
        rabbit.declare(queue, &[("x-queue-type", text("quorum")), ("x-max-length", 1000.into())]);
        pipeline.node.wait_for_value("user:1", None);
    }
}

/// The new queue has its sentinel before the repair is complete.
pub fn a_kill_during_the_repair_does_not_hide_the_gap(rabbit: &Rabbit) {
    let pipeline = Invalidator::new(rabbit, "replaced-killed", &[]);
    let mut bridge = pipeline.start("");
    pipeline.node.connect().set("user:1", "old");
    bridge.process.kill();
    pipeline.replace_queue();
    // This target accepts a connection, but no change.
    let arguments = [("x-max-length", 0.into()), ("x-overflow", text("reject-publish"))];
    rabbit.declare("refusing", &arguments);
    let to = format!("to = {{ {} }}", rabbit.settings("queue = 'refusing'"));
    let mut bridge = pipeline.spawn_with("", &to);
    bridge.process.wait_for_log("a queue is full");
    bridge.process.kill();
    let mut bridge = pipeline.start("");
    bridge.process.wait_for_log(GAP);
    assert_eq!(pipeline.node.connect().get("user:1"), None);
}

/// RabbitMQ may not cancel a consumer that subscribes while its queue is being deleted.
pub fn a_consumer_that_is_lost_without_a_cancellation_is_a_gap(rabbit: &Rabbit) {
    let handlers = || [(); 2].map(|()| Box::new(DroppingCancellations) as Box<dyn DataHandler>);
    let proxy = Proxy::start_with(rabbit.port, Box::new(handlers)).unwrap();
    let pipelines = ["guest", "read"].map(|user| {
        let mut pipeline = Invalidator::new(rabbit, user, &[]);
        pipeline.authority = format!("{user}:{user}@{}", proxy.address());
        let bridge = pipeline.start("");
        pipeline.node.connect().set("user:1", "old");
        pipeline.replace_queue();
        (pipeline, bridge)
    });
    for (pipeline, bridge) in pipelines {
        pipeline.node.wait_for_value("user:1", None);
        pipeline.wait_until_read();
        assert!(!bridge.process.log().contains("has cancelled"), "the proxy has not hidden it");
    }
}

pub fn a_restart_of_the_broker_is_no_gap(rabbit: &mut Rabbit) {
    let folder = Directory::create();
    let node = Node::start(&folder, &[]);
    let mut bridges = Vec::new();
    for kind in ["classic", "quorum"] {
        for user in ["guest", "read"] {
            let queue = format!("lasting-{kind}-{user}");
            rabbit.declare(&queue, &[("x-queue-type", text(kind))]);
            let from = rabbit.settings(&format!("queue = '{queue}', on_gap = 'stop'"));
            let from = from.replace("amqp://", &format!("amqp://{user}:{user}@"));
            let config = format!("[pipeline.{queue}]\nfrom = {{ {from} }}\n{}", node.as_target());
            let bridge = Bridge::start(&folder, &config);
            wait_for("the consumer", || rabbit.counts(&queue).1 == 1);
            bridges.push((queue, bridge));
        }
    }
    rabbit.restart();
    for (queue, _bridge) in bridges {
        rabbit.publish(&queue, format!(r#"{{"key":"{queue}","value":"1"}}"#).as_bytes());
        node.wait_for_value(&queue, Some("1"));
    }
}

/// Drops each read that begins with a `basic.cancel`. On an idle connection, that is all of it.
struct DroppingCancellations;

impl DataHandler for DroppingCancellations {
    fn frames(&self) -> Option<FrameSizes> {
        None
    }

    fn handle(&mut self, chunk: ProxyChunk) -> Vec<u8> {
        // A method frame has a type of 1, a channel, a size, a class and a method.
        match chunk.bytes[..] {
            [1, _, _, _, _, _, _, 0, 60, 0, 30, ..] => Vec::new(),
            _ => chunk.bytes,
        }
    }

    fn flush(&mut self) -> Vec<u8> {
        Vec::new()
    }
}

/// Holds back a request with `method`, after `earlier` such requests. It sends a handle for the
/// pause, which ends when that is dropped.
struct PausingAtMethod {
    method: [u8; 4],
    earlier: usize,
    send_pause: Option<Sender<Sender<()>>>,
}

impl DataHandler for PausingAtMethod {
    fn frames(&self) -> Option<FrameSizes> {
        None
    }

    fn handle(&mut self, chunk: ProxyChunk) -> Vec<u8> {
        let is_request = |head: &[u8]| head[0] == 1 && head[7..] == self.method;
        if !chunk.bytes.windows(11).any(is_request) {
            return chunk.bytes;
        }
        if self.earlier > 0 {
            self.earlier -= 1;
        } else if let Some(send_pause) = self.send_pause.take() {
            let (pause, end) = mpsc::channel();
            send_pause.send(pause).unwrap();
            end.recv().unwrap_err();
        }
        chunk.bytes
    }

    fn flush(&mut self) -> Vec<u8> {
        Vec::new()
    }
}
