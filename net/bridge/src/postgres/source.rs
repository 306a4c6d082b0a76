//! The source that invalidates or refreshes the keys of committed changes.
//!
//! The log is only used to find the changed keys. Values come from a query for the current state,
//! so replaying the log after a crash cannot restore an older row
//! (docs/decisions/0050-bridge-ordering.md).

use std::collections::{BTreeMap, HashSet};
use std::time::{Duration, Instant};

use async_trait::async_trait;
use bytes::Bytes;
use ringcache_engine::Version;
use serde_json::Value;

use super::catalog::{self, ServerFacts, SlotFacts};
use super::encoding::WalEncoding;
use super::pgoutput::{Lsn, WalEvent};
use super::position::{FollowerPosition, LogMark};
use super::queries::{self, QUERIES_MAX, RefreshedValue};
use super::rules::Rule;
use super::shape::TableShape;
use super::stream::{self, WalStream};
use super::subscription::{Subscription, find_tables};
use super::wire::Oid;
use super::{PostgresConnection, probes, waits};
use crate::cache::CacheConnection;
use crate::change::{
    Action, BATCH_BYTES_MAX, BATCH_CHANGES_MAX, Batch, Change, Condition, Rejection, unix_time,
};
use crate::database::DatabaseConfig;
use crate::error::{Error, Result, with_timeout};
use crate::gap::Repair;
use crate::pipeline::{PipelineContext, Source};
use crate::rows::Row;

/// The log does not show that a table was dropped or has left the publication.
const CATALOG_CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// Each position costs a write to the disk, so they are reported at most this often.
const CHECKPOINT_INTERVAL: Duration = Duration::from_millis(200);
/// A batch of refreshes should take about this time, so that its values are fresh when written.
const REFRESH_TIME: Duration = Duration::from_millis(500);

/// The connections and rules of a pipeline.
pub(super) struct Follower {
    pub(super) cx: PipelineContext,
    pub(super) config: DatabaseConfig,
    pub(super) subscription: Subscription,
    pub(super) server: ServerFacts,
    pub(super) encoding: WalEncoding,
    pub(super) database: PostgresConnection,
    pub(super) stream: WalStream,
    pub(super) rules: Vec<Rule>,
}

/// What the start has to create in the database.
pub(super) struct MissingObjects {
    /// The statement that creates the publication.
    pub(super) publication: Option<String>,
    /// `None` if the slot is missing.
    pub(super) slot: Option<SlotFacts>,
    /// A gap that stops the start once the publication exists, which must precede any new slot.
    pub(super) refusal: Option<Error>,
}

/// The running source. It reads from the log only while no rule has pending work, which bounds its
/// memory.
pub(super) struct PostgresSource {
    follower: Follower,
    missing: MissingObjects,
    position: FollowerPosition,
    /// The end of the server's log at the start.
    end: LogMark,
    reported_at: Option<Instant>,
    /// How far the log was read at the last reported position.
    reported: Lsn,
    cache: Option<CacheConnection>,
    catalog_checked_at: Instant,
    /// The tables and partitions whose changes the position allows for.
    expected_tables: HashSet<Oid>,
    /// The timestamp of the latest commit, or `None` while the log is idle.
    committed_at: Option<u64>,
    /// The version of the last refresh. Used only if the target is not a cache.
    version: u64,
    /// The rule and the keys of the last refresh.
    refreshed: (usize, BTreeMap<Bytes, Row>),
    /// The number of keys for the next refresh, which follows the size of the values.
    refresh_keys: usize,
    /// A rejection may stop the bridge, so it is held back until the other keys of its transaction
    /// are written.
    rejected: Vec<Rejection>,
    /// The transaction that was incomplete at the first of these rejections.
    rejected_in: Option<u32>,
}

#[async_trait(?Send)]
impl Source for PostgresSource {
    fn initial_position(&self) -> Option<Value> {
        self.position.has_gap.then(|| self.position.encode())
    }

    fn repair(&mut self, repair: Repair) {
        self.position.has_gap |= repair.deletes_keys;
    }

    async fn activate(&mut self) -> Result<()> {
        let Follower { cx, subscription, server, database, stream, .. } = &mut self.follower;
        if let Some(create) = &self.missing.publication {
            stream.create_publication(create, database, cx).await?;
        }
        self.missing.refusal.take().map_or(Ok(()), Err)?;
        if cx.dry_run {
            server.check_free_slot()?;
            stream.create_slot(database, cx).await?;
        } else if self.missing.slot.is_none() {
            stream.create_slot(database, cx).await?;
            tracing::info!("{}: created the replication slot {}", cx.name, subscription.slot);
        }
        self.position.slot = Some(subscription.slot.clone());
        let checked = with_timeout(cx.timeout, "PostgreSQL", self.check_catalog()).await;
        // The schema may have changed during the wait, and nobody would read the new slot.
        if self.missing.slot.is_none() && checked.as_ref().is_err_and(|error| !error.is_transient())
        {
            self.follower.stream.drop_slot().await?;
        }
        checked?;
        self.follower.stream.start(&self.follower.encoding).await
    }

