//! How a received record is installed, and how its expiry is converted to the clocks of this node.

use crate::limits::{CLOCK_GAP_SECONDS_MIN, RESTORED_SECONDS_MAX};
use crate::lock::lock_expiry;
use crate::marks::CopyMark;
use crate::record::Draft;
use crate::time::{Expiry, Now, Seconds};
use crate::version::Version;

/// How many seconds the clocks of another node are ahead of this node's; negative if they are
/// behind.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ClockGap {
    steady: i64,
    wall: i64,
}

impl ClockGap {
    /// The gap to a node whose clocks showed `steady` and `wall` when this node's clocks showed
    /// `now`.
    pub fn between(steady: Seconds, wall: Seconds, now: Now) -> Self {
        let gap = |there: Seconds, here: Seconds| {
            let gap = i64::from(there.0) - i64::from(here.0);
            // Smaller differences are message latency. Ignoring them keeps the bytes of records
            // unchanged.
            if gap.abs() < CLOCK_GAP_SECONDS_MIN { 0 } else { gap }
        };
        Self { steady: gap(steady, now.seconds), wall: gap(wall, now.wall) }
    }

    /// Whether both gaps are equal to within two seconds, which rounding and message latency can
    /// cause.
    pub fn is_near(self, other: Self) -> bool {
        (self.steady - other.steady).abs() <= 2 && (self.wall - other.wall).abs() <= 2
    }

    /// The larger of the two gaps in seconds, regardless of its direction.
    pub fn seconds(self) -> u64 {
        self.steady.unsigned_abs().max(self.wall.unsigned_abs())
    }
}

/// The times that determine when the records of a backup expire.
#[derive(Clone, Copy, Debug)]
pub struct BackupTimes {
    /// The Unix time at which the backup was started.
    pub taken: Seconds,
    /// The Unix time of the delayed flush that was pending when the last backup of the restore was
    /// taken. All values expire at that time at the latest.
    pub flush: Option<Expiry>,
}

/// How a received record is installed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct InstallMode {
    /// The full copy to which the record belongs. The record then replaces one without this mark,
    /// whatever the versions are, and receives the mark. Otherwise the newer version wins.
    pub(in crate::shard) copy: Option<CopyMark>,
    /// The clock gap to the node that sent the record.
    gap: ClockGap,
    pub(in crate::shard) is_backup: bool,
    /// Other followers of the sending node may have everything that it had logged up to this
    /// version.
    pub(super) known: Version,
    /// The latest possible expiry of a value.
    flush: Expiry,
    /// A time of this node at which the record had already been sent.
    received: Seconds,
    /// When the link was opened, in Unix milliseconds; zero without one.
    opened_millis: u64,
}

impl InstallMode {
    /// For records from a node whose clocks are ahead by `gap`. `copy` is the full copy to which
    /// they belong, if any.
    pub fn of_link(copy: Option<CopyMark>, gap: ClockGap) -> Self {
        Self { copy, gap, ..Self::default() }
    }

    /// For records that follow `position` in the log of the sending node. The sender's other
    /// followers may have reached that position without these records. If this node takes over from
    /// the sender, it must therefore send them these records, even those with lower versions.
    pub fn after(self, position: Version) -> Self {
        Self { known: position, ..self }
    }

    /// For records that had arrived at `now`. Locks need this if another thread installs them,
    /// whose time may be from before they were sent.
    pub fn received_at(self, now: Now) -> Self {
        Self { received: now.seconds, ..self }
    }

    /// For the records of a link that was `opened` then. What the sender has written since never
    /// waits for compression, because the sender's clients do.
    pub fn following_since(self, opened: Now) -> Self {
        Self { opened_millis: opened.unix_millis, ..self }
    }

    pub(super) fn is_new_write(self, draft: &Draft<'_>) -> bool {
        let opened_there = self.opened_millis.saturating_add_signed(1000 * self.gap.wall);
        self.opened_millis != 0
            && draft.age.is_none()
            && draft.version.unix_millis() >= opened_there
    }

