//! Compares the records of one old server with their copies in the new cache, and corrects the
//! copies.
//!
//! A copy is marked by its CAS unique, which consists of a hash of the server's name and the key,
//! and a counter. Any write by a client replaces the mark. A migration therefore changes only its
//! own copies, and recognizes them after a restart. Marks are lower than the versions that nodes
//! issue.

use std::fmt;

use bytes::Bytes;
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use super::old_server::{Original, TOO_LARGE};
use crate::cache::{
    CacheConnection, INVALID_KEY, is_valid_key, push_command, push_number, push_store,
};
use crate::change::{Action, unix_time};
use crate::error::Result;

const HASH_BITS: u32 = 36;
const COUNTER_BITS: u32 = 20;
/// Servers count time in whole seconds, each with its own clock.
const EXPIRY_TOLERANCE_SECONDS: u32 = 3;

/// How a key in the new cache compares with the old server.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum KeyStatus {
    /// Neither has the key.
    Absent,
    Equal,
    Missing,
    Outdated,
    /// Only the copy exists.
    Deleted,
    /// The record differs, and was written by a client or copied from another server.
    Foreign,
    Skipped(&'static str),
}

impl KeyStatus {
    pub fn is_difference(self) -> bool {
        matches!(self, Self::Missing | Self::Outdated | Self::Deleted)
    }
}

/// The result of comparing one key on both sides.
pub(super) struct Comparison {
    pub key: Bytes,
    pub status: KeyStatus,
    original: Action,
    /// The CAS unique of the copy, if there is one.
    mark: Option<u64>,
}

/// Access to one old server's copies in the new cache.
pub(super) struct Copies {
    pub connection: CacheConnection,
    seed: u64,
    /// The size of all writes that were sent since the caller last reset this field.
    pub sent_bytes: u64,
}

impl Copies {
    pub fn new(connection: CacheConnection, server: &str) -> Self {
        Self { connection, seed: xxh3_64(server.as_bytes()), sent_bytes: 0 }
    }

    /// Returns the keys whose record in the new cache is a copy from this server.
    pub async fn filter_copied(&mut self, keys: Vec<Bytes>) -> Result<Vec<Bytes>> {
        let uniques = self.connection.cas_uniques(&keys).await?;
        let marked = |(key, unique): (Bytes, _)| self.mark(&key, unique).map(|_| key);
        Ok(keys.into_iter().zip(uniques).filter_map(marked).collect())
    }

    /// Compares each key's state in the new cache with the element of `originals` at the same
    /// index.
    pub async fn compare(
        &mut self,
        keys: &[Bytes],
        originals: Vec<Original>,
    ) -> Result<Vec<Comparison>> {
        let uniques = self.connection.cas_uniques(keys).await?;
        let present = keys.iter().zip(&uniques).filter(|(_, unique)| unique.is_some());
        let present: Vec<_> = present.map(|(key, _)| key.clone()).collect();
        let mut records = self.connection.fetch(&present).await?.into_iter();
        let compare = |((key, unique), original): ((&Bytes, Option<u64>), Original)| {
            let original = if is_valid_key(key) { original } else { Err(INVALID_KEY) };
            let (mark, record) = (self.mark(key, unique), unique.and_then(|_| records.next()?));
            let status = match (&original, record) {
                (Err(reason), _) => KeyStatus::Skipped(reason),
                (Ok(original), Some(record)) if is_same(original, &record.action) => {
                    KeyStatus::Equal
                }
                _ if unique != mark => KeyStatus::Foreign,
                (Ok(Action::Set { .. }), _) if mark.is_some() => KeyStatus::Outdated,
                (Ok(Action::Set { .. }), _) => KeyStatus::Missing,
                _ if mark.is_some() => KeyStatus::Deleted,
                _ => KeyStatus::Absent,
            };
            Comparison {
                key: key.clone(),
                status,
                original: original.unwrap_or(Action::Delete),
                mark,
            }
        };
        Ok(keys.iter().zip(uniques).zip(originals).map(compare).collect())
    }

