//! Follows the reading of one partition: its position, its lag, and the offsets that it has passed
//! over. No I/O.

use std::time::{Duration, Instant};

use super::positions::ReadPosition;

/// Leaves room for 1,024 messages per millisecond, and stays below the versions of clients' writes.
const VERSION_TIME_SHIFT: u32 = 10;
/// While a bridge runs, it knows only to within seconds how far it has read.
const RUNNING_LAG_MIN: Duration = Duration::from_secs(60);

pub(super) struct Cursor {
    pub(super) position: ReadPosition,
    /// The last time at which the cursor advanced, or was at the end.
    pub(super) moved_at: Instant,
    /// The messages before this offset arrived while no bridge read the partition.
    backlog_end: i64,
    /// An end of the partition that has not been reached yet, and its Unix time in milliseconds.
    goal: Option<(i64, u64)>,
    /// How long the offsets that were passed over may have waited.
    hole_age: Option<Duration>,
}

impl Cursor {
    /// `backlog_end` is 0 if the target has no values from this partition yet.
    pub(super) fn new(position: ReadPosition, backlog_end: i64, now: Instant) -> Self {
        Self { position, moved_at: now, backlog_end, goal: None, hole_age: None }
    }

    /// Notes that the partition has no messages before `offset`. `millis` is the Unix time.
    pub(super) fn skip_to(&mut self, offset: i64, now: Instant, millis: u64) {
        if offset > self.position.next {
            let age = Duration::from_millis(millis.saturating_sub(self.position.read_until));
            if self.position.next < self.backlog_end || age > RUNNING_LAG_MIN {
                self.hole_age = self.hole_age.max(Some(age));
            }
            self.pass(offset, now);
        }
    }

    /// Notes that all offsets before `next` were read.
    pub(super) fn pass(&mut self, next: i64, now: Instant) {
        (self.position.next, self.moved_at) = (next, now);
        if let Some((_, millis)) = self.goal.take_if(|(end, _)| next >= *end) {
            self.position.read_until = millis;
        }
    }

    /// Notes the `end` that the partition had at the Unix time `millis`.
    pub(super) fn note_end(&mut self, end: i64, now: Instant, millis: u64) {
        self.goal.get_or_insert((end, millis));
        if self.position.next >= end {
            self.goal = Some((end, millis));
            self.pass(self.position.next, now);
        }
    }

    pub(super) fn is_behind(&self) -> bool {
        self.goal.is_some()
    }

    /// Compaction may have removed a tombstone in a hole, if that is older than its retention.
    pub(super) fn take_hole_age(&mut self) -> Option<Duration> {
        self.hole_age.take()
    }
}

/// Returns the version that follows `last` in a partition. A key can move between partitions, whose
/// offsets cannot be compared, so a topic with several uses the timestamp instead.
pub(super) fn next_version(last: u64, offset: i64, millis: u64, has_one_partition: bool) -> u64 {
    let own = match has_one_partition {
        true => offset.unsigned_abs() + 1,
        false => millis.min(u64::MAX >> 16) << VERSION_TIME_SHIFT,
    };
    own.max(last + 1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_hole_is_as_old_as_the_last_end_that_was_reached() {
        let now = Instant::now();
        let position = ReadPosition { next: 5, read_until: 1000, ..ReadPosition::default() };
        let mut cursor = Cursor::new(position, 8, now);
        cursor.note_end(9, now, 4000);
        cursor.skip_to(7, now, 5000);
        assert_eq!(cursor.take_hole_age(), Some(Duration::from_secs(4)));
        cursor.pass(9, now);
        cursor.skip_to(11, now, 6000);
        assert_eq!((cursor.take_hole_age(), cursor.is_behind()), (None, false));
        cursor.skip_to(13, now, 104_000);
        assert_eq!(cursor.take_hole_age(), Some(Duration::from_secs(100)));
    }

    #[test]
    fn versions_grow_although_timestamps_do_not() {
        let first = next_version(0, 900, 2000, false);
        assert_eq!(next_version(first, 901, 1000, false), first + 1);
        assert!(next_version(0, 0, 2001, false) > first);
        assert_eq!([0, 50].map(|last| next_version(last, 6, 2000, true)), [7, 51]);
    }
}
