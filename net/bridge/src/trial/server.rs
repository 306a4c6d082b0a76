//! A running memcached, which the trial only watches and reads.

use std::hash::{BuildHasher, RandomState};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Instant;

use bytes::Bytes;
use ringcache_protocol::client::ServerStats;
use tokio::task::JoinSet;

use super::TIMEOUT;
use super::events::{EventLog, KeyEvent};
use super::forecast::FleetCounts;
use crate::cache::CacheConnection;
use crate::change::Change;
use crate::error::{Error, Result, with_timeout};
use crate::fleet::{KeyFilter, start_watching};
use crate::server_url::ServerUrl;

/// The events that wait for the local nodes, for all servers together: about 32 MiB.
const QUEUED_EVENTS: usize = 200_000;

pub(super) struct WatchedServer {
    connection: CacheConnection,
    pub memory_bytes: u64,
    pub item_bytes_max: u64,
    /// Whether clients delete missing keys, which the server reports like failed reads.
    pub has_hidden_deletes: bool,
    /// Whether clients change expiry times, which it also reports like reads.
    pub has_touches: bool,
    last_stats: ServerStats,
    own_key: Bytes,
    /// The trial's hits and misses, which are in the server's statistics too.
    own_reads: [u64; 2],
    log: Option<Arc<Mutex<EventLog>>>,
    watcher: JoinSet<()>,
}

/// Errors: a server is listed under two names, so that its memory and reads would count twice.
pub(super) async fn check_distinct(mut servers: &mut [WatchedServer]) -> Result<()> {
    while let Some((one, later)) = servers.split_first_mut() {
        let pid = one.last_stats.number("pid");
        for other in later.iter_mut().filter(|other| other.last_stats.number("pid") == pid) {
            let (one, other) = (&mut one.connection, &mut other.connection);
            if with_timeout(TIMEOUT, "memcached", one.leads_to_same_process(other)).await? {
                return Err(Error::fatal(format!(
                    "{} and {} are the same server: name it only once in --from",
                    one.address(),
                    other.address()
                )));
            }
        }
        servers = later;
    }
    Ok(())
}

impl WatchedServer {
    pub async fn connect(url: &ServerUrl) -> Result<Self> {
        let refuse = |reason: &str| Err(Error::fatal(reason).context(url.address()));
        if url.database.is_some() {
            return refuse("a trial can only watch memcached");
        }
        let asking = async {
            let mut connection = url.access.connect().await?;
            Ok((
                connection.stats("stats").await?,
                connection.stats("stats settings").await?,
                connection,
            ))
        };
        let answer = with_timeout(TIMEOUT, url.address(), asking).await;
        let (stats, settings, connection) = answer.map_err(|error| url.explain(error))?;
        let Some(memory_bytes @ 1..) = stats.number("limit_maxbytes") else {
            return refuse("it reports no memory limit: name the servers, not their proxy");
        };
        if stats.text("ringcache_version").is_some() {
            return refuse("this is a Ringcache node: ask `ringctl memory`");
        }
        if stats.number("extstore_limit_maxbytes") > Some(0) {
            return refuse("it uses extstore, and does not report what that evicts");
        }
        Ok(Self {
            connection,
            memory_bytes,
            item_bytes_max: settings.number("item_size_max").unwrap_or(1 << 20),
            has_hidden_deletes: false,
            has_touches: false,
            last_stats: stats,
            own_key: format!("~bridge:trial:{}", RandomState::new().hash_one(())).into(),
            own_reads: [0; 2],
            log: None,
            watcher: JoinSet::new(),
        })
    }

    /// Starts to collect the events of the keys that `selects` accepts.
    pub async fn watch(
        &mut self,
        url: &ServerUrl,
        selects: KeyFilter,
        servers: usize,
    ) -> Result<()> {
        let starting = start_watching(
            &url.access,
            "fetchers mutations evictions",
            "a trial needs `watch`, which -W forbids",
        );
        let (mut lines, _) = with_timeout(TIMEOUT, url.address(), starting).await?;
        let log = EventLog::new(selects, self.own_key.clone(), QUEUED_EVENTS / servers);
        let log = Arc::clone(self.log.insert(Arc::new(Mutex::new(log))));
        self.watcher.spawn(async move {
            let add = |line: &[u8]| {
                log.lock().unwrap_or_else(PoisonError::into_inner).add_line(line, Instant::now())
            };
            while lines.parse_line(add).await.is_ok() {}
        });
        Ok(())
    }