    /// Writes or deletes the copies that differ, and deletes the copies of skipped keys. A key that
    /// a client has written since the comparison is left unchanged.
    pub async fn correct(&mut self, comparisons: &mut [Comparison]) -> Result<()> {
        let mut pending: Vec<_> = comparisons.iter_mut().filter(|key| key.needs_write()).collect();
        while !pending.is_empty() {
            let mut requests = Vec::new();
            pending.iter().for_each(|comparison| self.encode(comparison, &mut requests));
            self.sent_bytes += requests.len() as u64;
            self.connection.send(&requests).await?;
            for key in std::mem::take(&mut pending) {
                match &self.connection.line().await?[..] {
                    b"HD" | b"NF" => {}
                    b"NS" | b"EX" => key.status = KeyStatus::Foreign,
                    b"SERVER_ERROR object too large for cache"
                        if key.original != Action::Delete =>
                    {
                        (key.status, key.original) =
                            (KeyStatus::Skipped(TOO_LARGE), Action::Delete);
                        pending.extend(Some(key).filter(|key| key.needs_write()));
                    }
                    line => return Err(self.connection.unexpected(line)),
                }
            }
        }
        Ok(())
    }

    fn encode(&self, comparison: &Comparison, out: &mut Vec<u8>) {
        let Comparison { key, original, mark, .. } = comparison;
        let condition = |out: &mut Vec<u8>| match mark {
            Some(mark) => push_number(out, b" C", *mark),
            None => out.extend_from_slice(b" ME"),
        };
        if let Action::Set { value, flags, expires } = original {
            // Clients that use `cas` must see a new unique for each value.
            let counter = mark.map_or_else(|| unix_time().as_micros() as u64, |mark| mark + 1);
            push_store(out, key, value.len(), *flags, *expires);
            push_number(
                out,
                b" E",
                (self.hash(key) << COUNTER_BITS) + counter % (1 << COUNTER_BITS),
            );
            condition(out);
            out.extend_from_slice(b"\r\n");
            out.extend_from_slice(value);
        } else {
            push_command(out, b"md ", key, None);
            condition(out);
        }
        out.extend_from_slice(b"\r\n");
    }

    fn mark(&self, key: &[u8], unique: Option<u64>) -> Option<u64> {
        unique.filter(|unique| unique >> COUNTER_BITS == self.hash(key))
    }

    fn hash(&self, key: &[u8]) -> u64 {
        (xxh3_64_with_seed(key, self.seed) >> (u64::BITS - HASH_BITS)).max(1)
    }
}

impl Comparison {
    fn needs_write(&self) -> bool {
        self.status.is_difference()
            || matches!(self.status, KeyStatus::Skipped(_)) && self.mark.is_some()
    }
}

fn is_same(one: &Action, other: &Action) -> bool {
    let (Action::Set { value, flags, expires }, Action::Set { expires: other_expires, .. }) =
        (one, other)
    else {
        return false;
    };
    expires.abs_diff(*other_expires) <= EXPIRY_TOLERANCE_SECONDS
        && *other == Action::Set { value: value.clone(), flags: *flags, expires: *other_expires }
}

/// The number of keys with each [`KeyStatus`].
#[derive(Default)]
pub(super) struct KeyTotals {
    equal: u64,
    missing: u64,
    outdated: u64,
    pub deleted: u64,
    foreign: u64,
    skipped: u64,
}

impl KeyTotals {
    pub fn count(&mut self, status: KeyStatus) {
        match status {
            KeyStatus::Absent => {}
            KeyStatus::Equal => self.equal += 1,
            KeyStatus::Missing => self.missing += 1,
            KeyStatus::Outdated => self.outdated += 1,
            KeyStatus::Deleted => self.deleted += 1,
            KeyStatus::Foreign => self.foreign += 1,
            KeyStatus::Skipped(_) => self.skipped += 1,
        }
    }

    pub fn differences(&self) -> u64 {
        self.missing + self.outdated + self.deleted
    }
}

impl fmt::Display for KeyTotals {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { equal, missing, outdated, deleted, foreign, skipped } = self;
        write!(
            formatter,
            "{equal} equal, {missing} missing, {outdated} outdated, {deleted} deleted"
        )?;
        write!(formatter, ", {foreign} written by others, {skipped} skipped")
    }
}
