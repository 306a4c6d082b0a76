//! The record of a lock, and the engine's rules for it. Records count whole seconds.

use ringcache_cluster::Time;

/// A lock, or the tombstone of one.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LockRecord {
    pub version: u64,
    pub token: u64,
    /// The second of its node's clock at which it ends. On a link or in a file: the seconds left.
    pub end: u64,
}

impl LockRecord {
    /// The end of a lock that is granted or renewed now.
    pub fn end_after(ttl: u32, now: Time) -> u64 {
        now.as_secs() + u64::from(ttl) + 1
    }

    pub fn is_live(&self, now: Time) -> bool {
        now.as_secs() < self.end
    }

    /// The form in which it leaves its process.
    pub fn sent(self, now: Time) -> Self {
        Self { end: self.end.saturating_sub(now.as_secs()), ..self }
    }

    /// The form in which another process stores it.
    pub fn received(self, now: Time) -> Self {
        Self { end: if self.end == 0 { 0 } else { now.as_secs() + self.end + 1 }, ..self }
    }
}
