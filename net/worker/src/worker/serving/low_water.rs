//! Lets the kernel collect the rest of a large value before it wakes the worker.
//!
//! A value arrives in parts of a few packets, and a turn for each part costs more than copying it.
//! The low-water mark of a socket must never exceed the bytes that its client still has to send.
//! So every receive records that number, and the mark is adjusted at the end of the turn.

use crate::limits::{LOW_WATER_BYTES_MAX, LOW_WATER_BYTES_MIN};

/// The low-water mark of a socket. By default, every byte wakes the worker.
#[derive(Clone, Copy, Debug, Default)]
pub struct LowWater {
    /// The present mark and the next one; zero for the default.
    bytes: u32,
    wanted: u32,
    is_queued: bool,
}

impl LowWater {
    /// Whether bytes can arrive without waking the worker.
    #[inline]
    pub fn is_raised(self) -> bool {
        self.bytes > 0
    }

    /// Notes that at least `bytes` must still arrive. Returns true if the caller has to queue the
    /// connection for [`LowWater::adjust`].
    #[inline]
    pub fn expect(&mut self, bytes: usize) -> bool {
        self.wanted =
            if bytes < LOW_WATER_BYTES_MIN { 0 } else { bytes.min(LOW_WATER_BYTES_MAX) as u32 };
        self.wanted != self.bytes && !std::mem::replace(&mut self.is_queued, true)
    }

    /// Passes a changed mark to `set`, which returns whether the socket has accepted it.
    pub fn adjust(&mut self, set: impl FnOnce(u32) -> bool) {
        self.is_queued = false;
        if self.wanted != self.bytes && set(self.wanted.max(1)) {
            self.bytes = self.wanted;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_last_expectation_of_a_turn_reaches_the_socket() {
        let (mut low_water, mut calls) = (LowWater::default(), Vec::new());
        let turns: [&[usize]; 6] =
            [&[100], &[50_000, 0], &[900_000], &[600_000], &[300_000, 20_000], &[100]];
        for turn in turns {
            let queued = turn.iter().filter(|bytes| low_water.expect(**bytes)).count();
            assert!(queued <= 1);
            if queued == 1 {
                low_water.adjust(|bytes| {
                    calls.push(bytes);
                    true
                });
            }
        }
        assert_eq!(calls, [LOW_WATER_BYTES_MAX as u32, 20_000, 1]);
        assert!(!low_water.is_raised());
    }

    #[test]
    fn a_refused_mark_hides_no_input() {
        let mut low_water = LowWater::default();
        assert!(low_water.expect(50_000));
        low_water.adjust(|_| false);
        assert!(!low_water.is_raised());
    }
}
