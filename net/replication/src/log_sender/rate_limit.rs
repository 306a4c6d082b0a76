//! Limits how fast a link sends the records of moving slots.

use std::time::Duration;

/// The link waits until it may send at least this much, because small batches cost more.
const SEND_BYTES_MIN: u64 = 16 * 1024;

/// A token bucket for the bytes of one link.
pub(super) struct RateLimiter {
    bytes_per_second: u64,
    began: Option<Duration>,
    sent: u64,
}

impl RateLimiter {
    /// `None` if `bytes_per_second` is 0: there is no limit.
    pub fn of(bytes_per_second: u64) -> Option<Self> {
        (bytes_per_second > 0).then_some(Self { bytes_per_second, began: None, sent: 0 })
    }

    /// The number of bytes that may be sent now. Unused allowance accumulates for at most 0.1 s.
    pub fn allowance(&mut self, at: Duration) -> usize {
        let began = *self.began.get_or_insert(at);
        let due = (at.saturating_sub(began).as_secs_f64() * self.bytes_per_second as f64) as u64;
        let burst = (self.bytes_per_second / 10).max(2 * SEND_BYTES_MIN);
        self.sent = self.sent.max(due.saturating_sub(burst));
        let left = due.saturating_sub(self.sent);
        if left < SEND_BYTES_MIN { 0 } else { left as usize }
    }

    /// Counts bytes that were sent.
    pub fn note_sent(&mut self, bytes: usize) {
        self.sent += bytes as u64;
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::RateLimiter;

    #[test]
    fn a_link_sends_as_fast_as_it_may() {
        let mut rate_limiter = RateLimiter::of(1_000_000).expect("there is a limit");
        let mut sent = 0;
        for millis in 0..=10_000 {
            let bytes = rate_limiter.allowance(Duration::from_millis(millis)).min(50_000);
            rate_limiter.note_sent(bytes);
            sent += bytes;
        }
        assert!((9_900_000..=10_000_000).contains(&sent), "{sent}");
        let later = rate_limiter.allowance(Duration::from_secs(1000));
        assert!(later <= 100_000, "{later} bytes at once after a pause");
    }
}
