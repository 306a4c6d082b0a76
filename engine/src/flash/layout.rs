//! Divides the files among shards and segments, and converts addresses to offsets in files.
//!
//! ```text
//! file   label | shard 0: segment, segment, ... | shard 1: segment, segment, ... | ...
//! ```
//!
//! A shard numbers its segments through all files. An *address* counts within these segments, in
//! the smallest unit with which 32 bits cover them.

use super::options::{FLASH_BLOCK_BYTES, FlashOptions};
use crate::hash::ShardId;
use crate::record::RECORD_ALIGN;

const BLOCK: u64 = FLASH_BLOCK_BYTES as u64;
/// With this many segments, the free and the half filled ones cost about 1 % of the space.
const SEGMENTS_WANTED: u64 = 128;
/// Segments grow for the sake of large items until about this few are left.
pub(super) const SEGMENTS_FEW: u64 = 32;
/// Three segments can be open, and two are kept free.
const SEGMENTS_MIN: u64 = 8;
const SEGMENT_BYTES_MIN: u64 = 16 * 1024;
const SEGMENT_BYTES_MAX: u64 = 1 << 30;
/// A unit must not exceed a block.
const SHARD_BYTES_MAX: u64 = BLOCK << 32;

/// Why an engine cannot use the files of a flash tier.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum FlashLayoutError {
    /// The files are too small for the number of shards.
    #[error("the flash files are too small for {shards} workers, which need {least_bytes} bytes")]
    TooSmall {
        /// The number of shards.
        shards: u16,
        /// The length of the smallest file that works.
        least_bytes: u64,
    },
    /// A shard would have more than 16 TiB.
    #[error("the flash files are too large: a worker can use at most 16 TiB")]
    TooLarge,
    /// The engine does not evict, or has a flash tier already.
    #[error("a flash tier needs evictions, and can be added only once")]
    Unsuitable,
}

impl FlashOptions {
    /// Checks the options before the engine is opened, as
    /// [`Engine::add_flash`](crate::Engine::add_flash) will.
    pub fn check(&self, shards: u16, item_bytes_max: u32) -> Result<(), FlashLayoutError> {
        Layout::new(self, shards, item_bytes_max).map(drop)
    }
}

/// The position of a segment in its file.
#[derive(Clone, Copy)]
pub(super) struct FilePosition {
    pub(super) file: usize,
    pub(super) offset: u64,
}

pub(super) struct Layout {
    /// Segments of one shard, by file.
    per_file: Vec<u32>,
    segment_bytes: u32,
    unit_shift: u32,
}

impl Layout {
    pub(super) fn new(
        options: &FlashOptions,
        shards: u16,
        item_bytes_max: u32,
    ) -> Result<Self, FlashLayoutError> {
        let part = |bytes: &u64| bytes.saturating_sub(BLOCK) / u64::from(shards);
        let total = options.file_bytes.iter().map(part).fold(0, u64::saturating_add);
        if total > SHARD_BYTES_MAX {
            return Err(FlashLayoutError::TooLarge);
        }
        let largest = options.segment_bytes_max.clamp(SEGMENT_BYTES_MIN, SEGMENT_BYTES_MAX);
        let for_items = (u64::from(item_bytes_max) + 2 * BLOCK).min(SEGMENT_BYTES_MAX);
        let count = SEGMENTS_WANTED.max(total.div_ceil(largest)).min(total / for_items);
        // Room for a fraction of an item would stay unused.
        let items = (total / SEGMENTS_FEW + for_items / 2) / for_items;
        let items = items.min(options.items_per_segment.into()).max(1);
        let count = count.min(total / (items * for_items));
        // Each file can waste almost a segment.
        let least = SEGMENTS_MIN + options.file_bytes.len().saturating_sub(1) as u64;
        let segment_bytes = (total / count.max(least)).min(SEGMENT_BYTES_MAX) / BLOCK * BLOCK;
        let is_possible = |bytes: &u64| {
            (SEGMENT_BYTES_MIN..=(total / least).min(SEGMENT_BYTES_MAX)).contains(bytes)
                && bytes.is_multiple_of(BLOCK)
        };
        let given = options.segment_bytes.map(u64::from).filter(is_possible);
        let segment_bytes = given.unwrap_or(segment_bytes);
        if segment_bytes < SEGMENT_BYTES_MIN {
            let least_bytes = u64::from(shards) * least * SEGMENT_BYTES_MIN + BLOCK;
            return Err(FlashLayoutError::TooSmall { shards, least_bytes });
        }
        let segments = |bytes| (part(bytes) / segment_bytes) as u32;
        let unit = total.div_ceil(1 << 32).next_power_of_two().max(RECORD_ALIGN as u64);
        Ok(Self {
            per_file: options.file_bytes.iter().map(segments).collect(),
            segment_bytes: segment_bytes as u32,
            unit_shift: unit.ilog2(),
        })
    }

