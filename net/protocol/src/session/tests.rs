//! Tests of sessions without a socket, a clock or other workers: bytes in, bytes out, in fragments
//! of several sizes.
//!
//! A [`World`] owns all shards of a node and one session on the first of them. Writes to the other
//! shards wait in a model of the mesh and are executed at random moments, in order per shard. Each
//! [`Conversation`] is played step by step and as one pipelined stream, with 1, 2 and 4 shards.

#[path = "../../../../tests/support/src/random.rs"]
mod random;

pub use random::Random;
use std::collections::VecDeque;

use ringcache_engine::send_buffer::SendBuffer;
use ringcache_engine::{
    Engine, EngineOptions, KeyHash, Now, Op, Outcome, Reader, Shard, ShardId, Store, Write,
};

use super::{Session, SessionProgress};
use crate::command::stats;
use crate::context::{SessionContext, ShardOutbox, WriteGate};
use crate::dump::DumpStep;
use crate::fetch::Upstream;
use crate::forward::ClusterContext;
use crate::node_control::SessionId;
use crate::options::SessionOptions;
use cluster::TestCluster;
use conversation::Conversation;
use gate::TestGate;
use node::TestNode;
use upstream::TestUpstream;

mod admin;
mod auth;
mod bad_frames;
mod binary;
mod binary_model;
mod clocks;
mod cluster;
mod conversation;
mod datagram;
mod dumps;
mod errors;
mod gate;
mod limits;
mod meta;
mod model;
mod node;
mod ordering;
mod text;
mod upstream;
mod watching;

use ringcache_test_support::frames;

const FRAGMENTS: [usize; 6] = [usize::MAX, 100, 10, 5, 2, 1];
const SHARDS: [u16; 3] = [1, 2, 4];
const START_MILLIS: u64 = 1_700_000_000_000;

/// A write in flight, which owns its bytes.
struct OwnedWrite {
    hash: KeyHash,
    key: Vec<u8>,
    value: Vec<u8>,
    op: Op<'static>,
}

impl OwnedWrite {
    fn of(write: &Write<'_>) -> Self {
        let (value, op) = match write.op {
            Op::Store(store) => {
                (store.value.to_vec(), Op::Store(Store { value: &[], incoming: None, ..store }))
            }
            Op::Delete(delete) => (Vec::new(), Op::Delete(delete)),
            Op::Arithmetic(arithmetic) => (Vec::new(), Op::Arithmetic(arithmetic)),
            Op::Touch { expiry, fetches } => (Vec::new(), Op::Touch { expiry, fetches }),
            Op::Vivify { expiry, explicit_cas } => {
                (Vec::new(), Op::Vivify { expiry, explicit_cas })
            }
            Op::Flush { at } => (Vec::new(), Op::Flush { at }),
        };
        Self { hash: write.hash, key: write.key.to_vec(), value, op }
    }

    fn apply(&self, shard: &mut Shard, now: Now) -> Outcome {
        let op = match self.op {
            Op::Store(store) => Op::Store(Store { value: &self.value, ..store }),
            op => op,
        };
        shard.apply(&Write { hash: self.hash, key: &self.key, op }, now)
    }
}

/// The model of the mesh: one queue of writes per shard.
#[derive(Default)]
struct TestMesh {
    writes: Vec<VecDeque<OwnedWrite>>,
    step: Option<(ShardId, Box<DumpStep>)>,
}

impl ShardOutbox for TestMesh {
    fn send_lock(&mut self, _: ShardId, _: SessionId, _: &Write<'_>) {
        unreachable!("these sessions have no locks");
    }

    fn send_write(
        &mut self,
        shard: ShardId,
        _session_id: SessionId,
        write: &Write<'_>,
        _is_observed: bool,
    ) {
        self.writes[usize::from(shard.0)].push_back(OwnedWrite::of(write));
    }

    fn send_step(&mut self, shard: ShardId, _session_id: SessionId, step: Box<DumpStep>) {
        assert!(self.step.is_none(), "only one step of a dump is in flight at a time");
        self.step = Some((shard, step));
    }
}

/// A node with several shards, and one client.
pub struct World {
    pub node: TestNode,
    pub session: Session,
    pub output: SendBuffer,
    pub room: crate::context::SessionRoom,
    pub now: Now,
    pub progress: SessionProgress,
    /// The bytes that the client has received.
    pub received: Vec<u8>,
    shards: Vec<Shard>,
    reader: Reader,
    mesh: TestMesh,
    random: Random,
    upstream: Option<TestUpstream>,
    cluster: Option<TestCluster>,
    gate: Option<TestGate>,
}

