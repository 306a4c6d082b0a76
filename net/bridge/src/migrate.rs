//! `migrate`: copies running memcached, Redis or Valkey servers into a cache, and follows them.
//!
//! These servers have no record versions. They only report which keys exist and which have changed.
//! Copying, following and verifying are therefore one operation (`copier`): read a page of keys
//! from both sides, decide each for the whole fleet (`key_state`), and correct the copies that
//! differ. A pass (`session`) lists both sides, and reads the keys that differ from the `ledger`.
//! docs/decisions/0057-migration.md has the reasons.

mod ages;
mod changed_keys;
mod copier;
mod copies;
mod key_state;
mod ledger;
mod leftovers;
mod marks;
mod memcached;
mod new_cache;
mod old_fleet;
mod old_server;
mod options;
mod owners;
mod pass_progress;
mod plan;
mod redis;
mod session;
mod strays;
mod survey;
mod totals;

use std::cell::Cell;
use std::time::{Duration, Instant};

use futures_util::future::try_join_all;
use ringcache_monitor::units;
use tokio::sync::watch;

use crate::backoff::Backoff;
use crate::change::unix_time;
use crate::error::{Error, Result, with_timeout};
use crate::fleet::KeyFilter;
use crate::pipeline::PipelineContext;
use crate::progress::PipelineCounts;
use crate::server_url::{self, ServerUrl};
use crate::signals::StopSignals;
use crate::{backup, metrics};
use changed_keys::Reporter;
use ledger::Ledger;
use leftovers::{Leftover, LeftoverReason};
use marks::CopyMarks;
use memcached::Memcached;
use new_cache::NewCacheState;
use old_server::OldServer;
pub(crate) use options::MigrateOptions;
use owners::KeyOwners;
use redis::Redis;
use session::Session;
use totals::KeyTotals;

/// An entry of `--from`.
struct MigrationSource {
    url: ServerUrl,
    cx: PipelineContext,
    /// Whether another source is a database of the same Redis, whose reports name no database.
    is_vague: bool,
}

/// The state that outlasts broken connections.
struct Migration<'m> {
    options: &'m MigrateOptions,
    sources: Vec<MigrationSource>,
    to: ServerUrl,
    timeout: Duration,
    selects: KeyFilter,
    owners: KeyOwners<'m>,
    marks: CopyMarks,
    ledger: Ledger,
    /// Whether an attempt has connected to both sides.
    has_begun: Cell<bool>,
    /// Becomes true when the operator switches over.
    is_switching_over: watch::Receiver<bool>,
}

/// Migrates the fleet.
pub(crate) async fn run(options: MigrateOptions) -> Result<()> {
    let (end, is_switching_over) = watch::channel(false);
    let migration = Migration::new(&options, is_switching_over)?;
    if let Some(options) = options.backup_options() {
        let context = "nothing was migrated (omit --backup if the new cache is saved already)";
        let code = backup::take(&options).await.map_err(|error| error.context(context))?;
        if code != std::process::ExitCode::SUCCESS {
            return Err(Error::fatal("it is incomplete: choose a new name").context(context));
        }
    }
    let mut signals = StopSignals::new()?;
    let contexts: Vec<_> = migration.sources.iter().map(|source| source.cx.clone()).collect();
    if let Some(address) = &options.http {
        metrics::serve(address, contexts.clone())?;
    }
    tokio::spawn(metrics::log_progress(contexts.clone()));
    let interruption = async {
        signals.next().await;
        if contexts.iter().all(|cx| !cx.progress.counts().is_incomplete) {
            tracing::info!("switching over: checking all copies; a second signal aborts");
            end.send_replace(true);
            signals.next().await;
        }
    };
    tokio::select! {
        result = migration.run() => result,
        () = interruption => Err(Error::fatal("interrupted: run the same command again to resume")),
    }
}

