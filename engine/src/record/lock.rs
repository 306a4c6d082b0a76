//! The mark of a lock, and its expiry in a log and in a memory file.

use super::access::{ExportClocks, exported, seconds_since, stored_access};
use super::{Draft, EXPIRY_AT, RecordKind, RecordView, TOKEN_OF_CLIENTS};
use crate::lock::lock_expiry;
use crate::time::{Now, Seconds};
use crate::version::Version;

/// The record is a lock, or the tombstone of one. Releases without locks ignore this bit.
pub(crate) const TOKEN_LOCK: u8 = 32;
/// The bits of the token that belong to a record on all nodes.
pub(crate) const TOKEN_ON_WIRE: u8 = TOKEN_OF_CLIENTS | TOKEN_LOCK;

/// Whether a flush up to `flushed` hides a record. `token` is read only if it matters.
#[inline]
pub(crate) fn is_flushed(version: Version, token: impl FnOnce() -> u8, flushed: Version) -> bool {
    version <= flushed && token() & TOKEN_LOCK == 0
}

impl RecordView<'_> {
    /// Whether the record is a lock, or the tombstone of one.
    #[inline]
    pub(crate) fn is_lock(self) -> bool {
        self.token() & TOKEN_LOCK != 0
    }

    /// Whether the record is a lock that eviction must keep.
    #[inline]
    pub(crate) fn is_held_lock(self) -> bool {
        self.is_lock() && self.kind() == RecordKind::Value
    }

    /// Whether a flush up to `flushed` hides the record.
    #[inline]
    pub(crate) fn is_flushed(self, flushed: Version) -> bool {
        is_flushed(self.version(), || self.token(), flushed)
    }

    /// Appends a lock that has not ended, with its seconds left in place of its expiry.
    pub(crate) fn copy_lock_to(self, now: Now, out: &mut Vec<u8>) {
        let (at, left) = (out.len() + EXPIRY_AT as usize, self.expiry().left(now).unwrap_or(0));
        self.copy_to(ExportClocks { now: now.seconds, tick: None }, out);
        out[at..at + 4].copy_from_slice(&left.to_le_bytes());
    }
}

/// Lets a lock from a memory file last as long as it had left at its last access. The time since
/// then is unknown if the machine has restarted and its clock was set.
pub(crate) fn continue_lock(saved: &mut Draft<'_>, now: Now) {
    if saved.token & TOKEN_LOCK != 0 && saved.kind == RecordKind::Value {
        let left = seconds_since(saved.access, Seconds(saved.expiry.to_bits()));
        saved.expiry = lock_expiry(left, now);
        saved.access = exported(stored_access(now.seconds), now.seconds);
    }
}
