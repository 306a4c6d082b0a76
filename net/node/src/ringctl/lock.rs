//! `ringctl lock`: runs a command while it holds a lock.
//!
//! ```text
//! ringctl --------> guard --------> command ---> its descendants
//! holds the lock    keeps the       stays in ringctl's process group,
//! and forwards      deadline, in    so the terminal works as usual
//! signals           its own session
//! ```
//!
//! The guard is a process, so that it ends the command in time even if ringctl is killed, stopped
//! or blocked. If the guard is killed, ringctl ends the command. `owner` and `schedule` decide; the
//! other modules make the system calls.

mod discovery;
mod guard;
mod holding;
mod owner;
mod processes;
mod schedule;
mod servers;
mod wire;

use std::ffi::OsString;
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use ring::rand::{SecureRandom, SystemRandom};
use ringcache_monitor::key_text::unescape;
use ringcache_uring::sys;

use crate::error::RequestError;
use crate::printer::Printer;
use crate::{Cli, keys};
use guard::Guard;
use owner::{AcquireError, LockOwner};
use servers::{ClientAccess, ServerList};
use wire::WantedLock;

/// EX_TEMPFAIL of sysexits.h, and the code after it.
const EXIT_NOT_ACQUIRED: u8 = 75;
const EXIT_LOST: u8 = 76;
/// As in env and timeout, because 1 is a usual exit code of commands.
const EXIT_NOT_STARTED: u8 = 125;

/// The arguments of `ringctl lock`.
#[derive(clap::Args)]
pub struct LockArgs {
    /// The key; it gets the first lock prefix unless it has one
    #[arg(value_parser = keys::parser())]
    name: String,
    /// The lock's TTL; the lock is renewed after a third of it
    #[arg(long, default_value_t = 10, value_name = "SECONDS")]
    #[arg(value_parser = clap::value_parser!(u32).range(1..))]
    ttl: u32,
    /// Wait at most this long; by default without limit
    #[arg(long, value_name = "SECONDS", value_parser = parse_seconds)]
    wait: Option<Duration>,
    /// Client ports of nodes; by default those in cluster status, else 127.0.0.1 with -p
    #[arg(long, value_name = "HOST:PORT,...", value_delimiter = ',')]
    server: Vec<String>,
    /// A file with user:password, for nodes with -Y
    #[arg(long, value_name = "FILE")]
    login: Option<PathBuf>,
    /// After --: the command and its arguments
    #[arg(last = true, required = true)]
    command: Vec<OsString>,
}

fn parse_seconds(text: &str) -> Result<Duration, &'static str> {
    let seconds = text.parse().ok().and_then(|it| Duration::try_from_secs_f64(it).ok());
    seconds.ok_or("expected 0 or more seconds")
}

/// Why ringctl does not return the command's exit code.
struct LockFailure {
    code: u8,
    reason: String,
}

impl LockFailure {
    fn not_started(reason: impl ToString) -> Self {
        let reason = format!("the command was not started: {}", reason.to_string());
        Self { code: EXIT_NOT_STARTED, reason }
    }
}

impl From<RequestError> for LockFailure {
    fn from(error: RequestError) -> Self {
        match error {
            RequestError::Usage(reason) => Self { code: crate::EXIT_USAGE, reason },
            other => Self::not_started(other),
        }
    }
}

/// Acquires the lock, runs the command and releases the lock. Call it while there is one thread.
pub fn run(args: &LockArgs, cli: &Cli, printer: &Printer) -> ExitCode {
    ExitCode::from(run_locked(args, cli, printer).unwrap_or_else(|failure| {
        printer.error(&RequestError::Failed(failure.reason));
        failure.code
    }))
}

fn run_locked(args: &LockArgs, cli: &Cli, printer: &Printer) -> Result<u8, LockFailure> {
    if args.name.is_empty() {
        return Err(RequestError::Usage("the lock's NAME is empty".to_owned()).into());
    }
    let ttl = Duration::from_secs(args.ttl.into());
    let guard = Guard::fork(&args.command, ttl).map_err(LockFailure::not_started)?;
    let access = ClientAccess::read(cli.remote.client_tls()?, args.login.as_deref())?;
    let addresses = discovery::addresses(&args.server, cli)?;
    let wanted = WantedLock { key: unescape(&args.name), owner: new_owner(), ttl: args.ttl };
    let servers = ServerList::open(addresses, access, wanted)?;
    let key = servers.shown_key();
    let mut owner = LockOwner::new(servers, ttl);
    let say = |obstacle| printer.waiting(&format!("the lock {key} {obstacle}"));
    match owner.acquire(args.wait, say) {
        Ok(grant) => holding::run(owner, grant, guard, &key, printer),
        Err(AcquireError::Unavailable(obstacle)) => {
            let reason = format!("not acquired: the lock {key} {obstacle}");
            Err(LockFailure { code: EXIT_NOT_ACQUIRED, reason })
        }
        Err(AcquireError::Failed(reason)) => Err(LockFailure::not_started(reason)),
    }
}

/// A value that no other acquisition has, and that leads an operator to this process.
fn new_owner() -> String {
    let mut random = [0; 8];
    SystemRandom::new().fill(&mut random).expect("the kernel provides random bytes");
    format!("{}:{}:{:016x}", sys::host_name(), std::process::id(), u64::from_le_bytes(random))
}
