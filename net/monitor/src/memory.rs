//! What fills the memory of a node or a cluster: the result of `ringctl memory`.
//!
//! - `census`: the sums over a sample of records.
//! - `reads`: the hit ratios of recent reads.

mod census;
mod reads;
#[cfg(test)]
mod tests;

use std::collections::HashMap;

use ringcache_engine::FlashStats;
use serde::{Deserialize, Serialize};

pub use census::{Census, SampledRecord};
pub use reads::RecentReads;

/// How keys are grouped, and whose records are counted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct MemoryQuery {
    /// The records to count.
    pub scope: MemoryScope,
    /// The byte that ends a prefix; by default the node's `-D`.
    pub delimiter: Option<u8>,
    /// The number of delimiters in a prefix, if the key has that many.
    pub depth: u8,
    /// With a depth of 1: whether a prefix stays whole although nearly all keys have it. Releases
    /// up to 0.5.0 never split one, and refuse this field.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_unsplit: bool,
    /// Maximum number of prefixes to name.
    pub limit: usize,
    /// Whether nodes that hide their keys from the page (`-X`, `-W`) name no prefixes.
    pub is_for_page: bool,
}

impl Default for MemoryQuery {
    fn default() -> Self {
        Self {
            scope: MemoryScope::Cluster,
            delimiter: None,
            depth: 1,
            is_unsplit: false,
            limit: 10,
            is_for_page: false,
        }
    }
}

/// The records that a [`MemoryReport`] counts. Outside of a cluster, all scopes are the same.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum MemoryScope {
    /// Each record of the cluster once, at its primary.
    Cluster,
    /// All records of this node, including those that it has as a replica or during a move.
    Node,
    /// This node's part of [`MemoryScope::Cluster`].
    Served,
}

/// Live records by prefix, size and time to live. All counts are estimates unless `is_exact`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct MemoryReport {
    /// The number of nodes whose records are counted.
    pub nodes: u32,
    /// The sum of their `-m`.
    pub limit_bytes: u64,
    /// The part on flash; `None` if none of the nodes has a flash tier.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub flash: Option<FlashUsage>,
    /// All live records, in memory and on flash.
    pub total: RecordGroup,
    /// The number of records that were examined.
    pub sampled_records: u64,
    /// Whether every record was examined.
    pub is_exact: bool,
    /// An estimate for the standard error of a group's share of the bytes, from 0 to 1.
    pub share_error: f64,
    /// The largest prefixes, [escaped](crate::key_text), in descending order of their bytes. The
    /// empty name has the keys without a delimiter.
    pub prefixes: Vec<RecordGroup>,
    /// The records of all other prefixes.
    pub other_prefixes: RecordGroup,
    /// Records by the length of their values, in ascending order. Groups may be empty.
    pub value_sizes: Vec<RecordGroup>,
    /// Records by their remaining time to live, in ascending order. Groups may be empty.
    pub times_to_live: Vec<RecordGroup>,
    /// The effect of less or more memory; `None` while there are too few reads, and with flash,
    /// which the estimates do not simulate.
    pub sizing: Option<SizingReport>,
    /// What `--compress` would gain on the nodes that run without it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub compression: Option<CompressionEstimate>,
    /// The time that the other nodes have spent on compressing since they started.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub compression_cpu_seconds: Option<f64>,
    /// Why records in memory are not compressed, or would not be.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub uncompressed: Option<UncompressedBytes>,
    /// Why records are missing from this report.
    pub errors: Vec<String>,
}

/// What `--compress` would gain.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct CompressionEstimate {
    /// The number of nodes that it is for.
    pub nodes: u32,
    /// The factor by which they would hold more records.
    pub gain: f64,
    /// The hit ratio with these, or with four times the present ones if that is less.
    pub hit_ratio: Option<f64>,
}

