//! When each forwarded command is checked next.

use std::collections::VecDeque;
use std::time::Duration;

use super::requests::Requests;
use crate::limits::{FORWARD_OVERDUE_PAUSE, FORWARD_TIME_MAX};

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

    /// Gives a request that was due a little more time.
    pub fn extend(&mut self, number: u64, at: Duration) {
        self.extended.push_back((at + FORWARD_OVERDUE_PAUSE, number));
    }

    /// Removes a request whose time has come. Returns it, and whether that was its first deadline.
    pub fn pop_due(&mut self, requests: &mut Requests, at: Duration) -> Option<(u64, bool)> {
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
