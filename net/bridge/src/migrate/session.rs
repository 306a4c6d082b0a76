//! One attempt of a migration: its connections to both sides, and its passes over the keys.
//!
//! One page of keys is read and written at a time, so an older value never follows a newer one.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::time::{Instant, sleep, sleep_until};

use super::changed_keys::ChangedKeys;
use super::copies::{Comparison, Copies, KeyStatus};
use super::key_dump::KeyDump;
use super::key_file::KeyFile;
use super::leftovers::{Leftover, LeftoverReason};
use super::old_server::{self, KeyList, OldServer, PAGE_KEYS};
use super::pass_progress::PassProgress;
use super::totals::KeyTotals;
use super::{Migration, seconds};
use crate::change::Rejection;
use crate::error::{Result, with_timeout};
use crate::gap::{Gap, OnGap};

/// The delays after which `--verify` compares a differing key again, because its change may still
/// be in flight.
const RECHECK_MILLIS: [u64; 4] = [5, 25, 125, 625];
/// With more differences than this, the result is certain and keys are compared only once.
const RECHECKED_DIFFERENCES_MAX: u64 = 10;
/// An idle memcached sends its reports about once per second.
const REPORT_DELAY_MAX: Duration = Duration::from_millis(1200);
/// The maximum number of skipped or differing keys that are logged. The rest are only counted.
const KEYS_LOGGED_MAX: u32 = 20;
/// The memory for queued keys, which all servers share.
const QUEUE_BYTES: usize = 32 << 20;
/// The size of the values that are read at a time, which all servers share. A page is in memory
/// about four times.
const PAGE_BYTES: usize = 4 << 20;
/// How often the last pass is tried while reports of changes are being lost.
const LAST_PASSES_MAX: u32 = 3;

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
    /// Copies whose original has no value.
    Orphans,
    /// Keys without a copy. They are not corrected.
    Uncopied,
}

/// The result of a pass.
#[derive(Default)]
pub(super) struct PassResult {
    pub totals: KeyTotals,
    /// The keys that the new cache had after their turn, if the pass has copied all keys.
    copied: Option<KeyFile>,
    /// The keys that had a different copy from another server, likewise.
    duplicates: Option<KeyFile>,
    /// Whether reports were lost during the last pass of a switch-over.
    has_gap: bool,
}

impl Scope {
    /// The name of the pass in the log.
    fn activity(self, is_verifying: bool) -> &'static str {
        match self {
            Self::All if is_verifying => "comparing",
            Self::All => "copying",
            Self::Copies => "checking",
            Self::Orphans => "looking for deleted keys",
            Self::Uncopied => "looking for evicted copies",
        }
    }
}

impl PassResult {
    /// Lists the key for [`Session::confirm`].
    fn remember(&mut self, comparison: &Comparison) -> Result<()> {
        let (list, expires) = match (comparison.status, comparison.expires()) {
            (KeyStatus::Skipped(LeftoverReason::Duplicates), _) => (&mut self.duplicates, 0),
            (_, Some(expires)) => (&mut self.copied, expires),
            (_, None) => return Ok(()),
        };
        list.as_mut().map_or(Ok(()), |list| list.push(&comparison.key, expires))
    }

    pub fn leftovers(&self, server: &str) -> Vec<Leftover> {
        let mut leftovers = self.totals.leftovers(server);
        let gap = || Leftover::new(server, LeftoverReason::LostChanges, None);
        leftovers.extend(self.has_gap.then(gap));
        leftovers
    }
}

impl<'m> Session<'m> {
    /// Connects to both sides. With `follows`, changes are collected from now on.
    pub async fn open(migration: &'m Migration<'m>, follows: bool) -> Result<Self> {
        let Migration { options, from, to, cx, .. } = migration;
        let connecting = async { to.access.connect().await?.with_lock_prefixes().await };
        let connection = with_timeout(cx.timeout, "the new cache", connecting).await?;
        let copies = Copies::new(connection, &cx.name);
        let changed = Arc::new(ChangedKeys::new(QUEUE_BYTES / options.from.len()));
        let watcher = follows.then(|| Arc::clone(&changed));
        let old = old_server::connect(from, cx.timeout, watcher).await?;
        Ok(Self { migration, old, copies, changed, logged_keys: 0 })
    }

