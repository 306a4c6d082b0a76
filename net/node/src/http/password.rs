//! The password of `--http-password`, which follows its file.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};

use ringcache_replication::credential_text::{plain_text, visible_password};
use ringcache_replication::secrets::SECRET_BYTES_MAX;
use ringcache_uring::watched_files::WatchedFiles;

use crate::files;
use crate::peer::credentials::CredentialsError;

/// The file, and the password that was read last.
pub struct PasswordFile {
    path: PathBuf,
    /// The same file.
    pub watched: Arc<WatchedFiles>,
    current: Mutex<Vec<Vec<u8>>>,
}

impl PasswordFile {
    pub(super) fn read(path: &Path) -> Result<Self, CredentialsError> {
        let path = std::path::absolute(path).unwrap_or_else(|_| path.to_owned());
        let file = Self {
            watched: Arc::new(WatchedFiles::new([path.clone()])),
            path,
            current: Mutex::default(),
        };
        file.load().map(|()| file)
    }

    pub(super) fn current(&self) -> Vec<Vec<u8>> {
        self.current.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    fn load(&self) -> Result<(), CredentialsError> {
        self.watched.note_load();
        let read = read_passwords(&self.path)
            .map_err(|source| CredentialsError::Secret { path: self.path.clone(), source })?;
        *self.current.lock().unwrap_or_else(PoisonError::into_inner) = read;
        Ok(())
    }

    /// Reads the file again. Returns a message for the log.
    pub fn reload(&self) -> Result<String, String> {
        self.load().map_err(|error| format!("{error}; the previous password stays in use"))?;
        Ok("--http-password read".to_owned())
    }
}

/// Reads the file of `--http-password`. Returns both forms of the password.
fn read_passwords(path: &Path) -> io::Result<Vec<Vec<u8>>> {
    let file = files::read(path, SECRET_BYTES_MAX as u64)?;
    if plain_text(&file).trim_ascii().is_empty() {
        return Err(io::Error::new(io::ErrorKind::InvalidData, "there is no password in it"));
    }
    let visible = visible_password(&file);
    if visible.is_none() {
        tracing::warn!(
            "--http-password: {} is not one line of text and comments, so all of its bytes are \
             the password",
            path.display()
        );
    }
    Ok(visible.into_iter().chain([file.trim_ascii().to_vec()]).collect())
}
