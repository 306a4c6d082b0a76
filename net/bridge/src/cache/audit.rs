//! Finds out at the end of a load or an import whether the cache still has its records.
//!
//! The statistics of the primaries tell whether any record can have been lost. Only then are the
//! written keys looked up, because a full cache may just as well have evicted other records.

use std::collections::{BTreeMap, HashMap};
use std::path::Path;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64;

use super::buckets::Refusal;
use super::journal::{KeyFate, KeyJournal};
use super::{CacheConfig, CacheConnection, markers};
use crate::change::{Action, Change, Condition, unix_time};
use crate::error::{Error, Result, with_timeout};
use crate::pipeline::PipelineContext;

/// The clocks of servers tick in whole seconds, and differ from this machine's.
const CLOCK_TOLERANCE_SECONDS: u64 = 3;
/// Beyond this number of absent keys, one that was written twice is counted twice.
const ABSENT_KEYS_MAX: usize = 900_000;

/// The counters of all primaries that change when records are lost.
#[derive(Deserialize, Serialize)]
struct LossCounters {
    evictions: u64,
    /// By address: the process ID, the number of flushes, and the Unix time of the start.
    primaries: BTreeMap<String, (u64, u64, u64)>,
}

/// The keys that a finite pipeline has written, and the cache's counters before the first one.
pub(super) struct LoadAudit {
    pub(super) journal: KeyJournal,
    before: Option<LossCounters>,
}

/// The keys whose last change was a value that the cache does not have.
#[derive(Default)]
struct AbsentKeys {
    /// By the hash of the key: whether a floor has refused the value.
    known: HashMap<u64, bool>,
    /// The number of other missing keys, and of other refused keys.
    excess: [u64; 2],
}

impl LoadAudit {
    pub(super) async fn open(
        path: &Path,
        config: &CacheConfig,
        connection: &mut CacheConnection,
        cx: &PipelineContext,
    ) -> Result<Self> {
        let now = LossCounters::read(config, connection.address(), cx).await;
        let (journal, header) =
            KeyJournal::open(path, serde_json::json!(now).to_string().as_bytes())?;
        Ok(Self { journal, before: serde_json::from_slice(&header).unwrap_or(None) })
    }

    /// Removes the journal. Errors: records are absent, and the pipeline does not accept that.
    pub(super) async fn finish(
        self,
        config: &CacheConfig,
        connection: &mut CacheConnection,
        cx: &PipelineContext,
    ) -> Result<()> {
        config.workload.discard_journal()?;
        let after = LossCounters::read(config, connection.address(), cx).await;
        let evictions = after.zip(self.before).and_then(|(after, before)| after.since(&before));
        let looks_up = evictions != Some(0);
        if !looks_up && !self.journal.may_have_refusals {
            return Ok(());
        }
        let absent = AbsentKeys::find(&self.journal, looks_up.then_some(connection), cx).await;
        let absent = absent.map_err(|error| error.context("cannot check the written keys"))?;
        // Clients may have deleted the others.
        let missing = absent.count(false).min(evictions.unwrap_or(u64::MAX));
        let Some(losses) = describe(missing, evictions.is_some(), absent.count(true)) else {
            return Ok(());
        };
        if !config.workload.accepts_losses {
            return Err(Error::fatal(format!("{losses}. To accept this, set on_error = \"skip\"")));
        }
        tracing::warn!("{}: {losses}", cx.name);
        Ok(())
    }
}

fn describe(missing: u64, were_evicted: bool, refused: u64) -> Option<String> {
    let cause = match were_evicted {
        true => "evicted, because the cache is too small: raise its -m, and run again",
        false => "lost, because the cache was flushed, restarted or too small: run again",
    };
    let missing = (missing > 0).then(|| format!("{missing} written records were {cause}"));
    let refused = (refused > 0).then(|| {
        format!(
            "{refused} values were refused, because packed delete markers cannot rule out a newer \
             delete: run again when no key was deleted for `remember_deletes` seconds"
        )
    });
    let losses: Vec<_> = missing.into_iter().chain(refused).collect();
    (!losses.is_empty()).then(|| format!("incomplete: {}", losses.join("; ")))
}

