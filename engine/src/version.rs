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
//! Milliseconds count from 2020-01-01 and last until 2159. The counter has three parts:
//!
//! - Its lowest bits are zero, so that a version of node 0 has the 53 significant bits of a double.
//!   Clients such as PHP's keep CAS uniques in doubles. That takes one bit until 2028, and one more
//!   whenever the time since 2020 doubles.
//! - The next bits are the shard's number, so that no two records of a node have the same version.
//! - The others count the writes within a millisecond. If they overflow, they carry into the next
//!   millisecond.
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
/// All bits of a version except the node.
pub(crate) const STAMP_MASK: u64 = u64::MAX << NODE_BITS;
/// Upper bound for the wall clock's part of a version, reached in 2124. A wrong clock beyond it
/// can't use up the remaining versions.
const CLOCK_MILLIS_MAX: u64 = 3 << 40;

const _: () = assert!(
    (SHARDS_MAX as u64) * grain_of(1 << 55) * 32 <= 1 << COUNTER_BITS,
    "until 2054, a shard can count 32 writes per millisecond"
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

    /// The stamp of a record with this version and this CAS unique (`shard/site.rs`), if it has one
    /// up to `limit`. A client's CAS unique can look like one, which only makes the record newer to
    /// followers.
    #[inline]
    pub(crate) fn stamp(self, cas: Option<u64>, limit: Version) -> Option<Version> {
        let is_stamp = |it: &Version| it.node() == 0 && self < *it && *it <= limit;
        cas.map(Version).filter(|it| self.node() != 0 && is_stamp(it))
    }

    /// The version of `node` whose counter is `steps` further.
    pub(crate) fn advanced(self, steps: u64, node: u8) -> Self {
        Self((self.0 & STAMP_MASK).saturating_add(steps << NODE_BITS) | u64::from(node))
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
    shard: u64,
    /// The number of shards, rounded up to a power of two.
    shards: u64,
    layout: CounterLayout,
}

/// The parts of the counter, for all stamps with the same number of bits.
#[derive(Debug, Default)]
struct CounterLayout {
    /// The first stamp with more bits.
    end: u64,
    /// All stamps are multiples of this.
    grain: u64,
    /// The bits of every stamp under `mask`: the shard's number, and zeros below it.
    low_bits: u64,
    mask: u64,
}

/// The distance between two stamps of this size whose versions are neighbouring doubles.
const fn grain_of(stamp: u64) -> u64 {
    1 << (u64::BITS - stamp.leading_zeros()).saturating_sub(f64::MANTISSA_DIGITS)
}

impl VersionClock {
    /// The clock of shard `shard` out of `shards` on node `node`.
    pub(crate) fn new(node: u8, shard: ShardId, shards: u16) -> Self {
        assert!(u32::from(node) < 1 << NODE_BITS, "a node number has {NODE_BITS} bits");
        assert!(shard.0 < shards, "a node has shards 0 to {}", shards - 1);
        let (shard, shards) = (u64::from(shard.0), u64::from(shards).next_power_of_two());
        Self { stamp: 0, node: u64::from(node), shard, shards, layout: CounterLayout::default() }
    }

    /// Changes the node number of later versions.
    pub(crate) fn set_node(&mut self, node: u8) {
        assert!(u32::from(node) < 1 << NODE_BITS, "a node number has {NODE_BITS} bits");
        self.node = node.into();
    }

    /// The CAS unique of a record if it is a stamp, which a tombstone of its version must keep.
    pub(crate) fn stamp_of(&self, version: Version, cas: Option<u64>) -> Option<u64> {
        version.stamp(cas, self.latest()).map(|stamp| stamp.0)
    }

    /// The version at which a record was logged: its stamp, or else its own version.
    #[inline]
    pub(crate) fn logged_at(&self, version: Version, cas: Option<u64>) -> Version {
        version.stamp(cas, self.latest()).unwrap_or(version)
    }

    /// Issues a version above all versions that this clock has issued or observed, even if these
    /// are rounded to doubles.
    #[inline(always)]
    pub(crate) fn next(&mut self, unix_millis: u64) -> Version {
        let wall = unix_millis.saturating_sub(EPOCH_MILLIS).min(CLOCK_MILLIS_MAX) << COUNTER_BITS;
        let stamp = self.stamp_after(wall);
        let stamp = if stamp < self.layout.end { stamp } else { self.adapt_layout(stamp) };
        self.stamp = stamp;
        Version(stamp << NODE_BITS | self.node)
    }

    /// A bound above `version` that the clock has reached. Issues a version only if that is needed.
    #[inline]
    pub(crate) fn above(&mut self, version: Version) -> Version {
        if self.latest() > version {
            return Version(version.0 + 1);
        }
        self.observe(version);
        self.next(0)
    }

    /// The first stamp of this shard at or after `wall` that is a whole grain above the latest one.
    #[inline]
    fn stamp_after(&self, wall: u64) -> u64 {
        let CounterLayout { grain, low_bits, mask, .. } = self.layout;
        let least = wall.max(self.stamp + grain);
        least + (low_bits.wrapping_sub(least) & mask)
    }

    /// Switches to the layout for a stamp that is too large for the present one. Returns the stamp
    /// to issue instead.
    #[cold]
    #[inline(never)]
    fn adapt_layout(&mut self, mut stamp: u64) -> u64 {
        while stamp >= self.layout.end {
            let (end, grain) = (2 << stamp.max(1).ilog2(), grain_of(stamp));
            let (low_bits, mask) = (self.shard * grain, self.shards * grain - 1);
            self.layout = CounterLayout { end, grain, low_bits, mask };
            stamp = self.stamp_after(stamp);
        }
        stamp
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

    /// The counter's layout changes at each power of two of the milliseconds.
    #[test]
    fn versions_of_node_zero_are_doubles_and_stay_distinct() {
        for shards in [1, 3, 8, SHARDS_MAX] {
            let clocks = (0..shards).map(|shard| VersionClock::new(0, ShardId(shard), shards));
            let (mut clocks, mut issued): (Vec<_>, _) = (clocks.collect(), HashSet::new());
            for millis in (36..=41).flat_map(|bits| [(1 << bits) - 1, 1 << bits]) {
                for clock in clocks.iter_mut() {
                    for _ in 0..300 {
                        let Version(version) = clock.next(EPOCH_MILLIS + millis);
                        assert_eq!(version as f64 as u64, version);
                        assert!(issued.insert(version), "issued twice: {version}");
                    }
                }
            }
        }
    }

    /// Peers and earlier releases issue versions that are not doubles.
    #[test]
    fn a_rounded_version_is_below_every_later_one() {
        for millis in [220_000_000_000, (1 << 38) - 1, 1 << 40] {
            for low_bits in 0..2048 {
                let stored = Version(((millis + 1) << 22) - 2048 + low_bits);
                let mut clock = clock_of(0);
                clock.observe(stored);
                assert!(clock.next(0).0 > stored.0 as f64 as u64, "{stored:?}");
            }
        }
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
