//! The test oracle. After a failover and at the end of a run, it checks that acknowledged writes
//! still exist and deleted keys have not returned. At the end, replicas must also equal their
//! primary.

use std::collections::HashMap;

use ringcache_engine::{Now, Version};

use crate::node::{Node, VisibleRecord};

/// The acknowledged operations on a key.
#[derive(Clone, Debug, Default)]
pub struct Guarantees {
    /// Acknowledged stores without expiry.
    stored: Vec<Version>,
    /// Acknowledged deletes and flushes.
    deleted: Vec<Version>,
    /// The last write that may leave the key without a value, acknowledged or not.
    last_removal: Version,
}

impl Guarantees {
    fn forget_above(&mut self, bound: Version) {
        self.stored.retain(|version| *version <= bound);
        self.deleted.retain(|version| *version <= bound);
    }
}

fn last(versions: &[Version]) -> Version {
    versions.iter().copied().max().unwrap_or_default()
}

/// Tracks the writes that clients can rely on, and checks nodes against them.
#[derive(Default)]
pub struct Oracle {
    guarantees: HashMap<Vec<u8>, Guarantees>,
    /// Deletes by the current primary.
    deletes: HashMap<Vec<u8>, Version>,
    /// Whether nodes may evict records in this seed.
    pub evicts: bool,
    /// The largest error of a clock in seconds.
    pub skew_seconds: u32,
}

impl Oracle {
    pub fn new(evicts: bool) -> Self {
        Self { evicts, ..Self::default() }
    }

    /// Includes a key in the checks.
    pub fn track(&mut self, key: &[u8]) {
        self.guarantees.entry(key.to_vec()).or_default();
    }

    pub fn note_possible_removal(&mut self, key: &[u8], version: Version) {
        let guarantees = self.guarantees.entry(key.to_vec()).or_default();
        guarantees.last_removal = guarantees.last_removal.max(version);
    }

    pub fn note_delete(&mut self, key: &[u8], version: Version) {
        self.note_possible_removal(key, version);
        self.deletes.insert(key.to_vec(), version);
    }

    pub fn note_flush(&mut self, version: Version) {
        let keys: Vec<Vec<u8>> = self.guarantees.keys().cloned().collect();
        keys.iter().for_each(|key| self.note_delete(key, version));
    }

    pub fn acknowledge_store(&mut self, key: &[u8], version: Version) {
        self.guarantees.entry(key.to_vec()).or_default().stored.push(version);
    }

    pub fn acknowledge_delete(&mut self, key: &[u8], version: Version) {
        self.guarantees.entry(key.to_vec()).or_default().deleted.push(version);
    }

    pub fn acknowledge_flush(&mut self, version: Version) {
        self.guarantees.values_mut().for_each(|guarantees| guarantees.deleted.push(version));
    }

    /// Drops all guarantees. Needed when a replica loses its memory, and with it the writes that it
    /// had acknowledged.
    pub fn forget_guarantees(&mut self) {
        self.guarantees.values_mut().for_each(|guarantees| guarantees.forget_above(Version::ZERO));
    }

    /// Drops all guarantees, because the primary has restarted without records. Returns the
    /// previous guarantees.
    pub fn reset(&mut self) -> HashMap<Vec<u8>, Guarantees> {
        let before = self.guarantees.clone();
        self.forget_guarantees();
        before
    }

    /// Restores the guarantees in `before`, and drops all later ones.
    pub fn restore(&mut self, before: &HashMap<Vec<u8>, Guarantees>) {
        for (key, guarantees) in &mut self.guarantees {
            *guarantees = before.get(key).cloned().unwrap_or_default();
        }
    }

    /// Drops the guarantees above `bound(key)`, the promoted node's acknowledged position in the
    /// key's shard.
    pub fn forget_beyond(&mut self, bound: impl Fn(&[u8]) -> Version) {
        self.guarantees
            .iter_mut()
            .for_each(|(key, guarantees)| guarantees.forget_above(bound(key)));
    }

    pub fn forget_deletes(&mut self) {
        self.deletes.clear();
    }

    /// Checks that all guaranteed writes exist.
    pub fn check_guarantees(&self, node: &Node, now: Now, when: &str) {
        for (key, guarantees) in &self.guarantees {
            let name = String::from_utf8_lossy(key);
            let (stored, deleted) = (last(&guarantees.stored), last(&guarantees.deleted));
            match node.get(key, now) {
                Some(visible) => assert!(
                    visible.version >= stored && visible.version > deleted,
                    "{when}: {name} shows {visible:?}, guaranteed {guarantees:?}"
                ),
                None => assert!(
                    self.evicts || stored <= guarantees.last_removal.max(deleted),
                    "{when}: {name} is lost, guaranteed {guarantees:?}"
                ),
            }
        }
    }

    /// Checks that a replica has the same records as the primary, except for evicted and expired
    /// ones.
    pub fn compare(&self, primary: &Node, replica: &Node, now: Now) {
        for key in self.guarantees.keys() {
            let (on_primary, on_replica) = (primary.get(key, now), replica.get(key, now));
            let is_explained = match (&on_primary, &on_replica) {
                (Some(on_primary), Some(on_replica)) => on_primary == on_replica,
                (None, None) => true,
                (Some(record), None) => self.evicts || self.may_have_expired(record, now),
                (None, Some(record)) => {
                    let deleted = self.deletes.get(key).copied().unwrap_or_default();
                    (self.evicts && record.version > deleted) || self.may_have_expired(record, now)
                }
            };
            let name = String::from_utf8_lossy(key);
            let index = replica.config.index;
            assert!(
                is_explained,
                "{name}: the primary shows {on_primary:?}, node {index} {on_replica:?}"
            );
        }
        let flushed = |node: &Node| node.workers[0].shard.flushed();
        assert_eq!(flushed(primary), flushed(replica), "both have executed the same flushes");
        if !self.evicts && self.skew_seconds == 0 {
            assert_eq!(primary.digests(now), replica.digests(now), "all live records");
        }
    }

    /// Whether the record has expired, or may have expired according to a skewed clock.
    pub fn may_have_expired(&self, visible: &VisibleRecord, now: Now) -> bool {
        visible.expiry.is_past(now.plus(self.skew_seconds))
    }
}
