//! A queue with a TTL or a maximum length drops messages without telling its consumers. This module
//! decides when that may have happened. No I/O.

use std::time::Duration;

use super::queue::QueueCounts;

const SAMPLE_INTERVAL_MAX: Duration = Duration::from_secs(1);
/// A shorter TTL would make a gap of every slow write.
const TTL_MIN: Duration = Duration::from_secs(1);

/// The limits at which a queue drops its oldest messages.
#[derive(Clone, Copy, Default, PartialEq)]
pub(super) struct QueueLimits {
    pub ttl: Option<Duration>,
    pub length: Option<u32>,
}

/// Watches whether a source keeps within the limits of its queue. Times count from the Unix epoch.
pub(super) struct LimitWatch {
    limits: QueueLimits,
    /// All messages from before this time are written, or covered by a repair.
    caught_up_at: Duration,
    sampled_at: Duration,
    /// Whether the broker had no more messages to send at the last sample.
    was_empty: bool,
}

impl LimitWatch {
    /// Returns `None` if the queue drops nothing.
    pub fn new(limits: QueueLimits, caught_up_at: Duration) -> Option<Self> {
        let limits = QueueLimits { ttl: limits.ttl.map(|ttl| ttl.max(TTL_MIN)), ..limits };
        let watch = Self { limits, caught_up_at, sampled_at: Duration::ZERO, was_empty: false };
        (limits != QueueLimits::default()).then_some(watch)
    }

    pub fn caught_up_at(&self) -> Duration {
        self.caught_up_at
    }

    pub fn interval(&self) -> Duration {
        self.limits.ttl.map_or(SAMPLE_INTERVAL_MAX, |ttl| SAMPLE_INTERVAL_MAX.min(ttl / 8))
    }

    /// A queue can overflow and drain again in a moment. But it only shrinks after an
    /// acknowledgement, so a count before each one sees its peak.
    pub fn is_due(&self, now: Duration) -> bool {
        self.limits.length.is_some() || now.abs_diff(self.sampled_at) >= self.interval()
    }

    /// Takes the `counts` that were requested at `now`. Says why messages may have been dropped.
    pub fn sample(&mut self, now: Duration, counts: QueueCounts) -> Option<&'static str> {
        self.sampled_at = now;
        // A quorum queue whose leader does not answer reports no consumers and no messages.
        self.was_empty = counts.ready_messages == 0 && counts.consumers > 0;
        // More messages arrive between the count and the acknowledgement.
        let is_full = |length: u32| counts.ready_messages >= (length - length / 10).max(1);
        let cause = if self.limits.ttl.is_some_and(|ttl| self.caught_up_at + ttl <= now) {
            "was not read to its end within the TTL of its messages"
        } else if self.limits.length.is_some_and(is_full) {
            "is at or near its maximum length"
        } else {
            return None;
        };
        self.caught_up_at = now;
        Some(cause)
    }

    /// Notes that no received message is left after the current batch. Returns whether
    /// [`Self::caught_up_at`] has advanced.
    pub fn note_drained(&mut self) -> bool {
        let has_advanced = std::mem::take(&mut self.was_empty);
        if has_advanced {
            self.caught_up_at = self.sampled_at;
        }
        has_advanced
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Samples a queue once a second, and returns the seconds with a gap.
    fn gaps(limits: QueueLimits, is_drained: bool, samples: &[(u32, u32)]) -> Vec<u64> {
        let mut watch = LimitWatch::new(limits, Duration::ZERO).unwrap();
        let mut found = Vec::new();
        for (second, &(ready_messages, consumers)) in (1..).zip(samples) {
            let counts = QueueCounts { ready_messages, consumers };
            found.extend(watch.sample(Duration::from_secs(second), counts).map(|_| second));
            if is_drained {
                watch.note_drained();
            }
        }
        found
    }

    #[test]
    fn a_backlog_is_a_gap_once_for_each_ttl_that_it_lasts() {
        let limits = QueueLimits { ttl: Some(Duration::from_secs(3)), length: None };
        assert!(gaps(limits, true, &[(9, 1), (0, 1), (9, 1), (0, 1), (0, 1), (9, 1)]).is_empty());
        assert_eq!(gaps(limits, true, &[(9, 1); 7]), [3, 6]);
        assert_eq!(gaps(limits, true, &[(9, 1), (9, 1), (0, 1)]), [3], "emptied by the TTL");
        assert_eq!(gaps(limits, false, &[(0, 1); 4]), [3], "received, but not written");
        assert_eq!(gaps(limits, true, &[(0, 0); 4]), [3], "the leader does not answer");
    }

    #[test]
    fn a_full_queue_is_a_gap() {
        let limits = QueueLimits { ttl: None, length: Some(50) };
        assert_eq!(gaps(limits, true, &[(44, 1), (45, 1), (50, 1), (0, 1)]), [2, 3]);
    }
}
