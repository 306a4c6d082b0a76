//! Finds out what a server supports, without changing any record.

use ringcache_protocol::client::ServerStats;

use super::locks::LockPrefixes;
use super::{CacheConfig, CacheConnection};
use crate::error::Result;

/// The default of `-m`, which is assumed for a proxy that reports no limit.
const MEMORY_BYTES: u64 = 64 << 20;
/// memcached reads expiry times as signed 32-bit numbers.
const MEMCACHED_EXPIRES_MAX: u32 = i32::MAX as u32;
/// Deletes a key that never exists. A replica refuses any write, and an old memcached the flag `E`.
pub(crate) const WRITE_PROBE: &[u8] = b"md ~bridge:probe C1 E1\r\n";
/// There is no class 0, so a server that allows dumps replies `BADCLASS` instead of starting one.
pub(crate) const DUMP_PROBE: &[u8] = b"lru_crawler metadump 0\r\n";

const SMALL_CAS: &str = "--small-cas";

/// The flag with which a server returns other CAS uniques than it stores, from `stats settings`.
pub(crate) fn flag_that_hides_uniques(settings: &ServerStats) -> Option<&'static str> {
    if settings.text("cas_enabled") == Some("no") {
        Some("-C")
    } else {
        settings.text("ringcache_small_cas").map(|_| SMALL_CAS)
    }
}

/// Returns the reason and the remedy if the `reply` to [`WRITE_PROBE`] shows that a server cannot
/// set CAS uniques.
pub(crate) fn old_memcached(address: &str, stats: &ServerStats, reply: &[u8]) -> Option<String> {
    reply.starts_with(b"CLIENT_ERROR invalid").then(|| {
        let version = stats.text("version").unwrap_or("of an old version").escape_debug();
        format!(
            "{address} is memcached {version}, which cannot store the versions of changes: use \
             Ringcache, or memcached 1.6.27 or later"
        )
    })
}

/// The properties of a server that matter to a target.
pub(super) struct ServerTraits {
    pub(super) memory_bytes: u64,
    /// Why the server cannot store versions, and the remedy.
    pub(super) no_versions: Option<String>,
    pub(super) is_ringcache: bool,
    pub(super) cluster: Option<String>,
}

impl ServerTraits {
    /// Connects to the next server that accepts writes.
    pub(super) async fn connect(config: &CacheConfig) -> Result<(CacheConnection, Self)> {
        let mut others = config.servers.len().saturating_sub(1);
        loop {
            let mut connection = config.connect().await?;
            match Self::probe(&mut connection).await {
                Err(error) if error.is_transient() && others > 0 => others -= 1,
                result => return result.map(|server| (connection, server)),
            }
        }
    }

    async fn probe(connection: &mut CacheConnection) -> Result<Self> {
        let stats = connection.stats("stats").await?;
        let settings = connection.stats("stats settings").await?;
        let (reply, address) = (connection.request(WRITE_PROBE).await?, connection.address());
        let no_versions = if let Some(reason) = old_memcached(address, &stats, &reply) {
            Some(reason)
        } else if reply != "NF" && reply != "EX" {
            return Err(connection.unexpected(&reply).context("cannot write"));
        } else {
            flag_that_hides_uniques(&settings).map(|flag| {
                format!("{address} cannot store the versions of changes: start it without {flag}")
            })
        };
        connection.locks = LockPrefixes::of(&settings);
        // With `--small-cas`, a node stores whole versions, and only returns them cut.
        connection.stores_versions =
            no_versions.is_none() || flag_that_hides_uniques(&settings) == Some(SMALL_CAS);
        let is_ringcache = stats.text("ringcache_version").is_some();
        if !is_ringcache {
            connection.expires_max = MEMCACHED_EXPIRES_MAX;
        }
        let memory_bytes = stats.number("limit_maxbytes").filter(|bytes| *bytes > 0);
        Ok(Self {
            memory_bytes: memory_bytes.unwrap_or(MEMORY_BYTES),
            no_versions,
            is_ringcache,
            cluster: stats.cluster_id(),
        })
    }

    /// The shortest dump in which every key is unambiguous.
    pub(super) fn dump_command(&self) -> &'static [u8] {
        match self.is_ringcache {
            true => b"lru_crawler mgdump hash\r\n",
            false => b"lru_crawler metadump hash\r\n",
        }
    }
}

/// Returns the reason and the remedy if the server does not list its keys.
pub(super) async fn probe_dump(connection: &mut CacheConnection) -> Result<Option<String>> {
    let reply = connection.request(DUMP_PROBE).await?;
    Ok(dump_refusal(connection, &reply))
}

/// Returns the reason and the remedy if `reply` says that dumps are forbidden or unknown.
pub(super) fn dump_refusal(connection: &CacheConnection, reply: &[u8]) -> Option<String> {
    let is_refused =
        reply == b"ERROR" || reply.starts_with(b"CLIENT_ERROR") || reply.ends_with(b"not allowed");
    is_refused.then(|| {
        let reply = connection.unexpected(reply);
        format!(
            "the cache refuses to list its keys ({reply}): start it without -X, --disable-admin \
             and -o no_lru_crawler"
        )
    })
}
