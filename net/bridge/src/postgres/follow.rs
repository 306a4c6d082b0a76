//! The settings of the source `postgres-changes`, and the checks before it starts.

use async_trait::async_trait;
use postgres_protocol::escape::escape_literal;
use serde::Deserialize;
use serde_json::Value;

use super::encoding::WalEncoding;
use super::position::FollowerPosition;
use super::rules::{Rule, RuleConfig};
use super::source::{Follower, MissingObjects, PostgresSource};
use super::stream::WalStream;
use super::subscription::{Subscription, find_tables};
use super::{PostgresConnection, catalog, queries};
use crate::cache::CacheConfig;
use crate::change::Batch;
use crate::database::{Database, DatabaseConfig, Dialect};
use crate::error::{Error, Result};
use crate::gap::{Gap, GapKind, OnGap};
use crate::pipeline::{PipelineContext, Source};

/// `type = "postgres-changes"` as a source.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct PostgresSourceConfig {
    #[serde(flatten)]
    database: DatabaseConfig,
    slot: Option<String>,
    publication: Option<String>,
    keys: Vec<RuleConfig>,
    on_gap: Option<OnGap>,
}

impl PostgresSourceConfig {
    /// By default, only a gap in the target is repaired, and only if the keys can be found.
    pub(crate) fn on_gap(&self, kind: GapKind) -> OnGap {
        let has_prefixes = self.keys.iter().all(RuleConfig::has_prefix);
        let repairs = kind != GapKind::MissedChanges && has_prefixes;
        self.on_gap.unwrap_or(if repairs { OnGap::Copy } else { OnGap::Stop })
    }

    /// Checks the database, and changes nothing in it: [`Source::activate`] does that. `cache` is
    /// the pipeline's target, if that is a cache.
    pub(crate) async fn open(
        &self,
        cx: &PipelineContext,
        position: Option<&Value>,
        cache: Option<&CacheConfig>,
    ) -> Result<Box<dyn Source>> {
        let mut follower = self.connect(cx).await?;
        let saved = position.and_then(FollowerPosition::decode);
        let has_run = saved.is_some();
        let mut position = saved.unwrap_or_default();
        let has_existed = position.slot.as_ref() == Some(&follower.subscription.slot);
        let mut missing = check(&mut follower, has_existed).await?;
        let end = follower.stream.end_of_log().await?;
        let cause = match &missing.slot {
            Some(slot) => position.discontinuity(slot, &end),
            None => has_run.then_some("is lost"),
        };
        if let Some(cause) = cause {
            // After `--restart` or with another `slot`, the user has already chosen the repair.
            match if has_existed { self.deletes_keys_after(cause, &follower) } else { Ok(true) } {
                Ok(deletes_keys) => {
                    position.has_gap |= deletes_keys;
                    (position.slot, position.read) = (None, None);
                }
                Err(error) if cx.dry_run => return Err(error),
                Err(error) => missing.refusal = Some(error),
            }
        } else if position.has_failed_over(&end) {
            let gap = Gap::new(GapKind::LostChanges, "a standby of PostgreSQL has taken over");
            position.has_gap |= cx.handle_gap(&gap, self.on_gap(gap.kind))?.deletes_keys;
            position.read = None;
        }
        if let Some(create) = missing.publication.as_ref().filter(|_| cx.dry_run) {
            tracing::warn!("{}: no changes can be shown before a run executes {create}", cx.name);
            return Ok(Box::new(NoChanges));
        }
        let refreshes = follower.rules.iter().any(|rule| rule.refresh.is_some());
        let cache = match cache.filter(|_| refreshes && !cx.dry_run) {
            Some(cache) => Some(cache.connect_to_same().await?),
            None => None,
        };
        Ok(Box::new(PostgresSource::new(follower, missing, position, end, cache)))
    }