    /// Segments of one shard.
    pub(super) fn segments(&self) -> u32 {
        self.per_file.iter().sum()
    }

    pub(super) fn segments_per_file(&self) -> &[u32] {
        &self.per_file
    }

    pub(super) fn segment_bytes(&self) -> u32 {
        self.segment_bytes
    }

    pub(super) fn shard_bytes(&self) -> u64 {
        u64::from(self.segments()) * u64::from(self.segment_bytes)
    }

    /// The bytes that a record of `bytes` occupies, with its seal and padding.
    pub(super) fn stored_bytes(&self, bytes: usize) -> u32 {
        ((bytes + super::seal::SEAL_BYTES) as u32).next_multiple_of(1 << self.unit_shift)
    }

    pub(super) fn address(&self, segment: u32, offset: u32) -> u32 {
        let bytes = u64::from(segment) * u64::from(self.segment_bytes) + u64::from(offset);
        (bytes >> self.unit_shift) as u32
    }

    /// The segment of an address, and its offset there in bytes.
    pub(super) fn split(&self, address: u32) -> (u32, u32) {
        let (bytes, each) = (u64::from(address) << self.unit_shift, u64::from(self.segment_bytes));
        ((bytes / each) as u32, (bytes % each) as u32)
    }

    pub(super) fn position(&self, shard: ShardId, mut segment: u32, offset: u32) -> FilePosition {
        let mut file = 0;
        while segment >= self.per_file[file] {
            segment -= self.per_file[file];
            file += 1;
        }
        let before = u64::from(shard.0) * u64::from(self.per_file[file]) + u64::from(segment);
        let start = BLOCK + before * u64::from(self.segment_bytes);
        FilePosition { file, offset: start + u64::from(offset) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn segments_stay_inside_their_files_and_do_not_overlap() {
        let sizes: [&[u64]; 5] =
            [&[64 << 20], &[1 << 30], &[5 << 40], &[1 << 30, 70 << 20, 3 << 30], &[3 << 20; 4]];
        for (file_bytes, shards) in sizes.into_iter().flat_map(|it| [1, 3, 16].map(|n| (it, n))) {
            let options = FlashOptions::new(file_bytes.to_vec(), 1);
            let layout = Layout::new(&options, shards, 1 << 20).expect("large enough");
            let (each, mut ends) = (u64::from(layout.segment_bytes), vec![BLOCK; file_bytes.len()]);
            assert!(u64::from(layout.segments()) >= SEGMENTS_MIN);
            for shard in (0..shards).map(ShardId) {
                for segment in 0..layout.segments() {
                    let at = layout.position(shard, segment, 0);
                    assert_eq!(at.offset, ends[at.file]);
                    ends[at.file] += each;
                    let last = layout.segment_bytes - FLASH_BLOCK_BYTES;
                    assert_eq!(layout.split(layout.address(segment, last)), (segment, last));
                }
            }
            assert!(ends.iter().zip(file_bytes).all(|(end, bytes)| end <= bytes));
        }
    }

    #[test]
    fn the_largest_items_fill_their_segments() {
        for (file_mib, item_mib) in [(128, 1), (256, 5), (512, 5), (700, 5), (4096, 32)] {
            let mut options = FlashOptions::new(vec![file_mib << 20], 1);
            options.items_per_segment = 4;
            let layout = Layout::new(&options, 2, item_mib << 20).expect("large enough");
            let items = 2 * layout.segments() * (layout.segment_bytes >> 20).div_euclid(item_mib);
            assert!(u64::from(items * item_mib) > file_mib * 9 / 10, "{file_mib}, {item_mib}");
        }
    }

    #[test]
    fn the_smallest_file_that_the_error_names_works() {
        let layout = |bytes| Layout::new(&FlashOptions::new(vec![bytes], 1), 5, 1 << 20);
        let Err(FlashLayoutError::TooSmall { least_bytes, .. }) = layout(1000) else {
            panic!("it is too small")
        };
        assert!(layout(least_bytes).is_ok() && layout(least_bytes - 1).is_err());
        assert!(matches!(layout(u64::MAX), Err(FlashLayoutError::TooLarge)));
    }
}
