//! Frees the coldest slabs and extents of a memory file if the process has no memory to load all.

use std::cmp::Reverse;
use std::num::NonZeroU8;

use crate::free_space::FreeSpace;
use crate::memory::{Arena, UnusedRange, page_bytes};
use crate::metadata::{Metadata, RecordWalk};

/// A saved slab or extent. The coldest sorts first.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct RankedPart {
    mean_age: Reverse<u8>,
    position: u32,
    shard: u16,
    records: u32,
}

/// Removes parts from `metadata` until they and an index of `index_bytes` take at most `bytes_max`.
/// Returns the number of their live records.
pub(super) fn shed(
    arena: &Arena,
    metadata: &mut Metadata,
    index_bytes: u64,
    bytes_max: u64,
) -> u64 {
    let saved: u64 = metadata.ranges().map(|it| it.end - it.start).sum();
    if saved + index_bytes <= bytes_max {
        return 0;
    }
    // The pages that extents share stay in use, so it frees an eighth more.
    let kept = u128::from(saved) * u128::from(bytes_max / 8 * 7) / u128::from(saved + index_bytes);
    let (end, mut left, mut lost) = (metadata.end(), saved, 0);
    let mut stays = Vec::from_iter(metadata.shards.iter().map(|it| vec![true; it.slabs.len()]));
    for RankedPart { position, shard, records, .. } in rank(arena, metadata) {
        if left <= kept as u64 {
            break;
        }
        let (shard, position) = (usize::from(shard), position as usize);
        let range = metadata.range_of(&metadata.shards[shard].slabs[position]);
        (left, lost) = (left - (range.end - range.start), lost + u64::from(records));
        stays[shard][position] = false;
        metadata.shards[shard].forget_keys(records.into());
    }
    for (shard, stays) in metadata.shards.iter_mut().zip(stays) {
        let mut stays = stays.into_iter();
        shard.slabs.retain(|_| stays.next() == Some(true));
    }
    let page = page_bytes();
    let used = metadata.ranges().map(|it| (it.start / page) as u32..it.end.div_ceil(page) as u32);
    decommit_free(arena, &FreeSpace::around(used.collect(), (end / page) as u32), page);
    lost
}

fn rank(arena: &Arena, metadata: &Metadata) -> Vec<RankedPart> {
    let mut parts = Vec::with_capacity(metadata.ranges().count());
    for (shard, saved) in (0..).zip(&metadata.shards) {
        for (position, slab) in (0..).zip(&saved.slabs) {
            let mut walk = RecordWalk::new(arena, (saved, slab), metadata.slab_bytes);
            let live = std::iter::from_fn(|| walk.next().ok()?).filter(|it| it.is_alive);
            let (records, ages) = live.fold((0, 0), |(records, ages), it| {
                (records + 1, ages + u32::from(it.parsed.draft.age.map_or(0, NonZeroU8::get)))
            });
            let mean_age = Reverse(ages.checked_div(records).map_or(u8::MAX, |it| it as u8));
            parts.push(RankedPart { mean_age, position, shard, records });
        }
    }
    parts.sort_unstable();
    parts
}

/// Frees the memory of the file that no shard uses: slabs or pages of `unit_bytes`.
pub(super) fn decommit_free(arena: &Arena, free: &FreeSpace, unit_bytes: u64) {
    for (first, count) in free.ranges() {
        arena.decommit(UnusedRange {
            offset: u64::from(first) * unit_bytes,
            bytes: u64::from(count) * unit_bytes,
        });
    }
}
