//! Tests of multi-primary replication. Even if batches are lost, repeated or delayed, all nodes
//! converge on the same records, and deleted keys stay deleted.

use std::collections::HashMap;

use ringcache_engine::{
    Arithmetic, Cut, Delete, EngineOptions, Expiry, LogCursor, LogStep, Now, Op, RecordContent,
    Seconds, SlotCursor, SlotDigests, Status, Store, StoreMode, Version,
};

use crate::harness::{Model, Node, Random, START, WriteMix, seeds, wire_bytes};

/// A link from one shard of a node to another node.
struct Link {
    from: usize,
    shard: usize,
    to: usize,
    cursor: LogCursor,
    acknowledged: LogCursor,
}

struct World {
    nodes: Vec<Node>,
    models: Vec<Model>,
    links: Vec<Link>,
    /// Milliseconds that each node's clock is ahead.
    ahead: Vec<u64>,
    millis: u64,
    /// By key: the highest version of a value, and the positions before and after the last delete.
    values: HashMap<Vec<u8>, Version>,
    deletes: HashMap<Vec<u8>, (Version, Version)>,
}

impl World {
    fn new(random: &mut Random) -> Self {
        let count = 2 + random.below(2) as usize;
        let options = |number: usize, random: &mut Random| EngineOptions {
            memory_bytes: 48 << 20,
            shards: 1 + random.below(3) as u16,
            slab_bytes: Some(16 << 10),
            node: 1 + number as u8,
            log_changes: true,
            ..EngineOptions::default()
        };
        let mut nodes: Vec<Node> =
            (0..count).map(|number| Node::open(&options(number, random))).collect();
        nodes
            .iter_mut()
            .flat_map(|node| &mut node.shards)
            .for_each(|shard| shard.set_exchanged(Some(Version::ZERO)));
        let mut links = Vec::new();
        for (from, node) in nodes.iter_mut().enumerate() {
            for (number, shard) in node.shards.iter_mut().enumerate() {
                for to in (0..count).filter(|to| *to != from) {
                    let mut cursor = LogCursor::new(Version::ZERO).of_origins(2 << from);
                    cursor.begin(shard);
                    links.push(Link {
                        from,
                        shard: number,
                        to,
                        acknowledged: cursor.clone(),
                        cursor,
                    });
                }
            }
        }
        Self {
            models: nodes.iter().map(|_| Model::default()).collect(),
            nodes,
            links,
            ahead: vec![0; count],
            millis: START,
            values: HashMap::new(),
            deletes: HashMap::new(),
        }
    }

    /// Writes to a random node and records the version.
    fn write(&mut self, random: &mut Random, mix: WriteMix) {
        let at = random.below(self.nodes.len() as u64) as usize;
        let node = &mut self.nodes[at];
        let key = format!("key:{}", random.below(mix.keys)).into_bytes();
        let shard =
            usize::from(ringcache_engine::KeyHash::of(&key).shard(node.shards.len() as u16).0);
        let before = node.shards[shard].position();
        let is_delete = random.one_in(4);
        self.models[at].write_key(node, random, &key, mix.longest, is_delete);
        let after = node.shards[shard].position();
        if is_delete {
            let (from, to) = self.deletes.entry(key).or_insert((Version::ZERO, Version::ZERO));
            (*from, *to) = ((*from).max(before), (*to).max(after));
        } else {
            let version = self.values.entry(key).or_insert(Version::ZERO);
            *version = (*version).max(after);
        }
    }

    fn advance(&mut self, random: &mut Random) {
        self.millis += random.below(400);
        for (node, ahead) in self.nodes.iter_mut().zip(&mut self.ahead) {
            if random.one_in(10) {
                *ahead = random.below(3_000);
            }
            node.now = Now::from_unix_millis(self.millis + *ahead);
            node.maintain();
        }
    }

    /// One step of a link, whose output may be lost or sent again. Returns true if the link has
    /// caught up.
    fn step(&mut self, at: usize, bytes: usize, is_lost: bool, is_repeated: bool) -> bool {
        let link = &mut self.links[at];
        let source = &mut self.nodes[link.from];
        let mut out = Vec::new();
        let step = link.cursor.read(&mut source.shards[link.shard], source.now, bytes, &mut out);
        let is_end = matches!(step, LogStep::CaughtUp(_));
        if let LogStep::Large(large) = step {
            out.extend(wire_bytes(&large));
        }
        if !is_lost {
            self.nodes[link.to].install(&out, None);
        }
        if is_lost || is_repeated {
            link.cursor = link.acknowledged.clone();
        } else {
            link.acknowledged = link.cursor.clone();
        }
        let (from, shard) = (link.from, link.shard);
        let same = self.links.iter().filter(|link| (link.from, link.shard) == (from, shard));
        let followed = same.map(|link| link.acknowledged.followed()).min();
        self.nodes[from].shards[shard].set_followed(followed);
        is_end
    }

