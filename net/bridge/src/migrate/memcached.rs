//! A memcached as the old server: `lru_crawler` lists its keys, and `watch` reports changes.

use std::num::NonZeroU32;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use futures_util::future::BoxFuture;
use tokio::task::JoinSet;

use super::changed_keys::Reporter;
use super::leftovers::LeftoverReason;
use super::old_server::{OldPrimary, OldServer, Original, Survey};
use crate::cache::{CacheConfig, CacheConnection};
use crate::change::{Action, Change};
use crate::error::Result;
use crate::fleet::{KeySink, dump_keys, field, key_field, start_watching};
use crate::server_url::ServerUrl;

/// The time of memcached's own clock at its start.
const CLOCK_START_SECONDS: u64 = 60;

pub(super) struct Memcached {
    config: CacheConfig,
    connection: CacheConnection,
    timeout: Duration,
    watcher: JoinSet<()>,
    /// The numbers of reports that the server has dropped.
    drop_counters: [Option<u64>; 2],
    /// The reports of deletes. `None` if the server sends none.
    reported_deletes: Option<Arc<AtomicU64>>,
    /// `delete_hits` when the reports began, and at the last look.
    delete_hits: [u64; 2],
}

impl Memcached {
    /// Connects. If `changed` is given, every key that the server reports as changed is added to
    /// it.
    pub async fn connect(
        url: &ServerUrl,
        timeout: Duration,
        changed: Option<Reporter>,
    ) -> Result<Self> {
        let config = url.access.clone();
        let connection = config.connect().await?.with_lock_prefixes().await?;
        let mut server = Self {
            config,
            connection,
            timeout,
            watcher: JoinSet::new(),
            drop_counters: [None; 2],
            reported_deletes: None,
            delete_hits: [0; 2],
        };
        if let Some(changed) = changed {
            server.watch(changed).await?;
            server.has_dropped_reports().await?;
            let [deletes] = read_stats(&mut server.connection, ["delete_hits"]).await?;
            server.delete_hits = [deletes.unwrap_or(0); 2];
        }
        Ok(server)
    }

    async fn watch(&mut self, changed: Reporter) -> Result<()> {
        let advice = "cannot follow changes (use --once)";
        let (mut log, has_deletes) =
            start_watching(&self.config, "mutations evictions", advice).await?;
        if !has_deletes {
            let effect = "copies of deleted keys stay until the next check";
            tracing::warn!("{}: this memcached does not report deletes: {effect}", log.address());
        }
        let deletes = Arc::<AtomicU64>::default();
        self.reported_deletes = has_deletes.then(|| Arc::clone(&deletes));
        self.watcher.spawn(async move {
            while let Ok(line) = log.line().await {
                let kind = field(&line, "type=");
                deletes.fetch_add((kind == Some(b"deleted")).into(), Ordering::Relaxed);
                match key_field(&line) {
                    Some(key) => changed.add(key, kind == Some(b"eviction")),
                    // A line without a key reports that events were dropped.
                    None => changed.note_gap(),
                }
            }
            changed.close();
        });
        Ok(())
    }
}

#[async_trait(?Send)]
impl OldServer for Memcached {
    async fn has_dropped_reports(&mut self) -> Result<bool> {
        let names = ["log_worker_dropped", "log_watcher_skipped"];
        let counters = read_stats(&mut self.connection, names).await?;
        Ok(std::mem::replace(&mut self.drop_counters, counters) != counters)
    }

    async fn survey(&mut self) -> Result<Survey> {
        // Ringcache and hosted services name the nodes of their cluster. memcached has none.
        let mut connection = self.config.connect().await?;
        let addresses = match connection.primaries().await {
            Ok(primaries) if primaries.addresses.len() > 1 => primaries.addresses,
            Err(error) if error.is_transient() => return Err(error),
            _ => Vec::new(),
        };
        let primary = |address: String| OldPrimary { id: address.clone(), address };
        Ok(Survey {
            primaries: addresses.into_iter().map(primary).collect(),
            primary_id: Some(connection.address().to_owned()),
            ..Survey::default()
        })
    }

    async fn key_count(&mut self) -> Result<Option<u64>> {
        Ok(read_stats(&mut self.connection, ["curr_items"]).await?[0])
    }

    async fn time_since_empty(&mut self) -> Result<Option<Duration>> {
        let [Some(uptime)] = read_stats(&mut self.connection, ["uptime"]).await? else {
            return Ok(None);
        };
        // This is 0 before the first flush, and in the future if a flush is delayed.
        let flushed_at = self.connection.stats("stats settings").await?.number("oldest");
        let since_flush = (uptime + CLOCK_START_SECONDS).checked_sub(flushed_at.unwrap_or(0));
        Ok(Some(Duration::from_secs(since_flush.map_or(uptime, |seconds| seconds.min(uptime)))))
    }

    async fn has_lagging_follower(&mut self) -> Result<bool> {
        // Older versions do not count their watchers.
        let names = ["log_watchers", "log_watcher_sent"];
        let [watchers, sent] = read_stats(&mut self.connection, names).await?;
        Ok(watchers.or(sent) > Some(0))
    }

    async fn unreported_commands(&mut self) -> Result<Vec<&'static str>> {
        let names = ["incr_hits", "decr_hits", "delete_hits"];
        let counts = read_stats(&mut self.connection, names).await?;
        let [increments, decrements, deletes] = counts.map(Option::unwrap_or_default);
        // The reports of the latest deletes may be on their way. The binary protocol causes none.
        let [first, earlier] = self.delete_hits;
        self.delete_hits[1] = deletes;
        let hides_deletes = match &self.reported_deletes {
            Some(reported) => first + reported.load(Ordering::Relaxed) < earlier,
            None => deletes > 0,
        };
        let all =
            [(increments + decrements > 0, "counters (incr, decr)"), (hides_deletes, "deletes")];
        Ok(all.into_iter().filter(|(is_used, _)| *is_used).map(|(_, name)| name).collect())
    }

    fn keys(&self, sink: KeySink, _: Option<NonZeroU32>) -> BoxFuture<'static, Result<()>> {
        let address = self.connection.address().to_owned();
        Box::pin(dump_keys(self.config.clone(), address, self.timeout, sink))
    }

    async fn uniques_and_sizes(&mut self, keys: &[Bytes]) -> Result<Vec<(u64, usize)>> {
        let records = self.connection.uniques_and_sizes(keys).await?;
        Ok(records.into_iter().map(Option::unwrap_or_default).collect())
    }

    async fn fetch(&mut self, keys: &[Bytes], _: usize) -> Result<Vec<Original>> {
        let records = self.connection.fetch(keys).await?;
        let original = |record: Option<Change>| match record {
            Some(set) if self.connection.locks.cover(&set.key) => Err(LeftoverReason::Locks),
            record => Ok(record.map_or(Action::Delete, |set| set.action)),
        };
        Ok(records.into_iter().map(original).collect())
    }
}

/// Returns the counters of `stats` with these names, where the server has them.
async fn read_stats<const N: usize>(
    connection: &mut CacheConnection,
    names: [&str; N],
) -> Result<[Option<u64>; N]> {
    let stats = connection.stats("stats").await?;
    Ok(names.map(|name| stats.number(name)))
}
