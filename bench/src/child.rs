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
use std::fs::File;
use std::io::{self, Read};
use std::net::TcpListener;
use std::ops::Range;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant};

use clap::Args;
use rustix::process::{Pid, Signal, getppid, kill_process, set_parent_process_death_signal};

use crate::error::BenchError;
use crate::process::pin_thread;
use crate::target::ServerAddress;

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

/// A running server; killed when dropped, and by the kernel if this process dies first.
pub struct ServerProcess {
    child: Child,
    path: PathBuf,
    target: ServerAddress,
}

impl ServerProcess {
    /// Starts `path` with `arguments`, pinned to `cpus` unless that is empty, and waits until it
    /// listens. `{port}` in the arguments is replaced by a free port. Call this from the main
    /// thread, because the kernel kills the server when the thread that started it ends.
    pub fn start(
        path: &Path,
        arguments: &[&str],
        cpus: &[usize],
    ) -> Result<ServerProcess, BenchError> {
        let port = free_ports(1)?[0];
        let target = ServerAddress::Tcp(([127, 0, 0, 1], port).into());
        let arguments: Vec<String> = arguments
            .iter()
            .map(|argument| argument.replace("{port}", &port.to_string()))
            .collect();
        ServerProcess::launch(target, path, &arguments, cpus, Stdio::piped())
    }

    /// Starts `path`, pinned to `cpus` unless that is empty, and waits until it listens at
    /// `target`. Its stderr goes to `log`. Call this from the main thread, like
    /// [`ServerProcess::start`].
    pub fn start_at(
        target: ServerAddress,
        path: &Path,
        arguments: &[String],
        cpus: &[usize],
        log: File,
    ) -> Result<ServerProcess, BenchError> {
        ServerProcess::launch(target, path, arguments, cpus, Stdio::from(log))
    }

    fn launch(
        target: ServerAddress,
        path: &Path,
        arguments: &[String],
        cpus: &[usize],
        errors: Stdio,
    ) -> Result<ServerProcess, BenchError> {
        let mut command = pinned_command(path, cpus)?;
        command.args(arguments);
        command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(errors);
        let child = command.spawn().map_err(BenchError::os_error("cannot start a process"))?;
        let mut server = ServerProcess { child, path: path.to_path_buf(), target };
        server.wait_until_it_listens()?;
        Ok(server)
    }

    /// The address at which the server listens.
    pub fn target(&self) -> &ServerAddress {
        &self.target
    }

    /// The server's process id.
    pub fn pid(&self) -> u32 {
        self.child.id()
    }

    /// Sends a signal and waits until the process exits. Fails unless it exits successfully.
    pub fn stop_with(mut self, signal: Signal) -> Result<(), BenchError> {
        self.signal(signal)?;
        let status =
            self.child.wait().map_err(BenchError::os_error("cannot wait for the server"))?;
        if status.success() {
            return Ok(());
        }
        let (path, output) = (self.path.clone(), self.error_output());
        Err(BenchError::Exited { path, status: status.to_string(), output })
    }

    /// Sends a signal.
    pub fn signal(&self, signal: Signal) -> Result<(), BenchError> {
        kill_process(Pid::from_child(&self.child), signal)
            .map_err(BenchError::os_error("cannot signal the server"))
    }

    /// Whether the process is still running.
    pub fn is_running(&mut self) -> bool {
        matches!(self.child.try_wait(), Ok(None))
    }

    fn wait_until_it_listens(&mut self) -> Result<(), BenchError> {
        let start = Instant::now();
        loop {
            let Err(error) = self.target.connect() else { return Ok(()) };
            let ended = self
                .child
                .try_wait()
                .map_err(BenchError::os_error("cannot wait for the server"))?;
            if let Some(status) = ended {
                return Err(BenchError::Exited {
                    path: self.path.clone(),
                    status: status.to_string(),
                    output: self.error_output(),
                });
            }
            if start.elapsed() > START_TIME_MAX {
                return Err(error);
            }
            std::thread::sleep(Duration::from_millis(10));
        }
    }

    fn error_output(&mut self) -> String {
        let mut output = String::new();
        if let Some(stderr) = self.child.stderr.take() {
            // If the read fails, the error still has the exit status.
            let _ = stderr.take(2000).read_to_string(&mut output);
        }
        if output.is_empty() { output } else { format!(": {}", output.trim_end()) }
    }
}

impl Drop for ServerProcess {
    fn drop(&mut self) {
        // Fails only if the process has already ended.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// A command that runs `path`, pinned to `cpus` unless that is empty. The kernel kills the process
/// when the thread that started it ends.
pub fn pinned_command(path: &Path, cpus: &[usize]) -> Result<Command, BenchError> {
    let launcher =
        std::env::current_exe().map_err(BenchError::os_error("cannot find this program"))?;
    let mut command = Command::new(launcher);
    command.args(["launch", "--parent", &std::process::id().to_string()]);
    command.args(cpus.iter().map(|cpu| format!("--cpus={cpu}")));
    command.arg("--");
    command.arg(path);
    Ok(command)
}

/// Returns `count` TCP ports that are currently free, and differ from the last few thousand that it
/// has returned. They are below the ports that Linux chooses itself, so no connection takes one
/// before its server starts.
pub fn free_ports(count: usize) -> Result<Vec<u16>, BenchError> {
    const PORTS: Range<u32> = 6_400..11_000;
    static NEXT: AtomicU32 = AtomicU32::new(0);
    // Processes that run at the same time begin at different ports.
    let start = std::process::id().wrapping_mul(1013) % PORTS.len() as u32;
    let next = || PORTS.start + (start + NEXT.fetch_add(1, Ordering::Relaxed)) % PORTS.len() as u32;
    let tried = std::iter::repeat_with(next).take(PORTS.len()).map(|port| port as u16);
    let free = tried.filter(|port| TcpListener::bind(("127.0.0.1", *port)).is_ok());
    match Vec::from_iter(free.take(count)) {
        ports if ports.len() == count => Ok(ports),
        _ => Err(BenchError::os_error("no free port")(io::ErrorKind::AddrInUse)),
    }
}

const START_TIME_MAX: Duration = Duration::from_secs(10);
