//! Refuses flags that name the same file, before one of its uses destroys the other.

use std::io;
use std::path::{Path, PathBuf};

use super::ServeError;
use crate::config::{AdminSocket, Config};
use crate::files::{self, with_suffix};

/// The memory file, and its companions.
const MEMORY_SUFFIXES: [&str; 5] = ["", ".meta", ".meta.new", ".with", ".outdated"];

/// Errors: a file that the node creates is also named by another flag. `-P` is not among them,
/// because it replaces only a process id.
pub(super) fn check(config: &Config) -> Result<(), ServeError> {
    let memory = config.memory.file.iter();
    let memory =
        memory.flat_map(|it| MEMORY_SUFFIXES.map(|suffix| ("-e", with_suffix(it, suffix))));
    let flash = config.flash.files.iter().map(|(path, _)| ("-o ext_path", path.clone()));
    let admin = if let AdminSocket::At(path) = &config.admin_socket { Some(path) } else { None };
    let voting = config.cluster.as_ref().filter(|cluster| cluster.etcd.is_none());
    let others = [
        ("-s", config.sockets.socket_path.as_ref()),
        ("--admin-socket", admin),
        ("--node-file", config.replication.node_file.as_ref()),
        ("--cluster-dir", voting.map(|cluster| &cluster.directory)),
    ];
    let others = others.into_iter().filter_map(|(flag, path)| Some((flag, path?.clone())));
    let created = memory.chain(flash).chain(others).map(|(flag, path)| (flag, resolve(&path)));
    let created = Vec::from_iter(created);
    let secrets = config.secret_files().into_iter().map(|(flag, path)| (flag, resolve(path)));
    for (flag, path) in secrets.chain(created.clone()) {
        if let Some((other, _)) = created.iter().find(|it| it.0 != flag && it.1 == path) {
            let source = io::Error::other(format!("{flag} and {other} use {}", path.display()));
            return Err(ServeError::System { what: "two flags name one file", source });
        }
    }
    Ok(())
}

/// The path without links and `..` in its folder. The file need not exist.
fn resolve(path: &Path) -> PathBuf {
    let folder = files::folder_of(path).and_then(std::fs::canonicalize).ok();
    folder.zip(path.file_name()).map_or_else(|| path.to_owned(), |(folder, name)| folder.join(name))
}
