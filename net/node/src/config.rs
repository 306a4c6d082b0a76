//! The command line, parsed and validated once.
//!
//! Nothing else reads flags or the environment. Each field's comment names its flag. `flags` has
//! the syntax of flags, `options` the sub-options of `-o`, `listen` the addresses of `-l`.

mod cluster;
mod error;
mod flags;
mod http;
mod listen;
mod operator;
mod options;
pub(crate) mod replication;
mod sessions;
mod tls;
mod tuning;
mod upstream;

use std::ffi::OsString;
use std::path::PathBuf;
use std::str::FromStr;

use ringcache_engine::limits::{ITEM_BYTES_MAX, SHARDS_MAX};
use ringcache_protocol::options::Binding;
use ringcache_protocol::tuning::Tuning;

use crate::cluster::ClusterOptions;
use crate::limits::{
    ITEM_BYTES_MIN, MEMORY_BYTES_MAX, SCRUB_SECONDS_DEFAULT, SPIN_US_DEFAULT, SPIN_US_MAX,
    UDP_BYTES_PER_SECOND_DEFAULT, WATCHER_LOG_BYTES, WORKER_LOG_BYTES, WORKER_MEMORY_BYTES_MIN,
    WORKERS_ADVISED_MAX, WORKERS_DEFAULT,
};
use crate::machine;
use crate::tls::options::TlsOptions;
use crate::upstream::UpstreamOptions;
pub use error::ConfigError;
use error::{failure, usage};
use flags::Flags;
pub use flags::command as command_line;
pub use http::HttpOptions;
pub use listen::{Listen, Terms};
pub use operator::{AdminSocket, ServiceManager};
pub use options::help as extended_help;
pub use replication::ReplicationConfig;

/// Exit code for most invalid values, as in memcached.
pub const EXIT_FAILURE: i32 = 1;
/// Exit code for wrong usage (`EX_USAGE` of sysexits.h).
pub const EXIT_USAGE: i32 = 64;
/// Exit code for errors of the operating system (`EX_OSERR`).
pub const EXIT_SYSTEM: i32 = 71;

