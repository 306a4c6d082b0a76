//! The description of a memory file. Its slabs and extents are in the file's catalog. The formats
//! of earlier releases list them in the metadata, which only a graceful stop could write.
//!
//! ```text
//! header  magic 8 bytes, format u32, record format u32, length u64, crc u32, identity 16 bytes,
//!         arena bytes u64, slab bytes u32, number of shards u32, seed 16 bytes, lost u64;
//!         then in format 16, after a graceful stop, the checksum of the catalog u32;
//!         in earlier formats, the shards
//! shard   position u64, flushed u64, time of a delayed flush u32, eviction prices 3 x u64,
//!         number of slabs u32; then the slabs
//! slab    number u32, queue u8, class u8, form u8 (0 sealed, 1 open), zero u8, filled u32, zero
//!         u32, records u32, crc u32, then one bit per record that is set if the record is live
//! extent  like a slab with one live record: the slab in which it starts, queue, heap (0 private,
//!         1 shared), form 3, unused bytes after the record u8, the record's length, its offset in
//!         that slab, 1, crc, and the bit
//! ```
//!
//! Little-endian. The first CRC32C covers everything after it. A slab's CRC32C covers its filled
//! bytes in the memory file, including the words that change in place. So only unchanged slabs are
//! loaded. A forged file can at worst cause a refusal: every number is validated against the others
//! before it is used. `format.rs` describes how the earlier formats differ.

mod format;
mod listed;
mod outcome;
mod records;

use std::ops::Range;

use bytes::{Buf, TryGetError};

use crate::checksum::crc32c;
use crate::expiry::TTL_CLASSES;
use crate::free_space::FreeSpace;
use crate::hash::HashSeed;
use crate::heap::{HeapKind, Span, TAG_BYTES};
use crate::limits::{ARENA_BYTES_MAX, ITEM_BYTES_MAX, SHARDS_MAX, SLAB_BYTES_MAX, SLAB_BYTES_MIN};
use crate::pool::SlabNumber;
use crate::record::{HEADER_BYTES, RECORD_ALIGN};
use crate::slab::Queue;
use crate::time::Seconds;
use crate::version::Version;

pub use format::UnsupportedFormat;
pub(crate) use format::{Format, check_formats, identity_of, label};
use format::{MAGIC, RECORD_FORMAT};
pub use outcome::{LoadRefusal, LoadSummary};
pub(crate) use records::{RecordWalk, SortedSlab};

/// Bytes that the checksum does not cover: itself and everything before it.
const UNCOVERED_BYTES: usize = 28;

/// Identifies the memory file and the state of it that the metadata describes.
pub(crate) type Identity = [u8; 16];

/// The description of a memory file that the next process needs to load it.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Metadata {
    pub(crate) format: Format,
    pub(crate) identity: Identity,
    pub(crate) arena_bytes: u64,
    pub(crate) slab_bytes: u64,
    /// The hash seed, which determines the shard of each key. `None` in earlier formats.
    pub(crate) seed: Option<HashSeed>,
    /// The sum of [`ShardStats::lost`](crate::ShardStats::lost). Zero in earlier formats.
    pub(crate) lost: u64,
    pub(crate) shards: Vec<ShardMetadata>,
    /// See `packing/dictionaries.rs`.
    pub(crate) dictionaries: Vec<u8>,
    /// The checksum of the catalog at a graceful stop.
    pub(crate) seal: Option<u32>,
}

/// The metadata of one shard.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct ShardMetadata {
    /// Only in format 16.
    pub(crate) listed: Option<listed::ListedShard>,
    /// No version assigned so far is greater.
    pub(crate) position: Version,
    pub(crate) flushed: Version,
    pub(crate) flush_at: Option<Seconds>,
    /// Two words that only earlier releases use, and [`HAS_AGES`].
    pub(crate) prices: [u64; 3],
    /// In the order in which they must be added again.
    pub(crate) slabs: Vec<SlabMetadata>,
}

/// The metadata of one slab or extent.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct SlabMetadata {
    pub(crate) number: SlabNumber,
    /// Offset of the first record in that slab.
    pub(crate) at: u32,
    /// Unused bytes of an extent after its record.
    pub(crate) rest: u8,
    pub(crate) queue: Queue,
    pub(crate) class: u8,
    pub(crate) form: SlabForm,
    pub(crate) filled: u64,
    pub(crate) records: u32,
    pub(crate) crc: u32,
    /// A bit for each record, in order: whether it is the current one of its key. Empty for an
    /// extent, whose record always is.
    pub(crate) live: Box<[u8]>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum SlabForm {
    Sealed = 0,
    Open = 1,
    Extent = 3,
}

