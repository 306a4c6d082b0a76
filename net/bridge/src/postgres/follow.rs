//! The source that invalidates or refreshes the keys of committed changes.
//!
//! The log is only used to find the changed keys. Values come from a query for the current state,
//! so replaying the log after a crash cannot restore an older row
//! (docs/decisions/0050-bridge-ordering.md).

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use async_trait::async_trait;
use bytes::Bytes;
use ringcache_engine::Version;
use serde::Deserialize;
use serde_json::Value;

use super::PostgresConnection;
use super::catalog::{self, Subscription};
use super::pgoutput::WalEvent;
use super::rules::{Rule, RuleConfig};
use super::stream::{self, WalStream};
use crate::cache::{CacheConfig, CacheConnection};
use crate::change::{Action, BATCH_CHANGES_MAX, Batch, Change, Condition, Rejection, unix_time};
use crate::database::{Database, DatabaseConfig, Dialect};
use crate::error::{Error, Result, with_timeout};
use crate::pipeline::{PipelineContext, Source};
use crate::rows::{Row, RowMapper, find_columns};

/// The maximum number of queries in one round trip.
const QUERIES_MAX: usize = 128;
/// If lookups find more keys, all keys of their rule are deleted instead.
const PENDING_KEYS_MAX: usize = 500_000;
/// The log does not show that a table was dropped or has left the publication.
const CATALOG_CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// `type = "postgres-changes"` as a source.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct PostgresSourceConfig {
    #[serde(flatten)]
    database: DatabaseConfig,
    slot: Option<String>,
    publication: Option<String>,
    keys: Vec<RuleConfig>,
}

impl PostgresSourceConfig {
    /// Checks the database, and starts replication. The slot stores the position in the log, so
    /// `position` only records that the slot was created. `cache` is the pipeline's target, if that
    /// is a cache.
    pub(crate) async fn open(
        &self,
        cx: &PipelineContext,
        position: Option<&Value>,
        cache: Option<&CacheConfig>,
    ) -> Result<Box<dyn Source>> {
        let subscription = self.subscription(cx);
        let (mut database, rules) = self.connect_and_check(cx).await?;
        if let Some(create) = subscription.missing_publication(&mut database, &rules).await? {
            if cx.dry_run {
                tracing::warn!(
                    "{}: no changes can be shown before a run executes {create}",
                    cx.name
                );
                return Ok(Box::new(NoChanges));
            }
            let context = format!("the owner of the tables must run {create}");
            database.query(&create).await.map_err(|error| error.context(context))?;
        }
        subscription.check_publication(&mut database, &rules).await?;
        let has_existed = position.is_some_and(|slot| *slot == subscription.slot);
        if !cx.dry_run && !has_existed {
            subscription.wait_until_unused(&mut database, cx.timeout / 2).await?;
        }
        if !cx.dry_run && subscription.prepare_slot(&mut database, has_existed).await? {
            tracing::info!("{}: created the replication slot {}", cx.name, subscription.slot);
        }
        database.query("SET default_transaction_read_only = on").await?;
        let refreshes = rules.iter().any(|rule| rule.refresh.is_some());
        Ok(Box::new(PostgresSource {
            cx: cx.clone(),
            stream: WalStream::start(&self.database, &subscription, cx).await?,
            cache: match cache.filter(|_| refreshes && !cx.dry_run) {
                Some(cache) => Some(cache.connect_to_same().await?),
                None => None,
            },
            subscription,
            database,
            rules,
            catalog_checked_at: Instant::now(),
            committed_at: None,
            version: 0,
            refreshed: Default::default(),
        }))
    }

    fn subscription(&self, cx: &PipelineContext) -> Subscription {
        let name = || format!("ringcache_{}", cx.name.to_lowercase().replace('-', "_"));
        let slot = self.slot.clone().unwrap_or_else(name);
        Subscription { slot, publication: self.publication.clone().unwrap_or_else(name) }
    }