    async fn read(&mut self) -> Result<Option<Batch>> {
        if self.has_due_rejections() {
            let rejected = std::mem::take(&mut self.rejected);
            return Ok(Some(Batch { rejected, ..Batch::default() }));
        }
        if self.is_idle() {
            self.receive().await?;
        }
        self.follower.stream.send_status_if_due().await?;
        let batch = self.next_batch().await?;
        Ok(Some(Batch { position: self.due_position(), ..batch }))
    }

    /// A fast shutdown ends the connection for queries at once, but waits for the stream until all
    /// of its changes are confirmed. So the end of the first one must close the second.
    async fn attend(&mut self) -> Error {
        let Follower { database, stream, .. } = &mut self.follower;
        let closing = async {
            loop {
                if let Err(error) = database.socket().receive().await {
                    return error;
                }
            }
        };
        tokio::select! {
            error = closing => error,
            error = stream.keep_alive() => error,
        }
    }

    async fn reread(&mut self, keys: &[Bytes]) -> Result<Batch> {
        let (rule, mut refreshed) = std::mem::take(&mut self.refreshed);
        refreshed.retain(|key, _| keys.contains(key));
        self.changes_of(rule, refreshed).await
    }

    async fn commit(&mut self) -> Result<()> {
        self.follower.stream.confirm(self.reported);
        let lag = self.committed_at.map_or(Duration::ZERO, stream::age);
        self.follower.cx.progress.update(|counts| counts.lag = Some(lag));
        Ok(())
    }

    fn has_progressed(&self) -> bool {
        let start = self.missing.slot.as_ref().map_or(self.end.lsn, |slot| slot.confirmed);
        self.reported > start || self.reported >= self.end.lsn
    }
}

impl PostgresSource {
    pub(super) fn new(
        follower: Follower,
        missing: MissingObjects,
        position: FollowerPosition,
        end: LogMark,
        cache: Option<CacheConnection>,
    ) -> Self {
        Self {
            follower,
            missing,
            position,
            end,
            reported_at: None,
            reported: 0,
            cache,
            catalog_checked_at: Instant::now(),
            expected_tables: HashSet::new(),
            committed_at: None,
            version: 0,
            refreshed: Default::default(),
            refresh_keys: 1,
            rejected: Vec::new(),
            rejected_in: None,
        }
    }

    fn is_idle(&self) -> bool {
        self.follower.rules.iter().all(Rule::is_idle)
    }

    /// A position says that no keys have to be deleted, which only holds after pending work.
    fn due_position(&mut self) -> Option<Value> {
        let is_due = self.reported_at.is_none_or(|at| at.elapsed() >= CHECKPOINT_INTERVAL);
        let lsn = self.follower.stream.received();
        if !is_due || !self.is_idle() || self.follower.cx.dry_run {
            return None;
        }
        if self.rejected.is_empty() && lsn > 0 {
            (self.reported_at, self.reported) = (Some(Instant::now()), lsn);
            let saved = self.position.read.as_ref().map_or(0, |read| read.lsn);
            self.position.read = Some(LogMark { lsn: lsn.max(saved), ..self.end.clone() });
        }
        Some(self.position.encode())
    }

    fn reject(&mut self, rejected: Vec<Rejection>) {
        if self.rejected.is_empty() {
            self.rejected_in = self.follower.stream.open_xid();
        }
        self.rejected.extend(rejected);
    }

    fn has_due_rejections(&self) -> bool {
        let is_open =
            self.rejected_in.is_some_and(|it| self.follower.stream.open_xid() == Some(it));
        !self.rejected.is_empty() && self.is_idle() && !is_open
            || self.rejected.len() >= BATCH_CHANGES_MAX
    }

    /// Turns the next changes in the log into pending work.
    async fn receive(&mut self) -> Result<()> {
        let received = self.follower.stream.receive().await?;
        self.committed_at.take_if(|_| received.xids.is_empty());
        for event in &received.events {
            let rules = self.follower.rules.iter_mut();
            match event {
                WalEvent::Begin { committed_at, .. } => self.committed_at = Some(*committed_at),
                WalEvent::Commit { .. } => {}
                WalEvent::Row(change) => rules.for_each(|rule| rule.handle_row(change)),
                WalEvent::Truncate(tables) => rules.for_each(|rule| rule.handle_truncate(tables)),
            }
        }
        let Follower { cx, encoding, database, rules, .. } = &mut self.follower;
        for rule in rules.iter_mut() {
            for at in 0..rule.dependencies.len() {
                let rows = std::mem::take(&mut rule.dependencies[at].changed);
                match with_timeout(cx.timeout, "PostgreSQL", encoding.decode(database, rows))
                    .await?
                {
                    Some(rows) => rule.add_changed(at, rows),
                    None => rule.add_all_keys(at, "has a key that cannot be converted to UTF-8"),
                }
            }
        }
        if rules.iter().all(Rule::is_idle) {
            return Ok(());
        }
        let visible = waits::wait_until_visible(database, &received.xids);
        with_timeout(cx.timeout, "PostgreSQL or its synchronous standby", visible).await
    }

