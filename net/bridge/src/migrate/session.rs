//! One attempt of a migration: its passes over all keys. Changes are followed meanwhile.

use std::sync::Arc;
use std::time::Duration;

use tokio::task::yield_now;
use tokio::time::{Instant, sleep, sleep_until};

use super::copier::Copier;
use super::copies::KeyStatus;
use super::key_state::Settlement;
use super::ledger::successor;
use super::new_cache::NewCacheState;
use super::pass_progress::PassProgress;
use super::plan::{NEW_CACHE, Plan};
use super::totals::KeyTotals;
use super::{Migration, now, seconds};
use crate::error::{Result, with_timeout};
use crate::fleet::{KeyOrder, KeySorter, ListedKey, SortedKeys, dump_keys, run_listings};
use crate::gap::{Gap, OnGap};

/// An idle memcached sends its reports about once per second.
const REPORT_DELAY_MAX: Duration = Duration::from_millis(1200);
/// The first and the longest pause after which `--verify` compares differing keys again.
const RECHECK_PAUSES: (Duration, Duration) = (Duration::from_millis(50), Duration::from_secs(2));
/// A full node continues to evict for a moment after the last write.
const EVICTION_DELAY: Duration = Duration::from_millis(1200);
/// How often the kinds of commands at the old servers are looked at, between two checks.
const TRAFFIC_INTERVAL: Duration = Duration::from_secs(3);
/// How often the last pass is tried while reports of changes are being lost.
const LAST_PASSES_MAX: u32 = 3;

pub(super) struct Session<'m> {
    migration: &'m Migration<'m>,
    pub copier: Copier<'m>,
    /// The state at the start of this attempt.
    cache: NewCacheState,
    is_first_attempt: bool,
    has_passed: bool,
    /// How long a switch-over would take, judging by the last pass.
    pub expected_pause: Duration,
}

/// Keys that have to be read, and their number.
type DueKeys = (SortedKeys, u64);

impl<'m> Session<'m> {
    pub async fn open(migration: &'m Migration<'m>) -> Result<Self> {
        let cache = NewCacheState::read(&migration.to, migration.timeout).await?;
        let copier = Copier::connect(migration, cache.memory_bytes).await?;
        let is_first_attempt = !migration.has_begun.replace(true);
        if !is_first_attempt && !cache.has_records {
            migration.ledger.forget_copies()?;
        }
        let expected_pause = Duration::ZERO;
        Ok(Self { migration, copier, cache, is_first_attempt, has_passed: false, expected_pause })
    }

    /// Lists both sides, and corrects the keys that have changed on either.
    pub async fn copy_all(&mut self) -> Result<Vec<KeyTotals>> {
        let started = Instant::now();
        let (Plan { mut totals, due_keys, unversioned_keys, .. }, due) = self.plan().await?;
        let planning = started.elapsed();
        let label = if self.has_passed { "checking" } else { "copying" };
        self.settle_all(label, due, &mut totals, |_, _| false).await?;
        self.copier.copy_changed().await?;
        // After the first pass, the copies are listed too, but few keys are read.
        let reread = if self.cache.forbids_dumps {
            1.0
        } else {
            unversioned_keys as f64 / due_keys.max(1) as f64
        };
        self.expected_pause = REPORT_DELAY_MAX
            + match std::mem::replace(&mut self.has_passed, true) {
                true => started.elapsed(),
                false => planning * 2 + (started.elapsed() - planning).mul_f64(reread),
            };
        Ok(totals)
    }

    /// Compares all keys. A difference counts only if a following migration does not correct it.
    pub async fn verify(&mut self) -> Result<Vec<KeyTotals>> {
        let (started, has_evicted) = (Instant::now(), self.cache.evictions > 0);
        let (Plan { mut totals, .. }, due) = self.plan().await?;
        let differs = |_: &_, found: &mut Settlement| found.status.is_difference();
        let mut due = self.settle_all("comparing", due, &mut totals, differs).await?;
        // The check that is under way may have passed a key already.
        let next_check = seconds(self.migration.options.check_every.get())
            + (started.elapsed() + REPORT_DELAY_MAX) * 3;
        let (compared, mut pause, mut has_logged) = (Instant::now(), RECHECK_PAUSES.0, false);
        while due.1 > 0 {
            sleep(pause).await;
            pause = RECHECK_PAUSES.1.min(pause * 3);
            let is_early = compared.elapsed() < REPORT_DELAY_MAX;
            let awaits_check =
                compared.elapsed() < next_check && self.copier.old.has_lagging_follower().await?;
            let mut lagging = vec![0; totals.len()];
            let is_open = |before: &ListedKey, found: &mut Settlement| {
                if found.status.is_difference() && found.unique.unwrap_or(0) != before.unique {
                    lagging[usize::from(found.server)] += 1;
                    found.status = KeyStatus::Absent;
                }
                let is_evicted = has_evicted && found.status == KeyStatus::Missing;
                found.status.is_difference() && (is_early || awaits_check && !is_evicted)
            };
            due = self.settle_all("comparing again", due, &mut totals, is_open).await?;
            totals.iter_mut().zip(lagging).for_each(|(totals, keys)| totals.lagging += keys);
            if !is_early && due.1 > 0 && !std::mem::replace(&mut has_logged, true) {
                tracing::info!(
                    "memcached does not report all changes: waiting up to {} s for the running \
                     migration to check {} keys",
                    next_check.as_secs(),
                    due.1
                );
            }
        }
        Ok(totals)
    }

