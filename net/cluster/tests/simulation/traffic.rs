//! Counts the encoded bytes of messages, and charges time for them and for handshakes.

use std::collections::{BTreeMap, BTreeSet};

use ringcache_cluster::NodeId;

use crate::machine::{MS, Micros};
use crate::network::Message;
use crate::world::World;

/// Each machine sends 1 Gbit/s, in the order of its messages.
const BYTES_PER_MICRO: u64 = 125;
/// The headers of Ethernet, IP and TCP.
const HEADER_BYTES: u64 = 66;
/// The round trips of a handshake, and the time for which it keeps its sender from other messages.
const HANDSHAKE: (Micros, Micros) = (3 * MS, 100);

#[derive(Default)]
pub struct Traffic {
    /// By machine.
    pub sent_bytes: BTreeMap<usize, u64>,
    /// When the link of each machine is free, in bytes since the run began.
    busy_until: BTreeMap<usize, u64>,
    connections: BTreeSet<(NodeId, NodeId)>,
}

impl Traffic {
    /// The bytes of the machine that has sent most.
    pub fn highest(&self) -> u64 {
        self.sent_bytes.values().copied().max().unwrap_or(0)
    }
}

impl World {
    /// The time until a message has left its machine.
    pub fn time_on_link(&mut self, from: usize, to: usize, message: &Message) -> Micros {
        let ends = self.machines[from].id().zip(self.machines[to].id());
        let (Some(traffic), Message::Cluster(envelope)) = (&mut self.traffic, message) else {
            return 0;
        };
        let bytes = envelope.encode().len() as u64 + HEADER_BYTES;
        *traffic.sent_bytes.entry(from).or_default() += bytes;
        let is_new = ends.is_some_and(|ends| traffic.connections.insert(ends));
        let (wait, work) = if is_new { HANDSHAKE } else { (0, 0) };
        let busy_until = traffic.busy_until.entry(from).or_default();
        *busy_until =
            (self.now * BYTES_PER_MICRO).max(*busy_until) + bytes + work * BYTES_PER_MICRO;
        *busy_until / BYTES_PER_MICRO - self.now + wait
    }
}
