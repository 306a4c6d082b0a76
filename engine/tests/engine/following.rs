//! Model-based tests of replication through the log: links lose and repeat batches, sources evict,
//! clean and expire records meanwhile, replicas have replicas, and full copies replace earlier
//! records.

use ringcache_engine::{
    Authority, CopyMark, Delete, EngineOptions, Expiry, KeyHash, LogCursor, LogStep, Now, Op,
    Seconds, Shard, SourceShard, Status, Store, SweepCursor, Version, Write,
};

use crate::harness::{Model, Node, Random, WriteMix, seeds, wire_bytes};

/// A link from one shard: a cursor, and the last acknowledged state of it, from which the link
/// resumes after a loss.
struct Link {
    cursor: LogCursor,
    acknowledged: LogCursor,
}

impl Link {
    fn new(source: &mut Node, at: usize, position: Version) -> Self {
        let mut cursor = LogCursor::new(position);
        cursor.begin_confirming(&mut source.shards[at]);
        Self { acknowledged: cursor.clone(), cursor }
    }
}

/// A replica of another node, with one link per shard.
struct Follower {
    links: Vec<Link>,
    mark: CopyMark,
    /// Whether a full copy is in progress.
    copying: bool,
    /// Number of full copies so far.
    copies: u32,
    /// Whether tombstones may replace the values that the source evicts.
    is_abridged: bool,
}

impl Follower {
    fn new(source: &mut Node, target: &mut Node) -> Self {
        let mut follower = Self {
            links: Vec::new(),
            mark: CopyMark::FIRST,
            copying: false,
            copies: 0,
            is_abridged: false,
        };
        follower.begin_copy(source, target);
        follower
    }

    fn begin_copy(&mut self, source: &mut Node, target: &mut Node) {
        self.links =
            (0..source.shards.len()).map(|at| Link::new(source, at, Version::ZERO)).collect();
        self.mark = self.mark.next();
        self.copying = true;
        self.copies += 1;
        let flushed = source.shards[0].flushed();
        let authority = Authority { number: u64::from(self.copies), flushed, lost: 0 };
        let keys = source.shards.iter().map(Shard::keys).sum::<u64>() / target.shards.len() as u64;
        for shard in &mut target.shards {
            shard.begin_copy(self.mark, authority);
            shard.prepare_copy(SourceShard::WHOLE, self.mark, keys);
        }
    }

    /// One step of a random link. Its output may be lost or sent again.
    fn step(&mut self, source: &mut Node, target: &mut Node, random: &mut Random, bytes: usize) {
        let at = random.below(self.links.len() as u64) as usize;
        if self.links[at].cursor.has_lost(&source.shards[at]) {
            return self.begin_copy(source, target);
        }
        let is_lost = random.one_in(6);
        let out = self.read_turn(source, at, bytes);
        if !is_lost {
            target.install(&out, self.copying.then_some(self.mark));
        }
        let link = &mut self.links[at];
        if is_lost || random.one_in(6) {
            link.cursor = link.acknowledged.clone();
        } else {
            link.acknowledged = link.cursor.clone();
        }
        link.acknowledged.confirm(&mut source.shards[at]);
        let (followed, position) = (link.acknowledged.followed(), link.acknowledged.position());
        assert!(
            position == Version::ZERO || followed <= position,
            "a broken link resumes at its position"
        );
        source.shards[at].set_followed(Some(followed));
        source.shards[at].abridge_log(self.is_abridged.then_some(followed));
        self.end_copy(target);
    }

    /// Reads about `bytes`, as a link does in a turn. Each large record ends a step of the cursor,
    /// but not the turn.
    fn read_turn(&mut self, source: &mut Node, at: usize, bytes: usize) -> Vec<u8> {
        let (mut out, mut is_end) = (Vec::new(), false);
        while out.len() < bytes && !is_end {
            let (is_last, some) = self.read(source, at, bytes - out.len());
            out.extend(some);
            is_end = is_last;
        }
        out
    }

