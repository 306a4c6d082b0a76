//! The parts of a worker that the code for clients and datagrams borrows.

use ringcache_protocol::context::SessionContext;
use ringcache_uring::connection::ConnectionId;
use ringcache_uring::driver::Driver;

use super::Local;
use super::forwarding::LocalCluster;

/// Everything that is needed to serve a client, other than its connection.
pub(super) struct Host<'w> {
    pub local: &'w mut Local,
    pub driver: &'w mut Driver,
    /// Routes, lease and proxy, with `--cluster`.
    pub cluster: Option<&'w mut LocalCluster>,
}

impl Host<'_> {
    /// The context for one call into a session.
    #[inline]
    pub fn context(&mut self, connection_id: ConnectionId) -> SessionContext<'_> {
        self.local.context(connection_id, self.cluster.as_deref_mut())
    }
}

/// Borrows the [`Host`] of a worker, and leaves its other fields usable.
macro_rules! host {
    ($worker:ident) => {
        &mut Host {
            local: &mut $worker.local,
            driver: &mut $worker.driver,
            cluster: $worker.forwarding.as_deref_mut().map(|forwarding| &mut forwarding.cluster),
        }
    };
}
pub(super) use host;