/// The complete configuration of a node.
#[derive(Clone, Debug, PartialEq)]
pub struct Config {
    /// `-p`; `None`: off (`-p 0` or `-s`); `Some(0)`: the kernel chooses (`-p -1`).
    pub port: Option<u16>,
    /// `-U`; `None`: UDP is off; `Some(0)`: the kernel chooses (`-U -1`).
    pub udp_port: Option<u16>,
    /// `--udp-limit`: bytes per second that each source may be sent in excess of what it sent; 0:
    /// no limit.
    pub udp_bytes_per_second: u64,
    /// `-l`; empty: every address.
    pub listen: Vec<Listen>,
    /// `-l` as given.
    pub listen_text: Option<String>,
    /// `-s`: a Unix socket, which turns TCP off.
    pub socket_path: Option<PathBuf>,
    /// `-a`: file mode of the socket.
    pub socket_mode: u32,
    /// `-m`, in bytes.
    pub memory_bytes: u64,
    /// Not `-M`.
    pub evictions: bool,
    /// `-c`.
    pub connections_max: u32,
    /// `-t`.
    pub workers: u16,
    /// `--pin-workers`: each worker is bound to its own core.
    pub pins_workers: bool,
    /// `-R`, as `stats settings` reports it.
    pub requests_per_turn: u32,
    /// `-R` if given: requests of one connection per turn. By default a receive buffer is the
    /// limit.
    pub requests_limit: u32,
    /// `-o relaxed_privileges`, in memcached only in debug builds: allows `debugtime`. The number
    /// of seconds by which the system clock seems to be ahead at the start.
    pub debug_clock: Option<i64>,
    /// `--spin-us`: how long a worker polls before it sleeps, in microseconds; 0: not at all.
    pub spin_us: u32,
    /// `-b`.
    pub backlog: u32,
    /// `-B`.
    pub binding: Binding,
    /// Not `-C`.
    pub cas: bool,
    /// `-I`.
    pub item_bytes_max: u32,
    /// Not `--disable-admin`: clients may send commands that affect all clients.
    pub admin_enabled: bool,
    /// Not `-F`: clients may delete all records, or most of them.
    pub flush_enabled: bool,
    /// Not `-X`.
    pub dump_enabled: bool,
    /// Not `-W`.
    pub watch_enabled: bool,
    /// `-A`.
    pub shutdown_enabled: bool,
    /// `-d`.
    pub daemonize: bool,
    /// `-P`.
    pub pid_file: Option<PathBuf>,
    /// `-u`.
    pub user: Option<String>,
    /// How often `-v` was given, 0 to 3.
    pub verbosity: u8,
    /// `-e`: the file that holds the records' memory, so that the next process can reuse it.
    pub memory_file: Option<PathBuf>,
    /// `--admin-socket`.
    pub admin_socket: AdminSocket,
    /// `--http` and related flags.
    pub http: Option<HttpOptions>,
    /// The variables that systemd sets.
    pub service: ServiceManager,
    /// `--log-changes`: keep deletes, touches and flushes in the log, for incremental backups.
    pub log_changes: bool,
    /// `--scrub-seconds`: maximum duration of one search for corrupted records; 0: off.
    pub scrub_seconds: u32,
    /// `--restore`: backups to load at the start.
    pub restore: Vec<PathBuf>,
    /// `--salvage`: skip the damaged parts of these backups.
    pub salvage: bool,
    /// `--replication-port`, `--replica-of` and related flags.
    pub replication: ReplicationConfig,
    /// `--cluster` and related flags.
    pub cluster: Option<ClusterOptions>,
    /// `--warm-from` and `--warm-timeout-ms`.
    pub upstream: UpstreamOptions,
    /// `-L`.
    pub huge_pages: bool,
    /// `-k`.
    pub lock_memory: bool,
    /// `-r`.
    pub core_dumps: bool,
    /// `-f`; only reported.
    pub growth_factor: f64,
    /// `-n`; only reported.
    pub chunk_bytes: u32,
    /// `-N`; only reported.
    pub napi_ids: u32,
    /// `-o idle_timeout`, in seconds; 0: off.
    pub idle_timeout_seconds: u32,
    /// `-o maxconns_fast`, the default: refuse with an error instead of not accepting.
    pub maxconns_fast: bool,
    /// `-D`: the delimiter after the prefix of a key.
    pub prefix_delimiter: u8,
    /// `-D`: count commands per prefix from the start.
    pub detail_enabled: bool,
    /// `-o watcher_logbuf_size`, in bytes.
    pub watcher_log_bytes: usize,
    /// `-o worker_logbuf_size`, in bytes.
    pub worker_log_bytes: usize,
    /// `-o track_sizes`: `stats sizes` counts.
    pub track_sizes: bool,
    /// Other `-o` settings, for `stats settings`.
    pub tuning: Tuning,
    /// `-Y`: users and passwords of the text protocol.
    pub auth_file: Option<PathBuf>,
    /// `-S`: users and passwords of the binary protocol, from `MEMCACHED_SASL_PWDB`.
    pub sasl_file: Option<PathBuf>,
    /// `-Z` and `-o ssl_*`.
    pub tls: TlsOptions,
    /// `MEMCACHED_PORT_FILENAME`.
    pub port_file: Option<PathBuf>,
    /// Options that were given but have no effect; logged at the start with `-v`.
    pub ignored_options: Vec<String>,
    /// Warnings about the options; always logged at the start.
    pub warnings: Vec<String>,
}

