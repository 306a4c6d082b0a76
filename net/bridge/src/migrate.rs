//! `migrate`: copies running memcached, Redis or Valkey servers into a cache, and follows them.
//!
//! These servers have no record versions. They only report which keys exist and which have changed.
//! Copying, following and verifying are therefore one operation: read a page of keys from both
//! sides, and correct the copies that differ (`copies`). docs/decisions/0057-migration.md has the
//! reasons.

mod changed_keys;
mod copies;
mod journal;
mod key_dump;
mod key_file;
mod leftovers;
mod memcached;
mod new_cache;
mod old_server;
mod pass_progress;
mod redis;
mod session;
mod survey;
mod totals;

use std::cell::Cell;
use std::num::NonZeroU32;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use futures_util::future::try_join_all;
use tokio::sync::watch;

use crate::backoff::Backoff;
use crate::backup::{self, BackupOptions, StoreOptions};
use crate::error::{Error, Result, with_timeout};
use crate::metrics;
use crate::pipeline::PipelineContext;
use crate::server_url::{self, ServerUrl};
use crate::supervisor::{StopSignals, log_progress};
use crate::tls::TlsConfig;
use journal::CopyJournal;
use leftovers::{Leftover, LeftoverReason};
use new_cache::NewCacheState;
use session::{PassResult, Session};

#[derive(clap::Args)]
pub(crate) struct MigrateOptions {
    /// The old servers: memcached://, redis:// or `valkey://[USER:PASSWORD@]HOST[:PORT][/DB]`. For
    /// TLS, add an s to the scheme. The bridge expands ${VARIABLE}
    #[arg(long, value_name = "URL", num_args = 1.., required = true)]
    from: Vec<String>,
    /// Nodes of the new cache: HOST:PORT, or a memcached:// URL. One node is used at a time
    #[arg(long, value_name = "NODE", num_args = 1.., default_value = "127.0.0.1:11211")]
    to: Vec<String>,
    /// Copy only keys that begin with one of these
    #[arg(long, num_args = 1..)]
    prefix: Vec<String>,
    /// Copy and exit, instead of following changes until SIGINT or SIGTERM
    #[arg(long)]
    once: bool,
    /// Compare both sides without changing anything, and fail if they differ
    #[arg(long, visible_alias = "dry-run", conflicts_with = "once")]
    verify: bool,
    /// Exit with 0 although keys are left behind for these reasons
    #[arg(long, value_name = "REASON", num_args = 1.., value_delimiter = ',')]
    leave_behind: Vec<LeftoverReason>,
    /// Pause between two checks of all copies, which find changes that a server does not report
    #[arg(long, value_name = "SECONDS", default_value = "60")]
    check_every: NonZeroU32,
    /// Copy or check at most this number of keys per second and server
    #[arg(long, value_name = "KEYS")]
    rate: Option<NonZeroU32>,
    /// Leave values above this size behind
    #[arg(long, value_name = "BYTES", default_value_t = 1 << 20)]
    max_value_size: usize,
    /// Timeout of one request to a server
    #[arg(long, value_name = "SECONDS", default_value = "30")]
    timeout: NonZeroU32,
    /// Give up after failures have lasted this long
    #[arg(long, value_name = "SECONDS", default_value_t = 300)]
    retry_for: u32,
    /// First save the new cache to this folder or s3://BUCKET/PATH, as `backup` does
    #[arg(long, value_name = "DESTINATION", requires = "backup_nodes", conflicts_with = "verify")]
    backup: Option<String>,
    /// For --backup: replication ports of the new cache
    #[arg(long, value_name = "HOST:PORT", value_delimiter = ',', requires = "backup")]
    backup_nodes: Vec<String>,
    /// For --backup: the --replication-secret of the new cache
    #[arg(long, value_name = "FILE", requires = "backup")]
    secret: Option<PathBuf>,
    /// For --backup: the replication ports use TLS
    #[arg(long, requires = "backup")]
    backup_tls: bool,
    #[command(flatten)]
    store: StoreOptions,
    /// Serve metrics on this address
    #[arg(long, value_name = "HOST:PORT")]
    http: Option<String>,
    /// For TLS: the CA certificates to trust instead of the system's (PEM)
    #[arg(long, value_name = "FILE")]
    ca: Option<PathBuf>,
    /// For TLS: a client certificate (PEM)
    #[arg(long, value_name = "FILE", requires = "key")]
    cert: Option<PathBuf>,
    /// For TLS: the private key of --cert (PEM)
    #[arg(long, value_name = "FILE", requires = "cert")]
    key: Option<PathBuf>,
}

