//! The sealed slabs of a shard, sorted by what reclaiming each would free. They replace searches of
//! all slabs, whose cost would grow with the cache.

use std::collections::BTreeSet;

use super::{Slab, SlabId};
use crate::time::Now;

/// The percentages of a slab at which its rank changes. The first three are the least that cleaning
/// must free without evictions, on a replica, and otherwise.
const GAIN_STEPS: [u8; 13] = [2, 6, 12, 18, 25, 32, 40, 50, 62, 76, 85, 92, 97];

/// The keys under which a slab is listed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Rank {
    gain_percent: u8,
    /// The first expiry by the steady and by the wall clock.
    expiries: [Option<u32>; 2],
    /// Its age and its bytes of tombstones, if it has any.
    tombstones: Option<(u64, u64)>,
}

#[derive(Default)]
pub(super) struct Rankings {
    by_gain: BTreeSet<(u8, SlabId)>,
    by_expiry: [BTreeSet<(u32, SlabId)>; 2],
    with_tombstones: BTreeSet<(u64, SlabId)>,
    tombstone_bytes: u64,
}

impl Rank {
    /// The rank of a sealed slab, and the live bytes between which it holds. Of the slab's unused
    /// end, only the part beyond the largest record (`tail_bytes`) is a gain, because a copy would
    /// leave a similar gap.
    pub(super) fn of(slab: &Slab, slab_bytes: u64, tail_bytes: u64) -> (Self, (u64, u64)) {
        let room = slab.filled + (slab_bytes - slab.filled).saturating_sub(tail_bytes);
        let bytes_of = |percent: u8| (slab_bytes * u64::from(percent)).div_ceil(100);
        let reached = GAIN_STEPS.iter().take_while(|it| bytes_of(**it) <= room - slab.live).count();
        let tombstones = slab.tombstone_bytes.min(slab.live);
        let rank = Self {
            gain_percent: reached.checked_sub(1).map_or(0, |at| GAIN_STEPS[at]),
            expiries: slab.expiry.earliest(),
            tombstones: (tombstones > 0).then_some((slab.age, tombstones)),
        };
        let next = GAIN_STEPS.get(reached);
        let live_min = next.map_or(0, |percent| (room + 1).saturating_sub(bytes_of(*percent)));
        // The slack keeps a slab whose places are reused from changing its rank with each write.
        (rank, (live_min, room - bytes_of(rank.gain_percent / 2)))
    }
}

impl Rankings {
    /// Changes the rank of a slab. The default is that of a slab that is not listed.
    pub(super) fn update(&mut self, id: SlabId, old: Rank, new: Rank) {
        let gain = |rank: Rank| Some(rank.gain_percent).filter(|percent| *percent > 0);
        relist(&mut self.by_gain, id, gain(old), gain(new));
        for (clock, slabs) in self.by_expiry.iter_mut().enumerate() {
            relist(slabs, id, old.expiries[clock], new.expiries[clock]);
        }
        let age = |rank: Rank| rank.tombstones.map(|(age, _)| age);
        relist(&mut self.with_tombstones, id, age(old), age(new));
        let bytes = |rank: Rank| rank.tombstones.map_or(0, |(_, bytes)| bytes);
        self.tombstone_bytes = self.tombstone_bytes + bytes(new) - bytes(old);
    }

    pub(super) fn sparsest(&self) -> Option<(SlabId, u64)> {
        self.by_gain.last().map(|&(percent, id)| (id, u64::from(percent)))
    }

    pub(super) fn most_overdue(&self, now: Now) -> Option<SlabId> {
        let firsts =
            self.by_expiry.iter().zip([now.seconds, now.wall]).filter_map(|(slabs, now)| {
                let &(expiry, id) = slabs.first()?;
                Some((now.0.checked_sub(expiry)?, id))
            });
        firsts.max().map(|(_, id)| id)
    }

    pub(super) fn oldest_with_tombstones(&self, bytes_max: u64) -> Option<SlabId> {
        let oldest = self.with_tombstones.first().filter(|_| self.tombstone_bytes > bytes_max);
        oldest.map(|&(_, id)| id)
    }
}

fn relist<K: Ord>(slabs: &mut BTreeSet<(K, SlabId)>, id: SlabId, old: Option<K>, new: Option<K>) {
    if old != new {
        old.into_iter().for_each(|key| _ = slabs.remove(&(key, id)));
        slabs.extend(new.map(|key| (key, id)));
    }
}
