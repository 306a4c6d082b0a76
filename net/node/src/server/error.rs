//! The errors that prevent a start or stop a node, and their exit codes.

use std::io;
use std::net::SocketAddr;

use ringcache_engine::OpenError;
use ringcache_uring::driver::UnsupportedMachine;

use super::flash_files::FlashFileError;
use super::memory_file::MemoryFileError;
use crate::auth::UserFileError;
use crate::backup::BackupError;
use crate::certificates::TlsError;
use crate::cluster::ClusterError;
use crate::peer::credentials::CredentialsError;
use crate::threads;

/// Why a node did not start or had to stop.
#[derive(Debug, thiserror::Error)]
pub enum ServeError {
    /// The machine lacks a required feature or resource.
    #[error(transparent)]
    Refused(#[from] UnsupportedMachine),
    /// A listening socket could not be opened.
    #[error("failed to listen on {what}: {source}{}", advice_for(source))]
    Listen {
        /// The port or path.
        what: String,
        /// The error of the system call.
        source: io::Error,
    },
    /// The replication port would send all records without authentication.
    #[error(
        "--replication-port would send every record to anyone who can connect to {address}: add \
         --replication-secret FILE or --replication-tls-cert, -key and -ca, or listen on this \
         machine only (-l 127.0.0.1)"
    )]
    Unprotected {
        /// The address that other machines could reach.
        address: SocketAddr,
    },
    /// The limit of open files does not allow a single client.
    #[error(
        "the limit of open files is {allowed}, but at least {needed} are needed: raise it \
         (ulimit -n, LimitNOFILE=, --ulimit nofile=), or lower -t"
    )]
    OpenFiles {
        /// The highest limit that the process may set.
        allowed: u64,
        /// Descriptors needed for the process itself and one client.
        needed: u64,
    },
    /// The user of `-u` does not exist.
    #[error("cannot find the user {0} to switch to")]
    NoSuchUser(String),
    /// The user file of `-S` or `-Y` is invalid.
    #[error(transparent)]
    Users(#[from] UserFileError),
    /// The certificates of `-Z` are invalid.
    #[error(transparent)]
    Tls(#[from] TlsError),
    /// The secret or the certificates for replication are invalid.
    #[error(transparent)]
    Credentials(#[from] CredentialsError),
    /// The engine could not allocate its memory.
    #[error(transparent)]
    Engine(#[from] OpenError),
    /// The memory file of `-e` cannot be used.
    #[error("-e {path}: {source}")]
    MemoryFile {
        /// The path as given on the command line.
        path: String,
        /// The problem with the file.
        source: MemoryFileError,
    },
    /// A file of `-o ext_path` cannot be used.
    #[error("-o ext_path={path}: {source}")]
    FlashFile {
        /// The path of the file.
        path: String,
        /// The problem with the file.
        source: FlashFileError,
    },
    /// A node was asked to keep its records, and has failed.
    #[error("-e: the records were not saved, so the next start may lack them: {0}")]
    Save(String),
    /// A primary has stopped without saving its records or handing them over.
    #[error("no replica has taken over: writes that were not replicated are lost")]
    HandOver,
    /// The backups of `--restore` cannot be used.
    #[error("--restore: {0}")]
    Restore(#[from] BackupError),
    /// The node cannot take part in its cluster.
    #[error(transparent)]
    Cluster(#[from] ClusterError),
    /// `--pin-workers` needs more cores than the process may use.
    #[error(
        "--pin-workers: this process may use {cores} cores, too few for {workers} workers: lower -t"
    )]
    TooFewCores {
        /// Cores that the process may use.
        cores: usize,
        /// Workers requested with `-t`.
        workers: usize,
    },
    /// A worker's executor could not be started.
    #[error("cannot start a worker: {0}")]
    Executor(String),
    /// Any other system call failed.
    #[error("{what}: {source}")]
    System {
        /// The operation that failed.
        what: &'static str,
        /// The error of the system call.
        source: io::Error,
    },
}

/// `EX_NOUSER` of sysexits.h.
const EXIT_NO_USER: i32 = 67;
/// `EX_CONFIG` of sysexits.h, after which the systemd unit does not restart the node.
const EXIT_CONFIG: i32 = 78;

impl ServeError {
    /// The exit code in a unit of systemd. A node that waited for a taken port would take it from
    /// its server during that one's next restart.
    pub fn exit_code_of_service(&self) -> i32 {
        match self {
            ServeError::Listen { source, .. } if source.kind() == io::ErrorKind::AddrInUse => {
                EXIT_CONFIG
            }
            _ => self.exit_code(),
        }
    }

    /// Returns the exit code of the process, the same as memcached's for this error.
    pub fn exit_code(&self) -> i32 {
        match self {
            ServeError::NoSuchUser(_) => EXIT_NO_USER,
            ServeError::Engine(OpenError::TooSmall { .. }) | ServeError::Users(_) => {
                crate::config::EXIT_FAILURE
            }
            ServeError::Credentials(CredentialsError::Secret { .. }) => crate::config::EXIT_SYSTEM,
            ServeError::Tls(_) | ServeError::Credentials(_) | ServeError::Unprotected { .. } => {
                crate::config::EXIT_USAGE
            }
            _ => crate::config::EXIT_SYSTEM,
        }
    }
}

/// Starts a thread that the server requires: a failure is a [`ServeError`].
pub(super) fn start_thread(
    name: &str,
    run: impl FnOnce() + Send + 'static,
) -> Result<(), ServeError> {
    let started = threads::spawn(name, run);
    started.map(drop).map_err(|source| ServeError::System { what: "cannot start a thread", source })
}

fn advice_for(error: &io::Error) -> &'static str {
    match error.kind() {
        io::ErrorKind::AddrInUse => ". Stop the server that has it, or choose another port",
        _ => "",
    }
}
