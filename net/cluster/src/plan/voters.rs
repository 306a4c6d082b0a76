//! Replaces voters, and follows them to new addresses (section 10 of docs/internals/cluster.md).
//! The voters of the current topology decide on the change.

use std::collections::BTreeSet;

use super::View;
use super::forming::voter_count;
use crate::heartbeat::{Heartbeat, Intent};
use crate::ids::VoterId;
use crate::location::Location;
use crate::timing;
use crate::topology::limits::WITNESSES_ADVISED_FROM;
use crate::topology::{ControlPlane, Member, Topology, VoterEntry};

/// Why a node should vote or not, best first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Fitness {
    /// It votes now, or has been silent only briefly.
    Voting,
    /// It could vote.
    Candidate,
    /// It has been silent for a while, but may return, so it is better than none.
    Silent,
}

struct Choice {
    entry: VoterEntry,
    fitness: Fitness,
    location: Location,
    is_live: bool,
    is_primary: bool,
    /// It has clients in a cluster so large that witnesses should vote.
    is_burdened: bool,
    has_settled: bool,
    /// The node is a voter, or has sent a heartbeat since the voters last changed.
    has_answered: bool,
}

/// Gives voters the addresses at which they are heard. Their votes and leases stay valid.
pub(super) fn follow(view: &View<'_>, next: &mut Topology) -> bool {
    let mut has_changed = false;
    for voter in &mut next.voters {
        let mut heard = view.live().filter(|heartbeat| heartbeat.voter == Some(voter.id));
        // Two addresses mean a restart that is not complete, or a copied file.
        if let (Some(only), None) = (heard.next(), heard.next())
            && only.address != voter.address
        {
            voter.address = only.address.clone();
            has_changed = true;
        }
    }
    has_changed
}

/// Replaces voters that are lost or about to leave, adapts their number to the number of nodes, and
/// spreads them over zones and machines. The only voter should not be on a primary, because both
/// would fail together.
pub(super) fn change(view: &View<'_>, next: &mut Topology) -> bool {
    let mut pool: Vec<Choice> = next.voters.iter().filter_map(|it| incumbent(view, it)).collect();
    add_candidates(view, &mut pool);
    // An even number needs as large a majority as the next odd one.
    let count = wanted_count(view).min(pool.len().saturating_sub(1) | 1).min(pool.len());
    let is_shrinking = count < next.voters.len();
    let mut chosen = take_best(&mut pool, count, |choice, chosen| {
        let closeness = choice.location.closeness(chosen.iter().map(|other| other.location));
        let is_unfit = is_shrinking && !choice.is_live || choice.fitness == Fitness::Silent;
        let is_exposed = count == 1 && choice.is_primary && choice.is_live;
        let is_leader = choice.entry.id == next.leader;
        (is_unfit, is_exposed, choice.fitness, closeness, !is_leader, choice.is_primary)
    });
    let is_same = |chosen: &[Choice]| {
        chosen.len() == next.voters.len() && chosen.iter().all(|it| next.voters.contains(&it.entry))
    };
    if is_same(&chosen) {
        spread(&mut chosen, pool, next.leader);
    }
    let chosen = with_absent_machines(view, &chosen).unwrap_or(chosen);
    // A node that has failed together with the former voters still seems to be live for a moment.
    if !chosen.iter().all(|choice| choice.has_answered) {
        return false;
    }
    let live = || chosen.iter().filter(|choice| choice.is_live).map(|choice| choice.entry.id);
    let leader = live().min_by_key(|id| *id != next.leader);
    let Some(leader) = leader.filter(|_| !is_same(&chosen) && 2 * live().count() > count) else {
        return false;
    };
    (next.leader, next.voters_term) = (leader, next.epoch);
    next.voters = chosen.into_iter().map(|choice| choice.entry).collect();
    true
}

/// Returns other voters if one machine would have half of the `usual` ones. They include absent
/// voters that are expected back with their records. Without this rule, machines that shut down in
/// turn would leave all votes on the last machine, and the others could not start without it.
fn with_absent_machines(view: &View<'_>, usual: &[Choice]) -> Option<Vec<Choice>> {
    if view.topology.control_plane == ControlPlane::Store || survives_any_machine(usual) {
        return None;
    }
    let mut pool = Vec::from_iter(view.topology.voters.iter().filter_map(|voter| {
        let present = incumbent(view, voter).filter(|choice| choice.is_live);
        present.or_else(|| awaited(view, voter))
    }));
    if pool.iter().all(|choice| choice.is_live) {
        return None;
    }
    add_candidates(view, &mut pool);
    let count = voter_count(pool.len());
    let chosen = take_best(&mut pool, count, |choice, chosen| {
        let closeness = choice.location.closeness(chosen.iter().map(|other| other.location));
        (closeness, choice.fitness)
    });
    (chosen.len() == count && survives_any_machine(&chosen)).then_some(chosen)
}

/// Removes up to `count` choices from the pool: each time the one with the lowest `rank`, which
/// also gets those that were taken before.
fn take_best<R: Ord>(
    pool: &mut Vec<Choice>,
    count: usize,
    rank: impl Fn(&Choice, &[Choice]) -> R,
) -> Vec<Choice> {
    let mut chosen = vec![];
    while chosen.len() < count
        && let Some(best) = (0..pool.len()).min_by_key(|at| rank(&pool[*at], &chosen))
    {
        chosen.push(pool.remove(best));
    }
    chosen
}

fn survives_any_machine(voters: &[Choice]) -> bool {
    voters.iter().all(|voter| {
        let neighbours =
            voters.iter().filter(|other| other.location.shares_machine(voter.location));
        2 * neighbours.count() < voters.len()
    })
}

