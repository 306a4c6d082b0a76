//! The settings that all rows share (programs, CPUs and duration), and how each server is started.

use std::fs::File;
use std::io::{BufRead, BufReader, Read, Write};
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::Args;
use ringcache_test_support::server::Server;

use crate::child::start_server;
use crate::error::BenchError;

/// Options for the measured programs and their CPUs.
#[derive(Args, Debug)]
pub struct ProgramArgs {
    /// The ringcached to measure; by default, the one next to this program
    #[arg(long)]
    ringcached: Option<PathBuf>,
    /// The memcached to measure against
    #[arg(long, default_value = "memcached")]
    memcached: PathBuf,
    /// CPU of servers with one thread
    #[arg(long, default_value_t = 0)]
    server_cpu: usize,
    /// CPU of a client with one thread
    #[arg(long, default_value_t = 1)]
    client_cpu: usize,
}

/// The option for additional arguments of ringcached.
#[derive(Args, Debug)]
pub struct ExtraArgs {
    /// Additional arguments for every ringcached, separated by spaces, such as "--io epoll"
    #[arg(long, allow_hyphen_values = true)]
    ringcached_args: Option<String>,
}

impl ExtraArgs {
    /// The arguments, one by one.
    pub fn split(&self) -> Vec<String> {
        self.ringcached_args
            .iter()
            .flat_map(|line| line.split_whitespace())
            .map(String::from)
            .collect()
    }
}

/// Programs, CPUs and duration of a comparison.
#[derive(Clone, Debug)]
pub struct Setup {
    /// The ringcached to measure.
    pub ringcached: PathBuf,
    /// Arguments for every ringcached, after those of the row.
    pub extra_arguments: Vec<String>,
    /// The memcached to measure against.
    pub memcached: PathBuf,
    /// The redis-server to measure against, if one is installed.
    pub redis: Option<PathBuf>,
    /// This program, which also serves as the floor.
    pub own: PathBuf,
    /// CPU of a server with one thread.
    pub server_cpu: usize,
    /// CPU of a client with one thread.
    pub client_cpu: usize,
    /// Duration of each round of each server.
    pub duration: Duration,
    /// Rounds per server.
    pub rounds: u32,
    /// Folder with the traces.
    pub traces: Option<PathBuf>,
}

/// A kind of server.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Program {
    /// The server under test.
    Ringcached,
    /// The server to compare with.
    Memcached,
    /// `ringbench floor`: io_uring without a storage engine.
    Floor,
    /// Redis, with its own protocol.
    Redis,
}

/// How a server is started.
#[derive(Clone, Debug)]
pub struct Launch {
    /// Number of threads (`-t`).
    pub threads: usize,
    /// Memory limit (`-m`) in MiB.
    pub memory_mib: usize,
    /// The CPUs that the server is pinned to; empty if it is not pinned.
    pub cpus: Vec<usize>,
    /// Length of the values. The floor returns a value of this length, and the other servers get an
    /// item limit (`-I`) that is large enough.
    pub value_bytes: usize,
    /// Additional arguments for ringcached.
    pub ringcached_arguments: Vec<String>,
    /// Additional arguments for ringcached and memcached.
    pub server_arguments: Vec<String>,
}

impl ProgramArgs {
    /// A setup without Redis. Fails if a program does not exist.
    pub fn setup(&self, duration: Duration, rounds: u32) -> Result<Setup, BenchError> {
        let own =
            std::env::current_exe().map_err(BenchError::os_error("cannot find this program"))?;
        let ringcached =
            self.ringcached.clone().unwrap_or_else(|| own.with_file_name("ringcached"));
        Ok(Setup {
            ringcached: program(&ringcached)?,
            memcached: program(&self.memcached)?,
            extra_arguments: Vec::new(),
            redis: None,
            own,
            server_cpu: self.server_cpu,
            client_cpu: self.client_cpu,
            duration,
            rounds,
            traces: None,
        })
    }
}

impl Program {
    /// Name in reports.
    pub fn name(self) -> &'static str {
        match self {
            Program::Ringcached => "ringcached",
            Program::Memcached => "memcached",
            Program::Floor => "floor",
            Program::Redis => "redis",
        }
    }
}

impl Setup {
    /// The default launch options: one thread on the servers' CPU, with enough memory for a million
    /// small records, so that nothing is evicted.
    pub fn launch(&self) -> Launch {
        Launch {
            threads: 1,
            memory_mib: 1024,
            cpus: vec![self.server_cpu],
            value_bytes: 100,
            ringcached_arguments: Vec::new(),
            server_arguments: Vec::new(),
        }
    }

    /// Starts a server and waits until it listens. Dropping it stops the process. Call this only
    /// from the main thread.
    pub fn start(&self, program: Program, launch: &Launch) -> Result<Server, BenchError> {
        let path = match program {
            Program::Ringcached => &self.ringcached,
            Program::Memcached => &self.memcached,
            Program::Floor => &self.own,
            Program::Redis => self.redis.as_ref().ok_or_else(|| {
                BenchError::Usage(
                    "redis-server is not installed; pass its path with --redis".to_string(),
                )
            })?,
        };
        let mut arguments = launch.arguments(program);
        if program == Program::Ringcached {
            arguments.extend(self.extra_arguments.iter().cloned());
        }
        let arguments: Vec<&str> = arguments.iter().map(String::as_str).collect();
        start_server(path, &arguments, &launch.cpus)
    }