    /// Runs all checks that need no publication or slot. They come first, so that a wrong
    /// configuration leaves nothing in the database.
    async fn connect_and_check(
        &self,
        cx: &PipelineContext,
    ) -> Result<(PostgresConnection, Vec<Rule>)> {
        if self.database.dialect()? != Dialect::Postgres || self.keys.is_empty() {
            return Err(Error::fatal("following needs a postgres:// `url` and an entry in `keys`"));
        }
        let mut rules: Vec<_> = self.keys.iter().map(Rule::new).collect::<Result<_>>()?;
        let mut database = PostgresConnection::open(&self.database, &[]).await?;
        catalog::check_server(&mut database).await?;
        let context = "cannot replicate (the user needs ALTER ROLE ... REPLICATION)";
        stream::connect(&self.database, cx).await.map_err(|error| error.context(context))?;
        catalog::check_tables(&mut database, &mut rules).await?;
        for rule in &rules {
            if let Some((query, _)) = &rule.refresh {
                RowMapper::of_values(&rule.format, &database.columns(query).await?)?;
            }
            for lookup in rule.dependencies.iter().flat_map(|dependency| &dependency.lookup) {
                find_columns(rule.format.key.fields(), &database.columns(lookup).await?)?;
            }
        }
        Ok((database, rules))
    }
}

/// The source of a dry run without a publication.
struct NoChanges;

#[async_trait(?Send)]
impl Source for NoChanges {
    async fn read(&mut self) -> Result<Option<Batch>> {
        Ok(None)
    }
}

/// The running source. It reads from the log only while no rule has pending work, which bounds its
/// memory.
struct PostgresSource {
    cx: PipelineContext,
    subscription: Subscription,
    stream: WalStream,
    database: PostgresConnection,
    cache: Option<CacheConnection>,
    rules: Vec<Rule>,
    catalog_checked_at: Instant,
    /// The timestamp of the latest commit, or `None` while the log is idle.
    committed_at: Option<u64>,
    /// The version of the last refresh. Used only if the target is not a cache.
    version: u64,
    /// The rule and the keys of the last refresh.
    refreshed: (usize, BTreeMap<Bytes, Row>),
}

#[async_trait(?Send)]
impl Source for PostgresSource {
    async fn read(&mut self) -> Result<Option<Batch>> {
        if self.is_idle() {
            self.receive().await?;
        }
        self.stream.send_status_if_due().await?;
        let batch =
            with_timeout(self.cx.timeout, "PostgreSQL or the cache", self.next_batch()).await?;
        Ok(Some(Batch { position: Some(self.subscription.slot.as_str().into()), ..batch }))
    }

    async fn reread(&mut self, keys: &[Bytes]) -> Result<Batch> {
        let (rule, mut refreshed) = std::mem::take(&mut self.refreshed);
        refreshed.retain(|key, _| keys.contains(key));
        self.changes_of(rule, refreshed).await
    }

    async fn commit(&mut self) -> Result<()> {
        if self.is_idle() {
            self.stream.confirm();
        }
        let lag = self.committed_at.map_or(Duration::ZERO, stream::age);
        self.cx.progress.update(|counts| counts.lag = Some(lag));
        Ok(())
    }
}

impl PostgresSource {
    fn is_idle(&self) -> bool {
        self.rules.iter().all(Rule::is_idle)
    }

    /// Turns the next changes in the log into pending work.
    async fn receive(&mut self) -> Result<()> {
        let received = self.stream.receive().await?;
        self.committed_at.take_if(|_| received.xids.is_empty());
        for event in &received.events {
            let rules = self.rules.iter_mut();
            match event {
                WalEvent::Begin { committed_at, .. } => self.committed_at = Some(*committed_at),
                WalEvent::Commit { .. } => {}
                WalEvent::Row(change) => rules.for_each(|rule| rule.handle_row(change)),
                WalEvent::Truncate(tables) => rules.for_each(|rule| rule.handle_truncate(tables)),
            }
        }
        if self.is_idle() {
            return Ok(());
        }
        let visible = catalog::wait_until_visible(&mut self.database, &received.xids);
        with_timeout(self.cx.timeout, "PostgreSQL or its synchronous standby", visible).await
    }

    async fn next_batch(&mut self) -> Result<Batch> {
        // Clears go first: they may cover the keys of other rules.
        let cleared = self
            .rules
            .iter_mut()
            .find_map(|rule| Some((rule.clear.take()?, rule.format.key.prefix().to_owned())));
        // If the schema no longer fits, every further change would cause a clear.
        if cleared.is_some() || self.catalog_checked_at.elapsed() >= CATALOG_CHECK_INTERVAL {
            catalog::check_tables(&mut self.database, &mut self.rules).await?;
            self.subscription.check_publication(&mut self.database, &self.rules).await?;
            self.catalog_checked_at = Instant::now();
        }
        if let Some((reason, prefix)) = cleared {
            return Ok(self.clear(reason, prefix));
        }
        let Some(at) = self.rules.iter().position(|rule| !rule.is_idle()) else {
            return Ok(Batch::default());
        };
        let rule = &mut self.rules[at];
        if let Some(dependency) = rule.next_lookup().filter(|_| rule.pending.is_empty()) {
            return look_up(&mut self.database, rule, dependency).await;
        }
        let count = if rule.refresh.is_some() { QUERIES_MAX } else { BATCH_CHANGES_MAX };
        let keys = std::iter::from_fn(|| rule.pending.pop_first()).take(count).collect();
        self.changes_of(at, keys).await
    }