    fn read(&mut self, source: &mut Node, at: usize, bytes: usize) -> (bool, Vec<u8>) {
        let mut out = Vec::new();
        let step = self.links[at].cursor.read(&mut source.shards[at], source.now, bytes, &mut out);
        match step {
            LogStep::Full => (false, out),
            LogStep::CaughtUp(_) => (true, out),
            LogStep::Large(large) => {
                out.extend(wire_bytes(&large));
                (false, out)
            }
        }
    }

    /// Ends a full copy once every link has reached a position.
    fn end_copy(&mut self, target: &mut Node) {
        let has_position = |link: &Link| link.acknowledged.position() > Version::ZERO;
        if !self.copying || !self.links.iter().all(has_position) {
            return;
        }
        for shard in &mut target.shards {
            let mut cursor = SweepCursor::default();
            while !shard.sweep_unmarked(&mut cursor, self.mark, SourceShard::WHOLE) {}
        }
        self.copying = false;
    }

    /// Breaks all links and resumes them at the follower's positions.
    fn reconnect(&mut self, source: &mut Node) {
        if self.copying {
            return;
        }
        for (at, link) in self.links.iter_mut().enumerate() {
            *link = Link::new(source, at, link.acknowledged.position());
        }
    }

    /// Reads until every link has caught up.
    fn catch_up(&mut self, source: &mut Node, target: &mut Node) {
        let mut at = 0;
        while at < self.links.len() {
            if self.links[at].cursor.has_lost(&source.shards[at]) {
                self.begin_copy(source, target);
                at = 0;
            }
            let (is_end, out) = self.read(source, at, 100_000);
            target.install(&out, self.copying.then_some(self.mark));
            self.links[at].acknowledged = self.links[at].cursor.clone();
            at += usize::from(is_end);
        }
        self.end_copy(target);
        assert!(!self.copying, "a copy ends when all links have caught up");
    }
}

fn small(shards: u16) -> EngineOptions {
    EngineOptions {
        memory_bytes: 3 << 20,
        shards,
        slab_bytes: Some(4096),
        node: 1,
        log_changes: true,
        ..EngineOptions::default()
    }
}

fn large(shards: u16, node: u8) -> EngineOptions {
    EngineOptions {
        memory_bytes: 64 << 20,
        shards,
        slab_bytes: Some(8192),
        node,
        log_changes: true,
        ..EngineOptions::default()
    }
}

#[derive(Clone, Copy)]
struct Pace {
    /// Writes between two steps of a link.
    writes: u64,
    /// Maximum number of bytes per step.
    bytes: u64,
    /// The links pause once in `pause.0` steps on average, for `pause.1` writes.
    pause: (u64, u64),
    /// The links break once in this many steps on average.
    breaks: u64,
    /// The longest value in bytes.
    longest: u64,
    is_abridged: bool,
}

const KEEPING_UP: Pace = Pace {
    writes: 8,
    bytes: 40_000,
    pause: (u64::MAX, 0),
    breaks: 200,
    longest: 12_000,
    is_abridged: false,
};

struct Run {
    copies: u32,
    evictions: u64,
    /// Whether the source and the follower know of values that tombstones have replaced.
    is_abridged: [bool; 2],
}

