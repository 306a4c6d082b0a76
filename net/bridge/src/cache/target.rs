//! A cache as the target of a pipeline: coalesces a batch, checks delete markers, and writes over
//! several connections.

use std::collections::HashMap;
use std::collections::hash_map::Entry;

use async_trait::async_trait;
use futures_util::future::join_all;

use super::{CacheConfig, CacheConnection, MARKER_PREFIX, conditional, dumped_key, markers};
use crate::change::{Action, BATCH_CHANGES_MAX, Change, Condition};
use crate::error::{Error, Result};
use crate::pipeline::{PipelineContext, Target, WriteOutcome};

const REMEMBER_DELETES_SECONDS: u32 = 600;
/// Large batches are divided among this number of connections, so that several workers parse them.
const CONNECTIONS_MAX: usize = 4;
const CHANGES_PER_CONNECTION: usize = BATCH_CHANGES_MAX / CONNECTIONS_MAX;

pub(super) struct CacheTarget {
    pipeline: String,
    config: CacheConfig,
    connection: CacheConnection,
    /// Additional connections to the same server, opened by the first large batch.
    extra: Vec<CacheConnection>,
}

#[async_trait(?Send)]
impl Target for CacheTarget {
    async fn write(&mut self, mut changes: &[Change]) -> Result<WriteOutcome> {
        let mut outcome = WriteOutcome::default();
        while let Some(first) = changes.first() {
            if first.action == Action::Clear {
                self.clear(first).await?;
                changes = &changes[1..];
                continue;
            }
            let (distinct, used) = coalesce(changes);
            outcome.superseded += (used - distinct.len()) as u64;
            self.apply(distinct, &mut outcome).await?;
            changes = &changes[used..];
        }
        // After a conflict it is unknown which value is newer, so delete the key.
        let conflicts: Vec<_> =
            outcome.conflicts.iter().cloned().map(Change::invalidation).collect();
        self.apply(conflicts.iter().collect(), &mut outcome).await?;
        Ok(outcome)
    }
}

impl CacheTarget {
    pub(super) async fn open(config: &CacheConfig, cx: &PipelineContext) -> Result<Self> {
        let connection = config.connect().await?;
        Ok(Self {
            pipeline: cx.name.clone(),
            config: config.clone(),
            connection,
            extra: Vec::new(),
        })
    }

    async fn apply(&mut self, mut changes: Vec<&Change>, outcome: &mut WriteOutcome) -> Result<()> {
        let connection = &mut self.connection;
        let seconds = self.config.remember_deletes.unwrap_or(REMEMBER_DELETES_SECONDS);
        if seconds > 0 {
            markers::write(connection, &changes, seconds).await?;
        }
        let mut deleted = Vec::new();
        for at in markers::find_deleted(connection, &changes).await?.into_iter().rev() {
            deleted.push(changes.swap_remove(at));
        }
        outcome.superseded += deleted.len() as u64;
        self.apply_in_parallel(&changes, outcome).await?;
        let connection = &mut self.connection;
        let deleted_meanwhile = markers::find_deleted(connection, &changes).await?;
        deleted.extend(deleted_meanwhile.into_iter().map(|at| changes[at]));
        // Also delete the values that were not sent: an interrupted attempt may have stored them.
        let undo = |change: &Change| Change { action: Action::Delete, ..change.clone() };
        let deletes: Vec<_> = deleted.into_iter().map(undo).collect();
        conditional::apply(connection, &deletes, &mut WriteOutcome::default()).await
    }

    async fn apply_in_parallel(
        &mut self,
        changes: &[&Change],
        outcome: &mut WriteOutcome,
    ) -> Result<()> {
        let parts =
            changes.chunks(changes.len().div_ceil(CONNECTIONS_MAX).max(CHANGES_PER_CONNECTION));
        while self.extra.len() + 1 < parts.len() {
            self.extra.push(CacheConnection::open(&self.config, self.connection.address()).await?);
        }
        let connections = std::iter::once(&mut self.connection).chain(&mut self.extra);
        let writes = connections.zip(parts).map(|(connection, part)| async move {
            let mut outcome = WriteOutcome::default();
            conditional::apply(connection, part.iter().copied(), &mut outcome)
                .await
                .map(|()| outcome)
        });
        // Awaits every write even if one fails, so that no command is in flight during a retry.
        for part in join_all(writes).await {
            let WriteOutcome { rejected, superseded, conflicts } = part?;
            outcome.rejected.extend(rejected);
            outcome.superseded += superseded;
            outcome.conflicts.extend(conflicts);
        }
        Ok(())
    }

    /// Deletes all keys with the prefix of `clear`. Cost: lists every key of the cache.
    async fn clear(&mut self, clear: &Change) -> Result<()> {
        tracing::info!("{}: deleting the keys `{}*`", self.pipeline, clear.key.escape_ascii());
        let primaries = self.connection.primaries().await?;
        for address in &primaries.addresses {
            self.clear_node(address, clear).await?;
        }
        if self.connection.primaries().await? != primaries {
            return Err(Error::transient("the cluster changed while its keys were listed"));
        }
        Ok(())
    }

    async fn clear_node(&mut self, address: &str, clear: &Change) -> Result<()> {
        let mut dump = CacheConnection::open(&self.config, address).await?;
        let mut line = dump.request(b"lru_crawler mgdump hash\r\n").await?;
        if line == "OK" {
            line = dump.line().await?;
        }
        let mut deletes = Vec::new();
        while line != "EN" {
            let key = dumped_key(&line);
            let key = key.ok_or_else(|| dump.unexpected(&line).context("cannot list the keys"))?;
            if key.starts_with(&clear.key) && !key.starts_with(MARKER_PREFIX) {
                deletes.push(Change::new(key, Action::Delete, clear.condition));
            }
            line = dump.line().await?;
            if deletes.len() == BATCH_CHANGES_MAX || line == "EN" {
                conditional::apply(&mut self.connection, &deletes, &mut WriteOutcome::default())
                    .await?;
                deletes.clear();
            }
        }
        Ok(())
    }
}

/// Coalesces a prefix of `changes` to one change per key. Returns these changes and the length of
/// the prefix. The prefix ends before a clear, and before a second change of a key if only the
/// cache can decide which of the two wins.
fn coalesce(changes: &[Change]) -> (Vec<&Change>, usize) {
    let mut distinct: Vec<&Change> = Vec::with_capacity(changes.len());
    let mut indexes = HashMap::with_capacity(changes.len());
    for (used, change) in changes.iter().enumerate() {
        if change.action == Action::Clear {
            return (distinct, used);
        }
        let earlier = match indexes.entry(&change.key[..]) {
            Entry::Occupied(entry) => &mut distinct[*entry.get()],
            Entry::Vacant(entry) => {
                entry.insert(distinct.len());
                distinct.push(change);
                continue;
            }
        };
        match (earlier.condition, change.condition) {
            (Condition::Version(old), Condition::Version(new)) => {
                if new > old || new == old && change.action == Action::Delete {
                    *earlier = change;
                }
            }
            (_, Condition::Always | Condition::Newest) => *earlier = change,
            _ => return (distinct, used),
        }
    }
    (distinct, changes.len())
}
