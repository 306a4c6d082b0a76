//! Counts the slots for which commands fail.

use std::collections::BTreeSet;

use super::Sight;
use crate::ids::NodeId;
use crate::topology::{Group, HandoverToken, Transfer};
use crate::troubles::LinkTrouble;

/// Numbers of slots whose reads or writes fail.
pub(super) struct FailingSlots {
    pub anywhere: u16,
    pub here: u16,
    pub everywhere: u16,
}

pub(super) fn failing(sight: &Sight<'_>) -> FailingSlots {
    let (topology, me) = (sight.topology, sight.node.id());
    let free = topology.slots.count(None);
    let mut failing = FailingSlots { anywhere: free, here: free, everywhere: free };
    let cut_from = |from| sight.missed_by(from).chain(sight.troubled(LinkTrouble::Commands, from));
    let proxies = topology.nodes.iter().filter(|it| sight.is_alive(it.id) && it.client_port > 0);
    let cut_here: BTreeSet<NodeId> = cut_from(me).collect();
    let mut cut_anywhere = BTreeSet::new();
    cut_anywhere.extend(proxies.flat_map(|proxy| cut_from(proxy.id)));
    for group in &topology.groups {
        let all = topology.slots.count(Some(group.id));
        let everywhere = if is_serving(sight, group) { fenced(sight, group) } else { all };
        let fails_here = cut_here.contains(&group.primary) || sight.is_blocked(me);
        let fails_anywhere = fails_here || cut_anywhere.contains(&group.primary);
        failing.anywhere += if fails_anywhere { all } else { everywhere };
        failing.here += if fails_here { all } else { everywhere };
        failing.everywhere += everywhere;
    }
    failing
}

/// Whether the primary of a group executes reads and writes, and can confirm them.
pub(super) fn is_serving(sight: &Sight<'_>, group: &Group) -> bool {
    let confirms = |replica: &NodeId| {
        sight.is_working(*replica)
            && !sight.misses(group.primary, *replica)
            && !sight.misses(*replica, group.primary)
    };
    sight.is_working(group.primary)
        && sight.topology.node(group.primary).is_some_and(|it| !it.fields.is_stopped())
        && !lacks_lease(sight, group.primary)
        && !sight.topology.lacks_replicas(group)
        && (!sight.topology.settings.is_semi_sync || group.in_sync.iter().all(confirms))
}

pub(super) fn lacks_lease(sight: &Sight<'_>, node: NodeId) -> bool {
    // In format 2, a node only reports that it is deaf.
    let is_deaf = sight.heard.get(&node).is_some_and(|heartbeat| heartbeat.is_deaf);
    sight.condition(node).lacks_lease || sight.needs_lease() && is_deaf
}

/// The slots of a group whose hand-over neither ends nor is cancelled.
pub(super) fn fenced(sight: &Sight<'_>, group: &Group) -> u16 {
    let stalled: Option<HandoverToken> = match sight.heard.get(&group.primary) {
        Some(heartbeat) => heartbeat.report.stalled,
        None => sight.node.observations().report(group.primary).and_then(|report| report.stalled),
    };
    match stalled.and_then(|token| sight.topology.handover(token)).map(|it| &it.transfer) {
        Some(Transfer::Slots { range, .. }) => range.count,
        Some(Transfer::Role { .. }) => sight.topology.slots.count(Some(group.id)),
        None => 0,
    }
}
