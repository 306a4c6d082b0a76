//! Computes the next topology from the current one and from the leader's observations (section 4 of
//! docs/cluster.md).
//!
//! A plan changes one kind of thing. Its preconditions hold for the current topology, and the
//! register commits it only if this is still the newest one, so they also hold at that moment.
//! That's why two leaders at the same time do no harm.

mod failures;
mod formats;
mod forming;
mod groups;
mod handovers;
mod load;
mod shares;
mod voters;

use std::time::Duration;

pub(crate) use formats::of_nodes as formats_of_nodes;
pub use formats::{FormatTooOld, NodeFormats};
pub use forming::{Founder, first_topology};

use crate::heartbeat::{Intent, NodeLoad, NodeReport, SettingsRequest, Silence};
use crate::ids::{Address, Epoch, NodeId, Time, VoterId};
use crate::observations::Observations;
use crate::timing;
use crate::topology::{Group, Member, Topology, Transfer, WithoutMajority};

/// Changes `next`, whose epoch is already the new one. Returns `false` if there is nothing to
/// change.
type Rule = fn(&View<'_>, &mut Topology) -> bool;

/// The most urgent changes come first. Each rule terminates: it makes its own precondition false.
const RULES: [Rule; 19] = [
    failures::mark_down,
    failures::mark_up,
    failures::promote,
    groups::change_in_sync,
    handovers::commit,
    handovers::cancel,
    change_settings,
    failures::give_up,
    voters::change,
    failures::add_nodes,
    groups::remove_replicas,
    groups::add_replica,
    groups::form_group,
    groups::separate,
    groups::dissolve,
    failures::remove_nodes,
    handovers::begin,
    load::pin_hot_slots,
    formats::raise,
];

/// The topology that `leader` should propose now, if any. It names `leader` as the leader.
pub fn plan(
    topology: &Topology,
    observations: &Observations,
    leader: VoterId,
    now: Time,
) -> Option<Topology> {
    let view =
        View { topology, observations, silence: observations.agreed_silence(topology, now), now };
    let mut next = Topology { epoch: topology.epoch + 1, leader, ..topology.clone() };
    let has_changed = RULES.iter().any(|rule| rule(&view, &mut next));
    drop_obsolete(&mut next);
    if next.placement != topology.placement {
        next.settings_term = next.epoch;
    }
    (has_changed || topology.leader != leader).then_some(next)
}

/// The hand-overs that are in progress and those that will follow, if no node fails or joins.
pub fn forecast(topology: &Topology, observations: &Observations) -> Vec<Transfer> {
    // With `Time::MAX`, all delays and retry timers have expired.
    let view = View { topology, observations, silence: Silence::default(), now: Time::MAX };
    let (mut next, mut transfers) = (topology.clone(), vec![]);
    drop_obsolete(&mut next);
    while handovers::begin(&view, &mut next) || !next.handovers.is_empty() {
        for handover in std::mem::take(&mut next.handovers) {
            handovers::complete(&handover.transfer, &mut next);
            transfers.push(handover.transfer);
        }
    }
    transfers
}

/// Removes the drains, pins and hand-overs that refer to a node or a group that is gone or leaving.
fn drop_obsolete(next: &mut Topology) {
    let mut placement = next.placement.clone();
    let stays = |id| next.group(id).is_some_and(|group| !next.is_leaving(group));
    placement.drained.retain(|node| next.node(*node).is_some());
    placement.pins.retain(|pin| stays(pin.group));
    placement.pins.iter_mut().filter(|pin| !stays(pin.home)).for_each(|pin| pin.home = pin.group);
    next.placement = placement;
    handovers::drop_obsolete(next);
}

/// The inputs of the planning rules.
struct View<'a> {
    topology: &'a Topology,
    observations: &'a Observations,
    silence: Silence,
    now: Time,
}

