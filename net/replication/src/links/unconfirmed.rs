//! Remembers the writes of a shard that no replica has confirmed, for a [rewind](crate::rewind).
//!
//! The client of a failed `set`, `replace` or `delete` expects the former value to be gone, so the
//! key is evicted. Any other failed write is undone, and a counter keeps its acknowledged value.

use std::collections::{BTreeSet, VecDeque};

use ringcache_engine::{KeyHash, Op, Status, Store, StoreMode, Version};

use crate::limits::UNCONFIRMED_WRITES_MAX;

/// The writes whose replies wait, or were in doubt.
#[derive(Default)]
pub struct UnconfirmedWrites {
    /// Oldest first. The flag says whether the write is an invalidation.
    writes: VecDeque<(Version, KeyHash, bool)>,
    /// No client relies on a later change. `None`: that is unknown.
    confirmed: Option<Version>,
}

impl UnconfirmedWrites {
    /// Adds a write that has raised the shard's clock to at most `version`.
    pub fn add(&mut self, version: Version, hash: KeyHash, op: &Op<'_>) {
        if self.writes.len() >= UNCONFIRMED_WRITES_MAX {
            self.confirm(self.writes[0].0);
        }
        self.writes.push_back((version, hash, is_invalidation(op)));
    }

    /// Whether replicas have confirmed all writes.
    #[inline]
    pub fn is_empty(&self) -> bool {
        self.writes.is_empty()
    }

    /// Notes that clients may rely on all changes up to `version`.
    pub(super) fn confirm(&mut self, version: Version) {
        while self.writes.front().is_some_and(|(oldest, ..)| *oldest <= version) {
            self.writes.pop_front();
        }
        self.confirmed = self.confirmed.max(Some(version));
    }

    /// Notes that writes are answered without replicas.
    pub(super) fn forget(&mut self) {
        self.writes.clear();
        self.confirmed = None;
    }

    /// The hashes of the keys whose changes after `position` may be undone.
    pub fn undoable(&self, position: Version) -> BTreeSet<u64> {
        if self.confirmed.is_none_or(|confirmed| confirmed > position) {
            return BTreeSet::new();
        }
        let hashes = |of_invalidations: bool| {
            let later = self.writes.iter().filter(|(version, ..)| *version > position);
            BTreeSet::from_iter(later.filter(|it| it.2 == of_invalidations).map(|it| it.1.0))
        };
        &hashes(false) - &hashes(true)
    }
}

/// Whether a write has found that the value it should remove is already gone. An unconfirmed write
/// may have removed that value, so the reply must wait for the replicas too.
#[inline]
pub fn finds_value_gone(op: &Op<'_>, status: Status) -> bool {
    match (op, status) {
        // An eviction has spared a newer value.
        (Op::Delete(delete), Status::Exists) => delete.is_discard,
        (_, Status::NotFound | Status::NotStored) => is_invalidation(op),
        _ => false,
    }
}

fn is_invalidation(op: &Op<'_>) -> bool {
    use StoreMode::{Replace, Set};

    matches!(op, Op::Delete(_) | Op::Store(Store { mode: Set | Replace, compare: None, .. }))
}

#[cfg(test)]
mod tests {
    use ringcache_engine::{Delete, Expiry};

    use super::*;

    #[test]
    fn only_keys_without_an_invalidation_are_undone() {
        let touch = Op::Touch { expiry: Expiry::NEVER, fetches: false };
        let delete = Op::Delete(Delete::default());
        let mut writes = UnconfirmedWrites::default();
        let all = [(1, delete), (1, touch), (2, delete), (2, touch), (3, touch)];
        (1..).zip(all).for_each(|(at, (key, op))| writes.add(Version(at), KeyHash(key), &op));
        assert_eq!(writes.undoable(Version(1)), [].into(), "earlier replies are unknown");
        writes.confirm(Version(1));
        assert_eq!(writes.undoable(Version(1)), [1, 3].into());
        assert_eq!(writes.undoable(Version(3)), [2, 3].into());
        assert_eq!(writes.undoable(Version(0)), [].into(), "an acknowledged write is missing");
        (6..6 + UNCONFIRMED_WRITES_MAX as u64)
            .for_each(|at| writes.add(Version(at), KeyHash(9), &touch));
        assert_eq!(writes.undoable(Version(1)), [].into(), "it has forgotten a delete");
    }
}
