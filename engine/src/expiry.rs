//! Time-to-live classes. Slabs contain records that expire at about the same time, so that whole
//! slabs can be freed at once.

use crate::time::{Expiry, Now, Seconds};

/// Number of time-to-live classes.
pub(crate) const TTL_CLASSES: usize = 8;

/// Upper limits of the classes in seconds. Longer times share the second-to-last class; the last
/// class is for records that never expire.
const UPPER_ENDS: [u32; TTL_CLASSES - 2] = [60, 900, 4 * 3600, 86_400, 7 * 86_400, 30 * 86_400];

/// The time-to-live class of a record. `merge` reduces the classes to short, long and never, for
/// shards with few slabs.
#[inline(always)]
pub(crate) fn ttl_class(expiry: Expiry, now: Now, merge: bool) -> usize {
    let Some(left) = expiry.left(now) else { return TTL_CLASSES - 1 };
    let class = UPPER_ENDS.iter().position(|&end| left <= end).unwrap_or(TTL_CLASSES - 2);
    match (merge, class) {
        (false, class) => class,
        (true, 0 | 1) => 1,
        (true, _) => TTL_CLASSES - 2,
    }
}

/// The range of expiry times in a slab, for each of the two clocks.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ExpirySpan {
    steady: Span,
    wall: Span,
}

/// The earliest and the latest expiry by one clock.
#[derive(Clone, Copy, Debug)]
struct Span {
    earliest: u32,
    latest: u32,
}

impl ExpirySpan {
    /// The span of an empty slab.
    pub(crate) const EMPTY: ExpirySpan = ExpirySpan { steady: Span::EMPTY, wall: Span::EMPTY };

    /// Whether the span includes no record.
    pub(crate) fn is_empty(self) -> bool {
        self.steady.is_empty() && self.wall.is_empty()
    }

    pub(crate) fn to_words(self) -> [u32; 4] {
        [self.steady.earliest, self.steady.latest, self.wall.earliest, self.wall.latest]
    }

    pub(crate) fn from_words([earliest, latest, wall_earliest, wall_latest]: [u32; 4]) -> Self {
        let wall = Span { earliest: wall_earliest, latest: wall_latest };
        Self { steady: Span { earliest, latest }, wall }
    }

    /// Adds a record to the span.
    pub(crate) fn include(&mut self, expiry: Expiry) {
        let end = if expiry == Expiry::NEVER { u32::MAX } else { expiry.to_bits() };
        let span = if expiry.is_wall() { &mut self.wall } else { &mut self.steady };
        span.earliest = span.earliest.min(end);
        span.latest = span.latest.max(end);
    }

    /// Whether a record would expire before all others of its clock.
    #[inline]
    pub(crate) fn begins_after(&self, expiry: Expiry) -> bool {
        let span = if expiry.is_wall() { &self.wall } else { &self.steady };
        expiry != Expiry::NEVER && expiry.to_bits() < span.earliest
    }

    /// Adds the records of another span.
    pub(crate) fn merge(&mut self, other: ExpirySpan) {
        for (span, other) in [(&mut self.steady, other.steady), (&mut self.wall, other.wall)] {
            span.earliest = span.earliest.min(other.earliest);
            span.latest = span.latest.max(other.latest);
        }
    }

    /// The first expiry by the steady and by the wall clock; `None` if nothing expires by it.
    pub(crate) fn earliest(self) -> [Option<u32>; 2] {
        [self.steady, self.wall].map(|span| Some(span.earliest).filter(|at| *at != u32::MAX))
    }

    /// Whether all records have expired.
    pub(crate) fn is_past(self, now: Now) -> bool {
        let is_past = |span: Span, now: Seconds| span.is_empty() || span.latest <= now.0;
        is_past(self.steady, now.seconds) && is_past(self.wall, now.wall)
    }

    /// Seconds since the first record expired; `None` if none has.
    pub(crate) fn overdue_seconds(self, now: Now) -> Option<u32> {
        let steady = now.seconds.0.checked_sub(self.steady.earliest);
        steady.max(now.wall.0.checked_sub(self.wall.earliest))
    }

    /// Whether enough time has passed since the earliest expiry to make a sweep worthwhile: half of
    /// the span, or one minute if a record never expires, and at least 8 seconds.
    pub(crate) fn is_worth_sweeping(self, now: Now) -> bool {
        self.steady.is_worth_sweeping(now.seconds) || self.wall.is_worth_sweeping(now.wall)
    }
}

impl Span {
    const EMPTY: Span = Span { earliest: u32::MAX, latest: 0 };

    fn is_empty(self) -> bool {
        self.earliest > self.latest
    }

    fn is_worth_sweeping(self, now: Seconds) -> bool {
        let wait = if self.latest == u32::MAX {
            60
        } else {
            (self.latest - self.earliest.min(self.latest)) / 2
        };
        self.earliest.saturating_add(wait.max(8)) <= now.0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(seconds: u64) -> Now {
        Now::from_unix_millis(seconds * 1000)
    }

    #[test]
    fn classes_follow_the_time_left() {
        let now = at(1000);
        let class = |left: u32| ttl_class(Expiry::at(Seconds(1000 + left)), now, false);
        assert_eq!([class(1), class(60), class(61), class(901), class(90_000)], [0, 0, 1, 2, 4]);
        assert_eq!(class(100 * 86_400), TTL_CLASSES - 2);
        assert_eq!(ttl_class(Expiry::NEVER, now, true), TTL_CLASSES - 1);
        assert_eq!(ttl_class(Expiry::at(Seconds(1005)), now, true), 1);
    }

    #[test]
    fn a_span_is_past_only_when_its_latest_is() {
        let mut span = ExpirySpan::EMPTY;
        span.include(Expiry::at(Seconds(10)));
        span.include(Expiry::at(Seconds(50)));
        assert!(!span.is_past(at(49)) && span.is_past(at(50)));
        assert!(!span.is_worth_sweeping(at(29)) && span.is_worth_sweeping(at(30)));
        span.include(Expiry::NEVER);
        assert!(!span.is_past(at(u64::from(u32::MAX) - 1)));
    }
}
