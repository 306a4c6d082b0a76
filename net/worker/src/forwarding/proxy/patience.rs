//! The requests that wait less for a node than others do.
//!
//! After `read-wait`, a key of a multi-get is a miss, any command at a `--proxy` fails, and a read
//! at a replica goes to the primary. After `command-wait`, any command fails. A node that was
//! silent for that time is then late: such requests do not wait for it at all, until it answers a
//! probe.

use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::time::Duration;

use super::lanes::Lanes;
use super::outages::Outages;
use super::requests::{Request, RequestState, Requests};
use crate::limits::{FORWARD_TIME_MAX, REPLICA_WAIT_MAX};
use crate::routes::Routes;

/// When each such request is checked next. Completed ones are removed lazily.
#[derive(Default)]
pub(super) struct Patience(BinaryHeap<Reverse<(Duration, u64)>>);

/// The silence that a request accepts, if that is less than usual.
#[inline]
pub(super) fn limit(request: &Request, routes: &Routes) -> Option<Duration> {
    let wait = routes.reads?.wait;
    if request.is_for_replica() {
        return Some(wait.min(REPLICA_WAIT_MAX));
    }
    let applies = wait < FORWARD_TIME_MAX && (request.may_miss || routes.is_proxy);
    if !applies && routes.command_wait.is_none() {
        return None;
    }
    let shortest = routes.command_wait.into_iter().chain(applies.then_some(wait)).min();
    shortest.filter(|_| !request.waits_for_lock() && request.eviction.is_none())
}

/// Whether that limit also holds while the node answers other commands.
pub(super) fn is_deadline(routes: &Routes) -> bool {
    routes.is_proxy || routes.command_wait.is_some()
}

impl Patience {
    /// Watches a request that is new, or that now goes to a replica.
    pub fn watch(&mut self, (number, request): (u64, &Request), routes: &Routes, at: Duration) {
        self.0.extend(limit(request, routes).map(|limit| Reverse((at + limit, number))));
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
            let (silent_from, passed) = match request.state {
                RequestState::Failed => continue,
                RequestState::Starved | RequestState::Behind => (at, Duration::ZERO),
                RequestState::Sent { at, .. } => (
                    at.max(lane.heard_at),
                    request.passed_by(lane, at) * u32::from(is_deadline(routes)),
                ),
                _ => (request.added_at.max(lane.heard_at), Duration::ZERO),
            };
            if silent_from + limit > at + passed {
                self.0.push(Reverse((silent_from + limit - passed, number)));
                continue;
            }
            if silent_from + limit <= at {
                outages.note_late(lane.node, at);
            }
            let is_for_replica = request.is_for_replica();
            self.0.extend(is_for_replica.then_some(Reverse((at + limit, number))));
            return Some((number, is_for_replica));
        }
    }

    pub fn next(&self) -> Option<Duration> {
        self.0.peek().map(|Reverse((due, _))| *due)
    }
}