    /// The expiry of a lock that had the seconds of `left` when it was sent.
    pub(super) fn lock_expiry(self, left: Expiry, now: Now) -> Expiry {
        let now = Now { seconds: now.seconds.max(self.received), ..now };
        steady(lock_expiry(left.to_bits(), now).to_bits().into())
    }

    /// For records of a backup. Changes by clients take precedence over them. A backup that was
    /// taken in the future, according to this node's clock, counts as taken now.
    pub(super) fn of_backup(times: BackupTimes, now: Now) -> Self {
        let wall = i64::from(times.taken.0.saturating_sub(now.wall.0));
        let flush = times.flush.unwrap_or(Expiry::NEVER);
        let gap = ClockGap { steady: 0, wall };
        Self { gap, is_backup: true, flush, ..Self::default() }
    }

    /// Like [`InstallMode::expiry`], for a value: a delayed flush can make it expire earlier.
    pub(super) fn value_expiry(self, there: Expiry, now: Now) -> Expiry {
        let is_flushed_before = self.flush != Expiry::NEVER
            && (there == Expiry::NEVER || self.flush.to_bits() < there.to_bits());
        self.expiry(if is_flushed_before { self.flush } else { there }, now)
    }

    /// Converts an expiry time of the other node to the clocks of this one. A Unix time stays
    /// unchanged if both nodes agree on the time. Otherwise it becomes a duration, because this
    /// node's clock may be the wrong one.
    pub(super) fn expiry(self, there: Expiry, now: Now) -> Expiry {
        if there == Expiry::NEVER || there == Expiry::PAST {
            return there;
        }
        let at = i64::from(there.to_bits());
        if !there.is_wall() {
            return steady(at - self.gap.steady);
        }
        let left = at - i64::from(now.wall.0) - self.gap.wall;
        let is_duration =
            if self.is_backup { left <= RESTORED_SECONDS_MAX } else { self.gap.wall != 0 };
        if is_duration { steady(i64::from(now.seconds.0) + left) } else { there }
    }
}

fn steady(at: i64) -> Expiry {
    let latest = i64::from(crate::time::WALL_SECONDS_MIN) - 1;
    Expiry::at(Seconds(at.clamp(1, latest) as u32))
}

#[cfg(test)]
mod tests {
    use super::*;

    const DAY: u64 = 86_400_000;

    fn at(steady_days: u64, wall_days: u64) -> Now {
        Now::of_clocks(steady_days * DAY, wall_days * DAY)
    }

    #[test]
    fn the_remaining_time_to_live_is_kept_between_different_clocks() {
        let here = at(2000, 20_000);
        for there in
            [at(2000, 20_000), at(2002, 20_002), at(1998, 19_998), at(1, 20_002), at(2002, 20_000)]
        {
            let gap = ClockGap::between(there.seconds, there.wall, here);
            let mode = InstallMode::of_link(None, gap);
            for clock in [there.seconds, there.wall] {
                let expiry = mode.expiry(Expiry::at(Seconds(clock.0 + 600)), here);
                assert_eq!(expiry.left(here), Some(600), "{there:?}");
            }
            assert_eq!(mode.expiry(Expiry::NEVER, here), Expiry::NEVER);
            assert!(mode.expiry(Expiry::at(Seconds(there.seconds.0 - 600)), here).is_past(here));
        }
    }

    #[test]
    fn a_backup_ages_by_the_wall_clock_and_never_backwards() {
        let taken = at(2000, 20_000);
        let end = Expiry::at(Seconds(taken.wall.0 + 600));
        let times = BackupTimes { taken: taken.wall, flush: None };
        let left = |now: Now| InstallMode::of_backup(times, now).expiry(end, now).left(now);
        assert_eq!(left(at(3, 20_000).plus(100)), Some(500));
        assert_eq!(left(at(3, 20_001)), Some(0));
        assert_eq!(left(at(3, 19_998)), Some(600), "taken with a clock two days ahead");
    }
}
