//! Computes the next topology from the current one and from the leader's observations (section 4 of
//! docs/internals/cluster.md).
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
mod members;
mod restarts;
mod shares;
mod spreading;
mod view;
mod voters;

pub(crate) use formats::of_nodes as formats_of_nodes;
pub use formats::{FormatTooOld, NodeFormats};
pub(crate) use forming::form;
pub use forming::{Founder, first_topology};
use view::View;

use crate::heartbeat::{SettingsRequest, Silence};
use crate::ids::{Epoch, GroupId, Time, VoterId};
use crate::observations::Observations;
use crate::topology::{Member, Topology, Transfer};

/// Changes `next`, whose epoch is already the new one. Returns `false` if there is nothing to
/// change.
type Rule = fn(&View<'_>, &mut Topology) -> bool;

/// The most urgent changes come first. Each rule terminates: it makes its own precondition false.
const RULES: [Rule; 24] = [
    failures::mark_down,
    failures::mark_up,
    failures::promote,
    groups::change_in_sync,
    handovers::commit,
    handovers::cancel,
    change_settings,
    restarts::mark_suspended,
    restarts::stop,
    restarts::resume,
    failures::give_up,
    voters::follow,
    voters::change,
    members::add,
    formats::raise,
    members::update,
    groups::remove_replicas,
    groups::add_replica,
    groups::form_group,
    groups::dissolve,
    spreading::separate,
    members::remove,
    handovers::begin,
    load::pin_hot_slots,
];

/// The rules from `cluster stop` until the primaries have returned. The voters stay, so that the
/// cluster can start with any majority of them, and no records move.
const RULES_WHILE_STOPPED: [Rule; 18] = [
    failures::mark_down,
    failures::mark_up,
    failures::promote,
    groups::change_in_sync,
    handovers::commit,
    handovers::cancel,
    change_settings,
    restarts::mark_suspended,
    restarts::stop,
    restarts::resume,
    failures::give_up,
    voters::follow,
    members::add,
    members::update,
    groups::remove_replicas,
    groups::add_replica,
    members::remove,
    handovers::begin_for_free_slots,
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
    let rules: &[Rule] = if restarts::is_stopped(&view) { &RULES_WHILE_STOPPED } else { &RULES };
    let has_changed = rules.iter().any(|rule| rule(&view, &mut next));
    if !has_changed && topology.leader == leader {
        return None;
    }
    drop_obsolete(&mut next);
    if next.placement != topology.placement {
        next.settings_term = next.epoch;
    }
    Some(next)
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

/// The groups whose nodes a repair could spread better.
pub(crate) fn improvable_groups(topology: &Topology, observations: &Observations) -> Vec<GroupId> {
    let view = View { topology, observations, silence: Silence::default(), now: Time::MAX };
    let groups = topology.groups.iter().filter(|group| spreading::can_improve(&view, group));
    groups.map(|group| group.id).collect()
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