/// Says that live records have their age in the place of their mark. Earlier releases write a
/// lower number, ignore this one, and accept any mark.
pub(crate) const HAS_AGES: u64 = 16;

impl ShardMetadata {
    /// Number of keys.
    pub(crate) fn keys(&self) -> u64 {
        if let Some(listed) = &self.listed {
            return listed.keys;
        }
        let bits = self.slabs.iter().flat_map(|slab| &slab.live);
        bits.map(|bits| u64::from(bits.count_ones())).sum::<u64>() + self.extents().count() as u64
    }

    /// Call this for the live records of a slab that is removed.
    pub(crate) fn forget_keys(&mut self, count: u64) {
        self.listed.iter_mut().for_each(|it| it.keys = it.keys.saturating_sub(count));
    }

    pub(crate) fn extents(&self) -> impl Iterator<Item = &SlabMetadata> {
        self.slabs.iter().filter(|slab| slab.is_extent())
    }
}

impl SlabMetadata {
    pub(crate) fn is_extent(&self) -> bool {
        self.form == SlabForm::Extent
    }

    /// Offset of its first record in the arena.
    pub(crate) fn start(&self, slab_bytes: u64) -> u64 {
        u64::from(self.number.0) * slab_bytes + u64::from(self.at)
    }

    /// The bytes of the arena that it occupies, without the tag of an extent.
    pub(crate) fn range(&self, slab_bytes: u64) -> Range<u64> {
        let start = self.start(slab_bytes);
        start
            ..start + if self.is_extent() { self.filled + u64::from(self.rest) } else { slab_bytes }
    }

    /// The heap of an extent.
    pub(crate) fn heap(&self) -> HeapKind {
        if self.class == HeapKind::Private as u8 { HeapKind::Private } else { HeapKind::Shared }
    }

    /// The memory of an extent in its new heap.
    pub(crate) fn span(&self, slab_bytes: u64) -> Span {
        let range = self.range(slab_bytes);
        Span::between(range.start.saturating_sub(TAG_BYTES), range.end)
    }
}

impl Metadata {
    /// Serializes metadata of the current format.
    pub(crate) fn encode(&self) -> Vec<u8> {
        self.encode_with(self.seal.map(u32::to_le_bytes).as_slice().as_flattened())
    }

    fn encode_with(&self, rest: &[u8]) -> Vec<u8> {
        let mut out = Vec::new();
        out.extend_from_slice(&MAGIC);
        out.extend_from_slice(&(self.format as u32).to_le_bytes());
        out.extend_from_slice(&RECORD_FORMAT.to_le_bytes());
        out.extend_from_slice(&[0; UNCOVERED_BYTES - 16]);
        out.extend_from_slice(&self.identity);
        out.extend_from_slice(&self.arena_bytes.to_le_bytes());
        out.extend_from_slice(&(self.slab_bytes as u32).to_le_bytes());
        out.extend_from_slice(&(self.shards.len() as u32).to_le_bytes());
        if let Some(seed) = self.seed {
            out.extend_from_slice(&seed.0.to_le_bytes());
            out.extend_from_slice(&self.lost.to_le_bytes());
        }
        out.extend_from_slice(rest);
        let length = out.len() as u64;
        out[16..24].copy_from_slice(&length.to_le_bytes());
        let crc = crc32c(&out[UNCOVERED_BYTES..]);
        out[24..28].copy_from_slice(&crc.to_le_bytes());
        out
    }

