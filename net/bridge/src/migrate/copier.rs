//! Brings keys up to date: reads them on both sides, decides, and corrects the copies.
//!
//! One page of keys is read and written at a time, so an older value never follows a newer one.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::ages::AgeRanking;
use super::copies::{Comparison, Copies, KeyStatus};
use super::key_state::{KeyState, Settlement};
use super::old_fleet::{OldFleet, Probe};
use super::{Migration, now};
use crate::change::Rejection;
use crate::error::{Error, Result, with_timeout};
use crate::fleet::{ListedKey, PAGE_KEYS};

/// The size of the values that are read at a time. They are in memory about four times.
const PAGE_BYTES: std::ops::RangeInclusive<u64> = 64 << 10..=4 << 20;
/// Copies look new until their page is backdated, so a page is at most this part of the cache.
const PAGES_PER_CACHE_MIN: u64 = 64;
/// The maximum number of skipped or differing keys that are logged. The rest are only counted.
const KEYS_LOGGED_MAX: u32 = 20;

pub(super) struct Copier<'m> {
    migration: &'m Migration<'m>,
    pub old: OldFleet<'m>,
    pub copies: Copies<'m>,
    /// `None` if the new cache cannot backdate copies.
    pub ages: Option<AgeRanking>,
    pub page_bytes: usize,
    logged_keys: u32,
}

/// A key that is about to be read.
struct DueKey<'k> {
    key: Bytes,
    state: KeyState,
    /// `None` for a reported key, whose value is new.
    listed: Option<&'k ListedKey>,
    is_written: bool,
}

impl<'m> Copier<'m> {
    /// Connects to both sides.
    pub async fn connect(migration: &'m Migration<'m>, cache_bytes: u64) -> Result<Self> {
        let connecting = async { migration.to.access.connect().await?.with_lock_prefixes().await };
        let connection = with_timeout(migration.timeout, "the new cache", connecting).await?;
        let page_bytes = (cache_bytes / PAGES_PER_CACHE_MIN)
            .clamp(*PAGE_BYTES.start(), *PAGE_BYTES.end()) as usize;
        let mut old = OldFleet::connect(migration).await?;
        let earlier_versions = old.earlier_versions().await?;
        let copies = Copies { connection, marks: &migration.marks, earlier_versions, backdated: 0 };
        Ok(Self { migration, old, copies, ages: None, page_bytes, logged_keys: 0 })
    }

    /// The keys that are read at a time: enough to keep several servers busy.
    pub fn page_keys(&self) -> usize {
        PAGE_KEYS * self.migration.sources.len().clamp(4, 16)
    }

    /// Copies changed keys until `event` is ready.
    pub async fn follow_until<T>(&mut self, event: impl Future<Output = T>) -> Result<T> {
        let mut event = std::pin::pin!(event);
        loop {
            self.copy_next_changed().await?;
            tokio::select! {
                biased;
                result = &mut event => return Ok(result),
                () = tokio::task::yield_now(), if self.old.changed.len() > 0 => {}
                () = self.old.changed.wait_for_report() => {}
            }
        }
    }

    /// Copies the keys that were reported so far.
    pub async fn copy_changed(&mut self) -> Result<()> {
        for _ in 0..=self.old.changed.len() / self.page_keys() {
            self.copy_next_changed().await?;
        }
        Ok(())
    }

    async fn copy_next_changed(&mut self) -> Result<()> {
        if let Some(server) = self.old.changed.closed() {
            let error = Error::transient("the old server has closed the connection");
            return Err(error.context(&self.migration.source(server).cx.name));
        }
        let reported = self.note_reports(self.page_keys())?;
        let keys = Vec::from_iter(reported.iter().map(|due| due.key.clone()));
        for (key, found) in keys.iter().zip(self.settle(reported).await?) {
            self.log(key, &found);
        }
        Ok(())
    }