/// Goal: whatever happens between two steps, a follower that has caught up has the records of its
/// source, and none that was overwritten, deleted, flushed or has expired. Method: the source's
/// memory is far too small for its keys, and the follower's is large enough for all.
fn run(seed: u64, pace: Pace, steps: u64) -> Run {
    let mut random = Random(seed);
    let (here, there) = (1 + random.below(3) as u16, 1 + random.below(3) as u16);
    let (mut source, mut target) = (Node::open(&small(here)), Node::open(&large(there, 2)));
    let mix = WriteMix { keys: 20_000, longest: pace.longest, flushes: 20_000 };
    let mut model = Model::default();
    (0..30_000).for_each(|_| model.write(&mut source, &mut random, mix));
    let mut follower = Follower::new(&mut source, &mut target);
    follower.is_abridged = pace.is_abridged;
    for step in 0..steps {
        let is_pause = random.one_in(pace.pause.0);
        let writes = if is_pause { pace.pause.1 } else { random.below(2 * pace.writes) };
        for _ in 0..writes {
            model.write(&mut source, &mut random, mix);
        }
        if random.one_in(4) {
            model.advance(&mut source, random.below(1500));
            target.now = source.now;
            target.maintain();
        }
        let bytes = 1 + random.below(pace.bytes) as usize;
        follower.step(&mut source, &mut target, &mut random, bytes);
        if random.one_in(pace.breaks) {
            follower.reconnect(&mut source);
        }
        if step % (steps / 4) == steps / 8 {
            follower.catch_up(&mut source, &mut target);
            model.compare(&source, &target, &format!("seed {seed}, step {step}"));
        }
    }
    follower.catch_up(&mut source, &mut target);
    model.compare(&source, &target, &format!("seed {seed}, end"));
    let is_abridged =
        [&source, &target].map(|node| node.shards.iter().any(|it| it.abridged() > Version::ZERO));
    Run { copies: follower.copies, evictions: source.evictions(), is_abridged }
}

#[test]
fn a_follower_that_keeps_up_is_equal_after_one_copy() {
    let mut evictions = 0;
    for seed in seeds(8) {
        let run = run(seed, KEEPING_UP, 3_000);
        evictions += run.evictions;
        assert_eq!(run.copies, 1, "seed {seed}: the log must keep unread changes");
    }
    assert!(evictions > 1_000, "the memory was too large to test eviction");
}

#[test]
fn a_lagging_follower_is_equal_after_more_copies() {
    let pace = Pace { writes: 40, bytes: 12_000, pause: (60, 4_000), breaks: 20, ..KEEPING_UP };
    let mut copies = 0;
    for seed in seeds(12) {
        let run = run(seed, pace, 1_000);
        copies += run.copies - 1;
    }
    assert!(copies > 12, "the log has lost a change only {copies} times");
}

#[test]
fn a_follower_of_an_abridged_log_is_equal_after_fewer_copies() {
    let [whole, abridged] = [false, true].map(|is_abridged| {
        let pace =
            Pace { bytes: 400_000, pause: (60, 900), longest: 120_000, is_abridged, ..KEEPING_UP };
        let runs: Vec<_> = seeds(4).map(|seed| run(seed, pace, 1_000)).collect();
        assert!(runs.iter().all(|run| run.is_abridged == [is_abridged; 2]));
        runs.iter().map(|run| run.copies - 1).sum::<u32>()
    });
    assert!(abridged * 2 < whole, "{abridged} copies, and {whole} with all values");
}

/// Goal: copies of a nearly full cache end on links that carry three times its writes, although the
/// cleaner moves more than that. Method: a second follower starts late, and must get the records
/// that were marked as sent to the first.
#[test]
fn a_slow_copy_of_a_nearly_full_cache_ends() {
    let mut random = Random(1);
    let mut source = Node::open(&small(1));
    let mut targets = [2, 3].map(|node| Node::open(&large(1, node)));
    let mut overwrite = |source: &mut Node| {
        let (key, value) = (random.below(11_500).to_le_bytes(), [random.below(256) as u8; 200]);
        source.apply(&key, Op::Store(Store::set(&value, 0, Expiry::NEVER)));
        source.maintain();
    };
    (0..60_000).for_each(|_| overwrite(&mut source));
    let (mut followers, mut steps) = (Vec::<Follower>::new(), 0);
    while followers.len() < 2 || followers.iter().any(|follower| follower.copying) {
        if steps == 0 || steps == 500 {
            followers.push(Follower::new(&mut source, &mut targets[followers.len()]));
        }
        (0..4).for_each(|_| overwrite(&mut source));
        for (follower, target) in followers.iter_mut().zip(&mut targets) {
            follower.step(&mut source, target, &mut Random(steps), 4_000);
        }
        steps += 1;
        assert!(steps < 5_000, "the links have carried the cache four times");
    }
    for (follower, target) in followers.iter_mut().zip(&mut targets) {
        follower.catch_up(&mut source, target);
        for key in (0..11_500u64).map(u64::to_le_bytes).filter(|key| source.get(key).is_some()) {
            assert_eq!(target.get(&key), source.get(&key));
        }
    }
}