    pub async fn take_events(&mut self) -> Result<Vec<KeyEvent>> {
        // This also keeps memcached's logger awake, which would drop a burst after a quiet second.
        self.fetch(&[self.own_key.clone()][..]).await?;
        match self.watcher.try_join_next() {
            Some(_) => Err(self.interrupted(&Error::fatal("it has closed the connection"))),
            None => Ok(self.with_log(|log| log.take(Instant::now()))),
        }
    }

    /// Reads records without marking them as used.
    pub async fn fetch(&mut self, keys: &[Bytes]) -> Result<Vec<Option<Change>>> {
        let records = with_timeout(TIMEOUT, "the server", self.connection.fetch(keys)).await;
        let records = records.map_err(|error| self.interrupted(&error))?;
        records.iter().for_each(|record| self.own_reads[usize::from(record.is_none())] += 1);
        Ok(records)
    }

    pub async fn count(&mut self) -> Result<FleetCounts> {
        let stats = with_timeout(TIMEOUT, "the server", self.connection.stats("stats")).await;
        let stats = stats.map_err(|error| self.interrupted(&error))?;
        let change = |name| stats.number(name).cmp(&self.last_stats.number(name));
        if change("cmd_flush").is_ne() || change("cmd_get").is_lt() {
            let error = Error::fatal("it was flushed, or its statistics were reset");
            return Err(error.context(self.connection.address()));
        }
        self.has_hidden_deletes |= change("delete_misses").is_gt();
        self.has_touches |= change("touch_hits").is_gt();
        let sum = |names: &[&str]| -> f64 {
            names.iter().filter_map(|name| stats.text(name)?.parse::<f64>().ok()).sum()
        };
        let counts = FleetCounts {
            hits: sum(&["get_hits"]) - self.own_reads[0] as f64,
            misses: sum(&["get_misses"]) - self.own_reads[1] as f64,
            stores: sum(&["cmd_set"]),
            touches: sum(&["cmd_touch"]),
            touch_hits: sum(&["touch_hits"]),
            counter_hits: sum(&["incr_hits", "decr_hits"]),
            counter_misses: sum(&["incr_misses", "decr_misses"]),
            delete_hits: sum(&["delete_hits"]),
            hidden_deletes: sum(&["delete_misses"]),
            evictions: sum(&["evictions"]),
            bytes: sum(&["bytes"]),
            records: sum(&["curr_items"]),
            cpu_seconds: sum(&["rusage_user", "rusage_system"]),
            events: sum(&["log_worker_written", "log_worker_dropped"]),
            dropped_events: sum(&["log_worker_dropped", "log_watcher_skipped"]),
            ..self.count_events()
        };
        self.last_stats = stats;
        Ok(counts)
    }

    /// The part of [`WatchedServer::count`] that needs no request.
    pub fn count_events(&self) -> FleetCounts {
        let events = self.with_log(|log| log.counts);
        FleetCounts {
            failed_lookups: events.failed_lookups as f64,
            sampled_failed_lookups: events.sampled_failed_lookups as f64,
            sampled_reads: events.sampled_reads as f64,
            overflows: events.overflows as f64,
            ..FleetCounts::default()
        }
    }

    fn with_log<T: Default>(&self, access: impl FnOnce(&mut EventLog) -> T) -> T {
        let log = self.log.as_ref().map(|log| log.lock().unwrap_or_else(PoisonError::into_inner));
        log.map(|mut log| access(&mut log)).unwrap_or_default()
    }

    fn interrupted(&self, error: &Error) -> Error {
        Error::fatal(format!(
            "{} has restarted or is unreachable ({error})",
            self.connection.address()
        ))
    }
}
