//! The protocol between `ringctl` and a node: JSON, one value per line.

mod backup;
mod exchange;
mod part;
mod records;
mod replication;
mod results;
mod status;
mod stop;

use std::path::PathBuf;

use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::memory::MemoryQuery;
use crate::overview::ChartQuery;
pub use backup::{BackupExtent, BackupResult, RestoreResult};
pub use exchange::{
    AdminFailure, AdminQuery, FailureCode, HotQuery, LayoutQuery, MissQuery, REPLY_BYTES_MAX,
    ReplyError, ReplyLine, ReportQuery, SaveQuery, StatusQuery,
};
pub use part::{
    BackupLayout, DATA_BYTES_MAX, PartOrigin, PartOutcome, PartOwner, PartSummary, Piece,
};
pub use records::{Deletion, HeldSlots, StoredValue};
pub use replication::{ExplainedKeys, KeyDifference, RoleChange, VerifyResult};
pub use results::{
    ClusterHotEntry, ClusterHotReport, HotEntry, HotRanking, HotReport, KeyState, ListedKey,
    ListedLock, ListingEnd, MissExplanation, MissReason,
};
pub use status::{
    CertificateStatus, ConnectionStatus, FlashStatus, LagPercentiles, LinkStatus, NodeStatus,
    ProxyStatus, ReceivingStatus, ReplicaLinkStatus, ReplicationStatus, SendingStatus,
    SourceStatus, WatchEnd,
};
pub use stop::{SaveOutcome, SaveProgress, StopSummary, StoppedNode};

