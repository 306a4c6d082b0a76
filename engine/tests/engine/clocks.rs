//! Tests with clocks that are wrong, differ between nodes, or are corrected: nothing is lost, and
//! no record expires early or late.

use ringcache_engine::{
    Authority, BackupTimes, ClockGap, CopyMark, Delete, EngineOptions, Expiry, InstallMode,
    LogCursor, LogStep, Now, Op, Seconds, Store, Version, records_to_unix_time,
};

use crate::harness::{Node, Random, seeds};

const DAY_MILLIS: i64 = 86_400_000;
/// The steady clock and the wall clock at the start of each test, in milliseconds.
const STEADY: u64 = 200_000_000_000;
const WALL: u64 = 1_800_000_000_000;

/// A node whose clocks are ahead of the true time by `steady` and `wall` milliseconds.
struct SkewedNode {
    node: Node,
    steady: i64,
    wall: i64,
}

impl SkewedNode {
    fn open(shards: u16, number: u8, steady: i64, wall: i64) -> Self {
        let options =
            EngineOptions { shards, node: number, log_changes: true, ..EngineOptions::default() };
        let mut skewed = Self { node: Node::open(&options), steady, wall };
        skewed.advance(0);
        skewed
    }

    /// Sets the true time to `millis` after the start.
    fn advance(&mut self, millis: u64) {
        let at = |start: u64, ahead| (start + millis).saturating_add_signed(ahead);
        self.node.now = Now::of_clocks(at(STEADY, self.steady), at(WALL, self.wall));
        self.node.maintain();
    }

    fn set(&mut self, key: &str, seconds: u32) {
        let expiry = if seconds == 0 { Expiry::NEVER } else { self.after(seconds) };
        self.node.apply(key.as_bytes(), Op::Store(Store::set(key.as_bytes(), 0, expiry)));
    }

    fn after(&self, seconds: u32) -> Expiry {
        Expiry::at(Seconds(self.node.now.seconds.0 + seconds))
    }

    fn has(&self, key: &str) -> bool {
        self.node.get(key.as_bytes()).is_some()
    }

    /// Installs the records that `source` has logged since the last call.
    fn follow(&mut self, source: &mut SkewedNode, cursors: &mut [LogCursor]) {
        let there = source.node.now;
        let gap = ClockGap::between(there.seconds, there.wall, self.node.now);
        for (shard, cursor) in source.node.shards.iter_mut().zip(cursors) {
            loop {
                let mut records = Vec::new();
                let step = cursor.read(shard, there, 1 << 20, &mut records);
                self.install(&records, |shard, bytes, now| {
                    shard.install_in_mode(bytes, InstallMode::of_link(None, gap), now)
                });
                if matches!(step, LogStep::CaughtUp(_)) {
                    break;
                }
            }
        }
    }

    fn install(
        &mut self,
        mut records: &[u8],
        install: impl Fn(
            &mut ringcache_engine::Shard,
            &[u8],
            Now,
        ) -> Result<
            (ringcache_engine::InstallOutcome, usize),
            ringcache_engine::RecordError,
        >,
    ) {
        while !records.is_empty() {
            let total = ringcache_engine::record_bytes(records).expect("a whole record");
            for shard in &mut self.node.shards {
                install(shard, records, self.node.now)
                    .expect("records from another node are valid");
            }
            records = &records[total..];
        }
    }
}

fn cursors(shards: u16) -> Vec<LogCursor> {
    (0..shards).map(|_| LogCursor::new(Version::ZERO)).collect()
}

#[test]
fn a_time_to_live_is_the_same_on_a_replica_with_other_clocks() {
    for seed in seeds(30) {
        let mut random = Random(seed);
        let mut step =
            || (random.below(5) as i64 - 2) * [3_600_000, 2 * DAY_MILLIS][random.below(2) as usize];
        let mut primary = SkewedNode::open(2, 1, step(), step());
        let mut replica = SkewedNode::open(3, 2, step(), step());
        let mut cursors = cursors(2);
        for key in 0..20 {
            primary.set(&format!("{key}"), 600);
            primary.set(&format!("long{key}"), 600);
            primary.node.apply(
                format!("long{key}").as_bytes(),
                Op::Touch { expiry: primary.after(5000), fetches: true },
            );
        }
        for (second, is_live) in [(1, true), (597, true), (603, false)] {
            // Only wall clocks can jump; steady clocks never do.
            (primary.wall, replica.wall) = (step(), step());
            primary.advance(second * 1000);
            replica.advance(second * 1000);
            replica.follow(&mut primary, &mut cursors);
            for key in 0..20 {
                let (key, long) = (format!("{key}"), format!("long{key}"));
                assert_eq!(
                    (primary.has(&key), replica.has(&key)),
                    (is_live, is_live),
                    "seed {seed}, {second} s"
                );
                assert!(primary.has(&long) && replica.has(&long), "seed {seed}, {second} s");
            }
        }
    }
}

