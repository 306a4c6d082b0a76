//! Write operations and their results, independent of the protocol.
//!
//! A [`Write`] borrows its key and value: from a receive buffer if the shard is local, or from a
//! mesh batch if another worker owns it. An [`Outcome`] is plain data, so it is sent back without
//! an allocation.

use xxhash_rust::xxh3::xxh3_64;

use crate::hash::KeyHash;
use crate::incoming::IncomingRecord;
use crate::record::Draft;
use crate::time::Expiry;
use crate::version::Version;

/// One write to one key.
#[derive(Clone, Copy, Debug)]
pub struct Write<'a> {
    /// `KeyHash::of(key)`.
    pub hash: KeyHash,
    /// 1 to 250 bytes; empty only for [`Op::Flush`].
    pub key: &'a [u8],
    /// The operation.
    pub op: Op<'a>,
}

impl Write<'_> {
    /// Bytes of key and value.
    #[inline]
    pub fn bytes(&self) -> usize {
        self.key.len() + self.value_bytes()
    }

    /// The record into which the value was received, if the value is large.
    pub fn incoming(&self) -> Option<&IncomingRecord> {
        match &self.op {
            Op::Store(store) => store.incoming,
            _ => None,
        }
    }

    /// Length of the value in bytes.
    #[inline]
    pub fn value_bytes(&self) -> usize {
        match &self.op {
            Op::Store(store) => store.value.len(),
            _ => 0,
        }
    }
}

/// The operation of a write.
#[derive(Clone, Copy, Debug)]
pub enum Op<'a> {
    /// set, add, replace, append, prepend, cas and `ms`.
    Store(Store<'a>),
    /// delete and `md`.
    Delete(Delete),
    /// incr, decr and `ma`.
    Arithmetic(Arithmetic),
    /// touch, gat and `mg` with `T`: changes the expiry of the record in place.
    Touch {
        /// The new expiry.
        expiry: Expiry,
        /// Mark the record as fetched, as touch does. Commands that return the record mark it
        /// later.
        fetches: bool,
    },
    /// `mg` with `N` on a miss: creates an empty record. Its creator holds the win token.
    Vivify {
        /// Expiry of the created record.
        expiry: Expiry,
        /// CAS to set instead of the version (`E`).
        explicit_cas: Option<u64>,
    },
    /// flush_all: deletes everything that the node has stored up to now, or up to a later second.
    /// Any shard can execute it.
    Flush {
        /// `None`: immediately. `Some`: at this time, which is interpreted as in [`Expiry::at`].
        /// Replaces a pending flush.
        at: Option<crate::time::Seconds>,
    },
}

/// How a store treats an existing record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StoreMode {
    /// Store unconditionally.
    Set,
    /// Store only if there is no record. `compare` is ignored.
    Add,
    /// Store only if there is a record.
    Replace,
    /// Append to the existing value; its flags and expiry stay.
    Append,
    /// Prepend to the existing value; its flags and expiry stay.
    Prepend,
}

/// Parameters of a store.
#[derive(Clone, Copy, Debug)]
pub struct Store<'a> {
    /// The new value, or the part to append or prepend.
    pub value: &'a [u8],
    /// The record into which the value was received. `set`, `add` and `replace` use its memory
    /// instead of copying the value.
    pub incoming: Option<&'a IncomingRecord>,
    /// The client flags.
    pub flags: u32,
    /// Expiry of the new record.
    pub expiry: Expiry,
    /// How to treat an existing record.
    pub mode: StoreMode,
    /// `cas` and meta `C`: store only if the record has this CAS. Without a record:
    /// [`Status::NotFound`].
    pub compare: Option<u64>,
    /// Meta `E`: the CAS to set instead of the version.
    pub explicit_cas: Option<u64>,
    /// Meta `I`: with `compare`, also accept a CAS below the record's, and mark the result as
    /// stale.
    pub invalidate: bool,
    /// Meta `N` with append or prepend: create a missing record with this expiry.
    pub vivify: Option<Expiry>,
}

impl<'a> Store<'a> {
    /// An unconditional set.
    pub fn set(value: &'a [u8], flags: u32, expiry: Expiry) -> Self {
        Self {
            value,
            incoming: None,
            flags,
            expiry,
            mode: StoreMode::Set,
            compare: None,
            explicit_cas: None,
            invalidate: false,
            vivify: None,
        }
    }
}

/// Parameters of a delete.
#[derive(Clone, Copy, Debug, Default)]
pub struct Delete {
    /// Delete only if the record has this CAS.
    pub compare: Option<u64>,
    /// CAS to set if the record is kept (`I` or `x`). A discard keeps no record, and
    /// [`Delete::discard_up_to`] stores its version here.
    pub explicit_cas: Option<u64>,
    /// Meta `I`: keep the record, but mark it as stale and free its win token.
    pub invalidate: bool,
    /// Meta `T`: the new expiry, with `invalidate` or `clear`.
    pub expiry: Option<Expiry>,
    /// Meta `x`: replace the value with an empty one instead of deleting the record, and set
    /// `flags`.
    pub clear: bool,
    /// Meta `F`: the new client flags, with `clear`.
    pub flags: u32,
    /// Set if the cause is a refused store or a corrupted record. The log then
    /// shows [`RecordContent::Discarded`](crate::RecordContent::Discarded) instead of a delete.
    pub is_discard: bool,
}

