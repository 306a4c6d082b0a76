//! Compares the records of one old server with their copies in the new cache, and corrects the
//! copies.
//!
//! A copy is marked by its CAS unique. Any write by a client replaces the mark, except for a touch,
//! which shows in the expiry. A migration therefore changes only its own copies, and recognizes
//! them after a restart. Marks are lower than the versions that nodes issue.
//!
//! ```text
//! hash of the server's name and the key (32 bits), expiry (14), counter (10)
//! ```
//!
//! The marks of earlier releases have another hash of 36 bits, and a counter.

use bytes::Bytes;
use ringcache_protocol::client::{MetaCode, MetaReply};
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use super::leftovers::LeftoverReason;
use super::old_server::Original;
use crate::cache::{CacheConnection, push_command, push_number, push_store};
use crate::change::{Action, unix_time};
use crate::error::Result;

const MARK_BITS: u32 = 56;
const HASH_BITS: u32 = 32;
const EARLIER_HASH_BITS: u32 = 36;
const COUNTER_BITS: u32 = 10;
/// A mark has the remainder of its expiry by this number, or the number itself for none.
const EXPIRIES: u64 = (1 << (MARK_BITS - HASH_BITS - COUNTER_BITS)) - 1;
/// Almost all marks are in this range. A memcached counts its CAS uniques from 1 and stays below.
const MARKS: std::ops::Range<u64> = 1 << 40..1 << MARK_BITS;
/// Servers count time in whole seconds, each with its own clock.
pub(super) const EXPIRY_TOLERANCE_SECONDS: u32 = 3;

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
    /// The record differs, and was written by a client.
    Foreign,
    Skipped(LeftoverReason),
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

    /// Returns the keys whose record in the new cache is a copy from this server, and the others.
    pub async fn partition(&mut self, keys: &[Bytes]) -> Result<(Vec<Bytes>, Vec<Bytes>)> {
        let mut uniques = self.connection.cas_uniques(keys).await?.into_iter();
        Ok(keys.iter().cloned().partition(|key| self.mark(key, uniques.next().flatten()).is_some()))
    }

    /// Compares each key's state in the new cache with the element of `originals` at the same
    /// index. Reads only values that are as large as their originals.
    pub async fn compare(
        &mut self,
        keys: &[Bytes],
        originals: Vec<Original>,
    ) -> Result<Vec<Comparison>> {
        let records = self.connection.uniques_and_sizes(keys).await?;
        let may_be_same = |at: &usize| match (&originals[*at], records[*at]) {
            (Ok(Action::Set { value, .. }), Some((_, size))) => value.len() == size,
            _ => false,
        };
        let candidates: Vec<_> = (0..keys.len()).filter(may_be_same).collect();
        let wanted: Vec<_> = candidates.iter().map(|at| keys[*at].clone()).collect();
        let (mut is_equal, mut has_value) = (vec![false; keys.len()], vec![false; keys.len()]);
        for (at, record) in candidates.into_iter().zip(self.connection.fetch(&wanted).await?) {
            if let (Ok(original), Some(record)) = (&originals[at], record) {
                let distance = expiry_distance(original, &record.action);
                is_equal[at] = distance.is_some_and(|it| it <= EXPIRY_TOLERANCE_SECONDS);
                has_value[at] = distance.is_some();
            }
        }
        let unique = |at: usize| records[at].map(|(unique, _)| unique);
        let mut marks = Vec::from_iter((0..keys.len()).map(|at| self.mark(&keys[at], unique(at))));
        // A new value on the old server still replaces a touched copy.
        let is_at_risk =
            |at: &usize| !is_equal[*at] && (has_value[*at] || originals[*at] == Ok(Action::Delete));
        let at_risk = (0..keys.len()).filter(is_at_risk).filter_map(|at| Some((at, marks[at]?)));
        for at in self.find_touched(keys, at_risk.collect()).await? {
            marks[at] = None;
        }
        let compare = |(at, original): (usize, Original)| {
            let (key, unique, mark) = (keys[at].clone(), unique(at), marks[at]);
            let status = match (&original, unique) {
                (Err(reason), _) => KeyStatus::Skipped(*reason),
                (Ok(Action::Set { .. }), _) if self.connection.locks.cover(&key) => {
                    KeyStatus::Skipped(LeftoverReason::Locks)
                }
                _ if is_equal[at] => KeyStatus::Equal,
                (Ok(Action::Set { .. }), None) => KeyStatus::Missing,
                (Ok(Action::Set { .. }), _) if mark.is_some() => KeyStatus::Outdated,
                (Ok(Action::Set { .. }), Some(unique))
                    if MARKS.contains(&unique) && !has_value[at] =>
                {
                    KeyStatus::Skipped(LeftoverReason::Duplicates)
                }
                (_, None) => KeyStatus::Absent,
                _ if mark.is_some() => KeyStatus::Deleted,
                _ => KeyStatus::Foreign,
            };
            Comparison { key, status, original: original.unwrap_or(Action::Delete), mark }
        };
        Ok(originals.into_iter().enumerate().map(compare).collect())
    }

    /// Returns the indexes of those `copies`, given with their marks, whose expiry has changed.
    async fn find_touched(
        &mut self,
        keys: &[Bytes],
        mut copies: Vec<(usize, u64)>,
    ) -> Result<Vec<usize>> {
        copies.retain(|(at, mark)| mark >> (MARK_BITS - HASH_BITS) == self.hash(&keys[*at]));
        let wanted: Vec<_> = copies.iter().map(|(at, _)| keys[*at].clone()).collect();
        let is_touched = |mark: u64, expires: u32| {
            let (marked, found) = (mark >> COUNTER_BITS & EXPIRIES, expiry_bits(expires));
            let distance = marked.abs_diff(found);
            (marked == EXPIRIES) != (expires == 0)
                || distance.min(EXPIRIES - distance) > EXPIRY_TOLERANCE_SECONDS.into()
        };
        let found = copies.into_iter().zip(self.connection.expiries(&wanted).await?);
        let touched =
            found.filter(|((_, mark), expires)| expires.is_some_and(|it| is_touched(*mark, it)));
        Ok(touched.map(|((at, _), _)| at).collect())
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
                let line = &self.connection.line().await?;
                match MetaReply::parse(line).code {
                    MetaCode::Done | MetaCode::NotFound => {}
                    MetaCode::NotStored | MetaCode::Exists => key.status = KeyStatus::Foreign,
                    _ => {
                        let reason = refusal(line).filter(|_| key.original != Action::Delete);
                        let reason = reason.ok_or_else(|| self.connection.unexpected(line))?;
                        (key.status, key.original) = (KeyStatus::Skipped(reason), Action::Delete);
                        pending.extend(Some(key).filter(|key| key.needs_write()));
                    }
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
            let high =
                self.hash(key) << (MARK_BITS - HASH_BITS) | expiry_bits(*expires) << COUNTER_BITS;
            push_number(out, b" E", high + counter % (1 << COUNTER_BITS));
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
        let earlier =
            || (xxh3_64_with_seed(key, self.seed) >> (u64::BITS - EARLIER_HASH_BITS)).max(1);
        unique.filter(|unique| {
            unique >> (MARK_BITS - HASH_BITS) == self.hash(key)
                || unique >> (MARK_BITS - EARLIER_HASH_BITS) == earlier()
        })
    }

    fn hash(&self, key: &[u8]) -> u64 {
        (xxh3_64_with_seed(key, !self.seed) >> (u64::BITS - HASH_BITS)).max(1)
    }
}