/// Estimates for the bytes of uncompressed records, by the reason.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct UncompressedBytes {
    /// They are new or hot, or the node has room.
    pub not_needed: u64,
    /// What compressing those would free.
    pub savable: u64,
    /// They do not shrink, as after a client's compression.
    pub incompressible: u64,
    /// Their values are too short.
    pub too_short: u64,
    /// Their values are too long.
    pub too_long: u64,
    /// `--compress-except` names them.
    pub excepted: u64,
    /// The prefixes of that flag that no sampled key has, [escaped](crate::key_text).
    pub unused_exceptions: Vec<String>,
}

impl UncompressedBytes {
    fn plus(mut self, other: Self) -> Self {
        self.not_needed += other.not_needed;
        self.savable += other.savable;
        self.incompressible += other.incompressible;
        self.too_short += other.too_short;
        self.too_long += other.too_long;
        self.excepted += other.excepted;
        self.unused_exceptions.retain(|prefix| other.unused_exceptions.contains(prefix));
        self
    }
}

/// The records on flash, and the room for them.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct FlashUsage {
    /// The number of records.
    pub records: u64,
    /// Their keys, values and headers.
    pub bytes: u64,
    /// The size of the files.
    pub limit_bytes: u64,
    /// The memory of their index.
    pub index_bytes: u64,
}

impl FlashUsage {
    /// The usage of a whole node.
    pub fn of(stats: FlashStats) -> Self {
        let FlashStats { records, live_bytes, capacity_bytes, index_bytes, .. } = stats;
        Self { records, bytes: live_bytes, limit_bytes: capacity_bytes, index_bytes }
    }

    fn add(&mut self, other: Self) {
        self.records += other.records;
        self.bytes += other.bytes;
        self.limit_bytes += other.limit_bytes;
        self.index_bytes += other.index_bytes;
    }
}

/// Records that have something in common.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct RecordGroup {
    /// A prefix, or a range with its unit.
    pub name: String,
    /// The number of records.
    pub records: u64,
    /// Their keys, values and headers.
    pub bytes: u64,
    /// The group's part of all bytes, from 0 to 1.
    pub share: f64,
    /// The records that nobody has read since they were last stored.
    pub never_read_records: u64,
    /// Their bytes.
    pub never_read_bytes: u64,
    /// What compression saves, in addition to `bytes`.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub saved_bytes: u64,
}

fn is_zero(bytes: &u64) -> bool {
    *bytes == 0
}

/// The hit ratio of recent reads, and estimates for other amounts of memory.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct SizingReport {
    /// The number of reads. A read counts half after 30 minutes, a quarter after an hour.
    pub reads: u64,
    /// The number of keys whose reads and writes are simulated.
    pub sampled_keys: u64,
    /// In ascending order. The hit ratio at the factor 1 is measured.
    pub sizes: Vec<SizeEstimate>,
}

/// The hit ratio at one amount of memory.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub struct SizeEstimate {
    /// The memory relative to the present `-m`.
    pub factor: f64,
    /// That memory, summed over the nodes.
    pub limit_bytes: u64,
    /// From 0 to 1.
    pub hit_ratio: f64,
}

impl RecordGroup {
    /// The bytes without compression.
    pub fn plain_bytes(&self) -> u64 {
        self.bytes + self.saved_bytes
    }

    /// The ratio of compression.
    pub fn ratio(&self) -> f64 {
        self.plain_bytes() as f64 / self.bytes.max(1) as f64
    }

    /// Adds the counts of another group.
    pub fn add(&mut self, other: &Self) {
        self.records += other.records;
        self.bytes += other.bytes;
        self.never_read_records += other.never_read_records;
        self.never_read_bytes += other.never_read_bytes;
        self.saved_bytes += other.saved_bytes;
    }
}

