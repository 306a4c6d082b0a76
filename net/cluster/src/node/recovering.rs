//! Recovers a cluster that has permanently lost a majority of its voters, at an operator's request
//! (section 10 of docs/internals/cluster.md).

use super::options::NodeOptions;
use crate::heartbeat::Heartbeat;
use crate::ids::{Address, Time, VoterId};
use crate::observations::Observations;
use crate::topology::{Topology, VoterEntry, WithoutMajority};

/// Epochs that a recovery skips, so that its topology replaces every one that the lost voters may
/// have committed.
const SKIPPED_EPOCHS: u64 = 1000;

/// Why a cluster cannot be recovered by this node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RecoveryError {
    /// The node has never been in a cluster.
    #[error("this node belongs to no cluster")]
    NoCluster,
    /// The cluster can change without a recovery.
    #[error("a majority of voters is reachable, so there is nothing to recover")]
    HasMajority,
}

/// Whether this node leads a pair whose only voter has returned without its file. The former voter
/// could still run behind a partition, so this needs settings that allow two primaries then.
pub(super) fn has_lost_only_voter(
    topology: &Topology,
    options: &NodeOptions,
    own_voter: VoterId,
    observations: &Observations,
    now: Time,
) -> bool {
    let ([voter], settings) = (&topology.voters[..], &topology.settings) else { return false };
    let allows_two =
        settings.without_majority == WithoutMajority::Serve && !settings.fields.has_locks();
    let is_pair = || {
        topology.nodes.iter().all(|it| {
            it.id == options.node
                || it.address == voter.address
                || !it.is_up && it.address == options.address
        })
    };
    let has_other_file = |heard: &Heartbeat| {
        heard.address == voter.address
            && heard.voter.is_some_and(|id| id != voter.id)
            && heard.epoch == topology.epoch
    };
    allows_two
        && voter.id != own_voter
        && is_pair()
        && topology.led_by(options.node).is_some()
        && observations.recent_heartbeats(now).any(has_other_file)
}

/// The lost voters may have committed changes that moved or lost locks.
pub(super) fn recovered(
    topology: &Topology,
    voter: VoterId,
    address: &Address,
    unix_seconds: u64,
) -> Topology {
    let mut next = with_only_voter(topology, SKIPPED_EPOCHS, voter, address);
    crate::plan::distrust_locks(topology, &mut next, unix_seconds);
    next
}

/// A successor of `topology` that only this voter decides on.
pub(super) fn with_only_voter(
    topology: &Topology,
    epochs: u64,
    voter: VoterId,
    address: &Address,
) -> Topology {
    let epoch = topology.epoch + epochs;
    let voters = vec![VoterEntry::new(voter, address.clone())];
    Topology { epoch, voters, voters_term: epoch, leader: voter, ..topology.clone() }
}
