//! Starts a server and stops it afterwards: the built `ringcached`, another version of it, or a
//! peer such as a stock `memcached`.
//!
//! Each server listens on loopback, on a port of its own or on a Unix socket in its own directory,
//! so tests run in parallel. Dropping the value stops the server by its process id.

mod address;
mod connection;
mod directory;
mod launch;
mod programs;

use std::fs;
use std::path::Path;
use std::process::{Command, ExitStatus, Output};
use std::time::Duration;

use rustix::process::{Pid, Resource, Rlimit, getrlimit, prlimit};
use serde_json::Value;

use crate::admin::Admin;
use crate::error::{KitError, or_panic};
use crate::ports::is_free;
use crate::process::{PROCESS_TIMEOUT, Process, Signal, read_log};
use crate::text;
use crate::wait::poll;
pub use address::ServerAddress;
pub use connection::{Connection, REPLY_TIMEOUT};
pub use directory::Directory;
pub use launch::{Launch, Listen, Readiness};
pub use programs::{
    built, forced_io, in_namespace, io_flags, is_root, peer_program, ringcached_command,
    ringcached_path, ringctl_path, run, run_limited, run_ringcached, run_within, send_signal, skip,
};

const START_TIMEOUT: Duration = Duration::from_secs(20);
/// How long a busy machine or disk may delay a line of the log.
const LOG_TIMEOUT: Duration = Duration::from_secs(10);

/// The kind of socket on which a server listens.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Transport {
    /// `-p -1`: a port that the kernel chooses.
    Tcp,
    /// `-s`.
    Unix,
}

/// A server that can be killed and started again. Dropping it kills the process.
pub struct Server {
    /// `None` before the first start and after a kill. It is dropped before its directory.
    process: Option<Process>,
    /// How it is started the next time.
    pub launch: Launch,
    /// Its admin socket.
    pub admin: Admin,
    address: Option<ServerAddress>,
    /// The length of the log at the last start.
    earlier_log_bytes: usize,
    is_suspended: bool,
}

impl Server {
    /// Starts `ringcached` with `flags` on a free port.
    pub fn ringcached(flags: &[&str]) -> Server {
        Server::start(Launch::ringcached(flags))
    }

    /// Starts `ringcached` with `flags`, listening on `transport`.
    pub fn ringcached_on(transport: Transport, flags: &[&str]) -> Server {
        let listen = if transport == Transport::Tcp { Listen::AnyPort } else { Listen::Socket };
        Server::start(Launch { listen, ..Launch::ringcached(flags) })
    }

    /// Starts `ringcached` with `flags` and an environment variable with a file's path.
    pub fn ringcached_with_file(variable: &str, file: &Path, flags: &[&str]) -> Server {
        let environment = vec![(variable.to_owned(), file.into())];
        Server::start(Launch { environment, ..Launch::ringcached(flags) })
    }

    /// Starts `ringcached` with `flags` and a flash file, to which it moves every record at the end
    /// of each turn.
    pub fn ringcached_on_flash(file: &Path, flags: &[&str]) -> Server {
        let options = "ext_item_size=0,ext_recache_rate=0,relaxed_privileges";
        let options = format!("ext_path={}:256m,{options}", file.display());
        let flags = [&["--flash-wait-ms", "10000", "-o", &options], flags].concat();
        Server::ringcached_with_file("RINGCACHE_FLASH_EVERYTHING", Path::new("1"), &flags)
    }

    /// Starts `ringcached` on the Unix socket `path`.
    pub fn ringcached_at(path: &Path) -> Server {
        let listen = Listen::Given(ServerAddress::Unix(path.to_owned()));
        Server::start(Launch { listen, ..Launch::ringcached(&["-s", &path.to_string_lossy()]) })
    }

