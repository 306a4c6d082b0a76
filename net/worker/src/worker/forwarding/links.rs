//! A worker's connections for forwarded commands: one to each other node that serves slots or may
//! soon do so, and one from each worker of another node that forwards to this one.
//!
//! A write in doubt is never executed after a later command of its client. A client's commands come
//! from one worker of the proxy, which may replace its connection to the owner. The owner keeps
//! them in order like this:
//!
//! - All connections of that worker go to the same worker here: see [`Executors`]. Its
//!   writes reach each shard in the order in which it executes the commands.
//! - A new connection closes the earlier ones, and their remaining commands are discarded.
//! - No command overtakes one of its client for the same key: see [`Sequences`], and `relays.rs`
//!   for frames without terms.
//!
//! [`Executors`]: crate::forwarding::executors::Executors

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use ringcache_cluster::NodeId;
use ringcache_uring::connection::ConnectionId;
use ringcache_uring::driver::{Driver, Outgoing, Received};

use super::LocalCluster;
use crate::endpoint::Endpoint;
use crate::forwarding::executors::ExecutorSeat;
use crate::forwarding::frame::{
    ForwardHeader, ForwardKind, ForwardReader, PACE_NUMBER, PROBE_NUMBER,
};
use crate::forwarding::proxy::{Proxy, SendableCommand};
use crate::forwarding::sequences::Sequences;
use crate::limits::{
    FORWARD_INPUT_BYTES_MAX, FORWARD_NOTICE_PAUSE, FORWARD_PREPARE_CHECKS, FORWARD_PREPARE_PAUSE,
    FORWARD_RELAYS_MAX, FORWARD_UNORDERED_SILENCE_MAX,
};
use crate::routes::SlotOwner;
use crate::routing::Routing;
use crate::worker::Local;
use crate::worker::message::{ForwardEnd, ForwardPeer, NewForwardLink};
use crate::worker::peer_connection::PeerConnection;
use crate::worker::table::Table;

const ABANDONED: &str = "the other node has abandoned the connection";

/// The connections, and the attempts to open more.
#[derive(Default)]
pub struct ForwardLinks {
    pub table: Table<Box<ForwardLink>>,
    /// The indexes of the connections that may have work. A node can have thousands of idle ones.
    pub active: Vec<u32>,
    /// The connections to owners.
    owners: BTreeSet<(NodeId, u32)>,
    /// How many of these have `is_behind`.
    pub owners_behind: usize,
    /// The epoch of the routes with which these were last compared.
    epoch: u64,
    /// For each node that was dialed: the earliest time for another attempt, or `None` while an
    /// attempt is in progress.
    dials: BTreeMap<NodeId, Option<Duration>>,
    /// The position among the successors at which [`Self::prepare`] continues, and when.
    preparation: (usize, Duration),
}

/// A connection for forwarded commands, in either direction.
pub struct ForwardLink {
    pub connection: PeerConnection,
    pub end: ForwardEnd,
    peer: ForwardPeer,
    /// When the handshake began.
    began: Instant,
    _seat: Option<ExecutorSeat>,
    pub reader: ForwardReader,
    /// When data last arrived from the other node.
    received_at: Duration,
    /// When this node last reported that it is receiving a long command.
    reported_at: Duration,
    /// The send time of the first command that has timed out after `received_at`.
    unanswered_since: Option<Duration>,
    /// Data that is sent next.
    pub output: Box<Outgoing>,
    output_bytes_max: usize,
    /// Number of the other node's commands that are being executed.
    pub relayed: usize,
    pub sequences: Sequences,
    /// Whether the owner has last said that its compression is behind.
    pub is_behind: bool,
    is_lost: bool,
    is_active: bool,
}

impl ForwardLink {
    /// Whether the other node's commands must wait for earlier ones, or until replies are sent.
    pub fn is_blocked(&self) -> bool {
        let is_busy = self.relayed >= FORWARD_RELAYS_MAX || !self.has_room();
        is_busy && self.end == ForwardEnd::Proxy
    }

    /// Whether the next frame may be handled. Commands that wait for earlier ones need memory.
    pub fn takes_frames(&self) -> bool {
        self.sequences.waiting_bytes < FORWARD_INPUT_BYTES_MAX
    }

    pub fn has_work(&self) -> bool {
        !self.connection.is_closing()
            && !self.is_blocked()
            && (self.sequences.has_ready() || self.takes_frames() && self.reader.has_frame())
    }

