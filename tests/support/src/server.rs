//! Starts a server for a test and stops it afterwards: the built `ringcached`, or a stock
//! `memcached` for comparison.
//!
//! Each server listens on loopback, on a port that the kernel chose or on a Unix socket in its own
//! directory, so tests run in parallel. Dropping the value stops the server by its process id.

mod directory;
mod programs;
mod stream;

use std::fs;
use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::{Shutdown, SocketAddr, TcpStream};
use std::os::unix::fs::MetadataExt;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Output, Stdio};
use std::time::{Duration, Instant};

pub use directory::Directory;
pub use programs::{forced_io, io_flags, ringcached_command, ringcached_path, ringctl_path};
use stream::Stream;

/// Longest wait for a reply. A failing test waits this long once; a passing one never does.
pub const REPLY_TIMEOUT: Duration = Duration::from_secs(20);

/// Long enough to compile and run a client in Java on a busy machine.
const RUN_TIMEOUT: Duration = Duration::from_secs(120);
const START_TIMEOUT: Duration = Duration::from_secs(20);

/// The address of a server.
#[derive(Clone, Debug)]
pub enum Address {
    /// A port on loopback.
    Tcp(SocketAddr),
    /// A Unix socket.
    Unix(PathBuf),
}

/// The kind of socket on which a server listens.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Transport {
    /// `-p -1`: a port that the kernel chooses.
    Tcp,
    /// `-s`.
    Unix,
}

/// A running server; dropping it kills the process.
pub struct Server {
    child: Child,
    address: Address,
    directory: Directory,
}

impl Server {
    /// Starts `ringcached` with `flags` on a free port.
    pub fn ringcached(flags: &[&str]) -> Server {
        Server::ringcached_on(Transport::Tcp, flags)
    }

    /// Starts `ringcached` with `flags`, listening on `transport`.
    pub fn ringcached_on(transport: Transport, flags: &[&str]) -> Server {
        Server::start(ringcached_command(), transport, None, flags)
    }

    /// Starts `ringcached` with `flags` and an environment variable with a file's path.
    pub fn ringcached_with_file(variable: &str, file: &Path, flags: &[&str]) -> Server {
        let mut command = ringcached_command();
        command.env(variable, file);
        Server::start(command, Transport::Tcp, None, flags)
    }

    /// Starts `ringcached` with `flags` and a flash file, to which it moves every record at the end
    /// of each turn.
    pub fn ringcached_on_flash(file: &Path, flags: &[&str]) -> Server {
        let mut command = ringcached_command();
        let options = "ext_item_size=0,ext_recache_rate=0,relaxed_privileges";
        command.env("RINGCACHE_FLASH_EVERYTHING", "1").args(["--flash-wait-ms", "10000", "-o"]);
        command.arg(format!("ext_path={}:256m,{options}", file.display()));
        Server::start(command, Transport::Tcp, None, flags)
    }

    /// Starts `ringcached` on the Unix socket `path`.
    pub fn ringcached_at(path: &Path) -> Server {
        Server::start(ringcached_command(), Transport::Unix, Some(path), &[])
    }

    /// Starts the stock `memcached` with `flags`. Returns `None` if it is not installed, which is
    /// an error in CI.
    pub fn memcached(flags: &[&str]) -> Option<Server> {
        let program = peer_program("memcached")?;
        let mut command = Command::new(program);
        if is_root() {
            command.args(["-u", "root"]);
        }
        command.args(["-U", "0"]);
        Some(Server::start(command, Transport::Tcp, None, flags))
    }

