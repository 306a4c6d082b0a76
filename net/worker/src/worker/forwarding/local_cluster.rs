//! A worker's copy of the routes and the lease, which it renews once per turn.

use std::sync::Arc;
use std::time::Duration;

use ringcache_cluster::Address;
use ringcache_engine::SlotSet;
use ringcache_protocol::forward::ClusterContext;

use crate::forwarding::proxy::Proxy;
use crate::routes::Routes;
use crate::routing::Routing;
use crate::upstream::client::ClusterSlots;

/// A worker's view of the cluster, which its sessions borrow: routes, lease and proxy.
pub struct LocalCluster {
    pub(super) routing: Arc<Routing>,
    /// The version of `routes`.
    version: u64,
    pub(super) routes: Arc<Routes>,
    pub(super) proxy: Proxy,
    /// Whether this node may serve its slots in this turn. In `stop` mode, that depends on a lease.
    pub(super) has_lease: bool,
    no_slots: SlotSet,
}

impl LocalCluster {
    /// Creates the state of a worker before its first turn.
    pub fn new(routing: Arc<Routing>) -> Self {
        let routes = Arc::<Routes>::default();
        let proxy = Proxy::new(Arc::clone(&routes));
        Self { routing, version: 0, routes, proxy, has_lease: false, no_slots: SlotSet::default() }
    }

    /// Begins a turn: uses the newest routes and checks the lease. Returns whether the lease has
    /// expired since the last turn. Cost: two loads, and a reading of the clock in `stop` mode.
    pub fn begin_turn(&mut self, at: Duration) -> bool {
        self.proxy.begin_turn(at);
        let had_lease = std::mem::replace(&mut self.has_lease, self.routing.has_lease());
        self.update_routes();
        had_lease && !self.has_lease
    }

    /// Switches to the newest routes. Cost: one load if they have not changed.
    pub fn update_routes(&mut self) {
        if let Some((version, routes)) = self.routing.newer_routes(self.version) {
            (self.version, self.routes) = (version, Arc::clone(&routes));
            self.proxy.set_routes(routes);
        }
    }

    /// Whether the lease has expired since the turn began.
    pub(super) fn has_lost_lease(&self) -> bool {
        self.has_lease && !self.routing.has_lease()
    }

    /// The servers from which this node reads missing keys.
    pub fn warm_from(&self) -> &Arc<[Address]> {
        &self.routes.warm_from
    }

    /// The slots in which a fetch may end now. A fence waits until each worker has its routes.
    pub fn slots(&self) -> ClusterSlots<'_> {
        match self.has_lease {
            true => ClusterSlots { served: &self.routes.served, warmed: &self.routes.warmed },
            false => ClusterSlots { served: &self.no_slots, warmed: &self.no_slots },
        }
    }

    /// Lends the cluster to a session.
    #[inline]
    pub fn lend(&mut self) -> ClusterContext<'_> {
        let served = if self.has_lease { &self.routes.served } else { &self.no_slots };
        ClusterContext { served, forwarder: &mut self.proxy, node_list: &self.routes.node_list }
    }
}

#[cfg(test)]
mod tests {
    use ringcache_engine::Slot;

    use super::*;

    /// Goal: a worker that was delayed within a turn learns that its replies may be stale.
    #[test]
    fn the_lease_is_checked_before_and_after_requests() {
        let (routing, mut routes) = (Arc::new(Routing::default()), Routes::default());
        routes.served.insert(Slot(0));
        routing.set_routes(routes);
        routing.set_serves_until(Some(Duration::from_secs(1 << 40)));
        let mut cluster = LocalCluster::new(Arc::clone(&routing));
        assert!(!cluster.begin_turn(Duration::ZERO));
        assert!(cluster.lend().served.has(Slot(0)) && !cluster.has_lost_lease());
        routing.set_serves_until(Some(Duration::ZERO));
        assert!(cluster.has_lost_lease(), "the replies of this turn are dropped");
        assert!(cluster.begin_turn(Duration::ZERO), "and so are those that still wait");
        assert!(!cluster.lend().served.has(Slot(0)));
    }
}
