//! A rate limiter for connections and requests, which bounds the server's CPU time.

use std::time::Duration;

use tokio::sync::Mutex;
use tokio::task::yield_now;
use tokio::time::{Instant, sleep};

use crate::limits::{BURST_TIME, RATE_MAX};

const INTERVAL: Duration = Duration::from_micros(1_000_000 / RATE_MAX as u64);

/// Admits [`RATE_MAX`] callers per second, first come, first served.
pub struct Pacer {
    /// When all callers so far would have passed without a burst.
    reserved_until: Mutex<Instant>,
}

impl Pacer {
    pub fn new() -> Self {
        Self { reserved_until: Mutex::new(Instant::now()) }
    }

    /// Returns when the caller may continue. Other tasks run between two callers, so a long queue
    /// here does not delay them, however little processor time the thread gets.
    pub async fn wait(&self) {
        let mut reserved_until = self.reserved_until.lock().await;
        let (next, delay) = reserve(*reserved_until, Instant::now());
        if delay.is_zero() {
            yield_now().await
        } else {
            sleep(delay).await
        }
        *reserved_until = next;
    }
}

/// Reserves one interval. Returns the end of all reservations, and how long the caller must wait.
fn reserve(reserved_until: Instant, now: Instant) -> (Instant, Duration) {
    let next = reserved_until.max(now) + INTERVAL;
    (next, next.saturating_duration_since(now + BURST_TIME))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn callers_wait_after_a_burst() {
        let now = Instant::now();
        let (reserved_until, delay) =
            (0..RATE_MAX).fold((now, INTERVAL), |(until, _), _| reserve(until, now));
        assert_eq!([delay, reserve(reserved_until, now).1], [Duration::ZERO, INTERVAL]);
        assert!(reserve(reserved_until, now + INTERVAL).1.is_zero());
    }
}
