//! Notices that the disk has stalled. Slow I/O is never given up, because its records are intact:
//! commands only stop waiting for it.

use std::time::Duration;

use super::io::FlashIo;
use crate::time::{Now, Seconds};

/// Counts the I/O in flight by the second in which it was started. An I/O is late when the steady
/// clock has ticked twice, which takes one to two seconds.
#[derive(Default)]
pub(super) struct Lateness {
    second: Seconds,
    /// Started in this second, in the one before, and earlier.
    in_flight: [u32; 3],
}

impl Lateness {
    /// Advances the time. Returns the number of I/Os that have become late.
    pub(super) fn tick(&mut self, now: Seconds) -> u32 {
        let [newest, older, late] = self.in_flight;
        self.in_flight = match now.0.saturating_sub(self.second.0) {
            0 => return 0,
            1 => [0, newest, late + older],
            _ => [0, 0, late + older + newest],
        };
        self.second = now;
        self.in_flight[2] - late
    }

    pub(super) fn start(&mut self, mut io: FlashIo) -> FlashIo {
        self.in_flight[0] += 1;
        io.started = self.second;
        io
    }

    pub(super) fn finish(&mut self, io: &FlashIo) {
        self.in_flight[(self.second.0 - io.started.0).min(2) as usize] -= 1;
    }

    /// Whether an I/O is late.
    pub(super) fn is_stalled(&self) -> bool {
        self.in_flight[2] > 0
    }
}

/// The time since `since`. A step of the wall clock makes it seem long.
pub(super) fn elapsed(since: Now, now: Now) -> Duration {
    Duration::from_millis(now.unix_millis.abs_diff(since.unix_millis))
}
