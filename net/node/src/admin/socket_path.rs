//! The default path of the admin socket; `--admin-socket` sets another one.
//!
//! ```text
//! $RUNTIME_DIRECTORY/PORT.sock     in a systemd service
//! /run/ringcached/PORT.sock        if this directory exists and belongs to the server's user
//! /run/memcached/PORT.sock         likewise; Debian's memcached package creates the directory
//! /tmp/ringcache-USERID/PORT.sock  otherwise
//! PATH.admin                       with -s PATH
//! ```
//!
//! `/tmp` comes last because many services have a private `/tmp`, where `ringctl` cannot find the
//! socket.

use std::fs::{self, DirBuilder, Metadata};
use std::io;
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::path::{Path, PathBuf};

use ringcache_uring::sys;

/// Directories that packages create for the server's user.
const SERVICE_DIRECTORIES: [&str; 2] = ["/run/ringcached", "/run/memcached"];

/// Returns the default socket path of a server on `port`. `service` is its runtime directory from
/// systemd. Creates the directory below `/tmp` if that one is used.
///
/// Errors: the directory belongs to another user, or other users can write to it.
pub fn default_for_port(port: u16, service: Option<&Path>) -> io::Result<PathBuf> {
    let name = file_name(port);
    if let Some(directory) = service {
        return Ok(directory.join(name));
    }
    let is_own =
        |directory: &&Path| fs::symlink_metadata(directory).is_ok_and(|found| is_private(&found));
    if let Some(directory) = SERVICE_DIRECTORIES.map(Path::new).into_iter().find(is_own) {
        return Ok(directory.join(name));
    }
    let directory = user_directory();
    match DirBuilder::new().mode(0o700).create(&directory) {
        Err(error) if error.kind() != io::ErrorKind::AlreadyExists => return Err(error),
        _ => {}
    }
    if !is_private(&fs::symlink_metadata(&directory)?) {
        let reason =
            format!("{} is not a directory that only this user can change", directory.display());
        return Err(io::Error::new(io::ErrorKind::PermissionDenied, reason));
    }
    Ok(directory.join(name))
}

/// Whether only this user and root can create files in the directory.
pub fn is_private(metadata: &Metadata) -> bool {
    metadata.is_dir() && metadata.uid() == sys::user_id() && metadata.mode() & 0o022 == 0
}

/// Returns the admin socket's path of a server that listens on the Unix socket `path`.
pub fn default_for_socket(path: &Path) -> PathBuf {
    let mut name = path.as_os_str().to_owned();
    name.push(".admin");
    name.into()
}

/// Returns the paths where `ringctl` looks for the server on `port`, in this order.
pub fn candidates(port: u16) -> Vec<PathBuf> {
    let services = SERVICE_DIRECTORIES.map(PathBuf::from);
    services
        .into_iter()
        .chain([user_directory()])
        .map(|directory| directory.join(file_name(port)))
        .collect()
}

/// Returns the socket paths of other users' servers. Only root can open them. In a container, even
/// root may be unable to see which process owns which socket.
pub fn candidates_of_others(port: u16) -> Vec<PathBuf> {
    let directories = fs::read_dir("/tmp").into_iter().flatten().flatten();
    let directories =
        directories.filter(|entry| entry.file_name().as_encoded_bytes().starts_with(b"ringcache-"));
    directories.map(|entry| entry.path().join(file_name(port))).collect()
}

fn user_directory() -> PathBuf {
    PathBuf::from(format!("/tmp/ringcache-{}", sys::user_id()))
}

fn file_name(port: u16) -> String {
    format!("{port}.sock")
}

#[cfg(test)]
mod tests {
    use std::path::{Path, PathBuf};

    use super::{candidates, default_for_port, default_for_socket};

    #[test]
    fn ringctl_searches_the_default_paths_of_a_server() {
        assert!(
            candidates(4711)
                .contains(&default_for_port(4711, None).expect("a directory of this user"))
        );
        let service = default_for_port(4711, Some(Path::new("/run/ringcached")))
            .expect("systemd has created it");
        assert!(candidates(4711).contains(&service));
        assert_eq!(default_for_socket(Path::new("/a/b")), PathBuf::from("/a/b.admin"));
    }
}
