//! `ringcache-bridge` keeps a cache in sync with databases, queues and files (docs/bridge.md).
//!
//! A configuration names pipelines. Each one moves batches of changes from a source to a target,
//! on a separate thread. Start reading at `change`, then `pipeline` and `runner`. `endpoints`
//! lists all sources and targets.
//!
//! The modules are layers. Each one may use only those before it:
//!
//! ```text
//! error change json template rows                 changes, and their forms as text and rows
//! manifest                                        the list of the parts of a backup
//! tls socket                                      outgoing connections
//! progress gap pipeline cancel backoff            the traits and shared parts of all endpoints
//! prefetch database                               the shared parts of files and databases
//! cache files postgres sql queues subscription    the sources and targets
//! site                                            another site as the target
//! endpoints config server_url                     the configuration file, and URLs in arguments
//! checkpoint delivery runner metrics supervisor   the commands `run` and `check`
//! backup                                          the commands for backups
//! fleet                                           the keys of running servers
//! compare migrate trial tunnel                    the other commands
//! ```

#![forbid(unsafe_code)]

mod backoff;
mod backup;
mod cache;
mod cancel;
mod change;
mod checkpoint;
mod compare;
mod config;
mod database;
mod delivery;
mod endpoints;
mod error;
mod files;
mod fleet;
mod gap;
mod json;
mod manifest;
mod metrics;
mod migrate;
mod pipeline;
mod postgres;
mod prefetch;
mod progress;
mod queues;
mod rows;
mod runner;
mod server_url;
mod site;
mod socket;
mod sql;
mod subscription;
mod supervisor;
mod template;
mod tls;
mod trial;
mod tunnel;

use std::path::PathBuf;
use std::process::ExitCode;

use clap::Parser;
use ringcache_uring::queued_stderr::{self, QueuedStderr};
use tracing_subscriber::filter::{LevelFilter, Targets};
use tracing_subscriber::prelude::*;

use crate::config::Config;
use crate::error::Result;
use crate::supervisor::RunOptions;

/// Keeps a Ringcache in sync with databases, queues and files.
#[derive(Parser)]
#[command(name = "ringcache-bridge", version)]
struct Arguments {
    /// The format of the log; json has one object per line
    #[arg(long, global = true, value_name = "NAME")]
    #[arg(value_parser = ["text", "json"], default_value = "text")]
    log_format: String,
    #[command(subcommand)]
    command: Command,
}

#[derive(clap::Subcommand)]
enum Command {
    /// Run the pipelines of a configuration, or resume them
    Run {
        /// The configuration (TOML)
        file: PathBuf,
        #[command(flatten)]
        options: RunOptions,
    },
    /// Check a configuration and connect to its sources and targets, without changing anything
    Check {
        /// The configuration (TOML)
        file: PathBuf,
    },
    /// Compare the sites of a configuration's pipelines; exit code 1 if they differ
    Compare(compare::CompareOptions),
    /// Save the records of a cluster or a node to a folder or an object store, or resume that
    Backup(backup::BackupOptions),
    /// Check that a backup is complete and undamaged, and compare it with a cache
    Verify(backup::VerifyOptions),
    /// Check a backup, and load it into a cluster of any size or into a node
    Restore(backup::RestoreOptions),
    /// List the backups in a folder or below s3://BUCKET/PATH
    List(backup::PlaceOptions),
    /// Delete all but the newest backups in a folder or below s3://BUCKET/PATH
    Prune(backup::PruneOptions),
    /// Forecast the hits and the memory of Ringcache from the traffic of running memcached servers
    Trial(trial::TrialOptions),
    /// Copy running memcached, Redis or Valkey servers into a cache, and follow their changes
    Migrate(migrate::MigrateOptions),
    /// Carry replication links between distant sites over QUIC
    Tunnel(tunnel::TunnelOptions),
}

fn main() -> ExitCode {
    let Arguments { log_format, command } = Arguments::parse();
    // These libraries log each error that they also return.
    let muted = ["lapin", "object_store", "quinn", "rdkafka", "rustls_platform_verifier"]
        .map(|library| (library, LevelFilter::OFF));
    let filter = Targets::new().with_default(LevelFilter::INFO).with_targets(muted);
    let log =
        tracing_subscriber::fmt().with_writer(|| QueuedStderr).with_target(false).with_ansi(false);
    match &log_format[..] {
        "json" => log.json().flatten_event(true).finish().with(filter).init(),
        _ => log.finish().with(filter).init(),
    }
    // Without its thread, the log is written directly.
    _ = queued_stderr::start();
    let result = pipeline::block_on(async {
        let result = execute(command).await;
        cancel::before_exit().await;
        result
    });
    let code = result.inspect_err(|error| tracing::error!("{error}")).unwrap_or(ExitCode::FAILURE);
    queued_stderr::flush();
    code
}

async fn execute(command: Command) -> Result<ExitCode> {
    let result = match command {
        Command::Run { file, options } => supervisor::run(Config::read(&file)?, options).await,
        Command::Check { file } => supervisor::check(&Config::read(&file)?).await,
        Command::Compare(options) => return compare::run(&options).await,
        Command::Backup(options) => return backup::take(&options).await,
        Command::Verify(options) => return backup::verify(&options).await,
        Command::Restore(options) => return backup::restore(&options).await,
        Command::List(options) => backup::list(&options).await,
        Command::Prune(options) => backup::prune(&options).await,
        Command::Trial(options) => trial::run(&options).await,
        Command::Migrate(options) => migrate::run(options).await,
        Command::Tunnel(options) => tunnel::run(options).await,
    };
    result.map(|()| ExitCode::SUCCESS)
}
