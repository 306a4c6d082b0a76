//! Starts server processes. Each is pinned to its CPUs and is killed when the measurement ends,
//! even if `ringbench` crashes.
//!
//! ```text
//! ringbench compare --fork--> ringbench launch --exec--> the server     (one process, one pid)
//!                             sets its affinity and its parent-death signal
//! ```
//!
//! `ringbench launch` exists because safe code can't change a child's settings between fork and
//! exec. So the child first runs this program, which changes its own settings and then becomes the
//! server.

use std::ffi::OsString;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use clap::Args;
use ringcache_test_support::ports::free_port;
use ringcache_test_support::server::{Directory, Launch, Listen, Server, ServerAddress};
use rustix::process::{Signal, getppid, set_parent_process_death_signal};

use crate::error::BenchError;
use crate::process::pin_thread;

/// Options of `ringbench launch`, the step between fork and exec.
#[derive(Args, Debug)]
pub struct LaunchArgs {
    /// CPUs that the program may use; by default, all
    #[arg(long, value_delimiter = ',')]
    cpus: Vec<usize>,
    /// Process id of the parent; the program is killed when the parent ends
    #[arg(long)]
    parent: i32,
    /// The program and its arguments
    #[arg(last = true, required = true)]
    program: Vec<OsString>,
}

/// Replaces this process with the program. Returns only if that fails.
pub fn launch(args: &LaunchArgs) -> Result<(), BenchError> {
    if !args.cpus.is_empty() {
        pin_thread(&args.cpus)?;
    }
    set_parent_process_death_signal(Some(Signal::KILL))
        .map_err(BenchError::os_error("cannot set the parent death signal"))?;
    // The parent may have ended before the signal was set.
    if getppid().map(|pid| pid.as_raw_nonzero().get()) != Some(args.parent) {
        return Err(BenchError::Usage("the parent process has ended".to_string()));
    }
    let (program, arguments) = args.program.split_first().expect("the command line requires one");
    let source = Command::new(program).args(arguments).exec();
    Err(BenchError::Start { path: PathBuf::from(program), source })
}

/// The words that run a program pinned to `cpus`, unless that is empty. The kernel kills the
/// process when the thread that started it ends.
pub fn pinned(cpus: &[usize]) -> Result<Vec<OsString>, BenchError> {
    let own = std::env::current_exe().map_err(BenchError::os_error("cannot find this program"))?;
    let mut words = vec![own.into(), "launch".into()];
    words.push(format!("--parent={}", std::process::id()).into());
    words.extend(cpus.iter().map(|cpu| format!("--cpus={cpu}").into()));
    words.push("--".into());
    Ok(words)
}

/// A command that runs `path` as [`pinned`] describes.
pub fn pinned_command(path: &Path, cpus: &[usize]) -> Result<Command, BenchError> {
    let words = pinned(cpus)?;
    let mut command = Command::new(&words[0]);
    command.args(&words[1..]).arg(path);
    Ok(command)
}

/// Starts any server as [`pinned`] describes, and waits until it listens. `{port}` in the arguments
/// is replaced by a free port. Call this only from the main thread.
pub fn start_server(path: &Path, arguments: &[&str], cpus: &[usize]) -> Result<Server, BenchError> {
    let port = free_port();
    let address = ServerAddress::loopback(port);
    let mut launch = Launch::other(path.into(), Directory::try_create()?, arguments, address);
    launch.flags.iter_mut().for_each(|flag| *flag = flag.replace("{port}", &port.to_string()));
    Ok(Server::try_start(Launch { wrapper: pinned(cpus)?, ..launch })?)
}

/// How a campaign starts its nodes: with one worker, a Unix socket for clients, and enough memory
/// to evict nothing. `flags` are separated by spaces, and override that.
pub fn campaign_node(
    ringcached: &Path,
    folder: &Directory,
    flags: &str,
) -> Result<Launch, BenchError> {
    // A replication port that others can reach requires a secret.
    let secret = format!("--replication-secret={}", folder.write("secret", "campaign").display());
    let own = ["-t", "1", "-m", "192", "-c", "256", "-v", &secret];
    let flags = Vec::from_iter(own.into_iter().chain(flags.split_whitespace()));
    let launch = Launch::new(ringcached.into(), folder.clone(), &flags);
    Ok(Launch { listen: Listen::Socket, wrapper: pinned(&[])?, ..launch })
}
