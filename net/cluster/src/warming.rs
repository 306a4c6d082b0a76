//! Decides for which slots a node may read missing keys from the servers of `warm-from`.
//!
//! Such a read must not restore a key that a client has written or deleted in the cluster. Only the
//! process that executed the write has noted the key. So a slot is **warmable** at a node only if
//! no other process has ever executed a write for it:
//!
//! - The first primaries begin with their slots.
//! - A slot stops being warmable for good when it leaves the process, or may have left it.
//! - A source that has executed no write at all names its hand-over in its heartbeats, and the
//!   target takes its place. So a new cluster can spread its slots before the clients arrive.
//!
//! None of this depends on the setting, which can therefore change at any time.

use std::time::Duration;

use crate::format::HeartbeatFields;
use crate::ids::{Address, NodeId, Time};
use crate::observations::Observations;
use crate::topology::limits::FOUNDERS_MAX;
use crate::topology::{HandoverToken, SlotRange, Topology, Transfer};

/// How long a source names a hand-over, and how long its target waits for that.
const NOTICE_TIME: Duration = Duration::from_secs(10);

/// The workers' report on their clients' writes and on the servers of `warm-from`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct WarmingReport {
    /// Whether this process has executed a write of a client.
    pub has_writes: bool,
    /// Whether every key counts as written, as after a flush.
    pub has_ended: bool,
    /// The list of servers that answers all workers, if there is one.
    pub answering: Vec<Address>,
}

/// Slots that have arrived by a hand-over, and are warmable if their source names it.
#[derive(Debug)]
struct Arrival {
    token: HandoverToken,
    source: NodeId,
    slots: Vec<SlotRange>,
    at: Time,
}

/// The warmable slots of one process.
#[derive(Debug, Default)]
pub(crate) struct WarmableSlots {
    slots: Vec<SlotRange>,
    arrivals: Vec<Arrival>,
    /// The hand-overs in which this process gave up slots that no client had written.
    unwritten: Vec<(HandoverToken, Time)>,
    report: WarmingReport,
}

impl WarmableSlots {
    /// The parts of `served` that are warmable, in ascending order.
    pub fn within(&self, served: &[SlotRange]) -> Vec<SlotRange> {
        let mut slots = intersection(&self.slots, served);
        slots.sort_by_key(|range| range.first);
        slots
    }

    pub fn is_empty(&self) -> bool {
        self.slots.is_empty()
    }

    /// Returns whether the warmable slots have changed.
    pub fn report(&mut self, report: WarmingReport) -> bool {
        let has_changed = report.has_ended && !std::mem::take(&mut self.slots).is_empty();
        self.report = report;
        has_changed
    }

    /// Follows a change of the topology, which may skip epochs. `fence` is the hand-over for which
    /// the node had stopped serving in `old`. Returns whether other nodes should hear of it soon.
    pub fn learn(
        &mut self,
        me: NodeId,
        old: Option<&Topology>,
        new: &Topology,
        fence: Option<HandoverToken>,
        now: Time,
    ) -> bool {
        let owned = owned_by(me, new);
        let Some(old) = old else {
            let is_first_primary = new.led_by(me).is_some_and(|group| group.term == 1);
            self.slots = if is_first_primary { owned } else { vec![] };
            return false;
        };
        if may_have_been_replaced(me, old, new, fence.is_some()) {
            (self.slots, self.arrivals) = (vec![], vec![]);
            return false;
        }
        let unwritten = fence.filter(|token| {
            let Some((_, _, slots)) = parties(old, *token) else { return false };
            !self.report.has_writes
                && covers(&self.slots, &slots)
                && intersection(&owned, &slots).is_empty()
        });
        if self.unwritten.len() < FOUNDERS_MAX {
            self.unwritten.extend(unwritten.map(|token| (token, now)));
        }
        self.slots = intersection(&self.slots, &owned);
        for token in old.handovers.iter().filter_map(|handover| old.token(handover)) {
            let incoming = parties(old, token).filter(|(_, target, _)| *target == me);
            let arrival =
                incoming.map(|(source, _, slots)| Arrival { token, source, slots, at: now });
            self.arrivals.extend(arrival);
        }
        self.arrivals.retain(|arrival| covers(&owned, &arrival.slots));
        unwritten.is_some()
    }

