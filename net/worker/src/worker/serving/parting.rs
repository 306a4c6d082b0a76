//! Ends the connections of a node that stops, so that their clients lose no invalidation.
//!
//! Most clients notice that a connection was closed only when their next command fails, and they
//! do not repeat it. So the node closes only its own direction, and still reads that command. It is
//! treated as abandoned, and so evicts its key.

use std::time::Duration;

use ringcache_uring::connection::ConnectionId;

use super::connections::{Connection, Connections, InputTrust, Phase};
use crate::limits::{PARTING_IDLE_SECONDS, PARTING_TIME};

/// The connections that are still served, because a reply is on its way.
pub(super) struct Parting {
    busy: Vec<ConnectionId>,
    pub until: Duration,
}

impl Parting {
    /// Whether a client is likely to send another command soon.
    pub fn awaits(connection: &Connection, seconds: u32) -> bool {
        connection.client.idle_seconds(seconds) <= PARTING_IDLE_SECONDS
    }

    pub fn begin(connections: &Connections, at: Duration) -> Self {
        let busy = connections.connection_ids(|connection| connection.phase == Phase::Open);
        Self { busy, until: at + PARTING_TIME }
    }

    /// Stops sending to the clients that have all their replies.
    pub fn advance(&mut self, connections: &mut Connections) {
        self.busy.retain(|connection_id| {
            let Some(connection) = connections.find(*connection_id) else { return false };
            if !connection.awaits_request() {
                return true;
            }
            connection.trust = InputTrust::Abandoned;
            connection.replies.stop_sending(connection.tls.as_deref_mut());
            false
        });
    }
}
