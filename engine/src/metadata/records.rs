//! Reads the records of a saved slab or extent, in any format.

use std::num::NonZeroU8;

use super::{HAS_AGES, LoadRefusal, ShardMetadata, SlabMetadata};
use crate::checksum::crc32c;
use crate::hash::{KeyHash, ShardId};
use crate::memory::{Arena, FrozenRange};
use crate::record::{ExportClocks, Location, ParsedRecord, has_valid_checksum, parse_stored};
use crate::time::Seconds;

/// A record with its access word and age in their exported form. Drop it before the record's bytes
/// are changed.
pub(crate) struct WalkedRecord<'a> {
    pub(crate) parsed: ParsedRecord<'a>,
    pub(crate) location: Location,
    pub(crate) is_alive: bool,
}

/// Follows the lengths of records from a known start. It never searches for one, because a value
/// can look like a record.
pub(crate) struct RecordWalk<'a> {
    arena: &'a Arena,
    shard: &'a ShardMetadata,
    slab: &'a SlabMetadata,
    start: u64,
    /// The bytes that were read. At the end, fewer than the slab has if a record is corrupted.
    pub(crate) bytes: u64,
    records: u32,
}

/// The place of a record in its slab, at which a [`RecordWalk`] can continue.
#[derive(Clone, Copy)]
struct WalkPosition {
    bytes: u32,
    records: u32,
}

impl<'a> RecordWalk<'a> {
    pub(crate) fn new(
        arena: &'a Arena,
        (shard, slab): (&'a ShardMetadata, &'a SlabMetadata),
        slab_bytes: u64,
    ) -> Self {
        Self { arena, shard, slab, start: slab.start(slab_bytes), bytes: 0, records: 0 }
    }

    /// The place of the next record.
    fn position(&self) -> WalkPosition {
        WalkPosition { bytes: self.bytes as u32, records: self.records }
    }

    fn seek(&mut self, position: WalkPosition) {
        self.bytes = position.bytes.into();
        self.records = position.records;
    }

    #[inline]
    fn rest(&self) -> &'a [u8] {
        self.arena.frozen(&FrozenRange {
            offset: self.start + self.bytes,
            bytes: self.slab.filled - self.bytes,
        })
    }

    /// Compares the checksum of a graceful stop. Without one, each record's own is compared.
    pub(crate) fn verified(self) -> Result<Self, LoadRefusal> {
        let crc = match &self.shard.listed {
            Some(listed) if !listed.is_sealed => return Ok(self),
            Some(_) if self.slab.is_extent() => self.arena.tag(self.start + self.slab.filled),
            _ => self.slab.crc,
        };
        if crc32c(self.rest()) == crc {
            Ok(self)
        } else {
            Err(LoadRefusal::Slab { slab: self.slab.number.0 })
        }
    }

    #[inline(always)]
    pub(crate) fn next(&mut self) -> Result<Option<WalkedRecord<'a>>, LoadRefusal> {
        let (bytes, offset) = (self.rest(), self.start + self.bytes);
        let (parsed, is_alive) = match &self.shard.listed {
            Some(listed) => {
                let Ok(mut parsed) = parse_stored(bytes) else { return Ok(None) };
                self.arena.prefetch_ahead(offset);
                if !(listed.is_sealed || has_valid_checksum(&parsed, bytes))
                    || !parsed.draft.version.is_possible()
                {
                    return Ok(None);
                }
                let is_alive = !parsed.is_dead()
                    && (parsed.draft.key != listed.newest_key || offset == listed.newest);
                let clocks = ExportClocks {
                    now: Seconds(listed.clocks as u32),
                    tick: Some((listed.clocks >> 32) as u32),
                };
                let (access, age) = clocks.export(parsed.draft.access);
                (parsed.draft.access, parsed.draft.age) = (access, NonZeroU8::new(age));
                (parsed, is_alive)
            }
            None if bytes.is_empty() && self.records == self.slab.records => return Ok(None),
            None => self.next_of_earlier_format()?,
        };
        self.bytes += parsed.total as u64;
        Ok(Some(WalkedRecord { parsed, location: Location::from_offset(offset), is_alive }))
    }

    fn next_of_earlier_format(&mut self) -> Result<(ParsedRecord<'a>, bool), LoadRefusal> {
        let (slab, number) = (self.slab, self.records);
        if number >= slab.records {
            return Err(LoadRefusal::Inconsistent("the number of records in a slab"));
        }
        let mut parsed = parse_stored(self.rest())
            .map_err(|reason| LoadRefusal::Record { slab: slab.number.0, reason })?;
        if parsed.draft.version > self.shard.position.max(self.shard.flushed) {
            return Err(LoadRefusal::Inconsistent("a record with a future version"));
        }
        // In a file without ages, all records count as old.
        parsed.draft.age =
            parsed.draft.age.filter(|_| self.shard.prices[2] == HAS_AGES).or(Some(NonZeroU8::MAX));
        self.records += 1;
        Ok((parsed, slab.is_extent() || slab.live[number as usize / 8] >> (number % 8) & 1 != 0))
    }
}

/// The live records of a saved slab, by their shards in a new process.
pub(crate) struct SortedSlab<'a> {
    saved: (&'a ShardMetadata, &'a SlabMetadata),
    records: Vec<(ShardId, WalkPosition)>,
    /// Whether a corrupted record has ended the walk.
    pub(crate) is_cut_short: bool,
}

impl<'a> SortedSlab<'a> {
    /// Verifies and reads the slab.
    pub(crate) fn new(walk: RecordWalk<'a>, shards: u16) -> Result<Self, LoadRefusal> {
        let (mut walk, mut records) = (walk.verified()?, Vec::new());
        let mut position = walk.position();
        while let Some(record) = walk.next()? {
            if record.is_alive {
                records.push((KeyHash::of(record.parsed.draft.key).shard(shards), position));
            }
            position = walk.position();
        }
        records.sort_by_key(|(shard, _)| shard.0);
        let is_cut_short = walk.bytes < walk.slab.filled;
        Ok(Self { saved: (walk.shard, walk.slab), records, is_cut_short })
    }

    /// The records of one shard, in the order of the slab.
    pub(crate) fn records_of(
        &self,
        shard: ShardId,
        arena: &'a Arena,
        slab_bytes: u64,
    ) -> impl Iterator<Item = Result<WalkedRecord<'a>, LoadRefusal>> {
        let first = self.records.partition_point(|(other, _)| other.0 < shard.0);
        let own = self.records[first..].iter().take_while(move |(other, _)| *other == shard);
        let mut walk = RecordWalk::new(arena, self.saved, slab_bytes);
        own.filter_map(move |(_, position)| {
            walk.seek(*position);
            walk.next().transpose()
        })
    }
}
