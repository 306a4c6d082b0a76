//! `ringctl`, the operator's command-line tool. It sends a command to a running node, shows the
//! progress and prints the result.

mod cluster;
mod completions;
mod connection;
mod inspect;
#[cfg(test)]
mod manual_tests;
mod memory;
mod printer;
mod remote;
mod search;
mod top;

use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::str::FromStr;
use std::time::Duration;

use clap::{CommandFactory, Parser, Subcommand};
use ringcache_engine::limits::SLOTS;
use ringcache_monitor::admin::AdminRequest;
use serde_json::Value;

use cluster::ClusterCommand;
use connection::{NodeConnection, RequestError};
use inspect::InspectCommand;
use printer::Printer;
use remote::Remote;

/// Controls a running ringcached. Exit codes: 0 success, 1 failure, 2 invalid usage, 3 two nodes
/// differ, 4 the cluster is degraded, 5 the cluster is failing
#[derive(Parser)]
#[command(name = "ringctl", version, disable_help_subcommand = true)]
struct Cli {
    /// The node's socket; by default the one that belongs to its port
    #[arg(long, value_name = "PATH", global = true)]
    socket: Option<PathBuf>,
    /// The node's port, for the default socket [default: 11211]
    #[arg(short, long, value_name = "PORT", global = true)]
    port: Option<u16>,
    #[command(flatten)]
    remote: Remote,
    /// Print results as JSON, one value per line, without progress
    #[arg(long, global = true)]
    json: bool,
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Show role, records, memory, peers and their lag
    Status,
    /// Show the whole cluster live: nodes, moves, charts, hot keys and events
    Top(top::Top),
    #[command(flatten)]
    Inspect(InspectCommand),
    /// Make a replica the primary
    Promote {
        /// Promote even if the replica's full copy is incomplete
        #[arg(long)]
        force: bool,
        /// Replication mode: async, semi-sync, semi-sync:K or all; by default the former primary's
        #[arg(long)]
        mode: Option<String>,
    },
    /// Make a primary a replica
    Demote {
        /// The replication port of the new primary (required)
        #[arg(long, value_name = "HOST:PORT")]
        of: Option<String>,
    },
    /// Make the node replicate a primary
    Replicate {
        /// The primary's replication port
        #[arg(value_name = "HOST:PORT")]
        of: String,
    },
    /// Compare the node with its primary or a replica while both are running; exit code 3 if they
    /// differ
    Verify {
        /// The other node's replication port; by default the primary's
        #[arg(long, value_name = "HOST:PORT")]
        with: Option<String>,
    },
    /// Write all records of the running node to a file on its machine
    Backup {
        /// Path of the backup; an earlier backup there is replaced
        file: PathBuf,
        /// Include only these slots of 0 to 16383
        #[arg(long, value_name = "FIRST-LAST", conflicts_with = "since")]
        slots: Option<Slots>,
        /// Include only changes since this earlier backup; the node needs --log-changes
        #[arg(long, value_name = "FILE")]
        since: Option<PathBuf>,
        /// Compress with LZ4 where that saves space
        #[arg(long)]
        compress: bool,
    },
    /// Restore the records of a backup in the running node; newer records in the node are kept
    Restore {
        /// A full backup, then the incremental ones that continue it, in order
        #[arg(required = true)]
        files: Vec<PathBuf>,
        /// Restore the intact parts of damaged files and report the losses
        #[arg(long)]
        salvage: bool,
    },
    /// Show the status repeatedly until interrupted
    Watch {
        /// Seconds between two reports
        #[arg(long, default_value_t = 1.0, value_name = "SECONDS")]
        every: f64,
    },
    /// Show and change the cluster that the node belongs to
    #[command(subcommand)]
    Cluster(ClusterCommand),
    /// Print the shell completions of ringctl and ringcached
    Completions {
        /// The shell that will run the script
        shell: clap_complete::Shell,
    },
}

impl Command {
    fn request(&self) -> Result<AdminRequest, RequestError> {
        Ok(match self {
            Command::Status => AdminRequest::Status {},
            Command::Top(top) => top.request(),
            Command::Inspect(command) => command.request(),
            Command::Completions { .. } => unreachable!("completions need no node"),
            Command::Promote { force, mode } => {
                AdminRequest::Promote { force: *force, mode: mode.clone() }
            }
            Command::Demote { of } => AdminRequest::Demote { of: of.clone() },
            Command::Replicate { of } => AdminRequest::Replicate { of: of.clone() },
            Command::Verify { with } => AdminRequest::Verify { with: with.clone() },
            Command::Backup { file, slots, since, compress } => AdminRequest::Backup {
                path: absolute(file)?,
                slots: slots.map(|Slots(first, last)| (first, last)),
                since: since.as_deref().map(absolute).transpose()?,
                compress: *compress,
            },
            Command::Restore { files, salvage } => AdminRequest::Restore {
                paths: files.iter().map(|file| absolute(file)).collect::<Result<_, _>>()?,
                salvage: *salvage,
            },
            Command::Cluster(command) => command.request(),
            Command::Watch { every } => {
                let is_valid = (0.1..=86_400.0).contains(every);
                let millis = (every * 1000.0) as u64;
                let invalid = || {
                    RequestError::Usage(format!("--every takes 0.1 to 86400 seconds, not {every}"))
                };
                is_valid.then_some(AdminRequest::Watch { millis }).ok_or_else(invalid)?
            }
        })
    }

