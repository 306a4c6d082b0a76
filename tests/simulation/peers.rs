//! Nodes that all accept writes. Whatever faults occur, they end with the same records, even if one
//! of three is lost permanently. If none of them has lost its memory, each key has the value of its
//! last write.

use std::collections::HashMap;
use std::time::Duration;

use ringcache_engine::{Expiry, KeyHash, Now, Op, Outcome, Status, Version, Write};
use ringcache_replication::guarantee::AckMode;
use ringcache_replication::history::OnNewHistory;

use crate::clients::random_op;
use crate::network::{Fault, Network};
use crate::node::{LINK_TIMEOUT, Node, NodeConfig, VisibleRecord};
use crate::random::Random;
use crate::verify;
use crate::worker::VALUE_BYTES_MAX;
use crate::world::START_MILLIS;

const STEPS: u32 = 120;
const HEALING_STEPS: u32 = 1_000;
const KEYS: u64 = 40;
/// Number of keys in seeds with evictions. Their records do not all fit.
const KEYS_WITH_EVICTIONS: u64 = 300;
/// Node numbers occupy the lowest bits of a version.
const NODES_MAX: u64 = 64;

/// The last write to a key, on any node.
#[derive(Debug, Default)]
struct LastWrite {
    version: Version,
    /// The record after this write.
    visible: Option<VisibleRecord>,
}

struct Peers {
    random: Random,
    nodes: Vec<Node>,
    network: Network,
    at: Duration,
    last_writes: HashMap<Vec<u8>, LastWrite>,
    flushed: Version,
    /// Whether a node has lost its memory, and with it writes that no other node had.
    has_lost_writes: bool,
    /// The node that is lost permanently.
    lost_node: Option<usize>,
    /// Whether there is too little memory for all records.
    evicts: bool,
    writes: u32,
}

/// Runs a seed.
pub fn run(seed: u64) {
    run_steps(seed, false);
}

/// Runs a seed in which one of three nodes is lost permanently at the end.
pub fn run_and_lose_one(seed: u64) {
    run_steps(seed, true);
}

fn run_steps(seed: u64, loses_one: bool) {
    let mut peers = Peers::new(seed);
    for _ in 0..STEPS {
        let pause = [1, 2, 5, 30, 100][peers.random.below(5) as usize];
        peers.step(Duration::from_millis(pause));
        if peers.random.one_in(8) {
            peers.inject_fault();
        }
        for _ in 0..peers.random.below(5) {
            peers.write();
        }
    }
    // Earlier losses of a node's memory are a different case (docs/decisions/0029-lost-peers.md).
    // If there is little memory, the others may have evicted the lost node's last writes before
    // they exchange them.
    if loses_one && peers.nodes.len() == 3 && !peers.has_lost_writes && !peers.evicts {
        peers.lose_one();
    }
    peers.heal();
}

impl Peers {
    fn new(seed: u64) -> Self {
        let mut random = Random(seed.wrapping_mul(0x9e37_79b9_7f4a_7c15) ^ 0xbee5);
        let peers = 2 + random.below(2) as usize;
        let ack_mode = if random.one_in(3) { AckMode::AtLeast(1) } else { AckMode::Async };
        let compress = random.one_in(2);
        let evicts = seed % 5 == 2;
        let config = |index, random: &mut Random| {
            let shards = 1 + random.below(3) as u16;
            let memory_bytes = u64::from(shards) * if evicts { 96 << 10 } else { 1 << 20 };
            NodeConfig {
                index,
                peers,
                shards,
                memory_bytes,
                ack_mode,
                window_bytes: 16 << 10,
                compress,
                keeps_memory: false,
                site: None,
                value_bytes_max: VALUE_BYTES_MAX,
                on_new_history: OnNewHistory::Keep,
            }
        };
        let configs: Vec<NodeConfig> = (0..peers).map(|index| config(index, &mut random)).collect();
        Self {
            nodes: configs.iter().map(|config| Node::start(*config, None, &mut random)).collect(),
            network: Network::new(random.next()),
            at: Duration::from_secs(1),
            last_writes: HashMap::new(),
            flushed: Version::ZERO,
            has_lost_writes: false,
            lost_node: None,
            evicts,
            writes: 0,
            random,
        }
    }

    fn wall(&self) -> u64 {
        START_MILLIS + self.at.as_millis() as u64
    }

    fn step(&mut self, pause: Duration) {
        self.at += pause;
        let (wall, at) = (self.wall(), self.at);
        let mut incoming = Vec::new();
        for node in self.nodes.iter_mut().filter(|node| node.paused_until <= at) {
            node.turn(node.moment(wall, at), &mut self.network, &mut incoming);
        }
        incoming.into_iter().for_each(|(to, end)| self.nodes[to].accept(end, at));
    }

    fn inject_fault(&mut self) {
        let index = self.random.below(self.nodes.len() as u64) as usize;
        match Fault::ALL[self.random.below(Fault::ALL.len() as u64) as usize] {
            Fault::NetworkSplit | Fault::Failover | Fault::Demotion => {
                let other = (index + 1) % self.nodes.len();
                let duration = Duration::from_millis(20 + self.random.below(3_000));
                self.network.separate([index, other], self.at + duration);
            }
            Fault::ReplicaCrash | Fault::EmptyPrimary if self.random.one_in(3) => {
                self.has_lost_writes = true;
                self.network.cut_all(index);
                self.nodes[index] = Node::start(self.nodes[index].config, None, &mut self.random);
            }
            Fault::ReplicaCrash | Fault::EmptyPrimary => {}
            Fault::Pause => self.nodes[index].paused_until = self.at + 2 * LINK_TIMEOUT,
            Fault::ClockJump => {
                self.nodes[index].skew_millis = self.random.below(6_001) as i64 - 3_000
            }
            fault => drop(self.network.apply_fault(fault, self.at)),
        }
    }

