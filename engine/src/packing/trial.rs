//! Estimates what compression would gain, by packing a sample of the records.
//!
//! A record's chance to be in the sample follows its bytes (Duffield, Lund and Thorup, "Priority
//! Sampling for Estimation of Arbitrary Subset Sums", JACM 2007).

use std::collections::BTreeMap;

use super::codec::{Compressor, Encoder, is_promising};
use super::sample::ValueSample;
use crate::hash::KeyHash;
use crate::limits::{INDEX_BYTES_PER_KEY, PLAIN_SHARE};
use crate::record::HEADER_BYTES;
use crate::time::Seconds;

const SAMPLE_BYTES_MAX: usize = 1 << 20;
/// The start of a longer value represents it.
const VALUE_BYTES_MAX: usize = 32 * 1024;

/// A sample of about 1 MiB of a node's values.
#[derive(Default)]
pub struct CompressionTrial {
    /// By their priority, and their hash.
    records: BTreeMap<(u64, u64), TrialRecord>,
    bytes: usize,
    /// The highest priority that has found no room.
    threshold: u64,
}

struct TrialRecord {
    /// The memory of all records that it represents, and the part of it that is their values.
    bytes: u64,
    value_share: f64,
    /// Empty if it would not be packed.
    value: Box<[u8]>,
}

impl TrialRecord {
    fn cost(&self) -> usize {
        self.value.len() + 2 * size_of::<Self>()
    }
}

impl CompressionTrial {
    /// Offers a record that represents `weight` records.
    pub fn add(&mut self, key: &[u8], value: &[u8], weight: u64) {
        let own_bytes = HEADER_BYTES + INDEX_BYTES_PER_KEY + key.len() + value.len();
        // Callers select their records by some bits of the hash.
        let dice = KeyHash::of(key).0.wrapping_mul(0x9e37_79b9_7f4a_7c15);
        let bytes = own_bytes as u64 * weight;
        let priority = (bytes as f64 * u64::MAX as f64 / dice as f64) as u64;
        if priority <= self.threshold {
            return;
        }
        let kept = if is_promising(value) { value.len().min(VALUE_BYTES_MAX) } else { 0 };
        let record = TrialRecord {
            bytes,
            value_share: value.len() as f64 / own_bytes as f64,
            value: value[..kept].into(),
        };
        self.bytes += record.cost();
        self.records.insert((priority, dice), record);
        while self.bytes > SAMPLE_BYTES_MAX
            && let Some(((priority, _), least)) = self.records.pop_first()
        {
            (self.bytes, self.threshold) = (self.bytes - least.cost(), priority);
        }
    }

    /// The factor by which a full cache would hold more records. Each trial comes with the bytes of
    /// the records that it has sampled. Cost: tens of milliseconds.
    pub fn gain(trials: &[(&Self, u64)]) -> f64 {
        let mut sample = ValueSample::default();
        // Every second record is for the training, and the others are measured.
        let training =
            trials.iter().flat_map(|(trial, _)| trial.records.values().skip(1).step_by(2));
        training.filter(|it| !it.value.is_empty()).for_each(|it| sample.add(&it.value));
        let encoder = sample.train().and_then(|bytes| Encoder::new(0, Seconds(0), &bytes));
        let saved: f64 = trials
            .iter()
            .map(|(trial, bytes)| trial.saved_share(encoder.as_deref()) * *bytes as f64)
            .sum();
        let all = trials.iter().map(|(_, bytes)| bytes).sum::<u64>().max(1) as f64;
        let plain = 1.0 / PLAIN_SHARE as f64;
        plain + (1.0 - plain) * all / (all - saved)
    }

    fn saved_share(&self, encoder: Option<&Encoder>) -> f64 {
        let (mut compressor, mut saved, mut all) = (Compressor::default(), 0.0, 0.0);
        for TrialRecord { bytes, value_share, value } in self.records.values().step_by(2) {
            let weight = self.threshold.max(*bytes) as f64;
            let shrunk = value.len() - compressor.measure(value, encoder);
            saved += weight * value_share * shrunk as f64 / value.len().max(1) as f64;
            all += weight;
        }
        saved / all.max(1.0)
    }
}
