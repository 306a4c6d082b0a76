//! The command line, parsed and validated once.
//!
//! Nothing else reads flags or the environment. Each field's comment names its flag. `flags` has
//! the syntax of flags, `amounts` that of numbers, `options` the sub-options of `-o`, `listen` the
//! addresses of `-l`.

mod amounts;
mod cluster;
mod error;
mod flags;
mod flash;
mod http;
mod listen;
mod memory;
mod operator;
mod options;
mod parts;
pub(crate) mod replication;
mod tls;
mod tuning;
mod upstream;

use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::str::FromStr;

use ringcache_engine::EngineOptions;
use ringcache_engine::limits::{PINNED_SHARE, SHARDS_MAX, pinned_copies_max};
use ringcache_protocol::limits::ITEM_CAS_BYTES;
use ringcache_protocol::options::{Binding, SessionOptions};
use ringcache_protocol::tuning::Tuning;
use ringcache_uring::driver::IoInterface;
use ringcache_worker::limits::queue_bytes_max;
use ringcache_worker::options::{ClientOptions, WorkerOptions};
use ringcache_worker::upstream::UpstreamOptions;

use crate::certificates::options::TlsOptions;
use crate::cluster::ClusterOptions;
use crate::limits::{HANDSHAKE_THREADS_MAX, SPIN_US_MAX, WORKERS_ADVISED_MAX, WORKERS_DEFAULT};
use crate::machine;
use crate::proxy::ProxyOptions;
use amounts::{Unit, without_remark};
pub use error::ConfigError;
use error::{failure, usage};
use flags::Flags;
pub use flags::command as command_line;
pub use flash::{FlashConfig, tune_flash};
pub use http::HttpOptions;
pub use listen::Listen;
pub use operator::{AdminSocket, ServiceManager};
pub use options::help as extended_help;
pub use parts::{MemoryOptions, ProcessOptions, ReportedOptions, RestoreOptions, SocketOptions};
pub use replication::ReplicationConfig;

/// Exit code for most invalid values, as in memcached.
pub const EXIT_FAILURE: i32 = 1;
/// Exit code for wrong usage (`EX_USAGE` of sysexits.h).
pub const EXIT_USAGE: i32 = 64;
/// Exit code for errors of the operating system (`EX_OSERR`).
pub const EXIT_SYSTEM: i32 = 71;

/// What the flags of a node ask for. It never changes after it has been read: `StartDecisions` has
/// what the start has granted.
#[derive(Clone, Debug, PartialEq)]
pub struct Config {
    /// The addresses that clients connect to.
    pub sockets: SocketOptions,
    /// How workers accept connections and wait for their requests.
    pub clients: ClientOptions,
    /// The memory of the records.
    pub memory: MemoryOptions,
    /// The flash tier.
    pub flash: FlashConfig,
    /// The process and its environment.
    pub process: ProcessOptions,
    /// The backups to load at the start.
    pub restore: RestoreOptions,
    /// Flags of memcached that only `stats settings` reads.
    pub reported: ReportedOptions,
    /// The commands and protocols that clients may use. [`Config::session_options`] adds the
    /// settings that are derived from other options.
    pub sessions: SessionOptions,
    /// `-t`.
    pub workers: u16,
    /// `-o relaxed_privileges`, in memcached only in debug builds: allows `debugtime`. The value is
    /// the simulated offset of the system clock at the start, in seconds.
    pub debug_clock: Option<i64>,
    /// `--admin-socket`.
    pub admin_socket: AdminSocket,
    /// `--http` and related flags.
    pub http: Option<HttpOptions>,
    /// `--replication-port`, `--replica-of` and related flags.
    pub replication: ReplicationConfig,
    /// `--cluster` and related flags.
    pub cluster: Option<ClusterOptions>,
    /// `--proxy`. Its `--cluster` is here, and `cluster` is `None`.
    pub proxy: Option<ProxyOptions>,
    /// `--copy-memory`, in bytes.
    pub copy_bytes: u64,
    /// `--warm-from` and `--warm-timeout-ms`.
    pub upstream: UpstreamOptions,
    /// `--warm-anyway`.
    pub accepts_lost_note: bool,
    /// Other `-o` settings, for `stats settings`.
    pub tuning: Tuning,
    /// `-Y`: users and passwords of the text protocol.
    pub auth_file: Option<PathBuf>,
    /// `-S`: users and passwords of the binary protocol, from `MEMCACHED_SASL_PWDB`.
    pub sasl_file: Option<PathBuf>,
    /// `-Z` and `-o ssl_*`.
    pub tls: TlsOptions,
    /// Options that were given but have no effect; logged at the start with `-v`.
    pub ignored_options: Vec<String>,
    /// Warnings about the options; always logged at the start.
    pub warnings: Vec<String>,
}

