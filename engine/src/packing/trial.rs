//! Estimates what compression would gain, by packing a sample of the records.
//!
//! A record's chance to be in the sample follows its bytes (Duffield, Lund and Thorup, "Priority
//! Sampling for Estimation of Arbitrary Subset Sums", JACM 2007).

use std::collections::BTreeMap;

use super::codec::{Compressor, Encoder, is_promising};
use super::sample::ValueSample;
use crate::hash::KeyHash;
use crate::limits::{
    INDEX_BYTES_PER_KEY, PACKED_VALUE_BYTES_MAX, PACKED_VALUE_BYTES_MIN, PLAIN_SHARE,
};
use crate::record::{HEADER_BYTES, RecordView};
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

/// The parts of the sampled memory, each from 0 to 1. The rest is packed already.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
#[non_exhaustive]
pub struct TrialOutcome {
    /// Plain records that can be packed.
    pub packable: f64,
    /// What packing them would free.
    pub savable: f64,
    /// Records whose values do not shrink.
    pub incompressible: f64,
    /// Records whose values are too short to be packed.
    pub too_short: f64,
    /// Records whose values are too long.
    pub too_long: f64,
    /// Records whose keys have a plain prefix.
    pub excepted: f64,
}

impl TrialOutcome {
    /// The factor by which a full cache would hold more records than at the present `ratio`.
    pub fn gain(&self, ratio: f64) -> f64 {
        (full_gain(ratio / (1.0 - self.savable)) / ratio).max(1.0)
    }
}

/// The ratio of a full cache with its plain window, if its packed records have `ratio`.
pub(crate) fn full_gain(ratio: f64) -> f64 {
    let plain = 1.0 / PLAIN_SHARE as f64;
    plain + (1.0 - plain) * ratio
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Form {
    Plain,
    Packed,
    Excepted,
}

struct TrialRecord {
    /// The memory of all records that it represents, and the part of it that is their values.
    bytes: u64,
    value_share: f64,
    value_len: usize,
    form: Form,
    /// Empty if it would not be packed.
    value: Box<[u8]>,
}

impl TrialRecord {
    fn cost(&self) -> usize {
        self.value.len() + 2 * size_of::<Self>()
    }
}

impl CompressionTrial {
    /// Offers a plain record that represents `weight` records.
    pub fn add(&mut self, key: &[u8], value: &[u8], weight: u64) {
        self.offer(key, (value, Form::Plain), weight as f64);
    }

    pub(crate) fn add_view(&mut self, view: RecordView<'_>, is_excepted: bool, weight: f64) {
        let form = match view.is_packed() {
            true => Form::Packed,
            false if is_excepted => Form::Excepted,
            false => Form::Plain,
        };
        self.offer(view.key(), (view.stored_value(), form), weight);
    }

    fn offer(&mut self, key: &[u8], (value, form): (&[u8], Form), weight: f64) {
        let own_bytes = (HEADER_BYTES + INDEX_BYTES_PER_KEY + key.len() + value.len()) as f64;
        // Callers select their records by some bits of the hash.
        let dice = KeyHash::of(key).0.wrapping_mul(0x9e37_79b9_7f4a_7c15);
        let priority = (own_bytes * weight * u64::MAX as f64 / dice as f64) as u64;
        if priority <= self.threshold {
            return;
        }
        let is_tried = form == Form::Plain && is_promising(value);
        let record = TrialRecord {
            bytes: (own_bytes * weight) as u64,
            value_share: value.len() as f64 / own_bytes,
            value_len: value.len(),
            form,
            value: value[..if is_tried { value.len().min(VALUE_BYTES_MAX) } else { 0 }].into(),
        };
        self.bytes += record.cost();
        self.records.insert((priority, dice), record);
        while self.bytes > SAMPLE_BYTES_MAX
            && let Some(((priority, _), least)) = self.records.pop_first()
        {
            (self.bytes, self.threshold) = (self.bytes - least.cost(), priority);
        }
    }

    /// The factor by which a full cache of plain records would hold more of them: see
    /// [`CompressionTrial::evaluate`].
    pub fn gain(trials: &[(&Self, u64)]) -> f64 {
        Self::evaluate(trials).gain(1.0)
    }

    /// Each trial comes with the bytes of the records that it has sampled. Cost: tens of
    /// milliseconds.
    pub fn evaluate(trials: &[(&Self, u64)]) -> TrialOutcome {
        let mut sample = ValueSample::default();
        // Every second value is for the training, and the others are measured.
        let training = trials.iter().flat_map(|(trial, _)| trial.tried().skip(1).step_by(2));
        training.for_each(|it| sample.add(&it.value));
        let encoder = sample.train().and_then(|bytes| Encoder::new(0, Seconds(0), &bytes));
        let all = trials.iter().map(|(_, bytes)| bytes).sum::<u64>().max(1) as f64;
        let mut outcome = TrialOutcome::default();
        for (trial, bytes) in trials {
            trial.add_to(&mut outcome, *bytes as f64 / all, encoder.as_deref());
        }
        outcome
    }

    fn tried(&self) -> impl Iterator<Item = &TrialRecord> {
        self.records.values().filter(|it| !it.value.is_empty())
    }

    /// Adds the records, which represent this `share` of the memory.
    fn add_to(&self, outcome: &mut TrialOutcome, share: f64, encoder: Option<&Encoder>) {
        let weight = |record: &TrialRecord| self.threshold.max(record.bytes) as f64;
        let (scale, mut tried) = (share / self.records.values().map(weight).sum::<f64>(), 0.0);
        for record in self.records.values() {
            *match record.form {
                Form::Packed => continue,
                Form::Excepted => &mut outcome.excepted,
                _ if record.value_len < PACKED_VALUE_BYTES_MIN => &mut outcome.too_short,
                _ if record.value_len > PACKED_VALUE_BYTES_MAX => &mut outcome.too_long,
                _ if record.value.is_empty() => &mut outcome.incompressible,
                Form::Plain => &mut tried,
            } += scale * weight(record);
        }
        let scale = tried / self.tried().step_by(2).map(weight).sum::<f64>();
        let mut compressor = Compressor::default();
        for record @ TrialRecord { value, value_share, .. } in self.tried().step_by(2) {
            let (part, shrunk) =
                (scale * weight(record), value.len() - compressor.measure(value, encoder));
            outcome.savable += part * value_share * shrunk as f64 / value.len() as f64;
            *if shrunk > 0 { &mut outcome.packable } else { &mut outcome.incompressible } += part;
        }
    }
}
