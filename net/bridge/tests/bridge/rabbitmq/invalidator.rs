//! A pipeline that deletes the keys that a queue names.

use lapin::types::AMQPValue;
use ringcache_test_support::server::Directory;

use super::broker::Rabbit;
use crate::harness::{Bridge, Node, wait_for};

pub struct Invalidator<'a> {
    rabbit: &'a Rabbit,
    queue: &'a str,
    arguments: Vec<(&'a str, AMQPValue)>,
    /// The part of the broker's URL after `amqp://`.
    pub authority: String,
    pub node: Node,
    folder: Directory,
}

impl<'a> Invalidator<'a> {
    pub fn new(rabbit: &'a Rabbit, queue: &'a str, arguments: &[(&'a str, AMQPValue)]) -> Self {
        rabbit.declare(queue, arguments);
        let folder = Directory::create();
        Self {
            rabbit,
            queue,
            arguments: arguments.to_vec(),
            authority: format!("127.0.0.1:{}", rabbit.port),
            node: Node::start(&folder, &[]),
            folder,
        }
    }

    pub fn spawn(&self, settings: &str) -> Bridge {
        self.spawn_with(settings, &self.node.as_target())
    }

    /// Starts the pipeline with the line `to` in place of its cache.
    pub fn spawn_with(&self, settings: &str, to: &str) -> Bridge {
        let from = format!(
            "type = 'rabbitmq', url = 'amqp://{}', queue = '{}', \
             record = {{ key = 'user:{{id}}', invalidate = true }}{settings}",
            self.authority, self.queue
        );
        Bridge::start(&self.folder, &format!("[pipeline.in]\nfrom = {{ {from} }}\n{to}\n"))
    }

    /// Returns when the bridge has repaired the gaps of its start, and is reading the queue.
    pub fn start(&self, settings: &str) -> Bridge {
        let bridge = self.spawn(settings);
        self.wait_until_read();
        bridge
    }

    /// Waits until the queue is empty, and the bridge has applied two messages. After the first
    /// message of a quorum queue, it replaces its consumer.
    pub fn wait_until_read(&self) {
        // Before it subscribes, a repair could delete the key.
        wait_for("the consumer", || self.rabbit.counts(self.queue).1 == 1);
        for _ in 0..2 {
            self.node.connect().set("user:0", "old");
            wait_for("the bridge reads", || {
                self.rabbit.publish(self.queue, br#"{"id":0}"#);
                self.rabbit.counts(self.queue) == (0, 1)
                    && self.node.connect().get("user:0").is_none()
            });
        }
    }

    pub fn stop_and_miss_a_change(&self, bridge: Bridge) {
        bridge.stop();
        wait_for("the consumer ends", || self.rabbit.counts(self.queue).1 == 0);
        self.node.connect().set("user:1", "old");
        self.rabbit.publish(self.queue, br#"{"id":1}"#);
    }

    /// Deletes the queue, and declares it again on the same channel.
    pub fn replace_queue(&self) {
        self.rabbit.replace(self.queue, &self.arguments);
    }
}