    /// Runs `wrapper` with the command line of `ringcached` as further arguments.
    pub fn wrapped(wrapper: &Command, flags: &[&str]) -> Server {
        let words = [wrapper.get_program()].into_iter().chain(wrapper.get_args());
        let (wrapper, readiness) = (words.map(Into::into).collect(), Readiness::ListsPorts);
        Server::start(Launch { wrapper, readiness, ..Launch::ringcached(flags) })
    }

    /// Starts a small `ringcached` that logs its events.
    pub fn verbose(flags: &[&str]) -> Server {
        Server::ringcached(&[&["-m", "64", "-v"], flags].concat())
    }

    /// Starts a node that can be replicated.
    pub fn primary(flags: &[&str]) -> Server {
        Server::verbose(&[&["--replication-port", "-1"], flags].concat())
    }

    /// Starts a replica of the node with this replication port. It can be replicated too after a
    /// promotion.
    pub fn replica_of(port: u16, flags: &[&str]) -> Server {
        Server::primary(&[&["--replica-of", &format!("127.0.0.1:{port}")], flags].concat())
    }

    /// Starts the stock `memcached` with `flags`. Returns `None` if it is not installed, which is
    /// an error in CI.
    pub fn memcached(flags: &[&str]) -> Option<Server> {
        let user: &[&str] = if is_root() { &["-u", "root"] } else { &[] };
        let flags = [user, &["-U", "0"], flags].concat();
        let launch = Launch::new(peer_program("memcached")?, Directory::create(), &flags);
        Some(Server::start(Launch { is_ringcached: false, ..launch }))
    }

    /// Starts a server, and waits until it is ready.
    pub fn start(launch: Launch) -> Server {
        or_panic(Server::try_start(launch))
    }

    /// Like [`Server::start`], but returns the error.
    pub fn try_start(launch: Launch) -> Result<Server, KitError> {
        let mut server = Server::prepare(launch);
        server.try_restart()?;
        Ok(server)
    }

    /// A server that [`Server::restart`] starts for the first time.
    pub fn prepare(launch: Launch) -> Server {
        let admin = Admin::new(launch.file("admin"));
        let (process, address) = (None, None);
        Server { process, launch, admin, address, earlier_log_bytes: 0, is_suspended: false }
    }

    /// Kills the process if it still runs, starts a new one, and waits until it is ready.
    pub fn restart(&mut self) {
        or_panic(self.try_restart());
    }

    /// Like [`Server::restart`], but returns the error.
    pub fn try_restart(&mut self) -> Result<(), KitError> {
        self.kill();
        let (launch, log) = (&self.launch, self.launch.file("log"));
        // With the files of the former process, the new one would seem to be ready at once.
        let _ = ["ports", "socket"].map(|extension| fs::remove_file(launch.file(extension)));
        if let Listen::Port(port) = launch.listen {
            // The kernel closes the sockets of a ring some time after the end of its process.
            let _ = poll(START_TIMEOUT, || is_free(port), |is_free| *is_free);
        }
        self.earlier_log_bytes = log.metadata().map_or(0, |log| log.len() as usize);
        let mut process = Process::try_spawn(launch.command(), log)?;
        let ready = || launch.address().filter(|address| is_ready(launch, address));
        let state = || (ready(), process.is_running());
        let (Ok((address, is_running)) | Err((address, is_running))) =
            poll(START_TIMEOUT, state, |(address, is_running)| address.is_some() || !is_running);
        if address.is_none() {
            let problem = match is_running {
                true => "does not answer".to_owned(),
                false => format!("ended before it accepted connections ({})", process.wait()),
            };
            return Err(self.failure(&problem));
        }
        (self.process, self.address) = (Some(process), address);
        Ok(())
    }

    fn failure(&self, problem: &str) -> KitError {
        let (program, log) = (self.launch.program.display(), self.stderr());
        KitError::Failed(format!("{program} {problem}: {:.4000}", log.trim_end()))
    }

    /// Kills the process with SIGKILL.
    pub fn kill(&mut self) {
        (self.process, self.is_suspended) = (None, false);
    }

