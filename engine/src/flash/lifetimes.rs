//! Estimates how much of a segment has expired, without reading it.

use crate::time::{Expiry, Now, Seconds};

/// Each group has times to live within a factor of four. The last one begins at 48 days.
const GROUPS: usize = 12;

/// The records of a segment that expire, grouped by the time that they had left when they were
/// written: for each group, its latest expiry by the steady clock, and its bytes.
#[derive(Clone, Copy, Default)]
pub(super) struct Lifetimes([(Seconds, u32); GROUPS]);

impl Lifetimes {
    pub(super) fn add(&mut self, expiry: Expiry, bytes: u32, now: Now) {
        let Some(left) = expiry.left(now) else { return };
        let (latest, total) = &mut self.0[(left.max(1).ilog2() as usize / 2).min(GROUPS - 1)];
        *latest = Seconds(now.seconds.0.saturating_add(left)).max(*latest);
        *total += bytes;
    }

    /// The bytes of the groups whose records have all expired.
    pub(super) fn expired_bytes(&self, now: Now) -> u64 {
        let expired = self.0.iter().filter(|(latest, _)| *latest <= now.seconds);
        expired.map(|(_, bytes)| u64::from(*bytes)).sum()
    }
}
