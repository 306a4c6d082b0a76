//! Counts the writes of a shard for the node's clock, and keeps a sample of its records.
//!
//! The head of a queue says nothing about the rest, because similar records arrive together. The
//! sample shows what the whole shard holds, at a cost that does not grow with it. Each written byte
//! has the same chance to select its record, so a few large records are not overlooked.

use crate::aging::TakenRoom;
use crate::flash::VALUE_BYTES_MIN;
use crate::hash::KeyHash;
use crate::record::RecordView;
use crate::shard::records::Records;
use crate::shared::Shared;
use crate::version::Version;

/// Samples in a full shard.
const SAMPLES: u64 = 512;
/// A shard with few records has fewer, because each eviction pays a larger part of their visits.
const RECORDS_PER_SAMPLE: u64 = 24;
const SAMPLES_MIN: u64 = 128;
/// Older samples that are checked for each new one, so that most samples are alive.
const CHECKS_PER_SAMPLE: usize = 3;

struct Sample {
    hash: KeyHash,
    version: Version,
    /// The written bytes that it represents.
    bytes: u64,
    /// The length of its record when that was written. The packer may have changed it since.
    record_bytes: u64,
}

impl Sample {
    #[inline(always)]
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
    pub(super) room: TakenRoom,
    /// All bytes up to the last sample.
    pub(super) written: u64,
    published: u64,
    /// The end of the log after the last copied record.
    pub(super) copied_until: u64,
    samples: Vec<Sample>,
    next_checked: usize,
}

impl Census {
    /// Counts a new record of `bytes`.
    #[inline(always)]
    pub(super) fn count(
        &mut self,
        (shared, records): (&Shared, &Records),
        (hash, version): (KeyHash, Version),
        bytes: u64,
    ) {
        self.left -= bytes as i64;
        if self.left < 0 {
            self.take_sample(shared, records, hash, version, bytes);
        }
    }

    /// All bytes so far.
    #[inline]
    pub(super) fn written_exactly(&self) -> u64 {
        self.written + (self.stride - self.left) as u64
    }

    #[cold]
    fn take_sample(
        &mut self,
        shared: &Shared,
        records: &Records,
        hash: KeyHash,
        version: Version,
        record_bytes: u64,
    ) {
        self.written = self.written_exactly();
        let (live, share) = (records.part(shared).counters.bytes.value(), shared.share_bytes());
        shared.clock.advance(self.room.take(live, share), shared.pool.limit().max(1));
        for _ in 0..CHECKS_PER_SAMPLE.min(self.samples.len()) {
            self.next_checked = (self.next_checked + 1) % self.samples.len();
            if self.samples[self.next_checked].find(shared, records).is_none() {
                self.samples.swap_remove(self.next_checked);
            }
        }
        let records_max = share / (live / records.index().keys().max(1)).max(1);
        let count = (records_max / RECORDS_PER_SAMPLE).clamp(SAMPLES_MIN, SAMPLES);
        // A fixed stride could select the same kind of record from a periodic load each time.
        let (mean, mut bytes) =
            (shared.plain_limit() / u64::from(shared.options.shards) / count + 16, 0);
        let mut dice = hash.0 ^ version.0;
        while self.left < 0 {
            dice = dice.wrapping_mul(0x9e37_79b9_7f4a_7c15).wrapping_add(1);
            self.left += (mean / 2 + (dice >> 32) % mean) as i64;
            bytes += mean;
        }
        self.stride = self.left;
        self.samples.reserve((4 * SAMPLES as usize).saturating_sub(self.samples.len()));
        self.samples.push(Sample { hash, version, bytes, record_bytes });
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

    /// The sampled records that are alive, each with the bytes of memory that it represents.
    pub(super) fn sampled<'s>(
        &self,
        shared: &'s Shared,
        records: &Records,
    ) -> impl Iterator<Item = (RecordView<'s>, u64)> {
        self.samples.iter().filter_map(move |sample| {
            let view = sample.find(shared, records)?;
            // A corrupted length must not outweigh the rest.
            let bytes = sample.record_bytes.min(view.total() as u64);
            Some((view, sample.bytes * bytes / sample.record_bytes))
        })
    }
}
