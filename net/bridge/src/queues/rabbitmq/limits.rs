//! A queue with a TTL, a maximum length or a maximum size drops messages without telling its
//! consumers. This module decides when that may have happened. No I/O.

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
    /// The total size of the bodies.
    pub bytes: Option<u64>,
}

impl QueueLimits {
    /// The lower of each pair of limits.
    pub fn min(self, other: Self) -> Self {
        Self {
            ttl: self.ttl.into_iter().chain(other.ttl).min(),
            length: self.length.into_iter().chain(other.length).min(),
            bytes: self.bytes.into_iter().chain(other.bytes).min(),
        }
    }
}

/// How far a source has kept up with its queue. Times count from the Unix epoch.
#[derive(Clone, Copy)]
pub(super) struct ReadProgress {
    /// All messages from before this time are written, or covered by a repair. It is zero while a
    /// repair is owed.
    pub caught_up_at: Duration,
    /// The size of the messages that were read since that time, multiplied by the number of
    /// consumers. AMQP does not show a queue's size, but at least one consumer reads its full share
    /// of a backlog. It stays zero if the queue has no maximum size.
    pub backlog_bytes: u64,
}

impl ReadProgress {
    pub fn at(caught_up_at: Duration) -> Self {
        Self { caught_up_at, backlog_bytes: 0 }
    }
}

/// Watches whether a source keeps within the limits of its queue.
pub(super) struct LimitWatch {
    limits: QueueLimits,
    progress: ReadProgress,
    /// When the queue was first found full, since the last repair.
    full_since: Option<Duration>,
    sampled_at: Duration,
    /// The backlog at the last sample.
    sampled_bytes: u64,
    /// The consumers at the last sample, which divide a backlog among them.
    consumers: u32,
    /// Whether the broker had no more messages to send at the last sample.
    was_empty: bool,
}

impl LimitWatch {
    /// Returns `None` if the queue drops nothing.
    pub fn new(limits: QueueLimits, progress: ReadProgress) -> Option<Self> {
        let limits = QueueLimits { ttl: limits.ttl.map(|ttl| ttl.max(TTL_MIN)), ..limits };
        (limits != QueueLimits::default()).then(|| Self {
            limits,
            progress,
            full_since: progress.caught_up_at.is_zero().then_some(Duration::ZERO),
            sampled_at: Duration::ZERO,
            sampled_bytes: 0,
            consumers: 1,
            was_empty: false,
        })
    }

    pub fn progress(&self) -> ReadProgress {
        self.progress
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
        let can_overflow = self.limits.length.is_some() || self.limits.bytes.is_some();
        can_overflow || now.abs_diff(self.sampled_at) >= self.interval()
    }

    pub fn note_message(&mut self, body_bytes: usize) {
        if self.limits.bytes.is_some() {
            self.progress.backlog_bytes += body_bytes as u64 * u64::from(self.consumers);
        }
    }

    /// A queue that drops a message of up to half its maximum size keeps more than the other half.
    fn may_have_reached_size(&self) -> bool {
        self.limits.bytes.is_some_and(|bytes| self.progress.backlog_bytes > bytes / 2)
    }

