//! The secrets of a running process, which follow their file.

use std::io;
use std::path::Path;

use ringcache_replication::secrets::{FILE_BYTES_MAX, Secrets};

use super::{CredentialsError, FollowedFile};
use crate::files;
use crate::log::EVENTS;

/// The file of `--replication-secret`. New connections use the secrets that were read last.
pub type SecretFile = FollowedFile<Secrets>;

impl SecretFile {
    /// Errors: the file cannot be read, or is not valid.
    pub fn read(given: &Path) -> Result<Self, CredentialsError> {
        Self::open(given, |path| {
            Secrets::parse(&files::read(path, FILE_BYTES_MAX)?).map_err(io::Error::other)
        })
    }

    /// Reads the file again. Returns a message for the log.
    pub fn reload(&self, is_proxy: bool) -> Result<String, String> {
        let former = self.current();
        self.read_again(|path| {
            let mut secrets = former.clone();
            let refuse =
                |why| format!("{}: {why}; the previous secret stays in use", path.display());
            let file = files::read(path, FILE_BYTES_MAX).map_err(|error| error.to_string());
            file.and_then(|file| secrets.replace(&file)).map_err(refuse)?;
            match secrets.is_for_proxies() && !is_proxy {
                true => Err(refuse(FOR_PROXIES.to_owned())),
                false => Ok(secrets),
            }
        })?;
        let secrets = self.current();
        if !former.fingerprints().iter().any(|it| secrets.fingerprints().contains(it)) {
            tracing::warn!("the file has none of the former secrets: nodes with those are refused");
        }
        if former.is_for_proxies() && !secrets.is_for_proxies() {
            tracing::warn!("this proxy now has {FOR_NODES}");
        }
        if secrets != former {
            let names = secrets.fingerprints().join(" and ");
            tracing::info!(target: EVENTS, event = "secrets", "The secrets are now {names}.");
        }
        Ok("secret read".to_owned())
    }
}

/// Ends the warning of a proxy whose file holds more rights than a proxy needs.
pub const FOR_NODES: &str = "the secret of the nodes, which can administer the cluster: replace \
                             its file with one from `ringctl secret proxy`";
/// Why a node or an operator cannot use a file.
pub const FOR_PROXIES: &str = "this is a file for proxies, which can neither join nor administer";