impl Delete {
    /// Discards the record unless its version is above `newest`, which gives [`Status::Exists`].
    /// A record on flash is discarded in any case, because its version is not in memory.
    pub fn discard_up_to(newest: Version) -> Self {
        Self { compare: Some(0), explicit_cas: Some(newest.0), is_discard: true, ..Self::default() }
    }

    /// Whether a record with this version and CAS fails the comparison.
    pub(crate) fn spares(&self, version: Version, cas: u64) -> bool {
        match (self.compare, self.explicit_cas) {
            (Some(0), Some(newest)) if self.is_discard => version.0 > newest,
            (Some(requested), _) => !matches_cas(requested, cas),
            (None, _) => false,
        }
    }
}

/// Parameters of arithmetic on a decimal value.
#[derive(Clone, Copy, Debug)]
pub struct Arithmetic {
    /// The amount to add or subtract.
    pub delta: u64,
    /// Subtract instead of adding. Additions wrap at 2^64; subtractions stop at zero.
    pub decrement: bool,
    /// Apply only if the record has this CAS.
    pub compare: Option<u64>,
    /// CAS to set instead of the version.
    pub explicit_cas: Option<u64>,
    /// If there is no record, create one with this expiry and this value. The delta is not applied.
    pub create: Option<(Expiry, u64)>,
    /// New expiry, set on success.
    pub expiry: Option<Expiry>,
}

/// The result of a write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Status {
    /// A store or vivify took effect, or arithmetic changed an existing record.
    Stored,
    /// Vivify or arithmetic created the record.
    Created,
    /// The condition of the [`StoreMode`] was not met.
    NotStored,
    /// The CAS did not match, or vivify found an existing record.
    Exists,
    /// There is no record.
    NotFound,
    /// The record was deleted, invalidated or cleared.
    Deleted,
    /// The expiry was changed.
    Touched,
    /// The item is larger than the limit. An existing record of the key was deleted.
    TooLarge,
    /// No memory could be freed in the whole node. A `set` has deleted the existing record of its
    /// key.
    NoMemory,
    /// Nothing was done, because memory is temporarily short. Retry the write in the next turn.
    TryAgain,
    /// The existing value is not a decimal number.
    NonNumeric,
    /// The flush was accepted.
    Flushed,
    /// The node refused the write or could not replicate it in time. Shards never return this.
    Refused(WriteRefusal),
}

impl Status {
    /// Whether the write changed anything.
    pub fn is_change(self) -> bool {
        matches!(
            self,
            Status::Stored | Status::Created | Status::Deleted | Status::Touched | Status::Flushed
        )
    }
}

/// A CAS unique of 31 bits, for clients that can keep no longer ones. Writes accept it in place of
/// `cas`. Two uniques have the same small one with a probability of 2^-31.
pub fn small_cas(cas: u64) -> u64 {
    if cas < 1 << 31 { cas } else { (xxh3_64(&cas.to_le_bytes()) >> 33).max(1) }
}

/// Whether a write that compares with `requested` may change a record with this unique.
pub(crate) fn matches_cas(requested: u64, cas: u64) -> bool {
    requested == cas || requested == small_cas(cas)
}

/// Why a node refused or could not confirm a write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WriteRefusal {
    /// The node is a replica; only its primary accepts writes. Nothing was done.
    Replica,
    /// Fewer replicas are connected than a write requires. Nothing was done.
    TooFewReplicas,
    /// Too few replicas are sufficiently up to date. Nothing was done.
    ReplicasLag,
    /// The write was applied on this node, but too few replicas acknowledged it in time.
    InDoubt,
}

/// The result of a write, with details of the record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Outcome {
    /// The status of the write.
    pub status: Status,
    /// CAS unique of the record after the write; 0 if nothing was stored.
    pub cas: u64,
    /// The result of arithmetic.
    pub number: u64,
    /// Length of the value after the write; after a delete, of the deleted value.
    pub value_bytes: u32,
    /// Client flags of the record after the write.
    pub flags: u32,
    /// Expiry of the record after the write.
    pub expiry: Expiry,
    /// Expiry before a touch or arithmetic (for meta `t` before `T`).
    pub expiry_before: Expiry,
}

impl Outcome {
    pub(crate) const STALLED: Self = Self { number: 1, ..Self::bare(Status::TryAgain) };

    /// The outcome of the write that has stored this record.
    #[inline(always)]
    pub(crate) fn stored(draft: &Draft<'_>, cas_mask: u64) -> Self {
        Self {
            status: Status::Stored,
            cas: draft.explicit_cas.unwrap_or(draft.version.0 & cas_mask),
            number: 0,
            value_bytes: draft.shape().value_len as u32,
            flags: draft.flags,
            expiry: draft.expiry,
            expiry_before: draft.expiry,
        }
    }

    /// Whether this is a [`Status::TryAgain`] that may recur for long, because the write needs a
    /// record on flash and the disk has stalled.
    pub fn is_stalled(&self) -> bool {
        *self == Self::STALLED
    }

    /// An outcome with a status and no details.
    pub const fn bare(status: Status) -> Self {
        Self {
            status,
            cas: 0,
            number: 0,
            value_bytes: 0,
            flags: 0,
            expiry: Expiry::NEVER,
            expiry_before: Expiry::NEVER,
        }
    }
}