impl<'m> Migration<'m> {
    fn new(options: &'m MigrateOptions, is_switching_over: watch::Receiver<bool>) -> Result<Self> {
        let (tls, timeout) = (options.tls(), seconds(options.timeout.get()));
        let to =
            server_url::parse_nodes(&options.to, &tls).map_err(|error| error.context("--to"))?;
        let urls = server_url::parse_fleet(&options.from, &tls)?;
        let source = |url: &ServerUrl| {
            let (name, dry_run) = (url.name(), options.verify);
            let cx = PipelineContext { name, dry_run, timeout, progress: <_>::default() };
            cx.progress.update(|counts| counts.is_incomplete = true);
            let is_vague = urls.iter().filter(|it| it.address() == url.address()).count() > 1;
            MigrationSource { url: url.clone(), cx, is_vague }
        };
        let sources = Vec::from_iter(urls.iter().map(source));
        let client_list = options.placement.list(&urls)?;
        Ok(Self {
            options,
            marks: CopyMarks::new(sources.iter().map(|source| &*source.cx.name)),
            sources,
            to,
            timeout,
            selects: options.key_filter(),
            owners: KeyOwners::new(options.client_hashing.as_deref(), client_list)?,
            ledger: Ledger::new()?,
            has_begun: Cell::new(false),
            is_switching_over,
        })
    }

    fn source(&self, server: u16) -> &MigrationSource {
        &self.sources[usize::from(server)]
    }

    fn update_all(&self, change: impl Fn(&mut PipelineCounts)) {
        self.sources.iter().for_each(|source| source.cx.progress.update(&change));
    }

    /// Copies or compares all servers, and fails unless the result is complete.
    async fn run(&self) -> Result<()> {
        let Self { options, to, timeout, .. } = self;
        let cache = self.retry(async || NewCacheState::read(to, *timeout).await).await?;
        for MigrationSource { url, .. } in
            self.sources.iter().filter(|source| source.url.database.is_none())
        {
            let check =
                async || with_timeout(*timeout, url.address(), cache.check_differs_from(url)).await;
            self.retry(check).await?;
        }
        self.retry(async || cache.check_usable(*timeout).await).await?;
        let mut leftovers = Vec::new();
        if cache.forbids_dumps {
            let cause = "the new cache forbids dumps of its keys (--disable-admin or -X)";
            tracing::warn!(
                "{}: {cause}: only this run's copies are checked for deletes",
                to.address()
            );
            let old_copies = Leftover::new(to.address(), LeftoverReason::OldCopies, None);
            leftovers.extend(cache.has_records.then_some(old_copies));
        }
        let unnamed = self.retry(async || self.find_unnamed().await).await?;
        // The operator must learn of these long before the switch-over.
        for leftover in leftovers.iter().chain(&unnamed).filter(|_| options.follows()) {
            leftover.log(&options.leave_behind);
        }
        let attempt = async || {
            let mut session = Session::open(self).await?;
            let result = self.attempt(&mut session).await;
            session.copier.save_reports().and(result)
        };
        let totals = self.retry(attempt).await?;
        leftovers.extend(self.retry(async || self.find_unnamed().await).await?);
        let mut differences = 0;
        for (MigrationSource { cx, .. }, totals) in self.sources.iter().zip(totals) {
            leftovers.extend(totals.leftovers(&cx.name));
            if options.verify {
                differences += totals.differences();
                if totals.missing > 0 && cache.evictions > 0 {
                    leftovers.push(Leftover::new(
                        &cx.name,
                        LeftoverReason::NoRoom,
                        Some(totals.missing),
                    ));
                    if options.leave_behind.contains(&LeftoverReason::NoRoom) {
                        differences -= totals.missing;
                    }
                }
            }
        }
        leftovers::judge(differences, leftovers, &options.leave_behind)
    }

    /// Returns the keys in databases and on primaries that `--from` does not cover.
    async fn find_unnamed(&self) -> Result<Vec<Leftover>> {
        let surveys = self.sources.iter().map(async |MigrationSource { url, cx, .. }| {
            let asking = async { connect_old(url, cx.timeout, None).await?.survey().await };
            let survey = with_timeout(cx.timeout, "the old server", asking).await;
            let survey = survey.map_err(|error| error.context(&cx.name))?;
            if survey.disturbs_eviction && !self.has_begun.get() {
                tracing::warn!(
                    "{}: it refuses CLIENT NO-TOUCH (Redis 7.2), so the migration makes all keys \
                     look used, and the server may evict the wrong ones: read from a replica",
                    cx.name
                );
            }
            Ok::<_, Error>((url, survey))
        });
        Ok(survey::find_unnamed(&try_join_all(surveys).await?).await)
    }

