//! The command line of a server.

use std::ffi::OsString;
use std::path::PathBuf;
use std::process::Command;

use super::{Directory, ServerAddress, io_flags, ringcached_path};

/// How a server is started.
#[derive(Clone, Debug)]
pub struct Launch {
    /// The program.
    pub program: PathBuf,
    /// Whether it is a `ringcached`, which gets an admin socket.
    pub is_ringcached: bool,
    /// A command that runs the program, for example on certain CPUs or in a namespace.
    pub wrapper: Vec<OsString>,
    /// Where clients connect.
    pub listen: Listen,
    /// What shows that the server has started.
    pub readiness: Readiness,
    /// Flags that follow those of the kit, and override them. `{node}` becomes the path that all
    /// files of the server begin with, as in `-e {node}.memory`.
    pub flags: Vec<String>,
    /// Additional environment variables.
    pub environment: Vec<(String, OsString)>,
    /// Seconds by which its system clock seems to be ahead. Needs `-o relaxed_privileges`.
    pub clock_ahead: i64,
    /// Its working directory, if it is not that of this process.
    pub working_directory: Option<PathBuf>,
    /// The directory for its log and its sockets. Servers with different names can share it.
    pub directory: Directory,
    /// The name of its files.
    pub name: String,
}

/// Where a server accepts clients.
#[derive(Clone, Debug)]
pub enum Listen {
    /// A port on loopback that the kernel chooses at each start.
    AnyPort,
    /// This port on loopback.
    Port(u16),
    /// A Unix socket in its directory.
    Socket,
    /// An address that its own flags or files name.
    Given(ServerAddress),
}

/// The sign that a server has started.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Readiness {
    /// It replies to a request. With `-Z`, it accepts a connection, because a request in plain text
    /// would change the statistics.
    Replies,
    /// It accepts a connection.
    Accepts,
    /// It has written its port file. Its port may be in another network namespace.
    ListsPorts,
}

impl Launch {
    /// The `ringcached` under test with these flags, on any port.
    pub fn ringcached(flags: &[&str]) -> Launch {
        Launch::new(ringcached_path(), Directory::create(), flags)
    }

    /// Another `ringcached` with its files in `directory`, on any port.
    pub fn new(program: PathBuf, directory: Directory, flags: &[&str]) -> Launch {
        Launch {
            program,
            is_ringcached: true,
            wrapper: Vec::new(),
            listen: Listen::AnyPort,
            readiness: Readiness::Replies,
            flags: flags.iter().map(|flag| (*flag).to_owned()).collect(),
            environment: Vec::new(),
            clock_ahead: 0,
            working_directory: None,
            directory,
            name: "server".to_owned(),
        }
    }

    /// Any program that listens at `address` when it has these arguments.
    pub fn other(
        program: PathBuf,
        directory: Directory,
        arguments: &[&str],
        address: ServerAddress,
    ) -> Launch {
        let (listen, readiness) = (Listen::Given(address), Readiness::Accepts);
        Launch {
            is_ringcached: false,
            listen,
            readiness,
            ..Launch::new(program, directory, arguments)
        }
    }

    /// Gives the node a state folder if `/var/tmp` is temporary, as the manual advises for
    /// containers.
    pub fn with_durable_state(mut self) -> Launch {
        let kind = super::run(Command::new("stat").args(["-fc%T", "/var/tmp"])).stdout;
        if ["tmpfs", "ramfs", "overlay", "fuse"].iter().any(|it| kind.starts_with(it.as_bytes())) {
            self.environment.push(("STATE_DIRECTORY".into(), self.directory.path().into()));
        }
        self
    }

    /// The path of the server's file with this extension.
    pub fn file(&self, extension: &str) -> PathBuf {
        self.directory.path().join(&self.name).with_extension(extension)
    }

    /// The whole command.
    pub fn command(&self) -> Command {
        let mut words = self.wrapper.iter().map(AsRef::as_ref).chain([self.program.as_os_str()]);
        let mut command = Command::new(words.next().expect("there is a program"));
        command.args(words).envs(self.environment.iter().cloned());
        match &self.listen {
            Listen::AnyPort => command
                .args(["-l", "127.0.0.1", "-p", "-1"])
                .env("MEMCACHED_PORT_FILENAME", self.file("ports")),
            Listen::Port(port) => command.args(["-l", "127.0.0.1", "-p", &port.to_string()]),
            // The replication port binds to the first `-l`, so the caller's address must be first.
            Listen::Socket if self.flags.iter().any(|flag| flag == "-l") => {
                command.arg("-s").arg(self.file("socket"))
            }
            Listen::Socket => command.args(["-l", "127.0.0.1", "-s"]).arg(self.file("socket")),
            Listen::Given(_) => &mut command,
        };
        if self.is_ringcached {
            command.args(io_flags()).arg("--admin-socket").arg(self.file("admin"));
        }
        if self.clock_ahead != 0 {
            command.env("RINGCACHE_CLOCK_AHEAD", self.clock_ahead.to_string());
        }
        if let Some(directory) = &self.working_directory {
            command.current_dir(directory);
        }
        let files = self.file("").display().to_string();
        command.args(self.flags.iter().map(|flag| flag.replace("{node}", &files)));
        command
    }

    /// The ports in the lines of the port file that start with `prefix`.
    pub fn listed_ports(&self, prefix: &str) -> Vec<u16> {
        let text = std::fs::read_to_string(self.file("ports")).unwrap_or_default();
        text.lines().filter_map(|line| line.strip_prefix(prefix)?.trim().parse().ok()).collect()
    }

    /// The address for clients, once it is known.
    pub(super) fn address(&self) -> Option<ServerAddress> {
        Some(match &self.listen {
            Listen::AnyPort => ServerAddress::loopback(*self.listed_ports("TCP INET: ").first()?),
            Listen::Port(port) => ServerAddress::loopback(*port),
            Listen::Socket => ServerAddress::Unix(self.file("socket")),
            Listen::Given(address) => address.clone(),
        })
    }
}
