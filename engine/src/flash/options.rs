//! The options of a flash tier, and the settings that can change while it runs.

use std::sync::atomic::{AtomicU32, Ordering};

/// Writes start and end at multiples of this many bytes. The first block of each file is left to
/// the caller, for a label.
pub const FLASH_BLOCK_BYTES: u32 = 4096;

/// The default of [`FlashSettings::value_bytes_min`].
pub(crate) const VALUE_BYTES_MIN: u32 = 512;

/// Options of [`Engine::add_flash`](crate::Engine::add_flash).
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct FlashOptions {
    /// The length of each file. Every shard uses an equal part of each.
    pub file_bytes: Vec<u64>,
    /// A random number, different at each start. It keeps old contents of the files from passing
    /// as records.
    pub identity: u64,
    /// The largest segment. A segment is the unit in which space is reused.
    pub segment_bytes_max: u64,
    /// A segment has room for this many of the largest items, unless that leaves far fewer than 32
    /// segments. The end of a segment is unused if the next record does not fit there.
    pub items_per_segment: u32,
    /// Overrides the size that follows from the other options: see
    /// [`Engine::saved_flash_layout`](crate::Engine::saved_flash_layout).
    pub segment_bytes: Option<u32>,
    /// The write buffers of each shard, in addition to the memory limit.
    pub write_buffer_bytes: u64,
    /// Reads start and end at multiples of this: a power of two up to [`FLASH_BLOCK_BYTES`].
    pub read_alignment: u32,
    /// While a write to the disk has taken longer, records that find no write buffer are evicted.
    /// Otherwise the writes of clients wait for one.
    pub wait_millis: u64,
    /// Limits the wear of the disk.
    pub write_bytes_per_day: Option<u64>,
}

impl FlashOptions {
    /// The default options for files of these lengths.
    pub fn new(file_bytes: Vec<u64>, identity: u64) -> Self {
        Self {
            file_bytes,
            identity,
            segment_bytes_max: 64 << 20,
            items_per_segment: 1,
            segment_bytes: None,
            write_buffer_bytes: 4 << 20,
            read_alignment: FLASH_BLOCK_BYTES,
            wait_millis: 100,
            write_bytes_per_day: None,
        }
    }
}

/// The settings of a flash tier that any thread can change at any time.
#[derive(Debug)]
pub struct FlashSettings {
    value_bytes_min: AtomicU32,
    recache_rate: AtomicU32,
    /// The bits of an `f32`.
    live_share_max: AtomicU32,
}

impl Default for FlashSettings {
    fn default() -> Self {
        Self {
            value_bytes_min: AtomicU32::new(VALUE_BYTES_MIN),
            recache_rate: AtomicU32::new(100),
            live_share_max: AtomicU32::new(0.8_f32.to_bits()),
        }
    }
}

impl FlashSettings {
    /// Shorter values stay in memory, or are evicted.
    pub fn value_bytes_min(&self) -> u32 {
        self.value_bytes_min.load(Ordering::Relaxed)
    }

    /// Changes [`FlashSettings::value_bytes_min`].
    pub fn set_value_bytes_min(&self, bytes: u32) {
        self.value_bytes_min.store(bytes, Ordering::Relaxed);
    }

    /// One in this many hits on flash moves its record back to memory; none if it is 0.
    pub fn recache_rate(&self) -> u32 {
        self.recache_rate.load(Ordering::Relaxed)
    }

    /// Changes [`FlashSettings::recache_rate`].
    pub fn set_recache_rate(&self, rate: u32) {
        self.recache_rate.store(rate, Ordering::Relaxed);
    }

    /// A segment is cleaned only if less than this share of it is live.
    pub fn live_share_max(&self) -> f32 {
        f32::from_bits(self.live_share_max.load(Ordering::Relaxed))
    }

    /// Changes [`FlashSettings::live_share_max`].
    pub fn set_live_share_max(&self, share: f32) {
        self.live_share_max.store(share.to_bits(), Ordering::Relaxed);
    }
}
