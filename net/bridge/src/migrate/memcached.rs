//! A memcached as the old server: `lru_crawler` lists its keys, and `watch` reports changes.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use tokio::task::JoinSet;

use super::changed_keys::ChangedKeys;
use super::key_dump::{KeyDump, key_field};
use super::old_server::{KeyList, OldServer, Original, ServerUrl, TOO_LARGE};
use crate::cache::{CacheConfig, CacheConnection};
use crate::change::{Action, Change};
use crate::error::Result;

pub(super) struct Memcached {
    config: CacheConfig,
    connection: CacheConnection,
    timeout: Duration,
    watcher: JoinSet<()>,
    /// The lines of `stats` that count dropped reports.
    drop_counters: Vec<Bytes>,
}

impl Memcached {
    /// Connects. If `changed` is given, every key that the server reports as changed is added to
    /// it.
    pub async fn connect(
        url: &ServerUrl,
        timeout: Duration,
        changed: Option<Arc<ChangedKeys>>,
    ) -> Result<Self> {
        let (config, connection) = (url.access.clone(), url.access.connect().await?);
        let mut server = Self {
            config,
            connection,
            timeout,
            watcher: JoinSet::new(),
            drop_counters: Vec::new(),
        };
        if let Some(changed) = changed {
            server.watch(changed).await?;
            server.has_dropped_reports().await?;
        }
        Ok(server)
    }

    async fn watch(&mut self, changed: Arc<ChangedKeys>) -> Result<()> {
        let mut log = self.config.connect().await?;
        if log.request(b"watch mutations deletions\r\n").await? != "OK" {
            let reply = log.request(b"watch mutations\r\n").await?;
            if reply != "OK" {
                return Err(log.unexpected(&reply).context("cannot follow changes (use --once)"));
            }
            let effect = "copies of deleted keys stay until the next check";
            tracing::warn!("{}: this memcached does not report deletes: {effect}", log.address());
        }
        self.watcher.spawn(async move {
            while let Ok(line) = log.line().await {
                match key_field(&line) {
                    Some(key) => changed.add(key),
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
        let before = std::mem::take(&mut self.drop_counters);
        let mut line = self.connection.request(b"stats\r\n").await?;
        while let Some(stat) = line.strip_prefix(b"STAT ") {
            if stat.starts_with(b"log_worker_dropped") || stat.starts_with(b"log_watcher_skipped") {
                self.drop_counters.push(line);
            }
            line = self.connection.line().await?;
        }
        Ok(self.drop_counters != before)
    }

    fn keys(&self) -> Box<dyn KeyList> {
        Box::new(KeyDump::start(&self.config, self.connection.address(), self.timeout))
    }

    async fn fetch(&mut self, keys: &[Bytes], value_bytes_max: usize) -> Result<Vec<Original>> {
        let original = |record: Option<Change>| match record.map(|record| record.action) {
            Some(Action::Set { value, .. }) if value.len() > value_bytes_max => Err(TOO_LARGE),
            action => Ok(action.unwrap_or(Action::Delete)),
        };
        Ok(self.connection.fetch(keys).await?.into_iter().map(original).collect())
    }
}
