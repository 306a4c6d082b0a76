//! One node's part in a restart that keeps its records (section 10 of docs/internals/cluster.md).

use crate::fields::{RestartReport, StopMark};
use crate::format;
use crate::ids::{ClusterId, Epoch, NodeId};
use crate::topology::Topology;

/// Names the process whose last records a memory file holds. Store it with the records, and pass it
/// to [`ClusterNode::resuming`](crate::ClusterNode::resuming) at the next start.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Claim {
    /// The cluster of that process.
    pub cluster: ClusterId,
    /// Its id.
    pub node: NodeId,
}

/// Why saved records must not be served.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum DropReason {
    /// They were saved by a node of another cluster.
    #[error("they belong to cluster {:016x}, not to this one", .0.0)]
    OtherCluster(ClusterId),
    /// The process that saved them has no role in the topology.
    #[error(
        "the node that saved them has no role any more, so they may be outdated: other nodes have \
         taken over, or the file is a copy or from an earlier stop"
    )]
    Replaced,
}

/// Why a node that exits has no records that its successor could use.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum NoClaim {
    /// It has never had a topology.
    #[error("this node has not joined a cluster")]
    NoCluster,
    /// The heartbeats of this format cannot carry a claim.
    #[error(
        "a restart with records needs cluster format 3, but the cluster uses format {0}: run the \
         newer version on all nodes, without --cluster-format (docs/upgrading.md)"
    )]
    Format(u16),
    /// Locks may be missing, and the next process could not know that.
    #[error("this node had no memory for some of the saved records, which may have been locks")]
    Incomplete,
    /// It has not finished dropping the records of its predecessor.
    #[error("the records that this node has loaded are outdated")]
    Outdated,
}

/// The records that a node has from its predecessor.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum SavedRecords {
    #[default]
    None,
    /// The leader has not decided on the claim.
    Claimed {
        claim: Claim,
        is_loaded: bool,
    },
    Dropping,
    Kept,
}

/// What a node has saved or will save, and its request to stop the cluster.
#[derive(Debug, Default)]
pub(crate) struct Restart {
    pub records: SavedRecords,
    /// Whether all saved locks were loaded.
    pub has_all_locks: bool,
    pub has_memory_file: bool,
    /// Whether the node has announced that it returns with its records.
    pub will_save: bool,
    /// The term of the settings in which an operator has asked to stop the cluster.
    pub stop_request: Option<Epoch>,
}

impl Restart {
    pub fn claiming(claim: Claim) -> Self {
        let records = SavedRecords::Claimed { claim, is_loaded: false };
        Self { records, has_memory_file: true, ..Self::default() }
    }

    /// The claim on which the leader has not decided.
    pub fn open_claim(&self) -> Option<Claim> {
        match self.records {
            SavedRecords::Claimed { claim, .. } => Some(claim),
            _ => None,
        }
    }

    /// Records that may be outdated must reach neither clients nor replicas.
    pub fn may_take_role(&self) -> bool {
        matches!(self.records, SavedRecords::None | SavedRecords::Kept)
    }

    /// Returns the fate of the saved records if this topology decides it: `Ok` if they are kept.
    /// The change that makes the node a member decides, so a leader that ignores claims causes a
    /// drop.
    pub fn learn(&mut self, topology: &Topology, me: NodeId) -> Option<Result<(), DropReason>> {
        self.stop_request.take_if(|term| *term != topology.settings_term);
        let claim = self.open_claim()?;
        let fate = if claim.cluster != topology.cluster {
            Err(DropReason::OtherCluster(claim.cluster))
        } else {
            let is_resumed = topology.node(me)?.fields.resumed() == Some(claim.node);
            is_resumed.then_some(()).ok_or(DropReason::Replaced)
        };
        self.records = if fate.is_ok() { SavedRecords::Kept } else { SavedRecords::Dropping };
        Some(fate)
    }

    /// The claim to save with the records of process `me`.
    pub fn leave_claim(&self, topology: Option<&Topology>, me: NodeId) -> Result<Claim, NoClaim> {
        match (self.records, topology) {
            (SavedRecords::Claimed { is_loaded: true, .. }, Some(known))
                if known.settings.fields.has_locks() && !self.has_all_locks =>
            {
                Err(NoClaim::Incomplete)
            }
            (SavedRecords::Claimed { claim, .. }, _) => Ok(claim),
            (SavedRecords::Dropping, _) => Err(NoClaim::Outdated),
            (_, None) => Err(NoClaim::NoCluster),
            (_, Some(known)) if known.format < format::WIDE => Err(NoClaim::Format(known.format)),
            (_, Some(known)) => Ok(Claim { cluster: known.cluster, node: me }),
        }
    }

    /// The claim that is true if process `me` ends without warning.
    pub fn crash_claim(&self, topology: Option<&Topology>, me: NodeId) -> Option<Claim> {
        match self.records {
            SavedRecords::Claimed { claim, is_loaded } => {
                (is_loaded && self.has_all_locks).then_some(claim)
            }
            SavedRecords::Dropping => None,
            SavedRecords::None | SavedRecords::Kept => {
                let known = topology.filter(|known| known.format >= format::WIDE)?;
                known.node(me).map(|own| Claim { cluster: known.cluster, node: own.id })
            }
        }
    }

    /// Whether the node has announced that it will save, and the topology does not show it yet.
    pub fn awaits_mark(&self, topology: &Topology, me: NodeId) -> bool {
        let mark = topology.node(me).map(|member| member.fields.stop_mark());
        self.will_save && topology.format >= format::WIDE && mark == Some(StopMark::None)
    }

    pub fn report(&self) -> RestartReport {
        RestartReport {
            has_memory_file: self.has_memory_file,
            will_save: self.will_save,
            claimed: self.open_claim().map(|claim| claim.node),
            is_loaded: matches!(self.records, SavedRecords::Claimed { is_loaded: true, .. }),
            has_all_locks: self.has_all_locks,
            has_unaccepted_records: !self.may_take_role(),
            stop_request: self.stop_request,
        }
    }
}
