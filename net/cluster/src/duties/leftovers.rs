//! Finds the slots whose records a node still has although its group no longer needs them.

use std::time::Duration;

use super::followers::Followers;
use crate::ids::Time;
use crate::node::ClusterNode;
use crate::restart::SavedRecords;
use crate::topology::{Group, SlotRange, Topology, Transfer};

/// A replica assumes that its primary has cleared the slots that left at least this long ago.
const PRIMARY_CLEARS_WITHIN: Duration = Duration::from_secs(10);

/// The slots for which this node may have records.
#[derive(Debug, Default)]
pub(super) struct Leftovers {
    stored: Vec<SlotRange>,
    /// Whether some of them wait to be cleared.
    pub has_surplus: bool,
    was_replica: bool,
    disturbed_at: Time,
    /// Whether the records that the node has kept across a restart are among `stored`.
    knows_kept_records: bool,
    /// The replicas of a resumed primary are restarting too, and are not counted yet.
    awaits_all_replicas: bool,
}

impl Leftovers {
    /// Returns slots that must be cleared now, and forgets them.
    pub fn take(
        &mut self,
        node: &ClusterNode,
        followers: &Followers,
        now: Time,
    ) -> Option<SlotRange> {
        let topology = node.topology()?;
        let group = topology.group_of(node.id());
        let needed = group.map_or_else(Vec::new, |group| needed(topology, group));
        if node.saved_records() == SavedRecords::Kept
            && !std::mem::replace(&mut self.knows_kept_records, true)
        {
            // Slots may have left before or during the restart.
            (self.stored, self.awaits_all_replicas) = (vec![SlotRange::ALL], true);
        }
        let is_replica = group.is_some_and(|group| group.primary != node.id());
        let owns_none = group.is_none_or(|group| topology.slots.count(Some(group.id)) == 0);
        if is_replica && !std::mem::replace(&mut self.was_replica, true) {
            // Its full copy includes the slots that its primary has not cleared yet.
            self.stored = vec![SlotRange::ALL];
        }
        if !is_replica && owns_none && std::mem::take(&mut self.was_replica) {
            // It has left its group, with whatever it had received as a replica.
            self.stored = vec![SlotRange::ALL];
        }
        // A primary delays the clearing while a replica does not follow it.
        let misses = |group: &Group| {
            group.in_sync != group.replicas
                || node.contacts().unreachable().contains(&group.primary)
        };
        if node.lacks_majority(now) || group.is_some_and(misses) {
            self.disturbed_at = now;
        }
        let calm = node.observations().time_without_change(now).min(now - self.disturbed_at);
        if is_replica && calm >= PRIMARY_CLEARS_WITHIN {
            self.stored.clear();
        }
        let mut surplus = without(&self.stored, &needed);
        // A replica that misses the clearing would need a full copy.
        let follows = |replica| followers.is_within_lag(replica, Duration::MAX);
        self.awaits_all_replicas = self.awaits_all_replicas && !surplus.is_empty();
        let awaited = group.filter(|_| self.awaits_all_replicas).map(|group| &group.replicas);
        let may_clear = node.ownership().is_acting_primary()
            && awaited.into_iter().flatten().copied().all(follows)
            && node.ownership().counted_replicas().into_iter().all(follows);
        let next = if may_clear { surplus.pop() } else { None };
        self.has_surplus = !is_replica && !surplus.is_empty();
        self.stored = [surplus, needed].concat();
        next
    }
}

/// The slots that a group owns or is receiving.
fn needed(topology: &Topology, group: &Group) -> Vec<SlotRange> {
    let incoming = topology.handovers.iter().filter_map(|handover| match handover.transfer {
        Transfer::Slots { range, target, .. } if target == group.id => Some(range),
        _ => None,
    });
    topology.slots.of_group(group.id).chain(incoming).collect()
}

/// `others` are disjoint. Both lists can have thousands of ranges.
fn without(slots: &[SlotRange], others: &[SlotRange]) -> Vec<SlotRange> {
    let (mut others, mut rest) = (others.to_vec(), vec![]);
    others.sort_by_key(|other| other.first);
    for range in slots {
        let mut first = range.first;
        let later = &others[others.partition_point(|other| other.end() <= first)..];
        for other in later.iter().take_while(|other| other.first < range.end()) {
            rest.extend(SlotRange::between(first, other.first));
            first = other.end();
        }
        rest.extend(SlotRange::between(first, range.end()));
    }
    rest
}
