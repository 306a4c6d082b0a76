//! Checks the claim of a memory file against the cluster before the records are loaded, because
//! loading consumes the file, and chooses the claim to save.

use ringcache_cluster::{Claim, ClusterNode, NoClaim};
use ringcache_monitor::admin::SaveOutcome;

/// Why a node does not start with saved records.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum WrongClaim {
    /// The records belong to another cluster.
    #[error(
        "its records belong to cluster {theirs:016x}, but this node is in cluster {ours:016x}: \
         correct -e, --cluster or --cluster-dir"
    )]
    OtherCluster {
        /// The cluster of this node.
        ours: u64,
        /// That of the file.
        theirs: u64,
    },
    /// The records are outdated, and newer ones exist.
    #[error(
        "its records are from an older stop, and the cluster waits for those that this node saved \
         later: put the newer files there"
    )]
    OlderStop,
}

/// Returns `None` while the node has no topology.
///
/// A claim that has merely expired passes. That is an ordinary end of a restart, and the node must
/// return without an operator: the cluster makes it drop the records.
pub(super) fn check(node: &ClusterNode, claim: Claim) -> Option<Result<(), WrongClaim>> {
    let topology = node.topology()?;
    if topology.cluster != claim.cluster {
        let (ours, theirs) = (topology.cluster.0, claim.cluster.0);
        return Some(Err(WrongClaim::OtherCluster { ours, theirs }));
    }
    // An empty node would make the cluster give up the records that it waits for.
    let is_older = node.expected_back().is_some() && topology.node(claim.node).is_none();
    Some(if is_older { Err(WrongClaim::OlderStop) } else { Ok(()) })
}

/// Returns the claim that a stopping node saves, or why it saves nothing.
pub(super) fn leave(node: &mut ClusterNode) -> Result<Claim, SaveOutcome> {
    let claim = node.leave_claim().map_err(|reason| match reason {
        NoClaim::Format(_) => SaveOutcome::Failed { reason: reason.to_string() },
        _ => SaveOutcome::Skipped { reason: reason.to_string() },
    })?;
    // A claim of a process that never was a member would look like one of an older stop.
    let is_member = node.topology().is_some_and(|topology| topology.node(node.id()).is_some());
    match claim.node != node.id() || is_member {
        true => Ok(claim),
        false => Err(SaveOutcome::Skipped { reason: "it has not joined its cluster".to_owned() }),
    }
}