/// Goal: after a full copy, a node has exactly the records of its source, even if it had newer
/// versions and other keys before. Method: the target accepts writes before each copy, and its
/// clock is ahead.
#[test]
fn a_full_copy_replaces_local_writes() {
    for seed in seeds(6) {
        let mut random = Random(seed);
        let (mut source, mut target) = (Node::open(&large(2, 1)), Node::open(&large(3, 2)));
        let mix = WriteMix { keys: 800, longest: 9_000, flushes: 3_000 };
        let (mut model, mut own) = (Model::default(), Model::default());
        (0..2_000).for_each(|_| model.write(&mut source, &mut random, mix));
        let mut follower = Follower::new(&mut source, &mut target);
        for round in 0..12 {
            target.now = Now::from_unix_millis(source.now.unix_millis + 4_000);
            for _ in 0..400 {
                let key = format!("key:{}", random.below(1_200)).into_bytes();
                let is_delete = random.one_in(5);
                own.write_key(&mut target, &mut random, &key, 9_000, is_delete);
            }
            target.now = source.now;
            follower.begin_copy(&mut source, &mut target);
            for _ in 0..random.below(400) {
                model.write(&mut source, &mut random, mix);
                follower.step(&mut source, &mut target, &mut random, 4_000);
            }
            follower.catch_up(&mut source, &mut target);
            model.compare(&source, &target, &format!("seed {seed}, round {round}"));
            let is_own =
                |key: &&Vec<u8>| !model.keys.contains_key(*key) && target.get(key).is_some();
            assert_eq!(
                own.keys.keys().find(is_own),
                None,
                "seed {seed}: a key that the source lacks"
            );
            model.advance(&mut source, 500);
            target.now = source.now;
        }
    }
}

/// Goal: a replica of a replica is equal too, even if full copies replace the records of the node
/// between them.
#[test]
fn a_follower_of_a_follower_is_equal() {
    for seed in seeds(6) {
        let mut random = Random(seed);
        let mut source = Node::open(&small(2));
        let (mut between, mut last) = (Node::open(&large(3, 2)), Node::open(&large(1, 3)));
        let mix = WriteMix { keys: 4_000, longest: 9_000, flushes: 8_000 };
        let mut model = Model::default();
        (0..4_000).for_each(|_| model.write(&mut source, &mut random, mix));
        let mut first = Follower::new(&mut source, &mut between);
        let mut second = Follower::new(&mut between, &mut last);
        for round in 0..2_000 {
            (0..random.below(12)).for_each(|_| model.write(&mut source, &mut random, mix));
            if random.one_in(4) {
                model.advance(&mut source, random.below(800));
                (between.now, last.now) = (source.now, source.now);
                between.maintain();
                last.maintain();
            }
            if random.one_in(500) {
                first.begin_copy(&mut source, &mut between);
            }
            first.step(&mut source, &mut between, &mut random, 30_000);
            second.step(&mut between, &mut last, &mut random, 30_000);
            if round % 500 == 499 {
                first.catch_up(&mut source, &mut between);
                second.catch_up(&mut between, &mut last);
                model.compare(
                    &source,
                    &between,
                    &format!("seed {seed}, round {round}, middle node"),
                );
                model.compare(&source, &last, &format!("seed {seed}, round {round}, last node"));
            }
        }
    }
}

