//! `ringctl`, the operator's command-line tool. It sends a command to a running node, shows the
//! progress and prints the result.

mod answer;
mod bundle;
mod cluster;
mod completions;
mod connection;
mod error;
mod help;
mod inspect;
mod join;
mod keys;
mod lock;
mod locks;
#[cfg(test)]
mod manual_tests;
mod memory;
mod printer;
mod records;
mod remote;
mod result;
mod search;
mod secret;
mod setup;
mod top;

use std::fmt;
use std::io::{self, ErrorKind, Write};
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::str::FromStr;
use std::thread;
use std::time::Duration;

use clap::{CommandFactory, FromArgMatches, Parser, Subcommand};
use ringcache_cluster::verdict::ClusterHealth;
use ringcache_engine::limits::SLOTS;
use ringcache_monitor::admin::AdminRequest;
use ringcache_monitor::key_text::printable;
use serde_json::{Value, json};

use answer::{Background, quoted};
use cluster::ClusterCommand;
use connection::NodeConnection;
use error::RequestError;
use inspect::InspectCommand;
use printer::Printer;
use remote::Remote;
use result::{TypedResult, amend};

const NOTES: &str = "\
On a terminal, results are short and meant for people. Scripts get all fields, with --json or as
lines of a name and a value.

In a key or prefix, `\\xNN` is any byte. Keys are printed in that form: on a terminal only spaces,
backslashes and what is not visible text, otherwise also all bytes outside ASCII.

A NODE is any host name or address of a node, with its client or replication port. The port can be
left out if the host has one node.

Exit codes: 0 success, 1 failure, 2 invalid usage, 3 two nodes differ (verify), 4 the cluster is
degraded, 5 keys fail or the cluster is not formed (both from cluster status),
6 the key is missing (get).

`lock` returns its command's exit code (128 + N after signal N), or: 75 not acquired within --wait,
76 lock lost, 125 other failure before the start, 126 command not executable, 127 not found.";

/// Shows and changes a running ringcached
#[derive(Parser)]
#[command(name = "ringctl", version, after_help = NOTES)]
#[command(next_help_heading = "Options of all commands")]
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

impl Cli {
    /// The start of a command line that reaches the same node.
    fn invocation(&self) -> String {
        let port = self.port.map(|port| ("-p", port.to_string()));
        let socket = self.socket.as_ref().map(|path| ("--socket", path.display().to_string()));
        let flags = port.into_iter().chain(socket).chain(self.remote.flags());
        flags.fold("ringctl".into(), |line, (flag, it)| format!("{line} {flag} {}", quoted(&it)))
    }
}