    /// Executes one random write on any node, and records the expected result.
    fn write(&mut self) {
        let index = self.random.below(self.nodes.len() as u64) as usize;
        let (wall, at) = (self.wall(), self.at);
        let node = &mut self.nodes[index];
        if node.paused_until > at {
            return;
        }
        let moment = node.moment(wall, at);
        let key = format!(
            "key:{}",
            self.random.below(if self.evicts { KEYS_WITH_EVICTIONS } else { KEYS })
        )
        .into_bytes();
        let length = if self.random.one_in(16) {
            3_000 + self.random.below(9_000)
        } else {
            self.random.below(120)
        };
        let value = vec![self.random.next() as u8; length as usize];
        let op = random_op(&mut self.random, &value, moment.now.seconds);
        let (is_flush, is_delete) = (matches!(op, Op::Flush { .. }), matches!(op, Op::Delete(_)));
        let key = if is_flush { Vec::new() } else { key };
        let write = Write { hash: KeyHash::of(&key), key: &key, op };
        let shard = if is_flush { 0 } else { usize::from(write.hash.shard(node.config.shards).0) };
        let before = node.workers[shard].shard.latest();
        self.writes += 1;
        let reply = node.write(self.writes, &write, moment);
        let latest = node.workers[shard].shard.latest();
        if matches!(reply, Some(Outcome { status: Status::Refused(_), .. })) || latest == before {
            return;
        }
        if is_flush {
            self.flushed = self.flushed.max(node.workers[0].shard.flushed());
            return;
        }
        let visible = node.get(&key, moment.now);
        if visible.is_none() && !is_delete {
            // The key did not exist any more.
            return;
        }
        // `latest` is the highest version that any node can assign at this time.
        let version = Version(latest.0 - NODES_MAX + 1 + index as u64);
        let last_write = self.last_writes.entry(key).or_default();
        if version > last_write.version {
            *last_write = LastWrite { version, visible };
        }
    }

    /// Lets a node write while it can reach only one of the others, and then removes it
    /// permanently.
    fn lose_one(&mut self) {
        let index = self.random.below(3) as usize;
        self.network.heal();
        self.network.separate([index, (index + 1) % 3], self.at + Duration::from_secs(60));
        for _ in 0..40 {
            self.step(Duration::from_millis(20));
            self.write();
        }
        self.network.cut_all(index);
        (self.lost_node, self.has_lost_writes) = (Some(index), true);
    }

    /// The remaining nodes.
    fn survivors(&self) -> impl Iterator<Item = &Node> {
        self.nodes.iter().filter(|node| Some(node.config.index) != self.lost_node)
    }

    /// Ends all faults. Soon, all nodes must have the same records.
    fn heal(&mut self) {
        self.network.heal();
        for node in &mut self.nodes {
            let is_gone = Some(node.config.index) == self.lost_node;
            (node.skew_millis, node.paused_until) =
                (0, if is_gone { Duration::MAX } else { Duration::ZERO });
        }
        let is_healed = (0..HEALING_STEPS).any(|step| {
            self.step(Duration::from_millis(if step < 50 { 3 } else { 100 }));
            // By then, all records with an expiry have expired. If a peer is lost, the others
            // exchange its writes with a delay, and equal records do not show that they have
            // finished.
            step > if self.lost_node.is_some() { 400 } else { 140 }
                && step % 20 == 0
                && self.is_equal()
        });
        let now = Now::from_unix_millis(self.wall());
        if !is_healed {
            let visible = |key: &Vec<u8>| {
                let visible: Vec<_> = self
                    .survivors()
                    .map(|node| node.get(key, now).map(|visible| visible.version))
                    .collect();
                (visible.windows(2).any(|pair| pair[0] != pair[1]))
                    .then(|| (String::from_utf8_lossy(key).into_owned(), visible))
            };
            let differing: Vec<_> = self.last_writes.keys().filter_map(visible).collect();
            panic!("peers have different records: {differing:?}");
        }
        let survivors: Vec<&Node> = self.survivors().collect();
        survivors.windows(2).for_each(|pair| verify::assert_equal(pair[0], pair[1], now));
        if !self.has_lost_writes && !self.evicts {
            self.check_last_writes(now);
        }
    }

    fn is_equal(&self) -> bool {
        let now = Now::from_unix_millis(self.wall());
        let others = self.survivors().count() - 1;
        let has_caught_up = self
            .survivors()
            .flat_map(|node| &node.workers)
            .all(|worker| worker.is_followed_by(others));
        let first = self.survivors().next().expect("two nodes remain").digests(now);
        // Nodes may evict different records.
        has_caught_up && (self.evicts || self.survivors().all(|node| node.digests(now) == first))
    }

    fn check_last_writes(&self, now: Now) {
        for (key, last_write) in &self.last_writes {
            let last = last_write.visible.as_ref().filter(|_| last_write.version > self.flushed);
            // Records with an expiry have expired.
            let last = last.filter(|visible| visible.expiry == Expiry::NEVER);
            let name = String::from_utf8_lossy(key);
            assert_eq!(
                self.nodes[0].get(key, now).as_ref(),
                last,
                "{name}, {:?}",
                last_write.version
            );
        }
    }
}
