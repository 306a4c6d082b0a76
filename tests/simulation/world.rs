//! One run of the simulation: a primary and its replicas with clients and random faults, in virtual
//! time. The seed determines everything.

use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::time::Duration;

use ringcache_engine::{Now, Version};
use ringcache_replication::guarantee::AckMode;
use ringcache_replication::history::OnNewHistory;

use crate::clients::PendingWrite;
use crate::event_counts::EventCounts;
use crate::faults::PendingCommand;
use crate::log::Log;
use crate::network::{Network, mix};
use crate::node::{LINK_TIMEOUT, Node, NodeConfig};
use crate::oracle::Oracle;
use crate::random::Random;
use crate::verify;
use crate::worker::VALUE_BYTES_MAX;
use crate::write_history::WriteHistory;

pub const START_MILLIS: u64 = 1_800_000_000_000;
/// Number of steps in which faults occur.
const STEPS: u32 = 100;
/// Maximum number of steps until the copies are equal.
const HEALING_STEPS: u32 = 2_000;
/// The value limit of nodes that refuse large values. Clients occasionally exceed it.
const SMALL_VALUE_BYTES: u32 = 4_000;
/// Earlier faults have no more consequences after this time.
const SETTLING_TIME: Duration = LINK_TIMEOUT.saturating_mul(3);

/// The result of a seed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Report {
    pub counts: EventCounts,
    /// A hash of everything that was sent and answered, in order.
    pub trace: u64,
}

pub struct World {
    pub random: Random,
    pub nodes: Vec<Node>,
    pub primary: usize,
    pub network: Network,
    /// The virtual time since the start.
    pub at: Duration,
    pub ack_mode: AckMode,
    pub keys: u64,
    /// Whether all nodes except the first one refuse large values.
    refuses_large_values: bool,
    pub oracle: Oracle,
    pub write_history: WriteHistory,
    /// All client writes, by their number.
    pub issued: Vec<PendingWrite>,
    /// The positions of the primary's shards when it was promoted.
    pub promoted_at: Vec<Version>,
    /// The operator's pending commands, by node.
    pub commands: Vec<Option<PendingCommand>>,
    /// Determines which nodes are stopped gracefully, and when. `None` if nodes do not keep their
    /// memory.
    pub upgrades: Option<Random>,
    pub report: Report,
    /// All events, if they are to be printed.
    event_log: Option<Vec<String>>,
    /// The log of the nodes, if events are printed.
    log: Option<Log>,
}

/// Runs a seed. Its events are written to `event_log`.
pub fn run(seed: u64, event_log: Option<&mut Vec<String>>) -> Report {
    let mut world = World::new(seed, event_log.is_some());
    let result = catch_unwind(AssertUnwindSafe(|| world.run_steps()));
    if let Some(event_log) = event_log {
        *event_log = world.event_log.take().expect("it was requested");
    }
    if let Err(panic) = result {
        resume_unwind(panic);
    }
    world.report
}

impl World {
    pub fn new(seed: u64, logs_events: bool) -> Self {
        let mut random = Random(seed.wrapping_mul(0x2545_f491_4f6c_dd1d) ^ 0x5eed);
        let upgrades = seed.is_multiple_of(4).then_some(Random(seed ^ 0xcafe));
        let count = 2 + random.below(3) as usize;
        let evicts = random.one_in(5);
        let refuses_large_values = seed % 16 == 5;
        let ack_mode = match random.below(4) {
            0 | 1 => AckMode::AtLeast(1),
            2 => AckMode::All,
            _ => AckMode::Async,
        };
        let compress = random.one_in(2);
        let on_new_history = if random.one_in(4) { OnNewHistory::Copy } else { OnNewHistory::Keep };
        let window_bytes = [2 << 10, 16 << 10, 1 << 20][random.below(3) as usize];
        let config = |index, random: &mut Random| {
            let shards = 1 + random.below(3) as u16;
            let per_shard = if evicts { 96 << 10 } else { 1 << 20 };
            NodeConfig {
                index,
                peers: 0,
                shards,
                memory_bytes: u64::from(shards) * per_shard,
                ack_mode,
                window_bytes,
                compress,
                on_new_history,
                keeps_memory: upgrades.is_some(),
                site: None,
                value_bytes_max: if refuses_large_values && index > 0 {
                    SMALL_VALUE_BYTES
                } else {
                    VALUE_BYTES_MAX
                },
            }
        };
        let configs: Vec<NodeConfig> = (0..count).map(|index| config(index, &mut random)).collect();
        let source = |index| if index == 0 { None } else { Some(0) };
        let nodes = configs
            .iter()
            .map(|config| Node::start(*config, source(config.index), &mut random))
            .collect();
        Self {
            nodes,
            primary: 0,
            network: Network::new(random.next()),
            at: Duration::from_secs(1),
            ack_mode,
            keys: if evicts { 300 } else { 40 },
            // A replica lacks the records that it refuses, as if it had evicted them.
            oracle: Oracle::new(evicts || refuses_large_values),
            refuses_large_values,
            write_history: WriteHistory::default(),
            issued: Vec::new(),
            promoted_at: vec![Version(1); usize::from(configs[0].shards)],
            commands: (0..count).map(|_| None).collect(),
            upgrades,
            report: Report { counts: EventCounts::default(), trace: seed },
            event_log: logs_events.then(Vec::new),
            log: logs_events.then(Log::start),
            random,
        }
    }

    /// Adds a line to the event log, if there is one.
    pub fn log_event(&mut self, line: impl FnOnce() -> String) {
        if let Some(event_log) = &mut self.event_log {
            event_log.push(format!("{:>9.3} {}", self.at.as_secs_f64(), line()));
        }
    }

