//! Limits how often something happens, and with it the processor time of the server.

use std::cell::Cell;
use std::time::Duration;

use tokio::time::{Instant, sleep};

use crate::limits::{BURST_TIME, RATE_MAX};

/// Lets [`RATE_MAX`] callers per second pass, in the order of their arrival.
pub struct Pacer {
    /// When all callers so far would have passed without a burst.
    booked_until: Cell<Instant>,
}

/// A caller that waits. If it is cancelled, later callers get its time: otherwise requests of
/// closed connections would delay them without a limit.
struct Booking<'p>(&'p Pacer);

impl Drop for Booking<'_> {
    fn drop(&mut self) {
        self.0.booked_until.update(|until| until - INTERVAL);
    }
}

const INTERVAL: Duration = Duration::from_micros(1_000_000 / RATE_MAX as u64);

impl Pacer {
    pub fn new() -> Self {
        Self { booked_until: Cell::new(Instant::now()) }
    }

    /// Returns when the caller may continue.
    pub async fn wait(&self) {
        let delay = self.book(Instant::now());
        if !delay.is_zero() {
            let booking = Booking(self);
            sleep(delay).await;
            std::mem::forget(booking);
        }
    }

    fn book(&self, now: Instant) -> Duration {
        self.booked_until.update(|until| until.max(now) + INTERVAL);
        self.booked_until.get().saturating_duration_since(now + BURST_TIME)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn callers_wait_after_a_burst() {
        let (pacer, now) = (Pacer::new(), Instant::now());
        assert!((0..RATE_MAX).all(|_| pacer.book(now).is_zero()));
        assert_eq!([pacer.book(now), pacer.book(now)], [INTERVAL, 2 * INTERVAL]);
        drop(Booking(&pacer));
        assert_eq!(pacer.book(now), 2 * INTERVAL);
        assert!(pacer.book(now + BURST_TIME).is_zero());
    }
}
