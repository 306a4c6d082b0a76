//! Starts ringcached or memcached with equal settings, for the commands `fill` and `hits`.

use std::path::{Path, PathBuf};

use clap::Args;
use ringcache_test_support::server::Server;

use crate::child::start_server;
use crate::error::BenchError;

/// Options for the servers.
#[derive(Args, Debug)]
pub struct ServersArgs {
    /// The ringcached to measure; by default, the one next to this program
    #[arg(long)]
    ringcached: Option<PathBuf>,
    /// The memcached to measure against
    #[arg(long, default_value = "memcached")]
    memcached: PathBuf,
    /// CPU of the servers
    #[arg(long, default_value_t = 0)]
    server_cpu: usize,
}

/// A kind of server.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ServerKind {
    /// The server under test.
    Ringcached,
    /// The server to compare with.
    Memcached,
}

impl ServerKind {
    /// All kinds, in the order of a report.
    pub const BOTH: [ServerKind; 2] = [ServerKind::Ringcached, ServerKind::Memcached];

    /// Name in reports.
    pub fn name(self) -> &'static str {
        match self {
            ServerKind::Ringcached => "ringcached",
            ServerKind::Memcached => "memcached",
        }
    }
}

impl ServersArgs {
    /// Starts a server with `-t threads -m megabytes`. Dropping it stops the process. Call this
    /// only from the main thread.
    pub fn start(
        &self,
        kind: ServerKind,
        threads: u16,
        megabytes: u64,
    ) -> Result<Server, BenchError> {
        let flags: &[&str] = match kind {
            ServerKind::Ringcached => &[],
            ServerKind::Memcached => &["-U", "0", "-u", "root"],
        };
        self.start_with(kind, threads, megabytes, flags)
    }

    /// Like [`ServersArgs::start`], for a ringcached that takes commands at `socket`.
    pub fn start_with_admin(
        &self,
        threads: u16,
        megabytes: u64,
        socket: &Path,
    ) -> Result<Server, BenchError> {
        let flags = ["--admin-socket", &socket.to_string_lossy()];
        self.start_with(ServerKind::Ringcached, threads, megabytes, &flags)
    }

    fn start_with(
        &self,
        kind: ServerKind,
        threads: u16,
        megabytes: u64,
        flags: &[&str],
    ) -> Result<Server, BenchError> {
        let own =
            std::env::current_exe().map_err(BenchError::os_error("cannot find this program"))?;
        let path = match kind {
            ServerKind::Ringcached => {
                self.ringcached.clone().unwrap_or_else(|| own.with_file_name("ringcached"))
            }
            ServerKind::Memcached => self.memcached.clone(),
        };
        let (threads, memory) = (threads.to_string(), megabytes.to_string());
        let mut arguments = vec!["-l", "127.0.0.1", "-p", "{port}", "-t", &threads, "-m", &memory];
        arguments.extend(flags);
        start_server(&path, &arguments, &[self.server_cpu])
    }
}
