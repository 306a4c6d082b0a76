//! Binds Unix sockets, and removes their files without touching those of other processes.

use std::fs::{self, Metadata};
use std::io;
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::os::unix::net::{SocketAddr, UnixDatagram, UnixListener};
use std::path::{Path, PathBuf};

use ringcache_uring::sys;

use crate::{files, retry};

/// The file of a listening socket. Dropping it removes the file, unless another process has
/// replaced it.
#[derive(Debug)]
pub struct SocketFile {
    path: PathBuf,
    identity: Identity,
}

impl SocketFile {
    /// The absolute path.
    pub fn path(&self) -> &Path {
        &self.path
    }
}

impl Drop for SocketFile {
    fn drop(&mut self) {
        let is_own =
            fs::symlink_metadata(&self.path).is_ok_and(|file| identity(&file) == self.identity);
        if is_own && let Err(error) = fs::remove_file(&self.path) {
            tracing::warn!(path = %self.path.display(), %error, "cannot remove the socket file");
        }
    }
}

/// Listens at `path` with the file mode `mode`. Replaces a socket file that no process uses any
/// more.
///
/// Errors: another process uses the socket and does not release it within a second; the path exists
/// and is not a socket; its directory is missing or not writable; the path is too long.
pub fn listen(path: &Path, mode: u32) -> io::Result<(UnixListener, SocketFile)> {
    // A daemon changes its directory before it removes the file.
    let path = std::path::absolute(path)?;
    retry::until_released(
        || remove_unused(&path),
        |error| error.kind() == io::ErrorKind::AddrInUse,
    )?;
    let mask = sys::set_umask(!mode & 0o777);
    let bound = UnixListener::bind(&path);
    sys::set_umask(mask);
    let listener = bound?;
    let identity = identity(&fs::symlink_metadata(&path)?);
    Ok((listener, SocketFile { path, identity }))
}

fn remove_unused(path: &Path) -> io::Result<()> {
    check_unused(path).and_then(|()| files::remove(path).map(drop))
}

/// Errors: the path is too long, or something else than an abandoned socket is there.
pub fn check_unused(path: &Path) -> io::Result<()> {
    SocketAddr::from_pathname(std::path::absolute(path)?)?;
    let metadata = match fs::symlink_metadata(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        metadata => metadata?,
    };
    if !metadata.file_type().is_socket() {
        let reason = "a file that is not a socket exists there: remove it or choose another path";
        return Err(io::Error::new(io::ErrorKind::AlreadyExists, reason));
    }
    // Its owner may remove the file at any time.
    let is_gone = |error: &io::Error| error.kind() == io::ErrorKind::NotFound;
    if is_used(path).or_else(|error| if is_gone(&error) { Ok(false) } else { Err(error) })? {
        return Err(io::Error::new(io::ErrorKind::AddrInUse, "another process listens there"));
    }
    Ok(())
}

/// Whether a process has the socket at `path` open. A datagram socket cannot connect to a listening
/// stream socket, so the check neither blocks nor disturbs the other process.
fn is_used(path: &Path) -> io::Result<bool> {
    match UnixDatagram::unbound()?.connect(path) {
        Err(error) if error.kind() == io::ErrorKind::ConnectionRefused => Ok(false),
        Err(error) if error.raw_os_error() != Some(libc::EPROTOTYPE) => Err(error),
        _ => Ok(true),
    }
}

/// Device, inode and modification time: file systems reuse the inode numbers of removed files.
type Identity = (u64, u64, i64, i64);

fn identity(file: &Metadata) -> Identity {
    (file.dev(), file.ino(), file.mtime(), file.mtime_nsec())
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::io::ErrorKind;
    use std::os::unix::fs::{PermissionsExt, symlink};
    use std::os::unix::net::UnixStream;

    use super::listen;

    #[test]
    fn only_unused_sockets_are_replaced() {
        let directory =
            std::env::temp_dir().join(format!("ringcache-socket-{}", std::process::id()));
        fs::create_dir_all(&directory).expect("the temporary directory is writable");
        let path = directory.join("socket");
        let (listener, file) = listen(&path, 0o640).expect("nothing is there");
        assert_eq!(fs::metadata(&path).expect("it was bound").permissions().mode() & 0o777, 0o640);
        assert_eq!(
            listen(&path, 0o600).expect_err("a process listens").kind(),
            ErrorKind::AddrInUse
        );
        UnixStream::connect(&path).expect("the first listener is still there");
        drop(listener);
        let (_listener, _file) = listen(&path, 0o600).expect("nobody listens any more");
        // The first process ends after the second has replaced its file.
        drop(file);
        UnixStream::connect(&path).expect("the file of the second listener stays");

        let other = directory.join("file");
        fs::write(&other, "data").expect("the directory is writable");
        symlink(&other, directory.join("link")).expect("the directory is writable");
        for name in ["file", "link"] {
            let error = listen(&directory.join(name), 0o600).expect_err("it is not a socket");
            assert_eq!(error.kind(), ErrorKind::AlreadyExists, "{name}");
        }
        assert_eq!(fs::read(&other).expect("it is left alone"), b"data");
        fs::remove_dir_all(&directory).expect("it was created above");
    }
}
