//! The results of stopping a whole cluster.

use serde::{Deserialize, Serialize};

/// What became of the records of a node that was told to stop.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "outcome", rename_all = "snake_case")]
pub enum SaveOutcome {
    /// Its next start finds them.
    Saved {
        /// How many it had.
        records: u64,
    },
    /// It does not run, and has not tried to save them.
    Skipped {
        /// A clause about the node.
        reason: String,
    },
    /// It has stopped, and they are lost.
    Failed {
        /// The error.
        reason: String,
    },
    /// It may still run.
    Unknown {
        /// Why no outcome has arrived.
        reason: String,
    },
    /// An outcome of a newer version.
    #[serde(other)]
    Other,
}

/// A sign of life of a node whose save is awaited.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct SaveProgress {
    /// Whether it has begun to stop.
    pub stopping: bool,
    /// Whether it executes `cluster stop` too, and so waits for the others.
    pub ends_last: bool,
}

/// A node in a [`StopSummary`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoppedNode {
    /// Its replication port.
    pub address: String,
    /// Whether the records of its group depend on its save.
    pub is_primary: bool,
    /// What became of its records.
    #[serde(flatten)]
    pub outcome: SaveOutcome,
}

/// The result of [`AdminRequest::ClusterStop`](super::AdminRequest::ClusterStop).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StopSummary {
    /// All nodes have stopped, and no records are lost except those that `force` gives up.
    pub is_complete: bool,
    /// The nodes that were up or had a role.
    pub nodes: Vec<StoppedNode>,
}

impl StopSummary {
    /// Whether no node keeps running.
    pub fn are_all_ending(&self) -> bool {
        self.nodes.iter().all(|node| !matches!(node.outcome, SaveOutcome::Unknown { .. }))
    }
}