/// The migration of one server.
struct Migration<'m> {
    options: &'m MigrateOptions,
    from: ServerUrl,
    to: ServerUrl,
    /// The state of the new cache before the first write.
    new_cache: Cell<NewCacheState>,
    journal: CopyJournal,
    cx: PipelineContext,
    /// Becomes true when the operator switches over.
    is_switching_over: watch::Receiver<bool>,
}

/// Migrates all servers at the same time.
pub(crate) async fn run(options: MigrateOptions) -> Result<()> {
    let (end, is_switching_over) = watch::channel(false);
    let migrations = options.migrations(&is_switching_over)?;
    if let Some(options) = options.backup_options() {
        let context = "nothing was migrated (omit --backup if the new cache is saved already)";
        let code = backup::take(&options).await.map_err(|error| error.context(context))?;
        if code != std::process::ExitCode::SUCCESS {
            return Err(Error::fatal("it is incomplete: choose a new name").context(context));
        }
    }
    let mut signals = StopSignals::new()?;
    let contexts: Vec<_> = migrations.iter().map(|migration| migration.cx.clone()).collect();
    if let Some(address) = &options.http {
        metrics::serve(address, contexts.clone())?;
    }
    tokio::spawn(log_progress(contexts.clone()));
    let interruption = async {
        signals.next().await;
        if contexts.iter().all(|cx| !cx.progress.counts().is_incomplete) {
            tracing::info!("switching over: checking all copies; a second signal aborts");
            end.send_replace(true);
            signals.next().await;
        }
    };
    tokio::select! {
        result = migrate(&options, &migrations) => result,
        () = interruption => Err(Error::fatal("interrupted: run the same command again to resume")),
    }
}

