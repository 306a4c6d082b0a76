//! Keeps an import from outrunning the replicas of its target.
//!
//! If records are evicted or move to flash before a link has read them, its replica needs a full
//! copy. The source of a move sends as fast as the target installs, so the target must wait.

use std::time::Duration;

use crate::limits::IMPORT_WAIT_TIME_MAX;

/// Whether one worker installs imported records in its next turn.
#[derive(Debug, Default)]
pub(super) struct ImportPace {
    /// The end of the current wait.
    waits_until: Option<Duration>,
}

impl ImportPace {
    pub(super) fn is_waiting(&self) -> bool {
        self.waits_until.is_some()
    }

    /// The time until the wait ends by itself.
    pub(super) fn next_timeout(&self, at: Duration) -> Option<Duration> {
        self.waits_until.map(|until| until.saturating_sub(at))
    }

    /// Call this at the end of each turn. Returns true if a wait has ended.
    pub(super) fn update(&mut self, is_replica_outrun: bool, at: Duration) -> bool {
        let was_waiting = self.is_waiting();
        let until = self.waits_until.unwrap_or(at + IMPORT_WAIT_TIME_MAX);
        self.waits_until = (is_replica_outrun && at < until).then_some(until);
        was_waiting && !self.is_waiting()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_wait_ends_with_the_lag_or_for_one_turn_after_its_time() {
        let mut pace = ImportPace::default();
        let mut turn = |is_outrun, millis| {
            (pace.update(is_outrun, Duration::from_millis(millis)), pace.is_waiting())
        };
        assert_eq!(turn(false, 0), (false, false));
        assert_eq!([turn(true, 1), turn(true, 100)], [(false, true); 2]);
        assert_eq!([turn(true, 101), turn(true, 102)], [(true, false), (false, true)]);
        assert_eq!(turn(false, 103), (true, false));
    }
}