#[derive(Subcommand)]
enum Command {
    /// Show health, role, records, memory, peers and their lag
    Status,
    /// Show the whole cluster live: nodes, moves, charts, hot keys and events
    Top(top::Top),
    #[command(flatten)]
    Inspect(InspectCommand),
    #[command(flatten)]
    Record(records::RecordCommand),
    /// Run a command with a lock, whose token is in RINGCACHE_LOCK_TOKEN. The command and its
    /// descendants get SIGTERM, then SIGKILL, before the lock can expire
    Lock(lock::LockArgs),
    /// List the cluster's locks, and the slots that refuse new ones; exit code 1 if a node's locks
    /// could not be listed
    Locks(locks::LocksArgs),
    /// Make a replica the primary
    Promote {
        /// Promote even if the replica's full sync is incomplete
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
        /// The primary's replication port; the host is enough for the present primary
        #[arg(value_name = "HOST:PORT")]
        of: String,
    },
    /// Compare the node with its primary or a replica while both are running; exit code 3 if they
    /// differ
    Verify {
        /// The other node's replication port, or the host of a peer; by default the primary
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
    /// Write the files of a cluster for production, in a bundle for each machine
    Setup(setup::SetupArgs),
    /// Install such a bundle on this machine, and start its nodes or its proxy
    Join(join::JoinArgs),
    /// Write the files with which a secret is replaced, and those for proxies
    #[command(subcommand)]
    Secret(secret::SecretCommand),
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
            Command::Completions { .. }
            | Command::Join(_)
            | Command::Lock(_)
            | Command::Locks(_)
            | Command::Record(_)
            | Command::Secret(_)
            | Command::Setup(_) => {
                unreachable!("these commands have modules of their own")
            }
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
    if path.to_str().is_none() {
        return Err(RequestError::Failed(format!("{}: a path must be UTF-8", path.display())));
    }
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

impl fmt::Display for Slots {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match *self {
            Slots(first, last) if first == last => write!(f, "{first}"),
            Slots(first, last) => write!(f, "{first}-{last}"),
        }
    }
}

/// The port for clients that servers use by default.
const DEFAULT_PORT: u16 = 11211;

const EXIT_FAILED: u8 = 1;
const EXIT_USAGE: u8 = 2;
const EXIT_DIFFERS: u8 = 3;
const EXIT_DEGRADED: u8 = 4;
const EXIT_FAILING: u8 = 5;
const EXIT_MISSING: u8 = 6;

fn main() -> ExitCode {
    let matches = help::grouped(Cli::command()).try_get_matches();
    let cli = match matches.and_then(|matches| Cli::from_arg_matches(&matches)) {
        Ok(cli) => cli,
        Err(error) => return refuse_arguments(&error),
    };
    let printer = Printer::new(cli.json);
    match run(cli, &printer) {
        Ok(code) => code,
        // A reader such as `head` may close the pipe early.
        Err(RequestError::Output(error)) if error.kind() == ErrorKind::BrokenPipe => {
            ExitCode::SUCCESS
        }
        Err(error) => fail(&error, &printer),
    }
}

/// Prints the help, the version or an error of clap, which may quote an argument.
fn refuse_arguments(error: &clap::Error) -> ExitCode {
    // Other tools take a host after -h, and a script must not mistake the help for a success.
    let after = std::env::args_os().skip_while(|it| it != "-h").nth(1);
    let is_host = |word: &std::ffi::OsString| {
        !word.as_encoded_bytes().starts_with(b"-") && Cli::command().find_subcommand(word).is_none()
    };
    if !error.use_stderr() && after.as_ref().is_some_and(is_host) {
        eprintln!("ringctl: -h is the help; name another machine with --host HOST:PORT");
        return ExitCode::from(EXIT_USAGE);
    }
    if !error.use_stderr() {
        error.exit();
    }
    let text: String = error.to_string().lines().map(|line| printable(line) + "\n").collect();
    let _ = io::stderr().write_all(text.as_bytes());
    ExitCode::from(EXIT_USAGE)
}

fn run(cli: Cli, printer: &Printer) -> Result<ExitCode, RequestError> {
    match cli.command {
        Command::Completions { shell } => completions::print(shell, Cli::command()),
        Command::Lock(ref args) => return Ok(lock::run(args, &cli, printer)),
        Command::Locks(args) => return args.run(&mut connect(&cli)?, cli.json, printer),
        Command::Record(ref command) => command.run(|| connect(&cli), printer, cli.json)?,
        Command::Secret(command) => command.run(printer)?,
        Command::Setup(_) | Command::Join(_) if cli.remote.has_host() || cli.socket.is_some() => {
            let text = "this command works on this machine's files, without --host or --socket";
            return Err(RequestError::Usage(text.to_owned()));
        }
        Command::Setup(args) => args.run(cli.port, printer)?,
        Command::Join(args) => args.run(printer)?,
        Command::Top(top) => top.run(cli.json, move || connect(&cli))?,
        Command::Cluster(ClusterCommand::Wait { timeout }) => {
            let (timeout, connect) = (Duration::from_secs(timeout.into()), move || connect(&cli));
            let (status, verdict) =
                cluster::wait::until_restart_is_safe(timeout, connect, printer)?;
            printer.text_or_result(Some(cluster::end_of_wait(&verdict)), &status);
        }
        Command::Cluster(ClusterCommand::Leave(ref args)) => {
            args.run(&mut connect(&cli)?, printer)?
        }
        Command::Cluster(ClusterCommand::Retire(ref args)) => {
            let args = args.clone();
            args.run(move || connect(&cli), printer)?
        }
        Command::Watch { .. } if printer.is_for_people() => watch(&cli, printer)?,
        _ => {
            if let Command::Cluster(ClusterCommand::Set { name, value, yes: false, .. }) =
                &cli.command
            {
                cluster::consent::ask((name, value), || connect(&cli), printer)?;
            }
            let executed = execute(&cli, &cli.command.request()?, printer)?;
            if let Command::Cluster(ClusterCommand::Set { name, .. }) = &cli.command
                && let TypedResult::Settings(change) = &executed.result
                && let Some(effect) = change.warming.as_ref().filter(|_| name == "warm-from")
            {
                cluster::check_warming(effect, printer)?;
            }
            print(&cli.command, &executed, printer)?;
            return Ok(ExitCode::from(exit_code(&cli.command, &executed.result)));
        }
    }
    Ok(ExitCode::SUCCESS)
}

/// A command that the node has executed.
struct Executed {
    result: TypedResult,
    /// The same as it has arrived.
    json: Value,
    background: Background,
}

fn print(command: &Command, executed: &Executed, printer: &Printer) -> Result<(), RequestError> {
    let Executed { result, json, background } = executed;
    let answer = printer.is_for_people().then(|| answer::describe(command, result, background));
    match (answer.flatten(), command, result) {
        (Some(answer), ..) => printer.answer(&answer).map_err(RequestError::Output)?,
        (None, Command::Cluster(_), _) => printer.text_or_result(cluster::table(result), json),
        (None, Command::Inspect(command), _) => printer.inspection(command, result, json),
        (None, _, TypedResult::Restore(restore)) => printer.restore(json, restore.warnings()),
        (None, ..) => printer.result(json),
    }
    Ok(())
}

/// `watch` on a terminal. It polls, because a verdict needs more than the status that the node
/// would send. Only the first attempt can fail, so it outlasts a restart of the node.
fn watch(cli: &Cli, printer: &Printer) -> Result<(), RequestError> {
    cli.command.request()?;
    let mut latest = Ok(execute(cli, &AdminRequest::Status {}, printer)?);
    loop {
        match latest {
            Ok(status) => print(&cli.command, &status, printer)?,
            Err(error) => printer.error(&error),
        }
        printer.answer("\n").map_err(RequestError::Output)?;
        thread::sleep(cli.command.pause());
        latest = execute(cli, &AdminRequest::Status {}, printer);
    }
}

/// The exit code of a command that the node has executed.
fn exit_code(command: &Command, result: &TypedResult) -> u8 {
    match (command, result) {
        (Command::Cluster(ClusterCommand::Status), TypedResult::Cluster(status)) => {
            match status.verdict().map(|verdict| verdict.health) {
                Some(ClusterHealth::Degraded) => EXIT_DEGRADED,
                Some(ClusterHealth::Failing) => EXIT_FAILING,
                // An older node has no verdict.
                Some(ClusterHealth::Healthy | ClusterHealth::Exposed) | None => 0,
            }
        }
        (_, TypedResult::Restore(it)) if it.lacks_memory() || it.refused > 0 => EXIT_FAILED,
        (_, TypedResult::Memory(report)) if !report.errors.is_empty() => EXIT_FAILED,
        (_, TypedResult::Stop(summary)) if !summary.is_complete => EXIT_FAILED,
        (_, TypedResult::Verify(comparison)) if !comparison.equal => EXIT_DIFFERS,
        _ => 0,
    }
}

fn fail(error: &RequestError, printer: &Printer) -> ExitCode {
    printer.error(error);
    ExitCode::from(match error {
        RequestError::Usage(_) => EXIT_USAGE,
        RequestError::Missing(_) => EXIT_MISSING,
        _ => EXIT_FAILED,
    })
}

fn execute(cli: &Cli, request: &AdminRequest, printer: &Printer) -> Result<Executed, RequestError> {
    let (mut connection, mut background) = (connect(cli)?, Background::new(cli.invocation()));
    if printer.is_for_people() {
        background.fetch(&cli.command, &mut connection)?;
    }
    let mut json = connection.execute(request, printer)?;
    if let Command::Cluster(ClusterCommand::Explain { key }) = &cli.command {
        // The request may have another spelling of the key.
        amend(&mut json, json!({ "key": key }));
    }
    // The node has executed the command, so its result is shown even if it is not understood.
    let result = TypedResult::decode(request, &json).inspect_err(|_| printer.result(&json))?;
    if matches!(&result, TypedResult::Stop(summary) if summary.are_all_ending()) {
        connection.await_exit()?;
    }
    Ok(Executed { result, json, background })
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
