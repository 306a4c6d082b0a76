//! The messages with which a program backs up a node or a cluster over the network.
//!
//! A part is a backup file with the records of some slots in one [`Piece`] of the key space. A
//! backup is complete if, for each piece, its parts cover every slot once.

use serde::{Deserialize, Serialize};

/// Most bytes that follow one [`AdminReply::Data`](super::AdminReply::Data).
pub const DATA_BYTES_MAX: usize = 256 << 10;

/// One of `count` equal shares of all keys. It is the same on all nodes with one hash seed.
///
/// The keys of a slot are spread over a node's whole index, but those of a piece are adjacent. So
/// reading all pieces scans the index once.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Piece {
    /// Counted from zero.
    pub number: u32,
    /// Number of all pieces.
    pub count: u32,
}

impl Piece {
    /// All keys.
    pub const WHOLE: Self = Self { number: 0, count: 1 };
}

/// Where records come from. Parts fit together only if `cluster` and `seed` are equal.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PartOrigin {
    /// The cluster's id in hexadecimal; `None` outside a cluster.
    pub cluster: Option<String>,
    /// The epoch of the node's topology; 0 outside a cluster.
    pub epoch: u64,
    /// A fingerprint of the hash seed, which decides the slot and the piece of each key.
    pub seed: String,
    /// The last epoch in which slots lost their records, or 0. `None`: the node does not know.
    pub last_loss: Option<u64>,
    /// The version up to which the node's records are flushed. Earlier releases leave it out.
    pub flushed: Option<u64>,
}

/// Which node to ask for which slots.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupLayout {
    /// The cluster or node.
    pub origin: PartOrigin,
    /// The primaries that are up. Slots without one are missing.
    pub owners: Vec<PartOwner>,
    /// For each group with slots, the IDs of the processes that have its records.
    pub holders: Vec<Vec<String>>,
    /// Size of the records of the node that has answered.
    pub record_bytes: u64,
}

/// A node and its slots.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PartOwner {
    /// The node's replication port. `None` outside a cluster: the node that has answered.
    pub address: Option<String>,
    /// First and last slot of each range, in order.
    pub slots: Vec<(u16, u16)>,
}

/// How a request for a part has ended. Bytes that precede another outcome than `Complete` lack the
/// closing block, and must be discarded.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "outcome", rename_all = "snake_case")]
pub enum PartOutcome {
    /// The part has every record that was unchanged while it was written.
    Complete(PartSummary),
    /// The node has not held all slots from start to end. Ask for the layout again.
    NotServed {
        /// The cause, for the operator.
        reason: String,
    },
    /// The node writes too many parts at the moment.
    Busy,
}

/// The totals of a complete part.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PartSummary {
    /// The cluster or node when the part began.
    pub origin: PartOrigin,
    /// The identity in the file's header, in hexadecimal.
    pub identity: String,
    /// Number of records.
    pub records: u64,
    /// Size of the records before compression.
    pub record_bytes: u64,
    /// Size of the file.
    pub file_bytes: u64,
    /// The digest in the closing block, in hexadecimal.
    pub digest: String,
}