    /// Starts and stops every program once, and returns their names and versions. So a missing
    /// program is an error before the first measurement.
    pub fn versions(&self) -> Result<Vec<String>, BenchError> {
        let mut programs = vec![Program::Ringcached, Program::Memcached, Program::Floor];
        programs.extend(self.redis.is_some().then_some(Program::Redis));
        programs
            .into_iter()
            .map(|program| version(program, &self.start(program, &self.launch())?))
            .collect()
    }
}

impl Launch {
    fn arguments(&self, program: Program) -> Vec<String> {
        let Launch { threads, memory_mib, value_bytes, .. } = self;
        let line = match program {
            Program::Ringcached => {
                format!("-l 127.0.0.1 -p {{port}} -t {threads} -m {memory_mib} -c 1024")
            }
            Program::Memcached => {
                format!(
                    "-l 127.0.0.1 -p {{port}} -t {threads} -m {memory_mib} -c 1024 -U 0 -u root"
                )
            }
            Program::Floor => format!("floor --port {{port}} --value-bytes {value_bytes}"),
            Program::Redis => format!(
                "--bind 127.0.0.1 --port {{port}} --io-threads {threads} \
                 --maxmemory {memory_mib}mb --maxmemory-policy allkeys-lru --appendonly no --save"
            ),
        };
        let mut arguments: Vec<String> = line.split(' ').map(str::to_string).collect();
        let speaks_memcached = matches!(program, Program::Ringcached | Program::Memcached);
        if speaks_memcached && *value_bytes > LARGE_BYTES_MIN {
            // memcached requires a multiple of its slab chunk size, half a mebibyte.
            arguments.extend(["-I".to_string(), format!("{}m", value_bytes.div_ceil(1 << 20) + 1)]);
        }
        if speaks_memcached {
            arguments.extend(self.server_arguments.iter().cloned());
        }
        match program {
            Program::Ringcached => arguments.extend(self.ringcached_arguments.iter().cloned()),
            // `--save ""`: no snapshots.
            Program::Redis => arguments.push(String::new()),
            _ => {}
        }
        arguments
    }
}

/// The name and the reported version of a server.
fn version(program: Program, server: &Server) -> Result<String, BenchError> {
    let disconnected = |source| BenchError::Disconnected { source: Some(source) };
    let (request, prefix): (&[u8], _) = match program {
        Program::Redis => (b"INFO server\r\n", "redis_version:"),
        Program::Ringcached => (b"stats\r\n", "STAT ringcache_version "),
        _ => (b"version\r\n", "VERSION "),
    };
    let mut stream = File::from(server.address().connect()?);
    stream.write_all(request).map_err(disconnected)?;
    let lines = BufReader::new(stream.take(REPLY_BYTES_MAX)).lines().take(REPLY_LINES_MAX);
    for line in lines {
        let line = line.map_err(disconnected)?;
        if let Some(version) = line.trim_end().strip_prefix(prefix) {
            return Ok(format!("{} {version}", program.name()));
        }
        // A server without this command replies with a single line, `ERROR`.
        if program != Program::Redis && !line.starts_with("STAT ") {
            break;
        }
    }
    Ok(program.name().to_string())
}

/// Like [`find_program`], but a missing program is an error.
pub fn program(path: &Path) -> Result<PathBuf, BenchError> {
    let missing = || BenchError::Usage(format!("there is no program {}", path.display()));
    find_program(path).ok_or_else(missing)
}

/// The program at `path`, or with that name in one of the folders of `PATH`. `None` if there is
/// none.
pub fn find_program(path: &Path) -> Option<PathBuf> {
    if path.components().count() > 1 {
        return path.is_file().then(|| path.to_path_buf());
    }
    let folders = std::env::var_os("PATH")?;
    std::env::split_paths(&folders).map(|folder| folder.join(path)).find(|file| file.is_file())
}

/// Longer values may exceed memcached's default limit of one mebibyte per item.
const LARGE_BYTES_MIN: usize = 500_000;
/// Longest reply to `version` or `INFO server`.
const REPLY_BYTES_MAX: u64 = 64 << 10;
const REPLY_LINES_MAX: usize = 1000;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn programs_are_found_by_name_and_by_path() {
        assert!(find_program(Path::new("sh")).is_some());
        assert_eq!(find_program(Path::new("/bin/sh")), Some(PathBuf::from("/bin/sh")));
        assert_eq!(find_program(Path::new("/bin")), None, "a folder");
        assert_eq!(find_program(Path::new("no-such-program-anywhere")), None);
        assert_eq!(find_program(Path::new("./no-such-program")), None);
    }
}
