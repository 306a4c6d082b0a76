//! The format in which a node writes, and the one that it announces (section 15 of
//! docs/internals/cluster.md).

use super::ClusterNode;
use crate::ids::Time;
use crate::plan::{self, FormatTooOld, NodeFormats};
use crate::topology::Settings;

impl ClusterNode {
    /// The format of this node's messages: that of its topology. Without one, it is the oldest
    /// format that can hold the settings of this node. A cluster without `--client-hashing` must be
    /// able to answer, so that the node learns of the difference.
    pub fn format(&self) -> u16 {
        let needed = || self.options.settings.format_needed().min(crate::format::READS);
        let own = || self.options.formats.oldest.max(needed());
        self.topology().map_or_else(own, |topology| topology.format)
    }

    /// Whether the cluster had already passed the newest format that this node was told to accept.
    /// The node then follows the cluster.
    pub fn is_past_format_limit(&self) -> bool {
        self.format() > self.options.formats.newest
    }

    /// The format for heartbeats: the newest one to which the cluster may rise.
    pub fn accepted_format(&self) -> u16 {
        self.options.formats.newest.max(self.format())
    }

    /// The formats that the nodes accept. `None`: this node does not vote, so it cannot tell.
    pub fn node_formats(&self, now: Time) -> Option<NodeFormats> {
        let topology = self.topology().filter(|topology| topology.voter(self.voter()).is_some())?;
        Some(plan::formats_of_nodes(topology, &self.observations, now))
    }

    /// Asks the leader to raise the format without delay, or withdraws that. Heartbeats then have
    /// format 3, so check first that all nodes accept it.
    pub fn order_rise(&mut self, is_ordered: bool) {
        self.profile_fields.set_orders_rise(is_ordered);
    }

    /// The delay of a rise counts from the last heartbeat that holds the format back.
    pub(super) fn delay_rise(&mut self, now: Time) {
        self.observations.rises_at = now + self.options.rise_delay;
    }

    pub(super) fn check_format(&self, settings: &Settings, now: Time) -> Result<(), FormatTooOld> {
        self.require_format(settings.format_needed(), now)
    }

    pub(super) fn require_format(&self, needed: u16, now: Time) -> Result<(), FormatTooOld> {
        let current = self.format();
        let delay = self
            .topology()
            .map_or(Time::ZERO, |it| plan::time_to_rise(it, &self.observations, now));
        match needed <= current {
            true => Ok(()),
            false => Err(FormatTooOld { needed, current, nodes: self.node_formats(now), delay }),
        }
    }
}