    fn brings_commands(&self) -> bool {
        self.end == ForwardEnd::Proxy && self.peer.worker != Some(ForwardPeer::FOLLOWER)
    }

    /// Whether the other node must wait before it sends more commands. One command may be longer
    /// than the limit.
    fn is_full(&self) -> bool {
        let has_enough = self.reader.waiting_bytes() >= FORWARD_INPUT_BYTES_MAX;
        self.is_blocked() || has_enough && self.end == ForwardEnd::Proxy && self.reader.has_frame()
    }

    /// While a long command arrives slowly, sends the reply to a probe. The other node would take
    /// silence for a failure.
    pub fn report_progress(&mut self, at: Duration, epoch: u64) {
        if self.end == ForwardEnd::Proxy
            && self.reader.is_receiving()
            && self.received_at >= self.reported_at + FORWARD_NOTICE_PAUSE
        {
            self.reported_at = at;
            let header = ForwardHeader::new(ForwardKind::Reply, PROBE_NUMBER, epoch);
            header.push(&[], &mut self.output.output);
        }
    }

    /// Tells a proxy whether its heavy writers must wait. To stop reading would delay all its
    /// clients.
    pub fn report_pace(&mut self, is_behind: bool, epoch: u64) {
        if self.is_behind != is_behind && self.brings_commands() && (self.has_room() || !is_behind)
        {
            self.is_behind = is_behind;
            let header = ForwardHeader::new(ForwardKind::Reply, PACE_NUMBER, epoch);
            header.push(&[&[is_behind.into()]], &mut self.output.output);
        }
    }

    /// Whether more may be appended to the output.
    pub fn has_room(&self) -> bool {
        self.output.unsent_bytes() < self.output_bytes_max
    }

    /// Appends a command. Returns false if the output is full.
    pub fn send(&mut self, sendable: &SendableCommand<'_>, epoch: u64) -> bool {
        if !self.has_room() {
            return false;
        }
        sendable.push(epoch, &mut self.output.output);
        true
    }
}

impl ForwardLinks {
    /// The connection with this ID, unless it was closed. It becomes active.
    pub fn find(&mut self, connection_id: ConnectionId) -> Option<&mut ForwardLink> {
        let Endpoint::Forward(index) = Endpoint::of(connection_id) else { return None };
        let link = self.table.find(index, connection_id.generation)?;
        self.active.extend((!std::mem::replace(&mut link.is_active, true)).then_some(index));
        Some(link)
    }

    fn activate(&mut self, index: u32) -> Option<&mut ForwardLink> {
        self.find(Endpoint::Forward(index).id(self.table.generation(index)))
    }

    /// All connections. They become active.
    fn links(&mut self) -> impl Iterator<Item = &mut ForwardLink> {
        for index in self.table.indexes() {
            self.activate(index);
        }
        self.table.values_mut().map(Box::as_mut)
    }

    /// The index of the open connection to a node that serves slots.
    fn owner_index(&mut self, node: NodeId) -> Option<u32> {
        let mut indexes = self.owners.range((node, 0)..=(node, u32::MAX)).map(|(_, index)| *index);
        indexes.find(|index| {
            self.table.value(*index).as_ref().is_some_and(|link| !link.connection.is_closing())
        })
    }

    /// The open connection to an owner. If there is none, this starts to open one.
    #[inline]
    pub fn reach(
        &mut self,
        owner: &SlotOwner,
        routing: &Routing,
        (worker, at): (u16, Duration),
    ) -> Option<&mut ForwardLink> {
        let index = self.owner_index(owner.node);
        if index.is_none() && self.begin_dial(owner.node, at) {
            routing.dial(worker, owner);
        }
        self.activate(index?)
    }

    /// Starts to open a connection to one more successor, if this worker forwards at all.
    #[inline]
    pub fn prepare(
        &mut self,
        successors: &[SlotOwner],
        routing: &Routing,
        (worker, at): (u16, Duration),
    ) {
        let (next, due) = self.preparation;
        if successors.is_empty() || self.owners.is_empty() || at < due {
            return;
        }
        for position in (next..).take(FORWARD_PREPARE_CHECKS.min(successors.len())) {
            let successor = &successors[position % successors.len()];
            self.preparation = (position % successors.len() + 1, at + FORWARD_PREPARE_PAUSE);
            // After a failure, only a command causes another attempt.
            let (node, is_tried) = (successor.node, self.dials.contains_key(&successor.node));
            if !is_tried && self.owner_index(node).is_none() && self.begin_dial(node, at) {
                return routing.dial(worker, successor);
            }
        }
    }

