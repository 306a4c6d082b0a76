//! The secrets of a running process, which follow their file.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, PoisonError, RwLock};

use ringcache_replication::secrets::{FILE_BYTES_MAX, Secrets};
use ringcache_uring::watched_files::WatchedFiles;

use super::CredentialsError;
use crate::files;
use crate::log::EVENTS;

/// The file of `--replication-secret`. New connections use the secrets that were read last.
pub struct SecretFile {
    path: PathBuf,
    /// The same file.
    pub watched: Arc<WatchedFiles>,
    current: RwLock<Secrets>,
}

impl SecretFile {
    /// Errors: the file cannot be read, or is not valid.
    pub fn read(given: &Path) -> Result<Self, CredentialsError> {
        // A daemon changes its working directory before the file is read again.
        let path = std::path::absolute(given).unwrap_or_else(|_| given.to_owned());
        let watched = Arc::new(WatchedFiles::new([path.clone()]));
        watched.note_load();
        let secrets = files::read(&path, FILE_BYTES_MAX)
            .and_then(|file| Secrets::parse(&file).map_err(io::Error::other));
        let secrets = secrets
            .map_err(|source| CredentialsError::Secret { path: given.to_owned(), source })?;
        Ok(Self { path, watched, current: RwLock::new(secrets) })
    }

    /// The secrets in use.
    pub fn current(&self) -> Secrets {
        self.current.read().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Reads the file again. Returns a message for the log.
    pub fn reload(&self, is_proxy: bool) -> Result<String, String> {
        self.watched.note_load();
        let mut secrets = self.current();
        let refuse =
            |why| format!("{}: {why}; the previous secret stays in use", self.path.display());
        let file = files::read(&self.path, FILE_BYTES_MAX).map_err(|error| error.to_string());
        file.and_then(|file| secrets.replace(&file)).map_err(refuse)?;
        if secrets.is_for_proxies() && !is_proxy {
            return Err(refuse(FOR_PROXIES.to_owned()));
        }
        if !self.current().fingerprints().iter().any(|it| secrets.fingerprints().contains(it)) {
            tracing::warn!("the file has none of the former secrets: nodes with those are refused");
        }
        if secrets != self.current() {
            let names = secrets.fingerprints().join(" and ");
            *self.current.write().unwrap_or_else(PoisonError::into_inner) = secrets;
            tracing::info!(target: EVENTS, event = "secrets", "The secrets are now {names}.");
        }
        Ok("secret read".to_owned())
    }
}

/// Why a node or an operator cannot use a file.
pub const FOR_PROXIES: &str = "this is a file for proxies, which can neither join nor administer";
