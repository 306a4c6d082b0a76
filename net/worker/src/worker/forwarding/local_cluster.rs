//! A worker's copy of the routes and the lease, which it renews once per turn.

use std::sync::Arc;
use std::time::Duration;

use ringcache_cluster::Address;
use ringcache_engine::{SlotSet, Version};
use ringcache_protocol::forward::ClusterContext;
use ringcache_uring::sys;

use crate::forwarding::router::Router;
use crate::limits::FLUSH_AHEAD_MILLIS;
use crate::routes::Routes;
use crate::routing::Routing;
use crate::upstream::client::ClusterSlots;
use crate::worker::Local;

/// A worker's view of the cluster, which its sessions borrow: routes, lease and router.
pub struct LocalCluster {
    pub(super) routing: Arc<Routing>,
    /// The version of `routes`.
    version: u64,
    pub(super) routes: Arc<Routes>,
    pub(super) router: Router,
    /// Whether this node may serve its slots in this turn. In `stop` mode, that depends on a lease.
    pub(super) has_lease: bool,
    no_slots: SlotSet,
}

impl LocalCluster {
    /// Creates the state of a worker before its first turn.
    pub fn new(routing: Arc<Routing>, copy_bytes: usize) -> Self {
        let routes = Arc::<Routes>::default();
        let router = Router::new(Arc::clone(&routes), copy_bytes);
        Self { routing, version: 0, routes, router, has_lease: false, no_slots: SlotSet::default() }
    }

    /// Begins a turn: uses the newest routes and checks the lease. Returns whether the lease has
    /// expired since the last turn. Cost: two loads, and one or two readings of the clock.
    pub fn begin_turn(&mut self, at: Duration) -> bool {
        self.router.begin_turn(at, sys::boot_time());
        let had_lease = std::mem::replace(&mut self.has_lease, self.routing.has_lease());
        self.update_routes();
        had_lease && !self.has_lease
    }

    /// Switches to the newest routes. Cost: one load if they have not changed.
    pub fn update_routes(&mut self) {
        if let Some((version, routes)) = self.routing.newer_routes(self.version) {
            (self.version, self.routes) = (version, Arc::clone(&routes));
            self.router.set_routes(routes, sys::boot_time(), || self.routing.write_times());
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

    /// Prepares to execute a flush that deletes all records up to `version`. `epoch` is the
    /// sender's topology epoch if the flush comes from another node.
    ///
    /// Errors: a version to try next if this node has newer records. Zero if it has a different
    /// epoch or does not serve all of its slots, because a record in a moving slot could then miss
    /// the flush.
    pub(super) fn admit_flush(
        &self,
        version: Version,
        epoch: Option<u64>,
        local: &mut Local,
    ) -> Result<(), Version> {
        if !self.serves_all(epoch.unwrap_or(self.routes.epoch)) {
            return Err(Version::ZERO);
        }
        // Clients write on until the next attempt arrives. The margin is counted from the clock, so
        // that a series of flushes does not drive the versions ahead of it.
        let soon = local.now.unix_millis + FLUSH_AHEAD_MILLIS;
        let next_try = |latest: Version| Version::last_of(soon.max(latest.unix_millis()));
        local.shard.agree_on_flush(version).map_err(next_try)
    }

    /// Whether this node has this epoch, and serves all slots that its group has in it.
    pub(super) fn serves_all(&self, epoch: u64) -> bool {
        epoch == self.routes.epoch && self.routes.is_whole && self.has_lease
    }

    /// Lends the cluster to a session.
    #[inline]
    pub fn lend(&mut self) -> ClusterContext<'_> {
        let served = if self.has_lease { &self.routes.served } else { &self.no_slots };
        ClusterContext { served, forwarder: &mut self.router, node_list: &self.routes.node_list }
    }
}

#[cfg(test)]
mod tests {
    use ringcache_engine::Slot;

    use super::*;

    /// Goal: a copy is older after a suspend, which the time of turns leaves out.
    #[test]
    fn the_age_of_copies_is_on_the_clock_since_the_boot() {
        let (mut cluster, before) = (LocalCluster::new(Arc::default(), 0), sys::boot_time());
        cluster.begin_turn(Duration::ZERO);
        assert!(cluster.router.now >= before);
    }

    /// Goal: a worker that was delayed within a turn learns that its replies may be stale.
    #[test]
    fn the_lease_is_checked_before_and_after_requests() {
        let (routing, mut routes) = (Arc::new(Routing::default()), Routes::default());
        routes.served.insert(Slot(0));
        routing.set_routes(routes);
        routing.set_serves_until(Some(Duration::from_secs(1 << 40)));
        let mut cluster = LocalCluster::new(Arc::clone(&routing), 0);
        assert!(!cluster.begin_turn(Duration::ZERO));
        assert!(cluster.lend().served.has(Slot(0)) && !cluster.has_lost_lease());
        routing.set_serves_until(Some(Duration::ZERO));
        assert!(cluster.has_lost_lease(), "the replies of this turn are dropped");
        assert!(cluster.begin_turn(Duration::ZERO), "and so are those that still wait");
        assert!(!cluster.lend().served.has(Slot(0)));
    }
}
