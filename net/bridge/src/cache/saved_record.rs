//! A value in a backup, and how it compares with the record that a cache has for its key.

use std::fmt;

use bytes::Bytes;

use crate::change::{Action, Change, unix_time};

/// What `-I` counts in addition to key, value and flags.
const ITEM_OVERHEAD_BYTES: usize = 59;
/// The clocks of servers tick in whole seconds, and differ from this machine's.
const CLOCK_TOLERANCE_SECONDS: u32 = 3;

/// A value in a backup.
pub(crate) struct SavedRecord<'r> {
    pub(crate) key: &'r [u8],
    pub(crate) value: &'r [u8],
    pub(crate) flags: u32,
    /// A Unix time, or 0 for never.
    pub(crate) expires: u32,
    /// The CAS unique, which is higher for a newer value of the key.
    pub(crate) unique: u64,
    /// The size of the record in a node.
    pub(crate) memory_bytes: u64,
}

/// The records of a backup, counted by their state in a cache.
#[derive(Default)]
pub(crate) struct Comparison {
    pub(super) equal: u64,
    /// The same value and flags with another expiry time.
    touched: u64,
    newer: u64,
    expired: u64,
    pub(crate) missing: u64,
    pub(crate) different: u64,
    /// The key of a missing or different record.
    pub(crate) example: Option<Bytes>,
}

impl SavedRecord<'_> {
    pub(crate) fn is_expired(&self, unix_seconds: u64) -> bool {
        self.expires != 0 && u64::from(self.expires) <= unix_seconds
    }

    /// The size that a server compares with its `-I`.
    pub(crate) fn item_bytes(&self) -> u64 {
        let flags = if self.flags == 0 { 0 } else { size_of::<u32>() };
        (ITEM_OVERHEAD_BYTES + self.key.len() + flags + self.value.len()) as u64
    }
}

impl Comparison {
    pub(crate) fn add(&mut self, other: Self) {
        self.equal += other.equal;
        self.touched += other.touched;
        self.newer += other.newer;
        self.expired += other.expired;
        self.missing += other.missing;
        self.different += other.different;
        self.example = self.example.take().or(other.example);
    }

    /// Counts a record and returns true if `copy` has its value and flags.
    pub(super) fn count_if_same(
        &mut self,
        record: &SavedRecord<'_>,
        copy: Option<Change>,
        expires_max: u32,
    ) -> bool {
        match copy.map(|copy| copy.action) {
            Some(Action::Set { value, flags, expires })
                if value == record.value && flags == record.flags =>
            {
                match expires.abs_diff(record.expires.min(expires_max)) {
                    ..=CLOCK_TOLERANCE_SECONDS => self.equal += 1,
                    _ => self.touched += 1,
                }
                true
            }
            _ => false,
        }
    }

    /// Counts a record that the cache lacks, or for whose key it has a record with `unique`.
    pub(super) fn count(&mut self, record: &SavedRecord<'_>, unique: Option<u64>) {
        let soon = unix_time().as_secs() + u64::from(CLOCK_TOLERANCE_SECONDS);
        match unique {
            Some(unique) if unique > record.unique => return self.newer += 1,
            _ if record.is_expired(soon) => return self.expired += 1,
            Some(_) => self.different += 1,
            None => self.missing += 1,
        }
        self.example.get_or_insert_with(|| Bytes::copy_from_slice(record.key));
    }
}

impl fmt::Display for Comparison {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { equal, touched, newer, expired, missing, different, .. } = self;
        write!(formatter, "{equal} equal, {touched} with another expiry, {newer} newer, ")?;
        write!(formatter, "{expired} expired, {missing} missing, {different} different")
    }
}