/// A voter that is stopping or down, and is expected back with its records.
fn awaited(view: &View<'_>, voter: &VoterEntry) -> Option<Choice> {
    let node = view.topology.nodes.iter().rfind(|node| node.address == voter.address)?;
    let is_expected = node.fields.keeps_records()
        && !view.topology.is_drained(node.id)
        && !view.topology.settings.fields.is_retired(&node.address)
        && !has_other_file(view, voter);
    is_expected.then(|| Choice {
        entry: voter.clone(),
        fitness: Fitness::Silent,
        location: view.location(node.id),
        is_live: false,
        is_primary: false,
        is_burdened: false,
        has_settled: true,
        has_answered: true,
    })
}

/// Whether the node at the address of a voter has another voter file.
fn has_other_file(view: &View<'_>, voter: &VoterEntry) -> bool {
    let mut at_address = view.live().filter(|heard| heard.address == voter.address);
    at_address.any(|heard| heard.voter.is_some_and(|id| id != voter.id))
}

/// Exchanges one voter for a candidate that shares less with the other voters, or that shares as
/// much and is a witness in a large cluster.
fn spread(chosen: &mut [Choice], pool: Vec<Choice>, leader: VoterId) {
    let settled = pool.into_iter().filter(|it| it.fitness == Fitness::Candidate && it.has_settled);
    for candidate in settled {
        let is_worse = |at: &usize| {
            let others = || chosen.iter().enumerate().filter(|(other, _)| other != at);
            let closeness =
                |it: &Choice| it.location.closeness(others().map(|(_, it)| it.location));
            let rank = |it: &Choice| (closeness(it).of_failures(), it.is_burdened);
            rank(&candidate) < rank(&chosen[*at])
        };
        let worse = (0..chosen.len()).filter(is_worse);
        if let Some(at) = worse.min_by_key(|at| chosen[*at].entry.id == leader) {
            chosen[at] = candidate;
            return;
        }
    }
}

/// The number of voters that the cluster should have. A node that has crashed counts for a while,
/// and a restarted one counts once.
fn wanted_count(view: &View<'_>) -> usize {
    let patience = view.topology.settings.voter_timeout.min(timing::CRASHED_NODE_COUNTS_FOR);
    let counts = |node: &&Member| {
        let may_return = view.time_in_state(node.id) < patience;
        view.is_staying(node.id) && (node.is_up || may_return && !view.was_restarted(node))
            || view.is_claimed(node.id)
    };
    let nodes = view.topology.nodes.iter().filter(counts);
    voter_count(nodes.map(|node| &node.address).collect::<BTreeSet<_>>().len())
}

fn is_large(view: &View<'_>) -> bool {
    view.topology.nodes.len() >= WITNESSES_ADVISED_FROM
}

/// A voter of the current topology, unless it has left, is leaving, or has lost its file.
fn incumbent(view: &View<'_>, voter: &VoterEntry) -> Option<Choice> {
    // A process that was restarted without its file still seems to be live for a moment.
    let age = |heard: &Heartbeat| view.observations.age(heard.node, view.now);
    let is_newest = |own: &&Heartbeat| {
        let mut others = view.live().filter(|it| it.address == own.address);
        !others.any(|it| it.voter.is_some_and(|id| id != voter.id) && age(it) < age(own))
    };
    let live = view.observations.of_voter(voter.id, view.now).filter(is_newest);
    let newest = view.topology.nodes.iter().rfind(|node| node.address == voter.address);
    let node = live.map(|heartbeat| heartbeat.node).or(newest.map(|node| node.id));
    if node.is_some_and(|node| !view.is_staying(node))
        || live.is_none() && has_other_file(view, voter)
    {
        return None;
    }
    let timeout = view.topology.settings.voter_timeout.min(timing::VOTER_REPLACED_AFTER);
    let is_silent =
        live.is_none() && view.observations.voter_silence(voter.id, view.now) >= timeout;
    let location = live.map(|heartbeat| Location::of(&heartbeat.address, &heartbeat.fields));
    Some(Choice {
        entry: voter.clone(),
        fitness: if is_silent { Fitness::Silent } else { Fitness::Voting },
        location: node.and_then(|node| view.known_location(node)).or(location).unwrap_or_default(),
        is_live: live.is_some(),
        is_primary: node.is_some_and(|node| view.topology.led_by(node).is_some()),
        is_burdened: is_large(view) && live.is_some_and(|heartbeat| !heartbeat.is_witness),
        has_settled: true,
        has_answered: true,
    })
}

/// Adds the live nodes that can vote but are not voters yet.
fn add_candidates(view: &View<'_>, pool: &mut Vec<Choice>) {
    // A restarted node has the voter file of its predecessor, which may still seem to be live.
    let mut known: BTreeSet<VoterId> = view.topology.voters.iter().map(|it| it.id).collect();
    for heartbeat in view.live().filter(|heartbeat| heartbeat.report.intent == Intent::Stay) {
        let node = heartbeat.node;
        let id = heartbeat.voter.filter(|_| view.topology.is_up(node) && view.is_staying(node));
        if let Some(id) = id.filter(|id| known.insert(*id)) {
            pool.push(Choice {
                entry: VoterEntry::new(id, heartbeat.address.clone()),
                fitness: Fitness::Candidate,
                location: view.location(node),
                is_live: true,
                is_primary: view.topology.led_by(node).is_some(),
                is_burdened: is_large(view) && !heartbeat.is_witness,
                has_settled: view.is_calm(),
                has_answered: heartbeat.voters_term >= view.topology.voters_term,
            });
        }
    }
}
