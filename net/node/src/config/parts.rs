//! The groups of options that `Config` consists of, with memcached's defaults.

use std::path::PathBuf;
use std::time::Duration;

use ringcache_uring::driver::IoInterface;

use super::{Listen, ServiceManager};
use crate::limits::{SCRUB_SECONDS_DEFAULT, UDP_BYTES_PER_SECOND_DEFAULT};

/// The addresses that clients connect to.
#[derive(Clone, Debug, PartialEq)]
pub struct SocketOptions {
    /// `-p`; `None`: off (`-p 0` or `-s`); `Some(0)`: the kernel chooses (`-p -1`).
    pub port: Option<u16>,
    /// `-U`; `None`: UDP is off; `Some(0)`: the kernel chooses (`-U -1`).
    pub udp_port: Option<u16>,
    /// `--udp-limit`: bytes per second that a client may receive beyond three times what it sends;
    /// 0: no limit.
    pub udp_bytes_per_second: u64,
    /// `-l`; empty: every address.
    pub listen: Vec<Listen>,
    /// `-l` as given.
    pub listen_text: Option<String>,
    /// `-s`: a Unix socket, which turns TCP off.
    pub socket_path: Option<PathBuf>,
    /// `-a`: file mode of the socket.
    pub socket_mode: u32,
    /// `-b`.
    pub backlog: u32,
}

impl Default for SocketOptions {
    fn default() -> Self {
        Self {
            port: Some(11211),
            udp_port: None,
            udp_bytes_per_second: UDP_BYTES_PER_SECOND_DEFAULT,
            listen: Vec::new(),
            listen_text: None,
            socket_path: None,
            socket_mode: 0o700,
            backlog: 1024,
        }
    }
}

/// The memory of the records.
#[derive(Clone, Debug, PartialEq)]
pub struct MemoryOptions {
    /// `-m`, in bytes.
    pub bytes: u64,
    /// `-m auto`.
    pub is_auto: bool,
    /// False with `-M`.
    pub evictions: bool,
    /// With `--compress`: the prefixes of `--compress-except`.
    pub compression: Option<Vec<Vec<u8>>>,
    /// `-e`: the file that holds the records' memory, so that the next process can reuse it.
    pub file: Option<PathBuf>,
    /// `--downtime-max`: for how long saved records stay valid while the machine runs.
    pub downtime_max: Duration,
    /// The same after a crash, when nobody has made sure that clients write nowhere else.
    pub crash_downtime_max: Duration,
    /// `--keep always`.
    pub keeps_always: bool,
    /// `-L`.
    pub huge_pages: bool,
    /// `-k`.
    pub is_locked: bool,
    /// `--log-changes`: keep deletes, touches and flushes in the log, for incremental backups.
    pub log_changes: bool,
    /// `--scrub-seconds`: maximum duration of one search for corrupted records; 0: off.
    pub scrub_seconds: u32,
}

impl Default for MemoryOptions {
    fn default() -> Self {
        Self {
            bytes: 64 << 20,
            is_auto: false,
            evictions: true,
            compression: None,
            file: None,
            downtime_max: Duration::from_secs(3600),
            crash_downtime_max: Duration::from_secs(60),
            keeps_always: false,
            huge_pages: false,
            is_locked: false,
            log_changes: false,
            scrub_seconds: SCRUB_SECONDS_DEFAULT,
        }
    }
}

/// The process and its environment.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct ProcessOptions {
    /// `--check`.
    pub only_checks: bool,
    /// `-d`.
    pub daemonize: bool,
    /// `-P`.
    pub pid_file: Option<PathBuf>,
    /// `MEMCACHED_PORT_FILENAME`.
    pub port_file: Option<PathBuf>,
    /// `-u`.
    pub user: Option<String>,
    /// How often `-v` was given, 0 to 3.
    pub verbosity: u8,
    /// `--log-format json`.
    pub logs_json: bool,
    /// `-r`.
    pub core_dumps: bool,
    /// `--pin-workers`: each worker is bound to its own core.
    pub pins_workers: bool,
    /// `--io`; `None` for `auto`.
    pub io: Option<IoInterface>,
    /// The variables that systemd sets.
    pub service: ServiceManager,
}

/// The backups to load at the start.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct RestoreOptions {
    /// `--restore`: backups to load at the start.
    pub paths: Vec<PathBuf>,
    /// `--salvage`: skip the damaged parts of these backups.
    pub salvage: bool,
}

/// Flags of memcached that only `stats settings` reads.
#[derive(Clone, Debug, PartialEq)]
pub struct ReportedOptions {
    /// `-R`, as `stats settings` reports it.
    pub requests_per_turn: u32,
    /// `-f`.
    pub growth_factor: f64,
    /// `-n`.
    pub chunk_bytes: u32,
    /// `-N`.
    pub napi_ids: u32,
}

impl Default for ReportedOptions {
    fn default() -> Self {
        Self { requests_per_turn: 20, growth_factor: 1.25, chunk_bytes: 48, napi_ids: 0 }
    }
}
