//! Counts the writes of a shard for the node's clock, and keeps a sample of its records.
//!
//! The head of a queue says nothing about the rest, because similar records arrive together. The
//! sample shows what the whole shard holds, at a cost that does not grow with it. Each written byte
//! has the same chance to select its record, so a few large records are not overlooked.

use crate::flash::VALUE_BYTES_MIN;
use crate::hash::KeyHash;
use crate::record::{AGE_MAX, RecordView};
use crate::shard::price::Worth;
use crate::shard::records::Records;
use crate::shared::Shared;
use crate::version::Version;

/// Samples in a full shard.
const SAMPLES: u64 = 512;
/// Older samples that are checked for each new one, so that most samples are alive.
const CHECKS_PER_SAMPLE: usize = 3;
const TICKS: usize = AGE_MAX as usize + 1;

struct Sample {
    hash: KeyHash,
    version: Version,
    /// The written bytes that it represents.
    bytes: u64,
}

impl Sample {
    fn find<'s>(&self, shared: &'s Shared, records: &Records) -> Option<RecordView<'s>> {
        let view = |location| RecordView::at(&shared.arena, location);
        let is_same = |location| view(location).version() == self.version;
        let place = records.index().find(&records.part(shared).index, self.hash, is_same)?;
        Some(view(place.location))
    }
}

/// What a shard knows about the ages of its records without a walk.
#[derive(Default)]
pub(super) struct Census {
    /// Bytes until the next sample, and their number after the last one.
    left: i64,
    stride: i64,
    /// The bytes by which the next sample advances the clock.
    aging: u64,
    /// All bytes up to the last sample.
    pub(super) written: u64,
    published: u64,
    /// The end of the log after the last copied record. Such a record can be old in a new slab.
    pub(super) copied_until: u64,
    samples: Vec<Sample>,
    next_checked: usize,
    /// The last end of the log that was seen in each recent tick, and the latest of these ticks.
    log_ends: [u64; TICKS],
    tick: u32,
}

impl Census {
    /// Counts a new record of `bytes`, which advances the clock by `aging` bytes.
    #[inline(always)]
    pub(super) fn count(
        &mut self,
        (shared, records): (&Shared, &Records),
        (hash, version): (KeyHash, Version),
        bytes: u64,
        aging: u64,
    ) {
        self.aging += aging;
        self.left -= bytes as i64;
        if self.left < 0 {
            self.take_sample(shared, records, hash, version);
        }
    }

    #[cold]
    fn take_sample(&mut self, shared: &Shared, records: &Records, hash: KeyHash, version: Version) {
        let (written, limit) = ((self.stride - self.left) as u64, shared.plain_limit());
        self.written += written;
        shared.clock.advance(std::mem::take(&mut self.aging), limit);
        self.observe(shared.clock.tick(), records.slabs.next_sequence());
        for _ in 0..CHECKS_PER_SAMPLE.min(self.samples.len()) {
            self.next_checked = (self.next_checked + 1) % self.samples.len();
            if self.samples[self.next_checked].find(shared, records).is_none() {
                self.samples.swap_remove(self.next_checked);
            }
        }
        // A fixed stride could select the same kind of record from a periodic load each time.
        let (mean, mut bytes) = (limit / u64::from(shared.options.shards) / SAMPLES + 16, 0);
        let mut dice = hash.0 ^ version.0;
        while self.left < 0 {
            dice = dice.wrapping_mul(0x9e37_79b9_7f4a_7c15).wrapping_add(1);
            self.left += (mean / 2 + (dice >> 32) % mean) as i64;
            bytes += mean;
        }
        self.stride = self.left;
        self.samples.reserve((4 * SAMPLES as usize).saturating_sub(self.samples.len()));
        self.samples.push(Sample { hash, version, bytes });
    }

    /// Notes the end of the log in this tick.
    #[inline]
    pub(super) fn observe(&mut self, tick: u32, log_end: u64) {
        let before = self.log_ends[self.tick as usize % TICKS];
        for skipped in 1..tick.wrapping_sub(self.tick).min(TICKS as u32) {
            self.log_ends[tick.wrapping_sub(skipped) as usize % TICKS] = before;
        }
        (self.log_ends[tick as usize % TICKS], self.tick) = (log_end, tick);
    }

    /// Whether the log had passed `sequence` at least `age` ticks ago.
    #[inline]
    pub(super) fn is_older(&self, sequence: u64, age: u8) -> bool {
        age == 0 || sequence < self.log_ends[self.tick.wrapping_sub(age.into()) as usize % TICKS]
    }

    /// Estimates which part of the records is too short for flash, if there were writes since.
    pub(super) fn publish_short(&mut self, shared: &Shared, records: &Records) {
        if std::mem::replace(&mut self.published, self.written) == self.written {
            return;
        }
        let least = shared.flash.get().map_or(VALUE_BYTES_MIN, |it| it.settings.value_bytes_min());
        let (mut short, mut all) = (0, 0);
        for sample in &self.samples {
            if let Some(view) = sample.find(shared, records) {
                short += if view.plain_len() < least as usize { sample.bytes } else { 0 };
                all += sample.bytes;
            }
        }
        records.part(shared).counters.short_permille.set(1000 * short / all.max(1));
    }

    /// The lowest worth up to which the records have `1 / share` of the shard's bytes. A shard
    /// without a sample has too little to choose from.
    pub(super) fn quantile(
        &self,
        (shared, records): (&Shared, &Records),
        share: u64,
        worth_of: impl Fn(RecordView<'_>) -> Worth,
    ) -> Worth {
        let mut bytes = [0; Worth::MAX.0 as usize + 1];
        for sample in &self.samples {
            if let Some(view) = sample.find(shared, records).filter(|view| !view.is_lock()) {
                bytes[usize::from(worth_of(view).0)] += sample.bytes;
            }
        }
        let (wanted, mut sum) = (bytes.iter().sum::<u64>() / share, 0);
        let reached = bytes.iter().position(|bytes| {
            sum += bytes;
            sum > wanted
        });
        Worth(reached.map_or(Worth::MAX.0 - 1, |worth| worth as u16))
    }
}