    /// Copies changed keys until a check is due. Returns true if the operator switches over.
    pub async fn follow(&mut self) -> Result<bool> {
        let changed = Arc::clone(&self.copier.old.changed);
        let mut is_switching_over = self.migration.is_switching_over.clone();
        let pause = sleep(seconds(self.migration.options.check_every.get()));
        let mut due = std::pin::pin!(async {
            tokio::select! {
                biased;
                _ = is_switching_over.wait_for(|is_switching_over| *is_switching_over) => true,
                () = changed.wait_for_gap() => false,
                () = pause => false,
            }
        });
        loop {
            let waiting = tokio::time::timeout(TRAFFIC_INTERVAL, &mut due);
            if let Ok(is_switching_over) = self.copier.follow_until(waiting).await? {
                return Ok(is_switching_over);
            }
            self.copier.old.warn_of_unreported_commands().await?;
        }
    }

    /// Finds the changes that the old servers have not reported.
    pub async fn check(&mut self) -> Result<Vec<KeyTotals>> {
        self.copier.old.find_gaps().await?;
        for server in self.copier.old.changed.take_gaps() {
            let cx = &self.migration.source(server).cx;
            let gap = Gap::in_source("the old server was flushed, or its reports came too fast");
            cx.handle_gap(&gap, OnGap::Copy)?;
            cx.progress.update(|counts| counts.blocked_since = Some(std::time::Instant::now()));
        }
        let result = self.copy_all().await;
        self.migration.update_all(|counts| counts.blocked_since = None);
        let mut totals = result?;
        self.excuse_deletes(&mut totals).await?;
        self.copier.old.warn_of_unreported_commands().await?;
        Ok(totals)
    }

    /// The last pass of a switch-over, which finds a change even if its report was lost.
    pub async fn finish(&mut self) -> Result<Vec<KeyTotals>> {
        self.copier.follow_until(sleep(REPORT_DELAY_MAX)).await?;
        self.copier.old.find_gaps().await?;
        self.copier.old.changed.take_gaps();
        let mut passes = 0;
        loop {
            let mut totals = self.copy_all().await?;
            self.copier.old.find_gaps().await?;
            let gaps = self.copier.old.changed.take_gaps();
            passes += 1;
            if gaps.is_empty() || passes == LAST_PASSES_MAX {
                gaps.into_iter().for_each(|server| totals[usize::from(server)].has_gap = true);
                // The pass has seen every copy, so only its own writes can have evicted more.
                match totals.iter().any(|it| it.differences() > 0) {
                    true => self.confirm(&mut totals).await?,
                    false => _ = self.excuse_deletes(&mut totals).await?,
                }
                return Ok(totals);
            }
        }
    }

    /// Adds the copies to `totals` that the new cache has lost since they were written.
    pub async fn confirm(&mut self, totals: &mut [KeyTotals]) -> Result<()> {
        let Migration { ledger, timeout, .. } = self.migration;
        if self.excuse_deletes(totals).await? {
            return Ok(());
        }
        self.copier.follow_until(sleep(EVICTION_DELAY)).await?;
        let mut next = Vec::new();
        loop {
            self.copier.follow_until(yield_now()).await?;
            let mut page = ledger.page(&next, None)?;
            let Some((last, _)) = page.last() else { return Ok(()) };
            next = successor(last);
            page.retain(|(_, state)| state.settlement.expects_copy(now()));
            let (keys, states): (Vec<_>, Vec<_>) = page.into_iter().unzip();
            let probing = self.copier.copies.connection.cas_uniques(&keys);
            let uniques = with_timeout(*timeout, "the new cache", probing).await?;
            for ((key, mut state), _) in
                keys.iter().zip(states).zip(uniques).filter(|it| it.1.is_none())
            {
                (state.settlement.status, state.settlement.unique) = (KeyStatus::Gone, None);
                totals[usize::from(state.settlement.server)].count(KeyStatus::Gone);
                ledger.put(key, &state)?;
            }
        }
    }

