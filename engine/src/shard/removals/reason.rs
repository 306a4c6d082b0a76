//! The reasons for which a record can be removed.

use crate::record::{RecordKind, TOKEN_DISCARDED, TOKEN_EVICTED, TOKEN_EXPIRED, tombstone_cause};
use crate::shared::Shared;

/// Why a record no longer exists, in four classes. [`RemovalReason`] has the details.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RemovalCause {
    /// A client deleted it, a set of its key failed, or another node no longer has it.
    Deleted,
    /// Its time to live ended.
    Expired,
    /// The node could not keep it.
    Evicted,
    /// A `flush_all` removed it.
    Flushed,
}

/// The exact reason why a record no longer exists: the result of
/// [`Shard::removal_reason`](crate::Shard::removal_reason).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum RemovalReason {
    /// A client deleted it.
    Deleted,
    /// A set of its key failed, a change found it missing, or the node discarded it because it was
    /// corrupted.
    Discarded,
    /// The source of a full copy did not have it.
    NotInCopy,
    /// Its slot was cleared, as after a move to another node.
    SlotCleared,
    /// Its time to live ended.
    Expired,
    /// A `flush_all` removed it.
    Flushed,
    /// The memory limit was reached.
    MemoryLimit,
    /// Memory was short below the limit: the memory file's file system or the address space was
    /// full.
    NoSpace,
    /// It was evicted on this node or on another one, and left a tombstone.
    EvictedSomewhere,
    /// It arrived from another node or from a backup, and no memory could be freed for it.
    NoRoom,
    /// Too many keys had the same hash.
    EqualHashes,
    /// Its bytes were corrupted in memory.
    Corrupted,
    /// The flash files were full, or their index had reached half of the memory.
    FlashFull,
    /// It could not be written to flash or read from there.
    FlashFailed,
}

impl RemovalReason {
    /// All reasons, in the order of their numbers.
    pub(super) const ALL: [Self; 14] = [
        Self::Deleted,
        Self::Discarded,
        Self::NotInCopy,
        Self::SlotCleared,
        Self::Expired,
        Self::Flushed,
        Self::MemoryLimit,
        Self::NoSpace,
        Self::EvictedSomewhere,
        Self::NoRoom,
        Self::EqualHashes,
        Self::Corrupted,
        Self::FlashFull,
        Self::FlashFailed,
    ];

    /// The class of this reason.
    pub fn cause(self) -> RemovalCause {
        match self {
            Self::Deleted | Self::Discarded | Self::NotInCopy | Self::SlotCleared => {
                RemovalCause::Deleted
            }
            Self::Expired => RemovalCause::Expired,
            Self::Flushed => RemovalCause::Flushed,
            Self::MemoryLimit
            | Self::NoSpace
            | Self::EvictedSomewhere
            | Self::NoRoom
            | Self::EqualHashes
            | Self::Corrupted
            | Self::FlashFull
            | Self::FlashFailed => RemovalCause::Evicted,
        }
    }

    /// The reason for an eviction at this moment.
    #[inline]
    pub(crate) fn of_eviction(shared: &Shared) -> Self {
        if shared.pool.is_restricted() { Self::NoSpace } else { Self::MemoryLimit }
    }

    /// The reason that a record of this kind states; `None` unless it is a tombstone.
    pub(crate) fn of_tombstone(kind: RecordKind, token: u8) -> Option<Self> {
        (kind == RecordKind::Tombstone).then(|| Self::of_token(token))
    }

    /// The reason in the token of a tombstone.
    pub(crate) fn of_token(token: u8) -> Self {
        match tombstone_cause(token) {
            TOKEN_EVICTED => Self::EvictedSomewhere,
            TOKEN_EXPIRED => Self::Expired,
            TOKEN_DISCARDED => Self::Discarded,
            _ => Self::Deleted,
        }
    }
}