    /// Compares all keys of the old server, and the copies of keys that it no longer has.
    pub async fn copy_all(&mut self) -> Result<PassResult> {
        let Migration { options, journal, .. } = self.migration;
        let (mut result, mut orphans) = (PassResult::default(), PassResult::default());
        if !options.verify {
            (result.copied, result.duplicates) = (Some(KeyFile::new()?), Some(KeyFile::new()?));
        }
        if self.migration.new_cache.get().forbids_dumps {
            let earlier = journal.begin_pass()?;
            self.pass(self.old.keys(), Scope::All, &mut result).await?;
            // In this order, every copy is either deleted or in the journal's newest part.
            for keys in earlier {
                self.pass(Box::new(keys), Scope::Orphans, &mut orphans).await?;
            }
            journal.end_pass();
        } else {
            orphans = self.check_copies(Scope::Orphans).await?;
            self.pass(self.old.keys(), Scope::All, &mut result).await?;
        }
        result.totals.deleted += orphans.totals.deleted;
        Ok(result)
    }

    /// Finds the changes that the old server has not reported. Copies that were deleted or evicted
    /// in the new cache are restored only if reports were lost, or if the cache forbids dumps.
    pub async fn check(&mut self) -> Result<KeyTotals> {
        let (has_gap, cx) = (self.take_gap().await?, &self.migration.cx);
        if has_gap {
            let gap = Gap::in_source("the old server was flushed, or its reports came too fast");
            cx.handle_gap(&gap, OnGap::Copy)?;
            cx.progress.update(|counts| counts.blocked_since = Some(std::time::Instant::now()));
        }
        let result = match has_gap || self.migration.new_cache.get().forbids_dumps {
            true => self.copy_all().await,
            false => self.check_copies(Scope::Copies).await,
        };
        cx.progress.update(|counts| counts.blocked_since = None);
        let result = result?;
        self.copy_changed().await?;
        Ok(result.totals)
    }

    /// The last pass of a switch-over, which does not rely on any earlier report.
    pub async fn finish(&mut self) -> Result<PassResult> {
        self.take_gap().await?;
        let mut passes = 0;
        loop {
            let mut result = self.copy_all().await?;
            self.copy_changed().await?;
            (result.has_gap, passes) = (self.take_gap().await?, passes + 1);
            if !result.has_gap || passes == LAST_PASSES_MAX {
                return Ok(result);
            }
        }
    }

    /// Adds the keys to `result` that the new cache has lost since they were copied.
    pub async fn confirm(&mut self, result: &mut PassResult) -> Result<()> {
        let (Some(copied), Some(duplicates)) = (&mut result.copied, &mut result.duplicates) else {
            return Ok(());
        };
        let (mut retried, mut later) = (PassResult::default(), PassResult::default());
        // The other server's migration may have deleted its copy in the meantime.
        self.pass(Box::new(duplicates.reader()?), Scope::All, &mut retried).await?;
        self.pass(Box::new(copied.reader()?), Scope::Uncopied, &mut later).await?;
        result.totals.replace_duplicates(retried.totals);
        result.totals.amend(&later.totals);
        Ok(())
    }

    /// Whether reports were lost since the last call.
    async fn take_gap(&mut self) -> Result<bool> {
        let timeout = self.migration.cx.timeout;
        let has_dropped =
            with_timeout(timeout, "the old server", self.old.has_dropped_reports()).await?;
        Ok(self.changed.take_gap() || has_dropped)
    }

    /// Compares existing copies. Repeats the pass if a failover or a move may have hidden some.
    async fn check_copies(&mut self, scope: Scope) -> Result<PassResult> {
        let Migration { to, cx, .. } = self.migration;
        let (mut result, mut listed) = (PassResult::default(), None);
        let asking = to.access.of_cluster_at(&mut self.copies.connection);
        let access = with_timeout(cx.timeout, "the new cache", asking).await?;
        loop {
            let finding = self.copies.connection.primaries();
            let primaries = with_timeout(cx.timeout, "the new cache", finding).await?;
            if listed.as_ref() == Some(&primaries) {
                return Ok(result);
            }
            for node in &listed.insert(primaries).addresses {
                let keys = Box::new(KeyDump::start(&access, node, cx.timeout));
                self.pass(keys, scope, &mut result).await?;
            }
        }
    }

    async fn pass(
        &mut self,
        mut list: Box<dyn KeyList>,
        scope: Scope,
        result: &mut PassResult,
    ) -> Result<()> {
        let Migration { options, cx, .. } = self.migration;
        let step = options.rate.map_or(usize::MAX, |rate| rate.get() as usize);
        let mut progress = None;
        while let Some(page) = self.follow_until(list.next_page()).await?? {
            let progress = progress.get_or_insert_with(|| {
                let label = format!("{}: {}", cx.name, scope.activity(options.verify));
                PassProgress::start(label, list.total())
            });
            for listed in page.chunks(step) {
                let started = Instant::now();
                let (keys, read_keys) = self.select(listed, scope).await?;
                if options.verify || scope == Scope::Uncopied {
                    self.verify(keys, scope, &mut result.totals).await?;
                } else {
                    self.copy(keys, result).await?;
                }
                if let Some(rate) = options.rate {
                    let share = Duration::from_secs(read_keys as u64) / rate.get();
                    self.follow_until(sleep_until(started + share)).await?;
                }
                progress.advance(listed.len());
            }
        }
        Ok(())
    }

