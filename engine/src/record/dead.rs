//! Marks records that no index bucket refers to any more. Log cursors check every record, and an
//! index lookup would cost a cache miss each time.

use super::{RecordKind, RecordView, TOKEN_LOCK};

/// Mark of a dead record. It replaces the mark of a full copy, which only live records need.
pub(crate) const DEAD_MARK: u8 = u8::MAX;

/// On a tombstone: the record was evicted, not deleted. On a value, the same bit is the win token.
pub(crate) const TOKEN_EVICTED: u8 = super::TOKEN_TAKEN;
/// On a tombstone: the record has expired. On a value, the same bit marks it as stale.
pub(crate) const TOKEN_EXPIRED: u8 = super::TOKEN_STALE;
/// On a tombstone, both bits: the record was corrupted, or a change of it could not be stored.
pub(crate) const TOKEN_DISCARDED: u8 = TOKEN_EVICTED | TOKEN_EXPIRED;
/// On a tombstone, neither bit: a client has deleted the key.
pub(crate) const TOKEN_DELETED: u8 = 0;
/// On a dead tombstone: other sites still need this delete. Only values return from flash.
pub(crate) const TOKEN_REPLACED: u8 = super::TOKEN_LOADED;

/// Whether a record says that a client has deleted a key that is no lock.
pub(crate) fn is_delete(kind: RecordKind, token: u8) -> bool {
    kind == RecordKind::Tombstone
        && tombstone_cause(token) == TOKEN_DELETED
        && token & TOKEN_LOCK == 0
}

/// Returns the cause in a tombstone's token: one of the four constants above.
pub(crate) fn tombstone_cause(token: u8) -> u8 {
    token & (TOKEN_EVICTED | TOKEN_EXPIRED)
}

/// The token of the tombstone that replaces an expired record. A tombstone keeps its cause.
pub(crate) fn token_after_expiry(kind: RecordKind, token: u8) -> u8 {
    if kind == RecordKind::Value { token & !TOKEN_EVICTED | TOKEN_EXPIRED } else { token }
}

impl RecordView<'_> {
    /// Marks a record that no bucket refers to any more. Must be called only by the owner.
    #[inline]
    pub(crate) fn set_dead(self) {
        #[cfg(test)]
        crate::catalog::crash_point();
        self.set_mark(DEAD_MARK);
    }

    /// See [`is_delete`].
    pub(crate) fn is_delete(self) -> bool {
        is_delete(self.kind(), self.token())
    }

    /// Whether the record has been removed from the index.
    #[inline]
    pub(crate) fn is_dead(self) -> bool {
        self.mark() == DEAD_MARK
    }
}