    fn clear(&self, reason: String, prefix: String) -> Batch {
        tracing::warn!("{}: {reason}, which affects all keys `{prefix}*`", self.cx.name);
        let clear = match prefix.is_empty() {
            true => {
                Err("`key` has no prefix by which to find its keys: delete them yourself".into())
            }
            false => Ok(Change::new(prefix, Action::Clear, Condition::Newest)),
        };
        let mut batch = Batch::default();
        batch.add(clear, || reason);
        batch
    }

    /// Returns the invalidations or the new values of a rule's keys.
    async fn changes_of(&mut self, rule: usize, keys: BTreeMap<Bytes, Row>) -> Result<Batch> {
        let mut batch = Batch::default();
        let Rule { format, refresh: Some((query, fields)), .. } = &self.rules[rule] else {
            keys.into_keys().for_each(|key| batch.push(Change::invalidation(key)));
            return Ok(batch);
        };
        // Read the CAS uniques before the rows, so that the swap fails if a client stores a newer
        // value in between.
        let names: Vec<_> = keys.keys().cloned().collect();
        let conditions = match &mut self.cache {
            Some(cache) => {
                cache.cas_uniques(&names).await?.into_iter().map(Condition::Unchanged).collect()
            }
            None => {
                // This exceeds the version of every record that a client filled with an older row.
                let now = Version::last_of(unix_time().as_millis() as u64);
                self.version = now.0.max(self.version + 1);
                vec![Condition::Version(self.version); names.len()]
            }
        };
        let mut mapper = RowMapper::of_values(format, &self.database.columns(query).await?)?;
        let parameters: Vec<_> = keys.values().map(|key| key.select(fields)).collect();
        self.database.start_each(&parameters, 2).await?;
        for (key, condition) in names.into_iter().zip(conditions) {
            let set = read_value(&mut self.database, &mut mapper).await?.unwrap_or_else(|reason| {
                batch.rejected.push(Rejection::key(&key, reason));
                None
            });
            batch.push(match set {
                Some(set) => Change::new(key, set, condition),
                None if self.cache.is_none() => Change::new(key, Action::Delete, condition),
                None => Change::invalidation(key),
            });
        }
        self.refreshed = (rule, keys);
        Ok(batch)
    }
}

/// Reads the result for one key: its value, `None` if it has no row, or why it is rejected.
async fn read_value(
    database: &mut PostgresConnection,
    mapper: &mut RowMapper,
) -> Result<Result<Option<Action>, String>> {
    let mut value = None;
    let accept = |row: &Row| match value {
        None => value = Some(mapper.set(row)),
        Some(_) => value = Some(Err("`query` returns more than one row".to_owned())),
    };
    Ok(database.read_result(accept).await?.and(value.transpose()))
}

/// Runs pending lookups of a dependency, and adds their keys to the rule. Returns the rejections.
async fn look_up(database: &mut PostgresConnection, rule: &mut Rule, at: usize) -> Result<Batch> {
    let dependency = &mut rule.dependencies[at];
    let parameters: Vec<_> = dependency.pending.extract_if(|_| true).take(QUERIES_MAX).collect();
    let columns = database.columns(dependency.lookup.as_deref().unwrap_or_default()).await?;
    let fields = find_columns(rule.format.key.fields(), &columns)?;
    database.start_each(&parameters, 0).await?;
    let mut batch = Batch::default();
    for _ in &parameters {
        let accept = |row: &Row| {
            if rule.pending.len() <= PENDING_KEYS_MAX {
                rule.add_key(row.select(&fields));
            }
        };
        if let Err(reason) = database.read_result(accept).await? {
            let origin = format!("a change of {}", rule.dependencies[at].table);
            batch.rejected.push(Rejection { origin, reason, key: None });
        }
    }
    if rule.pending.len() > PENDING_KEYS_MAX {
        rule.pending.clear();
        rule.add_all_keys(at, &format!("has changes for more than {PENDING_KEYS_MAX} keys"));
    }
    Ok(batch)
}
