//! One attempt of a migration: its connections to both sides, and its passes over the keys.
//!
//! One page of keys is read and written at a time, so an older value never follows a newer one.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::time::{Instant, sleep, sleep_until};

use super::changed_keys::ChangedKeys;
use super::copies::{Comparison, Copies, KeyStatus, KeyTotals};
use super::key_dump::KeyDump;
use super::memcached::Memcached;
use super::old_server::{KeyList, OldServer, PAGE_KEYS};
use super::redis::Redis;
use super::{Migration, seconds};
use crate::change::Rejection;
use crate::error::{Result, with_timeout};

/// The delays after which `--verify` compares a differing key again, because its change may still
/// be in flight.
const RECHECK_MILLIS: [u64; 4] = [5, 25, 125, 625];
/// With more differences than this, the result is certain and keys are compared only once.
const RECHECKED_DIFFERENCES_MAX: u64 = 10;
/// An idle memcached sends its reports about once per second.
const REPORT_DELAY_MAX: Duration = Duration::from_millis(1200);
/// The maximum number of skipped or differing keys that are logged. The rest are only counted.
const KEYS_LOGGED_MAX: u32 = 20;

pub(super) struct Session<'m> {
    migration: &'m Migration<'m>,
    old: Box<dyn OldServer>,
    copies: Copies,
    changed: Arc<ChangedKeys>,
    logged_keys: u32,
}

/// Which of the listed keys a pass compares.
#[derive(Clone, Copy, PartialEq)]
enum Scope {
    All,
    Copies,
}

impl<'m> Session<'m> {
    /// Connects to both sides. With `follows`, changes are collected from now on.
    pub async fn open(migration: &'m Migration<'m>, follows: bool) -> Result<Self> {
        let Migration { from, to, cx, .. } = migration;
        let copies =
            Copies::new(with_timeout(cx.timeout, "the new cache", to.connect()).await?, &cx.name);
        let changed = Arc::new(ChangedKeys::default());
        let watcher = follows.then(|| Arc::clone(&changed));
        let connecting = async {
            Ok(match from.database {
                Some(_) => {
                    Box::new(Redis::connect(from, cx.timeout, watcher).await?) as Box<dyn OldServer>
                }
                None => Box::new(Memcached::connect(from, cx.timeout, watcher).await?),
            })
        };
        let old = with_timeout(cx.timeout, "the old server", connecting).await?;
        Ok(Self { migration, old, copies, changed, logged_keys: 0 })
    }

    /// Compares the copies that exist, and then all keys of the old server.
    pub async fn copy_all(&mut self) -> Result<KeyTotals> {
        let mut totals = KeyTotals::default();
        totals.deleted = self.check_copies().await?.deleted;
        self.pass(self.old.keys(), Scope::All, &mut totals).await?;
        Ok(totals)
    }

    /// Finds the changes that the old server has not reported. Copies that were deleted or evicted
    /// in the new cache are restored only if reports were lost.
    pub async fn check(&mut self) -> Result<KeyTotals> {
        let timeout = self.migration.cx.timeout;
        let has_dropped =
            with_timeout(timeout, "the old server", self.old.has_dropped_reports()).await?;
        let has_gap = self.changed.take_gap() || has_dropped;
        let totals = if has_gap { self.copy_all().await? } else { self.check_copies().await? };
        self.copy_changed().await?;
        Ok(totals)
    }

    /// Compares all existing copies. Repeats the pass if a failover or a move may have hidden some.
    async fn check_copies(&mut self) -> Result<KeyTotals> {
        let Migration { to, cx, .. } = self.migration;
        let mut totals = KeyTotals::default();
        let mut listed = None;
        loop {
            let primaries =
                with_timeout(cx.timeout, "the new cache", self.copies.connection.primaries())
                    .await?;
            if listed.as_ref() == Some(&primaries) {
                return Ok(totals);
            }
            for node in &listed.insert(primaries).addresses {
                self.pass(
                    Box::new(KeyDump::start(to, node, cx.timeout)),
                    Scope::Copies,
                    &mut totals,
                )
                .await?;
            }
        }
    }

    async fn pass(
        &mut self,
        mut list: Box<dyn KeyList>,
        scope: Scope,
        totals: &mut KeyTotals,
    ) -> Result<()> {
        let Migration { options, cx, .. } = self.migration;
        while let Some(mut keys) = self.follow_until(list.next_page()).await?? {
            if scope == Scope::Copies {
                keys = with_timeout(cx.timeout, "the new cache", self.copies.filter_copied(keys))
                    .await?;
            }
            let share =
                |rate: std::num::NonZeroU32| Duration::from_secs(keys.len() as u64) / rate.get();
            let next_at = options.rate.map(|rate| Instant::now() + share(rate));
            if options.verify {
                self.verify(keys, totals).await?;
            } else {
                self.copy(keys, totals).await?;
            }
            if let Some(next_at) = next_at {
                self.follow_until(sleep_until(next_at)).await?;
            }
        }
        Ok(())
    }

