//! The copies of a cache that has long been full: replicas, and restored nodes.

use ringcache_engine::{
    EngineOptions, FollowerNeeds, GroupRole, HashSeed, KeyHasher, LogCursor, LogStep, SlotCursor,
    UsageCursor, UsageNotes, Version,
};

use crate::harness::{Node, Random, wire_bytes};
use crate::horizon::{Application, MEMORY};

/// A primary and a replica with one shard each.
struct Group {
    primary: Application,
    replica: Application,
    cursor: LogCursor,
    hasher: KeyHasher,
    reported: UsageCursor,
    random: Random,
    /// The bytes that the link has carried: of records, and of notes.
    sent: [u64; 2],
}

impl Group {
    fn new() -> Self {
        let (primary, replica) = (Application::new(1), Application::new(1));
        let cursor = LogCursor::new(Version::ZERO).without_evicted_values();
        let (hasher, reported) = (KeyHasher::new(HashSeed::own()), UsageCursor::default());
        Self { primary, replica, cursor, hasher, reported, random: Random(1), sent: [0; 2] }
    }

    /// Sends the notes and one batch. Returns whether the replica has caught up.
    fn step(&mut self) -> bool {
        let (primary, replica) = (&mut self.primary.node, &mut self.replica.node);
        let (shard, now, mut followers) =
            (&mut primary.shards[0], primary.now, FollowerNeeds::default());
        self.cursor.begin_confirming(shard);
        assert!(!self.cursor.has_lost(shard), "the copy would start again");
        followers.role = GroupRole::Replica;
        replica.shards[0].set_followers(followers);
        (followers.role, followers.followed) = (GroupRole::Primary, Some(self.cursor.followed()));
        shard.set_followers(followers);
        let (mut notes, mut records) = (UsageNotes::default(), Vec::new());
        while self.cursor.read_usage(shard, &self.hasher, &mut notes) {}
        replica.shards[0].apply_usage(&notes, now, |_, _| ());
        let step = self.cursor.read(shard, now, 16 * 1024, &mut records);
        if let LogStep::Large(large) = &step {
            records.extend(wire_bytes(large));
        }
        replica.install(&records, None);
        replica.maintain();
        self.cursor.confirm(shard);
        self.sent[0] += records.len() as u64;
        self.sent[1] += (8 * notes.evicted.len() + 9 * notes.read.len()) as u64;
        let (mut notes, all) = (UsageNotes::default(), (&self.hasher, Version(u64::MAX)));
        replica.shards[0].read_usage(&mut self.reported, all, &mut notes);
        notes.read.iter().for_each(|note| primary.reader.count_replica_read(*note, now));
        matches!(step, LogStep::CaughtUp(_))
    }

    fn serve(&mut self, bytes: u64, sizes: &[u64]) {
        let end = self.primary.written + bytes;
        while self.primary.written < end {
            self.primary.request(&mut self.random, sizes);
        }
    }

    fn serve_in_sync(&mut self, bytes: u64, sizes: &[u64]) {
        let end = self.primary.written + bytes;
        while self.primary.written < end {
            self.serve(16 * 1024, sizes);
            while !self.step() {}
        }
    }

    /// The primary's keys, and those of them that the replica lacks.
    fn compare(&self) -> (usize, usize) {
        let (mut all, mut lacking) = (0, 0);
        for key in self.primary.used.keys().map(|key| key.to_le_bytes()) {
            let [own, copy] = [&self.primary, &self.replica].map(|it| it.node.get(&key));
            assert!(copy.is_none() || copy == own, "only the replica has this value of {key:?}");
            (all, lacking) = (all + usize::from(own.is_some()), lacking + usize::from(own != copy));
        }
        (all, lacking)
    }
}

#[test]
fn an_equal_replica_holds_exactly_the_records_of_its_primary() {
    for sizes in [&[200][..], &[4000], &[200, 1000, 2500], &[100_000]] {
        let mut group = Group::new();
        group.serve_in_sync(10 * MEMORY, sizes);
        assert_eq!(group.compare().1, 0, "{sizes:?}");
        assert!(group.sent[1] * 10 < group.sent[0], "{sizes:?}: {:?}", group.sent);
    }
}

#[test]
fn reads_on_either_node_count_on_the_other() {
    for is_read_on_replica in [false, true] {
        let mut group = Group::new();
        group.serve_in_sync(2 * MEMORY, &[1000]);
        (0..300).for_each(|key| group.primary.set(key, 1000));
        for _ in 0..60 {
            group.serve_in_sync(MEMORY / 20, &[1000]);
            let read = if is_read_on_replica { &mut group.replica } else { &mut group.primary };
            assert!((0..300).all(|key| read.get(key)), "on the replica: {is_read_on_replica}");
        }
        group.replica.flood(2 * MEMORY, 1000);
        assert!(
            (0..300).all(|key| group.replica.get(key)),
            "the promoted replica has evicted them"
        );
    }
}

#[test]
fn a_copy_ends_with_writes_at_90_percent_of_the_link() {
    for sizes in [&[300][..], &[1000, 20_000]] {
        let mut group = Group::new();
        group.replica.node = Node::open(&EngineOptions::default());
        group.serve(4 * MEMORY, sizes);
        let began = group.primary.written;
        while !group.step() {
            let due = began + (group.sent[0] + group.sent[1]) * 9 / 10;
            group.serve(due.saturating_sub(group.primary.written), sizes);
            assert!(group.sent[0] < 11 * MEMORY, "{sizes:?}: the copy does not end");
        }
        assert_eq!(group.compare().1, 0, "{sizes:?}");
    }
}

#[test]
fn a_replica_that_has_evicted_a_new_value_gets_no_old_one() {
    let mut group = Group::new();
    group.serve_in_sync(2 * MEMORY, &[1000]);
    group.step();
    (0..10).for_each(|key| group.primary.set(key, 1000));
    while group.primary.node.get(&9_u64.to_le_bytes()).is_some() {
        group.primary.flood(10_000, 1000);
    }
    group.cursor = LogCursor::new(group.cursor.position()).without_evicted_values();
    group.cursor.limit_past(0);
    group.step();
    (0..10).for_each(|key| group.primary.set(key, 999));
    group.step();
    group.replica.node = Node::open(&EngineOptions::default());
    group.cursor.limit_past(usize::MAX);
    while !group.step() {}
    assert!((0..10).all(|key| !group.replica.get(key)));
}

/// A backup has the records in the order of the index, which says nothing about their age.
#[test]
fn a_restored_node_knows_which_records_are_recent() {
    let mut group = Group::new();
    group.serve(3 * MEMORY, &[1000]);
    let Group { primary, replica: mut restored, mut random, .. } = group;
    let (mut cursor, mut records) = (SlotCursor::all(), Vec::new());
    while !cursor.is_done() {
        cursor.read(&primary.node.shards[0], primary.node.now, usize::MAX, &mut records);
    }
    restored.node.install(&records, None);
    (restored.used, restored.unread, restored.written) =
        (primary.used, primary.unread, primary.written);
    (0..10_000).for_each(|_| _ = restored.request(&mut random, &[1000]));
    assert!(restored.node.evictions() > 3000);
    assert_eq!(restored.early, 0);
}
