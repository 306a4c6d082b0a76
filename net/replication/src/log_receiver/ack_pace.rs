//! When a replica acknowledges.
//!
//! In asynchronous mode, a primary sends its next batch when the last one is acknowledged. On a
//! fast network that would be one batch for every few writes, each with a send and a wake-up on
//! both nodes. So a busy replica delays its acknowledgements, which needs no timer on the primary.
//!
//! On a slow link, one frame can take seconds. Meanwhile the replica repeats its last
//! acknowledgement, so that the primary sees it advance.

use std::time::Duration;

use crate::limits::{
    LINK_ACK_BYTES, LINK_ACK_INTERVAL, LINK_ACK_REPEAT_INTERVAL, LINK_BEHIND_TIME,
    LINK_TRICKLE_BYTES,
};

/// Limits the rate of acknowledgements. The first one after a pause is never delayed.
#[derive(Debug, Default)]
pub(super) struct AckPace {
    /// Clients or a move wait for the acknowledgements, so none is delayed.
    pub(super) is_awaited: bool,
    /// The earliest time for the next one.
    due: Duration,
    /// Bytes of the frames that were applied since the last one.
    bytes: usize,
    /// Bytes that have arrived since the last one, while a frame was incomplete.
    partial_bytes: usize,
    is_delayed: bool,
    /// The last one has said that this node's compression is behind.
    is_behind: bool,
}

impl AckPace {
    pub(super) fn note_applied(&mut self, bytes: usize) {
        self.bytes += bytes;
    }

    pub(super) fn note_partial(&mut self, bytes: usize) {
        self.partial_bytes += bytes;
    }

    /// Returns whether the primary must be told at once.
    pub(super) fn note_behind(&mut self, is_behind: bool, at: Duration) -> bool {
        std::mem::replace(&mut self.is_behind, is_behind) != is_behind
            || is_behind && at >= self.due + LINK_BEHIND_TIME / 4
    }

    /// Whether the last acknowledgement must be sent again.
    pub(super) fn repeats(&self, at: Duration) -> bool {
        self.partial_bytes >= LINK_TRICKLE_BYTES && at >= self.due + LINK_ACK_REPEAT_INTERVAL
    }

    /// Whether a new acknowledgement may be sent now. If so, it counts as sent.
    pub(super) fn admit(&mut self, at: Duration, is_urgent: bool) -> bool {
        self.is_delayed =
            !(self.is_awaited || is_urgent) && at < self.due && self.bytes < LINK_ACK_BYTES;
        if !self.is_delayed {
            (self.due, self.bytes, self.partial_bytes) = (at + LINK_ACK_INTERVAL, 0, 0);
        }
        !self.is_delayed
    }

    /// The time until a delayed acknowledgement is due.
    pub(super) fn next_timeout(&self, at: Duration) -> Option<Duration> {
        self.is_delayed.then(|| self.due.saturating_sub(at))
    }
}
