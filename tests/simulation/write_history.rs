//! The successive values of each key on the current primary. If a replica reports a position, each
//! of its keys must have the primary's value at that position, or a later one.

use std::collections::HashMap;

use ringcache_engine::{KeyHash, Now, Version};

use crate::node::{Node, Shown};
use crate::oracle::Judge;

/// A key after a write.
struct Entry {
    /// The position of the shard's log after the write.
    version: Version,
    /// Whether this is a flush. Flushes are only in the log of the first shard.
    is_flush: bool,
    /// What clients saw after the write.
    shown: Option<Shown>,
}

#[derive(Default)]
pub struct Ledger {
    entries: HashMap<Vec<u8>, Vec<Entry>>,
    /// By replica: the last flush that it has executed.
    flushed: HashMap<usize, Version>,
}

impl Ledger {
    /// Starts again, because another node is the primary, or the primary has lost its memory.
    pub fn begin_anew(&mut self) {
        self.entries.clear();
        self.flushed.clear();
    }

    /// Forgets the flushes of a replica that has lost its memory.
    pub fn forget(&mut self, replica: usize) {
        self.flushed.remove(&replica);
    }

    pub fn enter(&mut self, key: &[u8], version: Version, shown: Option<Shown>) {
        let entry = Entry { version, is_flush: false, shown };
        self.entries.entry(key.to_vec()).or_default().push(entry);
    }

    pub fn enter_flush(&mut self, version: Version) {
        let entry = || Entry { version, is_flush: true, shown: None };
        self.entries.values_mut().for_each(|entries| entries.push(entry()));
    }

    /// Checks that a replica never reverts a flush, even if its links are cut.
    pub fn check_flushed(&mut self, primary: &Node, replica: &Node) {
        let flushed = |node: &Node| node.workers[0].shard.flushed();
        let before = self.flushed.entry(replica.plan.place).or_default();
        let (place, now) = (replica.plan.place, flushed(replica));
        assert!(now >= *before, "node {place} had flushed up to {before:?}, and now up to {now:?}");
        *before = now.min(flushed(primary));
    }

    /// Checks that a replica has everything up to its reported positions, except for evicted and
    /// expired records. `now` is the replica's time.
    pub fn check(&self, primary: &Node, replica: &Node, judge: &Judge, now: Now) {
        let shards = primary.plan.shards;
        let positions = primary.followed_by(replica);
        for (key, entries) in &self.entries {
            let position = positions[usize::from(KeyHash::of(key).shard(shards).0)];
            let has_come = |entry: &Entry| {
                entry.version <= position && (!entry.is_flush || entry.version <= positions[0])
            };
            let Some(last) = entries.iter().rposition(has_come) else { continue };
            let shown = replica.show(key, now);
            let is_explained = entries[last..].iter().any(|entry| match (&entry.shown, &shown) {
                (Some(then), None) => judge.evicts || judge.is_ending(then, now),
                (then, shown) => then == shown,
            });
            let (name, place) = (String::from_utf8_lossy(key), replica.plan.place);
            assert!(
                is_explained,
                "node {place} reports the position {position:?}, but has {shown:?} for {name}: the primary \
                 had {:?} at {:?}",
                entries[last].shown, entries[last].version
            );
        }
    }
}