    /// Returns true if the new cache cannot have lost a record, so that only clients removed any.
    async fn excuse_deletes(&self, totals: &mut [KeyTotals]) -> Result<bool> {
        let cache = NewCacheState::read(&self.migration.to, self.migration.timeout).await?;
        let is_whole = self.is_first_attempt && cache.has_kept_all_since(&self.cache);
        totals.iter_mut().filter(|_| is_whole).for_each(KeyTotals::excuse_gone);
        Ok(is_whole)
    }

    async fn plan(&mut self) -> Result<(Plan<'m>, DueKeys)> {
        let mut listed = self.list().await?;
        let is_first = self.is_first_attempt && !self.has_passed;
        let mut plan =
            Plan::new(self.migration, is_first, self.has_passed && !self.cache.forbids_dumps);
        // A replica, and a cache that cannot backdate, keep what they have received last.
        let due = KeySorter::new(if self.cache.refuses_when_full {
            KeyOrder::YoungestFirst
        } else {
            KeyOrder::OldestFirst
        })?;
        let (mut page, mut has_more) = (Vec::new(), true);
        loop {
            if page.is_empty() && has_more {
                page = self.copier.follow_until(listed.next_page()).await??.unwrap_or_default();
                has_more = !page.is_empty();
            }
            let Some(keys) = plan.merge(&mut page)? else { break };
            due.add(keys).await;
            self.copier.follow_until(yield_now()).await?;
        }
        let ages = std::mem::take(&mut plan.ages).rank(self.cache.memory_bytes);
        self.copier.ages = self.cache.is_ringcache.then_some(ages);
        let count = plan.due_keys;
        Ok((plan, (due.sorted(), count)))
    }

    /// Lists each server once. Repeats that if a failover or a move may have hidden copies.
    async fn list(&mut self) -> Result<SortedKeys> {
        let Migration { options, selects, timeout, .. } = self.migration;
        let mut listed: Option<(_, KeySorter)> = None;
        loop {
            let finding = self.copier.copies.connection.primaries();
            let primaries = with_timeout(*timeout, "the new cache", finding).await?;
            if let Some((_, sorter)) = listed.filter(|(before, _)| *before == primaries) {
                return Ok(sorter.sorted());
            }
            let sorter = KeySorter::new(KeyOrder::Alphabetical)?;
            let sink =
                |server| sorter.sink(server, self.migration.owners.sampling(server, selects));
            let servers = (0..).zip(&self.copier.old.servers);
            let mut listings =
                Vec::from_iter(servers.map(|(at, it)| it.keys(sink(at), options.rate)));
            for node in primaries.addresses.iter().filter(|_| !self.cache.forbids_dumps) {
                let (access, sink) =
                    (self.cache.access.clone(), sorter.sink(NEW_CACHE, Arc::clone(selects)));
                listings.push(Box::pin(dump_keys(access, node.clone(), *timeout, sink)));
            }
            self.copier.follow_until(run_listings(listings)).await??;
            listed = Some((primaries, sorter));
        }
    }

    /// Settles the keys at `--rate`, and counts them. Returns those instead for which `is_open`
    /// holds, each with the CAS unique of its copy.
    async fn settle_all(
        &mut self,
        label: &'static str,
        (mut due, count): DueKeys,
        totals: &mut [KeyTotals],
        mut is_open: impl FnMut(&ListedKey, &mut Settlement) -> bool,
    ) -> Result<DueKeys> {
        let (rate, mut progress) = (self.migration.options.rate, PassProgress::start(label, count));
        let (open, mut open_count) = (KeySorter::new(KeyOrder::Alphabetical)?, 0);
        let (mut page, mut left) = (Vec::new(), count);
        while let Some(keys) = self.copier.follow_until(due.next_page()).await?? {
            left -= keys.len() as u64;
            page.extend(keys);
            let bytes: usize = page.iter().map(|it| it.bytes as usize).sum();
            if left > 0 && page.len() < self.copier.page_keys() && bytes < self.copier.page_bytes {
                continue;
            }
            for keys in page.chunks(rate.map_or(usize::MAX, |rate| rate.get() as usize)) {
                let (started, mut reads, mut again) =
                    (Instant::now(), vec![0; totals.len()], Vec::new());
                for (listed, mut found) in keys.iter().zip(self.copier.settle_listed(keys).await?) {
                    reads[usize::from(found.server)] += 1;
                    if is_open(listed, &mut found) {
                        again.push(ListedKey {
                            unique: found.unique.unwrap_or(0),
                            ..listed.clone()
                        });
                    } else {
                        totals[usize::from(found.server)].count(found.status);
                        self.copier.log(&listed.key, &found);
                    }
                }
                open_count += again.len() as u64;
                open.add(again).await;
                if let Some((rate, reads)) = rate.zip(reads.into_iter().max()) {
                    self.copier
                        .follow_until(sleep_until(started + seconds(reads) / rate.get()))
                        .await?;
                }
                progress.advance(keys.len());
            }
            page.clear();
        }
        Ok((open.sorted(), open_count))
    }
}
