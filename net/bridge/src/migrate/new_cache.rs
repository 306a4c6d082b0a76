//! The state of the new cache before a migration writes to it.

use std::time::Duration;

use super::memcached::read_stats;
use crate::cache::{CacheConfig, CacheConnection, DUMP_PROBE};
use crate::error::{Result, with_timeout};
use crate::server_url::ServerUrl;

/// The state of all primaries of the new cache together.
#[derive(Clone, Copy, Default)]
pub(super) struct NewCacheState {
    /// The cache's keys cannot be listed, so a migration finds only the copies that it remembers.
    pub forbids_dumps: bool,
    pub has_records: bool,
    pub has_evicted: bool,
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
        let mut state = Self::default();
        for address in primaries.addresses {
            with_timeout(timeout, &address, state.add_node(&access, &address)).await?;
        }
        Ok(state)
    }

    async fn add_node(&mut self, access: &CacheConfig, address: &str) -> Result<()> {
        let mut node = CacheConnection::open(access, address).await?;
        let names = ["curr_items", "evictions", "extstore_objects_evicted"];
        let [records, evictions, dropped] = read_stats(&mut node, names).await?;
        self.has_records |= records != Some(0);
        self.has_evicted |= evictions.max(dropped) > Some(0);
        let reply = node.request(DUMP_PROBE).await?;
        self.forbids_dumps |= reply.starts_with(b"CLIENT_ERROR") || reply.ends_with(b"not allowed");
        Ok(())
    }
}