impl Default for Config {
    /// memcached's defaults, with at most as many workers as the process has cores.
    fn default() -> Self {
        Self {
            port: Some(11211),
            udp_port: None,
            udp_bytes_per_second: UDP_BYTES_PER_SECOND_DEFAULT,
            listen: Vec::new(),
            listen_text: None,
            socket_path: None,
            socket_mode: 0o700,
            memory_bytes: 64 << 20,
            evictions: true,
            connections_max: 1024,
            workers: WORKERS_DEFAULT.min(machine::cores().try_into().unwrap_or(u16::MAX)),
            pins_workers: false,
            requests_per_turn: 20,
            requests_limit: u32::MAX,
            debug_clock: None,
            spin_us: SPIN_US_DEFAULT,
            backlog: 1024,
            binding: Binding::Auto,
            cas: true,
            item_bytes_max: 1 << 20,
            admin_enabled: true,
            flush_enabled: true,
            dump_enabled: true,
            watch_enabled: true,
            shutdown_enabled: false,
            daemonize: false,
            pid_file: None,
            user: None,
            verbosity: 0,
            memory_file: None,
            admin_socket: AdminSocket::ByPort,
            http: None,
            service: ServiceManager::default(),
            log_changes: false,
            scrub_seconds: SCRUB_SECONDS_DEFAULT,
            restore: Vec::new(),
            salvage: false,
            replication: ReplicationConfig::default(),
            cluster: None,
            upstream: UpstreamOptions::default(),
            huge_pages: false,
            lock_memory: false,
            core_dumps: false,
            growth_factor: 1.25,
            chunk_bytes: 48,
            napi_ids: 0,
            idle_timeout_seconds: 0,
            maxconns_fast: true,
            prefix_delimiter: b':',
            detail_enabled: false,
            watcher_log_bytes: WATCHER_LOG_BYTES,
            worker_log_bytes: WORKER_LOG_BYTES,
            track_sizes: false,
            tuning: Tuning::default(),
            auth_file: None,
            sasl_file: None,
            tls: TlsOptions::default(),
            port_file: None,
            ignored_options: Vec::new(),
            warnings: Vec::new(),
        }
    }
}

/// What a command line asks for.
#[derive(Clone, Debug, PartialEq)]
#[expect(clippy::large_enum_variant, reason = "made once per process")]
pub enum StartMode {
    /// Run the server.
    Serve(Config),
    /// Print this text to stdout and exit with 0 (`-h`, `-V`, `-i`).
    Print(String),
}

impl Config {
    /// Parses a command line, program name first, and reads the environment through `env`.
    ///
    /// Errors have memcached's text and exit code where it has one. Unlike memcached, a value that
    /// is not a number is refused, not read as 0. User names and files are not looked up.
    pub fn from_args(
        args: impl Iterator<Item = OsString>,
        env: &dyn Fn(&str) -> Option<String>,
    ) -> Result<StartMode, ConfigError> {
        let flags = Flags::parse(args)?;
        if let Some(text) = flags.text_to_print() {
            return Ok(StartMode::Print(text));
        }
        let mut config = Config {
            port_file: env("MEMCACHED_PORT_FILENAME").map(PathBuf::from),
            ..Self::default()
        };
        config.read_switches(&flags)?;
        config.read_addresses(&flags)?;
        config.read_protocol(&flags, env)?;
        config.read_limits(&flags)?;
        config.read_memory(&flags)?;
        config.read_accepted(&flags)?;
        config.read_operator(&flags, env)?;
        config.read_http(&flags)?;
        config.read_cluster(&flags, env)?;
        config.read_replication(&flags)?;
        config.read_upstream(&flags)?;
        for list in flags.texts("extended") {
            options::apply(list, &mut config)?;
        }
        options::set_debug_clock(&mut config, env)?;
        tuning::check(&config.tuning)?;
        config.read_encryption(&flags)?;
        config.check_links()?;
        config.check_cluster()?;
        Ok(StartMode::Serve(config))
    }

    fn read_switches(&mut self, flags: &Flags) -> Result<(), ConfigError> {
        self.evictions = !flags.given("disable-evictions");
        self.cas = !flags.given("disable-cas");
        self.admin_enabled = !flags.given("disable-admin");
        self.flush_enabled = self.admin_enabled && !flags.given("disable-flush-all");
        self.dump_enabled = self.admin_enabled && !flags.given("disable-dumping");
        self.watch_enabled = self.admin_enabled && !flags.given("disable-watch");
        self.shutdown_enabled = flags.given("enable-shutdown");
        self.daemonize = flags.given("daemon");
        self.pid_file = flags.path("pidfile");
        self.user = flags.text("user").map(str::to_owned);
        self.pins_workers = flags.given("pin-workers");
        self.verbosity = flags.count("verbose").min(3);
        self.memory_file = flags.path("memory-file");
        self.huge_pages = flags.given("enable-largepages");
        self.lock_memory = flags.given("lock-memory");
        self.core_dumps = flags.given("enable-coredumps");
        if self.shutdown_enabled && !self.admin_enabled {
            return Err(usage(
                "-A allows a command that --disable-admin forbids: remove one of them",
            ));
        }
        if self.user.as_deref() == Some("") {
            return Err(usage("No user to switch to (-u)"));
        }
        Ok(())
    }