    /// Moves reports to the ledger, where they outlast a broken connection. Returns their keys.
    fn note_reports(&self, limit: usize) -> Result<Vec<DueKey<'static>>> {
        let Migration { ledger, selects, .. } = self.migration;
        let mut keys = BTreeMap::<_, Vec<_>>::new();
        for report in self.old.changed.take(limit).into_iter().filter(|it| selects(&it.key)) {
            keys.entry(report.key).or_default().push((report.server, report.is_eviction));
        }
        let note = |(key, reports): (Bytes, Vec<(u16, bool)>)| {
            let (before, mut is_written) = (ledger.get(&key)?, false);
            let mut state = before.clone();
            for (server, is_eviction) in reports {
                if is_eviction {
                    state.note_eviction(server)
                } else {
                    state.note_write(server)
                }
                is_written |= !is_eviction;
            }
            if state != before {
                ledger.put(&key, &state)?;
            }
            Ok(DueKey { key, state, listed: None, is_written })
        };
        keys.into_iter().map(note).collect()
    }

    /// Keeps the queued reports for the next attempt.
    pub fn save_reports(&self) -> Result<()> {
        while self.old.changed.len() > 0 {
            self.note_reports(PAGE_KEYS)?;
        }
        Ok(())
    }

    /// Compares distinct keys, and corrects them unless the migration only verifies. Returns each
    /// with its status before the correction.
    pub async fn settle_listed(&mut self, keys: &[ListedKey]) -> Result<Vec<Settlement>> {
        let due = keys.iter().map(|listed| {
            let (key, state) = (listed.key.clone(), self.migration.ledger.get(&listed.key)?);
            Ok(DueKey { key, state, listed: Some(listed), is_written: false })
        });
        self.settle(due.collect::<Result<_>>()?).await
    }

    async fn settle(&mut self, mut keys: Vec<DueKey<'_>>) -> Result<Vec<Settlement>> {
        if keys.is_empty() {
            return Ok(Vec::new());
        }
        let voters = |due: &DueKey<'_>| due.state.voters(self.migration.owners.of(&due.key));
        let wanted = keys.iter().flat_map(|due| voters(due).into_iter().map(|it| (it, &due.key)));
        let probes = self.old.probe(wanted.collect()).await?;
        let (mut found, mut start, mut end, mut bytes) = (Vec::new(), 0, 0, 0);
        for (at, of_key) in probes.chunk_by(Probe::has_same_key).enumerate() {
            end += of_key.len();
            bytes += of_key.iter().flat_map(|probe| probe.bytes).sum::<usize>();
            if bytes >= self.page_bytes || end == probes.len() {
                let page = &mut keys[found.len()..=at];
                found.extend(self.settle_page(page, &probes[start..end]).await?);
                (start, bytes) = (end, 0);
            }
        }
        Ok(found)
    }

    async fn settle_page(
        &mut self,
        keys: &mut [DueKey<'_>],
        probes: &[Probe],
    ) -> Result<Vec<Settlement>> {
        let migration @ Migration { options, ledger, timeout, .. } = self.migration;
        let names = Vec::from_iter(keys.iter().map(|due| due.key.clone()));
        // Each write has a condition, so the copies may be looked up before the originals are read.
        let looking_up = with_timeout(
            *timeout,
            "the new cache",
            self.copies.connection.uniques_and_sizes(&names),
        );
        let (readings, records) = tokio::try_join!(self.old.read(probes), looking_up)?;
        let mut readings = readings.into_iter();
        let decide = |(due, probes): (&mut DueKey<'_>, &[Probe])| {
            let (votes, owner) =
                (readings.by_ref().take(probes.len()), migration.owners.of(&due.key));
            let it = due.state.decide(votes.collect(), owner, |at| migration.source(at).is_vague);
            (it.digest, (it.server, it.original))
        };
        let (digests, originals): (Vec<_>, _) =
            keys.iter_mut().zip(probes.chunk_by(Probe::has_same_key)).map(decide).unzip();
        let comparing = self
            .copies
            .compare(&names, &records, originals, |at| keys[at].state.was_deleted(now()));
        let mut comparisons = with_timeout(*timeout, "the new cache", comparing).await?;
        for ((due, it), digest) in keys.iter_mut().zip(&mut comparisons).zip(&digests) {
            match it.status {
                // A key that cannot be copied still has a copy of its earlier value.
                KeyStatus::Skipped(_) if options.verify && it.needs_write() => {
                    it.status = KeyStatus::Outdated
                }
                KeyStatus::Missing => {
                    let reported = due.is_written.then_some(*digest);
                    it.status =
                        due.state.settlement.status_if_missing(reported, it.expires(), now());
                }
                // The delete may arrive although it fails, and must not look like a client's.
                KeyStatus::Deleted => {
                    due.state.settlement.status = KeyStatus::Absent;
                    ledger.put(&due.key, &due.state)?;
                }
                _ => {}
            }
        }
        if !options.verify {
            with_timeout(*timeout, "the new cache", self.correct(keys, &mut comparisons)).await?;
        }
        let record = |((due, it), digest): ((&mut DueKey<'_>, Comparison), u64)| {
            let Comparison { status, server, unique, .. } = it;
            let found = Settlement { status, server, digest, unique, expires: it.expires() };
            migration.source(server).cx.progress.update(|counts| {
                counts.changes += 1;
                counts.bytes += it.sent_bytes as u64;
                counts.superseded +=
                    u64::from(matches!(status, KeyStatus::Equal | KeyStatus::Foreign));
                counts.skipped += u64::from(matches!(status, KeyStatus::Skipped(_)));
            });
            if !options.verify {
                due.state.settlement = Settlement { status: status.corrected(), ..found };
                due.state.is_due = false;
                ledger.put(&due.key, &due.state)?;
            }
            Ok(found)
        };
        let found = keys.iter_mut().zip(comparisons).zip(digests).map(record).collect();
        with_timeout(*timeout, "the new cache", self.copies.await_backdating()).await?;
        found
    }

    async fn correct(&mut self, keys: &[DueKey<'_>], comparisons: &mut [Comparison]) -> Result<()> {
        self.copies.correct(comparisons).await?;
        let new = keys.iter().zip(comparisons).filter(|(_, it)| it.status == KeyStatus::Missing);
        let aged = new.filter_map(|(due, it)| {
            Some((&due.key, self.ages.as_ref()?.age_of(due.listed?, it.unique?)))
        });
        self.copies.backdate(&Vec::from_iter(aged)).await
    }

    /// Names a key that is skipped, or that differs in a verification.
    pub fn log(&mut self, key: &[u8], found: &Settlement) {
        let (verb, reason) = match found.status {
            _ if self.logged_keys >= KEYS_LOGGED_MAX => return,
            KeyStatus::Skipped(reason) => ("skipped", reason.advice()),
            _ if !self.migration.options.verify => return,
            KeyStatus::Missing => ("missing", "the new cache lacks it"),
            KeyStatus::Outdated => ("outdated", "the copy differs"),
            KeyStatus::Deleted => ("deleted", "only the copy exists"),
            KeyStatus::Absent | KeyStatus::Equal | KeyStatus::Foreign | KeyStatus::Gone => return,
        };
        self.logged_keys += 1;
        let Rejection { origin, reason, .. } = Rejection::key(key, reason);
        tracing::warn!(
            "{}: {verb} {origin}: {reason}",
            self.migration.source(found.server).cx.name
        );
    }
}