impl Default for Config {
    /// memcached's defaults, with at most as many workers as the process has cores.
    fn default() -> Self {
        Self {
            sockets: SocketOptions::default(),
            clients: ClientOptions::default(),
            memory: MemoryOptions::default(),
            flash: FlashConfig::default(),
            process: ProcessOptions::default(),
            restore: RestoreOptions::default(),
            reported: ReportedOptions::default(),
            sessions: SessionOptions::default(),
            workers: WORKERS_DEFAULT.min(machine::cores().try_into().unwrap_or(u16::MAX)),
            debug_clock: None,
            admin_socket: AdminSocket::ByPort,
            http: None,
            replication: ReplicationConfig::default(),
            cluster: None,
            proxy: None,
            copy_bytes: 0,
            upstream: UpstreamOptions::default(),
            accepts_lost_note: false,
            tuning: Tuning::default(),
            auth_file: None,
            sasl_file: None,
            tls: TlsOptions::default(),
            ignored_options: Vec::new(),
            warnings: Vec::new(),
        }
    }
}

/// The action that a command line requests.
#[derive(Clone, Debug, PartialEq)]
#[expect(clippy::large_enum_variant, reason = "made once per process")]
pub enum StartMode {
    /// Run the server.
    Serve(Config),
    /// Print this text to stdout and exit with 0 (`-h`, `-V`, `-i`).
    Print(String),
}

impl Config {
    /// The number of threads for the TLS handshakes of clients.
    pub fn handshake_threads(&self) -> usize {
        let threads = usize::from(self.workers).div_ceil(2).min(HANDSHAKE_THREADS_MAX);
        if self.tls.enabled { threads } else { 0 }
    }

    /// Returns the options that workers need.
    pub fn worker_options(&self) -> WorkerOptions {
        WorkerOptions {
            clients: self.clients,
            udp_port: self.sockets.udp_port,
            tls_send_bytes: self.tls.send_bytes,
            upstream_timeout: self.upstream.timeout,
            copy_bytes: (self.copy_bytes / u64::from(self.workers)) as usize,
            queue_bytes: queue_bytes_max(self.memory.bytes, self.workers),
            reply_bytes: match self.proxy {
                Some(_) => self.memory.bytes / PINNED_SHARE,
                None => pinned_copies_max(self.memory.bytes),
            } as usize,
        }
    }

    /// Whether the node is a member or a proxy of a cluster.
    pub fn forwards(&self) -> bool {
        self.cluster.is_some() || self.proxy.is_some()
    }