/// A command from an operator. Unknown fields are errors, so that no option is silently ignored;
/// serde checks that only for variants with braces.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "command", rename_all = "snake_case", deny_unknown_fields)]
pub enum AdminRequest {
    /// Returns a [`NodeStatus`].
    Status {},
    /// Makes a replica the primary.
    Promote {
        /// Also promotes a replica whose full copy is incomplete.
        #[serde(default)]
        force: bool,
        /// The new replication mode, spelled as on the command line. By default, the former
        /// primary's mode.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        mode: Option<String>,
    },
    /// Makes a primary a replica of the given node, or of the current primary.
    Demote {
        /// HOST:PORT of the new primary.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        of: Option<String>,
    },
    /// Makes a node replicate the given primary.
    Replicate {
        /// HOST:PORT of the primary.
        of: String,
    },
    /// Compares a node with its primary, or with the given node.
    Verify {
        /// HOST:PORT of the other node's replication port.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        with: Option<String>,
    },
    /// Writes records to a backup file.
    Backup {
        /// Path of the new file: absolute, on the node's machine.
        path: PathBuf,
        /// First and last slot. By default, all slots.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        slots: Option<(u16, u16)>,
        /// An earlier backup: only changes made after it are written.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        since: Option<PathBuf>,
        /// Compresses with LZ4 where that saves space.
        #[serde(default)]
        compress: bool,
    },
    /// Returns a [`BackupLayout`].
    BackupLayout {},
    /// Sends a backup file as [`AdminReply::Data`], and returns a [`PartOutcome`].
    BackupPart {
        /// First and last slot of each range, in order.
        slots: Vec<(u16, u16)>,
        /// The share of these slots' keys.
        piece: Piece,
        /// Compresses with LZ4 where that saves space.
        #[serde(default)]
        compress: bool,
    },
    /// Restores the records of a full backup and the incremental ones that follow it.
    Restore {
        /// The files, in order.
        paths: Vec<PathBuf>,
        /// Skips damaged parts of the files.
        #[serde(default)]
        salvage: bool,
    },
    /// Sends the status periodically.
    Watch {
        /// Milliseconds between two reports.
        millis: u64,
    },
    /// Returns the node's hottest keys, prefixes and slots, as a [`HotReport`].
    Hot {
        /// Maximum length of each list.
        limit: usize,
        /// The number of delimiters in a prefix. By default, it depends on the keys.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        depth: Option<u8>,
    },
    /// Returns the node's figures and events for the overview of another node. The result is a
    /// string with JSON, which takes much less memory than a tree of values.
    Report {
        /// How many seconds of history are needed.
        seconds: u32,
        /// Includes the hottest keys and slots.
        hot: bool,
    },
    /// Returns the overview that `ringctl top` shows.
    Overview {
        /// The charts to include.
        #[serde(default)]
        charts: ChartQuery,
    },
    /// Sends the keys of the node or its cluster as [`AdminReply::Keys`], and returns a
    /// [`ListingEnd`].
    Keys {
        /// The prefix of the keys, [escaped](crate::key_text).
        #[serde(default)]
        prefix: String,
        /// Maximum number of keys.
        limit: u64,
    },
    /// Sends the locks of the cluster as [`AdminReply::Keys`], and returns a [`ListingEnd`]. For
    /// an operator it also has the fields of `locks` in the cluster's status, and `errors`.
    Locks {
        /// Maximum number of locks.
        limit: u64,
    },
    /// Returns the [`StoredValue`] of a key, or null.
    Get {
        /// The key, [escaped](crate::key_text).
        key: String,
    },
    /// Stores a value.
    Set {
        /// The key, [escaped](crate::key_text).
        key: String,
        /// The flags of clients.
        flags: u32,
        /// The seconds to live; 0 for no limit.
        ttl: u32,
        /// The length of the value.
        bytes: usize,
        /// The value, which follows the line of the request.
        #[serde(skip)]
        value: Vec<u8>,
    },
    /// Deletes a key, and returns a [`Deletion`].
    Delete {
        /// The key, [escaped](crate::key_text).
        key: String,
    },
    /// Deletes the keys with a prefix in the node or its cluster, and returns a [`Deletion`].
    DeletePrefix {
        /// The prefix, [escaped](crate::key_text).
        prefix: String,
        /// Only counts the keys.
        #[serde(default)]
        dry_run: bool,
    },
    /// Sends the keys of this primary or replica as [`AdminReply::Keys`], and returns the
    /// [`HeldSlots`] whose keys are complete.
    HeldKeys {
        /// The prefix, [escaped](crate::key_text).
        prefix: String,
    },
    /// Returns the [`HeldSlots`] of this primary when its replicas have all earlier writes.
    AwaitReplicas {},
    /// Returns a [`MissExplanation`].
    ExplainMiss {
        /// The key, [escaped](crate::key_text).
        key: String,
    },
    /// Returns a [`MemoryReport`](crate::memory::MemoryReport).
    Memory {
        /// The records to count, and how to group their keys.
        #[serde(default)]
        query: MemoryQuery,
    },
    /// Returns the topology of the cluster as the node sees it.
    ClusterStatus {},
    /// Returns which node serves a key.
    ClusterExplain {
        /// The key.
        key: String,
    },
    /// Changes a setting of the whole cluster.
    ClusterSet {
        /// Name of the setting, as on the command line.
        name: String,
        /// The new value.
        value: String,
        /// Whether nodes may evict records for another `client-servers`.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        evict: bool,
    },
    /// Moves the records and roles of a node away, so that it can be removed.
    ClusterDrain {
        /// Address of the node. By default, the one that receives the request.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        node: Option<String>,
        /// Cancels the drain, so that the node stays.
        #[serde(default)]
        cancel: bool,
        /// How the records move.
        #[serde(default)]
        options: MoveOptions,
    },
    /// Moves slots to the group of a node, and pins them there.
    ClusterMove {
        /// First and last slot of each range.
        slots: Vec<(u16, u16)>,
        /// Address of the node.
        node: String,
        /// How the records move.
        #[serde(default)]
        options: MoveOptions,
    },
    /// Lets the cluster move pinned slots again.
    ClusterUnpin {
        /// First and last slot of each range.
        slots: Vec<(u16, u16)>,
    },
    /// Raises the format of an upgraded cluster now.
    ClusterUpgrade {},
    /// Stops all moves.
    ClusterCancel {},
    /// Returns the busiest slots and keys of the whole cluster.
    ClusterHot {},
    /// Makes the node the only voter of its cluster.
    ClusterRecover {},
    /// Exchanges replicas until each group is spread over machines and zones as well as possible.
    ClusterRepair {},
    /// Prepares the stop of the node, and returns at once what it still waits for.
    ClusterLeave {
        /// The name and the wanted size of the node's StatefulSet.
        #[serde(default)]
        stateful_set: Option<(String, u16)>,
        /// Whether other nodes may evict records to make room. By default they may.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        evict: Option<bool>,
    },
    /// Makes all nodes save their records and exit, and returns a [`StopSummary`].
    ClusterStop {
        /// Also stops if records are lost, or if a node does not answer.
        #[serde(default)]
        force: bool,
    },
    /// Waits until this node of a cluster stops, and returns its [`SaveOutcome`]. Until then it
    /// sends [`SaveProgress`] as its status.
    AwaitSave {},
}

impl AdminRequest {
    /// The same request for a release before 0.6.0, if that lacks one of its fields. Those
    /// releases never split a prefix, and refuse the request not to.
    pub fn before_split_prefixes(&self) -> Option<Self> {
        match *self {
            Self::Hot { limit, depth: Some(1) } => Some(Self::Hot { limit, depth: None }),
            Self::Memory { query } if query.is_unsplit => {
                Some(Self::Memory { query: MemoryQuery { is_unsplit: false, ..query } })
            }
            _ => None,
        }
    }

    /// Returns the line to send.
    ///
    /// Errors: a path is not UTF-8.
    pub fn encode(&self) -> serde_json::Result<Vec<u8>> {
        let value = if let Self::Set { value, .. } = self { &value[..] } else { &[] };
        Ok([&line(self)?, value].concat())
    }

