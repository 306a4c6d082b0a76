//! The result of a command with its type, which the request decides.

use ringcache_cluster::move_plan::MovePreview;
use ringcache_cluster::status::{ClusterStatus, KeyOwner, LockListing, SettingsChange};
use ringcache_monitor::admin::{
    AdminRequest, BackupResult, ClusterHotReport, HotReport, ListingEnd, MissExplanation,
    NodeStatus, RestoreResult, RoleChange, StopSummary, VerifyResult,
};
use ringcache_monitor::memory::MemoryReport;
use serde::Deserialize;
use serde_json::Value;

/// A decoded result. Output for scripts uses the received JSON instead, so that it has the fields
/// of newer nodes too.
#[derive(Debug, PartialEq)]
#[cfg_attr(test, derive(serde::Serialize), serde(untagged))]
pub enum TypedResult {
    Status(Box<NodeStatus>),
    Role(RoleChange),
    Verify(VerifyResult),
    Backup(BackupResult),
    Restore(RestoreResult),
    Hot(HotReport),
    Keys(ListingEnd),
    /// `None` if locks are off.
    Locks(Option<LockListing>),
    Miss(MissExplanation),
    Memory(Box<MemoryReport>),
    Cluster(ClusterStatus),
    Preview(MovePreview),
    Place(KeyOwner),
    Settings(SettingsChange),
    ClusterHot(ClusterHotReport),
    Stop(StopSummary),
    /// A result that is only printed.
    Other,
}

impl TypedResult {
    /// Decodes the result of `request`.
    pub fn decode(request: &AdminRequest, result: &Value) -> serde_json::Result<Self> {
        use AdminRequest::*;
        Ok(match request {
            Status {} => Self::Status(Deserialize::deserialize(result)?),
            Promote { .. } | Demote { .. } | Replicate { .. } => {
                Self::Role(Deserialize::deserialize(result)?)
            }
            Verify { .. } => Self::Verify(Deserialize::deserialize(result)?),
            Backup { .. } => Self::Backup(Deserialize::deserialize(result)?),
            Restore { .. } => Self::Restore(Deserialize::deserialize(result)?),
            Hot { .. } => Self::Hot(Deserialize::deserialize(result)?),
            Keys { .. } => Self::Keys(Deserialize::deserialize(result)?),
            Locks { .. } => Self::Locks(Deserialize::deserialize(result)?),
            ExplainMiss { .. } => Self::Miss(Deserialize::deserialize(result)?),
            Memory { .. } => Self::Memory(Deserialize::deserialize(result)?),
            ClusterDrain { options, .. } | ClusterMove { options, .. } if options.dry_run => {
                Self::Preview(Deserialize::deserialize(result)?)
            }
            ClusterStatus {}
            | ClusterDrain { .. }
            | ClusterMove { .. }
            | ClusterUnpin { .. }
            | ClusterCancel {}
            | ClusterUpgrade {}
            | ClusterRecover {}
            | ClusterRepair {} => Self::Cluster(Deserialize::deserialize(result)?),
            ClusterExplain { .. } => Self::Place(Deserialize::deserialize(result)?),
            ClusterSet { .. } => Self::Settings(Deserialize::deserialize(result)?),
            ClusterHot {} => Self::ClusterHot(Deserialize::deserialize(result)?),
            ClusterStop { .. } => Self::Stop(Deserialize::deserialize(result)?),
            Watch { .. }
            | Report { .. }
            | Overview { .. }
            | BackupLayout {}
            | BackupPart { .. }
            | ClusterLeave { .. }
            | AwaitSave {}
            | Get { .. }
            | Set { .. }
            | Delete { .. }
            | DeletePrefix { .. }
            | HeldKeys { .. }
            | AwaitReplicas {} => Self::Other,
        })
    }
}

/// Adds the fields of the object `changes` to a received result, or replaces them.
pub fn amend(result: &mut Value, changes: Value) {
    if let (Value::Object(fields), Value::Object(changes)) = (result, changes) {
        fields.extend(changes);
    }
}

#[cfg(test)]
mod tests;
