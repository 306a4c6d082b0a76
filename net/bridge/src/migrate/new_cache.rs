//! The state of the new cache as a whole.

use std::time::Duration;

use crate::cache::{CacheConfig, CacheConnection, DUMP_PROBE, Primaries};
use crate::error::{Result, with_timeout};
use crate::server_url::ServerUrl;

/// The state of all primaries of the new cache together.
#[derive(Default)]
pub(super) struct NewCacheState {
    /// It leads to this cluster only.
    pub access: CacheConfig,
    pub primaries: Primaries,
    /// The cache's keys cannot be listed, so a migration finds only the copies that it remembers.
    pub forbids_dumps: bool,
    /// Whether it has `-M`.
    pub refuses_when_full: bool,
    pub is_ringcache: bool,
    pub has_records: bool,
    pub memory_bytes: u64,
    pub evictions: u64,
    flushes: u64,
}

impl NewCacheState {
    /// Asks each primary. `timeout` applies to each node.
    pub async fn read(url: &ServerUrl, timeout: Duration) -> Result<Self> {
        let finding = async {
            let mut entry = url.access.connect().await?;
            Ok((entry.primaries().await?, url.access.of_cluster_at(&mut entry).await?))
        };
        let found = with_timeout(timeout, "the new cache", finding).await;
        let (primaries, access) = found.map_err(|error| url.explain(error))?;
        let mut state = Self { access, ..Self::default() };
        for address in &primaries.addresses {
            with_timeout(timeout, address, state.add_node(address)).await?;
        }
        Ok(Self { primaries, ..state })
    }

    /// Whether there was no eviction, flush, failover or move since `earlier`.
    pub fn has_kept_all_since(&self, earlier: &Self) -> bool {
        (self.evictions, self.flushes) == (earlier.evictions, earlier.flushes)
            && self.primaries == earlier.primaries
    }

    async fn add_node(&mut self, address: &str) -> Result<()> {
        let mut node = CacheConnection::open(&self.access, address).await?;
        let (stats, settings) = (node.stats("stats").await?, node.stats("stats settings").await?);
        let number = |name| stats.number(name).unwrap_or(0);
        self.refuses_when_full |= settings.text("evictions") == Some("off");
        self.is_ringcache = stats.text("ringcache_version").is_some();
        self.has_records |= stats.number("curr_items") != Some(0);
        self.memory_bytes += number("limit_maxbytes");
        self.evictions += number("evictions") + number("extstore_objects_evicted");
        self.flushes += number("cmd_flush");
        let reply = node.request(DUMP_PROBE).await?;
        self.forbids_dumps |= reply.starts_with(b"CLIENT_ERROR") || reply.ends_with(b"not allowed");
        Ok(())
    }
}