    /// Checks the tables and the publication, and schedules the keys of tables whose changes may be
    /// missing in the log.
    async fn check_catalog(&mut self) -> Result<()> {
        let Follower { cx, config, subscription, server, database, stream, rules, .. } =
            &mut self.follower;
        let horizon = catalog::horizon(database).await?;
        // The publication is read last: had it been dropped meanwhile, no table would be in it.
        let mut tables =
            find_tables(database, server, &subscription.publication, rules).await?.into_iter();
        let name = &subscription.publication;
        let publication = catalog::publication(database, name).await?;
        let publication = publication.ok_or_else(|| subscription.publication_is_missing())?;
        let mut stamps = BTreeMap::new();
        self.expected_tables.clone_from(stream.changed_tables());
        for rule in rules {
            for (at, table) in (0..rule.dependencies.len()).zip(&mut tables) {
                let stamp = &table.check_published(name, &publication)?.stamp;
                let partitions = &table.partitions;
                let shapes = partitions.iter().map(|partition| (partition.oid, &partition.shape));
                let mut shape = TableShape::new(&table.root.shape, shapes, horizon);
                let root = table.root.oid;
                let table = rule.dependencies[at].table.clone();
                let shape_name = format!("shape of {table}");
                let gap = match self.position.stamps.get(&table) {
                    _ if self.position.has_gap => Some("has changes that the cache may lack"),
                    Some(old) if old != stamp => Some("or its publication was replaced or altered"),
                    _ => None,
                };
                // After a gap, an empty partition may have got rows.
                let saved = self.position.stamps.get(&shape_name).filter(|_| gap.is_none());
                let mut earlier: Option<TableShape> =
                    saved.and_then(|text| serde_json::from_str(text).ok());
                earlier.iter_mut().for_each(|shape| shape.note_changes(stream.changed_tables()));
                let search = earlier.as_ref().and_then(TableShape::detach_search);
                if let Some((since, columns)) = search.or(shape.detach_search()) {
                    shape.detached = catalog::detached(database, root, columns, since).await?;
                }
                let probes = probes::probe(config, partitions, &shape, earlier.as_ref()).await;
                shape.note_empty(earlier.as_ref(), &probes);
                shape.note_changes(stream.changed_tables());
                self.expected_tables
                    .extend(shape.filled_partitions().chain(rule.dependencies[at].oid));
                let event = gap.or_else(|| shape.change_since(&earlier?, rule, &probes));
                if let Some(event) = event {
                    add_missed_keys(cx, rule, at, event);
                }
                stamps.insert(table, stamp.clone());
                stamps.insert(shape_name, serde_json::json!(shape).to_string());
            }
        }
        (self.position.stamps, self.position.has_gap) = (stamps, false);
        self.catalog_checked_at = Instant::now();
        Ok(())
    }

    async fn next_batch(&mut self) -> Result<Batch> {
        // If the schema no longer fits, every further change would cause a clear.
        let has_clear = self.follower.rules.iter().any(|rule| rule.clear.is_some());
        // The position must have a partition before its first row can be cached, or its end would
        // go unnoticed.
        let has_first_row = !self.follower.stream.changed_tables().is_subset(&self.expected_tables);
        if has_clear || has_first_row || self.catalog_checked_at.elapsed() >= CATALOG_CHECK_INTERVAL
        {
            with_timeout(self.follower.cx.timeout, "PostgreSQL", self.check_catalog()).await?;
        }
        let Follower { cx, database, stream, rules, .. } = &mut self.follower;
        // Clears go first: they may cover the keys of other rules.
        if let Some(batch) = rules.iter_mut().find_map(|rule| take_clear(cx, rule)) {
            return Ok(batch);
        }
        let Some(at) = rules.iter().position(|rule| !rule.is_idle()) else {
            return Ok(Batch::default());
        };
        let rule = &mut rules[at];
        if let Some(dependency) = rule.next_lookup().filter(|_| rule.pending.is_empty()) {
            let looking_up = queries::look_up(database, rule, dependency, cx.timeout);
            let rejected = while_alive(stream, looking_up).await?;
            self.reject(rejected);
            return Ok(Batch::default());
        }
        let count = if rule.refresh.is_some() { self.refresh_keys } else { BATCH_CHANGES_MAX };
        let (mut keys, mut bytes) = (BTreeMap::new(), 0);
        while keys.len() < count
            && bytes < BATCH_BYTES_MAX
            && let Some((key, fields)) = rule.pending.pop(&rule.format.key)
        {
            bytes += key.len();
            keys.insert(key, fields);
        }
        self.changes_of(at, keys).await
    }