    fn digests(&self, at: usize) -> SlotDigests {
        let (node, mut all) = (&self.nodes[at], SlotDigests::default());
        for shard in &node.shards {
            let mut cursor = SlotCursor::all();
            while !shard.digest_step(&mut cursor, &mut all, &Cut::never(), node.now) {}
        }
        all
    }

    /// Lets all links catch up.
    fn heal(&mut self) {
        let now = Now::from_unix_millis(self.millis + 3_000);
        self.nodes.iter_mut().for_each(|node| node.now = now);
        for at in 0..self.links.len() {
            while !self.step(at, 100_000, false, false) {}
        }
        self.nodes.iter_mut().for_each(Node::maintain);
    }
}

#[test]
fn nodes_that_accept_writes_converge() {
    for seed in seeds(10) {
        let mut random = Random(seed);
        let mut world = World::new(&mut random);
        let mix = WriteMix { keys: 400, longest: 20_000, flushes: 0 };
        let mut disconnected = usize::MAX;
        for round in 0..4_000u64 {
            for _ in 0..random.below(6) {
                world.write(&mut random, mix);
            }
            if random.one_in(8) {
                world.advance(&mut random);
            }
            if random.one_in(500) {
                world.nodes[0].flush(None);
            }
            if random.one_in(400) {
                disconnected = random.below(4) as usize;
            }
            let at = random.below(world.links.len() as u64) as usize;
            let is_partitioned =
                world.links[at].to == disconnected || world.links[at].from == disconnected;
            if !is_partitioned {
                let bytes = 1 + random.below(30_000) as usize;
                world.step(at, bytes, random.one_in(5), random.one_in(5));
            }
            if round % 1_000 == 999 {
                world.heal();
                check(&world, &format!("seed {seed}, round {round}"));
            }
        }
    }
}

fn check(world: &World, case: &str) {
    let first = world.digests(0);
    for at in 1..world.nodes.len() {
        let differing = first.differing(&world.digests(at));
        let keys = world.values.keys();
        let visible = |key: &Vec<u8>| {
            let (one, other) = (world.nodes[0].get(key), world.nodes[at].get(key));
            (one != other).then(|| (String::from_utf8_lossy(key).into_owned(), one, other))
        };
        let different: Vec<_> = keys.filter_map(visible).take(3).collect();
        assert!(differing.is_empty(), "{case}: node {at} differs from the first in {different:?}");
    }
    for (key, (after, _)) in &world.deletes {
        let is_last = world.values.get(key).is_none_or(|value| value < after);
        let visible = world.nodes[0].get(key);
        assert!(
            !is_last || visible.is_none(),
            "{case}: {} was restored",
            String::from_utf8_lossy(key)
        );
    }
}

/// Goal: an absent peer costs the other nodes little memory. Method: a node whose peer has never
/// connected keeps nearly as many records as one without peers.
#[test]
fn an_absent_peer_costs_little_memory() {
    let kept = |exchanged| {
        let options =
            EngineOptions { memory_bytes: 8 << 20, log_changes: true, ..EngineOptions::default() };
        let mut node = Node::open(&options);
        node.shards[0].set_exchanged(exchanged);
        for key in 0..300_000u32 {
            node.apply(&key.to_le_bytes(), Op::Store(Store::set(&[7; 100], 0, Expiry::NEVER)));
        }
        (0..300_000u32).filter(|key| node.get(&key.to_le_bytes()).is_some()).count()
    };
    let (alone, waiting) = (kept(None), kept(Some(Version::ZERO)));
    assert!(alone > 30_000 && waiting * 100 > alone * 80, "{waiting} records instead of {alone}");
}

/// Opens a node. It has peers if `exchanged` is set.
fn open(number: u8, exchanged: Option<Version>) -> Node {
    let options = EngineOptions {
        memory_bytes: 8 << 20,
        node: number,
        log_changes: true,
        ..EngineOptions::default()
    };
    let mut node = Node::open(&options);
    node.shards[0].set_exchanged(exchanged);
    node
}

