//! Compares originals with their copies in the new cache, and corrects the copies.

use bytes::Bytes;
use ringcache_engine::Version;
use ringcache_protocol::client::{CopyAge, MetaCode, MetaReply};
use serde::{Deserialize, Serialize};

use super::leftovers::LeftoverReason;
use super::marks::{CopyMarks, EXPIRY_TOLERANCE_SECONDS, MARKS};
use super::old_server::Original;
use crate::cache::{CacheConnection, push_command, push_number, push_store};
use crate::change::{Action, unix_time};
use crate::error::Result;

/// How a key in the new cache compares with the old servers.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(super) enum KeyStatus {
    /// Neither has the key.
    #[default]
    Absent,
    Equal,
    Missing,
    Outdated,
    /// Only the copy exists.
    Deleted,
    /// The record differs, and was written by a client.
    Foreign,
    /// The record was evicted or deleted in the new cache, and is not copied again.
    Gone,
    Skipped(LeftoverReason),
}

impl KeyStatus {
    pub fn is_difference(self) -> bool {
        matches!(self, Self::Missing | Self::Outdated | Self::Deleted)
    }

    /// The status after a correction.
    pub fn corrected(self) -> Self {
        match self {
            Self::Missing | Self::Outdated => Self::Equal,
            Self::Deleted => Self::Absent,
            status => status,
        }
    }
}

/// The result of comparing one key on both sides.
pub(super) struct Comparison {
    pub key: Bytes,
    pub status: KeyStatus,
    /// The server of the original.
    pub server: u16,
    /// The CAS unique of the record in the new cache. A correction updates it.
    pub unique: Option<u64>,
    pub sent_bytes: usize,
    original: Action,
    /// The CAS unique of the copy, if there is one.
    mark: Option<u64>,
}

/// Access to the copies in the new cache.
pub(super) struct Copies<'m> {
    pub connection: CacheConnection,
    pub marks: &'m CopyMarks,
    /// For each old server, the version up to which a client's record is older than its values.
    pub earlier_versions: Vec<Version>,
    /// The commands of [`Copies::backdate`] whose replies are unread.
    pub backdated: usize,
}

impl Copies<'_> {
    /// Compares the `records` of keys in the new cache, given by CAS unique and size, with the
    /// `originals` at the same index. Reads only values that are as large as their originals.
    /// `was_deleted` says whether an original is absent because a client has deleted it.
    pub async fn compare(
        &mut self,
        keys: &[Bytes],
        records: &[Option<(u64, usize)>],
        (servers, originals): (Vec<u16>, Vec<Original>),
        was_deleted: impl Fn(usize) -> bool,
    ) -> Result<Vec<Comparison>> {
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
        let mark = |at| unique(at).filter(|it| self.marks.server_of(&keys[at], *it).is_some());
        let mut marks = Vec::from_iter((0..keys.len()).map(mark));
        // A new value or a delete on the old server still applies to a touched copy.
        let has_lapsed = |at: usize| originals[at] == Ok(Action::Delete) && !was_deleted(at);
        let is_at_risk = |at: &usize| !is_equal[*at] && (has_value[*at] || has_lapsed(*at));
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
                (Ok(Action::Set { .. }), Some(unique))
                    if self.is_earlier(unique, servers[at]) && !has_value[at] =>
                {
                    KeyStatus::Skipped(LeftoverReason::StaleRecords)
                }
                (_, None) => KeyStatus::Absent,
                _ if mark.is_some() => KeyStatus::Deleted,
                _ => KeyStatus::Foreign,
            };
            let (server, original) = (servers[at], original.unwrap_or(Action::Delete));
            Comparison { key, status, server, unique, sent_bytes: 0, original, mark }
        };
        Ok(originals.into_iter().enumerate().map(compare).collect())
    }

    /// Whether a client wrote the record with this CAS `unique` before `server` was last empty.
    fn is_earlier(&self, unique: u64, server: u16) -> bool {
        (MARKS.end..=self.earlier_versions[usize::from(server)].0).contains(&unique)
    }

    /// Returns the indexes of those `copies`, given with their marks, whose expiry has changed.
    async fn find_touched(
        &mut self,
        keys: &[Bytes],
        copies: Vec<(usize, u64)>,
    ) -> Result<Vec<usize>> {
        let wanted: Vec<_> = copies.iter().map(|(at, _)| keys[*at].clone()).collect();
        let found = copies.into_iter().zip(self.connection.expiries(&wanted).await?);
        let touched = found.filter(|((at, mark), expires)| {
            expires.is_some_and(|it| self.marks.is_touched(&keys[*at], *mark, it))
        });
        Ok(touched.map(|((at, _), _)| at).collect())
    }

    /// Writes or deletes the copies that differ, and deletes the copies of skipped keys. A key that
    /// a client has written since the comparison is left unchanged.
    pub async fn correct(&mut self, comparisons: &mut [Comparison]) -> Result<()> {
        let mut pending: Vec<_> = comparisons.iter_mut().filter(|key| key.needs_write()).collect();
        while !pending.is_empty() {
            let mut requests = Vec::new();
            pending.iter_mut().for_each(|comparison| self.encode(comparison, &mut requests));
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

    /// Gives new copies the ages of their originals. Call [`Copies::await_backdating`] next.
    pub async fn backdate(&mut self, copies: &[(&Bytes, CopyAge)]) -> Result<()> {
        let mut requests = Vec::new();
        for (key, age) in copies {
            push_command(&mut requests, b"me ", key, None);
            age.append_to(&mut requests);
            requests.extend_from_slice(b"\r\n");
        }
        self.backdated = copies.len();
        self.connection.send(&requests).await
    }

    pub async fn await_backdating(&mut self) -> Result<()> {
        for _ in 0..std::mem::take(&mut self.backdated) {
            self.connection.parse_line(|_| ()).await?;
        }
        Ok(())
    }

    fn encode(&self, comparison: &mut Comparison, out: &mut Vec<u8>) {
        let (Comparison { key, server, original, mark, .. }, start) = (&*comparison, out.len());
        let mut unique = None;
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
                *unique.insert(self.marks.create(*server, key, *expires, counter)),
            );
            condition(out);
            out.extend_from_slice(b"\r\n");
            out.extend_from_slice(value);
        } else {
            push_command(out, b"md ", key, None);
            condition(out);
        }
        out.extend_from_slice(b"\r\n");
        (comparison.unique, comparison.sent_bytes) = (unique, out.len() - start);
    }
}

impl Comparison {
    /// The expiry time of the original, or 0.
    pub fn expires(&self) -> u32 {
        if let Action::Set { expires, .. } = self.original { expires } else { 0 }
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
pub(super) fn expiry_distance(one: &Action, other: &Action) -> Option<u32> {
    let (Action::Set { value, flags, expires }, Action::Set { expires: other_expires, .. }) =
        (one, other)
    else {
        return None;
    };
    let is_same =
        *other == Action::Set { value: value.clone(), flags: *flags, expires: *other_expires };
    is_same.then(|| expires.abs_diff(*other_expires))
}
