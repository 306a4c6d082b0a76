//! A simulated machine: its address, clock and disk, the faults that affect it, and its process.

use std::time::Duration;

use ringcache_cluster::{
    Address, ClusterNode, DropReason, NodeId, NodeLoad, NodeOptions, ServedSlots, Time, VoterState,
};

use crate::locks::workers::LockWorkers;
use crate::programs::Program;
use crate::random::Random;
use crate::records::{KEYS, Records, SLOTS_WITH_KEY};
use crate::saving::{FileWork, MemoryFile};
use crate::threads::Threads;

/// Microseconds since the run began, in real time.
pub type Micros = u64;
pub const MS: Micros = 1_000;
/// The `-m` of each node, and the size of the records in each slot.
const MEMORY_BYTES: u64 = 1 << 30;
pub const SLOT_BYTES: u64 = 32 << 10;

/// A key that fails and why, and the epoch of the node.
pub type Failure = ((usize, &'static str), u64);

pub struct Process {
    pub id: NodeId,
    pub node: ClusterNode,
    pub records: Records,
    pub threads: Threads,
    /// The slots that were last published to the workers.
    pub slots: ServedSlots,
    /// Requests that a worker has accepted and sent to another one: each key, and the epoch.
    pub queued: Vec<(usize, u64)>,
    pub locks: LockWorkers,
    pub has_turn_scheduled: bool,
    /// Whether it has ever announced its exit.
    pub has_left: bool,
    /// What fails for its clients, since when, and until when.
    pub failure: Option<(Failure, Micros, Micros)>,
    /// When its workers last ran.
    pub worked_at: Option<Micros>,
    pub file_work: FileWork,
    /// The decision on its claim.
    pub fate_of_records: Option<Result<(), DropReason>>,
}

impl Process {
    pub fn new(node: ClusterNode) -> Self {
        Self {
            id: node.id(),
            records: Records::new(node.id()),
            node,
            threads: Threads::default(),
            slots: ServedSlots::default(),
            queued: vec![],
            locks: LockWorkers::default(),
            has_turn_scheduled: false,
            has_left: false,
            failure: None,
            worked_at: None,
            file_work: FileWork::default(),
            fate_of_records: None,
        }
    }

    pub fn epoch(&self) -> u64 {
        self.node.topology().map_or(0, |topology| topology.epoch)
    }

    pub fn publish(&mut self) {
        self.slots = self.node.served_slots();
        self.locks.view = self.node.lock_view();
        self.records.rule = self.node.write_rule();
        let leads = self.records.rule.replicas.is_some();
        self.records.pending.retain(|_| leads);
        self.records.pending_locks.retain(|_| leads);
        self.threads.wake();
    }

    pub fn record_bytes(&self) -> u64 {
        let slots = self.node.topology().and_then(|it| Some((it, it.group_of(self.id)?.id)));
        slots.map_or(0, |(known, group)| u64::from(known.slots.count(Some(group))) * SLOT_BYTES)
    }

    pub fn report_load(&mut self, reachable_bytes: Option<u64>) {
        let memory_bytes = NodeLoad::usable_bytes(MEMORY_BYTES, reachable_bytes);
        let record_bytes = self.record_bytes();
        self.node
            .report()
            .set_load(NodeLoad { memory_bytes, record_bytes, ..NodeLoad::default() }, &[]);
    }

    pub fn has_lease(&self, now: Time) -> bool {
        now < self.node.serves_until()
    }
}

pub struct Machine {
    /// Its entry in `--cluster`, which leads to it at any address.
    pub name: Address,
    /// The address that its node announces.
    pub address: Address,
    pub is_witness: bool,
    /// The node with which its node has found to share a voter file.
    pub twin: Option<Address>,
    pub process: Option<Process>,
    pub disk: Option<VoterState>,
    /// The next process consumes it.
    pub memory_file: Option<MemoryFile>,
    /// The size to which other files let that file grow.
    pub reachable_bytes: Option<u64>,
    /// Whether its last process was suspended or stopped, and none has started since.
    pub has_exited: bool,
    /// `None`: the released program, and nothing is encoded, which is faster.
    pub program: Option<Program>,
    /// A suspended process receives nothing until this time, and then everything.
    pub suspended_until: Micros,
    /// Until this time only the cluster thread runs.
    pub blocked_until: Micros,
    /// Until this time its name does not resolve.
    pub nameless_until: Micros,
    /// Until this time, the node learns of no new topology from others, but receives all other
    /// messages.
    pub late_news_until: Micros,
    /// The same for requests to its voter, which also contain a topology.
    pub late_requests_until: Micros,
    /// The keys that the node could answer for after its last event.
    pub served: [bool; KEYS],
    /// The disk completes no write before this time.
    pub last_sync: Micros,
    clock_offset: Micros,
    /// How much faster than real time the clock runs, in parts per million.
    clock_error: u64,
}

impl Machine {
    pub fn new(name: Address, random: &mut Random) -> Self {
        Self {
            address: name.clone(),
            name,
            is_witness: false,
            twin: None,
            process: None,
            disk: None,
            memory_file: None,
            reachable_bytes: None,
            has_exited: false,
            program: None,
            suspended_until: 0,
            blocked_until: 0,
            nameless_until: 0,
            late_news_until: 0,
            late_requests_until: 0,
            served: Default::default(),
            last_sync: 0,
            clock_offset: random.next() % 1_000_000_000_000,
            // Rates differ by at most 1 %.
            clock_error: [0, 10_000, random.next() % 10_000][random.index(3)],
        }
    }

    pub fn clock(&self, now: Micros) -> Time {
        Duration::from_micros(self.clock_offset + now + now * self.clock_error / 1_000_000)
    }

    /// Starts a process with the voter file and the memory file.
    pub fn boot(&mut self, options: NodeOptions, now: Micros) {
        let (saved, clock, file) = (self.disk.clone(), self.clock(now), self.memory_file.take());
        let mut node = match &file {
            Some(file) => ClusterNode::resuming(options, saved, file.claim, clock),
            None => ClusterNode::new(options, saved, clock),
        };
        node.set_memory_file(true);
        node.report().set_load(NodeLoad { memory_bytes: MEMORY_BYTES, ..NodeLoad::default() }, &[]);
        let file_work = file.map(|file| FileWork::load(file, now)).unwrap_or_default();
        self.process = Some(Process { file_work, ..Process::new(node) });
        (self.suspended_until, self.blocked_until, self.has_exited) = (0, 0, false);
    }

    pub fn id(&self) -> Option<NodeId> {
        self.process.as_ref().map(|process| process.id)
    }

    /// Whether its workers would accept a request for the key, as soon as they run.
    pub fn serves(&self, key: usize, now: Micros) -> bool {
        self.process.as_ref().is_some_and(|process| {
            process.slots.contains(SLOTS_WITH_KEY[key]) && process.has_lease(self.clock(now))
        })
    }

    pub fn has_running_workers(&self, now: Micros) -> bool {
        self.process.is_some() && self.suspended_until <= now && self.blocked_until <= now
    }
}