    /// Returns the options of the engine.
    pub fn engine_options(&self) -> EngineOptions {
        let links = &self.replication.links;
        EngineOptions {
            memory_bytes: self.memory.bytes,
            shards: self.workers,
            // Without CAS, memcached's items are smaller by the size of a CAS unique; the engine
            // always counts it.
            item_bytes_max: self.sessions.item_bytes_max
                + if self.sessions.cas { 0 } else { ITEM_CAS_BYTES as u32 },
            evictions: self.memory.evictions,
            huge_pages: self.memory.huge_pages,
            slab_bytes: None,
            // Only peers need a number, and a version with one does not fit into a double.
            node: if links.peers.is_empty() { 0 } else { links.node_number },
            log_changes: self.logs_changes(),
        }
    }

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
        let read = |memory_bytes| Self::read(&flags, env, memory_bytes);
        let config = match memory::given_bytes(&flags)? {
            Some(bytes) => read(bytes)?,
            None => memory::largest_within(machine::Capacity::of_process().own_bytes(), read)?,
        };
        Ok(match flags.given("memory-needed") {
            true => StartMode::Print(format!("{}\n", config.needed_bytes() >> 20)),
            false => StartMode::Serve(config),
        })
    }

    fn read(
        flags: &Flags,
        env: &dyn Fn(&str) -> Option<String>,
        memory_bytes: u64,
    ) -> Result<Self, ConfigError> {
        let mut config = Self::default();
        config.process.port_file = env("MEMCACHED_PORT_FILENAME").map(PathBuf::from);
        // memcached ignores them, so they cannot be refused.
        config.warnings.extend(flags.texts("rest").map(|word| {
            format!("ignoring the argument {word:?}: a node takes only flags, and no file of them")
        }));
        config.read_switches(flags)?;
        config.read_addresses(flags)?;
        config.read_protocol(flags, env)?;
        config.read_limits(flags)?;
        config.read_memory(flags, memory_bytes)?;
        config.read_ignored(flags)?;
        config.read_operator(flags, env)?;
        config.read_http(flags)?;
        config.read_cluster(flags, env)?;
        config.read_replication(flags)?;
        config.read_upstream(flags)?;
        for list in flags.texts("extended") {
            options::apply(list, &mut config)?;
        }
        options::set_debug_clock(&mut config, env)?;
        tuning::check(&config.tuning)?;
        config.read_flash(flags, env)?;
        config.read_encryption(flags)?;
        config.check_links()?;
        config.check_cluster()?;
        Ok(config)
    }

    /// Returns the settings that sessions read.
    pub fn session_options(&self) -> SessionOptions {
        SessionOptions {
            text_login: self.auth_file.is_some(),
            binary_login: self.sasl_file.is_some(),
            debug_clock: self.debug_clock.is_some(),
            // An empty dump would pass for that of an empty cache.
            dump_enabled: self.sessions.dump_enabled && self.proxy.is_none(),
            ..self.sessions.clone()
        }
    }

    /// Returns the files that contain passwords or keys, each with the flag that names it.
    pub fn secret_files(&self) -> Vec<(&'static str, &Path)> {
        let (tls, links) = (&self.tls, &self.replication);
        let key = tls.key.as_deref().or(tls.chain.as_deref()).filter(|_| tls.enabled);
        let etcd = self.cluster.as_ref().and_then(|cluster| cluster.etcd.as_ref());
        let etcd_certificate = etcd.and_then(|etcd| etcd.credentials.certificate.as_ref());
        let files = [
            ("-o ssl_key", key),
            ("-Y", self.auth_file.as_deref()),
            ("MEMCACHED_SASL_PWDB", self.sasl_file.as_deref()),
            ("--replication-secret", links.secret_file.as_deref()),
            ("--replication-tls-key", links.tls.as_ref().map(|files| files.key.as_path())),
            ("--http-password", self.http.as_ref().and_then(|http| http.password_file.as_deref())),
            ("ETCDCTL_KEY", etcd_certificate.map(|(_, key)| key.as_path())),
        ];
        files.into_iter().filter_map(|(flag, path)| Some((flag, path?))).collect()
    }

    fn read_switches(&mut self, flags: &Flags) -> Result<(), ConfigError> {
        self.memory.evictions = !flags.given("disable-evictions");
        self.sessions.cas = !flags.given("disable-cas");
        self.sessions.small_cas = flags.given("small-cas");
        self.sessions.admin_enabled = !flags.given("disable-admin");
        self.sessions.flush_enabled =
            self.sessions.admin_enabled && !flags.given("disable-flush-all");
        self.sessions.dump_enabled = self.sessions.admin_enabled && !flags.given("disable-dumping");
        self.sessions.watch_enabled = self.sessions.admin_enabled && !flags.given("disable-watch");
        self.sessions.shutdown_enabled = flags.given("enable-shutdown");
        self.process.only_checks = flags.given("check");
        self.process.daemonize = flags.given("daemon");
        self.process.pid_file = flags.path("pidfile");
        self.process.user = flags.text("user").map(str::to_owned);
        self.process.pins_workers = flags.given("pin-workers");
        self.process.verbosity = flags.count("verbose").min(3);
        self.process.logs_json = match flags.text("log-format") {
            None | Some("text") => false,
            Some("json") => true,
            Some(other) => {
                return Err(usage(format!("--log-format takes text or json, not {other}")));
            }
        };
        self.memory.file = flags.path("memory-file");
        self.memory.huge_pages = flags.given("enable-largepages");
        self.memory.is_locked = flags.given("lock-memory");
        self.process.core_dumps = flags.given("enable-coredumps");
        if self.sessions.shutdown_enabled && !self.sessions.admin_enabled {
            return Err(usage(
                "-A allows a command that --disable-admin forbids: remove one of them",
            ));
        }
        if self.process.user.as_deref() == Some("") {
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
        self.sessions.binding = binding.unwrap_or(Binding::Auto);
        if flags.given("enable-sasl") {
            if binding.is_some_and(|binding| binding != Binding::Binary) {
                return Err(usage("ERROR: You cannot allow the ASCII protocol while using SASL."));
            }
            let message = "-S: MEMCACHED_SASL_PWDB has to name a file of user:password lines";
            let path = env("MEMCACHED_SASL_PWDB").filter(|path| !path.is_empty());
            self.sasl_file = Some(path.ok_or_else(|| usage(message))?.into());
            self.sessions.binding = Binding::Binary;
        }
        self.auth_file = flags.path("auth-file");
        if self.auth_file.is_some() {
            if binding.is_some_and(|binding| binding != Binding::Ascii) {
                let text = "ERROR: You cannot allow the BINARY protocol while using ascii \
                    authentication tokens.";
                return Err(usage(text));
            }
            self.sessions.binding = Binding::Ascii;
        }
        self.check_addresses()
    }

    fn read_limits(&mut self, flags: &Flags) -> Result<(), ConfigError> {
        if let Some(text) = flags.text("conn-limit") {
            let message = "Maximum connections must be greater than 0";
            self.clients.connections_max = Unit::Things.read("-c", text, 1, message)?;
        }
        if let Some(text) = flags.text("threads") {
            let message = "Number of threads must be greater than 0";
            let workers = Unit::Things.read("-t", text, 1, message)?;
            self.workers = workers.try_into().unwrap_or(u16::MAX);
        }
        if self.workers > SHARDS_MAX {
            return Err(failure(format!("Number of threads must be at most {SHARDS_MAX} (-t)")));
        }
        if self.workers > WORKERS_ADVISED_MAX {
            self.warnings.push(format!(
                "{} threads are more than {WORKERS_ADVISED_MAX}: set -t to the number of cores or \
                 less",
                self.workers
            ));
        }
        if let Some(text) = flags.text("max-reqs-per-event") {
            let message = "Number of requests per event must be greater than 0";
            self.reported.requests_per_turn = Unit::Things.read("-R", text, 1, message)?;
            self.sessions.requests_limit = self.reported.requests_per_turn;
        }
        self.process.io = match flags.text("io") {
            None | Some("auto") => None,
            Some("uring") => Some(IoInterface::Uring),
            Some("epoll") => Some(IoInterface::Epoll),
            Some(other) => {
                return Err(usage(format!("--io takes auto, uring or epoll, not {other:?}")));
            }
        };
        if let Some(text) = flags.text("spin-us") {
            let message = format!("Spinning before sleep takes 0 to {SPIN_US_MAX} microseconds");
            self.clients.spin_us = number("--spin-us", text, 0, SPIN_US_MAX, &message)?;
        }
        if let Some(text) = flags.text("listen-backlog") {
            let message = "Listen backlog must be a number, or -1 for the kernel's maximum";
            self.sockets.backlog = match text {
                "-1" => i32::MAX.unsigned_abs(),
                _ => Unit::Things.read("-b", text, 0, message)?,
            };
        }
        Ok(())
    }

    /// Validates flags that have no effect, so that memcached's command lines keep working.
    fn read_ignored(&mut self, flags: &Flags) -> Result<(), ConfigError> {
        if let Some(text) = flags.text("slab-growth-factor") {
            let factor = without_remark(text).parse().ok();
            let factor = factor.filter(|factor: &f64| *factor > 1.0 && factor.is_finite());
            self.reported.growth_factor = factor
                .ok_or_else(|| failure(format!("Factor must be greater than 1 (-f {text})")))?;
            self.ignored_options.push(format!("-f {text}"));
        }
        if let Some(text) = flags.text("slab-min-size") {
            let message = "Chunk size must be greater than 0";
            self.reported.chunk_bytes = Unit::Bytes.read("-n", text, 1, message)?;
            self.ignored_options.push(format!("-n {text}"));
        }
        if let Some(text) = flags.text("prefix-delimiter") {
            self.sessions.prefix_delimiter =
                *text.as_bytes().first().ok_or_else(|| failure("No delimiter specified (-D)"))?;
            self.sessions.detail_enabled = true;
        }
        if let Some(text) = flags.text("napi-ids") {
            let message = "Maximum number of NAPI IDs must be greater than 0";
            self.reported.napi_ids = Unit::Things.read("-N", text, 1, message)?;
            if self.reported.napi_ids > u32::from(self.workers) {
                let (ids, workers) = (self.reported.napi_ids, self.workers);
                let message = "cannot be greater than number of threads";
                return Err(usage(format!(
                    "Number of napi_ids (-N {ids}) {message} (-t {workers})"
                )));
            }
            self.ignored_options.push(format!("-N {text}"));
        }
        self.ignored_options.extend(flags.texts("rest").map(str::to_owned));
        Ok(())
    }
}

/// Parses the value of a flag that memcached does not have; `message` is the error text.
fn number<N: FromStr + PartialOrd>(
    flag: &str,
    text: &str,
    min: N,
    max: N,
    message: &str,
) -> Result<N, ConfigError> {
    let number = text.parse().ok().filter(|number| min <= *number && *number <= max);
    number.ok_or_else(|| failure(format!("{message} ({flag} {text})")))
}

#[cfg(test)]
mod tests;
