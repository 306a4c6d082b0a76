//! Flags for operators: the admin socket, backups to restore, the log for incremental backups, and
//! the scrubber.

use std::path::PathBuf;
use std::time::Duration;

use ringcache_engine::HashSeed;

use super::amounts::Unit;
use super::flags::Flags;
use super::{Config, ConfigError, failure, number};
use crate::limits::SCRUB_SECONDS_MAX;

/// The location of the admin socket (`--admin-socket`).
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum AdminSocket {
    /// A private path derived from the port.
    #[default]
    ByPort,
    /// The given path.
    At(PathBuf),
    /// No socket.
    Off,
}

/// The environment variables of a service manager such as systemd.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ServiceManager {
    /// `RUNTIME_DIRECTORY`: a directory for this service alone.
    pub directory: Option<PathBuf>,
    /// `STATE_DIRECTORY`: like `directory`, but it outlasts a stop.
    pub state_directory: Option<PathBuf>,
    /// `NOTIFY_SOCKET`: the socket for the readiness notification. A path, or `@` and an abstract
    /// name.
    pub notify_socket: Option<String>,
}

impl Config {
    /// Whether the log keeps deletes, touches and flushes, for incremental backups or replication.
    pub fn logs_changes(&self) -> bool {
        self.memory.log_changes || self.replication.is_enabled()
    }

    /// The address of the service manager, if it is to keep the sockets of clients during a
    /// restart. Clients of other nodes should rather turn to another server.
    pub fn socket_store(&self) -> Option<&str> {
        self.process.service.notify_socket.as_deref().filter(|_| self.proxy.is_some())
    }

    /// Whether the next process continues the connections of clients. It would know neither the
    /// keys of TLS nor who has logged in.
    pub fn keeps_connections(&self) -> bool {
        let has_logins = self.auth_file.is_some() || self.sasl_file.is_some();
        self.socket_store().is_some() && !self.tls.enabled && !has_logins
    }

    pub(super) fn read_operator(
        &mut self,
        flags: &Flags,
        env: &dyn Fn(&str) -> Option<String>,
    ) -> Result<(), ConfigError> {
        self.admin_socket = match flags.path("admin-socket") {
            None => AdminSocket::ByPort,
            Some(path) if path.as_os_str() == "off" => AdminSocket::Off,
            Some(path) => AdminSocket::At(path),
        };
        // systemd may pass several paths, separated by colons.
        let first = |name| {
            let paths = env(name).filter(|paths| !paths.is_empty())?;
            paths.split(':').next().map(PathBuf::from)
        };
        self.process.service.directory = first("RUNTIME_DIRECTORY");
        self.process.service.state_directory = first("STATE_DIRECTORY");
        self.process.service.notify_socket = env("NOTIFY_SOCKET");
        self.memory.log_changes = flags.given("log-changes");
        self.restore.paths = flags.paths("restore");
        self.restore.salvage = flags.given("salvage");
        if let Some(text) = flags.text("scrub-seconds") {
            let message = format!("--scrub-seconds takes 0 to {SCRUB_SECONDS_MAX}");
            self.memory.scrub_seconds =
                number("--scrub-seconds", text, 0, SCRUB_SECONDS_MAX, &message)?;
        }
        if let Some(text) = flags.text("downtime-max") {
            let message = "--downtime-max takes a time, or 0 for no limit";
            self.memory.downtime_max =
                match Unit::Seconds.read("--downtime-max", text, 0, message)? {
                    0 => Duration::MAX,
                    seconds => Duration::from_secs(seconds.into()),
                };
            self.memory.crash_downtime_max = self.memory.downtime_max;
        }
        if let Some(text) = flags.text("hash-seed") {
            let seed = u128::from_str_radix(text, 16);
            let seed =
                seed.map_err(|_| failure("--hash-seed takes up to 32 hexadecimal digits"))?;
            self.replication.hash_seed = Some(HashSeed(seed));
        }
        Ok(())
    }
}