/// Copies or compares all servers, and fails unless the result is complete.
async fn migrate(options: &MigrateOptions, migrations: &[Migration<'_>]) -> Result<()> {
    let mut leftovers = inspect_new_cache(migrations).await?;
    if options.follows() {
        // The operator must learn of these long before the switch-over.
        for leftover in leftovers.iter().chain(&find_unnamed(migrations).await?) {
            leftover.log(&options.leave_behind);
        }
    }
    let mut results = try_join_all(migrations.iter().map(Migration::run)).await?;
    // The copies of one server can evict those of another, so all must have finished.
    let pairs = migrations.iter().zip(&mut results);
    try_join_all(pairs.map(|(migration, result)| migration.conclude(result))).await?;
    leftovers.extend(find_unnamed(migrations).await?);
    let mut differences = 0;
    for (Migration { cx, new_cache, .. }, result) in migrations.iter().zip(results) {
        leftovers.extend(result.leftovers(&cx.name));
        if options.verify {
            differences += result.totals.differences();
            let missing = result.totals.missing;
            if missing > 0 && new_cache.get().has_evicted {
                leftovers.push(Leftover::new(&cx.name, LeftoverReason::NoRoom, Some(missing)));
                if options.leave_behind.contains(&LeftoverReason::NoRoom) {
                    differences -= missing;
                }
            }
        }
    }
    leftovers::judge(differences, leftovers, &options.leave_behind)
}

/// Tells each migration the state of the new cache. Returns what cannot be found out in it.
async fn inspect_new_cache(migrations: &[Migration<'_>]) -> Result<Vec<Leftover>> {
    let Some(first @ Migration { to, cx, .. }) = migrations.first() else { return Ok(Vec::new()) };
    let state = first.retry(async |_| NewCacheState::read(to, cx.timeout).await).await?;
    migrations.iter().for_each(|migration| migration.new_cache.set(state));
    if state.forbids_dumps {
        let cause = "the new cache forbids dumps of its keys (--disable-admin or -X)";
        tracing::warn!("{}: {cause}: only this run's copies are checked for deletes", to.address());
    }
    let old_copies = || Leftover::new(to.address(), LeftoverReason::OldCopies, None);
    Ok(Vec::from_iter((state.forbids_dumps && state.has_records).then(old_copies)))
}

/// Returns the keys in databases and on primaries that no migration covers.
async fn find_unnamed(migrations: &[Migration<'_>]) -> Result<Vec<Leftover>> {
    let surveys = migrations.iter().map(|migration| {
        let Migration { from, cx, .. } = migration;
        migration.retry(async move |_| {
            let mut server = old_server::connect(from, cx.timeout, None).await?;
            Ok((from, with_timeout(cx.timeout, "the old server", server.survey()).await?))
        })
    });
    Ok(survey::find_unnamed(&try_join_all(surveys).await?).await)
}

impl MigrateOptions {
    fn migrations(&self, is_switching_over: &watch::Receiver<bool>) -> Result<Vec<Migration<'_>>> {
        let tls = self.tls();
        let to = server_url::parse_nodes(&self.to, &tls).map_err(|error| error.context("--to"))?;
        let migration = |text: &String| {
            let from = ServerUrl::parse(text, &tls).map_err(|error| error.context("--from"))?;
            let (name, timeout) = (from.name(), seconds(self.timeout.get()));
            let cx =
                PipelineContext { name, dry_run: self.verify, timeout, progress: <_>::default() };
            cx.progress.update(|counts| counts.is_incomplete = true);
            Ok(Migration {
                options: self,
                from,
                to: to.clone(),
                new_cache: Cell::default(),
                journal: CopyJournal::default(),
                cx,
                is_switching_over: is_switching_over.clone(),
            })
        };
        self.from.iter().map(migration).collect()
    }

    fn tls(&self) -> TlsConfig {
        TlsConfig { ca: self.ca.clone(), cert: self.cert.clone(), key: self.key.clone() }
    }

    fn backup_options(&self) -> Option<BackupOptions> {
        let tls = if self.backup_tls { self.tls() } else { TlsConfig::default() };
        Some(BackupOptions {
            destination: self.backup.clone()?,
            nodes: self.backup_nodes.clone(),
            secret: self.secret.clone(),
            no_compress: false,
            resume_within: backup::RESUME_WITHIN_DEFAULT,
            transfer: backup::TransferOptions {
                part: backup::Share::ALL,
                parallel: backup::PARALLEL_DEFAULT,
                timeout: self.timeout,
                retry_for: self.retry_for,
                store: self.store.clone(),
                tls: self.backup_tls,
                ca: tls.ca,
                cert: tls.cert,
                key: tls.key,
            },
        })
    }

    fn follows(&self) -> bool {
        !self.once && !self.verify
    }

    fn selects(&self, key: &[u8]) -> bool {
        let has_prefix = self.prefix.iter().any(|prefix| key.starts_with(prefix.as_bytes()));
        has_prefix || self.prefix.is_empty()
    }
}

impl Migration<'_> {
    /// Returns the result of the last pass over all keys.
    async fn run(&self) -> Result<PassResult> {
        self.retry(async |backoff| self.attempt(backoff).await).await
    }

    /// Repeats `attempt` after transient errors, for `--retry-for`.
    async fn retry<T>(&self, mut attempt: impl AsyncFnMut(&mut Backoff) -> Result<T>) -> Result<T> {
        let mut backoff = Backoff::new(seconds(self.options.retry_for));
        loop {
            let started = Instant::now();
            match attempt(&mut backoff).await {
                Ok(result) => return Ok(result),
                Err(error) => {
                    // An attempt that lasted several timeouts has made progress: reset the backoff.
                    if started.elapsed() > self.cx.timeout * 4 {
                        backoff.reset(&self.cx);
                    }
                    self.cx.progress.update(|counts| counts.is_incomplete = true);
                    backoff
                        .wait(error, &self.cx)
                        .await
                        .map_err(|error| error.context(&self.cx.name))?;
                }
            }
        }
    }

    async fn attempt(&self, backoff: &mut Backoff) -> Result<PassResult> {
        let Self { options, cx, .. } = self;
        let name = &cx.name;
        let mut session = Session::open(self, options.follows()).await?;
        cx.progress.update(|counts| counts.is_up = true);
        let mut result = session.copy_all().await?;
        if !options.follows() {
            return Ok(result);
        }
        session.confirm(&mut result).await?;
        tracing::info!("{name}: copied: {}", result.totals.describe(true));
        let mut leftovers = result.leftovers(name);
        leftovers.retain(|leftover| !leftover.log(&options.leave_behind));
        drop(result);
        backoff.reset(cx);
        cx.progress.update(|counts| counts.is_incomplete = false);
        let exception = if leftovers.is_empty() { "" } else { ", except for the keys left behind" };
        tracing::info!("{name}: following changes; ready to switch over{exception}");
        while !session.follow().await? {
            let totals = session.check().await?;
            tracing::info!("{name}: checked: {}", totals.describe(true));
        }
        session.finish().await
    }

    /// Completes `result` with the copies that have disappeared, and logs it.
    async fn conclude(&self, result: &mut PassResult) -> Result<()> {
        let Self { options, cx, .. } = self;
        if !options.verify {
            self.retry(async |_| Session::open(self, false).await?.confirm(result).await).await?;
        }
        let verb = match (options.verify, options.once) {
            (true, _) => "compared",
            (_, true) => "copied",
            _ => "checked",
        };
        tracing::info!("{}: {verb}: {}", cx.name, result.totals.describe(!options.verify));
        Ok(())
    }
}

fn seconds(count: u32) -> Duration {
    Duration::from_secs(count.into())
}