/// Reads the log until the cursor has caught up.
fn read_log(node: &mut Node, cursor: &mut LogCursor) -> Vec<u8> {
    let mut out = Vec::new();
    while !matches!(
        cursor.read(&mut node.shards[0], node.now, 1 << 20, &mut out),
        LogStep::CaughtUp(_)
    ) {}
    out
}

/// A node without the record doesn't know whether the peers' record has the requested CAS.
#[test]
fn a_failed_conditional_delete_is_not_logged() {
    let mut node = open(1, Some(Version::ZERO));
    let delete = |compare| Op::Delete(Delete { compare, ..Delete::default() });
    assert_eq!(node.apply(b"k", delete(Some(7))).status, Status::NotFound);
    assert!(read_log(&mut node, &mut LogCursor::new(Version::ZERO)).is_empty());
    assert_eq!(node.apply(b"k", delete(None)).status, Status::NotFound);
    assert!(
        !read_log(&mut node, &mut LogCursor::new(Version::ZERO)).is_empty(),
        "an unconditional delete is logged"
    );
}

/// A follower may still have an evicted value, and must not serve it after a change has missed it.
#[test]
fn a_change_that_misses_an_evicted_key_is_logged() {
    let store =
        |mode, compare| Op::Store(Store { mode, compare, ..Store::set(b"1", 0, Expiry::NEVER) });
    let (compare, explicit_cas, create, expiry) = (None, None, None, None);
    let changes = [
        store(StoreMode::Replace, None),
        store(StoreMode::Append, None),
        store(StoreMode::Prepend, None),
        store(StoreMode::Set, Some(7)),
        Op::Arithmetic(Arithmetic {
            delta: 1,
            decrement: false,
            compare,
            explicit_cas,
            create,
            expiry,
        }),
        Op::Touch { expiry: Expiry::PAST, fetches: false },
        Op::Delete(Delete { compare: Some(7), ..Delete::default() }),
    ];
    let (mut node, mut cursor) = (open(0, None), LogCursor::new(Version::ZERO));
    for (key, change) in (0..).zip(changes) {
        assert!(!node.apply(&[key], change).status.is_change());
    }
    assert!(read_log(&mut node, &mut cursor).is_empty(), "nothing was evicted yet");
    for key in 0..20_000u32 {
        node.apply(&key.to_le_bytes(), Op::Store(Store::set(&[0; 900], 0, Expiry::NEVER)));
    }
    let mut cursor = LogCursor::new(node.shards[0].position());
    for (key, change) in (0..).zip(changes) {
        assert!(!node.apply(&[key], change).status.is_change());
        let logged = read_log(&mut node, &mut cursor);
        assert_eq!(RecordContent::read(&logged).unwrap().1, RecordContent::Discarded, "{change:?}");
        node.apply(&[key], change);
        assert!(read_log(&mut node, &mut cursor).is_empty(), "once is enough");
    }
}

#[test]
fn a_miss_is_logged_although_the_eviction_has_left_a_tombstone() {
    let mut node = open(1, Some(Version::ZERO));
    for key in 0..10_000u32 {
        node.apply(&key.to_le_bytes(), Op::Store(Store::set(&[0; 900], 0, Expiry::NEVER)));
    }
    let mut cursor = LogCursor::new(node.shards[0].position());
    let touch = Op::Touch { expiry: Expiry::PAST, fetches: false };
    assert_eq!(node.apply(&0u32.to_le_bytes(), touch).status, Status::NotFound);
    let logged = read_log(&mut node, &mut cursor);
    assert_eq!(RecordContent::read(&logged).unwrap().1, RecordContent::Discarded);
}

#[test]
fn a_full_peer_without_evictions_touches_its_records() {
    let (memory_bytes, usual) = (8 << 20, EngineOptions::default());
    let options = EngineOptions { memory_bytes, evictions: false, log_changes: true, ..usual };
    let mut node = Node::open(&options);
    node.shards[0].set_exchanged(Some(Version::ZERO));
    let set = Op::Store(Store::set(&[0; 500], 0, Expiry::NEVER));
    let is_stored = |key: &u32| node.apply(&key.to_le_bytes(), set).status == Status::Stored;
    for key in 0..(0..).take_while(is_stored).count() as u32 {
        let touch = Op::Touch { expiry: Expiry::at(Seconds(2_000_000_000)), fetches: false };
        let mut attempts = (0..1000).map(|_| {
            node.maintain();
            node.apply(&key.to_le_bytes(), touch).status
        });
        assert_eq!(attempts.find(|it| *it != Status::TryAgain), Some(Status::Touched), "{key}");
    }
}

