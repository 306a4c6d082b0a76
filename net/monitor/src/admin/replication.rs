//! The results of `promote`, `demote`, `replicate` and `verify`.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

/// The result of `promote`, `demote` and `replicate`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct RoleChange {
    /// What the node is now, such as `primary`.
    pub done: String,
    /// After a promotion: the replication mode.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub mode: Option<String>,
    /// After a promotion: that the former primary still accepts writes.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub warning: Option<String>,
}

/// The comparison of a primary and a replica.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct VerifyResult {
    /// The replication port of the other node.
    pub with: String,
    /// Whether there are no unexplained differences.
    pub equal: bool,
    /// The duration of the comparison.
    pub seconds: f64,
    /// The number of all slots.
    pub slots_checked: u64,
    /// The primary's records when the comparison began.
    pub primary_records: u64,
    /// Those of the replica, up to the same position.
    pub replica_records: u64,
    /// Keys that differ, plus one if the flushes do.
    pub differences: u64,
    /// These keys by their kind of difference.
    pub by_kind: BTreeMap<String, u64>,
    /// Whether the nodes differ in their latest flush.
    pub flushes_differ: bool,
    /// Slots whose digests differed.
    pub slots_listed: u64,
    /// Keys that were read again.
    pub keys_looked_at: u64,
    /// Keys that differ for a harmless reason.
    pub explained: ExplainedKeys,
    /// The first differences.
    pub shown: Vec<KeyDifference>,
}

/// The numbers of keys that differ for a harmless reason.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ExplainedKeys {
    /// Missing on a node that has evicted records.
    pub evicted: u64,
    /// Expired on one node, or about to.
    pub expired: u64,
    /// Rewritten during every attempt to compare.
    pub changing: u64,
}

/// A key in which two nodes differ.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct KeyDifference {
    /// The kind of difference.
    pub what: String,
    /// The key's slot.
    pub slot: u16,
    /// Its hash in hexadecimal.
    pub key_hash: String,
    /// `None` if the primary lacks the key.
    pub primary_version: Option<String>,
    /// `None` if the replica lacks it.
    pub replica_version: Option<String>,
}