    /// Returns the invalidations or the new values of a rule's keys. Keys whose values do not fit
    /// into the batch become pending again.
    async fn changes_of(&mut self, at: usize, keys: BTreeMap<Bytes, Row>) -> Result<Batch> {
        let mut batch = Batch::default();
        if self.follower.rules[at].refresh.is_none() {
            keys.into_keys().for_each(|key| batch.push(Change::invalidation(key)));
            return Ok(batch);
        }
        let (timeout, started) = (self.follower.cx.timeout, Instant::now());
        let conditions = with_timeout(timeout, "the cache", self.conditions(&keys)).await?;
        let mut unread = keys.keys().cloned().zip(conditions);
        let (mut rejected, is_cache) = (Vec::new(), self.cache.is_some());
        let accept = |value: RefreshedValue| {
            if !batch.is_full()
                && let Some((key, condition)) = unread.next()
            {
                let set = value.unwrap_or_else(|reason| {
                    rejected.push(Rejection::key(&key, reason));
                    None
                });
                batch.push(match set {
                    Some(set) => Change::new(key, set, condition),
                    None if is_cache => Change::invalidation(key),
                    None => Change::new(key, Action::Delete, condition),
                });
            }
        };
        let rule = &mut self.follower.rules[at];
        let refreshing =
            queries::refresh(&mut self.follower.database, rule, &keys, timeout, accept);
        while_alive(&mut self.follower.stream, refreshing).await?;
        keys.values().skip(batch.changes.len()).for_each(|fields| rule.pending.insert(fields));
        let fitting = BATCH_BYTES_MAX * batch.changes.len() / batch.bytes.max(1);
        let timely = REFRESH_TIME.div_duration_f64(started.elapsed()) * keys.len() as f64;
        self.refresh_keys =
            fitting.min(timely as usize).clamp(1, QUERIES_MAX.min(self.refresh_keys * 8));
        self.reject(rejected);
        self.refreshed = (at, keys);
        Ok(batch)
    }

    /// The conditions for new values of `keys`. They must be read before the rows, so that a swap
    /// fails if a client stores a newer value in between.
    async fn conditions(&mut self, keys: &BTreeMap<Bytes, Row>) -> Result<Vec<Condition>> {
        let Some(cache) = &mut self.cache else {
            // This exceeds the version of every record that a client filled with an older row.
            let now = Version::last_of(unix_time().as_millis() as u64);
            self.version = now.0.max(self.version + 1);
            return Ok(vec![Condition::Version(self.version); keys.len()]);
        };
        let names: Vec<_> = keys.keys().cloned().collect();
        Ok(cache.cas_uniques(&names).await?.into_iter().map(Condition::Unchanged).collect())
    }
}

/// Runs queries that may together take longer than the server waits for a status message.
async fn while_alive<T>(
    stream: &mut WalStream,
    queries: impl Future<Output = Result<T>>,
) -> Result<T> {
    tokio::select! {
        result = queries => result,
        error = stream.keep_alive() => Err(error),
    }
}

/// Schedules all keys of a rule, because changes of a dependency were missed. Keys without a prefix
/// only get a warning: the user has just applied a remedy, and has no other way to proceed.
fn add_missed_keys(cx: &PipelineContext, rule: &mut Rule, dependency: usize, event: &str) {
    rule.add_all_keys(dependency, event);
    if let Some(reason) = rule.clear.take_if(|_| rule.format.key.prefix().is_empty()) {
        tracing::warn!("{}: {reason}, and `key` has no prefix: delete its keys yourself", cx.name);
    }
}

/// Returns the batch that deletes all keys of `rule`, if that is pending.
fn take_clear(cx: &PipelineContext, rule: &mut Rule) -> Option<Batch> {
    let (reason, prefix) = (rule.clear.take()?, rule.format.key.prefix().to_owned());
    tracing::warn!("{}: {reason}, which affects all keys `{prefix}*`", cx.name);
    let clear = match prefix.is_empty() {
        true => Err("`key` has no prefix by which to find its keys: delete them yourself".into()),
        false => Ok(Change::new(prefix, Action::Clear, Condition::Newest)),
    };
    let mut batch = Batch::default();
    batch.add(clear, || reason);
    Some(batch)
}