fn expiry_bits(expires: u32) -> u64 {
    if expires == 0 { EXPIRIES } else { u64::from(expires) % EXPIRIES }
}

impl Comparison {
    /// The expiry time of the record that the new cache should have, unless it should have none.
    pub fn expires(&self) -> Option<u32> {
        match (&self.original, self.status) {
            (_, KeyStatus::Skipped(_)) => None,
            (Action::Set { expires, .. }, _) => Some(*expires),
            _ => None,
        }
    }

    pub fn needs_write(&self) -> bool {
        self.status.is_difference()
            || matches!(self.status, KeyStatus::Skipped(_)) && self.mark.is_some()
    }
}

/// Returns the reason if `reply` refuses one value.
fn refusal(reply: &[u8]) -> Option<LeftoverReason> {
    match reply {
        b"SERVER_ERROR object too large for cache" => Some(LeftoverReason::LargeValues),
        b"SERVER_ERROR out of memory storing object" => Some(LeftoverReason::NoRoom),
        _ => None,
    }
}

/// Returns the seconds between the expiries of two records, if they are equal otherwise.
fn expiry_distance(one: &Action, other: &Action) -> Option<u32> {
    let (Action::Set { value, flags, expires }, Action::Set { expires: other_expires, .. }) =
        (one, other)
    else {
        return None;
    };
    let is_same =
        *other == Action::Set { value: value.clone(), flags: *flags, expires: *other_expires };
    is_same.then(|| expires.abs_diff(*other_expires))
}