    /// Copies changed keys until a check is due. Returns true if the operator switches over.
    pub async fn follow(&mut self) -> Result<bool> {
        let (changed, mut is_switching_over) =
            (Arc::clone(&self.changed), self.migration.is_switching_over.clone());
        let pause = sleep(seconds(self.migration.options.check_every.get()));
        let due = async {
            tokio::select! {
                _ = is_switching_over.wait_for(|is_switching_over| *is_switching_over) => true,
                () = changed.wait_for_flush() => false,
                () = pause => false,
            }
        };
        let is_last = self.follow_until(due).await?;
        if is_last {
            self.follow_until(sleep(REPORT_DELAY_MAX)).await?;
        }
        Ok(is_last)
    }

    /// Copies changed keys until `event` is ready.
    async fn follow_until<T>(&mut self, event: impl Future<Output = T>) -> Result<T> {
        let mut event = std::pin::pin!(event);
        loop {
            self.copy_next_changed().await?;
            tokio::select! {
                biased;
                result = &mut event => return Ok(result),
                () = tokio::task::yield_now(), if self.changed.len() > 0 => {}
                () = self.changed.wait_for_report() => {}
            }
        }
    }

    /// Copies the keys that were reported so far.
    async fn copy_changed(&mut self) -> Result<()> {
        for _ in 0..self.changed.len().div_ceil(PAGE_KEYS) {
            self.copy_next_changed().await?;
        }
        Ok(())
    }

    async fn copy_next_changed(&mut self) -> Result<()> {
        self.copy(self.changed.take(PAGE_KEYS)?, &mut KeyTotals::default()).await
    }

    async fn copy(&mut self, keys: Vec<Bytes>, totals: &mut KeyTotals) -> Result<()> {
        let mut comparisons = self.compare(keys).await?;
        let timeout = self.migration.cx.timeout;
        with_timeout(timeout, "the new cache", self.copies.correct(&mut comparisons)).await?;
        self.count(&comparisons, totals);
        Ok(())
    }

    async fn verify(&mut self, keys: Vec<Bytes>, totals: &mut KeyTotals) -> Result<()> {
        let mut comparisons = self.compare(keys).await?;
        for millis in RECHECK_MILLIS {
            let differs = |comparison: &mut Comparison| comparison.status.is_difference();
            if totals.differences() > RECHECKED_DIFFERENCES_MAX
                || !comparisons.iter_mut().any(differs)
            {
                break;
            }
            sleep(Duration::from_millis(millis)).await;
            let keys = comparisons.extract_if(.., differs).map(|differing| differing.key).collect();
            comparisons.extend(self.compare(keys).await?);
        }
        self.count(&comparisons, totals);
        Ok(())
    }

    async fn compare(&mut self, mut keys: Vec<Bytes>) -> Result<Vec<Comparison>> {
        let Migration { options, cx, .. } = self.migration;
        keys.retain(|key| options.selects(key));
        let fetching = self.old.fetch(&keys, options.max_value_size);
        let originals = with_timeout(cx.timeout, "the old server", fetching).await?;
        with_timeout(cx.timeout, "the new cache", self.copies.compare(&keys, originals)).await
    }

    fn count(&mut self, comparisons: &[Comparison], totals: &mut KeyTotals) {
        for Comparison { key, status, .. } in comparisons {
            totals.count(*status);
            self.log(key, *status);
        }
        let count = |has: fn(KeyStatus) -> bool| {
            comparisons.iter().filter(|key| has(key.status)).count() as u64
        };
        self.migration.cx.progress.update(|counts| {
            counts.changes += comparisons.len() as u64;
            counts.bytes += std::mem::take(&mut self.copies.sent_bytes);
            counts.superseded +=
                count(|status| matches!(status, KeyStatus::Equal | KeyStatus::Foreign));
            counts.skipped += count(|status| matches!(status, KeyStatus::Skipped(_)));
        });
    }

    fn log(&mut self, key: &[u8], status: KeyStatus) {
        let (verb, reason) = match status {
            _ if self.logged_keys >= KEYS_LOGGED_MAX => return,
            KeyStatus::Skipped(reason) => ("skipped", reason),
            _ if !self.migration.options.verify => return,
            KeyStatus::Missing => ("missing", "the new cache lacks it"),
            KeyStatus::Outdated => ("outdated", "the copy differs"),
            KeyStatus::Deleted => ("deleted", "only the copy exists"),
            KeyStatus::Absent | KeyStatus::Equal | KeyStatus::Foreign => return,
        };
        self.logged_keys += 1;
        let Rejection { origin, reason, .. } = Rejection::key(key, reason);
        tracing::warn!("{}: {verb} {origin}: {reason}", self.migration.cx.name);
    }
}
