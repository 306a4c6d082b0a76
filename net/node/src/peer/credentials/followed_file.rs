//! A file with a secret or a password, which a running process reads again when it changes.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, PoisonError, RwLock};

use ringcache_uring::watched_files::WatchedFiles;

use super::CredentialsError;

/// The file, and what was last read from it.
pub struct FollowedFile<T> {
    path: PathBuf,
    /// The same file.
    pub watched: Arc<WatchedFiles>,
    current: RwLock<T>,
}

impl<T: Clone> FollowedFile<T> {
    /// Errors: those of `read`.
    pub fn open(
        given: &Path,
        read: impl FnOnce(&Path) -> io::Result<T>,
    ) -> Result<Self, CredentialsError> {
        // A daemon changes its working directory before the file is read again.
        let path = std::path::absolute(given).unwrap_or_else(|_| given.to_owned());
        let watched = Arc::new(WatchedFiles::new([path.clone()]));
        watched.note_load();
        let current = read(&path)
            .map_err(|source| CredentialsError::Secret { path: given.to_owned(), source })?;
        Ok(Self { path, watched, current: RwLock::new(current) })
    }

    /// The contents in use.
    pub fn current(&self) -> T {
        self.current.read().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Replaces the contents with the result of `read`, unless that fails.
    pub fn read_again<E>(&self, read: impl FnOnce(&Path) -> Result<T, E>) -> Result<(), E> {
        self.watched.note_load();
        let new = read(&self.path)?;
        *self.current.write().unwrap_or_else(PoisonError::into_inner) = new;
        Ok(())
    }
}
