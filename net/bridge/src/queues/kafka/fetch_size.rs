//! Chooses how much a consumer fetches at once. No I/O.
//!
//! The client unpacks a whole fetch in one step, and zstd expands a run of equal bytes 8,000 times.
//! So fetches start at the client's minimum, and grow only for a backlog that expands little. A
//! broker returns its first batch of messages even if that is larger than the limit.

const BYTES_MIN: u64 = 1000;
const BYTES_MAX: u64 = 512 << 10;
/// The size to which a fetch should expand at most.
const UNPACKED_BYTES: u64 = 2 << 20;
/// Fewer unread messages are no reason for larger fetches.
const BACKLOG_MIN: i64 = 256;
/// The number of reports without a backlog and with little traffic, after which fetches shrink.
const QUIET_REPORTS: u32 = 50;

#[derive(Clone, Copy)]
pub(super) struct FetchSize {
    pub(super) bytes: u64,
    /// The totals of the last report.
    received: u64,
    unpacked: u64,
    quiet_reports: u32,
}

impl Default for FetchSize {
    fn default() -> Self {
        Self::of(BYTES_MIN)
    }
}

impl FetchSize {
    fn of(bytes: u64) -> Self {
        Self {
            bytes: bytes.clamp(BYTES_MIN, BYTES_MAX),
            received: 0,
            unpacked: 0,
            quiet_reports: 0,
        }
    }

    /// Takes a client's totals of bytes, and the number of messages that it has not fetched yet.
    /// Returns the size for a new client, if this one should be replaced.
    pub(super) fn update(&mut self, received: u64, unpacked: u64, backlog: i64) -> Option<Self> {
        let received = received.saturating_sub(std::mem::replace(&mut self.received, received));
        let unpacked = unpacked.saturating_sub(std::mem::replace(&mut self.unpacked, unpacked));
        let is_quiet = backlog < BACKLOG_MIN && received < 16 * BYTES_MIN;
        self.quiet_reports = if is_quiet { self.quiet_reports + 1 } else { 0 };
        let fitting = (UNPACKED_BYTES * received).checked_div(unpacked).map(Self::of);
        let is_due = |new: &Self| {
            new.bytes * 2 < self.bytes || backlog >= BACKLOG_MIN && new.bytes > self.bytes * 2
        };
        let rests = self.quiet_reports >= QUIET_REPORTS && self.bytes > BYTES_MIN;
        rests.then(Self::default).or(fitting.filter(is_due))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fetches_grow_only_for_a_backlog_that_expands_little() {
        let after = |mut size: FetchSize, report: [u64; 3]| {
            size.update(report[0], report[1], report[2] as i64).map(|it| it.bytes)
        };
        let (small, large) = (FetchSize::default(), FetchSize::of(BYTES_MAX));
        assert_eq!(after(small, [100_000, 90_000, 0]), None);
        assert_eq!(after(small, [100_000, 90_000, 5000]), Some(BYTES_MAX));
        assert_eq!(after(small, [100_000, 800_000_000, 5000]), None);
        assert_eq!(after(large, [100_000, 100_000_000, 0]), Some(2097));
        let mut idle = large;
        let reports = (1..).find(|_| idle.update(0, 0, 0).is_some());
        assert_eq!(reports, Some(QUIET_REPORTS));
    }
}
