//! The conditions at the end of a run: acknowledged writes are still there, deleted keys do not
//! return, and copies are equal.

use std::collections::HashMap;

use ringcache_engine::{Now, Version};

use crate::node::{Node, Shown};

/// The acknowledged operations on a key.
#[derive(Clone, Debug, Default)]
pub struct Promises {
    /// Acknowledged stores without expiry.
    stored: Vec<Version>,
    /// Acknowledged deletes and flushes.
    deleted: Vec<Version>,
    /// The last write that may leave the key without a value, acknowledged or not.
    gone: Version,
}

impl Promises {
    fn forget_above(&mut self, bound: Version) {
        self.stored.retain(|version| *version <= bound);
        self.deleted.retain(|version| *version <= bound);
    }
}

fn last(versions: &[Version]) -> Version {
    versions.iter().copied().max().unwrap_or_default()
}

#[derive(Default)]
pub struct Judge {
    promises: HashMap<Vec<u8>, Promises>,
    /// Deletes by the current primary.
    deletes: HashMap<Vec<u8>, Version>,
    /// Whether nodes may evict records in this seed.
    pub evicts: bool,
    /// The largest error of a clock in seconds.
    pub skew_seconds: u32,
}

impl Judge {
    pub fn new(evicts: bool) -> Self {
        Self { evicts, ..Self::default() }
    }

    pub fn know(&mut self, key: &[u8]) {
        self.promises.entry(key.to_vec()).or_default();
    }

    pub fn may_be_gone(&mut self, key: &[u8], version: Version) {
        let promises = self.promises.entry(key.to_vec()).or_default();
        promises.gone = promises.gone.max(version);
    }

    pub fn note_delete(&mut self, key: &[u8], version: Version) {
        self.may_be_gone(key, version);
        self.deletes.insert(key.to_vec(), version);
    }

    pub fn note_flush(&mut self, version: Version) {
        let keys: Vec<Vec<u8>> = self.promises.keys().cloned().collect();
        keys.iter().for_each(|key| self.note_delete(key, version));
    }

    pub fn acknowledge_store(&mut self, key: &[u8], version: Version) {
        self.promises.entry(key.to_vec()).or_default().stored.push(version);
    }

    pub fn acknowledge_delete(&mut self, key: &[u8], version: Version) {
        self.promises.entry(key.to_vec()).or_default().deleted.push(version);
    }

    pub fn acknowledge_flush(&mut self, version: Version) {
        self.promises.values_mut().for_each(|promises| promises.deleted.push(version));
    }

    /// Drops all guarantees. A node that had acknowledged writes for others has lost its memory, so
    /// more may be lost than the mode permits.
    pub fn forget_promises(&mut self) {
        self.promises.values_mut().for_each(|promises| promises.forget_above(Version::ZERO));
    }

    /// Drops all guarantees, because the primary has restarted without records. Returns the
    /// previous guarantees.
    pub fn begin_anew(&mut self) -> HashMap<Vec<u8>, Promises> {
        let before = self.promises.clone();
        self.forget_promises();
        before
    }

    /// Restores the guarantees in `before`, and drops all later ones.
    pub fn return_to(&mut self, before: &HashMap<Vec<u8>, Promises>) {
        for (key, promises) in &mut self.promises {
            *promises = before.get(key).cloned().unwrap_or_default();
        }
    }

    /// Drops all guarantees beyond `bound`, up to which the promoted node was known to have a key's
    /// shard.
    pub fn forget_beyond(&mut self, bound: impl Fn(&[u8]) -> Version) {
        self.promises.iter_mut().for_each(|(key, promises)| promises.forget_above(bound(key)));
    }

    pub fn forget_deletes(&mut self) {
        self.deletes.clear();
    }

    /// Checks that all guaranteed writes exist.
    pub fn check_promises(&self, node: &Node, now: Now, when: &str) {
        for (key, promises) in &self.promises {
            let name = String::from_utf8_lossy(key);
            let (stored, deleted) = (last(&promises.stored), last(&promises.deleted));
            match node.show(key, now) {
                Some(shown) => assert!(
                    shown.version >= stored && shown.version > deleted,
                    "{when}: {name} shows {shown:?}, promised {promises:?}"
                ),
                None => assert!(
                    self.evicts || stored <= promises.gone.max(deleted),
                    "{when}: {name} is lost, promised {promises:?}"
                ),
            }
        }
    }

    /// Checks that a replica has the same records as the primary, except for evicted and expired
    /// ones.
    pub fn compare(&self, primary: &Node, replica: &Node, now: Now) {
        for key in self.promises.keys() {
            let (here, there) = (primary.show(key, now), replica.show(key, now));
            let is_explained = match (&here, &there) {
                (Some(here), Some(there)) => here == there,
                (None, None) => true,
                (Some(alone), None) => self.evicts || self.is_ending(alone, now),
                (None, Some(alone)) => {
                    let deleted = self.deletes.get(key).copied().unwrap_or_default();
                    (self.evicts && alone.version > deleted) || self.is_ending(alone, now)
                }
            };
            let name = String::from_utf8_lossy(key);
            let place = replica.plan.place;
            assert!(is_explained, "{name}: the primary shows {here:?}, node {place} {there:?}");
        }
        let flushed = |node: &Node| node.workers[0].shard.flushed();
        assert_eq!(flushed(primary), flushed(replica), "both have executed the same flushes");
        if !self.evicts && self.skew_seconds == 0 {
            assert_eq!(primary.digests(now), replica.digests(now), "all live records");
        }
    }

    /// Whether the record has expired, or may have expired by a wrong clock.
    pub fn is_ending(&self, shown: &Shown, now: Now) -> bool {
        shown.expiry.is_past(now.plus(self.skew_seconds))
    }
}
