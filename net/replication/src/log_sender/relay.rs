//! Sends a peer the writes of nodes that it can't reach.

use ringcache_engine::send_buffer::SendBuffer;
use ringcache_engine::{LogCursor, LogStep, Shard, Version};

use super::LogSender;
use super::sending::step_cost;
use crate::limits::{LINK_BATCH_BYTES, NODE_NUMBER_MAX};
use crate::wire::frame;
use crate::wire::liveness::Moment;
use crate::wire::message::RelayRequest;

/// The state of relaying for one peer. It has its own cursor, so it does not delay the writes of
/// this node.
pub(super) struct Relay {
    relay_request: RelayRequest,
    cursor: LogCursor,
    has_begun: bool,
    /// Everything that was in the log at the start has been sent.
    has_caught_up: bool,
}

impl Relay {
    /// Returns `None` if the peer asks for nothing.
    pub fn of(relay_request: RelayRequest) -> Option<Self> {
        (relay_request.origins != 0).then(|| Self {
            relay_request,
            cursor: cursor_of(relay_request),
            has_begun: false,
            has_caught_up: false,
        })
    }

    /// Starts again after a batch was lost.
    pub fn restart(&mut self) {
        (self.cursor, self.has_caught_up) = (cursor_of(self.relay_request), false);
    }

    /// Warns once if the log no longer has every change that the peer asks for.
    fn begin(&mut self, shard: &Shard) {
        if !std::mem::replace(&mut self.has_begun, true) && self.cursor.has_lost(shard) {
            tracing::warn!(
                "a peer has requested the writes of a lost node, but the log no longer has all \
                 deletes, evictions and expired records since then; `ringctl verify` lists keys \
                 that differ"
            );
        }
    }

    /// Called at the end of the log. From now on the peer's own writes are not sent back to it.
    fn note_caught_up(&mut self) {
        if !std::mem::replace(&mut self.has_caught_up, true) {
            let own = 1 << (self.relay_request.own & NODE_NUMBER_MAX);
            self.cursor = self.cursor.clone().of_origins(self.relay_request.origins & !own);
        }
    }

    /// The log must keep all changes after this version.
    pub fn needs_after(&self) -> Version {
        self.cursor.followed()
    }
}

fn cursor_of(relay_request: RelayRequest) -> LogCursor {
    // Version zero would start a full copy, which omits deleted and expired records. Here they must
    // be sent, so that the peer deletes them too.
    LogCursor::new(relay_request.after.max(Version(1))).of_origins(relay_request.origins)
}

impl LogSender {
    /// Sends as much as the window and the remaining `left` bytes of this turn allow. Returns true
    /// if there is more to send and the window has space.
    pub(super) fn relay(
        &mut self,
        shard: &mut Shard,
        moment: Moment,
        mut left: usize,
        out: &mut SendBuffer,
    ) -> bool {
        if !self.is_following() {
            return false;
        }
        let Some(mut relay) = self.relay.take() else { return false };
        relay.begin(shard);
        let has_more = loop {
            let room = self.options.window_bytes.saturating_sub(self.in_flight_bytes);
            if left == 0 || room == 0 {
                break room > 0;
            }
            let before = out.len();
            if self.relay_some(&mut relay, shard, moment, left.min(room).min(LINK_BATCH_BYTES), out)
            {
                break false;
            }
            left = left.saturating_sub(step_cost(&relay.cursor, out.len() - before));
        };
        self.relay = Some(relay);
        has_more
    }

    /// Sends one batch. Returns true at the end of the log.
    fn relay_some(
        &mut self,
        relay: &mut Relay,
        shard: &mut Shard,
        moment: Moment,
        bytes: usize,
        out: &mut SendBuffer,
    ) -> bool {
        let start = frame::open(&mut out.bytes);
        out.bytes.extend_from_slice(&Version::ZERO.0.to_le_bytes());
        let records = out.bytes.len();
        let step = relay.cursor.read(shard, moment.now, bytes, &mut out.bytes);
        if out.bytes.len() == records {
            out.bytes.truncate(start);
        } else {
            self.send_records(start, Version::ZERO, shard.touched(), out);
        }
        match step {
            LogStep::CaughtUp(_) => {
                relay.note_caught_up();
                true
            }
            LogStep::Full => false,
            LogStep::Large(large) => {
                self.send_large(large, shard.touched(), out);
                false
            }
        }
    }
}
