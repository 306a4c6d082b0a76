//! The reads that wait less for a silent node than other commands do.
//!
//! A key of a multi-get is a miss after `read-wait`, and a read at a replica goes to the primary.
//! The node is then late: such reads do not wait for it at all, until it answers a probe.

use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::time::Duration;

use super::Errand;
use super::lanes::Lanes;
use super::outages::Outages;
use super::requests::{Request, RequestState, Requests};
use crate::limits::{FORWARD_TIME_MAX, REPLICA_WAIT_MAX};
use crate::routes::Routes;

/// When each such read is checked next. Completed ones are removed lazily.
#[derive(Default)]
pub(super) struct Patience(BinaryHeap<Reverse<(Duration, u64)>>);

/// The silence that a request accepts, if that is less than usual.
#[inline]
fn limit(request: &Request, routes: &Routes) -> Option<Duration> {
    let wait = routes.reads?.wait;
    match request.errand {
        Errand::ReplicaRead => Some(wait.min(REPLICA_WAIT_MAX)),
        _ => (request.may_miss && wait < FORWARD_TIME_MAX).then_some(wait),
    }
}

impl Patience {
    /// Watches a new request. Returns false if it is a miss at once.
    #[inline]
    pub fn admit(
        &mut self,
        (number, request): (u64, &mut Request),
        (routes, lanes): (&Routes, &Lanes),
        outages: &mut Outages,
        at: Duration,
    ) -> bool {
        while let Some(limit) = limit(request, routes) {
            if !outages.is_late(lanes[request.next_lane(routes, lanes)].node, at) {
                self.0.push(Reverse((at + limit, number)));
                break;
            }
            if !request.leave_replica() {
                return false;
            }
        }
        true
    }

    /// Removes a request that has waited enough. Returns it, and whether it was for a replica.
    pub fn pop(
        &mut self,
        requests: &mut Requests,
        (routes, lanes): (&Routes, &Lanes),
        outages: &mut Outages,
        at: Duration,
    ) -> Option<(u64, bool)> {
        loop {
            let Reverse((due, number)) = *self.0.peek()?;
            let request = requests.find(number);
            if request.is_some() && due > at {
                return None;
            }
            self.0.pop();
            let Some(request) = request else { continue };
            let Some(limit) = limit(request, routes) else { continue };
            let lane = &lanes[request.lane];
            let since = match request.state {
                RequestState::Starved | RequestState::Behind => at,
                RequestState::Sent { at, .. } => at.max(lane.heard_at),
                _ => request.added_at.max(lane.heard_at),
            };
            if since + limit > at {
                self.0.push(Reverse((since + limit, number)));
                continue;
            }
            outages.note_late(lane.node, at);
            let is_for_replica = request.errand == Errand::ReplicaRead;
            self.0.extend(is_for_replica.then_some(Reverse((at + limit, number))));
            return Some((number, is_for_replica));
        }
    }

    pub fn next(&self) -> Option<Duration> {
        self.0.peek().map(|Reverse((due, _))| *due)
    }
}
