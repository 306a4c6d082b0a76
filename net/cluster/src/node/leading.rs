//! The leader plans changes and proposes them. If it is silent, another voter takes its place
//! (section 6 of docs/internals/cluster.md).

use super::messages::{ClusterMessage, Effect, Outbox};
use crate::format;
use crate::heartbeat::Heartbeat;
use crate::ids::{Epoch, Time, VoterId};
use crate::observations::Observations;
use crate::timing;
use crate::topology::Topology;

/// The leader shares the load reports of all nodes once per this number of heartbeats.
const SHARE_EVERY: u64 = 4;

/// Whether this node leads, and when it plans.
#[derive(Debug)]
pub(super) struct Leadership {
    /// Since when a majority of voters has reported the leader as silent.
    leader_silent_since: Option<Time>,
    /// Whether something has happened that may need a new plan.
    needs_plan: bool,
    next_plan: Time,
    /// The epoch of the last plan that was reported as invalid.
    invalid_epoch: Option<Epoch>,
}

impl Leadership {
    pub fn new(now: Time) -> Self {
        Self { leader_silent_since: None, needs_plan: false, next_plan: now, invalid_epoch: None }
    }

    pub fn request_plan(&mut self, is_needed: bool) {
        self.needs_plan |= is_needed;
    }

    /// Whether a plan is due. If so, the next one waits until the cluster can have learned of it.
    pub fn take_due(&mut self, topology: &Topology, now: Time) -> bool {
        let is_due = now >= self.next_plan && std::mem::take(&mut self.needs_plan);
        if is_due {
            self.next_plan = now + timing::spreading_time(topology.nodes.len());
        }
        is_due
    }

    /// Withholds an invalid plan, and reports it once per epoch. No node could decode it, not even
    /// from its own voter file. A panic would end one leader after the other.
    pub fn checked(&mut self, plan: Topology, outbox: &mut Outbox) -> Option<Topology> {
        let Err(flaw) = plan.check() else { return Some(plan) };
        if self.invalid_epoch.replace(plan.epoch) != Some(plan.epoch) {
            outbox.push(Effect::InvalidPlan(flaw));
        }
        None
    }

    pub fn awaits_succession(&self) -> bool {
        self.leader_silent_since.is_some()
    }

    /// There is no election: the live voters take over in the order of the topology, each
    /// [`timing::SUCCESSION_DELAY`] after the one before it.
    /// `candidate` is this node's voter, if it may lead.
    pub fn is_leading(
        &mut self,
        candidate: Option<VoterId>,
        topology: &Topology,
        observations: &Observations,
        now: Time,
    ) -> bool {
        let silent_since = self.leader_silent_since.take();
        let Some(me) = candidate else { return false };
        let silent = observations.agreed_silence(topology, now).voters;
        if !silent.contains(&topology.leader) {
            return topology.leader == me;
        }
        let mut live =
            topology.voters.iter().map(|voter| voter.id).filter(|id| !silent.contains(id));
        let rank = live.position(|id| id == me);
        self.leader_silent_since = silent_since.or(rank.map(|_| now));
        let delay = |rank| timing::SUCCESSION_DELAY * rank as u32;
        rank.is_some_and(|rank| now >= silent_since.unwrap_or(now) + delay(rank))
    }
}

/// In format 2, only voters may receive heartbeats. The leader forwards their load reports, so
/// that operators can see them on any node.
pub(super) fn share_activities(
    own: &Heartbeat,
    topology: &Topology,
    observations: &Observations,
    outbox: &mut Outbox,
) {
    if topology.format >= format::WIDE || !own.number.is_multiple_of(SHARE_EVERY) {
        return;
    }
    let live = || topology.nodes.iter().filter(|node| node.is_up);
    let all: Vec<_> = live().map(|node| (node.id, observations.activity(node.id))).collect();
    for node in live() {
        if topology.voters.iter().all(|voter| voter.address != node.address) {
            outbox.send(&node.address, ClusterMessage::Activities(all.clone()));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{ClusterId, Founder, NodeId, Settings, first_topology};

    #[test]
    fn an_invalid_plan_is_withheld_and_reported_once() {
        let founder = Founder {
            node: NodeId(1),
            voter: VoterId(1),
            address: "a:1".into(),
            client_port: 0,
            is_witness: false,
        };
        let mut outbox = Outbox::new(founder.address.clone());
        let valid = first_topology(ClusterId(1), &[founder], Settings::default());
        let invalid = Topology { leader: VoterId(2), ..valid.clone() };
        let mut leadership = Leadership::new(Time::ZERO);
        assert_eq!(leadership.checked(invalid.clone(), &mut outbox), None);
        assert_eq!(leadership.checked(invalid, &mut outbox), None);
        assert_eq!(leadership.checked(valid.clone(), &mut outbox), Some(valid));
        assert!(matches!(outbox.effects[..], [Effect::InvalidPlan("the leader is not a voter")]));
    }
}
