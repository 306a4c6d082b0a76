//! A session over one filled shard: bytes in, bytes out.

use std::hint::black_box;

use ringcache_engine::send_buffer::SendBuffer;
use ringcache_engine::{KeyHash, Lookup, Now, Reader, Shard, ShardId, Write};
use ringcache_node::config::Config;
use ringcache_node::node::Node;
use ringcache_protocol::context::{SendAway, SessionContext};
use ringcache_protocol::dump::DumpStep;
use ringcache_protocol::node_control::SessionId;
use ringcache_protocol::reply::ReadContext;
use ringcache_protocol::reply::text::answer;
use ringcache_protocol::sampler::RequestSampler;
use ringcache_protocol::session::Session;

use crate::{BATCH, NOW_MILLIS, VALUE_BYTES, key, open};

/// One worker with one connection. Its records fit the CPU caches, so that mostly parsing, hashing,
/// lookup and encoding are measured.
pub struct LoneSession {
    node: Node,
    sampler: RequestSampler,
    shard: Shard,
    reader: Reader,
    now: Now,
    session: Session,
    output: SendBuffer,
}

/// With one shard no write goes to another worker.
struct NoOtherWorkers;

impl SendAway for NoOtherWorkers {
    fn send_away(
        &mut self,
        shard: ShardId,
        _session_id: SessionId,
        _write: &Write<'_>,
        _is_noted: bool,
    ) {
        unreachable!("there is one shard, not {shard:?}")
    }

    fn send_step(&mut self, shard: ShardId, _session_id: SessionId, _step: Box<DumpStep>) {
        unreachable!("there is one shard, not {shard:?}")
    }
}

impl LoneSession {
    /// Number of stored keys, which are numbered from 0.
    pub const KEYS: usize = 1000;

    /// Creates a session and stores all keys.
    pub fn new() -> LoneSession {
        let now = Now::from_unix_millis(NOW_MILLIS);
        let (engine, shard) = open(64 << 20);
        let reader = engine.reader();
        let config = Config { workers: 1, ..Config::default() };
        let node = Node::new(config, engine, now.seconds);
        // The sampling interval of a busy worker.
        let mut sampler = node.shared.traffic.sampler(0);
        (0..1_000_000).for_each(|_| sampler.count(b"key", VALUE_BYTES, false));
        sampler.end_period();
        let mut lone = LoneSession {
            node,
            sampler,
            shard,
            reader,
            now,
            session: Session::new(),
            output: SendBuffer::default(),
        };
        (0..Self::KEYS).for_each(|number| {
            lone.turn(&Self::set(number));
        });
        lone
    }

    /// Handles one received buffer. Returns the length of the replies, which are discarded.
    pub fn turn(&mut self, input: &[u8]) -> usize {
        let mut context = SessionContext {
            shard: &mut self.shard,
            reader: &self.reader,
            outbox: &mut NoOtherWorkers,
            gate: None,
            upstream: None,
            cluster: None,
            shared: &self.node.shared.sessions,
            node: &self.node,
            counters: &self.node.shared.workers[0].commands,
            sampler: &self.sampler,
            now: self.now,
            session_id: SessionId(0),
        };
        self.session.handle_bytes(black_box(input), &mut context, &mut self.output);
        let answered = self.take_output();
        self.reader.end_turn();
        self.shard.maintain(self.now);
        answered
    }

    fn take_output(&mut self) -> usize {
        let bytes = black_box(&self.output).len();
        self.output.clear();
        bytes
    }

    /// Encodes the reply to a `get` of a stored key [`BATCH`] times. Returns the total length.
    pub fn encode(&mut self) -> usize {
        let key = key(0);
        let read_context = ReadContext {
            reader: &self.reader,
            now: self.now,
            counters: &self.node.shared.workers[0].commands,
            sampler: &self.sampler,
            cas: true,
            observer: None,
            fetchable: None,
            may_wait: true,
        };
        let Lookup::Hit(record) = self.reader.get(KeyHash::of(&key), &key, self.now) else {
            panic!("every key is stored and nothing is evicted");
        };
        for _ in 0..BATCH {
            answer(Lookup::Hit(black_box(record)), false, read_context, &mut self.output);
        }
        self.take_output()
    }

    /// A request that stores the key of this number.
    pub fn set(number: usize) -> Vec<u8> {
        Self::keyed(
            "set",
            number,
            &format!(" 0 0 {VALUE_BYTES}\r\n{}\r\n", "v".repeat(VALUE_BYTES)),
        )
    }

    /// `verb`, the key of this number, and what follows it.
    pub fn keyed(verb: &str, number: usize, rest: &str) -> Vec<u8> {
        [verb.as_bytes(), b" ", &key(number as u64), rest.as_bytes()].concat()
    }

    /// [`BATCH`] requests for different keys in one buffer.
    pub fn batch(request: impl Fn(usize) -> Vec<u8>) -> Vec<u8> {
        (0..BATCH).flat_map(|step| request(Self::scattered(step))).collect()
    }

    /// One `get` of `keys` different keys.
    pub fn multiget(keys: usize) -> Vec<u8> {
        let keys =
            (0..keys).map(|step| [b" ".as_slice(), &key(Self::scattered(step) as u64)].concat());
        [b"get".to_vec(), keys.flatten().collect(), b"\r\n".to_vec()].concat()
    }

    fn scattered(step: usize) -> usize {
        step * 61 % Self::KEYS
    }
}

impl Default for LoneSession {
    fn default() -> LoneSession {
        LoneSession::new()
    }
}
