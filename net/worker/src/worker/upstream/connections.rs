//! A worker's connections to the servers of the upstream. If one fails, all are closed, because the
//! others would still send replies for the fetches that have ended.

use std::sync::Arc;

use ringcache_cluster::Address;
use ringcache_uring::connection::ConnectionId;
use ringcache_uring::driver::{Driver, Outgoing};

use crate::endpoint::Endpoint;
use crate::upstream::UpstreamConnections;
use crate::worker::peer_connection::PeerConnection;

struct ServerConnection {
    id: ConnectionId,
    connection: PeerConnection,
    /// Data that is sent next.
    output: Box<Outgoing>,
}

/// One connection to each server, numbered as in the list.
pub(super) struct ServerConnections {
    pub servers: Arc<[Address]>,
    connections: Vec<ServerConnection>,
    /// Set if the list has changed, so that the connections end without a failure.
    pub is_obsolete: bool,
}

impl ServerConnections {
    pub fn open(new: UpstreamConnections, generation: u32, driver: &mut Driver) -> Self {
        let connections = (0..).zip(new.connections).map(|(number, new)| {
            let id = Endpoint::Upstream(number).id(generation);
            let connection = PeerConnection::open(new.socket, None, id, driver);
            ServerConnection { id, connection, output: Box::default() }
        });
        Self { servers: new.servers, connections: connections.collect(), is_obsolete: false }
    }

    pub fn get(&mut self, number: usize) -> (ConnectionId, &mut PeerConnection) {
        let server = &mut self.connections[number];
        (server.id, &mut server.connection)
    }

    pub fn outputs(&mut self) -> impl Iterator<Item = &mut Vec<u8>> {
        self.connections.iter_mut().map(|server| &mut server.output.output.bytes)
    }

    pub fn is_closing(&self) -> bool {
        self.is_obsolete || self.connections.iter().any(|server| server.connection.is_closing())
    }

    /// Sends the output, and pauses receiving from the servers for which `is_full` holds.
    pub fn send(&mut self, is_full: impl Fn(usize) -> bool, driver: &mut Driver) {
        for (number, server) in self.connections.iter_mut().enumerate() {
            server.connection.apply_backpressure(server.id, is_full(number), driver);
            server.connection.send(server.id, &mut server.output, driver);
        }
    }

    /// Cancels the kernel requests of all connections. Returns true once they have completed.
    pub fn cancel_requests(&mut self, driver: &mut Driver) -> bool {
        let mut is_done = true;
        for server in &mut self.connections {
            server.connection.start_closing(String::new());
            is_done &= server.connection.cancel_requests(server.id, driver);
        }
        is_done
    }

    /// Closes the sockets. Returns the first server that has failed, with the reason.
    pub fn close(self, driver: &mut Driver) -> Option<(Address, String)> {
        let reasons: Vec<String> =
            self.connections.into_iter().map(|server| server.connection.close(driver)).collect();
        self.servers.iter().cloned().zip(reasons).find(|(_, reason)| !reason.is_empty())
    }
}
