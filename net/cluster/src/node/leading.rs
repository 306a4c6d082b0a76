//! The leader plans changes and proposes them. If it is silent, another voter takes its place
//! (section 6 of docs/internals/cluster.md).

use std::sync::Arc;

use super::backend::Backend;
use super::recovering::with_only_voter;
use super::{ClusterMessage, ClusterNode, Effect};
use crate::format;
use crate::ids::Time;
use crate::plan::plan;
use crate::timing;
use crate::topology::Topology;

/// The leader shares the load reports of all nodes once per this number of heartbeats.
const SHARE_EVERY: u64 = 4;

/// Tracks how long a majority of voters has reported the leader as silent.
#[derive(Debug, Default)]
pub(super) struct Succession {
    pub leader_silent_since: Option<Time>,
}

impl ClusterNode {
    pub(super) fn lead(&mut self, topology: &Arc<Topology>, now: Time) {
        let is_leading = self.is_leading(topology, now);
        let has_lost_voters = self.has_lost_voters(topology, now);
        let is_store = matches!(self.backend, Backend::Store(_));
        let challenge = is_store.then(|| self.challenge(topology, now)).flatten();
        let may_write = is_store && !self.may_be_rolled_back(topology, now);
        let plan_next = |voter| plan(topology, &self.observations, voter, now);
        let event = match &mut self.backend {
            Backend::Register { proposer: None, .. } => None,
            Backend::Register { voter, proposer: Some(proposer) } => {
                if proposer.is_preparing() {
                    // The round must finish even without a plan: a voter may have accepted one.
                    let same =
                        || Topology { epoch: topology.epoch + 1, ..Topology::clone(topology) };
                    let next = is_leading.then(|| plan_next(voter.id())).flatten();
                    proposer.revise(next.unwrap_or_else(same));
                }
                match proposer.tick(now) {
                    None if is_leading && proposer.is_ready(now) => {
                        plan_next(voter.id()).and_then(|next| proposer.propose(next, now))
                    }
                    event => event,
                }
            }
            Backend::Store(store) => {
                let revision =
                    store.revision_of(topology).filter(|_| may_write && store.is_idle(now));
                let (voter, address) = (store.voter(), &self.options.address);
                let next = match revision {
                    Some(_) if has_lost_voters => {
                        Some(with_only_voter(topology, 1, voter, address))
                    }
                    Some(_) if is_leading => plan_next(voter),
                    _ => challenge,
                };
                if let Some(write) = revision.zip(next.map(Arc::new)) {
                    let request = store.request(Some(write), Some(topology), now);
                    self.effects.push(Effect::SendToStore(request));
                }
                None
            }
        };
        self.handle_proposer_event(event, now);
    }

    /// In format 2, only voters may receive heartbeats. The leader forwards their load reports, so
    /// that operators can see them on any node.
    pub(super) fn share_activities(&mut self, topology: &Topology) {
        let is_due = self.heartbeat_number.is_multiple_of(SHARE_EVERY);
        if topology.leader != self.voter() || topology.format >= format::WIDE || !is_due {
            return;
        }
        let live = || topology.nodes.iter().filter(|node| node.is_up);
        let all: Vec<_> =
            live().map(|node| (node.id, self.observations.activity(node.id))).collect();
        for node in live() {
            if topology.voters.iter().all(|voter| voter.address != node.address) {
                self.send(&node.address, ClusterMessage::Activities(all.clone()));
            }
        }
    }

    /// There is no election: the live voters take over in the order of the topology, each
    /// [`timing::SUCCESSION_DELAY`] after the one before it.
    fn is_leading(&mut self, topology: &Topology, now: Time) -> bool {
        // Without a majority, its observations may be outdated by the time that they are accepted.
        if !self.is_judge(topology, now) || !self.hears_all(topology, now) {
            self.succession.leader_silent_since = None;
            return false;
        }
        let silent = self.observations.agreed_silence(topology, now).voters;
        if !silent.contains(&topology.leader) {
            self.succession.leader_silent_since = None;
            return topology.leader == self.voter();
        }
        let mut live =
            topology.voters.iter().map(|voter| voter.id).filter(|id| !silent.contains(id));
        let Some(rank) = live.position(|id| id == self.voter()) else { return false };
        let since = *self.succession.leader_silent_since.get_or_insert(now);
        now >= since + timing::SUCCESSION_DELAY * rank as u32
    }
}