    /// Records the start of an attempt to connect to `node`. Returns false if another one is in
    /// progress or has just failed.
    fn begin_dial(&mut self, node: NodeId, at: Duration) -> bool {
        let state = self.dials.entry(node).or_insert(Some(Duration::ZERO));
        state.take_if(|not_before| *not_before <= at).is_some()
    }

    pub fn set_redial_time(&mut self, node: NodeId, not_before: Duration) {
        self.dials.entry(node).and_modify(|state| *state = Some(not_before));
    }

    /// Starts to use a new connection.
    pub fn open(
        &mut self,
        new: NewForwardLink,
        local: &Local,
        routing: &Routing,
        driver: &mut Driver,
    ) {
        let NewForwardLink { socket, channel, early, end, peer, began, seat } = new;
        if let Some(node) = end.owner() {
            self.dials.remove(&node);
        }
        let (index, generation) = self.table.reserve();
        let connection_id = Endpoint::Forward(index).id(generation);
        let mut reader = ForwardReader::for_values(match end.owner() {
            // The owner may have a higher `-I`.
            Some(_) => local.value_bytes_max(),
            None => local.shared.sessions.options.item_bytes_max,
        });
        reader.push(&early);
        let mut link = Box::new(ForwardLink {
            connection: PeerConnection::open(socket, channel, connection_id, driver),
            end,
            peer,
            began,
            _seat: seat,
            reader,
            received_at: local.at,
            reported_at: local.at,
            unanswered_since: None,
            output: Box::default(),
            output_bytes_max: local.shared.options.queue_bytes,
            relayed: 0,
            sequences: Sequences::default(),
            is_behind: false,
            is_lost: false,
            is_active: true,
        });
        routing.proxy_links.fetch_add(link.brings_commands().into(), Ordering::Relaxed);
        match end.owner() {
            Some(node) => _ = self.owners.insert((node, index)),
            None => self.close_abandoned(&mut link),
        }
        self.active.push(index);
        *self.table.value(index) = Some(link);
    }

    /// Handles the result of a receive.
    pub fn handle_received(
        &mut self,
        connection_id: ConnectionId,
        (received, more): (Received, bool),
        proxy: &mut Proxy,
        local: &mut Local,
        driver: &mut Driver,
    ) {
        let link =
            self.find(connection_id).expect("a connection stays until its receive has ended");
        if let (Received::Bytes(_), Some(node)) = (&received, link.end.owner()) {
            link.unanswered_since = None;
            proxy.handle_heard(node);
        }
        link.connection.handle_received(connection_id, received, more, driver, |bytes| {
            link.reader.push(bytes);
            link.received_at = local.at;
            local.note_request_bytes(bytes.len());
            Ok(())
        });
    }

    /// Closes the connections of proxies that wait for replies, and discards these replies.
    pub fn drop_replies(&mut self, reason: &str) {
        let has_replies = |link: &&mut ForwardLink| {
            link.end == ForwardEnd::Proxy && (link.output.unsent_bytes() > 0 || link.relayed > 0)
        };
        self.links().filter(has_replies).for_each(|link| {
            link.output.clear();
            link.connection.start_closing(reason.to_owned());
        });
    }

    /// Polls the active connections. Returns whether the proxy has just lost one.
    pub fn poll_all(
        &mut self,
        cluster: &mut LocalCluster,
        worker: u16,
        driver: &mut Driver,
    ) -> bool {
        if std::mem::replace(&mut self.epoch, cluster.routes.epoch) != self.epoch {
            let is_former = |(node, _): &&(NodeId, u32)| !cluster.routes.needs_link(*node);
            let former: Vec<u32> = self.owners.iter().filter(is_former).map(|it| it.1).collect();
            former.into_iter().for_each(|index| _ = self.activate(index));
            self.dials.retain(|node, state| state.is_none() || cluster.routes.live.contains(node));
        }
        let (mut active, mut has_lost) = (std::mem::take(&mut self.active), false);
        active.retain(|index| {
            has_lost |= self.poll(*index, cluster, worker, driver);
            // Everything else that a connection waits for is a completion, which finds it.
            self.table.value(*index).as_mut().is_some_and(|link| {
                let is_former = |node| !cluster.routes.needs_link(node);
                link.is_active = link.end.owner().is_some_and(is_former)
                    || link.connection.is_closing()
                    || link.is_behind && link.end == ForwardEnd::Proxy
                    || link.reader.has_frame()
                    || link.sequences.has_ready();
                link.is_active
            })
        });
        self.active = active;
        has_lost
    }

