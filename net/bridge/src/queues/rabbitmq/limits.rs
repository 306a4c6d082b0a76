//! A queue with a TTL or a maximum length drops messages without telling its consumers. This module
//! decides when that may have happened. No I/O.

use std::time::Duration;

use super::queue::QueueCounts;

const SAMPLE_INTERVAL_MAX: Duration = Duration::from_secs(1);
/// A shorter TTL would make a gap of every slow write.
const TTL_MIN: Duration = Duration::from_secs(1);
/// A queue that was full is repaired when it is empty again, or after this time. Nothing is read
/// during a repair, so an immediate one would make it overflow again.
const DRAIN_TIME_MAX: Duration = Duration::from_secs(10);

/// The limits at which a queue drops its oldest messages.
#[derive(Clone, Copy, Default, PartialEq)]
pub(super) struct QueueLimits {
    pub ttl: Option<Duration>,
    pub length: Option<u32>,
}

/// Watches whether a source keeps within the limits of its queue. Times count from the Unix epoch.
pub(super) struct LimitWatch {
    limits: QueueLimits,
    /// All messages from before this time are written, or covered by a repair. It is zero while a
    /// repair is owed.
    caught_up_at: Duration,
    /// When the queue was first found full, since the last repair.
    full_since: Option<Duration>,
    sampled_at: Duration,
    /// Whether the broker had no more messages to send at the last sample.
    was_empty: bool,
}

impl LimitWatch {
    /// Returns `None` if the queue drops nothing.
    pub fn new(limits: QueueLimits, caught_up_at: Duration) -> Option<Self> {
        let limits = QueueLimits { ttl: limits.ttl.map(|ttl| ttl.max(TTL_MIN)), ..limits };
        let full_since = caught_up_at.is_zero().then_some(Duration::ZERO);
        let watch =
            Self { limits, caught_up_at, full_since, sampled_at: Duration::ZERO, was_empty: false };
        (limits != QueueLimits::default()).then_some(watch)
    }

    pub fn caught_up_at(&self) -> Duration {
        self.caught_up_at
    }

    pub fn interval(&self) -> Duration {
        self.limits.ttl.map_or(SAMPLE_INTERVAL_MAX, |ttl| SAMPLE_INTERVAL_MAX.min(ttl / 8))
    }

    /// The most messages that the source may hold, if the queue has a maximum length. It is counted
    /// before each acknowledgement, so it can shrink by only this many between two counts.
    pub fn prefetch_max(&self) -> Option<u32> {
        self.limits.length.map(|length| (length / 10).max(1))
    }

    pub fn is_due(&self, now: Duration) -> bool {
        self.limits.length.is_some() || now.abs_diff(self.sampled_at) >= self.interval()
    }

    /// Takes the `counts` that were requested at `now`. Says why messages may have been dropped.
    pub fn sample(&mut self, now: Duration, counts: QueueCounts) -> Option<&'static str> {
        self.sampled_at = now;
        // A quorum queue whose leader does not answer reports no consumers and no messages.
        self.was_empty = counts.ready_messages == 0 && counts.consumers > 0;
        let peak = counts.ready_messages.saturating_add(self.prefetch_max().unwrap_or(0));
        if self.limits.length.is_some_and(|length| peak >= length.max(2)) {
            self.full_since.get_or_insert(now);
            self.caught_up_at = Duration::ZERO;
        }
        let cause = match self.full_since {
            Some(since) if !self.was_empty && now < since + DRAIN_TIME_MAX => return None,
            Some(Duration::ZERO) => "may have dropped messages before this connection",
            Some(_) => "was at or near its maximum length",
            None if self.limits.ttl.is_some_and(|ttl| self.caught_up_at + ttl <= now) => {
                "was not read to its end within the TTL of its messages"
            }
            None => return None,
        };
        self.full_since = None;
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

    const START: Duration = Duration::from_secs(1000);

    /// Samples a queue once a second, and returns the seconds with a gap.
    fn gaps(limits: QueueLimits, is_drained: bool, samples: &[(u32, u32)]) -> Vec<u64> {
        let mut watch = LimitWatch::new(limits, START).unwrap();
        let mut found = Vec::new();
        for (second, &(ready_messages, consumers)) in (1..).zip(samples) {
            let counts = QueueCounts { ready_messages, consumers };
            found.extend(watch.sample(START + Duration::from_secs(second), counts).map(|_| second));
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
    fn a_full_queue_is_one_gap_when_it_has_drained() {
        let limits = QueueLimits { ttl: None, length: Some(50) };
        assert!(gaps(limits, true, &[(44, 1), (0, 1)]).is_empty());
        assert_eq!(gaps(limits, true, &[(45, 1), (50, 1), (9, 1), (0, 1), (0, 1)]), [4]);
        assert_eq!(gaps(limits, true, &[(50, 1); 25]), [11, 22], "it never drains");
    }

    #[test]
    fn the_next_run_makes_the_repair_that_is_owed() {
        let limits = QueueLimits { ttl: None, length: Some(50) };
        let counts = |ready_messages| QueueCounts { ready_messages, consumers: 0 };
        let mut watch = LimitWatch::new(limits, START).unwrap();
        assert_eq!(watch.sample(START, counts(50)), None);
        let mut next = LimitWatch::new(limits, watch.caught_up_at()).unwrap();
        assert!(next.sample(START, counts(9)).is_some());
    }
}
