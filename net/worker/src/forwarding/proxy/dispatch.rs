//! Hands the commands of a turn to the links, each with the run of commands that wait for it.

use std::sync::Arc;

use ringcache_cluster::NodeId;
use ringcache_engine::Version;
use ringcache_protocol::forward::ForwardError;
use ringcache_protocol::missed::set_age;

use super::broadcast::Broadcast;
use super::lanes::NO_NODE;
use super::outages::Passage;
use super::{Errand, FailedCommand, Proxy, RequestState, SEND_NOW, SendableCommand};
use crate::forwarding::copies::Copies;
use crate::forwarding::room::{AwaitedReply, ReplyRoom};
use crate::forwarding::terms::{Ask, RequestTerms};
use crate::limits::{FORWARD_REPLY_BYTES_SMALL, FORWARD_TIME_MAX};
use crate::routes::Destination;

/// What sending needs in addition to the [`Proxy`].
pub struct Dispatch<'d, Room, Link> {
    pub copies: &'d Copies,
    /// Whether a client can take a large reply.
    pub room: Room,
    /// Returns false without a connection to that node, or if its output is full. The command is
    /// then retried later.
    pub send: Link,
}

impl<Room, Link> Dispatch<'_, Room, Link>
where
    Room: FnMut(AwaitedReply) -> ReplyRoom,
    Link: FnMut(Destination<'_>, SendableCommand<'_>) -> bool,
{
    /// Sends every command that may be sent now. `serves` is true if this node may execute commands
    /// for its own slots. A new flush deletes the records up to the version `newest`.
    pub fn run(&mut self, proxy: &mut Proxy, serves: bool, newest: Version) {
        proxy.outages.probe(&proxy.routes, proxy.at, &mut self.send);
        let delays_all = proxy.missed.delays_all();
        let mut left = proxy.unsent.len();
        while left > 0
            && let Some(number) = proxy.unsent.pop_front()
        {
            left -= 1;
            // It may have expired.
            let Some(request) = proxy.requests.find(number) else { continue };
            let RequestState::Unsent { not_before } = request.state else { continue };
            let destination = request.destination(&proxy.routes);
            let node = match destination {
                Destination::Here if serves => Some(NodeId::default()),
                Destination::Node(owner) => Some(owner.node),
                Destination::Here | Destination::Unknown | Destination::Lost => None,
            };
            let passage = match destination {
                Destination::Lost => Passage::Fail,
                _ => proxy.outages.admit(node, request.refused_by == node, proxy.at),
            };
            if passage == Passage::Fail {
                proxy.failed.push(FailedCommand::of(number, ForwardError::NotServed));
                continue;
            }
            let is_given_up = request.refused_by == node
                && request.refused_by.is_some()
                && proxy.at >= request.served_at + FORWARD_TIME_MAX;
            // It may have waited for the very failover that has made its record stale.
            let awaits_eviction = || {
                request.eviction.is_none()
                    && !request.is_lock
                    && (delays_all || proxy.missed.delays(request))
            };
            let is_due = not_before <= proxy.at
                && passage == Passage::Send
                && !is_given_up
                && !awaits_eviction();
            let slot = request.slot();
            request.move_to(request.next_lane(&proxy.routes, &proxy.lanes), &mut proxy.lanes);
            if let Some(earlier) =
                request.earlier_values.filter(|_| is_due && request.lane != NO_NODE)
                && proxy.lanes.expected_bytes(slot) > FORWARD_REPLY_BYTES_SMALL
                && !request.waits_for_lock()
            {
                (request.state, proxy.has_queued) = (RequestState::Queued, true);
                proxy.lanes[request.lane].push(number, earlier);
                continue;
            }
            let flush = (request.errand == Errand::Part)
                .then(|| Broadcast::agree_on(&mut proxy.broadcasts, request, newest));
            if node.is_some() && is_due && self.send_run(proxy, number, flush, 0) {
                continue;
            }
            if proxy.requests.find(number).is_some_and(|request| request.leave_replica()) {
                proxy.unsent.push_front(number);
                left += 1;
            } else {
                proxy.unsent.push_back(number);
            }
        }
        self.send_queued(proxy);
    }

    /// Sends the commands that wait for a window, and for room.
    fn send_queued(&mut self, proxy: &mut Proxy) {
        if !std::mem::take(&mut proxy.has_queued) {
            return;
        }
        for lane in proxy.lanes.ids() {
            while let Some(number) = proxy.lanes[lane].peek() {
                if !self.send_large(proxy, number) {
                    proxy.has_queued = true;
                    break;
                }
                proxy.lanes[lane].pop();
            }
        }
    }

    /// Returns false if the request stays in its queue.
    fn send_large(&mut self, proxy: &mut Proxy, number: u64) -> bool {
        let Some(request) =
            proxy.requests.find(number).filter(|it| it.state == RequestState::Queued)
        else {
            return true;
        };
        let (slot, lane) = (request.slot(), &proxy.lanes[request.lane]);
        let (node, bytes) = (lane.node, proxy.lanes.expected_bytes(slot));
        if proxy.outages.is_late(node, proxy.at) {
            request.leave_replica();
        }
        if request.next_lane(&proxy.routes, &proxy.lanes) != request.lane
            || proxy.outages.admit(Some(node), false, proxy.at) != Passage::Send
        {
            request.state = SEND_NOW;
            proxy.unsent.push_back(number);
            return true;
        }
        if !lane.has_window_for(bytes) {
            return false;
        }
        let reply = request.expected_reply(bytes, lane.requested_bytes);
        match if request.check_time().is_some() { ReplyRoom::Free } else { (self.room)(reply) } {
            ReplyRoom::Gone if request.is_read => proxy.requests.release(number, &mut proxy.lanes),
            ReplyRoom::Later => proxy.starve(number),
            ReplyRoom::Free | ReplyRoom::Gone => {
                return self.send_run(proxy, number, None, bytes)
                    || proxy.requests.find(number).is_some_and(|request| request.leave_replica())
                        && self.send_large(proxy, number);
            }
        }
        true
    }

    /// Sends a request, which takes `window_bytes` of its lane, and as many of the later ones as
    /// fit.
    fn send_run(
        &mut self,
        proxy: &mut Proxy,
        first: u64,
        flush: Option<Version>,
        window_bytes: usize,
    ) -> bool {
        if !self.send_one(proxy, first, flush, (None, window_bytes)) {
            return false;
        }
        let (mut last, mut repeatable) = (first, first);
        while let Some((number, is_read)) = self.send_follower(proxy, last) {
            // A read that was repeated would see this later write.
            while !is_read
                && repeatable != number
                && let Some(read) = proxy.requests.find(repeatable)
            {
                (read.is_repeated, repeatable) = (true, read.later.unwrap_or(number));
            }
            last = number;
        }
        true
    }

    /// Sends the command behind one that was just sent. Returns it, and whether it is a read.
    fn send_follower(&mut self, proxy: &mut Proxy, previous: u64) -> Option<(u64, bool)> {
        let request = proxy.requests.find(previous)?;
        let (number, lane) = (request.later?, request.lane);
        let is_ordered = lane != NO_NODE && !proxy.old_nodes.contains(&proxy.lanes[lane].node);
        if !is_ordered || request.errand != Errand::Command || request.waits_for_lock() {
            return None;
        }
        let follows_eviction = request.eviction.is_some();
        let expected = proxy.lanes.expected_bytes(request.slot());
        let kept_bytes = request
            .earlier_values
            .map_or(u32::MAX, |_| FORWARD_REPLY_BYTES_SMALL.max(2 * expected) as u32);

        let request = proxy.requests.find(number).filter(|it| it.state == RequestState::Behind)?;
        if !follows_eviction && proxy.missed.delays(request) {
            return None;
        }
        let is_large = request.earlier_values.is_some() && expected > FORWARD_REPLY_BYTES_SMALL;
        let reply = AwaitedReply::of(request.id(), expected, proxy.lanes[lane].requested_bytes);
        if is_large
            && !(proxy.lanes[lane].has_window_for(expected)
                && (self.room)(reply) == ReplyRoom::Free)
        {
            return None;
        }
        let is_read = request.is_read;
        request.added_at = proxy.at;
        self.send_one(proxy, number, None, (Some(kept_bytes), if is_large { expected } else { 0 }))
            .then_some(())?;
        proxy.requests.find(previous)?.kept_bytes = kept_bytes;
        Some((number, is_read))
    }

    fn send_one(
        &mut self,
        proxy: &mut Proxy,
        number: u64,
        flush: Option<Version>,
        (after, window_bytes): (Option<u32>, usize),
    ) -> bool {
        let Proxy { routes, requests, lanes, old_nodes, at, .. } = proxy;
        let Some(request) = requests.find(number) else { return false };
        let (lane, errand) = (request.next_lane(routes, lanes), request.errand);
        let node = lanes[lane].node;
        let has_terms = flush.is_none() && !old_nodes.contains(&node);
        if let Some(ticket) = request.eviction {
            set_age(&mut request.command, at.saturating_sub(ticket.since));
        }
        let (ask, command) = match errand {
            Errand::Value if !has_terms => return false,
            Errand::Value => (Ask::Value, &request.key),
            Errand::Check(_) => (Ask::Check, &request.command),
            Errand::ReplicaRead => (Ask::ReplicaRead, &request.command),
            _ if request.is_read || request.earlier_values.is_some() => {
                (Ask::Read, &request.command)
            }
            _ => (Ask::Write, &request.command),
        };
        let known = self.copies.known(request.hash).filter(|_| ask != Ask::Write);
        let (sequence, held) = (request.sequence(), known.map(|known| known.digest));
        let terms = has_terms.then_some(RequestTerms { ask, sequence, after, held });
        let sendable =
            SendableCommand { number, slot: request.slot(), errand, flush, terms, command };
        if !(self.send)(request.destination(routes), sendable) {
            return false;
        }
        request.move_to(lane, lanes);
        request.request_bytes(window_bytes, lanes);
        (request.state, request.has_followed) =
            (RequestState::Sent { node, at: *at }, after.is_some());
        request.held = known.map(|known| Arc::clone(&known.bytes));
        (request.kept_bytes, request.saved_bytes) = (0, 0);
        true
    }
}
