//! The users who may send commands, from the files of `-S` (SASL) or `-Y` (text). They are read at
//! the start, when the file changes, and at SIGHUP.
//!
//! Passwords are checked once per connection, not per request, so a lock is fast enough.
//! `auth/users.rs` parses the files and compares passwords.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, RwLock};

use ringcache_engine::{OncePerSecond, Seconds};
use ringcache_uring::watched_files::WatchedFiles;

use crate::files::{self, ReloadCause};
use crate::limits::{USER_DOUBTS_SHOWN_MAX, USER_FILE_BYTES_MAX};

pub mod users;

use users::{BadLine, UserFileFormat, Users};

/// The reason why a file of users cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum UserFileError {
    /// The file cannot be read.
    #[error("cannot read the user file {path}: {source}")]
    Unreadable {
        /// The file of `-Y` or MEMCACHED_SASL_PWDB.
        path: PathBuf,
        /// The kernel's reason.
        source: io::Error,
    },
    /// The file has become empty, as it does on a full volume.
    #[error("{0} is empty: to remove all users, send SIGHUP")]
    Emptied(PathBuf),
    /// The file has an invalid line.
    #[error("{path}, {reason}")]
    Malformed {
        /// The file of `-Y` or MEMCACHED_SASL_PWDB.
        path: PathBuf,
        /// The line and its error.
        reason: BadLine,
    },
}

/// The users of a node. There are none before [`Auth::load`]. Also limits the log lines about
/// failed logins.
pub struct Auth {
    file: Option<(PathBuf, UserFileFormat)>,
    /// The same file.
    pub watched: Arc<WatchedFiles>,
    users: RwLock<Users>,
    failed_logins: OncePerSecond,
}

impl Auth {
    /// Creates an empty set of users for the file of `-Y`, or else for that of `-S`, without
    /// reading it.
    pub fn new(text_file: Option<&Path>, sasl_file: Option<&Path>) -> Self {
        let file = match (text_file, sasl_file) {
            (Some(path), _) => Some((absolute(path), UserFileFormat::Pairs)),
            (None, Some(path)) => Some((absolute(path), UserFileFormat::Fields)),
            (None, None) => None,
        };
        let watched = Arc::new(WatchedFiles::new(file.iter().map(|(path, _)| path.clone())));
        Self { file, watched, users: RwLock::default(), failed_logins: OncePerSecond::default() }
    }

    /// Whether clients have to log in.
    pub fn has_file(&self) -> bool {
        self.file.is_some()
    }

    /// Reads the file, if there is one, and returns the number of users. After an error the
    /// previous users remain valid.
    pub fn load(&self, cause: ReloadCause) -> Result<usize, UserFileError> {
        let Some((path, format)) = &self.file else { return Ok(0) };
        self.watched.note_load();
        let text = files::read(path, USER_FILE_BYTES_MAX);
        let text =
            text.map_err(|source| UserFileError::Unreadable { path: path.clone(), source })?;
        if text.is_empty() && cause == ReloadCause::Changed {
            return Err(UserFileError::Emptied(path.clone()));
        }
        let users = Users::parse(&text, *format)
            .map_err(|reason| UserFileError::Malformed { path: path.clone(), reason })?
            .on_host(&crate::machine::host_name());
        let count = users.count();
        for doubt in users.doubts().iter().take(USER_DOUBTS_SHOWN_MAX) {
            tracing::warn!("{}, {doubt}", path.display());
        }
        if count == 0 {
            tracing::warn!("{} has no user:password line: nobody can log in", path.display());
        }
        self.replace(users);
        Ok(count)
    }

    /// Like [`Auth::load`], but returns messages for the log.
    pub fn reload(&self, cause: ReloadCause) -> Result<String, String> {
        match self.load(cause) {
            Ok(count) => Ok(format!("{count} users read")),
            Err(error) => Err(format!("{error}; the previous users remain valid")),
        }
    }

    /// Replaces the users for new connections.
    pub fn replace(&self, users: Users) {
        *self.users.write().expect("no thread panics while it holds the lock") = users;
    }

    /// Whether the user exists and has this password. Always compares with every user, so the time
    /// does not reveal which names exist.
    pub fn authenticates(&self, user: &[u8], password: &[u8]) -> bool {
        self.users.read().expect("no thread panics while it holds the lock").admits(user, password)
    }

    /// Logs a failed login, at most once per second.
    pub fn log_failed_login(&self, now: Seconds, connection: u32, reason: &str) {
        if let Some(unlogged) = self.failed_logins.admit(now) {
            tracing::warn!(connection, unlogged, "authentication failed: {reason}");
        }
    }
}

/// Makes a path absolute, because a daemon changes its directory before the file is read again.
fn absolute(path: &Path) -> PathBuf {
    std::path::absolute(path).unwrap_or_else(|_| path.to_path_buf())
}