/// A database that follows the log must be able to tell a failed set from a delete.
#[test]
fn a_set_without_memory_is_logged_as_discarded() {
    let mut node = Node::open(&EngineOptions {
        memory_bytes: 8 << 20,
        evictions: false,
        log_changes: true,
        ..EngineOptions::default()
    });
    let value = vec![0; 1_000_000];
    let set = |bytes| Op::Store(Store::set(&value[..bytes], 0, Expiry::NEVER));
    node.apply(b"k", set(1));
    assert!((0..20).any(|key| node.apply(&[key], set(value.len())).status == Status::NoMemory));
    let mut cursor = LogCursor::new(Version::ZERO);
    read_log(&mut node, &mut cursor);
    for (op, status, content) in [
        (set(value.len()), Status::NoMemory, RecordContent::Discarded),
        (Op::Delete(Delete::default()), Status::NotFound, RecordContent::Deleted),
        (set(value.len()), Status::NoMemory, RecordContent::Deleted),
    ] {
        assert_eq!(node.apply(b"k", op).status, status);
        let logged = read_log(&mut node, &mut cursor);
        assert_eq!(RecordContent::read(&logged).unwrap().1, content);
    }
}

/// If the log dropped these changes, followers would need repeated full copies.
#[test]
fn a_full_node_without_evictions_logs_deletes_and_touches() {
    let mut node = Node::open(&EngineOptions {
        memory_bytes: 8 << 20,
        evictions: false,
        log_changes: true,
        ..EngineOptions::default()
    });
    let mut follower =
        Node::open(&EngineOptions { memory_bytes: 64 << 20, ..EngineOptions::default() });
    let set = Op::Store(Store::set(&[0; 200], 0, Expiry::NEVER));
    let is_stored = |key: &u32| node.apply(&key.to_le_bytes(), set).status == Status::Stored;
    let stored = (0..).take_while(is_stored).count() as u32;
    let mut cursor = LogCursor::new(Version::ZERO);
    follower.install(&read_log(&mut node, &mut cursor), None);
    for round in 0..200 {
        let position = node.shards[0].position();
        node.shards[0].set_followed(Some(position));
        let expiry = Expiry::at(Seconds(2_000_000_000 + round));
        node.apply(&round.to_le_bytes(), Op::Delete(Delete::default()));
        for key in 1_000..2_000u32 {
            node.apply(&key.to_le_bytes(), Op::Touch { expiry, fetches: false });
        }
        for key in 0..100 {
            node.apply(&(stored + 100 * round + key).to_le_bytes(), set);
        }
        assert!(node.shards[0].forgotten() <= position, "round {round}");
        follower.install(&read_log(&mut node, &mut cursor), None);
        assert!(follower.get(&round.to_le_bytes()).is_none());
        assert_eq!(follower.get(&1_999u32.to_le_bytes()).map(|it| it.expiry), Some(expiry));
    }
}

/// Otherwise two nodes would return the same touch to each other endlessly.
#[test]
fn a_touch_in_place_is_not_returned_to_its_sender() {
    let mut source = open(1, None);
    source.apply(b"k", Op::Store(Store::set(b"v", 0, Expiry::NEVER)));
    let mut node = open(2, Some(Version::ZERO));
    let mut source_log = LogCursor::new(Version::ZERO);
    node.install(&read_log(&mut source, &mut source_log), None);
    let mut node_log = LogCursor::new(Version::ZERO).of_origins(1 << 2);
    read_log(&mut node, &mut node_log);
    source.apply(b"k", Op::Touch { expiry: Expiry::at(Seconds(2_000_000_000)), fetches: false });
    let touch = read_log(&mut source, &mut source_log);
    assert!(!touch.is_empty());
    (0..2).for_each(|_| node.install(&touch, None));
    assert_ne!(node.get(b"k").map(|visible| visible.expiry), Some(Expiry::NEVER));
    assert!(read_log(&mut node, &mut node_log).is_empty());
}
