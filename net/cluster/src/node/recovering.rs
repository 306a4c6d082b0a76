//! Recovers a cluster that has permanently lost a majority of its voters, at an operator's request
//! (section 10 of docs/internals/cluster.md).

use std::sync::Arc;

use super::ClusterNode;
use super::backend::Backend;
use crate::heartbeat::Heartbeat;
use crate::ids::{Address, Time, VoterId};
use crate::node::Effect;
use crate::timing;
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

impl ClusterNode {
    /// Makes this node the only voter of its cluster. The newest topology that it has accepted
    /// stays in force, and the change reaches all nodes when it is on disk or in the external
    /// store. The missing voters must never run again.
    pub fn recover(&mut self, now: Time) -> Result<(), RecoveryError> {
        let known = self.topology().cloned().ok_or(RecoveryError::NoCluster)?;
        let lacks_majority = self.lacks_majority(now);
        let (address, unix_seconds) = (&self.options.address, self.observations.unix_seconds);
        match &mut self.backend {
            Backend::Register { voter, .. } => {
                let newest = voter.newest_accepted().ok_or(RecoveryError::NoCluster)?;
                if !lacks_majority {
                    return Err(RecoveryError::HasMajority);
                }
                let next = Arc::new(recovered(newest, voter.id(), address, unix_seconds));
                let write = voter.learn(&next, now);
                self.unannounced = write.as_ref().map(|write| (write.number, next));
                self.effects.extend(write.map(Effect::Persist));
            }
            Backend::Store(store) => {
                let current = store.revision_of(&known).filter(|_| lacks_majority);
                let revision = store.lost().or(current).ok_or(RecoveryError::HasMajority)?;
                let voter = store.voter();
                let next = recovered(&known, voter, address, unix_seconds);
                let request = store.request(Some((revision, Arc::new(next))), Some(&known), now);
                self.effects.push(Effect::SendToStore(request));
            }
        }
        Ok(())
    }

    /// Recovers a pair whose only voter has returned without its file. The former voter could still
    /// run behind a partition, so this needs settings that allow two primaries in that case.
    pub(super) fn replace_only_voter(&mut self, topology: &Topology, now: Time) {
        let ([voter], Backend::Register { .. }) = (&topology.voters[..], &self.backend) else {
            return;
        };
        let settings = &topology.settings;
        let allows_two =
            settings.without_majority == WithoutMajority::Serve && !settings.fields.has_locks();
        let is_lost =
            now >= self.heard_at() + timing::VOTERS_LOST_AFTER && voter.id != self.voter();
        let is_pair = || {
            topology.nodes.iter().all(|it| {
                it.id == self.id()
                    || it.address == voter.address
                    || !it.is_up && it.address == self.options.address
            })
        };
        let has_other_file = |heard: &Heartbeat| {
            heard.address == voter.address
                && heard.voter.is_some_and(|id| id != voter.id)
                && heard.epoch == topology.epoch
        };
        if allows_two
            && is_lost
            && self.unannounced.is_none()
            && is_pair()
            && topology.led_by(self.id()).is_some()
            && self.observations.recent_heartbeats(now).any(has_other_file)
        {
            _ = self.recover(now);
        }
    }
}

/// The lost voters may have committed changes that moved or lost locks.
fn recovered(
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