    /// Returns the `listed` keys that are in `scope`, and how many count towards `--rate`.
    async fn select(&mut self, listed: &[Bytes], scope: Scope) -> Result<(Vec<Bytes>, usize)> {
        let timeout = self.migration.cx.timeout;
        if scope == Scope::All {
            return Ok((listed.to_vec(), listed.len()));
        }
        let (copied, uncopied) =
            with_timeout(timeout, "the new cache", self.copies.partition(listed)).await?;
        let mut keys = if scope == Scope::Uncopied { uncopied } else { copied };
        keys.retain(|key| self.migration.options.selects(key));
        let read_keys = keys.len();
        if scope == Scope::Orphans {
            let sizes = with_timeout(timeout, "the old server", self.old.sizes(&keys)).await?;
            let mut sizes = sizes.into_iter();
            keys.retain(|_| sizes.next() == Some(0));
        }
        Ok((keys, read_keys))
    }

    /// Copies changed keys until a check is due. Returns true if the operator switches over.
    pub async fn follow(&mut self) -> Result<bool> {
        let (changed, mut is_switching_over) =
            (Arc::clone(&self.changed), self.migration.is_switching_over.clone());
        let pause = sleep(seconds(self.migration.options.check_every.get()));
        let due = async {
            tokio::select! {
                _ = is_switching_over.wait_for(|is_switching_over| *is_switching_over) => true,
                () = changed.wait_for_gap() => false,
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
        self.copy(self.changed.take(PAGE_KEYS)?, &mut PassResult::default()).await
    }

    async fn copy(&mut self, mut keys: Vec<Bytes>, result: &mut PassResult) -> Result<()> {
        let Migration { cx, journal, .. } = self.migration;
        while !keys.is_empty() {
            let mut comparisons = self.compare_first(&mut keys).await?;
            // A write may arrive although it fails, so the journal comes first.
            journal.add(&comparisons)?;
            with_timeout(cx.timeout, "the new cache", self.copies.correct(&mut comparisons))
                .await?;
            comparisons.iter().try_for_each(|comparison| result.remember(comparison))?;
            self.count(&comparisons, &mut result.totals);
        }
        Ok(())
    }

    /// Compares the keys without correcting them.
    async fn verify(
        &mut self,
        mut keys: Vec<Bytes>,
        scope: Scope,
        totals: &mut KeyTotals,
    ) -> Result<()> {
        let mut delays = RECHECK_MILLIS.into_iter();
        loop {
            let is_certain = totals.differences() > RECHECKED_DIFFERENCES_MAX;
            let (delay, mut differing) = (delays.next().filter(|_| !is_certain), Vec::new());
            while !keys.is_empty() {
                let mut comparisons = self.compare_first(&mut keys).await?;
                for comparison in &mut comparisons {
                    if comparison.needs_write() && !comparison.status.is_difference() {
                        // A key that cannot be copied still has a copy of its earlier value.
                        comparison.status = KeyStatus::Outdated;
                    }
                }
                let again = comparisons.extract_if(.., |key| delay.is_some() && key.needs_write());
                differing.extend(again.map(|comparison| comparison.key));
                if scope == Scope::Uncopied {
                    comparisons.iter().for_each(|comparison| totals.count(comparison.status));
                } else {
                    self.count(&comparisons, totals);
                }
            }
            let Some(millis) = delay.filter(|_| !differing.is_empty()) else { return Ok(()) };
            self.follow_until(sleep(Duration::from_millis(millis))).await?;
            keys = differing;
        }
    }

    /// Removes as many of the first keys as fit into memory, and compares them.
    async fn compare_first(&mut self, keys: &mut Vec<Bytes>) -> Result<Vec<Comparison>> {
        let Migration { options, cx, .. } = self.migration;
        keys.retain(|key| options.selects(key));
        let bytes = PAGE_BYTES / options.from.len();
        let reading = old_server::read_first(&mut *self.old, keys, bytes, options.max_value_size);
        let originals = with_timeout(cx.timeout, "the old server", reading).await?;
        let first: Vec<_> = keys.drain(..originals.len()).collect();
        with_timeout(cx.timeout, "the new cache", self.copies.compare(&first, originals)).await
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
            KeyStatus::Skipped(reason) => ("skipped", reason.advice()),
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