    /// Sends the output of one connection, and closes it if it has failed or is no longer needed.
    /// Returns whether the proxy has just lost it.
    fn poll(
        &mut self,
        index: u32,
        cluster: &mut LocalCluster,
        worker: u16,
        driver: &mut Driver,
    ) -> bool {
        let connection_id = Endpoint::Forward(index).id(self.table.generation(index));
        let Some(link) = self.table.value(index) else { return false };
        if let Some(node) = link.end.owner()
            && !cluster.routes.needs_link(node)
            // A live node that has handed its slots over still answers the pending commands.
            && !(cluster.routes.live.contains(&node) && cluster.router.proxy.is_waiting_for(node))
        {
            link.connection.start_closing("the node serves no slots any more".to_owned());
        }
        if !link.connection.is_closing() {
            link.connection.apply_backpressure(connection_id, link.is_full(), driver);
            link.connection.send(connection_id, &mut link.output, driver);
            return false;
        }
        let end = link.end;
        let lost = end.owner().filter(|_| !std::mem::replace(&mut link.is_lost, true));
        if let Some(node) = lost {
            cluster.router.proxy.handle_lost(node);
        }
        if link.connection.cancel_requests(connection_id, driver) {
            let link = self.table.release(index).expect("checked above");
            if let Some(node) = end.owner() {
                // Clients were told that these commands have failed.
                link.connection.discard_unsent();
                self.owners.remove(&(node, index));
                self.owners_behind -= usize::from(link.is_behind);
            }
            cluster.routing.proxy_links.fetch_sub(link.brings_commands().into(), Ordering::Relaxed);
            let reason = link.connection.close(driver);
            tracing::debug!(worker, ?end, "connection for forwarded commands closed: {reason}");
        }
        lost.is_some()
    }

    /// Closes the connections that a proxy no longer uses, after it has opened `new`. That may be
    /// `new` itself, because handshakes finish in any order.
    fn close_abandoned(&mut self, new: &mut ForwardLink) {
        if new.connection.has_hung_up() {
            return new.connection.start_closing(ABANDONED.to_owned());
        }
        let peer = new.peer;
        for link in self.links().filter(|link| link.end == ForwardEnd::Proxy && link.peer == peer) {
            // Without the worker's number, only a reset shows which connection was replaced.
            let abandoned = match peer.worker {
                Some(_) if link.began > new.began => &mut *new,
                None if !link.connection.has_hung_up() => continue,
                _ => link,
            };
            abandoned.connection.start_closing(ABANDONED.to_owned());
        }
    }

    /// Closes the connection to `node` after a command has timed out, if nothing has arrived since
    /// `sent_at`. A node that does not order commands across connections gets more time.
    pub fn close_if_silent(&mut self, node: NodeId, sent_at: Duration) {
        let link = self.owner_index(node).and_then(|index| self.activate(index));
        let Some(link) = link.filter(|link| link.received_at <= sent_at) else { return };
        let silence = sent_at.saturating_sub(*link.unanswered_since.get_or_insert(sent_at));
        if link.peer.worker.is_some() || silence >= FORWARD_UNORDERED_SILENCE_MAX {
            link.connection.start_closing("the other node does not reply".to_owned());
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use super::*;

    #[test]
    fn a_worker_that_forwards_dials_one_successor_after_each_pause() {
        let (routing, (dial, dialled)) = (Routing::default(), mpsc::channel());
        routing.set_dial(Box::new(move |_, owner| _ = dial.send(owner.node.0)));
        let successor = |node| SlotOwner {
            node: NodeId(node),
            address: "host:1".into(),
            is_primary: false,
            is_far: false,
        };
        let (mut links, successors) = (ForwardLinks::default(), [1, 2, 3].map(successor));
        let dials_at = |links: &mut ForwardLinks, millis| {
            links.prepare(&successors, &routing, (0, Duration::from_millis(millis)));
            dialled.try_iter().collect::<Vec<u64>>()
        };
        assert!(dials_at(&mut links, 0).is_empty());
        links.owners.insert((NodeId(9), 0));
        let dials = [0, 49, 50, 100].map(|millis| dials_at(&mut links, millis));
        assert_eq!(dials, [vec![1], vec![], vec![2], vec![3]]);
        links.set_redial_time(NodeId(2), Duration::ZERO);
        assert!(dials_at(&mut links, 150).is_empty(), "a failed attempt is not repeated");
    }
}
