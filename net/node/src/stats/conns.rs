//! `stats conns`: all connections and listeners.

use ringcache_worker::clients::ClientLine;

use super::Lines;

/// Writes several lines for each connection and listener, prefixed with its file descriptor.
pub(super) fn write(connections: &[ClientLine], lines: &mut Lines<'_>) {
    for connection in connections {
        let socket = connection.socket;
        if connection.is_udp {
            lines.line(&format!("{socket}:UDP"), "UDP");
        }
        lines.line(&format!("{socket}:addr"), &connection.address);
        if let Some(address) = &connection.listen_address {
            lines.line(&format!("{socket}:listen_addr"), address);
        }
        lines.line(&format!("{socket}:state"), connection.state);
        if let Some(seconds) = connection.idle_seconds {
            lines.line(&format!("{socket}:secs_since_last_cmd"), seconds);
        }
        if let Some(worker) = connection.worker {
            lines.line(&format!("{socket}:ringcache_worker"), worker);
        }
    }
}
