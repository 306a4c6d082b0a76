//! The content of a serialized record, for programs that read records without installing them.

use crate::record::received::{RecordError, parse};
use crate::record::{
    ExpiryChange, RecordHead, RecordKind, TOKEN_DISCARDED, TOKEN_EVICTED, TOKEN_EXPIRED,
    TOKEN_STALE, TOKEN_TAKEN, tombstone_cause,
};
use crate::time::Now;
use crate::version::Version;

/// The change that a record makes to its key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RecordContent<'a> {
    /// The key has a value.
    Value {
        /// The client flags.
        flags: u32,
        /// The value.
        value: &'a [u8],
    },
    /// A client has deleted the key.
    Deleted,
    /// The value has expired, is marked as stale, or is the empty placeholder of `mg N`.
    Expired,
    /// The value was evicted. Only nodes with peers log this.
    Evicted,
    /// The value was removed because it was corrupted, because a new one could not be stored, or
    /// because a change found it evicted.
    Discarded,
    /// The expiry has changed.
    Touched,
    /// All keys up to this version were flushed. Zero announces a delayed flush.
    Flushed(Version),
}

impl<'a> RecordContent<'a> {
    /// Reads the record at the start of `bytes`. Cost: one pass over it, for the checksum.
    ///
    /// Errors: those of [`RecordHead::verify`], and a flush without a version.
    pub fn read(bytes: &'a [u8]) -> Result<(RecordHead<'a>, Self), RecordError> {
        let received = parse(bytes)?;
        let (draft, value) = (&received.draft, received.draft.value[0]);
        let has = |token| draft.token & token != 0;
        let content = match draft.kind {
            RecordKind::Value if has(TOKEN_STALE) => Self::Expired,
            RecordKind::Value if has(TOKEN_TAKEN) && value.is_empty() => Self::Expired,
            RecordKind::Value => Self::Value { flags: draft.flags, value },
            RecordKind::Tombstone => match tombstone_cause(draft.token) {
                TOKEN_EVICTED => Self::Evicted,
                TOKEN_EXPIRED => Self::Expired,
                TOKEN_DISCARDED => Self::Discarded,
                _ => Self::Deleted,
            },
            RecordKind::Touch => Self::Touched,
            RecordKind::Flush => {
                let version = value.try_into().map_err(|_| RecordError::Kind(draft.kind as u8))?;
                Self::Flushed(Version(u64::from_le_bytes(version)))
            }
        };
        Ok((RecordHead::of(&received, bytes), content))
    }

    /// If `bytes` start with a touch that makes a value expire earlier, returns the version of that
    /// value. `now` are the clocks of the node that has logged the touch.
    pub fn shortened_version(bytes: &[u8], now: Now) -> Option<Version> {
        let draft = parse(bytes).ok()?.draft;
        let change =
            ExpiryChange::of(draft.value[0]).filter(|_| draft.kind == RecordKind::Touch)?;
        let [before, after] = [change.before, change.expiry].map(|expiry| expiry.left(now));
        let version = if change.is_for_any() { draft.version } else { change.version };
        after.is_some_and(|after| before.is_none_or(|it| after < it)).then_some(version)
    }
}