    /// SASL exists only in the binary protocol, `-Y` only in text.
    fn read_protocol(
        &mut self,
        flags: &Flags,
        env: &dyn Fn(&str) -> Option<String>,
    ) -> Result<(), ConfigError> {
        let binding = match flags.text("protocol") {
            None => None,
            Some("auto") => Some(Binding::Auto),
            Some("ascii") => Some(Binding::Ascii),
            Some("binary") => Some(Binding::Binary),
            Some(other) => {
                let text = format!("Invalid value for binding protocol: {other}");
                return Err(usage(format!(
                    "{text}\n -- should be one of auto, binary, or ascii (-B)"
                )));
            }
        };
        self.binding = binding.unwrap_or(Binding::Auto);
        if flags.given("enable-sasl") {
            if binding.is_some_and(|binding| binding != Binding::Binary) {
                return Err(usage("ERROR: You cannot allow the ASCII protocol while using SASL."));
            }
            let wrong = "-S: MEMCACHED_SASL_PWDB has to name a file of user:password lines";
            let path = env("MEMCACHED_SASL_PWDB").filter(|path| !path.is_empty());
            self.sasl_file = Some(path.ok_or_else(|| usage(wrong))?.into());
            self.binding = Binding::Binary;
        }
        self.auth_file = flags.path("auth-file");
        if self.auth_file.is_some() {
            if binding.is_some_and(|binding| binding != Binding::Ascii) {
                let text = "ERROR: You cannot allow the BINARY protocol while using ascii authentication tokens.";
                return Err(usage(text));
            }
            self.binding = Binding::Ascii;
        }
        self.check_addresses()
    }

    fn read_limits(&mut self, flags: &Flags) -> Result<(), ConfigError> {
        if let Some(text) = flags.text("conn-limit") {
            let most = i32::MAX as u32;
            let wrong = "Maximum connections must be greater than 0";
            self.connections_max = number("-c", text, 1, most, wrong)?;
        }
        if let Some(text) = flags.text("threads") {
            self.workers =
                number("-t", text, 1, u16::MAX, "Number of threads must be greater than 0")?;
        }
        if self.workers > SHARDS_MAX {
            return Err(failure(format!("Number of threads must be at most {SHARDS_MAX} (-t)")));
        }
        if self.workers > WORKERS_ADVISED_MAX {
            self.warnings.push(format!(
                "{} threads are more than {WORKERS_ADVISED_MAX}: set -t to the number of cores or less",
                self.workers
            ));
        }
        if let Some(text) = flags.text("max-reqs-per-event") {
            let wrong = "Number of requests per event must be greater than 0";
            self.requests_per_turn = number("-R", text, 1, i32::MAX as u32, wrong)?;
            self.requests_limit = self.requests_per_turn;
        }
        if let Some(text) = flags.text("spin-us") {
            let wrong = format!("Spinning before sleep takes 0 to {SPIN_US_MAX} microseconds");
            self.spin_us = number("--spin-us", text, 0, SPIN_US_MAX, &wrong)?;
        }
        if let Some(text) = flags.text("listen-backlog") {
            let wrong = "Listen backlog must be a number that is not negative";
            self.backlog = number("-b", text, 0, i32::MAX as u32, wrong)?;
        }
        Ok(())
    }

