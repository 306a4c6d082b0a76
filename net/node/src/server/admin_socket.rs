//! Opens the admin socket: the Unix socket that `ringctl` connects to (`--admin-socket`).

use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::net::UnixListener;
use std::path::{Path, PathBuf};

use ringcache_uring::sys::{self, SocketEnd};

use super::ServeError;
use super::sockets::Sockets;
use crate::admin::socket_path;
use crate::admin::{self, AdminContext};
use crate::config::AdminSocket;
use crate::socket_file::{self, SocketFile};

/// Mode of the socket file: anyone who can open it can control the node, so only the node's user
/// and root may.
const MODE: u32 = 0o600;

/// The admin socket, bound but not yet accepting connections. Dropping this removes its file.
pub(super) struct AdminListener {
    listener: UnixListener,
    file: SocketFile,
}

/// Binds the admin socket. Returns `None` with `--admin-socket off`, or if there is no port to
/// derive a path from. `unix_socket` is the path of `-s`, and `service_directory` the runtime
/// directory from systemd.
///
/// Errors: the path of the command line cannot be bound. For the default path, that is only a
/// warning.
pub(super) fn listen(
    socket: &AdminSocket,
    sockets: &Sockets,
    unix_socket: Option<&Path>,
    service_directory: Option<&Path>,
) -> Result<Option<AdminListener>, ServeError> {
    let (path, is_explicit) = match socket {
        AdminSocket::Off => return Ok(None),
        AdminSocket::At(path) => (Ok(path.clone()), true),
        AdminSocket::ByPort => match default_path(sockets, unix_socket, service_directory) {
            Some(path) => (path, false),
            None => return Ok(None),
        },
    };
    let shown =
        path.as_ref().map_or_else(|_| "by default".to_owned(), |path| path.display().to_string());
    match path.and_then(|path| socket_file::listen(&path, MODE)) {
        Ok((listener, file)) => Ok(Some(AdminListener { listener, file })),
        Err(source) if is_explicit => {
            Err(ServeError::Listen { what: format!("the operators' socket {shown}"), source })
        }
        Err(error) => {
            tracing::warn!(
                path = shown,
                %error,
                "cannot listen for ringctl: try another path with --admin-socket"
            );
            Ok(None)
        }
    }
}

/// Derives the path from the socket of `-s` or from the first port.
fn default_path(
    sockets: &Sockets,
    unix_socket: Option<&Path>,
    service_directory: Option<&Path>,
) -> Option<io::Result<PathBuf>> {
    if let Some(path) = unix_socket {
        return Some(Ok(socket_path::default_for_socket(path)));
    }
    let listener = sockets.listeners.first()?;
    let address = sys::socket_address(listener.socket.as_raw_fd(), SocketEnd::Local)?;
    Some(socket_path::default_for_port(address.port(), service_directory))
}

impl AdminListener {
    /// Starts accepting operators. Dropping the returned value removes the socket file.
    pub(super) fn start(self, context: AdminContext) -> Result<SocketFile, ServeError> {
        admin::start(self.listener, context)
            .map_err(|source| ServeError::System { what: "cannot start a thread", source })?;
        tracing::info!(socket = %self.file.path().display(), "listening for ringctl");
        Ok(self.file)
    }
}
