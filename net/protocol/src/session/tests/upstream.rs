//! Sessions of a node with an upstream. Its clients must receive the same replies as if the node
//! already had all records.

use std::collections::{HashMap, HashSet};

use ringcache_engine::{Expiry, KeyHash, Op, ShardId, Status, Store, StoreMode, Write};

use super::{FRAGMENTS, Random, SHARDS, World};
use crate::fetch::{FetchRequest, Upstream};
use crate::limits::SESSION_READS_WAITING_MAX;
use crate::options::SessionOptions;

const KEYS: usize = 12;

/// An upstream that has some of the keys. It answers requests at random moments and in random
/// order.
#[derive(Default)]
pub struct TestUpstream {
    records: HashMap<Vec<u8>, Vec<u8>>,
    /// Requests in flight.
    #[expect(clippy::vec_box, reason = "messages are sent as boxes")]
    requests: Vec<Box<FetchRequest>>,
    /// Hashes of the keys that the client has written.
    written: HashSet<u64>,
    is_flushed: bool,
}

impl Upstream for TestUpstream {
    fn note_write(&mut self, hash: KeyHash, op: &Op<'_>) {
        match op {
            Op::Flush { .. } => self.is_flushed = true,
            _ => drop(self.written.insert(hash.0)),
        }
    }

    fn fetch(&mut self, request: Box<FetchRequest>) {
        self.requests.push(request);
    }
}

impl World {
    fn with_upstream(shards: u16) -> Self {
        let options = SessionOptions { has_upstream: true, ..SessionOptions::default() };
        let mut world = World::with_options(shards, options);
        (0..shards).for_each(|shard| world.set_fetchable(ShardId(shard), true));
        let records =
            upstream().map(|(key, value)| (key.into_bytes(), value.into_bytes())).collect();
        world.upstream = Some(TestUpstream { records, ..TestUpstream::default() });
        world
    }

    fn set_fetchable(&self, shard: ShardId, is_fetchable: bool) {
        self.node.shared.fetchable.as_ref().expect("there is an upstream").set(shard, is_fetchable);
    }

    /// Number of requests in flight to the upstream.
    pub fn fetches(&self) -> usize {
        self.upstream.as_ref().map_or(0, |upstream| upstream.requests.len())
    }

    /// Completes a random request, as the owner of the key's shard would.
    pub fn deliver_fetched(&mut self) {
        let upstream = self.upstream.as_mut().expect("there is an upstream");
        let mut request = upstream.requests.swap_remove(self.random.index(upstream.requests.len()));
        let shards = self.shards.len() as u16;
        let shard = &mut self.shards[usize::from(request.hash.shard(shards).0)];
        let mut apply =
            |op| shard.apply(&Write { hash: request.hash, key: &request.key, op }, self.now);
        let is_written = upstream.is_flushed || upstream.written.contains(&request.hash.0);
        if let Some(value) = upstream.records.get(&*request.key).filter(|_| !is_written) {
            apply(Op::Store(Store { mode: StoreMode::Add, ..Store::set(value, 7, Expiry::NEVER) }));
        }
        if let Some(expiry) = request.touch {
            request.outcome = apply(Op::Touch { expiry, fetches: false });
            if request.outcome.status == Status::Touched {
                upstream.note_write(request.hash, &Op::Touch { expiry, fetches: false });
            }
        }
        self.call(|session, context, output| session.handle_fetched(&request, context, output));
    }
}

/// The records of the upstream: every second key.
fn upstream() -> impl Iterator<Item = (String, String)> {
    (0..KEYS).step_by(2).map(|key| (format!("k{key}"), format!("value {key}")))
}

/// Returns a random read, or a write whose effect does not depend on whether the node already has
/// the record.
fn command(random: &mut Random, number: usize) -> String {
    let key = random.index(KEYS);
    let other = random.index(KEYS);
    match random.index(10) {
        0..=2 => format!("get k{key}\r\n"),
        3 => format!("get k{key} k{other} k{key}\r\n"),
        4 => format!("gat {} k{key} k{other}\r\n", 10 + random.index(90)),
        5 => format!("mg k{key} v f t k s Oop{number}\r\n"),
        6 => format!("mg k{key} T{} t v\r\n", 10 + random.index(90)),
        7 => format!("mg k{key} q v\r\nmn\r\n"),
        8 => format!("set k{key} 3 0 4\r\n{number:04}\r\n"),
        _ => format!("delete k{key} noreply\r\n"),
    }
}

/// Creates an empty node whose upstream has all records, and a node that has all records itself.
fn cold_and_full_nodes(shards: u16) -> (World, World) {
    let (cold, mut full) = (World::with_upstream(shards), World::new(shards));
    for (key, value) in upstream() {
        full.ask(format!("set {key} 7 0 {}\r\n{value}\r\n", value.len()));
    }
    (cold, full)
}

#[test]
fn replies_equal_those_of_a_node_with_all_records() {
    for shards in SHARDS {
        for fragment in FRAGMENTS {
            let mut random = Random(u64::from(shards) ^ fragment as u64);
            for round in 0..40 {
                let (mut cold, mut full) = cold_and_full_nodes(shards);
                let commands: String = (0..60).map(|number| command(&mut random, number)).collect();
                cold.send(commands.as_bytes(), fragment);
                cold.complete_all();
                full.send(commands.as_bytes(), usize::MAX);
                full.complete_all();
                let [shown, expected] =
                    [&cold, &full].map(|world| String::from_utf8_lossy(&world.received));
                assert_eq!(
                    shown, expected,
                    "{shards} shards, by {fragment}, round {round}: {commands}"
                );
            }
        }
    }
}

/// Goal: a key is fetched although the filter of the session's pending writes seems to contain it.
#[test]
fn pending_writes_of_other_keys_prevent_no_fetch() {
    let deletes: String = (0..200).map(|key| format!("delete other{key} noreply\r\n")).collect();
    for verb in ["get", "gat 50"] {
        let (mut world, mut expected) = (World::with_upstream(2), String::new());
        for number in 0..200 {
            let records = &mut world.upstream.as_mut().expect("there is an upstream").records;
            records.insert(format!("cold{number}").into_bytes(), b"x".to_vec());
            world.send_at_once(format!("{deletes}{verb} cold{number}\r\n").as_bytes());
            world.complete_all();
            expected += &format!("VALUE cold{number} 7 1\r\nx\r\nEND\r\n");
        }
        assert_eq!(String::from_utf8_lossy(&world.received), expected);
    }
}

#[test]
fn the_number_of_pending_fetches_is_limited() {
    let mut world = World::with_upstream(2);
    let keys: String =
        (0..3 * SESSION_READS_WAITING_MAX).map(|key| format!(" cold{key}")).collect();
    world.send_at_once(format!("get{keys} k0\r\n").as_bytes());
    assert_eq!(world.fetches(), SESSION_READS_WAITING_MAX);
    world.complete_all();
    assert_eq!(world.received, b"VALUE k0 7 7\r\nvalue 0\r\nEND\r\n");
}

#[test]
fn an_unavailable_upstream_is_not_used() {
    let mut world = World::with_upstream(1);
    world.set_fetchable(ShardId(0), false);
    assert_eq!(world.ask("get k0\r\ngat 5 k0\r\nmg k0 v\r\n"), b"END\r\nEND\r\nEN\r\n");
}
