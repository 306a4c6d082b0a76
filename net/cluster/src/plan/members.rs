//! Planning rules for the list of nodes: who is added, whose address changes, and who is removed.

use std::collections::BTreeSet;

use super::View;
use super::restarts::claims_older_stop;
use super::view::Legacy;
use crate::format::{self, OptionalFields};
use crate::heartbeat::{Heartbeat, Intent};
use crate::ids::NodeId;
use crate::topology::limits::{entries_max, topology_bytes_max};
use crate::topology::{Member, Topology};

/// The part of the longest topology that members may have. It holds 1,024 with the longest names.
const MEMBER_BYTES_MAX: usize = topology_bytes_max(format::LARGE) / 4 * 3;

/// Adds unknown nodes that send heartbeats. If the list is full, each takes the place of a node
/// that is down and has no role. A node with an open claim waits for `resume`.
pub(super) fn add(view: &View<'_>, next: &mut Topology) -> bool {
    let mut has_changed = false;
    let is_new = |heartbeat: &&Heartbeat| {
        // A heartbeat with a term predates its sender's removal, so the sender may have exited.
        heartbeat.report.intent == Intent::Stay
            && heartbeat.node_term.is_none()
            && !heartbeat.fields.condition().is_blocked
            && view.topology.node(heartbeat.node).is_none()
            && view.topology.claimed_by(heartbeat).is_none()
            && !has_copied_directory(view, heartbeat)
            && !claims_older_stop(view, heartbeat)
    };
    let mut newcomers = view.live().filter(is_new).peekable();
    if newcomers.peek().is_none() {
        return false;
    }
    let mut free: BTreeSet<u16> = (0..entries_max(next.format) as u16).collect();
    next.nodes.iter().for_each(|node| _ = free.remove(&node.number));
    let is_unused = |node: &&Member| !node.is_up && view.topology.group_of(node.id).is_none();
    let mut unused: Vec<&Member> = view.topology.nodes.iter().filter(is_unused).collect();
    unused.sort_by_cached_key(|node| (!view.was_restarted(node), node.term));
    let (mut unused, mut bytes) =
        (unused.into_iter(), next.nodes.iter().map(bytes_of).sum::<usize>());
    let room = next.nodes_max_in(next.format).saturating_sub(next.up_count());
    for heartbeat in newcomers.take(room) {
        while (free.is_empty() || bytes > MEMBER_BYTES_MAX)
            && let Some(oldest) = unused.next()
        {
            next.nodes.retain(|node| node.id != oldest.id);
            free.insert(oldest.number);
            (bytes, has_changed) = (bytes - bytes_of(oldest), true);
        }
        let Some(number) = free.pop_first().filter(|_| bytes <= MEMBER_BYTES_MAX) else { break };
        let member = new_member(heartbeat, number, next);
        (bytes, has_changed) = (bytes + bytes_of(&member), true);
        if next.settings.fields.is_retired(&member.address) {
            next.placement.drained.insert(member.id);
        }
        next.nodes.push(member);
    }
    has_changed
}

fn bytes_of(member: &Member) -> usize {
    26 + member.address.len() + member.fields.bytes()
}

pub(super) fn new_member(heartbeat: &Heartbeat, number: u16, next: &Topology) -> Member {
    let mut member = Member {
        id: heartbeat.node,
        address: heartbeat.address.clone(),
        client_port: heartbeat.client_port,
        number,
        is_witness: heartbeat.is_witness,
        is_up: true,
        term: next.epoch,
        fields: OptionalFields::default(),
    };
    adopt(&mut member, heartbeat, next.format);
    let former = heartbeat.fields.claimed().filter(|former| next.node(*former).is_some());
    member.fields.set_claimed(former.filter(|_| next.format >= format::WIDE));
    member
}

/// Whether a node at another address has the same voter file. If that one is the predecessor, it is
/// marked as down within the failure timeout.
fn has_copied_directory(view: &View<'_>, heartbeat: &Heartbeat) -> bool {
    heartbeat.fields.directory().is_some_and(|directory| {
        view.holders(&Legacy::Directory(directory)).iter().any(|it| it.address != heartbeat.address)
    })
}

/// Gives members the address and the profile that their heartbeats have.
pub(super) fn update(view: &View<'_>, next: &mut Topology) -> bool {
    let (format, mut has_changed) = (next.format, false);
    for member in &mut next.nodes {
        if let Some(heartbeat) = view.observations.heartbeat(member.id) {
            has_changed |= view.is_live(member.id) && adopt(member, heartbeat, format);
        }
    }
    has_changed
}

fn adopt(member: &mut Member, heartbeat: &Heartbeat, format: u16) -> bool {
    let has_moved = member.address != heartbeat.address;
    if has_moved {
        member.address = heartbeat.address.clone();
    }
    format >= format::WIDE && member.fields.adopt_profile(&heartbeat.fields) || has_moved
}

/// Removes nodes without a role that were restarted, down for a long time, or drained and then
/// stopped.
pub(super) fn remove(view: &View<'_>, next: &mut Topology) -> bool {
    let count = next.nodes.len();
    // The planner finds the machine of an absent voter only in its member entry.
    let holds_vote = |node: &Member| {
        node.fields.keeps_records() && next.voters.iter().any(|voter| voter.address == node.address)
    };
    let is_gone = |node: &Member| {
        let is_old = !node.is_up
            && view.time_in_state(node.id) >= next.settings.removal_timeout
            && !holds_vote(node);
        let has_left = next.is_drained(node.id) && view.intent(node.id) == Intent::Exit;
        let is_retired = !node.is_up && next.settings.fields.is_retired(&node.address);
        (is_old || has_left || is_retired || view.was_restarted(node))
            && next.group_of(node.id).is_none()
    };
    let gone: BTreeSet<NodeId> =
        next.nodes.iter().filter(|node| is_gone(node)).map(|node| node.id).collect();
    next.nodes.retain(|node| !gone.contains(&node.id));
    next.nodes.len() < count
}
