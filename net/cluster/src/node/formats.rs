//! The format in which a node writes, and the one that it announces (section 15 of
//! docs/internals/cluster.md).

use super::ClusterNode;
use crate::ids::Time;
use crate::plan::{self, FormatTooOld, NodeFormats};
use crate::topology::Settings;

impl ClusterNode {
    /// The format of this node's messages: that of its topology. Without one, it is the oldest
    /// format that can hold the settings of this node.
    pub fn format(&self) -> u16 {
        let own = || self.options.formats.oldest.max(self.options.settings.format_needed());
        self.topology().map_or_else(own, |topology| topology.format)
    }

    /// Whether the cluster had already passed the newest format that this node was told to accept.
    /// The node then follows the cluster.
    pub fn is_past_format_limit(&self) -> bool {
        self.format() > self.options.formats.newest
    }

    /// The format for heartbeats: the newest one to which the cluster may rise.
    pub(super) fn accepted_format(&self) -> u16 {
        self.options.formats.newest.max(self.format())
    }

    /// The formats that the nodes accept. `None`: this node does not vote, so it cannot tell.
    pub fn node_formats(&self, now: Time) -> Option<NodeFormats> {
        let topology = self.topology().filter(|topology| topology.voter(self.voter()).is_some())?;
        Some(plan::formats_of_nodes(topology, &self.observations, now))
    }

    pub(super) fn check_format(&self, settings: &Settings, now: Time) -> Result<(), FormatTooOld> {
        self.require_format(settings.format_needed(), now)
    }

    pub(super) fn require_format(&self, needed: u16, now: Time) -> Result<(), FormatTooOld> {
        let current = self.format();
        match needed <= current {
            true => Ok(()),
            false => Err(FormatTooOld { needed, current, nodes: self.node_formats(now) }),
        }
    }
}
