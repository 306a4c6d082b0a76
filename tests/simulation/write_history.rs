//! The successive values of each key on the current primary. If a replica reports a position, each
//! of its keys must have the primary's value at that position, or a later one.

use std::collections::HashMap;

use ringcache_engine::{KeyHash, Now, Version};

use crate::node::{Node, VisibleRecord};
use crate::oracle::Oracle;

/// The state of a key after a write.
struct Entry {
    /// The position of the shard's log after the write.
    version: Version,
    /// Whether this is a flush. Flushes are only in the log of the first shard.
    is_flush: bool,
    /// The record after the write; `None` for a miss.
    visible: Option<VisibleRecord>,
}

/// All writes of the current primary, by key.
#[derive(Default)]
pub struct WriteHistory {
    entries: HashMap<Vec<u8>, Vec<Entry>>,
    /// By replica: the last flush that it has executed.
    flushed: HashMap<usize, Version>,
}

impl WriteHistory {
    /// Clears the history. Needed when the primary changes or loses its memory.
    pub fn reset(&mut self) {
        self.entries.clear();
        self.flushed.clear();
    }

    /// Forgets the flushes of a replica that has lost its memory.
    pub fn forget(&mut self, replica: usize) {
        self.flushed.remove(&replica);
    }

    pub fn record_write(&mut self, key: &[u8], version: Version, visible: Option<VisibleRecord>) {
        let entry = Entry { version, is_flush: false, visible };
        self.entries.entry(key.to_vec()).or_default().push(entry);
    }

    pub fn record_flush(&mut self, version: Version) {
        let entry = || Entry { version, is_flush: true, visible: None };
        self.entries.values_mut().for_each(|entries| entries.push(entry()));
    }

    /// Checks that a replica never reverts a flush, even if its links are cut.
    pub fn check_flushed(&mut self, primary: &Node, replica: &Node) {
        let flushed = |node: &Node| node.workers[0].shard.flushed();
        let before = self.flushed.entry(replica.config.index).or_default();
        let (index, now) = (replica.config.index, flushed(replica));
        assert!(now >= *before, "node {index} had flushed up to {before:?}, and now up to {now:?}");
        *before = now.min(flushed(primary));
    }

    /// Checks that a replica has everything up to its reported positions, except for evicted and
    /// expired records. `now` is the replica's time.
    pub fn check(&self, primary: &Node, replica: &Node, oracle: &Oracle, now: Now) {
        let shards = primary.config.shards;
        let positions = primary.followed_by(replica);
        for (key, entries) in &self.entries {
            let position = positions[usize::from(KeyHash::of(key).shard(shards).0)];
            let is_applied = |entry: &Entry| {
                entry.version <= position && (!entry.is_flush || entry.version <= positions[0])
            };
            let Some(last) = entries.iter().rposition(is_applied) else { continue };
            let visible = replica.get(key, now);
            let is_explained =
                entries[last..].iter().any(|entry| match (&entry.visible, &visible) {
                    (Some(written), None) => oracle.evicts || oracle.may_have_expired(written, now),
                    (written, visible) => written == visible,
                });
            let (name, index) = (String::from_utf8_lossy(key), replica.config.index);
            assert!(
                is_explained,
                "node {index} reports the position {position:?}, but has {visible:?} for {name}: \
                 the primary had {:?} at {:?}",
                entries[last].visible, entries[last].version
            );
        }
    }
}
