//! The clocks of a node, and how records expire by them.
//!
//! The *steady* clock measures durations; corrections of the system clock do not affect it. The
//! *wall* clock is Unix time and follows corrections. Records with a relative time to live expire
//! by the steady clock, and records with an absolute Unix time by the wall clock.
//! docs/decisions/0028-clocks.md gives the reasons.
//!
//! The engine reads no clock; every call that needs the time takes a [`Now`].

use std::sync::atomic::{AtomicU32, Ordering};

/// Whole seconds of either clock, up to the year 2106.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct Seconds(pub u32);

/// The current time. The worker reads it once per turn.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Now {
    /// The steady clock. It counts from 2020, so that its times stay below [`WALL_SECONDS_MIN`]
    /// until 2070.
    pub seconds: Seconds,
    /// The wall clock: Unix time.
    pub wall: Seconds,
    /// The wall clock in milliseconds, for the hybrid logical clock of versions.
    pub unix_millis: u64,
}

/// Unix time of 2020-01-01T00:00:00Z, the zero point of the steady clock.
pub const STEADY_EPOCH_SECONDS: u32 = 1_577_836_800;

/// Expiry times at or above this one (September 2020) are Unix times; lower ones are times of the
/// steady clock.
pub const WALL_SECONDS_MIN: u32 = 1_600_000_000;

impl Now {
    /// The time `unix_millis` on a node whose clocks were never corrected. Before 2020 both clocks
    /// show the same time.
    pub const fn from_unix_millis(unix_millis: u64) -> Self {
        let wall = (unix_millis / 1000) as u32;
        let steady = if wall < STEADY_EPOCH_SECONDS { wall } else { wall - STEADY_EPOCH_SECONDS };
        Self { seconds: Seconds(steady), wall: Seconds(wall), unix_millis }
    }

    /// The time from the steady clock, in milliseconds since 2020, and the wall clock, in Unix
    /// milliseconds. Times after 2106 are clamped to that year.
    pub fn of_clocks(steady_millis: u64, unix_millis: u64) -> Self {
        let whole = |millis: u64| Seconds(u32::try_from(millis / 1000).unwrap_or(u32::MAX));
        Self { seconds: whole(steady_millis), wall: whole(unix_millis), unix_millis }
    }

    /// The time `seconds` later on both clocks.
    pub fn plus(self, seconds: u32) -> Self {
        Self {
            seconds: Seconds(self.seconds.0.saturating_add(seconds)),
            wall: Seconds(self.wall.0.saturating_add(seconds)),
            unix_millis: self.unix_millis + u64::from(seconds) * 1000,
        }
    }

    /// The time `seconds` earlier on both clocks.
    pub fn minus(self, seconds: u32) -> Self {
        Self {
            seconds: Seconds(self.seconds.0.saturating_sub(seconds)),
            wall: Seconds(self.wall.0.saturating_sub(seconds)),
            unix_millis: self.unix_millis.saturating_sub(u64::from(seconds) * 1000),
        }
    }
}

/// When a record expires: never, at a time of the steady clock, or at a Unix time. It has expired
/// if `at <= now`. The default is never.
///
/// ```
/// use ringcache_engine::{Expiry, Now, Seconds};
///
/// let now = Now::from_unix_millis(1_800_000_000_000);
/// let in_a_minute = Expiry::at(Seconds(now.seconds.0 + 60));
/// assert_eq!(in_a_minute.left(now), Some(60));
/// assert!(in_a_minute.is_past(now.plus(60)));
/// assert_eq!(Expiry::NEVER.left(now), None);
/// ```
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct Expiry(u32);

impl Expiry {
    /// The record never expires.
    pub const NEVER: Expiry = Expiry(0);
    /// The record has already expired: the meaning of a negative exptime.
    pub const PAST: Expiry = Expiry(1);

    /// Expires at `at`: a Unix time if it is at least [`WALL_SECONDS_MIN`], otherwise a time of the
    /// steady clock. Zero becomes one, because zero means never.
    #[inline]
    pub fn at(at: Seconds) -> Self {
        Expiry(at.0.max(1))
    }

    /// The value stored in a record; 0 means never.
    #[inline]
    pub fn to_bits(self) -> u32 {
        self.0
    }

    /// Reads the value stored in a record.
    #[inline]
    pub fn from_bits(bits: u32) -> Self {
        Expiry(bits)
    }

    /// Whether this is a Unix time.
    #[inline]
    pub fn is_wall(self) -> bool {
        self.0 >= WALL_SECONDS_MIN
    }

    /// The current time of the clock by which this expires.
    #[inline]
    fn clock(self, now: Now) -> u32 {
        if self.is_wall() { now.wall.0 } else { now.seconds.0 }
    }

    /// Whether the record has expired at `now`.
    #[inline]
    pub fn is_past(self, now: Now) -> bool {
        self.0 != 0 && self.0 <= self.clock(now)
    }

    /// The later one of two times of the steady clock.
    pub(crate) fn later(self, other: Self) -> Self {
        Expiry(self.0.max(other.0))
    }

    /// The Unix time of the expiry, according to the wall clock at `now`; 0 means never.
    pub fn unix_seconds(self, now: Now) -> u32 {
        if self.is_wall() || self == Expiry::NEVER {
            self.0
        } else {
            self.0.wrapping_sub(now.seconds.0).wrapping_add(now.wall.0)
        }
    }

    /// Seconds left at `now`: zero if it has expired, `None` if it never expires.
    #[inline]
    pub fn left(self, now: Now) -> Option<u32> {
        (self.0 != 0).then(|| self.0.saturating_sub(self.clock(now)))
    }
}

/// Admits at most one event per second and counts the others, for example to limit log lines that
/// any client can cause. Usable from several threads.
#[derive(Debug, Default)]
pub struct OncePerSecond {
    admitted_seconds: AtomicU32,
    suppressed: AtomicU32,
}

impl OncePerSecond {
    /// Returns `None` if the event is suppressed. Otherwise returns the number of events that were
    /// suppressed since the last admitted one.
    pub fn admit(&self, now: Seconds) -> Option<u32> {
        if self.admitted_seconds.swap(now.0, Ordering::Relaxed) == now.0 {
            self.suppressed.fetch_add(1, Ordering::Relaxed);
            return None;
        }
        Some(self.suppressed.swap(0, Ordering::Relaxed))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_expiry_follows_its_own_clock() {
        let now = Now::of_clocks(200_000_000_000, 1_800_000_000_000);
        let (relative, absolute) =
            (Expiry::at(Seconds(200_000_600)), Expiry::at(Seconds(1_800_000_600)));
        assert_eq!((relative.left(now), absolute.left(now)), (Some(600), Some(600)));
        let stepped = Now::of_clocks(200_000_001_000, 1_800_000_000_000 + 172_800_000);
        assert_eq!((relative.left(stepped), absolute.left(stepped)), (Some(599), Some(0)));
        let back = Now::of_clocks(200_000_600_000, 1_800_000_000_000 - 172_800_000);
        assert!(relative.is_past(back) && !absolute.is_past(back));
    }
}
