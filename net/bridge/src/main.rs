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
//! signals variables                               the surroundings of the process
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
//! program tools                                   the start, and the root of `ringcache-tools`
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
mod program;
mod progress;
mod queues;
mod rows;
mod runner;
mod server_url;
mod signals;
mod site;
mod socket;
mod sql;
mod subscription;
mod supervisor;
mod template;
mod tls;
mod trial;
mod tunnel;
mod variables;

use std::path::PathBuf;
use std::process::ExitCode;

use clap::Parser;

use crate::config::Config;
use crate::error::Result;
use crate::program::{LogOptions, ToolCommand};
use crate::supervisor::RunOptions;

/// Keeps a Ringcache in sync with databases, queues and files.
#[derive(Parser)]
#[command(name = "ringcache-bridge", version)]
struct Arguments {
    #[command(flatten)]
    log: LogOptions,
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
    #[command(flatten)]
    Tool(Box<ToolCommand>),
    /// Carry replication links between distant sites over QUIC
    Tunnel(tunnel::TunnelOptions),
}

fn main() -> ExitCode {
    let Arguments { log, command } = Arguments::parse();
    program::run(&log, execute(command))
}

async fn execute(command: Command) -> Result<ExitCode> {
    let result = match command {
        Command::Run { file, options } => supervisor::run(Config::read(&file)?, options).await,
        Command::Check { file } => supervisor::check(&Config::read(&file)?).await,
        Command::Compare(options) => return compare::run(&options).await,
        Command::Tool(command) => return command.execute().await,
        Command::Tunnel(options) => tunnel::run(options).await,
    };
    result.map(|()| ExitCode::SUCCESS)
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use clap::CommandFactory;
    use ringcache_test_support::manual::{check_page, markdown};

    #[test]
    fn the_reference_has_every_flag_and_command() {
        let page = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../docs/reference/bridge.md");
        let commands = markdown::commands_reference(&super::Arguments::command());
        check_page(&page, markdown::MARK, &commands);
    }
}