    /// Adds the slots whose sources have named their hand-overs. Returns whether there were any.
    pub fn tick(&mut self, observations: &Observations, now: Time) -> bool {
        self.unwritten.retain(|(_, at)| now < *at + NOTICE_TIME);
        self.arrivals.retain(|arrival| now < arrival.at + NOTICE_TIME && !self.report.has_ended);
        let is_unwritten = |arrival: &mut Arrival| {
            let heartbeat = observations.heartbeat(arrival.source);
            heartbeat.is_some_and(|heard| heard.fields.names_unwritten(numbers(arrival.token)))
        };
        let before = self.slots.len();
        self.slots.extend(self.arrivals.extract_if(.., is_unwritten).flat_map(|it| it.slots));
        self.slots.len() > before
    }

    /// Adds this state to the fields of a heartbeat.
    pub fn describe(&self, fields: &mut HeartbeatFields) {
        fields.set_warmable_slots(count(&self.slots));
        fields.set_answering(&self.report.answering);
        fields.set_unwritten(self.unwritten.iter().map(|(token, _)| numbers(*token)));
    }
}

/// Whether another node may have led the group of `me` in the epochs between two topologies. That
/// takes two changes of the group, and a primary loses its role only if it is down or fenced.
fn may_have_been_replaced(me: NodeId, old: &Topology, new: &Topology, is_fenced: bool) -> bool {
    let term = |topology: &Topology| topology.node(me).map(|member| member.term);
    new.led_by(me).is_some_and(|group| group.term > old.epoch + 1)
        && (is_fenced || old.led_by(me).is_none() || term(old) != term(new))
}

/// The source, the target and the slots of a hand-over that has a source.
fn parties(topology: &Topology, token: HandoverToken) -> Option<(NodeId, NodeId, Vec<SlotRange>)> {
    let primary = |id| topology.group(id).map(|group| group.primary);
    Some(match topology.handover(token)?.transfer {
        Transfer::Slots { range, source, target, .. } => {
            (primary(source?)?, primary(target)?, vec![range])
        }
        Transfer::Role { group, target } => {
            (primary(group)?, target, topology.slots.of_group(group).collect())
        }
    })
}

fn owned_by(me: NodeId, topology: &Topology) -> Vec<SlotRange> {
    topology.led_by(me).into_iter().flat_map(|group| topology.slots.of_group(group.id)).collect()
}

fn numbers(token: HandoverToken) -> [u64; 3] {
    [token.number, token.source_term, token.target_term]
}

fn intersection(some: &[SlotRange], others: &[SlotRange]) -> Vec<SlotRange> {
    some.iter().flat_map(|one| others.iter().filter_map(|other| one.overlap(*other))).collect()
}

fn count(slots: &[SlotRange]) -> u16 {
    slots.iter().map(|range| range.count).sum()
}

fn covers(all: &[SlotRange], part: &[SlotRange]) -> bool {
    count(&intersection(all, part)) == count(part)
}

#[cfg(test)]
mod tests {
    use super::WarmableSlots;
    use crate::{
        ClusterId, Founder, NodeId, Settings, SlotRange, Time, Topology, VoterId, first_topology,
    };

    /// Goal: a primary notices that it may have been replaced and promoted again in epochs that it
    /// never applied, and does not give up its slots for a mere change of its replicas.
    #[test]
    fn skipped_epochs_end_the_warming_only_if_they_can_hide_a_failover() {
        let founder = |node: u64| Founder {
            node: NodeId(node),
            voter: VoterId(node),
            address: format!("host{node}:1").into(),
            client_port: 0,
            is_witness: false,
        };
        let settings = Settings { replicas: 1, ..Settings::default() };
        let first = first_topology(ClusterId(1), &[founder(1), founder(2)], settings);
        let me = first.groups[0].primary;
        for (group_term, own_term, is_warmable) in [(5, 1, true), (2, 4, true), (5, 4, false)] {
            let mut later = Topology { epoch: 6, ..first.clone() };
            later.groups[0].term = group_term;
            later.nodes.iter_mut().for_each(|node| node.term = own_term);
            let mut warmable = WarmableSlots::default();
            warmable.learn(me, None, &first, None, Time::ZERO);
            warmable.learn(me, Some(&first), &later, None, Time::ZERO);
            let has_all = warmable.within(&[SlotRange::ALL]) == [SlotRange::ALL];
            assert_eq!(has_all, is_warmable, "terms {group_term} and {own_term}");
        }
    }
}
