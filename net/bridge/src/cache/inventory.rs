//! What the primaries of a cache hold, and what they have room for.

use std::time::Duration;

use ringcache_protocol::client::ServerStats;

use super::binary::BinaryConnection;
use super::connection::Primaries;
use super::route::{Route, several_caches};
use super::server::ServerTraits;
use super::{CacheConfig, CacheConnection, dumped_key};
use crate::error::{Result, with_timeout};

/// What `-I` counts for a CAS unique, which a server with `-C` does not store.
const CAS_BYTES: u64 = 8;

/// The statistics of all primaries together.
#[derive(Default)]
pub(crate) struct CacheInventory {
    /// Their client ports.
    pub(crate) primaries: Vec<String>,
    pub(crate) records: u64,
    /// In memory and on flash.
    pub(crate) used_bytes: u64,
    /// `-m` and the size of the flash files.
    pub(crate) memory_bytes: u64,
    pub(crate) evictions: u64,
    /// The smallest `-I`, for records with a CAS unique.
    pub(crate) item_bytes_max: u64,
    /// Whether a node has `--compress`.
    pub(crate) compresses: bool,
    /// Whether CAS uniques are versions, which say which of two records is newer.
    pub(crate) has_versions: bool,
    /// Whether these are the figures of only one node of a cluster. Memory then has no limit.
    pub(crate) is_partial: bool,
    topology: Primaries,
    /// For each primary: its process ID, and the number of flushes.
    processes: Vec<[Option<u64>; 2]>,
    /// For each primary, in seconds.
    uptimes: Vec<Option<u64>>,
}

impl CacheInventory {
    /// Asks each primary. `timeout` applies to each node.
    pub(crate) async fn read(config: &CacheConfig, timeout: Duration) -> Result<Self> {
        let mut inventory = Self { item_bytes_max: u64::MAX, ..Self::default() };
        if config.route == Route::Binary {
            let reading = async {
                let mut node = BinaryConnection::connect(config).await?;
                Ok((node.stats("").await?, node.stats("settings").await?))
            };
            let (stats, settings) = with_timeout(timeout, "the cache", reading).await?;
            inventory.add(&stats, &settings);
            let is_partial = stats.cluster_id().is_some();
            let memory_bytes = if is_partial { u64::MAX } else { inventory.memory_bytes };
            return Ok(Self { memory_bytes, is_partial, ..inventory });
        }
        let finding = async {
            let (mut connection, server) = ServerTraits::connect(config).await?;
            Ok((connection.primaries().await?, server, connection.address().to_owned()))
        };
        let (topology, server, entry) = with_timeout(timeout, "the cache", finding).await?;
        inventory.has_versions = server.is_ringcache && server.no_versions.is_none();
        (inventory.primaries, inventory.topology) = (topology.addresses.clone(), topology);
        if config.route == Route::Forwarded {
            (inventory.primaries, inventory.memory_bytes) = (vec![entry], u64::MAX);
            inventory.is_partial = true;
        }
        for address in inventory.primaries.clone() {
            let reading = async {
                let mut node = CacheConnection::open(config, &address).await?;
                let stats = node.stats("stats").await?;
                Ok((stats, node.stats("stats settings").await?))
            };
            let (stats, settings) = with_timeout(timeout, &address, reading).await?;
            inventory.add(&stats, &settings);
        }
        Ok(inventory)
    }

    fn add(&mut self, stats: &ServerStats, settings: &ServerStats) {
        let number = |name| stats.number(name).unwrap_or(0);
        self.records += number("curr_items");
        let in_memory = stats.number("ringcache_fully_compressed_bytes").unwrap_or(number("bytes"));
        self.used_bytes += in_memory + number("extstore_bytes_used");
        self.evictions += number("evictions") + number("extstore_objects_evicted");
        self.compresses |= stats.number("ringcache_compressed_records").is_some();
        // A proxy reports no limit.
        let memory_bytes = stats.number("limit_maxbytes").filter(|bytes| *bytes > 0);
        let memory_bytes =
            memory_bytes.map(|it| it.saturating_add(number("extstore_limit_maxbytes")));
        self.memory_bytes = self.memory_bytes.saturating_add(memory_bytes.unwrap_or(u64::MAX));
        if let Some(bytes) = settings.number("item_size_max") {
            let unused = if settings.text("cas_enabled") == Some("no") { CAS_BYTES } else { 0 };
            self.item_bytes_max = self.item_bytes_max.min(bytes.saturating_add(unused));
        }
        self.processes.push(["pid", "cmd_flush"].map(|name| stats.number(name)));
        self.uptimes.push(stats.number("uptime"));
    }

    /// Errors: one of the configured servers belongs to another cache. Servers that do not answer
    /// are ignored, because any node of a cluster may be down.
    pub(crate) async fn check_servers(
        &self,
        config: &CacheConfig,
        timeout: Duration,
    ) -> Result<()> {
        if config.route == Route::Binary {
            return Ok(());
        }
        for address in config.servers.iter().filter(|address| !self.primaries.contains(address)) {
            let asking = async { CacheConnection::open(config, address).await?.primaries().await };
            if let Ok(theirs) = with_timeout(timeout, address, asking).await
                && !theirs.addresses.iter().any(|primary| self.topology.addresses.contains(primary))
            {
                return Err(several_caches(&format!("{address} and {}", self.primaries.join(","))));
            }
        }
        Ok(())
    }

    /// Counts the cache as empty if no primary lists a key other than a lock. The statistics
    /// include flushed and expired records until their memory is reclaimed.
    pub(crate) async fn discount_dead_records(
        &mut self,
        config: &CacheConfig,
        timeout: Duration,
    ) -> Result<()> {
        // The binary protocol has no dumps.
        if config.route == Route::Binary {
            return Ok(());
        }
        for address in self.primaries.iter().filter(|_| self.records > 0) {
            let first_line = async {
                let mut node =
                    CacheConnection::open(config, address).await?.with_lock_prefixes().await?;
                let mut line = node.request(b"lru_crawler metadump all\r\n").await?;
                while line == "OK" || dumped_key(&line).is_some_and(|key| node.locks.cover(&key)) {
                    line = node.line().await?;
                }
                Ok(line)
            };
            if with_timeout(timeout, address, first_line).await? != "END" {
                return Ok(());
            }
        }
        (self.records, self.used_bytes) = (0, 0);
        Ok(())
    }

    /// Whether there was no failover, move, restart or flush since `earlier`.
    pub(crate) fn is_continuation_of(&self, earlier: &Self) -> bool {
        // In a container, a restarted node has the same process ID.
        let is_older = self.uptimes.iter().zip(&earlier.uptimes).all(|(now, then)| now >= then);
        self.topology == earlier.topology && self.processes == earlier.processes && is_older
    }
}