    /// Parses and validates metadata. Never panics, whatever the bytes are.
    pub(crate) fn decode(bytes: &[u8]) -> Result<Self, LoadRefusal> {
        let mut decoder = bytes;
        let format = Format::decode(&mut decoder)?;
        let (length, crc) = (decoder.try_get_u64_le()?, decoder.try_get_u32_le()?);
        if length != bytes.len() as u64 {
            return Err(LoadRefusal::Corrupted);
        }
        if crc32c(decoder) != crc {
            return Err(LoadRefusal::Corrupted);
        }
        let identity = decoder.try_get_u128_le()?.to_le_bytes();
        let (arena_bytes, slab_bytes, shards) = (
            decoder.try_get_u64_le()?,
            u64::from(decoder.try_get_u32_le()?),
            decoder.try_get_u32_le()?,
        );
        let (seed, lost) = match format {
            Format::Current | Format::WithExtents | Format::WithRuns => {
                (Some(HashSeed(decoder.try_get_u128_le()?)), decoder.try_get_u64_le()?)
            }
            Format::WithoutSeed => (None, 0),
            Format::First => format::skip_free_space(&mut decoder).map(|()| (None, 0))?,
        };
        if shards == 0 || shards > u32::from(SHARDS_MAX) {
            return Err(LoadRefusal::Inconsistent("the number of shards"));
        }
        let shards = (0..shards)
            .map(|_| ShardMetadata::decode(&mut decoder, format))
            .collect::<Result<Vec<_>, _>>()?;
        let metadata = Self {
            format,
            identity,
            arena_bytes,
            slab_bytes,
            seed,
            lost,
            shards,
            dictionaries: Vec::new(),
            seal: (format == Format::Current).then(|| decoder.try_get_u32_le().ok()).flatten(),
        };
        if !decoder.is_empty() {
            return Err(LoadRefusal::Inconsistent("bytes after the last shard"));
        }
        metadata.check()?;
        Ok(metadata)
    }

    /// Checks that all numbers are consistent.
    fn check(&self) -> Result<(), LoadRefusal> {
        let versions = self.shards.iter().flat_map(|shard| [shard.position, shard.flushed]);
        if versions.into_iter().any(|version| !version.is_possible()) {
            return Err(LoadRefusal::Inconsistent("an impossible version"));
        }
        let is_slab = self.slab_bytes.is_power_of_two()
            && (u64::from(SLAB_BYTES_MIN)..=u64::from(SLAB_BYTES_MAX)).contains(&self.slab_bytes);
        let is_arena = self.arena_bytes <= ARENA_BYTES_MAX
            && is_slab
            && self.arena_bytes.is_multiple_of(self.slab_bytes);
        if !is_arena {
            return Err(LoadRefusal::Inconsistent("the size of the arena or the slabs"));
        }
        for shard in &self.shards {
            let mut opened = [[false; TTL_CLASSES]; 2];
            for slab in &shard.slabs {
                slab.check(self.slab_bytes)?;
                if slab.is_extent() {
                    continue;
                }
                let opened = &mut opened[slab.queue as usize][usize::from(slab.class)];
                if *opened {
                    return Err(LoadRefusal::Inconsistent(
                        "a slab after the open one of its class",
                    ));
                }
                *opened = slab.form == SlabForm::Open;
            }
        }
        self.check_ranges()
    }

    /// Checks that slabs and extents do not overlap and are inside the arena.
    fn check_ranges(&self) -> Result<(), LoadRefusal> {
        let mut ranges: Vec<Range<u64>> = self.ranges().collect();
        ranges.sort_unstable_by_key(|range| range.start);
        let mut end = self.slab_bytes;
        for range in ranges {
            if range.start < end {
                return Err(LoadRefusal::Inconsistent("overlapping slabs"));
            }
            end = range.end;
        }
        if end > self.arena_bytes {
            Err(LoadRefusal::Inconsistent("a slab outside the arena"))
        } else {
            Ok(())
        }
    }

    /// The bytes of the arena that are in use. The runs of format 1 have no room for a tag.
    pub(crate) fn ranges(&self) -> impl Iterator<Item = Range<u64>> {
        self.shards.iter().flat_map(|shard| &shard.slabs).map(|slab| self.range_of(slab))
    }

    pub(crate) fn range_of(&self, slab: &SlabMetadata) -> Range<u64> {
        let (range, span) = (slab.range(self.slab_bytes), slab.span(self.slab_bytes));
        if slab.is_extent() && self.format != Format::First {
            span.offset..range.end
        } else {
            range
        }
    }

    /// The slab numbers that a range of bytes touches.
    pub(crate) fn slabs_of(&self, range: Range<u64>) -> Range<u32> {
        (range.start / self.slab_bytes) as u32..range.end.div_ceil(self.slab_bytes) as u32
    }

    /// The unused part of a mapping of `slabs` slabs, which contains at least [`Metadata::end`].
    pub(crate) fn free_space(&self, slabs: u32) -> FreeSpace {
        FreeSpace::around(self.ranges().map(|range| self.slabs_of(range)).collect(), slabs)
    }

    /// End of the last slab of address space that is in use, in bytes.
    pub(crate) fn end(&self) -> u64 {
        self.ranges().map(|range| range.end.next_multiple_of(self.slab_bytes)).max().unwrap_or(0)
    }