    /// Applies `on_gap` to a slot that has missed changes.
    fn deletes_keys_after(&self, cause: &str, follower: &Follower) -> Result<bool> {
        let Follower { cx, subscription, .. } = follower;
        let slot = escape_literal(&subscription.slot);
        let gap = Gap::in_source(format!("the replication slot {slot} {cause}"));
        let repair = cx.handle_gap(&gap, self.on_gap(gap.kind));
        let advice = "Or start with --restart, which deletes the pipeline's keys from the cache";
        Ok(repair.map_err(|error| Error::fatal(format!("{error}. {advice}")))?.deletes_keys)
    }

    fn subscription(&self, cx: &PipelineContext) -> Subscription {
        let name = || format!("ringcache_{}", cx.name.to_lowercase().replace('-', "_"));
        let slot = self.slot.clone().unwrap_or_else(name);
        Subscription { slot, publication: self.publication.clone().unwrap_or_else(name) }
    }

    async fn connect(&self, cx: &PipelineContext) -> Result<Follower> {
        if self.database.dialect()? != Dialect::Postgres || self.keys.is_empty() {
            return Err(Error::fatal("following needs a postgres:// `url` and an entry in `keys`"));
        }
        let rules = self.keys.iter().map(Rule::new).collect::<Result<_>>()?;
        let mut database = PostgresConnection::open(&self.database, &[]).await?;
        let server = catalog::server(&mut database).await?;
        server.check()?;
        // With many partitions, compiling the catalog queries would take longer than running them.
        database.query("SET default_transaction_read_only = on; SET jit = off").await?;
        if server.encoding == "SQL_ASCII" {
            // Otherwise a refresh fails at a byte that is not UTF-8, even in an unused column.
            database.query("SET client_encoding = 'SQL_ASCII'").await?;
        }
        let subscription = self.subscription(cx);
        let stream = WalStream::connect(&self.database, &subscription, cx).await?;
        let encoding = WalEncoding::new(&server.encoding, &subscription.publication);
        let config = self.database.clone();
        Ok(Follower {
            cx: cx.clone(),
            config,
            subscription,
            server,
            encoding,
            database,
            stream,
            rules,
        })
    }
}

/// Runs all checks, and returns what the start has to create. `has_existed` says that the pipeline
/// has read its slot before.
async fn check(follower: &mut Follower, has_existed: bool) -> Result<MissingObjects> {
    let Follower { cx, subscription, server, encoding, database, rules, .. } = follower;
    let tables = find_tables(database, server, &subscription.publication, rules).await?;
    for rule in rules {
        queries::check(database, rule).await?;
        for dependency in &mut rule.dependencies {
            for column in &dependency.columns {
                dependency.logged_columns.push(encoding.encode(database, column).await?);
            }
        }
    }
    let slot = subscription.find_slot(database, cx, has_existed).await?;
    let is_taken = slot.as_ref().is_some_and(|slot| slot.is_active && !has_existed);
    let name = &subscription.publication;
    if slot.is_none() {
        server.check_free_slot()?;
    }
    let Some(publication) = catalog::publication(database, name).await? else {
        let publication = match &slot {
            Some(_) if is_taken => return Err(subscription.unusable("is in use")),
            Some(_) => return Err(subscription.publication_is_missing()),
            None => Some(server.publish(name, &tables)?),
        };
        return Ok(MissingObjects { publication, slot, refusal: None });
    };
    for table in &tables {
        if table.check_published(name, &publication)?.is_filtered {
            let table = &table.root.name;
            tracing::warn!("{}: {name} filters {table}: other rows are not followed", cx.name);
        }
        if let Some(risk) = table.risk_of_new_partitions() {
            tracing::warn!("{}: {risk}: give each one REPLICA IDENTITY FULL at once", cx.name);
        }
    }
    if is_taken {
        let problem = subscription.unusable("is in use");
        tracing::warn!("{}: unless this pipeline is running, {problem}", cx.name);
    }
    Ok(MissingObjects { publication: None, slot, refusal: None })
}

/// The source of a dry run without a publication.
struct NoChanges;

#[async_trait(?Send)]
impl Source for NoChanges {
    async fn read(&mut self) -> Result<Option<Batch>> {
        Ok(None)
    }
}