impl MemoryReport {
    /// Adds the report of another node. Call [`MemoryReport::finish`] after the last one.
    pub fn add(&mut self, other: Self) {
        let spread = |report: &Self| report.share_error * report.total.bytes as f64;
        let all_bytes = (self.total.bytes + other.total.bytes).max(1);
        self.share_error = spread(self).hypot(spread(&other)) / all_bytes as f64;
        self.nodes += other.nodes;
        self.limit_bytes += other.limit_bytes;
        self.sampled_records += other.sampled_records;
        self.total.add(&other.total);
        self.other_prefixes.add(&other.other_prefixes);
        add_by_name(&mut self.prefixes, other.prefixes);
        add_by_name(&mut self.value_sizes, other.value_sizes);
        add_by_name(&mut self.times_to_live, other.times_to_live);
        self.errors.extend(other.errors);
        other.flash.into_iter().for_each(|flash| self.flash.get_or_insert_default().add(flash));
        if let Some(seconds) = other.compression_cpu_seconds {
            *self.compression_cpu_seconds.get_or_insert_default() += seconds;
        }
        let uncompressed = self.uncompressed.take().into_iter().chain(other.uncompressed);
        self.uncompressed = uncompressed.reduce(UncompressedBytes::plus);
        if let Some(other) = other.compression {
            let own = self.compression.get_or_insert_default();
            own.nodes += other.nodes;
            own.gain += (other.gain - own.gain) * f64::from(other.nodes) / f64::from(own.nodes);
        }
        if let Some(sizing) = other.sizing {
            self.sizing.get_or_insert_default().add(sizing);
        }
    }

    /// Keeps the `limit` largest prefixes, and computes the shares.
    pub fn finish(&mut self, limit: usize) {
        self.prefixes.sort_by(|one, other| (other.bytes, &one.name).cmp(&(one.bytes, &other.name)));
        for group in self.prefixes.split_off(limit.min(self.prefixes.len())) {
            self.other_prefixes.add(&group);
        }
        self.sizing.take_if(|_| self.flash.is_some());
        if let Some(estimate) = self.compression.as_mut().filter(|it| it.nodes == self.nodes) {
            estimate.hit_ratio = self.sizing.as_ref().and_then(|it| it.hit_ratio_at(estimate.gain));
        }
        self.is_exact = self.sampled_records == self.total.records;
        let all_bytes = self.total.bytes.max(1) as f64;
        let lists = [&mut self.prefixes, &mut self.value_sizes, &mut self.times_to_live];
        for group in lists.into_iter().flatten().chain([&mut self.total, &mut self.other_prefixes])
        {
            group.share = group.bytes as f64 / all_bytes;
        }
        for size in self.sizing.iter_mut().flat_map(|sizing| &mut sizing.sizes) {
            size.limit_bytes = (size.factor * self.limit_bytes as f64) as u64;
        }
    }
}

impl SizingReport {
    /// Interpolates between the simulated sizes.
    fn hit_ratio_at(&self, factor: f64) -> Option<f64> {
        let below = self.sizes.iter().rfind(|size| size.factor <= factor)?;
        let Some(above) = self.sizes.iter().find(|size| size.factor > factor) else {
            return Some(below.hit_ratio);
        };
        Some(
            below.hit_ratio
                + (above.hit_ratio - below.hit_ratio)
                    * (factor / below.factor).log(above.factor / below.factor),
        )
    }

    fn add(&mut self, other: Self) {
        if self.sizes.is_empty() {
            return *self = other;
        }
        self.reads += other.reads;
        self.sampled_keys += other.sampled_keys;
        let weight = other.reads as f64 / self.reads.max(1) as f64;
        for (size, other) in self.sizes.iter_mut().zip(other.sizes) {
            size.hit_ratio += weight * (other.hit_ratio - size.hit_ratio);
        }
    }
}

fn add_by_name(groups: &mut Vec<RecordGroup>, others: Vec<RecordGroup>) {
    let places: HashMap<String, usize> =
        groups.iter().map(|group| group.name.clone()).zip(0..).collect();
    for other in others {
        match places.get(&other.name) {
            Some(&place) => groups[place].add(&other),
            None => groups.push(other),
        }
    }
}
