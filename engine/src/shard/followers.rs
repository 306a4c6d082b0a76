//! What the followers of a log need, and so what becomes of a record that leaves the index without
//! a successor.

use crate::limits::{LOG_HOLD_PERCENT, LOG_TRIMMED_PERCENT, LOG_VALUES_PERCENT};
use crate::version::Version;

/// The argument of [`Shard::set_followers`](crate::Shard::set_followers). The default is a shard
/// without followers.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct FollowerNeeds {
    /// See [`Shard::set_followed`](crate::Shard::set_followed).
    pub followed: Option<Version>,
    /// See [`Shard::trim_log`](crate::Shard::trim_log).
    pub trimmed: Version,
    /// See [`Shard::abridge_log`](crate::Shard::abridge_log).
    pub abridges_after: Option<Version>,
    /// What the shard collects for [`Shard::read_usage`](crate::Shard::read_usage).
    pub role: GroupRole,
}

/// The part of a shard in a group that evicts as one.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum GroupRole {
    /// It collects nothing.
    #[default]
    Alone,
    /// It collects evictions and reads. It also leaves 1/64 of its memory free, because a replica
    /// needs more room for the same records.
    Primary,
    /// It collects reads.
    Replica,
}

/// What the log does with a dead record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Fate {
    Keep,
    Tombstone,
    Drop,
}

impl FollowerNeeds {
    /// The fate of a record that followers below `needed` lack. With it, the log would hold
    /// `held_bytes` of the shard's `share`.
    #[inline]
    pub(super) fn fate(
        &self,
        needed: Version,
        is_abridgeable: bool,
        (held_bytes, share): (u64, u64),
    ) -> Fate {
        let exceeds = |percent| held_bytes > share * percent / 100;
        let percent_max =
            if needed <= self.trimmed { LOG_TRIMMED_PERCENT } else { LOG_HOLD_PERCENT };
        if is_abridgeable
            && self.abridges_after.is_some_and(|after| needed > after)
            && exceeds(LOG_VALUES_PERCENT)
        {
            Fate::Tombstone
        } else if self.have_read(needed) || exceeds(percent_max) {
            Fate::Drop
        } else {
            Fate::Keep
        }
    }

    #[inline]
    pub(super) fn have_read(&self, version: Version) -> bool {
        self.followed.is_none_or(|followed| version <= followed)
    }
}

#[cfg(test)]
mod tests {
    use super::Fate::{Drop, Keep, Tombstone};
    use super::*;

    #[test]
    fn each_limit_applies_to_its_versions() {
        let mut followers = FollowerNeeds::default();
        assert_eq!(followers.fate(Version(31), true, (0, 100)), Drop);
        (followers.followed, followers.trimmed) = (Some(Version(10)), Version(20));
        followers.abridges_after = Some(Version(30));
        for (needed, is_abridgeable, expected) in [
            (10, true, [Drop, Drop, Drop, Drop, Drop]),
            (20, true, [Keep, Drop, Drop, Drop, Drop]),
            (30, true, [Keep, Keep, Keep, Keep, Drop]),
            (31, false, [Keep, Keep, Keep, Keep, Drop]),
            (31, true, [Keep, Keep, Tombstone, Tombstone, Tombstone]),
        ] {
            let fate = |held| followers.fate(Version(needed), is_abridgeable, (held, 100));
            assert_eq!([1, 2, 3, 10, 11].map(fate), expected, "{needed}");
        }
    }
}
