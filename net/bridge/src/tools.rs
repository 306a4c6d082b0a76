//! `ringcache-tools` has the bridge's commands for trials, migrations and backups. It is built from
//! the same modules, but without the connectors and their libraries.

#![forbid(unsafe_code)]
// Only the bridge's pipelines use some parts of these modules.
#![allow(dead_code, unused_imports)]

mod backoff;
mod backup;
mod cache;
mod cancel;
mod change;
mod error;
mod fleet;
mod gap;
mod manifest;
mod metrics;
mod migrate;
mod pipeline;
mod program;
mod progress;
mod server_url;
mod signals;
mod socket;
mod subscription;
mod tls;
mod trial;
mod variables;

use std::process::ExitCode;

use clap::Parser;

use crate::program::{LogOptions, ToolCommand};

/// Tries Ringcache on the traffic of memcached, migrates records, and makes backups.
#[derive(Parser)]
#[command(name = "ringcache-tools", version)]
struct Arguments {
    #[command(flatten)]
    log: LogOptions,
    #[command(subcommand)]
    command: ToolCommand,
}

fn main() -> ExitCode {
    let Arguments { log, command } = Arguments::parse();
    program::run(&log, command.execute())
}
