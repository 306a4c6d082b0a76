//! The access word of a record: the second of its last use, whether it was fetched, and its credit.

use crate::time::Seconds;

const ACCESS_SECONDS_MASK: u32 = (1 << 27) - 1;
pub(super) const ACCESS_FETCHED: u32 = 1 << 27;
pub(super) const ACCESS_CREDIT_SHIFT: u32 = 28;
/// Highest credit; the field has four bits.
pub(crate) const CREDIT_MAX: u32 = 15;
/// Credit of a new record.
pub(crate) const CREDIT_OF_A_STORE: u32 = 2;
/// Credit added by each access (docs/decisions/0005-eviction.md).
pub(crate) const CREDIT_OF_AN_ACCESS: u32 = 3;

const _: () = assert!(ACCESS_CREDIT_SHIFT == ACCESS_FETCHED.trailing_zeros() + 1);
const _: () = assert!(CREDIT_MAX == u32::MAX >> ACCESS_CREDIT_SHIFT);

/// The access word of a record stored at `now`.
#[inline]
pub(crate) fn stored_access(now: Seconds) -> u32 {
    access_word(now, false, CREDIT_OF_A_STORE)
}

/// Replaces the credit in an access word.
#[inline]
pub(crate) fn with_credit(access: u32, credit: u32) -> u32 {
    access & !(u32::MAX << ACCESS_CREDIT_SHIFT) | credit.min(CREDIT_MAX) << ACCESS_CREDIT_SHIFT
}

#[inline]
pub(super) fn access_word(now: Seconds, fetched: bool, credit: u32) -> u32 {
    (now.0 & ACCESS_SECONDS_MASK)
        | if fetched { ACCESS_FETCHED } else { 0 }
        | credit.min(CREDIT_MAX) << ACCESS_CREDIT_SHIFT
}

/// Seconds from the time in an access word to `now`.
#[inline]
pub(super) fn seconds_since(access: u32, now: Seconds) -> u32 {
    now.0.wrapping_sub(access) & ACCESS_SECONDS_MASK
}
