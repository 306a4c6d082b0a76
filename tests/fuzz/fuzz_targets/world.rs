//! A node without sockets and threads, for the fuzz targets that use a session.

#![allow(dead_code, reason = "each target uses another part of this file")]

use std::collections::VecDeque;

use ringcache_engine::send_buffer::SendBuffer;
use ringcache_engine::{
    Engine, EngineOptions, KeyHash, Now, Op, Outcome, Reader, Shard, ShardId, Store, Write,
};
use ringcache_node::config::Config;
use ringcache_node::node::Node;
use ringcache_protocol::context::{SessionContext, ShardOutbox};
use ringcache_protocol::dump::DumpStep;
use ringcache_protocol::node_control::SessionId;
use ringcache_protocol::session::{Session, SessionProgress};

const NOW: Now = Now::from_unix_millis(1_800_000_000_000);

/// A node with one session on its first shard. The writes to each other shard wait in a queue.
pub struct World {
    /// Its counters show which commands were executed.
    pub node: Node,
    session: Session,
    output: SendBuffer,
    progress: SessionProgress,
    received: Vec<u8>,
    shards: Vec<Shard>,
    reader: Reader,
    outbox: QueuedOutbox,
}

struct QueuedOutbox {
    writes: Vec<VecDeque<OwnedWrite>>,
    step: Option<(ShardId, Box<DumpStep>)>,
}

/// A write that owns its bytes, as in a batch of the mesh.
struct OwnedWrite {
    hash: KeyHash,
    key: Vec<u8>,
    value: Vec<u8>,
    op: Op<'static>,
}

impl ShardOutbox for QueuedOutbox {
    fn send_lock(&mut self, _: ShardId, _: SessionId, _: &Write<'_>) {
        unreachable!("these sessions have no locks");
    }

    fn send_write(
        &mut self,
        shard: ShardId,
        _session_id: SessionId,
        write: &Write<'_>,
        _is_noted: bool,
    ) {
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
        let write = OwnedWrite { hash: write.hash, key: write.key.to_vec(), value, op };
        self.writes[usize::from(shard.0)].push_back(write);
    }

    fn send_step(&mut self, shard: ShardId, _session_id: SessionId, step: Box<DumpStep>) {
        self.step = Some((shard, step));
    }
}

impl OwnedWrite {
    fn apply(&self, shard: &mut Shard) -> Outcome {
        let op = match self.op {
            Op::Store(store) => Op::Store(Store { value: &self.value, ..store }),
            op => op,
        };
        shard.apply(&Write { hash: self.hash, key: &self.key, op }, NOW)
    }
}

impl World {
    /// An empty node with a new session.
    pub fn new(shards: u16, config: Config) -> World {
        let config = Config { workers: shards, ..config };
        let options = EngineOptions {
            memory_bytes: config.memory.bytes,
            shards,
            item_bytes_max: config.sessions.item_bytes_max,
            evictions: true,
            huge_pages: false,
            slab_bytes: None,
            node: 0,
            log_changes: false,
        };
        let (engine, opened) =
            Engine::open(&options, 1).expect("the default memory suffices for three shards");
        let reader = engine.reader();
        World {
            node: Node::new(config, engine, NOW.seconds),
            session: Session::new(),
            output: SendBuffer::default(),
            progress: SessionProgress::Receive,
            received: Vec::new(),
            outbox: QueuedOutbox {
                writes: (0..shards).map(|_| VecDeque::new()).collect(),
                step: None,
            },
            shards: opened,
            reader,
        }
    }

    /// Sends `input` in pieces. Returns everything that the client receives.
    pub fn play(&mut self, input: &[u8], piece: usize) -> Vec<u8> {
        for bytes in input.chunks(piece.min(input.len()).max(1)) {
            self.call(|session, context, output| session.handle_bytes(bytes, context, output));
            self.complete_all();
            if self.progress == SessionProgress::Close {
                break;
            }
        }
        assert_eq!(self.session.writes_waiting(), 0, "every write is answered");
        std::mem::take(&mut self.received)
    }

    /// Completes everything that needs no more input.
    fn complete_all(&mut self) {
        loop {
            while let Some(at) = self.outbox.writes.iter().position(|queue| !queue.is_empty()) {
                let write = self.outbox.writes[at].pop_front().expect("the queue is not empty");
                let outcome = write.apply(&mut self.shards[at]);
                let shard = ShardId(at as u16);
                self.call(|session, context, output| {
                    session.handle_outcome(shard, &outcome, context, output)
                });
            }
            if let Some((shard, mut step)) = self.outbox.step.take() {
                step.run(&self.shards[usize::from(shard.0)], NOW);
                self.call(|session, context, output| session.handle_step(step, context, output));
            }
            if self.output.is_empty()
                && self.outbox.step.is_none()
                && self.progress != SessionProgress::Hold
            {
                break;
            }
            self.take_output();
        }
    }

    fn take_output(&mut self) {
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

    /// Executes a pending write, and passes its outcome to `take`. Returns `None` if there is none.
    pub fn deliver<R>(
        &mut self,
        take: impl FnOnce(ShardId, &Outcome, &mut SessionContext<'_>) -> R,
    ) -> Option<R> {
        let at = self.outbox.writes.iter().position(|queue| !queue.is_empty())?;
        let write = self.outbox.writes[at].pop_front().expect("the queue is not empty");
        let outcome = write.apply(&mut self.shards[at]);
        Some(self.turn(|context| take(ShardId(at as u16), &outcome, context)))
    }

    fn call<F>(&mut self, step: F)
    where
        F: FnOnce(&mut Session, &mut SessionContext<'_>, &mut SendBuffer) -> SessionProgress,
    {
        let mut session = std::mem::take(&mut self.session);
        let mut output = std::mem::take(&mut self.output);
        self.progress = self.turn(|context| step(&mut session, context, &mut output));
        (self.session, self.output) = (session, output);
    }

    /// Runs one turn with the context of a session.
    pub fn turn<R>(&mut self, turn: impl FnOnce(&mut SessionContext<'_>) -> R) -> R {
        let (own, _) = self.shards.split_first_mut().expect("a node has a shard");
        let result = turn(&mut SessionContext {
            room: Default::default(),
            locks: None,
            shard: own,
            reader: &self.reader,
            outbox: &mut self.outbox,
            gate: None,
            upstream: None,
            cluster: None,
            shared: &self.node.shared.sessions,
            node: &self.node,
            counters: &self.node.shared.workers[0].commands,
            sampler: &self.node.shared.traffic.sampler(0),
            now: NOW,
            session_id: SessionId(0),
        });
        self.reader.end_turn();
        result
    }
}
