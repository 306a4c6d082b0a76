//! How many bytes of records a group can hold, and which moves may evict (section 7 of
//! docs/internals/cluster.md). Estimates only plan a move. Its target counts what it really evicts.

use crate::heartbeat::NodeLoad;
use crate::ids::NodeId;
use crate::observations::Observations;
use crate::topology::{MoveReason, Topology, Transfer};

/// A node may have to evict when its records exceed this percentage of its capacity. The index and
/// overwritten records need the rest.
const FULL_PERCENT: u64 = 85;
/// Below this percentage, a node does not evict even if its records are tiny.
const ROOMY_PERCENT: u64 = 60;

fn plain(bytes: u64, gain_permille: u64) -> u64 {
    bytes.saturating_add((bytes / 1000).saturating_mul(gain_permille))
}

/// The loads of a primary and its replica in bytes of plain records.
pub(crate) fn plain_loads(observations: &Observations, pair: [NodeId; 2]) -> [NodeLoad; 2] {
    pair.map(|node| RoomEstimate::of_primaries([pair[0]], observations).load(node))
}

/// The estimate of room that the planner and all commands use.
#[derive(Clone, Copy)]
pub(crate) struct RoomEstimate<'a> {
    observations: &'a Observations,
    /// The thousandths of the cluster's bytes that cannot move to flash. All slots have the same
    /// mix of records, so this also holds for a node that has none yet.
    short_permille: u64,
    /// The highest gain of compression so far, and that which every node with `--compress` reaches
    /// when it is full.
    gain_permille: u64,
    reachable_permille: u64,
}

impl<'a> RoomEstimate<'a> {
    pub(crate) fn of(topology: &Topology, observations: &'a Observations) -> Self {
        Self::of_primaries(topology.groups.iter().map(|it| it.primary), observations)
    }

    fn of_primaries(
        nodes: impl IntoIterator<Item = NodeId>,
        observations: &'a Observations,
    ) -> Self {
        let mut all =
            Self { observations, short_permille: 0, gain_permille: 0, reachable_permille: 0 };
        for heartbeat in nodes.into_iter().filter_map(|node| observations.heartbeat(node)) {
            let tiers = heartbeat.fields.tiers();
            all.short_permille = all.short_permille.max(tiers.short_permille);
            all.gain_permille = all.gain_permille.max(tiers.gain_permille);
            all.reachable_permille = all.reachable_permille.max(tiers.reachable_permille);
        }
        all
    }

    /// The gain of compression for a node's records and for its memory. A node whose heartbeats
    /// this one does not get counts as one like the others.
    fn gains(self, node: NodeId) -> (u64, u64) {
        let tiers = self.observations.heartbeat(node).map(|it| it.fields.tiers());
        tiers.map_or((self.gain_permille, self.reachable_permille), |it| {
            (it.gain_permille, if it.compresses { self.reachable_permille } else { 0 })
        })
    }

    /// The load of a node in bytes of plain records.
    pub(crate) fn load(self, node: NodeId) -> NodeLoad {
        let load = self.observations.activity(node).load;
        let (own, possible) = self.gains(node);
        NodeLoad {
            record_bytes: plain(load.record_bytes, own),
            memory_bytes: plain(load.memory_bytes, possible),
            ..load
        }
    }

    /// The memory of a node, and as much of its flash as the records can use. 0: it is unknown.
    pub(crate) fn capacity(self, node: NodeId) -> u64 {
        let all = self.observations.activity(node).load.memory_bytes;
        let flash = self.observations.heartbeat(node).map_or(0, |it| it.fields.tiers().flash_bytes);
        let memory = all.saturating_sub(flash);
        let stored = memory
            .saturating_mul(1000)
            .checked_div(self.short_permille)
            .map_or(all, |it| it.min(all));
        plain(stored, self.gains(node).1)
    }

    /// The bytes that a node holds without an eviction.
    pub(crate) fn usable_bytes(self, node: NodeId) -> u64 {
        self.capacity(node) / 100 * FULL_PERCENT
    }

    /// The bytes that `node` could receive without an eviction if it had the capacity of `like`.
    pub(crate) fn free_bytes(self, node: NodeId, like: NodeId) -> u64 {
        self.usable_bytes(like).saturating_sub(self.load(node).record_bytes)
    }

    /// Whether a primary surely keeps all of its records if none of them moves.
    pub(crate) fn is_roomy(self, node: NodeId) -> bool {
        self.load(node).record_bytes < self.capacity(node) / 100 * ROOMY_PERCENT
    }

    /// Whether the target of a transfer may evict for it. An operator's command needs `--evict`.
    /// Balancing may evict if the source does, because the cluster then holds no less than before.
    pub(crate) fn may_evict(self, topology: &Topology, transfer: &Transfer) -> bool {
        let Transfer::Slots { range, source: Some(source), reason, .. } = *transfer else {
            return true;
        };
        let is_manual = topology.placement.pin_of(range.first).is_some_and(|pin| pin.is_manual);
        if reason == MoveReason::Drain || is_manual {
            return !topology.settings.fields.forbids_evictions();
        }
        // `admit_list` has checked the room for the clients' list.
        topology.settings.fields.slot_rule().is_some()
            || topology.group(source).is_none_or(|source| !self.is_roomy(source.primary))
    }
}
