//! Messages to systemd (sd_notify(3)), and the sockets that it keeps for a proxy.
//!
//! The clients of a proxy have no other server, and do not repeat a delete that has failed. So
//! systemd holds the proxy's listeners all the time, and its connections from a planned stop until
//! the next start. Commands then wait in these sockets.

use std::io;
use std::net::{SocketAddr, TcpListener};
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{self as unix, UnixDatagram};

use ringcache_uring::sys::{self, SocketEnd};

use crate::config::Config;

/// The name of all sockets in systemd's file descriptor store.
const STORED_NAME: &str = "client";

/// Tells the service manager at `socket` about a change.
pub(super) fn notify(socket: &str, message: &str) -> io::Result<()> {
    send(socket, message, &[])
}

fn send(socket: &str, message: &str, descriptors: &[BorrowedFd<'_>]) -> io::Result<()> {
    let address = match socket.strip_prefix('@') {
        Some(name) => unix::SocketAddr::from_abstract_name(name)?,
        None => unix::SocketAddr::from_pathname(socket)?,
    };
    let connection = UnixDatagram::unbound()?;
    connection.connect_addr(&address)?;
    sys::send_with_descriptors(connection.as_fd(), message.as_bytes(), descriptors)
}

/// Lets systemd keep sockets for the next process, if this one is a proxy.
pub(super) fn store<'a>(config: &Config, sockets: impl Iterator<Item = &'a OwnedFd>) {
    let Some(supervisor) = config.socket_store() else { return };
    let message = format!("FDSTORE=1\nFDNAME={STORED_NAME}");
    let parcel = pack(&Vec::from_iter(sockets.map(AsFd::as_fd)));
    if let Err(error) = parcel.and_then(|parcel| send(supervisor, &message, &[parcel.as_fd()])) {
        tracing::warn!(%error, "systemd keeps no sockets: clients lose commands in a restart");
    }
}

/// Returns a socket whose unread messages hold `sockets`. systemd would compare each stored
/// descriptor with all others, which takes seconds for thousands.
fn pack(sockets: &[BorrowedFd<'_>]) -> io::Result<UnixDatagram> {
    let (sender, parcel) = UnixDatagram::pair()?;
    sender.set_nonblocking(true)?;
    for batch in sockets.chunks(sys::PASSED_DESCRIPTORS_MAX) {
        sys::send_with_descriptors(sender.as_fd(), b".", batch)?;
    }
    Ok(parcel)
}

fn unpack(parcel: &OwnedFd) -> impl Iterator<Item = OwnedFd> {
    std::iter::from_fn(|| sys::receive_descriptors(parcel.as_fd()).ok()).flatten()
}

/// The TCP sockets of the previous process, with their local addresses.
#[derive(Default)]
pub(super) struct InheritedSockets {
    listeners: Vec<(SocketAddr, OwnedFd)>,
    connections: Vec<(SocketAddr, OwnedFd)>,
}

impl InheritedSockets {
    /// Takes them from systemd. A process that is no proxy closes them.
    pub fn take(config: &Config, connections_max: u32) -> Self {
        let parcels = sys::take_inherited(STORED_NAME);
        let supervisor = config.process.service.notify_socket.as_ref();
        if let Some(supervisor) = supervisor.filter(|_| !parcels.is_empty()) {
            _ = notify(supervisor, &format!("FDSTOREREMOVE=1\nFDNAME={STORED_NAME}"));
        }
        let mut inherited = Self::default();
        for socket in parcels.iter().flat_map(unpack).filter(|_| config.socket_store().is_some()) {
            let Some(address) = sys::socket_address(socket.as_raw_fd(), SocketEnd::Local) else {
                continue;
            };
            if sys::is_listening(socket.as_fd()) {
                inherited.listeners.push((address, socket));
            } else {
                inherited.connections.push((address, socket));
            }
        }
        inherited.connections.truncate(connections_max as usize);
        inherited
    }

    /// Closes the listeners of other addresses, which could occupy a port.
    pub fn retain(&mut self, is_wanted: impl Fn(&SocketAddr) -> bool) {
        self.listeners.retain(|(address, _)| is_wanted(address));
    }

    /// Removes the listener of an address.
    pub fn listener(&mut self, address: &SocketAddr) -> Option<OwnedFd> {
        let at = self.listeners.iter().position(|(found, _)| found == address)?;
        let listener = TcpListener::from(self.listeners.swap_remove(at).1);
        // The previous process may have used epoll.
        listener.set_nonblocking(false).ok()?;
        Some(listener.into())
    }

    /// Removes the connections that a listener on this address would have accepted.
    pub fn connections(&mut self, address: &SocketAddr) -> Vec<OwnedFd> {
        let is_covered = |local: &SocketAddr| {
            let is_wildcard = address.ip().is_unspecified() && address.is_ipv4() == local.is_ipv4();
            local.port() == address.port() && (is_wildcard || local.ip() == address.ip())
        };
        let connections = self.connections.extract_if(.., |(local, _)| is_covered(local));
        connections.map(|(_, socket)| socket).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_parcel_holds_more_sockets_than_one_message() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let parcel = pack(&[listener.as_fd(); 300]).unwrap().into();
        drop(listener);
        assert_eq!(unpack(&parcel).filter(|socket| sys::is_listening(socket.as_fd())).count(), 300);
        assert_eq!(unpack(&parcel).count(), 0);
    }
}
