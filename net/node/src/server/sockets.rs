//! The sockets for clients: TCP and UDP on every address of `-l`, or the Unix socket of `-s`.

use std::io;
use std::net::SocketAddr;
use std::os::fd::{AsRawFd, OwnedFd};
use std::path::Path;

use ringcache_uring::sys::{self, SocketEnd};
use ringcache_worker::options::Encryption;
use ringcache_worker::options::ListenerSettings;
use ringcache_worker::worker::Listener;

use super::ServeError;
use super::addresses::AddressGroup;
use super::restart::trace::AddressState;
use super::supervisor::InheritedSockets;
use crate::config::{Config, HttpOptions, SocketOptions};
use crate::socket_file::{self, SocketFile};

/// All sockets for clients.
pub(super) struct Sockets {
    pub listeners: Vec<Listener>,
    /// The UDP sockets of each worker.
    pub datagrams: Vec<Vec<OwnedFd>>,
    /// The socket file of `-s`.
    pub file: Option<SocketFile>,
    /// The listeners of `--http`.
    pub http: Vec<OwnedFd>,
}

impl Sockets {
    /// Opens the sockets and switches to the user of `-u`. Ports are opened first, since they may
    /// need root. A Unix socket is opened afterwards, since its file must belong to that user, who
    /// could otherwise neither connect to it nor remove it.
    ///
    /// Errors: an address does not belong to this machine or is in use; the socket file cannot be
    /// created; there is no such user.
    pub(super) fn open_as_user(
        options: &SocketOptions,
        http: Option<&HttpOptions>,
        workers: u16,
        has_tls: bool,
        user: Option<&str>,
        inherited: InheritedSockets,
    ) -> Result<Self, ServeError> {
        let http = super::http::listen(http, options.backlog)?;
        let Some(path) = &options.socket_path else {
            let sockets = Self {
                listeners: bind_tcp(options, inherited)?,
                datagrams: bind_udp(options, workers, has_tls)?,
                file: None,
                http,
            };
            drop_privileges(user)?;
            return Ok(sockets);
        };
        drop_privileges(user)?;
        let settings =
            ListenerSettings { encryption: Encryption::Off, ..ListenerSettings::default() };
        let (socket, file) = listen_unix(path, options)?;
        let listeners =
            vec![Listener { socket, settings, backlog: options.backlog, inherited: None }];
        Ok(Self {
            listeners,
            datagrams: bind_udp(options, workers, has_tls)?,
            file: Some(file),
            http,
        })
    }

    /// The files in which earlier processes have recorded their use of these addresses.
    pub(super) fn trace(&self, config: &Config) -> AddressState {
        let state = config.process.service.state_directory.as_deref();
        // Clients cannot know a port that the kernel has chosen.
        let is_known = config.sockets.port.is_some_and(|port| port != 0);
        let ports = if is_known { self.client_addresses() } else { Vec::new() };
        let socket = self.file.as_ref().map(SocketFile::path);
        AddressState::of(&ports, socket, state, config.forwards())
    }

    /// The addresses of the TCP ports for clients.
    pub(super) fn client_addresses(&self) -> Vec<SocketAddr> {
        let sockets = self.listeners.iter().map(|listener| listener.socket.as_raw_fd());
        sockets.filter_map(|socket| sys::socket_address(socket, SocketEnd::Local)).collect()
    }
}

/// Lets clients connect. Calling it again changes nothing.
pub(super) fn listen(listeners: &[Listener]) -> Result<(), ServeError> {
    let result = listeners.iter().try_for_each(|it| sys::listen(&it.socket, it.backlog));
    result.map_err(|source| ServeError::Listen { what: "the port for clients".to_owned(), source })
}

/// Binds the TCP sockets. On a machine without IPv6, the default and host names use IPv4 only.
fn bind_tcp(
    options: &SocketOptions,
    mut inherited: InheritedSockets,
) -> Result<Vec<Listener>, ServeError> {
    let Some(port) = options.port else { return Ok(Vec::new()) };
    let groups = AddressGroup::all(&options.listen, port)?;
    inherited.retain(|address| groups.iter().any(|group| group.contains(address)));
    let mut listeners = Vec::new();
    for group in groups {
        listeners.extend(group.open("TCP", |address| {
            let former = inherited.listener(address);
            let is_inherited = former.is_some();
            let socket = former.map_or_else(|| sys::bind_tcp(address), Ok)?;
            let connections = inherited.connections(address);
            Ok(Listener {
                socket,
                settings: group.settings,
                backlog: options.backlog,
                inherited: (is_inherited || !connections.is_empty()).then_some(connections),
            })
        })?);
    }
    Ok(listeners)
}

/// Opens the UDP sockets if `-U` is given. Each worker has its own on every address, so that
/// workers do not compete for datagrams. As with TCP, an address of `-l` can have its own port.
fn bind_udp(
    options: &SocketOptions,
    workers: u16,
    has_tls: bool,
) -> Result<Vec<Vec<OwnedFd>>, ServeError> {
    let mut by_worker: Vec<Vec<OwnedFd>> = (0..workers).map(|_| Vec::new()).collect();
    let Some(port) = options.udp_port else { return Ok(by_worker) };
    // UDP is never encrypted, so with -Z it is only available on addresses without encryption.
    let allows_udp =
        |group: &AddressGroup| !has_tls || group.settings.encryption == Encryption::Off;
    for group in AddressGroup::all(&options.listen, port)?.into_iter().filter(allows_udp) {
        for sockets in group.open("UDP", |address| bind_for_each(workers, address))? {
            by_worker.iter_mut().zip(sockets).for_each(|(worker, socket)| worker.push(socket));
        }
    }
    Ok(by_worker)
}

/// Binds one socket per worker to the same address. The kernel distributes the clients among them.
fn bind_for_each(workers: u16, address: &SocketAddr) -> io::Result<Vec<OwnedFd>> {
    let mut sockets = vec![sys::bind_udp(address, false)?];
    // If the port was 0, all sockets must use the one that the kernel chose for the first.
    let address = sys::socket_address(sockets[0].as_raw_fd(), SocketEnd::Local).unwrap_or(*address);
    for _ in 1..workers {
        sockets.push(sys::bind_udp(&address, true)?);
    }
    Ok(sockets)
}

/// Opens the Unix socket with the access mode of `-a`.
fn listen_unix(path: &Path, options: &SocketOptions) -> Result<(OwnedFd, SocketFile), ServeError> {
    let listening = || -> io::Result<_> {
        let (listener, file) = socket_file::listen(path, options.socket_mode)?;
        Ok((listener.into(), file))
    };
    listening().map_err(|source| {
        let what = format!("the Unix socket {}", path.display());
        ServeError::Listen { what, source }
    })
}

pub(super) fn drop_privileges(user: Option<&str>) -> Result<(), ServeError> {
    let Some(name) = user else {
        if sys::is_root() {
            tracing::warn!("running as root: set a user with -u");
        }
        return Ok(());
    };
    if !sys::is_root() {
        return Ok(());
    }
    let user = sys::find_user(name).ok_or_else(|| ServeError::NoSuchUser(name.to_owned()))?;
    sys::become_user(user).map_err(|source| ServeError::System {
        what: "failed to assume the identity of -u",
        source,
    })
}
