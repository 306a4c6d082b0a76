//! Leaves a full copy the part of the network that new writes don't need, and notices if there is
//! none.
//!
//! Reading the writes first is not enough. They would wait in the socket behind megabytes of the
//! copy, and TCP does not divide the network evenly among the links of the shards.

use std::time::Duration;

use ringcache_engine::Shard;

use crate::counters::LinkRates;
use crate::limits::LINK_ACK_BYTES;

/// A link is measured when it has been behind the writes for this long.
const WINDOW: Duration = Duration::from_secs(1);

/// The progress of one link.
#[derive(Default)]
pub(super) struct LinkPace {
    /// The time, and the written and the acknowledged bytes, at the start of the previous window
    /// and of this one. Neither is earlier than the last moment at which the link kept up.
    windows: Option<[(Duration, u64, u64); 2]>,
    pub(super) acknowledged: u64,
    /// The acknowledged bytes when it last reported a lag. `None` if it has no lag.
    lag_reported_at: Option<u64>,
    /// Whether a link to the same follower lags.
    pub(super) is_yielding: bool,
    /// The last frame with records of the copy.
    pub(super) copied_sequence: u64,
}

/// The unacknowledged bytes up to which a copy fills its link. They delay new writes, which the log
/// of a full cache has for about one turnover.
fn queue_bytes(shard: &Shard) -> usize {
    (shard.memory_share() as usize / 16).max(LINK_ACK_BYTES / 2)
}

impl LinkPace {
    /// How much of the copy may be sent now. `oldest` is the oldest unacknowledged frame.
    pub(super) fn copy_allowance(
        &self,
        shard: &Shard,
        in_flight: usize,
        oldest: Option<u64>,
    ) -> usize {
        if self.is_yielding {
            return 0;
        }
        // Over a long distance, the writes alone may exceed the queue.
        let has_arrived = oldest.is_none_or(|oldest| oldest > self.copied_sequence);
        let queue = queue_bytes(shard);
        queue.saturating_sub(in_flight).max(if has_arrived { queue / 8 } else { 0 })
    }

    /// Whether the link lags, if that is news. A lag is news again after each acknowledgement, so a
    /// link that has stopped does not keep the others waiting.
    pub(super) fn lag_news(&mut self, shard: &Shard, lag_bytes: usize) -> Option<bool> {
        let lags = lag_bytes > LINK_ACK_BYTES && lag_bytes > 2 * queue_bytes(shard);
        let report = lags.then_some(self.acknowledged);
        (std::mem::replace(&mut self.lag_reported_at, report) != report).then_some(lags)
    }

    /// Sent writes may still wait in the socket, so a link that lags has not kept up.
    pub(super) fn note_writes_sent(&mut self, at: Duration, written: u64) {
        if self.lag_reported_at.is_none() {
            self.windows = Some([(at, written, self.acknowledged); 2]);
        }
    }

    /// The rates of a link that is behind, at the end of a window or of the link. The last window
    /// of a link may be too short to have any writes, so it includes the previous one.
    pub(super) fn measure(
        &mut self,
        at: Duration,
        written: u64,
        has_ended: bool,
    ) -> Option<LinkRates> {
        let now = (at, written, self.acknowledged);
        let [since, current] = self.windows.get_or_insert([now; 2]);
        if at >= current.0 + WINDOW {
            (*since, *current) = (*current, now);
        } else if !has_ended {
            return None;
        }
        let time = at.saturating_sub(since.0);
        let rate = |bytes: u64| bytes * 1000 / (time.as_millis() as u64).max(1);
        Some(LinkRates { writes: rate(written - since.1), link: rate(self.acknowledged - since.2) })
    }
}