    /// The correct wall clock time in Unix milliseconds.
    pub fn wall(&self) -> u64 {
        START_MILLIS + self.at.as_millis() as u64
    }

    fn run_steps(&mut self) {
        let (count, ack_mode, primary) = (self.nodes.len(), self.ack_mode, self.nodes[0].config);
        self.log_event(|| format!("{count} nodes, {ack_mode:?}, {primary:?}"));
        for _ in 0..STEPS {
            let pause = [1, 1, 2, 5, 30][self.random.below(5) as usize];
            self.step(Duration::from_millis(pause));
            if self.random.one_in(10) {
                self.inject_fault();
            }
            self.upgrade_some();
            for _ in 0..self.random.below(6) {
                self.write();
            }
            if self.random.one_in(4) {
                self.check_replicas();
            }
        }
        if self.oracle.evicts {
            self.overfill();
        }
        self.end_faults();
        let Self { network, report, nodes, .. } = self;
        report.counts.add(&network.counts);
        nodes.iter().for_each(|node| node.report(&mut report.counts));
        report.trace = mix(report.trace, network.trace);
    }

    /// Advances the time, and runs one turn of every node that is not paused.
    pub fn step(&mut self, pause: Duration) {
        self.at += pause;
        let (wall, at) = (self.wall(), self.at);
        let mut incoming = Vec::new();
        for index in 0..self.nodes.len() {
            let node = &mut self.nodes[index];
            if node.paused_until <= at {
                node.turn(node.moment(wall, at), &mut self.network, &mut incoming);
            }
            let logged = self.log.as_ref().map(Log::take).unwrap_or_default();
            logged.iter().for_each(|line| self.log_event(|| format!("node {index}: {line}")));
        }
        for (to, end) in incoming {
            self.nodes[to].accept(end, at);
        }
        self.handle_replies();
        self.check_commands();
    }

    /// Checks that replicas have everything up to the positions that they report.
    pub fn check_replicas(&mut self) {
        let (wall, at) = (self.wall(), self.at);
        let Self { nodes, primary, oracle, write_history, .. } = self;
        let primary = &nodes[*primary];
        for replica in nodes.iter().filter(|node| node.config.index != primary.config.index) {
            let now = replica.moment(wall, at).now;
            write_history.check(primary, replica, oracle, now);
            write_history.check_flushed(primary, replica);
        }
    }

    /// Ends all faults. Soon, all copies must be equal.
    fn end_faults(&mut self) {
        self.log_event(|| "healing".to_owned());
        self.network.heal();
        for node in &mut self.nodes {
            node.skew_millis = 0;
            node.paused_until = Duration::ZERO;
        }
        let healed_at = self.at;
        let healed = (0..HEALING_STEPS).any(|step| {
            if self.at < healed_at + SETTLING_TIME {
                self.nodes.iter_mut().for_each(Node::clear_full_copies);
            }
            self.step(Duration::from_millis(if step < 50 { 3 } else { 20 }));
            step > 20 && self.is_in_sync()
        });
        assert!(healed, "replicas of node {} never caught up", self.primary);
        self.nodes.iter().for_each(Node::assert_no_loop);
        if !self.oracle.evicts && self.random.one_in(4) {
            self.resume_after("all links break", |world| world.network.cut_all(world.primary));
            let kept = if self.upgrades.is_some() { self.nodes.len() } else { 0 };
            for index in 0..kept {
                self.resume_after(&format!("node {index} is upgraded"), |world| {
                    world.upgrade(index)
                });
            }
        }
        let now = Now::from_unix_millis(self.wall());
        let primary = &self.nodes[self.primary];
        self.oracle.check_guarantees(primary, now, "at the end");
        let evictions: u64 = self.nodes.iter().map(Node::evictions).sum();
        assert!(
            self.oracle.evicts || evictions == 0,
            "records were evicted although all of them fit"
        );
        // A clock that was ahead may have expired records, without a trace of their older versions.
        let is_comparable = self.oracle.skew_seconds == 0 && !self.refuses_large_values;
        for replica in self.nodes.iter().filter(|node| node.config.index != self.primary) {
            self.oracle.compare(primary, replica, now);
            if is_comparable {
                verify::assert_equal(primary, replica, now);
            }
        }
        if is_comparable && self.random.one_in(8) {
            verify::assert_equal_under_writes(self);
        }
    }

    /// Calls `interrupt` while there are no other faults. Afterwards, every replica must resume.
    fn resume_after(&mut self, what: &str, interrupt: impl FnOnce(&mut World)) {
        self.log_event(|| what.to_owned());
        self.nodes.iter_mut().for_each(Node::clear_full_copies);
        interrupt(self);
        let has_resumed = (0..HEALING_STEPS).any(|step| {
            self.step(Duration::from_millis(10));
            step > 1 && self.is_in_sync()
        });
        assert!(has_resumed, "replicas did not resume after this: {what}");
        let full_copies =
            self.nodes.iter().flat_map(|node| &node.workers).flat_map(|worker| &worker.full_copies);
        let full_copies: Vec<_> = full_copies.collect();
        assert!(
            full_copies.is_empty(),
            "unnecessary full copies after this: {what}: {full_copies:?}"
        );
    }

    /// Whether every other node follows the primary and has caught up.
    pub fn is_in_sync(&self) -> bool {
        let replicas = self.nodes.len() - 1;
        self.nodes[self.primary].workers.iter().all(|worker| worker.is_followed_by(replicas))
    }
}
