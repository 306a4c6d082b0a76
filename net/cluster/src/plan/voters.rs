//! Replaces voters (section 10 of docs/cluster.md). The voters of the current topology decide on
//! the change.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use super::View;
use super::forming::voter_count;
use crate::heartbeat::Heartbeat;
use crate::ids::host;
use crate::topology::{Topology, VoterEntry};

/// Replaces voters that have been silent for too long or are about to leave, and adapts their
/// number to the number of nodes. The only voter should not be on a primary, because both would
/// fail together.
pub(super) fn change(view: &View<'_>, next: &mut Topology) -> bool {
    let wanted = wanted_count(view);
    let mut candidates = candidates(view);
    let can_avoid_primary =
        wanted == 1 && candidates.iter().any(|heartbeat| !is_primary(view, heartbeat));
    let (mut voters, dispensable): (Vec<_>, Vec<_>) =
        next.voters.iter().cloned().partition(|voter| is_useful(view, voter, can_avoid_primary));
    // The leader stays if the number falls.
    voters.sort_by_key(|voter| voter.id != next.leader);
    voters.truncate(wanted);
    while voters.len() < wanted {
        let on_host =
            |address| voters.iter().filter(|voter| host(&voter.address) == host(address)).count();
        candidates.sort_by_key(|heartbeat| {
            Reverse((on_host(&heartbeat.address), is_primary(view, heartbeat)))
        });
        let Some((id, address)) =
            candidates.pop().and_then(|best| Some((best.voter?, best.address.clone())))
        else {
            break;
        };
        voters.push(VoterEntry::new(id, address));
        // A restarted node has the voter file of its predecessor, which may still seem to be live.
        candidates.retain(|other| other.voter != Some(id));
    }
    // A silent voter may return, so it is better than none.
    voters.extend(dispensable.into_iter().take(wanted.saturating_sub(voters.len())));
    let is_same =
        next.voters.len() == voters.len() && voters.iter().all(|voter| next.voters.contains(voter));
    if is_same || voters.len() < wanted {
        return false;
    }
    if !voters.iter().any(|voter| voter.id == next.leader) {
        next.leader = voters[0].id;
    }
    (next.voters, next.voters_term) = (voters, next.epoch);
    true
}

/// The number of voters that the cluster should have. A restarted node counts once, and drained
/// nodes don't count.
fn wanted_count(view: &View<'_>) -> usize {
    let nodes = view.topology.nodes.iter().filter(|node| !view.topology.is_drained(node.id));
    voter_count(nodes.map(|node| &node.address).collect::<BTreeSet<_>>().len())
}

fn is_useful(view: &View<'_>, voter: &VoterEntry, can_avoid_primary: bool) -> bool {
    let is_silent =
        view.observations.voter_silence(voter.id, view.now) >= view.topology.settings.voter_timeout;
    let mut live = view.observations.live_heartbeats(view.now);
    let heartbeat = live.find(|heartbeat| heartbeat.voter == Some(voter.id));
    let is_misplaced = can_avoid_primary && heartbeat.is_some_and(|own| is_primary(view, own));
    let newest = view.topology.nodes.iter().rfind(|node| node.address == voter.address);
    !is_silent && !is_misplaced && !newest.is_some_and(|node| view.topology.is_drained(node.id))
}

/// Live nodes that can vote but are not voters yet.
fn candidates<'a>(view: &'a View<'_>) -> Vec<&'a Heartbeat> {
    let is_free = |heartbeat: &&Heartbeat| {
        let can_vote = heartbeat.voter.is_some_and(|id| view.topology.voter(id).is_none());
        can_vote && view.topology.is_up(heartbeat.node) && view.is_staying(heartbeat.node)
    };
    view.observations.live_heartbeats(view.now).filter(is_free).collect()
}

fn is_primary(view: &View<'_>, heartbeat: &Heartbeat) -> bool {
    view.topology.groups.iter().any(|group| group.primary == heartbeat.node)
}
