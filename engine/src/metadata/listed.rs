//! Completes metadata from the catalog of its file, and finishes the writes that the end of the
//! process has interrupted.

use std::cmp::Reverse;

use super::{HAS_AGES, LoadRefusal, Metadata, ShardMetadata, SlabForm, SlabMetadata};
use crate::catalog::{CatalogReader, Field, Listing, TORN_SHIFT};
use crate::expiry::TTL_CLASSES;
use crate::heap::TAG_BYTES;
use crate::memory::BackingFile;
use crate::memory::{Arena, FrozenRange, LABEL_BYTES, Reservation};
use crate::pool::SlabNumber;
use crate::record::{DEAD_MARK, Draft, HEADER_BYTES, RECORD_ALIGN, parse_stored, publish};
use crate::slab::Queue;
use crate::time::{Now, Seconds};
use crate::version::Version;

/// More slabs and extents than a shard adds in one turn.
const TURN_SEQUENCES: u32 = 1 << 26;
/// By [`Queue::number`].
const QUEUES: [Queue; 4] = [Queue::Small, Queue::Main, Queue::Main, Queue::Moved];

/// What only a catalog says about a shard.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct ListedShard {
    /// An estimate.
    pub(super) keys: u64,
    /// The latest [`Field::Clocks`] of all shards.
    pub(super) clocks: u64,
    pub(super) is_sealed: bool,
    /// [`Field::Newest`], and the key of that record if it is listed and alive.
    pub(super) newest: u64,
    pub(super) newest_key: Vec<u8>,
}

impl Metadata {
    pub(crate) fn belongs_to(&self, file: &BackingFile) -> bool {
        let mut label = [0; LABEL_BYTES];
        file.read_exact_at(&mut label, 0).is_ok() && label == self.format.label(self.identity)
    }

    pub(crate) fn read_catalog(&mut self, file: &BackingFile) -> Result<(), LoadRefusal> {
        let length = file.bytes().unwrap_or(0);
        let truncated = |_| match self.seal {
            Some(_) => LoadRefusal::Slab { slab: (length / self.slab_bytes) as u32 },
            None => LoadRefusal::Inconsistent("the memory file is truncated"),
        };
        let catalog =
            CatalogReader::open(file, self.arena_bytes, self.shards.len()).map_err(truncated)?;
        let mut has_strangers = false;
        let crc = catalog
            .visit(|shard, listing, crc| match self.shards.get_mut(shard) {
                Some(shard) => shard.slabs.push(describe(listing, crc, self.slab_bytes)),
                None => has_strangers = true,
            })
            .map_err(truncated)?;
        if has_strangers || self.seal.is_some_and(|seal| seal != crc) {
            return Err(LoadRefusal::Inconsistent("the catalog of the memory file is corrupted"));
        }
        self.dictionaries = catalog.dictionaries().map_err(truncated)?;
        let (flushed, clocks) = (catalog.highest(Field::Flushed), catalog.highest(Field::Clocks));
        for (number, shard) in self.shards.iter_mut().enumerate() {
            let field = |field| catalog.field(number, field);
            self.lost = self.lost.saturating_add(field(Field::Lost));
            (shard.position, shard.flushed) = (Version(field(Field::Position)), Version(flushed));
            shard.flush_at =
                Some(Seconds(catalog.field(0, Field::FlushAt) as u32)).filter(|at| at.0 != 0);
            shard.prices = [0, 0, HAS_AGES];
            let room = shard.slabs.iter().map(|it| it.filled / HEADER_BYTES as u64).sum();
            shard.listed = Some(ListedShard {
                keys: field(Field::Keys).min(room),
                clocks,
                is_sealed: self.seal.is_some(),
                newest: field(Field::Newest),
                newest_key: Vec::new(),
            });
            sort(&mut shard.slabs, field(Field::Sequence) as u32);
        }
        self.check()
    }
}

/// Until [`sort`], the result has its exact queue, and its order in the place of `records`.
fn describe(listing: Listing, crc: u32, slab_bytes: u64) -> SlabMetadata {
    let Listing { start, is_extent, flag, detail, .. } = listing;
    let (queue, class) = (QUEUES[usize::from(listing.queue)], detail % TTL_CLASSES as u8);
    // The other parts of a queue are merged into it, and a class may have only one open slab.
    let may_stay_open = listing.queue == queue.base().number() && class == detail;
    let (form, class, rest) = match is_extent {
        true => (SlabForm::Extent, u8::from(flag), detail.max(TAG_BYTES as u8)),
        false if flag && may_stay_open => (SlabForm::Open, class, 0),
        false => (SlabForm::Sealed, class, 0),
    };
    let (number, at) = (
        SlabNumber((start / slab_bytes) as u32),
        if is_extent { start % slab_bytes } else { 0 } as u32,
    );
    SlabMetadata {
        number,
        at,
        rest,
        queue,
        class,
        form,
        filled: listing.filled.into(),
        records: listing.order,
        crc,
        live: Box::default(),
    }
}

/// Puts the slabs and extents of each queue in their order, oldest first, and open slabs last.
fn sort(slabs: &mut Vec<SlabMetadata>, sequence: u32) {
    let end = sequence.wrapping_add(TURN_SEQUENCES);
    slabs.sort_unstable_by_key(|it| {
        (
            it.form == SlabForm::Open,
            it.queue == Queue::Main,
            Reverse(end.wrapping_sub(it.records)),
            it.is_extent(),
        )
    });
    for slab in slabs.iter_mut() {
        (slab.queue, slab.records) = (slab.queue.base(), slab.is_extent().into());
    }
    slabs.shrink_to_fit();
}

impl ShardMetadata {
    /// Replaces a torn record with a dead one, or finds the key that may have two live records.
    pub(crate) fn finish_last_write(&mut self, arena: &Arena, slab_bytes: u64, now: Now) {
        let Some(listed) = &mut self.listed else { return };
        let (offset, torn) =
            (listed.newest % (1 << TORN_SHIFT), (listed.newest >> TORN_SHIFT) as usize);
        let mut ranges =
            self.slabs.iter().map(|it| it.start(slab_bytes)..it.start(slab_bytes) + it.filled);
        let Some(home) = ranges.find(|range| range.contains(&offset)) else { return };
        let bytes = home.end - offset;
        if torn == 0 {
            let record = parse_stored(arena.frozen(&FrozenRange { offset, bytes })).ok();
            listed.newest_key = record
                .filter(|it| !it.is_dead())
                .map(|it| it.draft.key.to_vec())
                .unwrap_or_default();
        } else if (HEADER_BYTES + 1..=bytes as usize).contains(&torn)
            && (torn | offset as usize).is_multiple_of(RECORD_ALIGN)
        {
            let value = vec![0; torn - HEADER_BYTES - 1];
            let filler = Draft {
                mark: DEAD_MARK,
                value: [&value, &[]],
                ..Draft::tombstone(Version::ZERO, b"-", now)
            };
            publish(arena, Reservation { offset, bytes: torn }, &filler);
        }
    }
}
