//! A cache as the target of a pipeline: coalesces a batch, checks delete markers, and writes over
//! several connections.

use std::collections::hash_map::Entry;

use async_trait::async_trait;
use futures_util::future::join_all;
use rustc_hash::{FxBuildHasher, FxHashMap};

use super::audit::LoadAudit;
use super::buckets::Refusal;
use super::journal::KeyFate;
use super::markers::{self, MarkerWriter};
use super::server::ServerTraits;
use super::{CacheConfig, CacheConnection, clear, conditional};
use crate::change::{Action, BATCH_CHANGES_MAX, Change, Condition};
use crate::error::{Error, Result};
use crate::gap::Gap;
use crate::pipeline::{PipelineContext, Target, WriteOutcome};

/// Large batches are divided among this number of connections, so that several workers parse them.
const CONNECTIONS_MAX: usize = 4;
const CHANGES_PER_CONNECTION: usize = BATCH_CHANGES_MAX / CONNECTIONS_MAX;

pub(super) struct CacheTarget {
    cx: PipelineContext,
    config: CacheConfig,
    server: ServerTraits,
    connection: CacheConnection,
    /// Additional connections to the same server, opened by the first large batch.
    extra: Vec<CacheConnection>,
    markers: MarkerWriter,
    /// `None` if the source has no end.
    audit: Option<LoadAudit>,
    has_shortened_expiry: bool,
}

#[async_trait(?Send)]
impl Target for CacheTarget {
    async fn write(&mut self, mut changes: &[Change]) -> Result<WriteOutcome> {
        self.check_support(changes)?;
        let mut outcome = WriteOutcome::default();
        while let Some(first) = changes.first() {
            if first.action == Action::Clear {
                self.clear(first, &mut outcome).await?;
                changes = &changes[1..];
                continue;
            }
            let (distinct, used) = coalesce(changes);
            outcome.superseded += (used - distinct.len()) as u64;
            // A delete needs its marker even if a later change of the key has replaced it.
            self.markers.write(&mut self.connection, &changes[..used]).await?;
            self.apply(distinct, &mut outcome).await?;
            changes = &changes[used..];
        }
        if !outcome.conflicts.is_empty() {
            // After a conflict it is unknown which value is newer, so delete the key.
            let conflicts: Vec<_> =
                outcome.conflicts.iter().cloned().map(Change::invalidation).collect();
            self.markers.write(&mut self.connection, &conflicts).await?;
            self.apply(conflicts.iter().collect(), &mut outcome).await?;
        }
        Ok(outcome)
    }

    async fn finish(&mut self) -> Result<()> {
        match self.audit.take() {
            Some(audit) => audit.finish(&self.config, &mut self.connection, &self.cx).await,
            None => Ok(()),
        }
    }
}

impl CacheTarget {
    pub(super) async fn open(config: &CacheConfig, cx: &PipelineContext) -> Result<Self> {
        let (mut connection, server) = ServerTraits::connect(config).await?;
        let config = &CacheConfig { cluster: server.cluster.clone(), ..config.clone() };
        config.workload.check(config, &server, &mut connection, cx).await?;
        let audit = match config.workload.journal.as_ref().filter(|_| !cx.dry_run) {
            Some(path) => Some(LoadAudit::open(path, config, &mut connection, cx).await?),
            None => None,
        };
        Ok(Self {
            cx: cx.clone(),
            config: config.clone(),
            markers: MarkerWriter::new(&cx.name, config.marker_seconds(), server.memory_bytes),
            server,
            connection,
            extra: Vec::new(),
            audit,
            has_shortened_expiry: false,
        })
    }

    /// Fails if the server cannot apply `changes`, and warns if it cannot apply them exactly.
    fn check_support(&mut self, changes: &[Change]) -> Result<()> {
        if let Some(reason) = &self.server.no_versions
            && changes.iter().any(|it| it.version().is_some() || self.markers.remembers(it))
        {
            return Err(Error::fatal(reason));
        }
        let latest = self.connection.expires_max;
        let is_later =
            |it: &Change| matches!(it.action, Action::Set { expires, .. } if expires > latest);
        if latest < u32::MAX && !self.has_shortened_expiry && changes.iter().any(is_later) {
            let (name, address) = (&self.cx.name, self.connection.address());
            tracing::warn!(
                "{name}: {address} is a memcached, whose clock ends on 19 January 2038: values \
                 with a later expiry will expire on that day"
            );
            self.has_shortened_expiry = true;
        }
        Ok(())
    }

