//! Announces new topologies, and brings nodes up to date that have missed one
//! (docs/internals/large-clusters.md).
//!
//! Such a node hears from many others that it is behind, and asks only one of them. Answers have a
//! rate limit, so that they cannot fill a link and delay heartbeats.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use super::messages::{ClusterMessage, Effect, Outbox};
use crate::change::TopologyChange;
use crate::ids::{Address, Epoch, NodeId, Time};
use crate::topology::Topology;
use crate::{format, timing};

/// The number of replaced topologies that a node remembers.
const FORMER_MAX: usize = 16;
/// Answers may use 25 MB/s.
const TIME_PER_BYTE: Duration = Duration::from_nanos(40);
/// After a pause, the bytes that the limit allows in this time can be sent at once.
const BURST: Duration = Duration::from_millis(100);
/// The typical size of a topology, divided by its number of nodes.
const BYTES_PER_NODE: usize = 150;

/// What a node needs to ask for topologies, and to answer others.
#[derive(Debug, Default)]
pub(super) struct News {
    /// Oldest first.
    former: VecDeque<FormerTopology>,
    /// When the node may ask again.
    next_query: Time,
    /// The time after the last query. It doubles while queries bring no topology.
    query_pause: Duration,
    /// When the answers so far would have been sent at the limited rate.
    busy_until: Time,
}

#[derive(Debug)]
struct FormerTopology {
    epoch: Epoch,
    replaced_at: Time,
    /// Only voters keep it.
    topology: Option<Arc<Topology>>,
    /// The last change that was computed from it.
    change: Option<Arc<TopologyChange>>,
}

impl News {
    /// Records that the node has replaced its topology.
    pub fn learn(&mut self, old: &Arc<Topology>, is_voter: bool, now: Time) {
        if self.former.len() >= FORMER_MAX {
            self.former.pop_front();
        }
        let (epoch, topology) = (old.epoch, is_voter.then(|| old.clone()));
        self.former.push_back(FormerTopology { epoch, replaced_at: now, topology, change: None });
        (self.next_query, self.query_pause) = (now, Duration::ZERO);
    }

    /// Announces the topology that node `me` has just committed and applied.
    pub fn announce(&mut self, topology: &Arc<Topology>, me: NodeId, outbox: &mut Outbox) {
        let message = self.since(topology.epoch - 1, topology);
        for node in topology.nodes.iter().filter(|node| node.id != me) {
            outbox.push(Effect::Send(node.address.clone(), message.clone()));
        }
    }

    /// Sends the whole topology to a node that asks again if it gets none.
    pub fn offer(
        &mut self,
        to: &Address,
        topology: &Arc<Topology>,
        outbox: &mut Outbox,
        now: Time,
    ) {
        if self.may_answer(BYTES_PER_NODE * topology.nodes.len(), now) {
            outbox.send(to, ClusterMessage::Topology(topology.clone()));
        }
    }

    /// Answers a heartbeat with an older epoch.
    pub fn tell_of_newer(
        &mut self,
        to: &Address,
        epoch: Epoch,
        topology: &Arc<Topology>,
        outbox: &mut Outbox,
        now: Time,
    ) {
        if topology.format < format::LARGE {
            self.offer(to, topology, outbox, now);
        } else if !self.is_spreading(epoch, topology, now) {
            outbox.send(to, ClusterMessage::Newer(topology.cluster, topology.epoch));
        }
    }

    /// Asks a node for the change since the epoch of this one.
    pub fn ask(&mut self, to: &Address, epoch: Epoch, outbox: &mut Outbox, now: Time) {
        if self.may_ask(now) {
            outbox.send(to, ClusterMessage::ChangeQuery(epoch));
        }
    }

    /// Answers the query of a node with an older epoch.
    pub fn answer(
        &mut self,
        to: &Address,
        epoch: Epoch,
        topology: &Arc<Topology>,
        outbox: &mut Outbox,
        now: Time,
    ) {
        match self.since(epoch, topology) {
            ClusterMessage::Change(change) if !self.may_answer(change.bytes(), now) => {}
            change @ ClusterMessage::Change(_) => outbox.send(to, change),
            _ => self.offer(to, topology, outbox, now),
        }
    }

    /// The shortest message that brings a node from `epoch` to `topology`.
    fn since(&mut self, epoch: Epoch, topology: &Arc<Topology>) -> ClusterMessage {
        let change = (topology.format >= format::LARGE).then(|| self.change(epoch, topology));
        let whole = || ClusterMessage::Topology(topology.clone());
        change.flatten().map_or_else(whole, ClusterMessage::Change)
    }

    /// Whether the successor of an epoch may still be on its way to other nodes.
    fn is_spreading(&self, epoch: Epoch, newest: &Topology, now: Time) -> bool {
        let former = self.former.iter().find(|former| former.epoch == epoch);
        former.is_some_and(|it| now < it.replaced_at + timing::spreading_time(newest.nodes.len()))
    }

    /// The change from an epoch to the newest topology, if the node has kept that epoch.
    fn change(&mut self, epoch: Epoch, newest: &Topology) -> Option<Arc<TopologyChange>> {
        let former = self.former.iter_mut().find(|former| former.epoch == epoch)?;
        if former.change.as_ref().is_none_or(|change| change.epoch != newest.epoch) {
            former.change = Some(TopologyChange::between(former.topology.as_ref()?, newest).into());
        }
        former.change.clone()
    }

    /// Whether a node that is behind may ask now. If so, the query counts as sent.
    fn may_ask(&mut self, now: Time) -> bool {
        let is_due = now >= self.next_query;
        if is_due {
            let doubled = (2 * self.query_pause).max(timing::HEARTBEAT_INTERVAL / 2);
            self.query_pause = doubled.min(timing::FAILURE_TIMEOUT);
            self.next_query = now + self.query_pause;
        }
        is_due
    }

    /// Whether an answer of this length may be sent now. If so, it counts as sent.
    pub fn may_answer(&mut self, bytes: usize, now: Time) -> bool {
        let has_room = self.busy_until < now + BURST;
        if has_room {
            self.busy_until = self.busy_until.max(now) + TIME_PER_BYTE * bytes as u32;
        }
        has_room
    }
}