    fn start(
        mut command: Command,
        transport: Transport,
        socket: Option<&Path>,
        flags: &[&str],
    ) -> Server {
        let directory = Directory::create();
        let port_file = directory.path().join("ports");
        let socket = socket.map_or_else(|| directory.path().join("socket"), Path::to_owned);
        match transport {
            Transport::Tcp => command
                .args(["-l", "127.0.0.1", "-p", "-1"])
                .env("MEMCACHED_PORT_FILENAME", &port_file),
            Transport::Unix => command.arg("-s").arg(&socket),
        };
        if command.get_program() == ringcached_path() {
            // A killed server does not remove it, but dropping the directory does.
            command.arg("--admin-socket").arg(directory.path().join("admin"));
        }
        let errors = fs::File::create(directory.path().join("stderr"))
            .expect("the directory was just created");
        command.args(flags).stdin(Stdio::null()).stdout(Stdio::null()).stderr(errors);
        let mut child =
            command.spawn().unwrap_or_else(|error| panic!("{command:?} does not start: {error}"));
        // On an encrypted port, a request in plain text would change the statistics.
        let is_ready: fn(&Address) -> bool = if flags.contains(&"-Z") {
            |address| Connection::open(address).is_ok()
        } else {
            answers
        };
        let deadline = Instant::now() + START_TIMEOUT;
        loop {
            let address = match transport {
                Transport::Tcp => tcp_ports(&port_file)
                    .first()
                    .map(|&port| Address::Tcp(([127, 0, 0, 1], port).into())),
                Transport::Unix => Some(Address::Unix(socket.clone())),
            };
            if let Some(address) = address.filter(is_ready) {
                return Server { child, address, directory };
            }
            if let Some(status) = child.try_wait().expect("it is a child process") {
                panic!("{command:?} ended with {status}: {}", directory.read("stderr"));
            }
            if Instant::now() > deadline {
                child.kill().expect("it is a child process");
                panic!("{command:?} does not answer: {}", directory.read("stderr"));
            }
            std::thread::sleep(Duration::from_millis(5));
        }
    }

    /// The address of the server.
    pub fn address(&self) -> &Address {
        &self.address
    }

    /// The port of a server on TCP.
    pub fn port(&self) -> u16 {
        match &self.address {
            Address::Tcp(address) => address.port(),
            Address::Unix(path) => panic!("{} has no port", path.display()),
        }
    }

    /// The ports of all its addresses, in the order of the port file.
    pub fn ports(&self) -> Vec<u16> {
        tcp_ports(&self.directory.path().join("ports"))
    }

    /// The port for datagrams of its first IPv4 address.
    pub fn udp_port(&self) -> u16 {
        self.listed_ports("UDP INET: ")[0]
    }

    /// The ports in the lines of the port file that start with `prefix`.
    pub fn listed_ports(&self, prefix: &str) -> Vec<u16> {
        ports(&self.directory.path().join("ports"), prefix)
    }

    /// Its process id.
    pub fn pid(&self) -> u32 {
        self.child.id()
    }

    /// A new connection.
    pub fn connect(&self) -> Connection {
        Connection::open(&self.address).expect("a running server accepts")
    }

    /// Everything that it wrote to its standard error so far.
    pub fn stderr(&self) -> String {
        self.directory.read("stderr")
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

    /// Sends a signal such as `TERM`. For `STOP`, waits until the process has stopped.
    pub fn signal(&self, name: &str) {
        let pid = self.pid().to_string();
        let status =
            Command::new("kill").args(["-s", name, &pid]).status().expect("kill is installed");
        assert!(status.success(), "kill -s {name} {pid}");
        // Threads on other CPUs may still reply for a moment.
        while name == "STOP" && !self.is_stopped() {
            std::thread::sleep(Duration::from_millis(1));
        }
    }

    fn is_stopped(&self) -> bool {
        let status = std::fs::read_to_string(format!("/proc/{}/status", self.pid()))
            .expect("the process is running");
        status.lines().any(|line| line.starts_with("State:") && line.contains('T'))
    }

    /// Limits its open files while it runs.
    pub fn limit_descriptors(&self, count: usize) {
        let (pid, limit) = (self.pid().to_string(), format!("--nofile={count}:"));
        let status = Command::new("prlimit")
            .args(["--pid", &pid, &limit])
            .status()
            .expect("util-linux is installed");
        assert!(status.success(), "prlimit {limit}");
    }

    /// Waits for the process to exit. Panics after 20 seconds.
    pub fn wait(&mut self) -> ExitStatus {
        let deadline = Instant::now() + START_TIMEOUT;
        loop {
            if let Some(status) = self.child.try_wait().expect("it is a child process") {
                return status;
            }
            assert!(Instant::now() < deadline, "the server does not exit: {}", self.stderr());
            std::thread::sleep(Duration::from_millis(5));
        }
    }

    /// Whether the process still runs.
    pub fn is_running(&mut self) -> bool {
        self.child.try_wait().expect("it is a child process").is_none()
    }

    /// Resident memory in bytes.
    pub fn resident_bytes(&self) -> u64 {
        let status =
            fs::read_to_string(format!("/proc/{}/status", self.pid())).expect("the server runs");
        let line = status
            .lines()
            .find(|line| line.starts_with("VmRSS:"))
            .expect("a running process has it");
        let kib: u64 =
            line.split_whitespace().nth(1).expect("a number follows").parse().expect("in KiB");
        kib * 1024
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        // Both fail only if the process has already ended, which is the purpose of some tests.
        let _ = self.child.kill();
        let _ = self.child.wait();
        if std::thread::panicking() {
            eprintln!("standard error of the server on {:?}:\n{}", self.address, self.stderr());
        }
    }
}

/// One client connection, TCP or Unix. Reads end with an error after [`REPLY_TIMEOUT`].
#[derive(Debug)]
pub struct Connection {
    stream: BufReader<Stream>,
}

impl Connection {
    /// Connects to `address`.
    pub fn open(address: &Address) -> io::Result<Connection> {
        let stream = match address {
            Address::Tcp(address) => {
                let stream = TcpStream::connect(address)?;
                // Small fragments must be sent immediately.
                stream.set_nodelay(true)?;
                Stream::Tcp(stream)
            }
            Address::Unix(path) => Stream::Unix(UnixStream::connect(path)?),
        };
        stream.set_timeouts(REPLY_TIMEOUT)?;
        Ok(Connection { stream: BufReader::new(stream) })
    }