    /// Repeats `attempt` after transient errors, for `--retry-for`.
    async fn retry<T>(&self, mut attempt: impl AsyncFnMut() -> Result<T>) -> Result<T> {
        let first = &self.sources[0].cx;
        let cx = PipelineContext { name: "migration".into(), progress: <_>::default(), ..*first };
        let mut backoff = Backoff::new(seconds(self.options.retry_for));
        loop {
            let started = Instant::now();
            let error = match attempt().await {
                Ok(result) => return Ok(result),
                Err(error) => error,
            };
            // An attempt that was ready, or has lasted several timeouts, has made progress.
            if !first.progress.counts().is_incomplete || started.elapsed() > self.timeout * 4 {
                backoff = Backoff::new(seconds(self.options.retry_for));
            }
            self.update_all(|counts| {
                counts.retries += 1;
                (counts.is_up, counts.is_incomplete) = (false, true);
            });
            backoff.wait(error, &cx).await?;
        }
    }

    /// Returns the result of the last pass over all keys.
    async fn attempt(&self, session: &mut Session<'_>) -> Result<Vec<KeyTotals>> {
        self.update_all(|counts| counts.is_up = true);
        if self.options.verify {
            return session.verify().await.inspect(|totals| self.log("compared", totals));
        }
        let mut totals = session.copy_all().await?;
        session.confirm(&mut totals).await?;
        self.log("copied", &totals);
        if totals.iter().any(|totals| totals.foreign > 0) {
            tracing::warn!(
                "the keys that are `written by others` keep their state in the new cache. Unless \
                 clients have already moved there, that state may be stale: send flush_all to the \
                 new cache, and run again"
            );
        }
        if self.options.once {
            return Ok(totals);
        }
        session.copier.old.warn_of_unreported_commands().await?;
        self.update_all(|counts| counts.is_incomplete = false);
        for (MigrationSource { cx, .. }, totals) in self.sources.iter().zip(totals) {
            let mut leftovers = totals.leftovers(&cx.name);
            leftovers.retain(|leftover| !leftover.log(&self.options.leave_behind));
            let exception =
                if leftovers.is_empty() { "" } else { ", except for the keys left behind" };
            tracing::info!("{}: following changes; ready to switch over{exception}", cx.name);
        }
        loop {
            let pause = units::seconds(session.expected_pause.as_secs() + 1);
            tracing::info!("a switch-over would pause the writes for about {pause}");
            if session.follow().await? {
                return session.finish().await.inspect(|totals| self.log("checked", totals));
            }
            self.log("checked", &session.check().await?);
        }
    }

    fn log(&self, verb: &str, totals: &[KeyTotals]) {
        for (source, totals) in self.sources.iter().zip(totals) {
            tracing::info!("{}: {verb}: {}", source.cx.name, totals.describe(!self.options.verify));
        }
    }
}

fn seconds(count: u32) -> Duration {
    Duration::from_secs(count.into())
}

/// The Unix time in seconds.
fn now() -> u32 {
    unix_time().as_secs() as u32
}

/// Connects within `timeout`. If `changed` is given, every key that the server reports as changed
/// is added to it.
async fn connect_old(
    url: &ServerUrl,
    timeout: Duration,
    changed: Option<Reporter>,
) -> Result<Box<dyn OldServer>> {
    let connecting = async {
        Ok(match url.database {
            Some(_) => Box::new(Redis::connect(url, timeout, changed).await?) as Box<dyn OldServer>,
            None => Box::new(Memcached::connect(url, timeout, changed).await?),
        })
    };
    with_timeout(timeout, "the old server", connecting).await.map_err(|error| url.explain(error))
}
