//! Computes the next topology from the current one and from the leader's observations (section 4 of
//! docs/internals/cluster.md).
//!
//! A plan changes one kind of thing. Its preconditions hold for the current topology, and the
//! register commits it only if this is still the newest one, so they also hold at that moment.
//! That's why two leaders at the same time do no harm.

mod failures;
mod flags;
mod formats;
mod forming;
mod groups;
mod handovers;
mod listed;
mod load;
mod locks;
mod members;
mod restarts;
mod shares;
mod spreading;
mod view;
mod voters;

use Applies::{Always, OnlyIfStopped, UnlessStopped};
pub use formats::{FormatTooOld, NodeFormats};
pub(crate) use formats::{of_nodes as formats_of_nodes, time_to_rise};
pub(crate) use forming::form;
pub use forming::{Founder, first_topology};
pub(crate) use listed::EXCESS_SHARE;
pub(crate) use locks::distrust_all as distrust_locks;
use view::View;

use crate::heartbeat::{SettingsRequest, Silence};
use crate::ids::{Epoch, Time, VoterId};
use crate::observations::Observations;
use crate::timing;
use crate::topology::{Group, Member, Topology, Transfer};

/// Changes `next`, whose epoch is already the new one. Returns `false` if there is nothing to
/// change.
type Rule = fn(&View<'_>, &mut Topology) -> bool;

/// A rule whose cases are costly handles at most this number in one plan. The numbers of hand-overs
/// depend on it, so it can never change.
const CASES_MAX: usize = 64;

/// When a rule applies.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Applies {
    Always,
    /// Not from `cluster stop` until the primaries have returned. The voters stay, so that the
    /// cluster can start with any majority of them, and no records move.
    UnlessStopped,
    OnlyIfStopped,
}

/// The most urgent changes come first. Each rule terminates: it makes its own precondition false.
const RULES: [(Rule, Applies); 30] = [
    (failures::change_states, Always),
    (failures::promote, Always),
    (groups::change_in_sync, Always),
    (handovers::commit, Always),
    (handovers::cancel, Always),
    (change_settings, Always),
    (restarts::mark_suspended, Always),
    (restarts::mark_emptied, Always),
    (restarts::stop, Always),
    (restarts::resume, Always),
    (failures::give_up, Always),
    (locks::end_quiet, Always),
    (locks::renew_tokens, Always),
    (voters::follow, Always),
    (voters::change, UnlessStopped),
    (members::add, Always),
    (formats::raise, UnlessStopped),
    (members::update, Always),
    (groups::remove_replicas, Always),
    (listed::seat, UnlessStopped),
    (groups::add_replica, Always),
    (groups::form_group, UnlessStopped),
    (groups::dissolve, UnlessStopped),
    (spreading::separate, UnlessStopped),
    (members::remove, Always),
    (flags::apply, UnlessStopped),
    (handovers::begin, UnlessStopped),
    (handovers::begin_for_free_slots, OnlyIfStopped),
    (load::keep_refused_slots, UnlessStopped),
    (load::pin_hot_slots, UnlessStopped),
];

/// A large cluster changes when most nodes have the present topology, so that a series of changes
/// cannot outrun slow nodes. The rules up to `voters::change` wait less for that than the others.
const URGENT_RULES: usize = 15;

/// The topology that `leader` should propose now, if any. It names `leader` as the leader.
pub fn plan(
    topology: &Topology,
    observations: &Observations,
    leader: VoterId,
    now: Time,
) -> Option<Topology> {
    let view = View::new(topology, observations, observations.agreed_silence(topology, now), now);
    let mut next = Topology { epoch: topology.epoch + 1, leader, ..topology.clone() };
    let skipped = if restarts::is_stopped(&view) { UnlessStopped } else { OnlyIfStopped };
    let count = match view.spreading_for() {
        Some(time) if time < timing::FAILURE_TIMEOUT => 0,
        Some(time) if time < timing::GIVE_UP_AFTER => URGENT_RULES,
        _ => RULES.len(),
    };
    let mut rules = RULES[..count].iter().filter(|(_, applies)| *applies != skipped);
    let has_changed = rules.any(|(rule, _)| rule(&view, &mut next));
    if !has_changed && topology.leader == leader {
        return None;
    }
    drop_obsolete(&mut next);
    if next.placement != topology.placement {
        next.settings_term = next.epoch;
    }
    locks::follow(&view, &mut next);
    flags::follow(topology, &mut next);
    failures::note_roles(&view, &mut next);
    Some(next)
}

/// The hand-overs that are in progress and those that will follow, if no node fails or joins.
pub fn forecast(topology: &Topology, observations: &Observations) -> Vec<Transfer> {
    future_transfers(topology, observations).collect()
}

/// Like [`forecast`], but plans only as far as the caller reads.
pub(crate) fn future_transfers<'a>(
    topology: &'a Topology,
    observations: &'a Observations,
) -> impl Iterator<Item = Transfer> {
    // With `Time::MAX`, all delays and retry timers have expired.
    let view = View::new(topology, observations, Silence::default(), Time::MAX);
    let mut next = topology.clone();
    let listed = listed::complete_moves(&view, &mut next);
    drop_obsolete(&mut next);
    let rounds = std::iter::repeat_with(move || {
        handovers::begin(&view, &mut next);
        let round = std::mem::take(&mut next.handovers);
        round.iter().for_each(|handover| handovers::complete(&handover.transfer, &mut next));
        round
    });
    let handovers = rounds.take_while(|round| !round.is_empty()).flatten();
    listed.into_iter().chain(handovers.map(|handover| handover.transfer))
}

/// Whether a repair could spread the nodes of one of these groups better.
pub(crate) fn can_improve_any<'a>(
    topology: &Topology,
    observations: &Observations,
    groups: impl IntoIterator<Item = &'a Group>,
) -> bool {
    let view = View::new(topology, observations, Silence::default(), Time::MAX);
    groups.into_iter().any(|group| spreading::can_improve(&view, group))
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
