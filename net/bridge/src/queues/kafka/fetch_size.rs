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
    last: FetchTotals,
    quiet_reports: u32,
}

/// What a client has received since it was created.
#[derive(Clone, Copy, Default)]
pub(super) struct FetchTotals {
    pub(super) responses: u64,
    pub(super) bytes: u64,
    pub(super) unpacked_bytes: u64,
}

impl Default for FetchSize {
    fn default() -> Self {
        Self::of(BYTES_MIN)
    }
}

impl FetchSize {
    fn of(bytes: u64) -> Self {
        let bytes = bytes.clamp(BYTES_MIN, BYTES_MAX);
        Self { bytes, last: FetchTotals::default(), quiet_reports: 0 }
    }

    /// `backlog` is the number of messages that the client has not fetched yet. Returns the size
    /// for a new client, if this one should be replaced.
    pub(super) fn update(&mut self, totals: FetchTotals, backlog: i64) -> Option<Self> {
        let last = std::mem::replace(&mut self.last, totals);
        let received = totals.bytes.saturating_sub(last.bytes);
        let unpacked = totals.unpacked_bytes.saturating_sub(last.unpacked_bytes);
        // A limit below the size of one batch makes no difference.
        let actual = received / totals.responses.saturating_sub(last.responses).max(1);
        let is_quiet = backlog < BACKLOG_MIN && received < 16 * BYTES_MIN;
        self.quiet_reports = if is_quiet { self.quiet_reports + 1 } else { 0 };
        let fitting = (UNPACKED_BYTES * received).checked_div(unpacked).map(Self::of);
        let is_due = |new: &Self| {
            let is_larger = new.bytes > self.bytes.max(actual) * 2;
            new.bytes * 2 < self.bytes || backlog >= BACKLOG_MIN && is_larger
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
            let totals = FetchTotals { responses: 5, bytes: report[0], unpacked_bytes: report[1] };
            size.update(totals, report[2] as i64).map(|it| it.bytes)
        };
        let (small, large) = (FetchSize::default(), FetchSize::of(BYTES_MAX));
        assert_eq!(after(small, [100_000, 90_000, 0]), None);
        assert_eq!(after(small, [100_000, 90_000, 5000]), Some(BYTES_MAX));
        assert_eq!(after(small, [100_000, 800_000_000, 5000]), None);
        assert_eq!(after(small, [150_000, 150_000_000, 5000]), None);
        assert_eq!(after(large, [100_000, 100_000_000, 0]), Some(2097));
        let mut idle = large;
        let reports = (1..).find(|_| idle.update(FetchTotals::default(), 0).is_some());
        assert_eq!(reports, Some(QUIET_REPORTS));
    }
}
