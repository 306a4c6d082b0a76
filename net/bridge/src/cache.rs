//! A client for a Ringcache node, a cluster or a memcached, and the target that writes to it.
//!
//! - `connection`: pipelined meta commands. `binary`: the keys that they cannot name.
//! - `conditional`: applies changes only if their conditions hold.
//! - `markers`, `buckets`: remember the versions of deleted keys.
//! - `clear`: deletes the keys with a prefix.
//! - `server`, `workload`: what a server supports, and what a pipeline needs of it.
//! - `locks`: the keys that the bridge must leave alone.
//! - `journal`, `audit`: find the records of a load that the cache has not kept.
//! - `continuity`: notices what the cache loses while a pipeline follows changes.
//! - `saved_record`, `bulk`: store and compare the records of a backup.
//! - `inventory`: what a cache holds, and what it has room for.
//! - `route`: how its nodes can be reached.
//! - `target`: implements [`Target`] with these parts.

mod audit;
mod binary;
mod buckets;
mod bulk;
mod clear;
mod conditional;
mod connection;
mod continuity;
mod inventory;
mod journal;
mod locks;
mod markers;
mod route;
mod saved_record;
mod server;
mod target;
mod workload;

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use serde::Deserialize;

pub(crate) use self::bulk::{CacheSession, ExistingKeys, StoreCounts};
pub(crate) use self::clear::{FILE_ERROR, list as list_keys, read_key, write_key};
pub(crate) use self::connection::{
    CacheConnection, INVALID_KEY, Primaries, RELATIVE_SECONDS_MAX, dumped_key, push_command,
    push_number, push_store,
};
pub(crate) use self::inventory::CacheInventory;
pub(crate) use self::locks::RESERVED_FOR_LOCKS;
pub(crate) use self::markers::MARKER_PREFIX;
use self::route::Route;
pub(crate) use self::saved_record::{Comparison, SavedRecord};
pub(crate) use self::server::{DUMP_PROBE, WRITE_PROBE, flag_that_hides_uniques, old_memcached};
pub(crate) use self::workload::{CacheWorkload, Likelihood};
use crate::error::{Error, Result};
use crate::pipeline::{PipelineContext, Target, TargetWatch};
use crate::tls::TlsConfig;

const REMEMBER_DELETES_SECONDS: u32 = 600;

/// The addresses and credentials of a cache: `type = "cache"` as a target.
#[derive(Clone, Default, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct CacheConfig {
    /// Nodes of one cache. One of them is used at a time.
    pub(crate) servers: Vec<String>,
    pub(crate) user: Option<String>,
    pub(crate) password: Option<String>,
    pub(crate) tls: Option<TlsConfig>,
    /// For how many seconds a delete prevents older versions from restoring the key.
    pub(crate) remember_deletes: Option<u32>,
    /// The number of connection attempts, shared by all clones. Each attempt uses the next server,
    /// so a retry avoids one that hangs or refuses writes.
    #[serde(skip)]
    pub(crate) attempts: Arc<AtomicUsize>,
    /// What the pipeline's source will send.
    #[serde(skip)]
    pub(crate) workload: CacheWorkload,
    #[serde(skip)]
    pub(crate) route: Route,
    /// The ID of the cluster, once it is known. Each new connection must lead to this cluster.
    #[serde(skip)]
    pub(crate) cluster: Option<String>,
}

impl CacheConfig {
    /// Connects to the next server that can be reached, and logs in.
    pub(crate) async fn connect(&self) -> Result<CacheConnection> {
        let mut failure = Error::fatal("`servers` is empty: add \"HOST:PORT\" of a node");
        for _ in &self.servers {
            let next = self.attempts.fetch_add(1, Ordering::Relaxed) % self.servers.len();
            match CacheConnection::open(self, &self.servers[next]).await {
                Err(error) if error.is_transient() => failure = error,
                result => return result,
            }
        }
        Err(failure)
    }

    /// Like [`Self::connect`], but starts with the server that was chosen last.
    pub(crate) async fn connect_to_same(&self) -> Result<CacheConnection> {
        let last = self.attempts.load(Ordering::Relaxed).saturating_sub(1);
        Self { attempts: Arc::new(last.into()), ..self.clone() }.connect().await
    }

    /// Returns this configuration, limited to the cluster that `connection` leads to.
    pub(crate) async fn of_cluster_at(&self, connection: &mut CacheConnection) -> Result<Self> {
        let cluster = connection.stats("stats").await?.cluster_id();
        Ok(Self { cluster, ..self.clone() })
    }

    fn marker_seconds(&self) -> u32 {
        self.remember_deletes.unwrap_or(REMEMBER_DELETES_SECONDS)
    }

    pub(crate) fn watch(&self) -> Box<dyn TargetWatch> {
        Box::new(continuity::CacheWatch::new(self))
    }

    /// Asks the cache for a text that identifies it.
    pub(crate) async fn identity(&self) -> Result<String> {
        continuity::CacheWatch::new(self).identity().await
    }

    /// Connects, and returns the cache as a target.
    pub(crate) async fn open(&self, cx: &PipelineContext) -> Result<Box<dyn Target>> {
        Ok(Box::new(target::CacheTarget::open(self, cx).await?))
    }
}