impl World {
    pub fn new(shards: u16) -> Self {
        Self::with_options(shards, SessionOptions::default())
    }

    pub fn with_options(shards: u16, session_options: SessionOptions) -> Self {
        let options = EngineOptions {
            memory_bytes: 64 << 20,
            shards,
            item_bytes_max: session_options.item_bytes_max,
            evictions: true,
            huge_pages: false,
            slab_bytes: None,
            node: 0,
            log_changes: false,
        };
        let (engine, opened) = Engine::open(&options, 1).expect("64 MiB can be mapped");
        let reader = engine.reader();
        let now = Now::from_unix_millis(START_MILLIS);
        Self {
            node: TestNode::new(session_options, shards, engine),
            session: Session::new(),
            output: SendBuffer::default(),
            now,
            room: Default::default(),
            progress: SessionProgress::Receive,
            received: Vec::new(),
            mesh: TestMesh { writes: (0..shards).map(|_| VecDeque::new()).collect(), step: None },
            shards: opened,
            reader,
            random: Random(u64::from(shards)),
            upstream: None,
            cluster: None,
            gate: None,
        }
    }

    /// Sends `bytes` to the session in pieces of `fragment` bytes. Between them, other shards
    /// execute writes and the client receives replies, at random.
    pub fn send(&mut self, bytes: &[u8], fragment: usize) {
        for piece in bytes.chunks(fragment.min(bytes.len()).max(1)) {
            if self.progress == SessionProgress::Close {
                return;
            }
            // A receive that was already in flight may complete after `SessionProgress::Hold`, but
            // no new one is started.
            if self.progress == SessionProgress::Hold && self.random.index(4) > 0 {
                self.complete_all();
            }
            self.receive(piece);
            match self.random.index(4) {
                0 => self.complete_all(),
                1 => self.deliver_one(),
                2 => self.take_output(),
                _ => {}
            }
        }
    }

    /// Passes received bytes to the session. Half of the time, the bytes of a large value go into
    /// its record, as if the kernel had received them there. Others are sometimes postponed.
    fn receive(&mut self, piece: &[u8]) {
        if self.session.upload_missing() == 0 && self.random.index(4) == 0 {
            self.call(|session, _, _| session.postpone(piece));
            return self.resume();
        }
        let record = if self.random.index(2) == 0 { self.session.lend_upload() } else { None };
        let Some(mut record) = record else { return self.send_at_once(piece) };
        let (value, next) = piece.split_at(piece.len().min(record.missing()));
        record.room()[..value.len()].copy_from_slice(value);
        record.advance(value.len());
        self.call(|session, context, output| session.handle_upload(record, next, context, output));
    }

    /// Sends all bytes in one piece. Nothing else happens meanwhile.
    pub fn send_at_once(&mut self, bytes: &[u8]) {
        self.call(|session, context, output| session.handle_bytes(bytes, context, output));
    }

    pub fn shard_of(&self, key: &str) -> u16 {
        KeyHash::of(key.as_bytes()).shard(self.shards.len() as u16).0
    }

    /// Completes everything in flight, and sends all output to the client.
    pub fn complete_all(&mut self) {
        loop {
            while self.session.writes_waiting() > 0 && self.has_work_in_flight() {
                self.deliver_one();
            }
            self.run_step();
            let resumes = self.session.is_streaming() && !self.session.is_watching();
            if self.output.is_empty() && !resumes {
                break;
            }
            self.take_output();
        }
        let waits = self.progress == SessionProgress::Hold && !self.session.is_watching();
        assert!(!waits, "the session waits although nothing is in flight");
        assert_eq!(self.session.writes_waiting(), 0);
    }

    /// Sends commands and returns the complete reply.
    pub fn ask(&mut self, bytes: impl AsRef<[u8]>) -> Vec<u8> {
        self.send(bytes.as_ref(), usize::MAX);
        self.complete_all();
        std::mem::take(&mut self.received)
    }

    fn has_work_in_flight(&self) -> bool {
        self.fetches() > 0
            || self.forwards() > 0
            || self.mesh.writes.iter().any(|queue| !queue.is_empty())
    }

