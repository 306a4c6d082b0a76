//! Counts sampled records by prefix, size and time to live, in bounded memory.

use std::collections::HashMap;

use super::{MemoryReport, RecordGroup};
use crate::key_text::escape;
use crate::prefixes::PrefixRule;

/// With this many prefixes, the smaller half joins the other prefixes. Records are sampled in an
/// order that is independent of their keys, so a large prefix stays from its first records on.
const PREFIXES_MAX: usize = 2048;
/// With fewer sampled records, a small prefix is not named.
const RECORDS_MIN: u64 = 4;
/// The longest value of each group.
const VALUE_SIZES: [(usize, &str); 8] = [
    (64, "up to 64 B"),
    (256, "up to 256 B"),
    (1 << 10, "up to 1 KiB"),
    (4 << 10, "up to 4 KiB"),
    (16 << 10, "up to 16 KiB"),
    (128 << 10, "up to 128 KiB"),
    (1 << 20, "up to 1 MiB"),
    (usize::MAX, "over 1 MiB"),
];
/// The longest remaining time of each group, in seconds.
const TIMES_TO_LIVE: [(u64, &str); 7] = [
    (60, "up to 1 min"),
    (600, "up to 10 min"),
    (3600, "up to 1 h"),
    (86_400, "up to 1 day"),
    (7 * 86_400, "up to 7 days"),
    (u32::MAX as u64, "over 7 days"),
    (u64::MAX, "no expiry"),
];

/// The properties of a record that a [`Census`] needs.
#[derive(Clone, Copy, Debug)]
pub struct SampledRecord<'r> {
    /// The key.
    pub key: &'r [u8],
    /// The length of the value.
    pub value_bytes: usize,
    /// The length of the whole record.
    pub bytes: usize,
    /// What it would take more without compression.
    pub saved_bytes: usize,
    /// Time until it expires; `None`: never.
    pub ttl_seconds: Option<u32>,
    /// Whether it was read since it was last stored.
    pub is_read: bool,
}

/// The sums over a sample of records. It takes less than 1 MiB.
pub struct Census {
    rule: PrefixRule,
    sampled: u64,
    total: RecordGroup,
    prefixes: HashMap<Box<[u8]>, RecordGroup>,
    other_prefixes: RecordGroup,
    value_sizes: [RecordGroup; VALUE_SIZES.len()],
    times_to_live: [RecordGroup; TIMES_TO_LIVE.len()],
    /// The sums of the squared lengths, times the weight and times its square.
    squares: [f64; 2],
}

impl Census {
    /// Creates an empty census.
    pub fn new(rule: PrefixRule) -> Self {
        Self {
            rule,
            sampled: 0,
            total: RecordGroup::default(),
            prefixes: HashMap::new(),
            other_prefixes: RecordGroup::default(),
            value_sizes: Default::default(),
            times_to_live: Default::default(),
            squares: [0.0; 2],
        }
    }

    /// Counts a record as `weight` records.
    pub fn add(&mut self, record: SampledRecord<'_>, weight: u64) {
        let (bytes, unread) = (record.bytes as u64 * weight, u64::from(!record.is_read));
        let counts = RecordGroup {
            records: weight,
            bytes,
            never_read_records: unread * weight,
            never_read_bytes: unread * bytes,
            saved_bytes: record.saved_bytes as u64 * weight,
            ..RecordGroup::default()
        };
        self.sampled += 1;
        self.squares[0] += bytes as f64 * record.bytes as f64;
        self.squares[1] += bytes as f64 * bytes as f64;
        self.total.add(&counts);
        let size = VALUE_SIZES.partition_point(|(most, _)| *most < record.value_bytes);
        self.value_sizes[size].add(&counts);
        let ttl = record.ttl_seconds.map_or(u64::MAX, u64::from);
        self.times_to_live[TIMES_TO_LIVE.partition_point(|(most, _)| *most < ttl)].add(&counts);
        let prefix = self.rule.prefix_of(record.key);
        match self.prefixes.get_mut(prefix) {
            Some(group) => group.add(&counts),
            None => self.add_prefix(prefix, counts),
        }
    }

    /// An upper estimate for the standard error of a share, if the sample had this `fraction` of
    /// the keys.
    pub fn share_error(&self, fraction: f64) -> f64 {
        let variance = self.squares[1] - fraction * self.squares[0];
        0.5 * variance.max(0.0).sqrt() / self.total.bytes.max(1) as f64
    }

    /// The estimates for all keys, if the sample had this `fraction` of them.
    pub fn into_report(mut self, fraction: f64) -> MemoryReport {
        if fraction < 1.0 {
            self.drop_rare_prefixes();
        }
        let scale = |count: u64| (count as f64 / fraction).round() as u64;
        let named = |name: &str, group: &RecordGroup| RecordGroup {
            name: name.to_owned(),
            records: scale(group.records),
            bytes: scale(group.bytes),
            share: 0.0,
            saved_bytes: scale(group.saved_bytes),
            never_read_records: scale(group.never_read_records),
            never_read_bytes: scale(group.never_read_bytes),
        };
        let sizes = VALUE_SIZES.iter().zip(&self.value_sizes);
        let times = TIMES_TO_LIVE.iter().zip(&self.times_to_live);
        MemoryReport {
            total: named("", &self.total),
            sampled_records: self.sampled,
            share_error: self.share_error(fraction),
            prefixes: self.prefixes.iter().map(|(key, group)| named(&escape(key), group)).collect(),
            other_prefixes: named("", &self.other_prefixes),
            value_sizes: sizes.map(|((_, name), group)| named(name, group)).collect(),
            times_to_live: times.map(|((_, name), group)| named(name, group)).collect(),
            ..MemoryReport::default()
        }
    }

    /// A record that is alone in its prefix would be reported as many.
    fn drop_rare_prefixes(&mut self) {
        let small_bytes = self.total.bytes / 1000;
        let is_rare =
            |group: &RecordGroup| group.records < RECORDS_MIN && group.bytes < small_bytes;
        for (_, group) in self.prefixes.extract_if(|_, group| is_rare(group)) {
            self.other_prefixes.add(&group);
        }
    }

    fn add_prefix(&mut self, prefix: &[u8], counts: RecordGroup) {
        if self.prefixes.len() >= PREFIXES_MAX {
            let mut sizes: Vec<u64> = self.prefixes.values().map(|group| group.bytes).collect();
            let median = *sizes.select_nth_unstable(PREFIXES_MAX / 2).1;
            for (_, group) in self.prefixes.extract_if(|_, group| group.bytes <= median) {
                self.other_prefixes.add(&group);
            }
        }
        self.prefixes.insert(prefix.into(), counts);
    }
}
