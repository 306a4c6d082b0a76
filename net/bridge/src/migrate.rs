//! `migrate`: copies running memcached, Redis or Valkey servers into a cache, and follows them.
//!
//! These servers have no record versions. They only report which keys exist and which have changed.
//! Copying, following and verifying are therefore one operation: read a page of keys from both
//! sides, and correct the copies that differ (`copies`). docs/decisions/0057-migration.md has the
//! reasons.

mod changed_keys;
mod copies;
mod key_dump;
mod memcached;
mod old_server;
mod redis;
mod session;

use std::num::NonZeroU32;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use futures_util::future::try_join_all;
use tokio::sync::watch;

use crate::backoff::Backoff;
use crate::cache::CacheConfig;
use crate::error::{Error, Result};
use crate::metrics;
use crate::pipeline::PipelineContext;
use crate::supervisor::{StopSignals, log_progress};
use crate::tls::TlsConfig;
use old_server::ServerUrl;
use session::Session;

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
    /// Pause between two checks of all copies, which find changes that a server does not report
    #[arg(long, value_name = "SECONDS", default_value = "60")]
    check_every: NonZeroU32,
    /// Copy or check at most this number of keys per second and server
    #[arg(long, value_name = "KEYS")]
    rate: Option<NonZeroU32>,
    /// Skip values above this size
    #[arg(long, value_name = "BYTES", default_value_t = 1 << 20)]
    max_value_size: usize,
    /// Timeout of one request to a server
    #[arg(long, value_name = "SECONDS", default_value = "30")]
    timeout: NonZeroU32,
    /// Give up after failures have lasted this long
    #[arg(long, value_name = "SECONDS", default_value_t = 300)]
    retry_for: u32,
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
    to: CacheConfig,
    cx: PipelineContext,
    /// Becomes true when the operator switches over.
    is_switching_over: watch::Receiver<bool>,
}

/// Migrates all servers at the same time.
pub(crate) async fn run(options: MigrateOptions) -> Result<()> {
    let mut signals = StopSignals::new()?;
    let (end, is_switching_over) = watch::channel(false);
    let migrations = options.migrations(&is_switching_over)?;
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
    let differences = tokio::select! {
        differences = try_join_all(migrations.iter().map(Migration::run)) => differences?,
        () = interruption => {
            return Err(Error::fatal("interrupted: run the same command again to resume"));
        }
    };
    match differences.iter().sum::<u64>() {
        0 => Ok(()),
        keys => Err(Error::fatal(format!("{keys} keys differ"))),
    }
}

impl MigrateOptions {
    fn migrations(&self, is_switching_over: &watch::Receiver<bool>) -> Result<Vec<Migration<'_>>> {
        let tls = TlsConfig { ca: self.ca.clone(), cert: self.cert.clone(), key: self.key.clone() };
        let to = old_server::new_cache(&self.to, &tls).map_err(|error| error.context("--to"))?;
        let migration = |text: &String| {
            let from = ServerUrl::parse(text, &tls).map_err(|error| error.context("--from"))?;
            let (name, timeout) = (from.name(), seconds(self.timeout.get()));
            let cx =
                PipelineContext { name, dry_run: self.verify, timeout, progress: <_>::default() };
            Ok(Migration {
                options: self,
                from,
                to: to.clone(),
                cx,
                is_switching_over: is_switching_over.clone(),
            })
        };
        self.from.iter().map(migration).collect()
    }

    fn selects(&self, key: &[u8]) -> bool {
        let has_prefix = self.prefix.iter().any(|prefix| key.starts_with(prefix.as_bytes()));
        has_prefix || self.prefix.is_empty()
    }
}

impl Migration<'_> {
    /// Returns the number of differences that `--verify` has found.
    async fn run(&self) -> Result<u64> {
        let mut backoff = Backoff::new(seconds(self.options.retry_for));
        loop {
            let started = Instant::now();
            match self.attempt(&mut backoff).await {
                Ok(differences) => return Ok(differences),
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

    async fn attempt(&self, backoff: &mut Backoff) -> Result<u64> {
        let Self { options, cx, .. } = self;
        let (name, follows) = (&cx.name, !options.once && !options.verify);
        cx.progress.update(|counts| counts.is_incomplete = true);
        let mut session = Session::open(self, follows).await?;
        cx.progress.update(|counts| counts.is_up = true);
        let totals = session.copy_all().await?;
        tracing::info!("{name}: {}: {totals}", if options.verify { "compared" } else { "copied" });
        if !follows {
            return Ok(if options.verify { totals.differences() } else { 0 });
        }
        backoff.reset(cx);
        cx.progress.update(|counts| counts.is_incomplete = false);
        tracing::info!("{name}: following changes; ready to switch over");
        loop {
            let is_last = session.follow().await?;
            let totals = session.check().await?;
            tracing::info!("{name}: checked: {totals}");
            if is_last {
                return Ok(0);
            }
        }
    }
}

fn seconds(count: u32) -> Duration {
    Duration::from_secs(count.into())
}
