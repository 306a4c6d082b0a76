//! When the command's processes get SIGTERM and SIGKILL. All times are those of `CLOCK_BOOTTIME`.
//!
//! Nobody else gets a lock until 99 % of its time to live has passed since its owner sent the last
//! acknowledged request. SIGKILL is due at 90 %, which leaves the kernel time to end the processes.

use std::time::Duration;

/// The time between SIGTERM and SIGKILL is a tenth of the time to live, up to this limit.
const GRACE_MAX: Duration = Duration::from_secs(5);
/// Processes that remain for this long after SIGKILL cannot be killed.
pub const KILL_TIME_MAX: Duration = Duration::from_secs(5);
/// SIGKILL is repeated, because a process may fork while the others are listed.
pub const KILL_EVERY: Duration = Duration::from_millis(5);

/// What is due for all of the command's processes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Due {
    /// Nothing, for this time.
    Nothing(Duration),
    Terminate,
    Kill,
    GiveUp,
}

#[derive(Clone, Copy)]
enum Phase {
    Running,
    /// The processes must end, although the deadline has not come.
    Ending,
    Terminated {
        at: Duration,
    },
    Killed {
        at: Duration,
    },
}

/// The deadline of a running command. Once the processes were told to end, nothing reverts that.
pub struct KillSchedule {
    ttl: Duration,
    sent_at: Duration,
    phase: Phase,
    has_expired: bool,
}

impl KillSchedule {
    /// Starts with a request that was sent at `sent_at`, and acknowledged.
    pub fn new(ttl: Duration, sent_at: Duration) -> Self {
        Self { ttl, sent_at, phase: Phase::Running, has_expired: false }
    }

    /// Notes an acknowledged renewal.
    pub fn extend(&mut self, sent_at: Duration) {
        self.sent_at = self.sent_at.max(sent_at);
    }

    /// Ends the processes early: the lock is lost, ringctl is gone, or the command has exited.
    pub fn end(&mut self) {
        if matches!(self.phase, Phase::Running) {
            self.phase = Phase::Ending;
        }
    }

    /// Whether the deadline has interrupted the command, or had passed before its end was seen.
    pub fn has_expired(&self, now: Duration) -> bool {
        self.has_expired || now >= self.sent_at + self.ttl * 99 / 100
    }

    /// Returns what the caller must do now.
    pub fn due(&mut self, now: Duration) -> Due {
        let (grace, deadline) = ((self.ttl / 10).min(GRACE_MAX), self.sent_at + self.ttl * 9 / 10);
        self.has_expired = self.has_expired(now);
        let kill_at = match self.phase {
            Phase::Killed { at } if now >= at + KILL_TIME_MAX => return Due::GiveUp,
            Phase::Killed { .. } => return Due::Kill,
            Phase::Terminated { at } => deadline.min(at + grace),
            Phase::Running if now + grace < deadline => {
                return Due::Nothing(deadline - grace - now);
            }
            Phase::Running | Phase::Ending => {
                self.has_expired |= matches!(self.phase, Phase::Running);
                if now < deadline {
                    self.phase = Phase::Terminated { at: now };
                    return Due::Terminate;
                }
                deadline
            }
        };
        if now < kill_at {
            return Due::Nothing(kill_at - now);
        }
        self.phase = Phase::Killed { at: now };
        Due::Kill
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const fn ms(millis: u64) -> Duration {
        Duration::from_millis(millis)
    }

    /// The times of SIGTERM and SIGKILL for a caller that sleeps as long as it is told to.
    fn signals(schedule: &mut KillSchedule, mut now: Duration) -> (Option<Duration>, Duration) {
        let mut terminated = None;
        loop {
            match schedule.due(now) {
                Due::Nothing(time) => now += time,
                Due::Terminate => assert_eq!(terminated.replace(now), None),
                Due::Kill | Due::GiveUp => return (terminated, now),
            }
        }
    }

    #[test]
    fn the_processes_are_killed_before_any_lock_ends() {
        for ttl in (1..=3600).map(Duration::from_secs) {
            let mut schedule = KillSchedule::new(ttl, ms(0));
            schedule.extend(ms(300));
            schedule.extend(ms(200));
            let (terminated, killed) = signals(&mut schedule, ms(500));
            assert_eq!(killed, ms(300) + ttl * 9 / 10);
            assert!(terminated.is_some_and(|at| ttl * 2 / 3 < at && at < killed), "{ttl:?}");
            assert!(schedule.has_expired(killed));
        }
    }

    #[test]
    fn a_late_renewal_does_not_revive_the_command() {
        let mut schedule = KillSchedule::new(ms(10_000), ms(0));
        assert_eq!(schedule.due(ms(8000)), Due::Terminate);
        schedule.extend(ms(7900));
        assert_eq!(signals(&mut schedule, ms(8100)), (None, ms(9000)));
        assert!(schedule.has_expired(ms(9000)));
    }

    #[test]
    fn there_is_no_grace_after_a_suspension() {
        let mut schedule = KillSchedule::new(ms(10_000), ms(0));
        assert!(!schedule.has_expired(ms(9899)) && schedule.has_expired(ms(9900)));
        assert_eq!(signals(&mut schedule, ms(60_000)), (None, ms(60_000)));
        assert_eq!(schedule.due(ms(64_999)), Due::Kill);
        assert_eq!(schedule.due(ms(65_000)), Due::GiveUp);
    }

    #[test]
    fn an_early_end_has_a_grace_within_the_deadline() {
        for (now, killed) in [(1000, 2000), (8500, 9000)] {
            let mut schedule = KillSchedule::new(ms(10_000), ms(0));
            schedule.end();
            assert_eq!(signals(&mut schedule, ms(now)), (Some(ms(now)), ms(killed)));
            assert!(!schedule.has_expired(ms(killed)));
        }
    }
}
