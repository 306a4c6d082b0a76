//! The bits of a record's `token`. Those of locks and tombstones are in `lock.rs` and `dead.rs`.

pub(crate) const TOKEN_STALE: u8 = 1;
pub(crate) const TOKEN_TAKEN: u8 = 2;
/// The bits of the token that clients can see.
pub(crate) const TOKEN_OF_CLIENTS: u8 = TOKEN_STALE | TOKEN_TAKEN;
/// The record was installed with a version below a position that followers of the log already had.
/// This bit tells them that the record is new (`log.rs`).
pub(crate) const TOKEN_LATE: u8 = 4;
/// The expiry comes from a backup, and no client has changed it since.
pub(crate) const TOKEN_RESTORED: u8 = 16;
/// The record is dead, and no newer record of its key replaced it.
pub(crate) const TOKEN_LOST: u8 = 8;
/// The record has returned from flash, so the log may have a dead copy with the same version.
pub(crate) const TOKEN_LOADED: u8 = 64;
/// All followers had the record when it was moved here (`shard/confirmed.rs`).
pub(crate) const TOKEN_SENT: u8 = 128;