/// If a touch arrives after the follower has removed the expired record, the record is sent again.
#[test]
fn a_late_touch_restores_an_expired_record() {
    let (mut source, mut target) = (Node::open(&large(1, 1)), Node::open(&large(2, 2)));
    let end = |seconds| Expiry::at(Seconds(start_seconds() + seconds));
    source.apply(b"session", Op::Store(Store::set(b"state", 0, end(2))));
    let mut follower = Follower::new(&mut source, &mut target);
    follower.catch_up(&mut source, &mut target);
    source.apply(b"session", Op::Touch { expiry: end(900), fetches: false });
    for node in [&mut target, &mut source] {
        node.now = Now::from_unix_millis(node.now.unix_millis + 5_000);
        (0..100).for_each(|_| node.maintain());
    }
    assert!(target.get(b"session").is_none(), "the record has expired on the follower");
    follower.catch_up(&mut source, &mut target);
    assert_eq!(target.get(b"session"), source.get(b"session"));
    assert!(source.get(b"session").is_some());
}

/// A cursor returns flushes that another shard has executed. Its positions must not be below them.
#[test]
fn positions_are_above_the_flushes_sent_with_them() {
    let mut source = Node::open(&large(2, 1));
    let flush = Write { hash: KeyHash::of(b""), key: b"", op: Op::Flush { at: None } };
    source.shards[0].apply(&flush, source.now);
    let mut cursor = LogCursor::new(Version::ZERO);
    let LogStep::CaughtUp(position) =
        cursor.read(&mut source.shards[1], source.now, 1_000, &mut Vec::new())
    else {
        panic!("the log is empty")
    };
    assert!(position >= source.shards[0].flushed(), "{position:?}");
}

/// Goal: without evictions, whatever a primary has stored fits into a replica with the same limit.
#[test]
fn a_full_replica_without_evictions_keeps_every_record() {
    for seed in seeds(8) {
        let mut random = Random(seed);
        let longest = [1_500, 300, 9_000, 200_000][seed as usize % 4];
        let memory_bytes = if seed % 8 == 4 { 128 << 20 } else { 16 << 20 };
        let mut open = |node| {
            let shards = 1 + random.below(4) as u16;
            let options = EngineOptions { memory_bytes, evictions: false, ..large(shards, node) };
            Node::open(&EngineOptions { slab_bytes: None, ..options })
        };
        let (mut source, mut target) = (open(1), open(2));
        let (value, mut keys, mut next) = (vec![7; longest as usize], Vec::new(), 0u32);
        let mut follower = Follower::new(&mut source, &mut target);
        for round in 0..4 {
            let mut refused = 0;
            while refused < 50 {
                let value = &value[..random.below(longest) as usize];
                next += 1;
                let set = Op::Store(Store::set(value, 0, Expiry::NEVER));
                match source.apply(&next.to_le_bytes(), set).status {
                    Status::Stored => keys.push(next),
                    status => {
                        refused += u32::from(status == Status::NoMemory);
                        source.maintain();
                    }
                }
            }
            follower.catch_up(&mut source, &mut target);
            let lacking = keys.iter().filter(|key| target.get(&key.to_le_bytes()).is_none());
            assert_eq!(lacking.count(), 0, "seed {seed}, round {round}, {} keys", keys.len());
            let share = [5, 60, 2][round % 3];
            for _ in 0..keys.len() / share {
                let at = if share == 60 { 0 } else { random.below(keys.len() as u64) as usize };
                let key = if at == 0 { keys.pop() } else { Some(keys.swap_remove(at)) };
                source.apply(&key.expect("a key").to_le_bytes(), Op::Delete(Delete::default()));
            }
        }
    }
}

fn start_seconds() -> u32 {
    (crate::harness::START / 1000) as u32
}
