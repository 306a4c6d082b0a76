//! The password of `--http-password`, which follows its file.

use std::io;
use std::path::Path;

use ringcache_replication::credential_text::{plain_text, visible_password};
use ringcache_replication::secrets::SECRET_BYTES_MAX;

use crate::files;
use crate::peer::credentials::{CredentialsError, FollowedFile};

/// The file, and both forms of the password that was read last.
pub type PasswordFile = FollowedFile<Vec<Vec<u8>>>;

impl PasswordFile {
    pub(super) fn read(path: &Path) -> Result<Self, CredentialsError> {
        Self::open(path, read_passwords)
    }

    /// Reads the file again. Returns a message for the log.
    pub fn reload(&self) -> Result<String, String> {
        self.read_again(|path| {
            read_passwords(path).map_err(|source| {
                let error = CredentialsError::Secret { path: path.to_owned(), source };
                format!("{error}; the previous password stays in use")
            })
        })?;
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
