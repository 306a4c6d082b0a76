//! What a node says about itself in its heartbeats.

use crate::difference::MoveDifference;
use crate::fields::{FollowerReport, TierReport};
use crate::format::HeartbeatFields;
use crate::heartbeat::{CopyProgress, NodeLoad, NodeReport, RequestRate};
use crate::ids::NodeId;
use crate::staleness::CommandCounts;
use crate::topology::{Topology, limits};

/// The state that the rest of the process reports. A change through these methods leaves with the
/// next regular heartbeat.
#[derive(Debug)]
pub struct OwnReport {
    /// The part that every format has.
    pub(super) basic: NodeReport,
    pub(super) fields: HeartbeatFields,
    pub(super) differences: Vec<MoveDifference>,
    pub(super) is_blocked: bool,
}

impl OwnReport {
    pub(super) fn new(mut fields: HeartbeatFields) -> Self {
        fields.set_evicts_missed_writes();
        Self { basic: NodeReport::default(), fields, differences: vec![], is_blocked: false }
    }

    /// Reports the log position of the slowest shard.
    pub fn set_position(&mut self, position: u64) {
        self.basic.position = position;
    }

    /// Reports the load of this node, and its slots with the most requests, busiest first.
    pub fn set_load(&mut self, load: NodeLoad, hot_slots: &[(u16, RequestRate)]) {
        self.basic.activity.load = load;
        self.basic.hot_slots = hot_slots.iter().take(limits::HOT_SLOTS_MAX).copied().collect();
    }

    /// Reports how far flash counts as room, and the followers that lack something.
    pub fn set_room(&mut self, tiers: TierReport, followers: &[(NodeId, FollowerReport)]) {
        self.fields.set_tiers(tiers);
        self.fields.set_followers(followers);
    }

    /// Reports how many commands per second this node forwards, and how many it executes.
    pub fn set_forwarding(&mut self, rates: [u64; 2]) {
        self.fields.set_forwarding(rates);
    }

    /// Reports the commands that this process has executed, in a cluster with `--client-hashing`.
    pub fn set_command_counts(&mut self, counts: CommandCounts) {
        self.fields.set_command_counts(counts);
    }

    /// Reports the progress of the slots that this node receives, or of the hand-over of its role.
    pub(crate) fn set_copy(&mut self, copy: CopyProgress) {
        self.basic.activity.copy = Some(copy);
    }

    /// Asks the leader to raise the format without delay, or withdraws that. Heartbeats then have
    /// format 3, so check first that all nodes accept it.
    pub fn order_rise(&mut self, is_ordered: bool) {
        self.fields.set_orders_rise(is_ordered);
    }

    /// Ends the requests that a new topology has settled.
    pub(super) fn learn(&mut self, topology: &Topology) {
        self.basic.settings.take_if(|request| request.term != topology.settings_term);
        self.basic.ready.take_if(|token| topology.handover(*token).is_none());
    }
}
