//! Limits the connections to the replication port.

use std::collections::HashMap;
use std::io;
use std::net::{IpAddr, Ipv6Addr, Shutdown, TcpStream};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use crate::limits::LINK_GREETINGS_MAX;

/// Limits how many connections to the replication port are open, so that clients keep their file
/// descriptors. At the limit it closes the oldest handshake of the network with the most
/// handshakes. A flood from one network therefore only displaces its own connections.
pub struct Admission {
    /// The number of file descriptors that all connections may use.
    descriptors_max: usize,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    open: usize,
    last_number: u64,
    /// Oldest first.
    handshakes: Vec<Handshake>,
}

/// A connection whose other end has not been authenticated.
struct Handshake {
    number: u64,
    network: IpAddr,
    /// A duplicate of the connection's descriptor. Shutting it down wakes the thread that waits for
    /// the connection.
    socket: TcpStream,
}

/// Counts a connection as open until it is dropped.
pub struct AdmittedNode {
    admission: Arc<Admission>,
    number: u64,
}

impl Admission {
    /// Allows connections to use `descriptors_max` file descriptors.
    pub fn new(descriptors_max: usize) -> Arc<Self> {
        Arc::new(Self { descriptors_max, state: Mutex::default() })
    }

    /// Admits a connection that was just accepted. This may close the oldest handshake. All
    /// `members` of a cluster may connect at once, for example after a failover.
    ///
    /// Errors: the limit is reached and there is no handshake to close, or the connection has
    /// already ended.
    pub fn admit(self: &Arc<Self>, socket: &TcpStream, members: usize) -> io::Result<AdmittedNode> {
        let network = network_of(socket.peer_addr()?.ip());
        self.admit_from(network, socket.try_clone()?, members.max(LINK_GREETINGS_MAX))
    }

    fn admit_from(
        self: &Arc<Self>,
        network: IpAddr,
        socket: TcpStream,
        handshakes_max: usize,
    ) -> io::Result<AdmittedNode> {
        let mut state = self.lock();
        // Each handshake uses two descriptors.
        let is_full = state.open + state.handshakes.len() + 2 > self.descriptors_max;
        if (is_full || state.handshakes.len() >= handshakes_max) && !state.close_oldest() {
            return Err(io::Error::other("too many nodes are connected"));
        }
        state.last_number += 1;
        state.open += 1;
        let number = state.last_number;
        state.handshakes.push(Handshake { number, network, socket });
        Ok(AdmittedNode { admission: Arc::clone(self), number })
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl State {
    /// Closes the oldest handshake of the busiest network. Returns false if there is none.
    fn close_oldest(&mut self) -> bool {
        let mut counts = HashMap::<IpAddr, usize>::new();
        self.handshakes.iter().for_each(|one| *counts.entry(one.network).or_default() += 1);
        // `max_by_key` returns the last maximum. The iterator is reversed, so that this is the
        // oldest handshake.
        let Some(busiest) =
            self.handshakes.iter().rev().map(|one| one.network).max_by_key(|one| counts[one])
        else {
            return false;
        };
        let oldest = self.handshakes.iter().position(|one| one.network == busiest);
        let oldest = self.handshakes.remove(oldest.expect("it has the most handshakes"));
        // This fails if the other end has already closed the connection.
        let _ = oldest.socket.shutdown(Shutdown::Both);
        true
    }

    fn finish(&mut self, number: u64) {
        self.handshakes.retain(|handshake| handshake.number != number);
    }
}

impl AdmittedNode {
    /// The other end has been authenticated, so a flood can no longer close this connection.
    pub fn finish_handshake(&self) {
        self.admission.lock().finish(self.number);
    }
}

impl Drop for AdmittedNode {
    fn drop(&mut self) {
        let mut state = self.admission.lock();
        state.finish(self.number);
        state.open -= 1;
    }
}

/// The part of an address that a single sender can't choose: for IPv6 usually the first 64 bits.
fn network_of(address: IpAddr) -> IpAddr {
    match address.to_canonical() {
        IpAddr::V6(address) => Ipv6Addr::from_bits(address.to_bits() >> 64 << 64).into(),
        address => address,
    }
}

#[cfg(test)]
mod tests {
    use std::io::{ErrorKind, Read};
    use std::net::{IpAddr, Ipv4Addr, TcpListener, TcpStream};
    use std::sync::Arc;

    use super::{Admission, AdmittedNode, network_of};
    use crate::limits::LINK_GREETINGS_MAX;

    /// A connection as if from 10.0.0.`host`.
    struct Connection {
        client: TcpStream,
        _server: TcpStream,
        admitted: AdmittedNode,
    }

    impl Connection {
        fn open(admission: &Arc<Admission>, host: u8) -> Option<Self> {
            let listener = TcpListener::bind("127.0.0.1:0").expect("loopback has free ports");
            let client =
                TcpStream::connect(listener.local_addr().expect("bound")).expect("it listens");
            client.set_nonblocking(true).expect("it is open");
            let (server, _) = listener.accept().expect("it was connected to");
            let (network, socket) =
                (Ipv4Addr::new(10, 0, 0, host).into(), server.try_clone().expect("descriptors"));
            Some(Self {
                client,
                admitted: admission.admit_from(network, socket, LINK_GREETINGS_MAX).ok()?,
                _server: server,
            })
        }

        fn is_open(&mut self) -> bool {
            self.client.read(&mut [0]).is_err_and(|error| error.kind() == ErrorKind::WouldBlock)
        }
    }

    /// Goal: a flood of connections closes neither the handshakes of other networks nor
    /// authenticated connections.
    #[test]
    fn the_oldest_handshake_of_the_busiest_network_is_closed() {
        let admission = Admission::new(usize::MAX);
        let open = |host| Connection::open(&admission, host).expect("there is room");
        let mut known = open(1);
        known.admitted.finish_handshake();
        let mut node = open(2);
        let mut flood: Vec<Connection> = (0..3 * LINK_GREETINGS_MAX).map(|_| open(1)).collect();
        assert!(known.is_open() && node.is_open());
        let still_open: Vec<bool> = flood.iter_mut().map(Connection::is_open).collect();
        let closed = still_open.iter().take_while(|is_open| !**is_open).count();
        assert_eq!(
            closed,
            2 * LINK_GREETINGS_MAX + 1,
            "the oldest ones, and no more than necessary"
        );
        assert!(still_open[closed..].iter().all(|is_open| *is_open));
    }

    #[test]
    fn connections_leave_descriptors_to_clients() {
        let admission = Admission::new(10);
        let open = || Connection::open(&admission, 1);
        let mut known: Vec<Connection> = (0..9).map_while(|_| open()).collect();
        known.iter().for_each(|connection| connection.admitted.finish_handshake());
        assert!(open().is_none(), "{} are open", known.len());
        known.truncate(5);
        assert!(open().is_some(), "closed connections do not count");
    }

    #[test]
    fn a_sender_has_many_addresses_of_ipv6() {
        let network = |text: &str| network_of(text.parse::<IpAddr>().expect("an address"));
        assert_eq!(network("2001:db8::1"), network("2001:db8::ffff:1"));
        assert_ne!(network("2001:db8::1"), network("2001:db8:0:1::1"));
        assert_eq!(network("::ffff:10.0.0.1"), network("10.0.0.1"));
        assert_ne!(network("10.0.0.2"), network("10.0.0.1"));
    }
}