    /// Takes the `counts` that were requested at `now`. Says why messages may have been dropped.
    pub fn sample(&mut self, now: Duration, counts: QueueCounts) -> Option<&'static str> {
        self.sampled_at = now;
        self.sampled_bytes = self.progress.backlog_bytes;
        self.consumers = counts.consumers.max(1);
        // A quorum queue whose leader does not answer reports no consumers and no messages.
        self.was_empty = counts.ready_messages == 0 && counts.consumers > 0;
        let peak = counts.ready_messages.saturating_add(self.prefetch_max().unwrap_or(0));
        let is_too_long = self.limits.length.is_some_and(|length| peak >= length.max(2));
        if is_too_long || self.may_have_reached_size() {
            self.full_since.get_or_insert(now);
            self.progress.caught_up_at = Duration::ZERO;
        }
        let cause = match self.full_since {
            Some(since) if !self.was_empty && now < since + DRAIN_TIME_MAX => return None,
            Some(Duration::ZERO) => "may have dropped messages before this connection",
            Some(_) if self.may_have_reached_size() => "may have reached its maximum size",
            Some(_) => "was at or near its maximum length",
            None if self.limits.ttl.is_some_and(|ttl| self.progress.caught_up_at + ttl <= now) => {
                "was not read to its end within the TTL of its messages"
            }
            None => return None,
        };
        self.full_since = None;
        self.progress = ReadProgress::at(now);
        self.sampled_bytes = 0;
        Some(cause)
    }

    /// Notes that no received message is left after the current batch.
    pub fn note_drained(&mut self) {
        if std::mem::take(&mut self.was_empty) && !self.may_have_reached_size() {
            self.progress.caught_up_at = self.sampled_at;
            self.progress.backlog_bytes -= std::mem::take(&mut self.sampled_bytes);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const START: Duration = Duration::from_secs(1000);

    /// Samples a queue once a second, and returns the seconds with a gap.
    fn gaps(limits: QueueLimits, is_drained: bool, samples: &[(u32, u32)]) -> Vec<u64> {
        let mut watch = LimitWatch::new(limits, ReadProgress::at(START)).unwrap();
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
        let limits = QueueLimits { ttl: Some(Duration::from_secs(3)), ..QueueLimits::default() };
        assert!(gaps(limits, true, &[(9, 1), (0, 1), (9, 1), (0, 1), (0, 1), (9, 1)]).is_empty());
        assert_eq!(gaps(limits, true, &[(9, 1); 7]), [3, 6]);
        assert_eq!(gaps(limits, true, &[(9, 1), (9, 1), (0, 1)]), [3], "emptied by the TTL");
        assert_eq!(gaps(limits, false, &[(0, 1); 4]), [3], "received, but not written");
        assert_eq!(gaps(limits, true, &[(0, 0); 4]), [3], "the leader does not answer");
    }

    #[test]
    fn a_full_queue_is_one_gap_when_it_has_drained() {
        let limits = QueueLimits { length: Some(50), ..QueueLimits::default() };
        assert!(gaps(limits, true, &[(44, 1), (0, 1)]).is_empty());
        assert_eq!(gaps(limits, true, &[(45, 1), (50, 1), (9, 1), (0, 1), (0, 1)]), [4]);
        assert_eq!(gaps(limits, true, &[(50, 1); 25]), [11, 22], "it never drains");
    }

    /// Reads batches of these sizes from a queue of 1,000 bytes, each followed by a sample with
    /// that many ready messages. Returns the indexes of the batches that were followed by a gap.
    fn gaps_by_size(restarts: bool, batches: &[(usize, u32)]) -> Vec<usize> {
        let limits = QueueLimits { bytes: Some(1000), ..QueueLimits::default() };
        let mut watch = LimitWatch::new(limits, ReadProgress::at(START)).unwrap();
        let mut found = Vec::new();
        for (index, &(bytes, ready_messages)) in batches.iter().enumerate() {
            watch.note_message(bytes);
            watch.note_drained();
            if restarts {
                watch = LimitWatch::new(limits, watch.progress()).unwrap();
            }
            let counts = QueueCounts { ready_messages, consumers: 1 };
            found.extend(watch.sample(START, counts).map(|_| index));
        }
        found
    }

    #[test]
    fn a_backlog_of_more_than_half_the_maximum_size_is_one_gap() {
        assert!(gaps_by_size(false, &[(250, 0); 20]).is_empty(), "the source keeps up");
        let backlog = [(200, 9), (200, 9), (200, 9), (200, 0), (200, 0), (0, 0)];
        assert_eq!(gaps_by_size(false, &backlog), [3]);
        assert_eq!(gaps_by_size(true, &backlog), [3]);
        assert_eq!(gaps_by_size(false, &[(300, 0), (300, 0), (0, 0)]), [1], "it was prefetched");
    }

    #[test]
    fn a_share_of_the_backlog_is_enough_among_several_consumers() {
        let limits = QueueLimits { bytes: Some(1000), ..QueueLimits::default() };
        let found = [2, 3].map(|consumers| {
            let counts = QueueCounts { ready_messages: 0, consumers };
            let mut watch = LimitWatch::new(limits, ReadProgress::at(START)).unwrap();
            watch.sample(START, counts);
            watch.note_message(200);
            watch.sample(START, counts).is_some()
        });
        assert_eq!(found, [false, true]);
    }

    #[test]
    fn the_next_run_makes_the_repair_that_is_owed() {
        let limits = QueueLimits { length: Some(50), ..QueueLimits::default() };
        let counts = |ready_messages| QueueCounts { ready_messages, consumers: 0 };
        let mut watch = LimitWatch::new(limits, ReadProgress::at(START)).unwrap();
        assert_eq!(watch.sample(START, counts(50)), None);
        let mut next = LimitWatch::new(limits, watch.progress()).unwrap();
        assert!(next.sample(START, counts(9)).is_some());
    }
}