    /// A second handle of the same connection, for a thread that sends while another receives.
    pub fn duplicate(&self) -> Connection {
        let stream = match self.stream.get_ref() {
            Stream::Tcp(stream) => stream.try_clone().map(Stream::Tcp),
            Stream::Unix(stream) => stream.try_clone().map(Stream::Unix),
        };
        Connection { stream: BufReader::new(stream.expect("a socket can be duplicated")) }
    }

    /// Ends the sending direction: the server sees the end of the stream.
    pub fn shutdown_write(&self) {
        match self.stream.get_ref() {
            Stream::Tcp(stream) => stream.shutdown(Shutdown::Write),
            Stream::Unix(stream) => stream.shutdown(Shutdown::Write),
        }
        .expect("the connection is open");
    }

    /// Changes how long a read or a write waits.
    pub fn set_timeouts(&self, timeout: Duration) {
        self.stream.get_ref().set_timeouts(timeout).expect("a positive time");
    }

    /// Sends all of `bytes`.
    pub fn send(&mut self, bytes: impl AsRef<[u8]>) {
        self.try_send(bytes).expect("the server reads the bytes");
    }

    /// Sends all of `bytes`, or returns the error.
    pub fn try_send(&mut self, bytes: impl AsRef<[u8]>) -> io::Result<()> {
        self.stream.get_mut().write_all(bytes.as_ref())
    }

    /// Receives exactly `count` bytes, or fewer if the connection is closed or times out.
    pub fn receive(&mut self, count: usize) -> Vec<u8> {
        let mut received = Vec::with_capacity(count);
        // An error ends the reply like a closed connection: the caller notices what is missing.
        let _ = self.stream.by_ref().take(count as u64).read_to_end(&mut received);
        received
    }

    /// Receives up to and including the first line that ends with `end`, which must end a line.
    pub fn receive_until(&mut self, end: &[u8]) -> Vec<u8> {
        let mut received = Vec::new();
        while !received.ends_with(end) {
            let more = self.stream.read_until(b'\n', &mut received);
            if matches!(more, Ok(0) | Err(_)) {
                break;
            }
        }
        received
    }

    /// Receives until the server closes the connection; panics when it does not.
    pub fn receive_to_end(&mut self) -> Vec<u8> {
        let mut received = Vec::new();
        match self.stream.read_to_end(&mut received) {
            Ok(_) => received,
            // Closing a socket with unread input resets the connection, which ends it as well.
            Err(error) if error.kind() == io::ErrorKind::ConnectionReset => received,
            Err(error) => {
                panic!("not closed ({error}) after {:?}", String::from_utf8_lossy(&received))
            }
        }
    }

    /// Sends one command and receives its reply line, without the line end.
    pub fn ask(&mut self, command: &str) -> String {
        self.send(format!("{command}\r\n"));
        self.receive_line()
    }