    fn read_memory(&mut self, flags: &Flags) -> Result<(), ConfigError> {
        if let Some(text) = flags.text("memory-limit") {
            let most = MEMORY_BYTES_MAX >> 20;
            let wrong =
                format!("Memory limit must be a number of megabytes up to {most} (-m {text})");
            let megabytes: u64 = text.parse().map_err(|_| usage(&wrong))?;
            self.memory_bytes = megabytes
                .checked_mul(1 << 20)
                .filter(|b| *b <= MEMORY_BYTES_MAX)
                .ok_or(usage(wrong))?;
        }
        if let Some(text) = flags.text("max-item-size") {
            self.item_bytes_max = item_bytes(text)?;
        }
        let least = u64::from(self.workers) * WORKER_MEMORY_BYTES_MIN;
        if self.memory_bytes < least {
            let (megabytes, workers) = (self.memory_bytes >> 20, self.workers);
            let least = least.div_ceil(1 << 20);
            return Err(usage(format!(
                "-m {megabytes} is too small for -t {workers}: at least -m {least} is needed"
            )));
        }
        if u64::from(self.item_bytes_max) > self.memory_bytes / 2 {
            return Err(usage(
                "Cannot set item size limit higher than 1/2 of memory max. (-I, -m)",
            ));
        }
        Ok(())
    }

    /// Validates flags that have no effect, so that memcached's command lines keep working.
    fn read_accepted(&mut self, flags: &Flags) -> Result<(), ConfigError> {
        if let Some(text) = flags.text("slab-growth-factor") {
            let factor =
                text.parse().ok().filter(|factor: &f64| *factor > 1.0 && factor.is_finite());
            self.growth_factor = factor
                .ok_or_else(|| failure(format!("Factor must be greater than 1 (-f {text})")))?;
            self.ignored_options.push(format!("-f {text}"));
        }
        if let Some(text) = flags.text("slab-min-size") {
            let wrong = "Chunk size must be greater than 0";
            self.chunk_bytes = number("-n", text, 1, i32::MAX as u32, wrong)?;
            self.ignored_options.push(format!("-n {text}"));
        }
        if let Some(text) = flags.text("prefix-delimiter") {
            self.prefix_delimiter =
                *text.as_bytes().first().ok_or_else(|| failure("No delimiter specified (-D)"))?;
            self.detail_enabled = true;
        }
        if let Some(text) = flags.text("napi-ids") {
            let wrong = "Maximum number of NAPI IDs must be greater than 0";
            self.napi_ids = number("-N", text, 1, i32::MAX as u32, wrong)?;
            if self.napi_ids > u32::from(self.workers) {
                let (ids, workers) = (self.napi_ids, self.workers);
                let wrong = "cannot be greater than number of threads";
                return Err(usage(format!("Number of napi_ids (-N {ids}) {wrong} (-t {workers})")));
            }
            self.ignored_options.push(format!("-N {text}"));
        }
        self.ignored_options.extend(flags.texts("rest").map(str::to_owned));
        Ok(())
    }
}

/// Parses `-I`: bytes, or with a suffix KiB or MiB.
fn item_bytes(text: &str) -> Result<u32, ConfigError> {
    let (digits, shift) = match text.as_bytes().last() {
        Some(b'k' | b'K') => (&text[..text.len() - 1], 10),
        Some(b'm' | b'M') => (&text[..text.len() - 1], 20),
        _ => (text, 0),
    };
    let bytes = digits.parse::<u64>().unwrap_or(0).saturating_mul(1 << shift);
    if bytes < u64::from(ITEM_BYTES_MIN) {
        let wrong =
            format!("Item max size cannot be less than {ITEM_BYTES_MIN} bytes. (-I {text})");
        return Err(usage(wrong));
    }
    match u32::try_from(bytes) {
        Ok(bytes) if bytes <= ITEM_BYTES_MAX => Ok(bytes),
        _ => Err(usage(format!("Cannot set item size limit higher than a gigabyte. (-I {text})"))),
    }
}

/// Parses the value of `flag`; `wrong` is the error text.
fn number<N: FromStr + PartialOrd>(
    flag: &str,
    text: &str,
    least: N,
    most: N,
    wrong: &str,
) -> Result<N, ConfigError> {
    let number = text.parse().ok().filter(|number| least <= *number && *number <= most);
    number.ok_or_else(|| failure(format!("{wrong} ({flag} {text})")))
}

#[cfg(test)]
mod tests;