    /// Completes one random operation in flight: a write, a forwarded command, or a read from the
    /// upstream.
    pub fn deliver_one(&mut self) {
        let queues = &self.mesh.writes;
        let waiting: Vec<usize> = (0..queues.len()).filter(|&at| !queues[at].is_empty()).collect();
        if self.forwards() > 0 && (waiting.is_empty() || self.random.index(2) == 0) {
            return self.deliver_forwarded();
        }
        if self.fetches() > 0 && (waiting.is_empty() || self.random.index(2) == 0) {
            return self.deliver_fetched();
        }
        if waiting.is_empty() {
            return;
        }
        let at = waiting[self.random.index(waiting.len())];
        self.deliver_from(at);
    }

    /// Executes the oldest write of a shard and hands its outcome to the session.
    pub fn deliver_from(&mut self, at: usize) {
        let write = self.mesh.writes[at].pop_front().expect("the chosen queue is not empty");
        if let Some(upstream) = &mut self.upstream {
            upstream.note_write(write.hash, &write.op);
        }
        let outcome = write.apply(&mut self.shards[at], self.now);
        let shard = ShardId(at as u16);
        self.call(|session, context, output| {
            session.handle_outcome(shard, &outcome, context, output)
        });
    }

    /// Runs the dump step in flight, if there is one.
    pub fn run_step(&mut self) {
        let Some((shard, mut step)) = self.mesh.step.take() else { return };
        step.run(&self.shards[usize::from(shard.0)], self.now);
        self.call(|session, context, output| session.handle_step(step, context, output));
    }

    /// Runs the session's next turn, while the client receives nothing.
    pub fn resume(&mut self) {
        self.call(Session::handle_resume);
    }

    /// Delivers all output to the client.
    pub fn take_output(&mut self) {
        let mut sent = 0;
        for pinned in self.output.pinned.drain(..) {
            self.received.extend_from_slice(&self.output.bytes[sent..pinned.at]);
            self.received.extend_from_slice(pinned.value.bytes());
            sent = pinned.at;
        }
        self.received.extend_from_slice(&self.output.bytes[sent..]);
        self.output.clear();
        if self.progress != SessionProgress::Close {
            self.call(Session::handle_resume);
        }
    }

    /// Advances the clock and runs the maintenance of every shard.
    pub fn advance(&mut self, seconds: u64) {
        self.now = Now::from_unix_millis(self.now.unix_millis + 1000 * seconds);
        for shard in &mut self.shards {
            shard.maintain(self.now);
        }
    }

    /// Returns the reply of the text protocol to `stats <what>`.
    pub fn node_stats(&mut self, what: &str) -> String {
        let mut text = Vec::new();
        self.context(|context| assert!(stats::report(context, what.as_bytes(), &mut text)));
        String::from_utf8(text).unwrap()
    }

    /// Executes a write in flight and passes its outcome to `take`. `None` if there is no such
    /// write.
    pub fn deliver<R>(
        &mut self,
        take: impl FnOnce(ShardId, &Outcome, &mut SessionContext<'_>) -> R,
    ) -> Option<R> {
        let at = self.mesh.writes.iter().position(|queue| !queue.is_empty())?;
        let write = self.mesh.writes[at].pop_front().expect("the chosen queue is not empty");
        let outcome = write.apply(&mut self.shards[at], self.now);
        Some(self.context(|context| take(ShardId(at as u16), &outcome, context)))
    }

    fn call<F>(&mut self, step: F)
    where
        F: FnOnce(&mut Session, &mut SessionContext<'_>, &mut SendBuffer) -> SessionProgress,
    {
        let mut session = std::mem::take(&mut self.session);
        let mut output = std::mem::take(&mut self.output);
        self.progress = self.context(|context| step(&mut session, context, &mut output));
        (self.session, self.output) = (session, output);
    }

    /// Runs one turn with the context of a session.
    pub fn context<R>(&mut self, turn: impl FnOnce(&mut SessionContext<'_>) -> R) -> R {
        let (own, _) = self.shards.split_first_mut().expect("a node has a shard");
        let result = turn(&mut SessionContext {
            room: self.room,
            locks: None,
            shard: own,
            reader: &self.reader,
            outbox: &mut self.mesh,
            gate: self.gate.as_mut().map(|gate| gate as &mut dyn WriteGate),
            upstream: self.upstream.as_mut().map(|upstream| upstream as &mut dyn Upstream),
            cluster: self.cluster.as_mut().map(|cluster| ClusterContext {
                served: &cluster.served,
                forwarder: &mut cluster.connection,
                node_list: b"7\nhost|10.0.0.1|11211\n",
            }),
            shared: &self.node.shared,
            node: &self.node,
            counters: &self.node.counters,
            sampler: &self.node.sampler,
            now: self.now,
            session_id: SessionId(0),
        });
        self.reader.end_turn();
        result
    }
}
