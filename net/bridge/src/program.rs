//! What `ringcache-bridge` and `ringcache-tools` share: the log, and the commands that need no
//! connector to a database or a queue.

use std::process::ExitCode;

use ringcache_uring::queued_stderr::{self, QueuedStderr};
use tracing_subscriber::filter::{LevelFilter, Targets};
use tracing_subscriber::prelude::*;

use crate::error::Result;
use crate::{backup, cancel, migrate, pipeline, trial};

#[derive(clap::Args)]
pub(crate) struct LogOptions {
    /// The format of the log; json has one object per line
    #[arg(long, global = true, value_name = "NAME")]
    #[arg(value_parser = ["text", "json"], default_value = "text")]
    log_format: String,
}

#[derive(clap::Subcommand)]
pub(crate) enum ToolCommand {
    /// Save the records of a cluster or a node to a directory or an object store, or resume a
    /// backup
    Backup(backup::BackupOptions),
    /// Check that a backup is complete and undamaged, and compare it with a cache
    Verify(backup::VerifyOptions),
    /// Check a backup, and load it into a cluster of any size or into a node
    Restore(backup::RestoreOptions),
    /// List the backups in a directory or below s3://BUCKET/PATH
    List(backup::PlaceOptions),
    /// Delete all but the newest backups in a directory or below s3://BUCKET/PATH
    Prune(backup::PruneOptions),
    /// Forecast the hits and the memory of Ringcache from the traffic of running memcached servers
    Trial(trial::TrialOptions),
    /// Copy running memcached, Redis or Valkey servers into a cache, and follow their changes
    Migrate(migrate::MigrateOptions),
}

impl ToolCommand {
    pub(crate) async fn execute(self) -> Result<ExitCode> {
        let result = match self {
            Self::Backup(options) => return backup::take(&options).await,
            Self::Verify(options) => return backup::verify(&options).await,
            Self::Restore(options) => return backup::restore(&options).await,
            Self::List(options) => backup::list(&options).await,
            Self::Prune(options) => backup::prune(&options).await,
            Self::Trial(options) => trial::run(&options).await,
            Self::Migrate(options) => migrate::run(options).await,
        };
        result.map(|()| ExitCode::SUCCESS)
    }
}

/// Starts the log, and runs a command to its end.
pub(crate) fn run(
    options: &LogOptions,
    command: impl Future<Output = Result<ExitCode>>,
) -> ExitCode {
    // These libraries log each error that they also return.
    let muted = ["lapin", "object_store", "quinn", "rdkafka", "rustls_platform_verifier"]
        .map(|library| (library, LevelFilter::OFF));
    let filter = Targets::new().with_default(LevelFilter::INFO).with_targets(muted);
    let log =
        tracing_subscriber::fmt().with_writer(|| QueuedStderr).with_target(false).with_ansi(false);
    match &options.log_format[..] {
        "json" => log.json().flatten_event(true).finish().with(filter).init(),
        _ => log.finish().with(filter).init(),
    }
    // Without its thread, the log is written directly.
    _ = queued_stderr::start();
    let result = pipeline::block_on(async {
        let result = command.await;
        cancel::before_exit().await;
        result
    });
    let code = result.inspect_err(|error| tracing::error!("{error}")).unwrap_or(ExitCode::FAILURE);
    queued_stderr::flush();
    code
}