    /// Receives one line, without its end.
    pub fn receive_line(&mut self) -> String {
        let line = self.receive_until(b"\r\n");
        String::from_utf8_lossy(line.strip_suffix(b"\r\n").unwrap_or(&line)).into_owned()
    }

    /// Like [`Connection::receive_line`], for a server that may stop.
    pub fn try_receive_line(&mut self) -> io::Result<String> {
        let mut line = String::new();
        self.stream.read_line(&mut line)?;
        line.strip_suffix("\r\n").map(str::to_owned).ok_or(io::ErrorKind::UnexpectedEof.into())
    }

    /// The value of `name` in the reply to a statistics command (`stats`, `stats settings`).
    pub fn stat(&mut self, command: &str, name: &str) -> Option<String> {
        self.send(format!("{command}\r\n"));
        let all = String::from_utf8_lossy(&self.receive_until(b"END\r\n")).into_owned();
        let prefix = format!("STAT {name} ");
        all.lines().find_map(|line| line.strip_prefix(&prefix)).map(str::to_owned)
    }
}

/// Runs `ringcached` until it exits, for flags that it answers or refuses. Kills it if it starts to
/// serve.
pub fn run_ringcached(flags: &[&str]) -> Output {
    run(ringcached_command().args(flags))
}

/// Like [`run_ringcached`], under a limit of `descriptors` open files.
pub fn run_limited(descriptors: u32, flags: &[&str]) -> Output {
    let script = format!("ulimit -n {descriptors} && exec \"$0\" \"$@\"");
    run(Command::new("sh")
        .arg("-c")
        .arg(script)
        .arg(ringcached_path())
        .args(io_flags())
        .args(flags))
}

/// Like [`run_ringcached`], for any command.
pub fn run(command: &mut Command) -> Output {
    run_within(RUN_TIMEOUT, command)
}

/// Like [`run`], with a custom timeout.
pub fn run_within(timeout: Duration, command: &mut Command) -> Output {
    command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child =
        command.spawn().unwrap_or_else(|error| panic!("{command:?} does not start: {error}"));
    let deadline = Instant::now() + timeout;
    while child.try_wait().expect("it is a child process").is_none() {
        if Instant::now() > deadline {
            child.kill().expect("it is a child process");
            let output = child.wait_with_output().expect("it is a child process");
            panic!("{command:?} does not exit: {}", String::from_utf8_lossy(&output.stderr));
        }
        std::thread::sleep(Duration::from_millis(5));
    }
    child.wait_with_output().expect("it is a child process")
}

/// Finds a third-party program in `PATH`. Returns `None` if it is not installed, which is an error
/// in CI.
pub fn peer_program(name: &str) -> Option<PathBuf> {
    let path = std::env::var_os("PATH").unwrap_or_default();
    let found = std::env::split_paths(&path)
        .map(|directory| directory.join(name))
        .find(|file| file.is_file());
    if found.is_none() {
        skip(&format!("no {name}"));
    }
    found
}

/// Reports that a part of the tests is skipped because a requirement is missing. This is an error
/// in CI.
pub fn skip(reason: &str) {
    assert!(std::env::var_os("CI").is_none(), "{reason}, and CI must have it");
    crate::report_skipped(reason);
}

/// Whether the tests run as root. If so, memcached requires a user name.
pub fn is_root() -> bool {
    fs::metadata("/proc/self").is_ok_and(|metadata| metadata.uid() == 0)
}

fn tcp_ports(port_file: &Path) -> Vec<u16> {
    ports(port_file, "TCP INET: ")
}

fn ports(port_file: &Path, prefix: &str) -> Vec<u16> {
    let text = fs::read_to_string(port_file).unwrap_or_default();
    text.lines().filter_map(|line| line.strip_prefix(prefix)?.trim().parse().ok()).collect()
}

/// Whether a server replies. The probe is a version request in the binary protocol, and an error in
/// the text protocol.
fn answers(address: &Address) -> bool {
    let mut question = [0; 24];
    question[..2].copy_from_slice(&[0x80, 0x0b]);
    Connection::open(address).is_ok_and(|mut connection| {
        connection.try_send([&question[..], b"\r\n"].concat()).is_ok()
            && !connection.receive(1).is_empty()
    })
}