    /// Sends a signal, and waits for the end of the process. Fails unless it exits with 0.
    pub fn stop_with(&mut self, signal: Signal) -> Result<(), KitError> {
        let Some(mut process) = self.process.take() else { return Ok(()) };
        process.signal(signal);
        match process.wait_within(PROCESS_TIMEOUT) {
            Some(status) if status.success() => Ok(()),
            Some(status) => Err(self.failure(&format!("did not stop cleanly ({status})"))),
            None => Err(self.failure("does not stop")),
        }
    }

    /// Runs `work`, and pauses the server for 250 of every 300 ms during its first 3.6 s.
    pub fn while_slowed<T: Send>(&self, work: impl FnOnce() -> T + Send) -> T {
        std::thread::scope(|scope| {
            let working = scope.spawn(work);
            for _ in (0..12).take_while(|_| !working.is_finished()) {
                for (signal, millis) in [("STOP", 250), ("CONT", 50)] {
                    self.signal(signal);
                    std::thread::sleep(Duration::from_millis(millis));
                }
            }
            working.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
        })
    }

    /// Sends a signal by its name, such as `TERM`, unless the process was killed. For `STOP`, waits
    /// until the process has stopped.
    pub fn signal(&self, name: &str) {
        let signal = match name {
            "CONT" => Signal::CONT,
            "HUP" => Signal::HUP,
            "INT" => Signal::INT,
            "KILL" => Signal::KILL,
            "STOP" => Signal::STOP,
            "TERM" => Signal::TERM,
            "USR1" => Signal::USR1,
            _ => panic!("the kit does not know SIG{name}"),
        };
        self.process.iter().for_each(|process| process.signal(signal));
    }

    /// Suspends the process with SIGSTOP, or resumes it.
    pub fn set_suspended(&mut self, is_suspended: bool) {
        self.is_suspended = is_suspended;
        self.signal(if is_suspended { "STOP" } else { "CONT" });
    }

    /// Whether it was started, and not killed or stopped by the kit.
    pub fn is_started(&self) -> bool {
        self.process.is_some()
    }

    /// Whether it is started and not suspended.
    pub fn can_reply(&self) -> bool {
        self.is_started() && !self.is_suspended
    }

    /// Whether the process still runs.
    pub fn is_running(&mut self) -> bool {
        self.process.as_mut().is_some_and(Process::is_running)
    }

    /// Whether the process has ended by itself.
    pub fn has_failed(&mut self) -> bool {
        self.is_started() && !self.is_running()
    }

    /// Waits for the process to exit. Panics after 20 seconds.
    pub fn wait(&mut self) -> ExitStatus {
        let process = self.process.as_mut().expect("the server was started");
        process.wait_within(START_TIMEOUT).expect("the server exits")
    }

    /// Its process id.
    pub fn pid(&self) -> u32 {
        self.process.as_ref().expect("the server was started").pid()
    }

    /// Resident memory in bytes.
    pub fn resident_bytes(&self) -> u64 {
        self.process.as_ref().and_then(Process::resident_bytes).expect("the server runs")
    }

    /// The highest resident memory so far.
    pub fn peak_mib(&self) -> u64 {
        self.process.as_ref().and_then(Process::peak_mib).expect("the server runs")
    }

    /// Limits its open files while it runs.
    pub fn limit_descriptors(&self, count: usize) {
        let limit = Rlimit { current: Some(count as u64), ..getrlimit(Resource::Nofile) };
        let pid = Pid::from_raw(self.pid().cast_signed());
        prlimit(pid, Resource::Nofile, limit).expect("it is a child process");
    }

    /// Everything that it has written since its last start.
    pub fn stderr(&self) -> String {
        self.log_from(self.earlier_log_bytes)
    }

    fn log_from(&self, offset: usize) -> String {
        // A thread writes the log, so a reply can overtake the line about its request.
        _ = poll(LOG_TIMEOUT, || self.is_logging(), |is_logging| !is_logging);
        read_log(&self.launch.file("log"), offset)
    }