    /// Bytes of all slabs in use.
    pub(crate) fn slab_bytes_used(&self) -> u64 {
        let slabs = self.shards.iter().flat_map(|shard| &shard.slabs);
        slabs.filter(|slab| !slab.is_extent()).count() as u64 * self.slab_bytes
    }
}

impl ShardMetadata {
    fn decode(decoder: &mut &[u8], format: Format) -> Result<Self, LoadRefusal> {
        if format == Format::Current {
            return Ok(Self::default());
        }
        let (position, flushed) =
            (Version(decoder.try_get_u64_le()?), Version(decoder.try_get_u64_le()?));
        let flush_at = Some(Seconds(decoder.try_get_u32_le()?)).filter(|at| at.0 != 0);
        let prices =
            [decoder.try_get_u64_le()?, decoder.try_get_u64_le()?, decoder.try_get_u64_le()?];
        let count = decoder.try_get_u32_le()?;
        let slabs = (0..count)
            .filter_map(|_| SlabMetadata::decode(decoder, format).transpose())
            .collect::<Result<Vec<_>, _>>()?;
        Ok(Self { position, flushed, flush_at, prices, slabs, listed: None })
    }
}

impl SlabMetadata {
    /// `None`: the run of a dead record.
    fn decode(decoder: &mut &[u8], format: Format) -> Result<Option<Self>, LoadRefusal> {
        let number = SlabNumber(decoder.try_get_u32_le()?);
        let &[queue, class, form, rest] = decoder.split_off(..4).ok_or(LoadRefusal::Corrupted)?
        else {
            return Err(LoadRefusal::Corrupted);
        };
        let queue = match queue {
            0 => Queue::Small,
            1 => Queue::Main,
            _ => return Err(LoadRefusal::Inconsistent("the queue of a slab")),
        };
        let (filled, at) = (u64::from(decoder.try_get_u32_le()?), decoder.try_get_u32_le()?);
        let class = if form == 2 { HeapKind::Shared as u8 } else { class };
        let (form, at) = match (form, at) {
            (0, 0) => (SlabForm::Sealed, 0),
            (1, 0) => (SlabForm::Open, 0),
            (2, 0) => (SlabForm::Extent, format.run_margin()? as u32),
            (3, _) if format == Format::WithExtents => (SlabForm::Extent, at),
            _ => return Err(LoadRefusal::Inconsistent("the form of a slab")),
        };
        let (records, crc) = (decoder.try_get_u32_le()?, decoder.try_get_u32_le()?);
        let live =
            decoder.split_off(..(records as usize).div_ceil(8)).ok_or(LoadRefusal::Corrupted)?;
        let live = match (form, live) {
            (SlabForm::Extent, [0]) => return Ok(None),
            (SlabForm::Extent, [1]) => Box::default(),
            (SlabForm::Extent, _) => {
                return Err(LoadRefusal::Inconsistent("the lengths of a slab"));
            }
            (SlabForm::Sealed | SlabForm::Open, live) => live.into(),
        };
        Ok(Some(Self { number, at, rest, queue, class, form, filled, records, crc, live }))
    }

    fn check(&self, slab_bytes: u64) -> Result<(), LoadRefusal> {
        let most = match self.form {
            // A record has its key, flags and CAS in addition to the value.
            SlabForm::Extent => u64::from(ITEM_BYTES_MAX) + u64::from(SLAB_BYTES_MIN),
            SlabForm::Sealed | SlabForm::Open => slab_bytes,
        };
        let is_aligned = (self.filled | u64::from(self.at) | u64::from(self.rest))
            .is_multiple_of(RECORD_ALIGN as u64);
        let has_form = is_aligned && (!self.is_extent() || self.records == 1);
        let fits =
            self.filled <= most && u64::from(self.records) * HEADER_BYTES as u64 <= self.filled;
        let surplus = self.live.last().map_or(0, |last| match self.records % 8 {
            0 => 0,
            used => last >> used,
        });
        if usize::from(self.class) >= TTL_CLASSES || !has_form || !fits || surplus != 0 {
            return Err(LoadRefusal::Inconsistent("the lengths of a slab"));
        }
        Ok(())
    }
}

impl From<TryGetError> for LoadRefusal {
    fn from(_: TryGetError) -> Self {
        Self::Corrupted
    }
}

#[cfg(test)]
mod tests;