    /// Parses a received line.
    pub fn decode(line: &[u8]) -> serde_json::Result<Self> {
        serde_json::from_slice(line)
    }

    /// Whether the request is one of those that a backup over the network consists of.
    pub fn is_for_backup(&self) -> bool {
        matches!(self, Self::BackupLayout {} | Self::BackupPart { .. })
    }

    /// Whether the request changes nothing, so that other nodes of the cluster may send it.
    pub fn is_read_only(&self) -> bool {
        matches!(
            self,
            Self::Status {}
                | Self::ClusterStatus {}
                | Self::AwaitSave {}
                | Self::Report { .. }
                | Self::Hot { .. }
                | Self::Keys { .. }
                | Self::HeldKeys { .. }
                | Self::AwaitReplicas {}
                | Self::Locks { .. }
                | Self::Memory { .. }
                | Self::ExplainMiss { .. }
        )
    }
}

/// Options of the commands that move records.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, clap::Args)]
#[serde(default, deny_unknown_fields)]
pub struct MoveOptions {
    /// Show slots, bytes and the expected time, and change nothing
    #[arg(long)]
    pub dry_run: bool,
    /// Change the cluster's setting move-rate first; 0 for no limit
    #[arg(long, value_name = "MB/s")]
    pub move_rate: Option<u64>,
    /// Continue even if a node must evict records to make room
    #[arg(long)]
    pub evict: bool,
}

/// One line of a reply.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(tag = "event", rename_all = "snake_case")]
pub enum AdminReply {
    /// Progress of a running command.
    Progress(ProgressLine),
    /// One report of `watch`.
    Status {
        /// The same object as the result of `status`.
        status: Value,
    },
    /// A part of the result of `keys`.
    Keys {
        /// The next keys, if any were found.
        keys: Vec<ListedKey>,
    },
    /// Announces bytes of a backup file, which follow this line directly.
    Data {
        /// At most [`DATA_BYTES_MAX`]; 0 only shows that the node is alive.
        bytes: u32,
    },
    /// The last line of a successful command.
    Done {
        /// The command's result.
        result: Value,
    },
    /// The last line of a failed command.
    Failed {
        /// Why the command failed.
        reason: String,
        /// The same for programs. Older nodes send none.
        code: Option<FailureCode>,
    },
    /// An event of a newer version, which readers skip.
    #[serde(other)]
    Other,
}

impl From<AdminFailure> for AdminReply {
    fn from(AdminFailure { code, reason }: AdminFailure) -> Self {
        Self::Failed { reason, code: Some(code) }
    }
}

impl AdminReply {
    /// Returns the line to send.
    pub fn encode(&self) -> serde_json::Result<Vec<u8>> {
        line(self)
    }
}

fn line(message: &impl Serialize) -> serde_json::Result<Vec<u8>> {
    let mut line = serde_json::to_vec(message)?;
    line.push(b'\n');
    Ok(line)
}

/// Progress of a running command.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProgressLine {
    /// The current phase, in one or two words.
    pub phase: String,
    /// Bytes processed.
    pub done_bytes: u64,
    /// Total number of bytes, or 0 if unknown.
    pub total_bytes: u64,
    /// Records processed.
    pub records: u64,
    /// Why the command has not ended yet. Such a line has no figures.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub waits_for: Option<String>,
}

#[cfg(test)]
mod tests {
    use super::{AdminReply, AdminRequest, ProgressLine};

    #[test]
    fn requests_survive_encoding() {
        for (request, text) in [
            (AdminRequest::Status {}, r#"{"command":"status"}"#),
            (AdminRequest::Demote { of: None }, r#"{"command":"demote"}"#),
            (AdminRequest::Replicate { of: "a:1".into() }, r#"{"command":"replicate","of":"a:1"}"#),
        ] {
            assert_eq!(serde_json::to_string(&request).expect("plain data"), text);
            assert_eq!(serde_json::from_str::<AdminRequest>(text).expect("as written"), request);
        }
    }

    #[test]
    fn unknown_fields_are_refused() {
        for text in [
            "",
            "{}",
            "[]",
            "status",
            r#"{"command":"format"}"#,
            r#"{"command":"promote","now":true}"#,
        ] {
            assert!(serde_json::from_str::<AdminRequest>(text).is_err(), "{text}");
        }
    }

    #[test]
    fn a_progress_line_has_no_nested_object() {
        let progress = ProgressLine {
            phase: "backup".into(),
            done_bytes: 1,
            total_bytes: 2,
            records: 3,
            waits_for: None,
        };
        let text = serde_json::to_string(&AdminReply::Progress(progress)).expect("plain data");
        let flat =
            r#"{"event":"progress","phase":"backup","done_bytes":1,"total_bytes":2,"records":3}"#;
        assert_eq!(text, flat);
    }
}