    fn is_logging(&self) -> bool {
        let threads =
            self.process.iter().flat_map(|it| fs::read_dir(format!("/proc/{}/task", it.pid())));
        let stat = |thread: fs::DirEntry| fs::read_to_string(thread.path().join("stat")).ok();
        let mut stats = threads.flatten().flatten().filter_map(stat);
        stats.any(|stat| stat.contains("(log) R") || stat.contains("(log) D"))
    }

    /// The output of all its processes.
    pub fn log(&self) -> String {
        self.log_from(0)
    }

    /// The message of a panic in any of its processes.
    pub fn panic(&self) -> Option<String> {
        let log = self.log();
        Some(log[log.find("panicked at")?..].lines().take(3).collect::<Vec<_>>().join(" "))
    }

    /// Its address for clients, or that of its last process.
    pub fn address(&self) -> &ServerAddress {
        self.address.as_ref().expect("the server was started")
    }

    /// The port of a server on TCP.
    pub fn port(&self) -> u16 {
        match self.address() {
            ServerAddress::Tcp(address) => address.port(),
            ServerAddress::Unix(path) => panic!("{} has no port", path.display()),
        }
    }

    /// The ports of all its addresses, in the order of the port file.
    pub fn ports(&self) -> Vec<u16> {
        self.launch.listed_ports("TCP INET: ")
    }

    /// The port for datagrams of its first IPv4 address.
    pub fn udp_port(&self) -> u16 {
        self.launch.listed_ports("UDP INET: ")[0]
    }

    /// Its replication port.
    pub fn replication_port(&self) -> u16 {
        or_panic(self.admin.replication_port())
    }

    /// A new connection.
    pub fn connect(&self) -> Connection {
        or_panic(Connection::open(self.address()))
    }

    /// Sends a command on a new connection.
    pub fn ask(&self, command: &str) -> String {
        self.connect().ask(command)
    }

    /// The value of `name` in the general `stats`.
    pub fn stat(&self, name: &str) -> String {
        self.connect().stat("stats", name).unwrap_or_else(|| panic!("`stats` has no {name}"))
    }

    /// Like [`Server::stat`], as a number.
    pub fn stat_number(&self, name: &str) -> u64 {
        let value = self.stat(name);
        value.parse().unwrap_or_else(|_| panic!("{name} is {value}"))
    }

    /// Runs `ringctl` until it exits.
    pub fn ringctl(&self, arguments: &[&str]) -> Output {
        let mut command = Command::new(ringctl_path());
        command.arg("--socket").arg(self.admin.socket()).args(arguments);
        command.output().expect("ringctl was built")
    }

    /// Runs a command of `ringctl`, which must succeed, and returns its output.
    #[track_caller]
    pub fn control(&self, arguments: &[&str]) -> String {
        let output = self.ringctl(arguments);
        assert_eq!(output.status.code(), Some(0), "{arguments:?}: {output:?}");
        text(&output.stdout)
    }

    /// The output of `ringctl status`.
    pub fn status(&self) -> Value {
        let output = self.ringctl(&["status", "--json"]);
        serde_json::from_slice(&output.stdout).unwrap_or_else(|_| panic!("{output:?}"))
    }
}

fn is_ready(launch: &Launch, address: &ServerAddress) -> bool {
    let is_encrypted = launch.flags.iter().any(|flag| flag == "-Z");
    // A version request in the binary protocol, and an error in the text protocol.
    let question = [&[0x80, 0x0b][..], &[0; 22], b"\r\n"].concat();
    launch.readiness == Readiness::ListsPorts
        || Connection::open(address).is_ok_and(|mut connection| {
            (launch.readiness == Readiness::Accepts || is_encrypted)
                || connection.try_send(question).is_ok() && !connection.receive(1).is_empty()
        })
}
