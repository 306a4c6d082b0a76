//! Notices that clients lose the commands of a group while its listed node is away
//! (docs/internals/staleness.md).
//!
//! Such commands reach no node, so the only trace is that the group gets fewer than the others'
//! traffic predicts. Every member of a group watches it, because any of them may become its
//! primary. They also watch the next group, in case all of its members are away.

mod arrival;
mod history;
mod skipping;
#[cfg(test)]
mod tests;
mod traffic;
mod watch;

use std::time::Duration;

use crate::format::HeartbeatFields;
use crate::ids::{NodeId, Time};
use crate::listing::ServerListing;
use crate::staleness::UnattendedGroup;
use crate::topology::Topology;
pub(crate) use arrival::Arrival;
use skipping::SkipWatch;
use watch::GroupWatch;

/// Other nodes may repeat their evidence for this time after the eviction.
const ECHO_TIME: Duration = Duration::from_secs(10);

/// What one node knows about absent clients.
#[derive(Debug, Default)]
pub(crate) struct Absence {
    own: GroupWatch,
    next: GroupWatch,
    skipping: SkipWatch,
    /// Whether another node has evidence for the group of this one.
    is_reported: bool,
    settled_at: Option<Time>,
}

impl Absence {
    /// Records a new topology. `listing` is `None` without `--client-hashing`.
    pub fn learn(
        &mut self,
        me: NodeId,
        topology: &Topology,
        listing: Option<&ServerListing>,
        now: Time,
    ) {
        let own = topology.group_of(me);
        let in_turn = topology.groups.iter().chain(topology.groups.first());
        let next = in_turn.skip_while(|group| Some(*group) != own).nth(1);
        self.own.learn(me, own, topology, listing, now);
        self.next.learn(me, next.filter(|group| Some(*group) != own), topology, listing, now);
        self.skipping
            .learn(listing.map(|listing| listing.nodes(topology)).unwrap_or_default(), now);
    }

    /// Reads the newest heartbeat of each node, including this one. `is_heard` says whether that of
    /// a node is recent.
    pub fn sample<'h>(
        &mut self,
        me: NodeId,
        topology: &Topology,
        heartbeats: impl Iterator<Item = (NodeId, &'h HeartbeatFields)> + Clone,
        is_heard: impl Fn(NodeId) -> bool,
        now: Time,
    ) {
        let counts =
            heartbeats.clone().filter_map(|(node, fields)| Some((node, fields.command_counts()?)));
        self.own.sample(topology, counts.clone(), &is_heard, now);
        self.next.sample(topology, counts, &is_heard, now);
        if let Some((_, own)) = heartbeats.clone().find(|(node, _)| *node == me) {
            self.skipping.sample(own.forwarding(), now);
        }
        let led = topology.led_by(me).map(|group| group.id);
        let live = heartbeats.filter(|(node, _)| topology.is_up(*node));
        let mut reports = live.filter_map(|(_, fields)| fields.unattended_group());
        self.is_reported = reports.any(|report| Some(report.group) == led && report.former != me);
    }

    /// The evidence that this node must pass to the primary of the next group.
    pub fn unattended(&self) -> Option<UnattendedGroup> {
        self.next.unattended()
    }

    /// Whether this primary stands in for a listed node, and clients have not turned to it.
    pub fn lacks_clients(&self, now: Time) -> bool {
        self.own.lacks_clients(now)
    }

    /// Whether this node gets the commands of a listed one that has returned.
    pub fn sees_skipping(&self) -> bool {
        self.skipping.is_skipped()
    }

    /// Whether this primary must evict its group now, because clients have lost invalidations and
    /// are about to read again. Call [`Absence::settle`] when it does.
    pub fn has_stale_records(&self, now: Time) -> bool {
        let is_news = self.is_reported && self.settled_at.is_none_or(|at| now >= at + ECHO_TIME);
        is_news && self.own.is_reachable() || self.own.has_stale_records(now)
    }

    /// Forgets the evidence.
    pub fn settle(&mut self, now: Time) {
        self.own.settle();
        self.settled_at = Some(now);
    }
}
