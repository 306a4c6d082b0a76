//! The state of the new cache as a whole.

use std::time::Duration;

use crate::cache::{
    CacheConfig, CacheConnection, DUMP_PROBE, Primaries, WRITE_PROBE, flag_that_hides_uniques,
    old_memcached,
};
use crate::error::{Error, Result, with_timeout};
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
    /// The process ID of each primary.
    pids: Vec<Option<u64>>,
    cluster: Option<String>,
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

    /// Errors: the memcached or Ringcache at `old` is a part of this cache, under any name.
    pub async fn check_differs_from(&self, old: &ServerUrl) -> Result<()> {
        let mut source = old.access.connect().await.map_err(|error| old.explain(error))?;
        let stats = source.stats("stats").await?;
        let mut is_same = self.cluster.is_some() && self.cluster == stats.cluster_id();
        for (address, pid) in self.primaries.addresses.iter().zip(&self.pids) {
            if pid.is_some() && *pid == stats.number("pid") {
                let mut target = CacheConnection::open(&self.access, address).await?;
                is_same |= target.leads_to_same_process(&mut source).await?;
            }
        }
        if is_same {
            return Err(Error::fatal(format!(
                "{} is both an old server and the new cache: name the new cache with --to",
                old.address()
            )));
        }
        Ok(())
    }

    /// Errors: the servers in `--to` are not one cache, or are a memcached that is too old.
    pub async fn check_usable(&self, timeout: Duration) -> Result<()> {
        match &self.access.servers[..] {
            _ if self.cluster.is_some() => Ok(()),
            _ if self.is_ringcache => check_single_primary(&self.access, timeout).await,
            [address] => with_timeout(timeout, address, check_version(&self.access, address)).await,
            _ => Err(Error::fatal(
                "the new cache is not Ringcache, so one server in --to would get the keys of all: \
                 name only one memcached",
            )),
        }
    }

    async fn add_node(&mut self, address: &str) -> Result<()> {
        let mut node = CacheConnection::open(&self.access, address).await?;
        let (stats, settings) = (node.stats("stats").await?, node.stats("stats settings").await?);
        let number = |name| stats.number(name).unwrap_or(0);
        if let Some(flag) = flag_that_hides_uniques(&settings) {
            return Err(Error::fatal(format!(
                "{address} has {flag}, but the migration recognizes its copies by their CAS \
                 uniques: start the new cache without that flag, and add it afterwards"
            )));
        }
        self.pids.push(stats.number("pid"));
        self.cluster = stats.cluster_id();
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

async fn check_version(access: &CacheConfig, address: &str) -> Result<()> {
    let mut server = CacheConnection::open(access, address).await?;
    let stats = server.stats("stats").await?;
    let reply = server.request(WRITE_PROBE).await?;
    old_memcached(address, &stats, &reply).map_or(Ok(()), |reason| Err(Error::fatal(reason)))
}

/// Errors: two of the servers are separate caches, of which only one would get keys.
async fn check_single_primary(access: &CacheConfig, timeout: Duration) -> Result<()> {
    let mut first: Option<CacheConnection> = None;
    for address in &access.servers {
        let asking = async {
            let mut node = CacheConnection::open(access, address).await?;
            let role = node.stats("stats replication").await?;
            if matches!(role.text("role"), Some("replica" | "peer")) {
                return Ok(false);
            }
            let Some(first) = &mut first else {
                first = Some(node);
                return Ok(false);
            };
            Ok(!first.leads_to_same_process(&mut node).await?)
        };
        // A server that is down is no error, because the others take its place.
        if with_timeout(timeout, address, asking).await.unwrap_or(false) {
            return Err(Error::fatal(format!(
                "{address} and another server in --to are separate caches, and one of them would \
                 get all keys: join them into a cluster, or name only one"
            )));
        }
    }
    Ok(())
}
