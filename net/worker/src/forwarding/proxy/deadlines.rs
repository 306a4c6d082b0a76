//! When each forwarded command is checked next.

use std::collections::VecDeque;
use std::time::Duration;

use ringcache_cluster::NodeId;

use super::lanes::Lanes;
use super::requests::{RequestState, Requests};
use crate::limits::{FORWARD_OVERDUE_PAUSE, FORWARD_SLOW_TIME_MAX, FORWARD_TIME_MAX};
use crate::routes::Routes;

/// Two queues of times and request numbers, each in order. Completed requests are removed lazily.
#[derive(Default)]
pub(super) struct Deadlines {
    first: VecDeque<(Duration, u64)>,
    extended: VecDeque<(Duration, u64)>,
}

impl Deadlines {
    pub fn add(&mut self, number: u64, at: Duration) {
        self.first.push_back((at + FORWARD_TIME_MAX, number));
    }

    /// Removes a request that must fail. Returns it, and whether its link still advances. Others
    /// that are due get a little more time, and their nodes are added to `late`.
    pub fn pop(
        &mut self,
        requests: &mut Requests,
        (routes, lanes): (&Routes, &Lanes),
        late: &mut Vec<NodeId>,
        at: Duration,
    ) -> Option<(u64, bool)> {
        loop {
            let (number, is_first) = self.pop_due(requests, at)?;
            let request = requests.find(number).expect("only pending requests are due");
            let lane = match request.state {
                RequestState::Starved
                | RequestState::Held
                | RequestState::Behind
                | RequestState::Failed => {
                    self.add(number, at);
                    continue;
                }
                RequestState::Sent { .. } => &lanes[request.lane],
                _ => &lanes[request.next_lane(routes, lanes)],
            };
            let is_advancing = request.is_advancing(lane, at);
            let is_unsent = !matches!(request.state, RequestState::Sent { .. });
            let has_time = is_advancing || is_unsent && at < request.served_at + FORWARD_TIME_MAX;
            if !has_time || at >= request.added_at + FORWARD_SLOW_TIME_MAX {
                return Some((number, has_time));
            }
            if is_advancing && request.refused_by != Some(lane.node) {
                request.served_at = at;
            }
            if is_first && at >= request.added_at + FORWARD_TIME_MAX && !request.waits_for_lock() {
                late.push(lane.node);
            }
            self.extended.push_back((at + FORWARD_OVERDUE_PAUSE, number));
        }
    }

    /// Removes a request whose time has come. Returns it, and whether that was its first deadline.
    fn pop_due(&mut self, requests: &mut Requests, at: Duration) -> Option<(u64, bool)> {
        for (queue, is_first) in [(&mut self.first, true), (&mut self.extended, false)] {
            while let Some(&(deadline, number)) = queue.front() {
                let is_pending = requests.find(number).is_some();
                if is_pending && deadline > at {
                    break;
                }
                queue.pop_front();
                if is_pending {
                    return Some((number, is_first));
                }
            }
        }
        None
    }

    pub fn next(&self) -> Option<Duration> {
        self.first.front().into_iter().chain(self.extended.front()).map(|next| next.0).min()
    }
}