    async fn apply(&mut self, mut changes: Vec<&Change>, outcome: &mut WriteOutcome) -> Result<()> {
        let earlier_rejections = outcome.rejected.len();
        let mut refused = Vec::new();
        let found = markers::find_refused(&mut self.connection, &changes).await?;
        for (at, refusal) in found.into_iter().rev() {
            outcome.superseded += u64::from(refusal == Refusal::Deleted);
            refused.push((changes.swap_remove(at), refusal));
        }
        self.apply_in_parallel(&changes, outcome).await?;
        let meanwhile = markers::find_refused(&mut self.connection, &changes).await?;
        refused.extend(meanwhile.into_iter().map(|(at, refusal)| (changes[at], refusal)));
        let absent = self.withdraw(&refused, outcome).await?;
        let Some(audit) = &mut self.audit else { return Ok(()) };
        let rejected = outcome.rejected[earlier_rejections..].iter();
        let rejected = rejected.filter_map(|it| Some((&it.key.as_ref()?[..], KeyFate::Removed)));
        let written = changes.iter().map(|change| (&change.key[..], KeyFate::of(change)));
        audit.journal.append(written.chain(absent).chain(rejected))
    }

    /// Deletes refused values, including those that were not sent: an interrupted attempt may have
    /// stored them. Returns the keys that are left without a value.
    async fn withdraw<'a>(
        &mut self,
        refused: &[(&'a Change, Refusal)],
        outcome: &mut WriteOutcome,
    ) -> Result<Vec<(&'a [u8], KeyFate)>> {
        let undo = |(change, _): &(&Change, _)| {
            Change::new(change.key.clone(), Action::Delete, change.condition)
        };
        let deletes: Vec<_> = refused.iter().map(undo).collect();
        conditional::apply(&mut self.connection, &deletes, &mut WriteOutcome::default()).await?;
        let (in_doubt, deleted): (Vec<_>, Vec<_>) =
            refused.iter().copied().partition(|(_, refusal)| *refusal == Refusal::Floor);
        let keys: Vec<_> = in_doubt.iter().map(|(change, _)| change.key.clone()).collect();
        let newer = self.connection.cas_uniques(&keys).await?;
        let lost = in_doubt.iter().zip(newer).filter(|(_, unique)| unique.is_none());
        let mut absent: Vec<_> =
            lost.map(|(&(change, _), _)| (&change.key[..], KeyFate::Refused)).collect();
        outcome.superseded += (in_doubt.len() - absent.len()) as u64;
        self.count_refused(&absent);
        absent.extend(deleted.iter().map(|&(change, _)| (&change.key[..], KeyFate::Removed)));
        Ok(absent)
    }

    fn count_refused(&self, keys: &[(&[u8], KeyFate)]) {
        let Some((first, _)) = keys.first() else { return };
        let count = keys.len() as u64;
        let total = self.cx.progress.update(|counts| {
            counts.refused += count;
            counts.refused
        });
        if total == count {
            let (name, first) = (&self.cx.name, first.escape_ascii());
            tracing::warn!(
                "{name}: packed delete markers refuse values that may be older than a delete, \
                 such as that of {first}: these keys are not cached"
            );
        }
    }

    async fn apply_in_parallel(
        &mut self,
        changes: &[&Change],
        outcome: &mut WriteOutcome,
    ) -> Result<()> {
        let parts =
            changes.chunks(changes.len().div_ceil(CONNECTIONS_MAX).max(CHANGES_PER_CONNECTION));
        while self.extra.len() + 1 < parts.len() {
            let mut extra = CacheConnection::open(&self.config, self.connection.address()).await?;
            extra.expires_max = self.connection.expires_max;
            extra.locks = self.connection.locks.clone();
            self.extra.push(extra);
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

    async fn clear(&mut self, clear: &Change, outcome: &mut WriteOutcome) -> Result<()> {
        tracing::info!("{}: deleting the keys `{}*`", self.cx.name, clear.key.escape_ascii());
        let command = self.server.dump_command();
        let left = clear::delete_prefix(&self.config, &mut self.connection, command, clear).await?;
        outcome.rejected.extend(left);
        if self.connection.stats("stats settings").await?.number("site") > Some(0) {
            let cause = "a delete of a prefix cannot find the keys that only another site has";
            Gap::in_source(cause).report(&self.cx.name, &self.cx.progress);
        }
        match &mut self.audit {
            Some(audit) => audit.journal.append([(&clear.key[..], KeyFate::Cleared)]),
            None => Ok(()),
        }
    }
}

/// Coalesces a prefix of `changes` to one change per key. Returns these changes and the length of
/// the prefix. The prefix ends before a clear, and before a second change of a key if only the
/// cache can decide which of the two wins.
fn coalesce(changes: &[Change]) -> (Vec<&Change>, usize) {
    let mut distinct: Vec<&Change> = Vec::with_capacity(changes.len());
    let mut indexes = FxHashMap::with_capacity_and_hasher(changes.len(), FxBuildHasher);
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
                if new > old || new == old && change.wins_ties() && earlier.action != Action::Delete
                {
                    *earlier = change;
                }
            }
            (_, Condition::Always | Condition::Newest) => *earlier = change,
            _ => return (distinct, used),
        }
    }
    (distinct, changes.len())
}