#[test]
fn a_delayed_flush_reaches_replicas_and_hides_no_later_write() {
    for late in [0, 1500, -1500, 2 * DAY_MILLIS] {
        let mut primary = SkewedNode::open(2, 1, 0, 0);
        let mut replica = SkewedNode::open(3, 2, late, late);
        replica.node.shards.iter_mut().for_each(|shard| shard.set_replica(true));
        let mut cursors = cursors(2);
        (0..50).for_each(|key| primary.set(&format!("{key}"), 0));
        let at = Seconds(primary.node.now.seconds.0 + 10);
        let flush = Op::Flush { at: Some(at) };
        let hash = ringcache_engine::KeyHash(0);
        primary.node.shards[0]
            .apply(&ringcache_engine::Write { hash, key: b"", op: flush }, primary.node.now);
        primary.set("until then", 0);
        replica.follow(&mut primary, &mut cursors);
        assert!(replica.has("1") && replica.has("until then"));

        // First case: the primary executes the flush.
        primary.advance(10_000);
        primary.set("after", 0);
        assert!(!primary.has("1") && !primary.has("until then") && primary.has("after"));
        replica.advance(9_000);
        replica.follow(&mut primary, &mut cursors);
        replica.advance(20_000);
        assert!(!replica.has("1") && !replica.has("until then") && replica.has("after"), "{late}");

        // Second case: the primary fails before the next flush is due.
        primary.advance(20_000);
        primary.node.shards[1].apply(
            &ringcache_engine::Write {
                hash,
                key: b"",
                op: Op::Flush { at: Some(Seconds(at.0 + 20)) },
            },
            primary.node.now,
        );
        replica.follow(&mut primary, &mut cursors);
        replica.advance(25_000);
        assert!(replica.has("after"), "{late}");
        replica.node.shards.iter_mut().for_each(|shard| shard.set_replica(false));
        replica.advance(33_000);
        assert!(!replica.has("after"), "{late}");
        replica.set("new", 0);
        replica.advance(40_000);
        assert!(replica.has("new"), "{late}");
    }
}

/// Goal: a replica that is promoted does not execute a flush that its primary has executed
/// meanwhile, or that a client requested from a former primary.
#[test]
fn a_full_copy_cancels_an_earlier_delayed_flush() {
    for number in [1, 2] {
        let (mut primary, mut replica) =
            (SkewedNode::open(1, 1, 0, 0), SkewedNode::open(1, 2, 0, 0));
        replica.node.shards[0].set_replica(true);
        let authority = Authority { number: 1, flushed: Version::ZERO, lost: 0 };
        replica.node.shards[0].begin_copy(CopyMark::FIRST, authority);
        let op = Op::Flush { at: Some(Seconds(primary.node.now.seconds.0 + 10)) };
        let flush = ringcache_engine::Write { hash: ringcache_engine::KeyHash(0), key: b"", op };
        primary.node.shards[0].apply(&flush, primary.node.now);
        replica.follow(&mut primary, &mut cursors(1));

        primary.advance(11_000);
        let flushed = if number == 1 { primary.node.shards[0].flushed() } else { Version::ZERO };
        replica.node.shards[0]
            .begin_copy(CopyMark::FIRST.next(), Authority { number, flushed, lost: 0 });
        replica.set("kept", 0);
        replica.node.shards[0].set_replica(false);
        replica.advance(20_000);
        assert!(replica.has("kept"), "authority {number}");
    }
}

#[test]
fn client_changes_win_over_a_backup() {
    for (then, since) in [(0, 0), (2 * DAY_MILLIS, 0), (0, 2 * DAY_MILLIS)] {
        let mut node = SkewedNode::open(2, 1, 0, then);
        ["touched", "deleted", "written", "same"].iter().for_each(|key| node.set(key, 100));
        let taken = node.node.now;
        let mut backup = Vec::new();
        for shard in &mut node.node.shards {
            LogCursor::new(Version::ZERO).read(shard, taken, 1 << 20, &mut backup);
        }
        records_to_unix_time(&mut backup, None, taken);
        let restore = |node: &mut SkewedNode| {
            node.install(&backup, |shard, bytes, now| {
                let times = BackupTimes { taken: taken.wall, flush: None };
                shard.restore(bytes, times, now)
            });
        };
        node.wall = since;
        node.advance(10_000);
        let expiry = node.after(5000);
        node.node.apply(b"touched", Op::Touch { expiry, fetches: false });
        node.node.apply(b"deleted", Op::Delete(Delete::default()));
        node.set("written", 1000);
        restore(&mut node);
        let left = |node: &SkewedNode, key: &str| {
            node.node.get(key.as_bytes()).map(|visible| {
                visible.expiry.left(node.node.now).expect("the record has a time to live")
            })
        };
        assert_eq!(left(&node, "touched"), Some(5000));
        assert_eq!(left(&node, "deleted"), None);
        assert_eq!(left(&node, "written"), Some(1000));
        assert_eq!(left(&node, "same"), Some(90));

        // An empty node to which clients write before the backup is restored.
        let mut other = SkewedNode::open(3, 2, 5 * DAY_MILLIS, since);
        other.advance(10_000);
        other.set("written", 1000);
        restore(&mut other);
        assert_eq!(left(&other, "written"), Some(1000));
        let expected = if then > since {
            100
        } else if then < since {
            0
        } else {
            90
        };
        assert_eq!(left(&other, "same").unwrap_or(0), expected);
    }
}