impl View<'_> {
    fn is_silent(&self, node: NodeId) -> bool {
        self.silence.nodes.contains(&node)
    }

    /// The newest report of a node that is up. A deaf primary hears no replica either. If it could
    /// remove all of them from the in-sync set, no replica could take over.
    fn report(&self, node: NodeId) -> Option<&NodeReport> {
        let heartbeat = self.observations.heartbeat(node).filter(|heartbeat| !heartbeat.is_deaf);
        heartbeat.filter(|_| self.topology.is_up(node)).map(|heartbeat| &heartbeat.report)
    }

    fn intent(&self, node: NodeId) -> Intent {
        self.observations.report(node).map_or(Intent::Stay, |report| report.intent)
    }

    /// Whether the node may get another role.
    fn is_staying(&self, node: NodeId) -> bool {
        self.intent(node) == Intent::Stay && !self.topology.is_drained(node)
    }

    /// Whether the group may receive slots with records. Without enough replicas, it would refuse
    /// writes to them. It also waits for a replica that another group is about to release.
    fn may_receive(&self, group: &Group) -> bool {
        let wanted = usize::from(self.topology.settings.replicas);
        let awaits_replica = group.replicas.len() < wanted
            && self.topology.groups.iter().any(|other| other.replicas.len() > wanted);
        !awaits_replica
            && self.topology.is_up(group.primary)
            && self.is_staying(group.primary)
            && group.in_sync.len() >= usize::from(self.topology.settings.min_replicas)
    }

    fn has_settled(&self, node: NodeId) -> bool {
        self.time_in_state(node) >= self.topology.settings.settling_time
    }

    fn load(&self, group: &Group) -> NodeLoad {
        self.observations.activity(group.primary).load
    }

    fn host(&self, node: NodeId) -> Option<&str> {
        self.address(node).map(|address| crate::ids::host(address))
    }

    fn time_in_state(&self, node: NodeId) -> Duration {
        self.observations.time_in_state(node, self.now)
    }

    /// Whether the node is down and can no longer have a lease. "Down" was committed before this
    /// node learned it, and no heartbeat that was sent after the commit can be answered by a
    /// majority (section 5).
    fn can_be_replaced(&self, node: NodeId) -> bool {
        let needs_lease = self.topology.settings.without_majority == WithoutMajority::Stop;
        let wait = if needs_lease { timing::LEASE_WAIT } else { Duration::ZERO };
        !self.topology.is_up(node) && self.time_in_state(node) >= wait
    }

    /// Whether the node is down and another process uses its address: it was restarted.
    fn was_restarted(&self, node: &Member) -> bool {
        let is_successor =
            |other: &Member| other.is_up && other.id != node.id && other.address == node.address;
        !node.is_up && self.topology.nodes.iter().any(is_successor)
    }

    /// Nodes that can get a role: they are up, have none, and are not about to leave.
    fn spares(&self) -> impl Iterator<Item = &Member> {
        let is_free = |node: &&Member| {
            node.is_up && !node.is_witness && self.topology.group_of(node.id).is_none()
        };
        self.topology.nodes.iter().filter(is_free).filter(|node| self.is_staying(node.id))
    }

    fn address(&self, node: NodeId) -> Option<&Address> {
        self.topology.node(node).map(|node| &node.address)
    }
}

fn change_settings(view: &View<'_>, next: &mut Topology) -> bool {
    let reports = next.nodes.iter().filter_map(|node| view.report(node.id));
    let mut requests = reports.filter_map(|report| report.settings.as_ref());
    let is_current = |request: &&SettingsRequest| {
        request.term == next.settings_term && request.settings.format_needed() <= next.format
    };
    let Some(request) = requests.find(is_current) else {
        return false;
    };
    (next.settings, next.placement) = (request.settings.clone(), request.placement.clone());
    next.settings_term = next.epoch;
    true
}

/// Marks a node as up or down.
fn set_state(node: &mut Member, is_up: bool, epoch: Epoch) {
    (node.is_up, node.term) = (is_up, epoch);
}

#[cfg(test)]
mod tests;