impl LossCounters {
    /// Returns `None` if a primary cannot be reached in time, or has no such statistics.
    async fn read(config: &CacheConfig, address: &str, cx: &PipelineContext) -> Option<Self> {
        let reading = async {
            let mut connection = CacheConnection::open(config, address).await.ok()?;
            let mut counters = Self { evictions: 0, primaries: BTreeMap::new() };
            for address in connection.primaries().await.ok()?.addresses {
                if address != connection.address() {
                    connection = CacheConnection::open(config, &address).await.ok()?;
                }
                let stats = connection.stats("stats").await.ok()?;
                let started = stats.number("time")?.saturating_sub(stats.number("uptime")?);
                let state = (stats.number("pid")?, stats.number("cmd_flush")?, started);
                counters.evictions += stats.number("evictions")?;
                counters.evictions += stats.number("extstore_objects_evicted").unwrap_or(0);
                counters.primaries.insert(address, state);
            }
            Some(counters)
        };
        tokio::time::timeout(cx.timeout / 4, reading).await.ok()?
    }

    /// Returns the number of evictions, unless records may also have been lost in another way.
    fn since(&self, before: &Self) -> Option<u64> {
        let mut pairs = self.primaries.values().zip(before.primaries.values());
        let is_same = self.primaries.keys().eq(before.primaries.keys())
            && pairs.all(|(&(pid, flushes, started), old)| {
                (pid, flushes) == (old.0, old.1) && started.abs_diff(old.2) <= 1
            });
        self.evictions.checked_sub(before.evictions).filter(|_| is_same)
    }
}

impl AbsentKeys {
    /// Without a connection, only refused values count as absent.
    async fn find(
        journal: &KeyJournal,
        mut connection: Option<&mut CacheConnection>,
        cx: &PipelineContext,
    ) -> Result<Self> {
        let mut last_clears = BTreeMap::new();
        for (number, page) in journal.pages().enumerate() {
            let clears = page?.into_iter().filter(|(_, fate)| *fate == KeyFate::Cleared);
            last_clears.extend(clears.map(|(prefix, _)| (prefix, number)));
        }
        let mut absent = Self::default();
        for (number, page) in journal.pages().enumerate() {
            let mut page = page?;
            last_clears.retain(|_, cleared_at| *cleared_at >= number);
            page.retain(|(key, _)| !last_clears.keys().any(|prefix| key.starts_with(prefix)));
            let mut missing = vec![false; page.len()];
            if let Some(connection) = connection.as_deref_mut() {
                let lookups = find_missing(connection, &page);
                let found = with_timeout(cx.timeout, "the target", lookups).await?;
                found.into_iter().for_each(|at| missing[at] = true);
            }
            for ((key, fate), is_missing) in page.iter().zip(missing) {
                let is_refused = *fate == KeyFate::Refused;
                absent.note(key, (is_missing || is_refused).then_some(is_refused));
            }
        }
        Ok(absent)
    }

    fn note(&mut self, key: &[u8], is_refused: Option<bool>) {
        let hash = xxh3_64(key);
        self.known.remove(&hash);
        match is_refused {
            Some(is_refused) if self.known.len() < ABSENT_KEYS_MAX => {
                self.known.insert(hash, is_refused);
            }
            Some(is_refused) => self.excess[usize::from(is_refused)] += 1,
            None => {}
        }
    }

    fn count(&self, are_refused: bool) -> u64 {
        let known = self.known.values().filter(|is_refused| **is_refused == are_refused);
        known.count() as u64 + self.excess[usize::from(are_refused)]
    }
}

/// Returns the indexes of the stored values that are gone, but have neither expired nor been
/// deleted by a bridge.
async fn find_missing(
    connection: &mut CacheConnection,
    page: &[(Bytes, KeyFate)],
) -> Result<Vec<usize>> {
    let keys: Vec<_> = page.iter().map(|(key, _)| key.clone()).collect();
    let uniques = connection.cas_uniques(&keys).await?;
    let now = unix_time().as_secs() + CLOCK_TOLERANCE_SECONDS;
    let mut gone = Vec::new();
    for (at, (key, fate)) in page.iter().enumerate() {
        if let (&KeyFate::Stored { expires, version }, None) = (fate, uniques[at])
            && (expires == 0 || u64::from(expires) > now)
        {
            let set = Action::Set { value: Bytes::new(), flags: 0, expires };
            gone.push((at, Change::new(key.clone(), set, Condition::Version(version))));
        }
    }
    let changes: Vec<_> = gone.iter().map(|(_, change)| change).collect();
    let refused = markers::find_refused(connection, &changes).await?;
    for (at, _) in refused.into_iter().rev().filter(|(_, refusal)| *refusal == Refusal::Deleted) {
        gone.swap_remove(at);
    }
    Ok(gone.into_iter().map(|(at, _)| at).collect())
}