    /// Returns the interval between replies that the command requests. It extends the read timeout.
    fn pause(&self) -> Duration {
        match self {
            Command::Watch { every } => Duration::from_secs_f64(*every),
            _ => Duration::ZERO,
        }
    }
}

/// Makes a path absolute, because the node has another working directory.
fn absolute(path: &Path) -> Result<PathBuf, RequestError> {
    std::path::absolute(path)
        .map_err(|error| RequestError::Usage(format!("{}: {error}", path.display())))
}

/// An inclusive range of slots.
#[derive(Clone, Copy, Debug)]
struct Slots(u16, u16);

impl FromStr for Slots {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let slot = |text: &str| text.parse().ok().filter(|slot| usize::from(*slot) < SLOTS);
        let (first, last) = text.split_once('-').unwrap_or((text, text));
        let range = slot(first).zip(slot(last)).filter(|(first, last)| first <= last);
        range
            .map(|(first, last)| Slots(first, last))
            .ok_or_else(|| format!("slots are 0 to {}", SLOTS - 1))
    }
}

/// The port for clients that servers use by default.
const DEFAULT_PORT: u16 = 11211;

const EXIT_FAILED: u8 = 1;
const EXIT_USAGE: u8 = 2;
const EXIT_DIFFERS: u8 = 3;
const EXIT_DEGRADED: u8 = 4;
const EXIT_FAILING: u8 = 5;

fn main() -> ExitCode {
    let cli = Cli::parse();
    if let Command::Completions { shell } = cli.command {
        completions::print(shell, Cli::command());
        return ExitCode::SUCCESS;
    }
    let printer = Printer::new(cli.json);
    if let Command::Top(top) = cli.command {
        let ended = top.run(cli.json, move || connect(&cli));
        return ended.map_or_else(|error| fail(&error, &printer), |()| ExitCode::SUCCESS);
    }
    if let Command::Cluster(ClusterCommand::Wait { timeout }) = cli.command {
        let timeout = Duration::from_secs(timeout.into());
        let status = cluster::wait::until_restart_is_safe(timeout, move || connect(&cli), &printer);
        let ended = status.map(|status| printer.end_of_wait(&status));
        return ended.map_or_else(|error| fail(&error, &printer), |()| ExitCode::SUCCESS);
    }
    match execute(&cli, &printer) {
        Ok(result) => {
            match &cli.command {
                Command::Cluster(_) => printer.cluster(&result),
                Command::Inspect(command) => printer.inspection(command, &result),
                Command::Restore { .. } => printer.restore(result.clone()),
                _ => printer.result(&result),
            }
            exit_code(&cli.command, &result)
        }
        // A reader such as `head` may close the pipe early.
        Err(RequestError::Output(error)) if error.kind() == ErrorKind::BrokenPipe => {
            ExitCode::SUCCESS
        }
        Err(error) => fail(&error, &printer),
    }
}

/// The exit code of a command that the node has executed.
fn exit_code(command: &Command, result: &Value) -> ExitCode {
    let has = |field: &str| result[field].as_u64().is_some_and(|count| count > 0);
    match command {
        Command::Restore { .. } if has("no_memory") || has("refused") => {
            ExitCode::from(EXIT_FAILED)
        }
        Command::Cluster(ClusterCommand::Status) => match result["verdict"]["health"].as_str() {
            Some("degraded") => ExitCode::from(EXIT_DEGRADED),
            Some("failing") => ExitCode::from(EXIT_FAILING),
            // An older node has no verdict.
            _ => ExitCode::SUCCESS,
        },
        Command::Inspect(InspectCommand::Memory(_)) if result["errors"][0].is_string() => {
            ExitCode::from(EXIT_FAILED)
        }
        _ if result["equal"] == false => ExitCode::from(EXIT_DIFFERS),
        _ => ExitCode::SUCCESS,
    }
}

fn fail(error: &RequestError, printer: &Printer) -> ExitCode {
    printer.error(error);
    ExitCode::from(if matches!(error, RequestError::Usage(_)) { EXIT_USAGE } else { EXIT_FAILED })
}

fn execute(cli: &Cli, printer: &Printer) -> Result<Value, RequestError> {
    let request = cli.command.request()?;
    connect(cli)?.execute(&request, printer)
}

fn connect(cli: &Cli) -> Result<NodeConnection, RequestError> {
    if cli.remote.has_host() && (cli.socket.is_some() || cli.port.is_some()) {
        return Err(RequestError::Usage(
            "--host cannot be combined with --socket or --port".to_owned(),
        ));
    }
    Ok(match cli.remote.dial(cli.command.pause())? {
        Some(stream) => NodeConnection::over(stream),
        None => NodeConnection::open(cli.socket.as_deref(), cli.port.unwrap_or(DEFAULT_PORT))?,
    })
}
