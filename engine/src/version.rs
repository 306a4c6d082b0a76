//! Versions: a 64-bit hybrid logical clock that orders the writes to a key. Clients see the version
//! as the CAS unique.
//!
//! ```text
//!  63                      22 21            6 5        0
//! +--------------------------+---------------+----------+
//! | milliseconds (42)        | counter (16)  | node (6) |
//! +--------------------------+---------------+----------+
//! ```
//!
//! Milliseconds count from 2020-01-01 and last until 2159. The low bits of the counter are the
//! shard's number, so that no two records of a node have the same version; the other bits count the
//! writes within a millisecond. If the counter overflows, it carries into the next millisecond.
//!
//! The clock never goes back, and a version received from another node advances it beyond that
//! version (Kulkarni et al., "Logical Physical Clocks", 2014). If a wall clock was ever ahead, all
//! later versions are ahead too. This is harmless, because expiry never depends on the time in
//! a version. That time is only an estimate of when a write happened.

use crate::hash::ShardId;
use crate::limits::SHARDS_MAX;

/// Unix milliseconds of 2020-01-01T00:00:00Z.
const EPOCH_MILLIS: u64 = 1_577_836_800_000;
const COUNTER_BITS: u32 = 16;
const NODE_BITS: u32 = 6;
/// Upper bound for the wall clock's part of a version, reached in 2124. A wrong clock beyond it
/// can't use up the remaining versions.
const CLOCK_MILLIS_MAX: u64 = 3 << 40;

const _: () = assert!(
    (SHARDS_MAX as u32) << 8 <= 1 << COUNTER_BITS,
    "a shard can count 256 writes per millisecond"
);

/// Order of writes to one key. Zero is not a valid version.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Version(pub u64);

impl Version {
    /// Lower than every valid version.
    pub const ZERO: Version = Version(0);

    /// Whether a node can have issued this version. Without this check, a forged version could use
    /// up all later ones. A correct node reaches the bound only after 2^54 writes with a clock
    /// beyond 2124.
    pub fn is_possible(self) -> bool {
        self.0 >> (COUNTER_BITS + NODE_BITS) < CLOCK_MILLIS_MAX + (1 << 38)
    }

    /// The highest version of a millisecond.
    pub fn last_of(unix_millis: u64) -> Self {
        let millis = unix_millis.saturating_sub(EPOCH_MILLIS).min(CLOCK_MILLIS_MAX);
        Self(((millis + 1) << (COUNTER_BITS + NODE_BITS)) - 1)
    }

    /// The node that issued the version: 0 to 63.
    pub fn node(self) -> u8 {
        (self.0 & ((1 << NODE_BITS) - 1)) as u8
    }

    /// The wall-clock part, in Unix milliseconds.
    pub fn unix_millis(self) -> u64 {
        (self.0 >> (COUNTER_BITS + NODE_BITS)) + EPOCH_MILLIS
    }
}

/// The version clock of one shard.
#[derive(Debug)]
pub(crate) struct VersionClock {
    /// Milliseconds and counter of the latest version issued or observed.
    stamp: u64,
    node: u64,
    /// The shard's number, which is in the low bits of every stamp, under `shard_mask`.
    shard: u64,
    shard_mask: u64,
}

impl VersionClock {
    /// The clock of shard `shard` out of `shards` on node `node`.
    pub(crate) fn new(node: u8, shard: ShardId, shards: u16) -> Self {
        assert!(u32::from(node) < 1 << NODE_BITS, "a node number has {NODE_BITS} bits");
        assert!(shard.0 < shards, "a node has shards 0 to {}", shards - 1);
        let shard_mask = u64::from(shards).next_power_of_two() - 1;
        Self { stamp: 0, node: u64::from(node), shard: u64::from(shard.0), shard_mask }
    }

    /// Issues a version above all versions that this clock has issued or observed.
    #[inline]
    pub(crate) fn next(&mut self, unix_millis: u64) -> Version {
        let wall = unix_millis.saturating_sub(EPOCH_MILLIS).min(CLOCK_MILLIS_MAX) << COUNTER_BITS;
        let least = wall.max(self.stamp + 1);
        self.stamp = least + (self.shard.wrapping_sub(least) & self.shard_mask);
        Version(self.stamp << NODE_BITS | self.node)
    }

    /// Advances the clock beyond a version from another shard or node.
    pub(crate) fn observe(&mut self, version: Version) {
        self.stamp = self.stamp.max(version.0 >> NODE_BITS);
    }

    /// The latest version issued or observed, as an inclusive upper bound.
    pub(crate) fn latest(&self) -> Version {
        Version(self.stamp << NODE_BITS | ((1 << NODE_BITS) - 1))
    }
}

#[cfg(test)]
mod tests {
    use std::collections::HashSet;

    use super::*;

    fn clock_of(node: u8) -> VersionClock {
        VersionClock::new(node, ShardId(0), 1)
    }

    #[test]
    fn shards_issue_distinct_versions() {
        for shards in [1, 3, 4, 200, SHARDS_MAX] {
            let clocks = (0..shards).map(|shard| VersionClock::new(7, ShardId(shard), shards));
            let mut clocks: Vec<VersionClock> = clocks.collect();
            let mut given = HashSet::new();
            for round in 0..600 {
                let writer = round % clocks.len();
                let seen = clocks[writer].next(EPOCH_MILLIS + 5);
                assert!(given.insert(seen), "issued twice: {seen:?}");
                for clock in &mut clocks {
                    if round % 7 == 0 {
                        clock.observe(seen);
                    }
                    assert!(given.insert(clock.next(EPOCH_MILLIS + 5 + round as u64 / 300)));
                }
            }
        }
    }

    #[test]
    fn versions_ascend_after_the_clock_jumps_back() {
        let mut clock = clock_of(3);
        let first = clock.next(EPOCH_MILLIS + 5_000);
        let second = clock.next(EPOCH_MILLIS + 1_000);
        assert!(second > first);
        assert_eq!(first.unix_millis(), EPOCH_MILLIS + 5_000);
    }

    #[test]
    fn versions_are_possible_and_ascend_at_any_wall_clock() {
        let mut clock = clock_of(3);
        let mut before = Version::ZERO;
        for unix_millis in [0, u64::MAX, EPOCH_MILLIS, 1 << 42, u64::MAX, 5] {
            let version = clock.next(unix_millis);
            assert!(version > before && version.is_possible(), "{unix_millis}");
            before = version;
        }
        assert!(!Version(u64::MAX).is_possible());
    }

    #[test]
    fn an_observed_version_is_exceeded() {
        let mut here = clock_of(1);
        let there = clock_of(2).next(EPOCH_MILLIS + 9_000);
        here.observe(there);
        assert!(here.next(EPOCH_MILLIS) > there);
    }

    #[test]
    fn a_counter_overflow_carries_into_the_next_millisecond() {
        let mut clock = clock_of(0);
        let mut before = clock.next(EPOCH_MILLIS + 1);
        for _ in 0..200_000 {
            let latest = clock.next(EPOCH_MILLIS + 1);
            assert!(latest > before);
            before = latest;
        }
        assert!(before.unix_millis() >= EPOCH_MILLIS + 4);
    }
}
