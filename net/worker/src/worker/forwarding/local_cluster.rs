//! A worker's copy of the routes and the lease, which it renews once per turn.

use std::sync::Arc;
use std::time::Duration;

use ringcache_cluster::Address;
use ringcache_engine::limits::SLOTS;
use ringcache_engine::{Slot, SlotSet, Version};
use ringcache_protocol::forward::ClusterContext;
use ringcache_uring::sys;

use crate::forwarding::proxy::MissedWrites;
use crate::forwarding::router::Router;
use crate::limits::{FLUSH_AHEAD_MILLIS, TURN_GAP_MAX};
use crate::routes::{Destination, Routes};
use crate::routing::Routing;
use crate::upstream::client::ClusterSlots;
use crate::worker::Local;

/// Why the clients of a worker may have turned to other nodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Lapse {
    /// The worker or its node was paused, or has lost or regained touch with the cluster.
    Absence,
    /// The lease has expired in `stop` mode, so replies that still wait may be stale too.
    StrictLease,
}

/// A worker's view of the cluster, which its sessions borrow: routes, lease and router.
pub struct LocalCluster {
    pub(super) routing: Arc<Routing>,
    /// The version of `routes`.
    pub(super) version: u64,
    pub(super) routes: Arc<Routes>,
    pub(super) router: Router,
    /// Whether this node may serve its slots in this turn.
    pub(super) has_lease: bool,
    /// Whether its own clients reach them directly. They go through the proxy while any worker
    /// holds one of their keys.
    is_direct: bool,
    /// [`Routes::lapses`] at the start of the last turn.
    lapses: u64,
    no_slots: SlotSet,
}

impl LocalCluster {
    /// Creates the state of a worker before its first turn.
    pub fn new(routing: Arc<Routing>, copy_bytes: usize) -> Self {
        let routes = Arc::<Routes>::default();
        let mut router = Router::new(Arc::clone(&routes), copy_bytes);
        router.proxy.missed = MissedWrites::new(Arc::clone(&routing.held_records));
        Self {
            routing,
            version: 0,
            routes,
            router,
            has_lease: false,
            is_direct: false,
            lapses: 0,
            no_slots: SlotSet::default(),
        }
    }

    /// Begins a turn: uses the newest routes and checks the lease. Returns what has happened since
    /// the last turn. Cost: two loads, and a reading of the clock.
    pub fn begin_turn(&mut self, at: Duration) -> Option<Lapse> {
        let now = sys::boot_time();
        let was_paused = now >= self.router.now + TURN_GAP_MAX && self.version != 0;
        self.router.begin_turn(at, now);
        let had_lease = std::mem::replace(&mut self.has_lease, self.routing.has_lease_at(now));
        self.update_routes();
        self.is_direct = self.has_lease && !self.router.proxy.missed.is_local(&self.routes);
        let has_lapsed = std::mem::replace(&mut self.lapses, self.routes.lapses) != self.lapses;
        match had_lease && !self.has_lease {
            true if self.routes.is_strict => Some(Lapse::StrictLease),
            has_expired => (has_expired || has_lapsed || was_paused).then_some(Lapse::Absence),
        }
    }

    /// Switches to the newest routes. Cost: one load if they have not changed.
    pub fn update_routes(&mut self) {
        if let Some((version, routes)) = self.routing.newer_routes(self.version) {
            (self.version, self.routes) = (version, Arc::clone(&routes));
            self.router.set_routes(routes, sys::boot_time(), || self.routing.write_times());
        }
    }

    /// Whether the replies of this turn must not leave, because the lease has expired since.
    pub(super) fn has_lost_lease(&self) -> bool {
        self.routes.is_strict && self.has_lease && !self.routing.has_lease()
    }

    /// Whether this node executes the commands of a slot in this turn.
    pub(super) fn serves(&self, slot: Slot) -> bool {
        self.has_lease && self.routes.served.has(slot)
    }

    /// Whether replicas answer reads, which they may only while their lag is short.
    pub fn reads_replicas(&self) -> bool {
        self.routes.reads.is_some_and(|rules| !rules.lag.is_zero())
    }

    /// Whether the node refuses clients, because it can serve no key.
    #[inline]
    pub fn refuses_clients(&self) -> bool {
        self.routes.refuses_clients
    }

    /// Whether a stop may wait for the last commands of clients: other nodes can execute all of
    /// them. Only with `--client-hashing` does the cluster notice what a longer outage costs.
    pub fn may_await_clients(&self) -> bool {
        let Routes { is_proxy, topology, .. } = &*self.routes;
        let is_elsewhere =
            |slot| matches!(self.routes.destination(Slot(slot)), Destination::Node(_));
        !is_proxy
            && topology.as_ref().is_some_and(|known| known.settings.fields.slot_rule().is_some())
            && (0..SLOTS as u16).all(is_elsewhere)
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
        let served = if self.is_direct { &self.routes.served } else { &self.no_slots };
        ClusterContext { served, forwarder: &mut self.router, node_list: &self.routes.node_list }
    }
}

#[cfg(test)]
mod tests {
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
        routes.is_strict = true;
        routing.set_routes(routes);
        routing.set_serves_until(Some(Duration::from_secs(1 << 40)));
        let mut cluster = LocalCluster::new(Arc::clone(&routing), 0);
        assert_eq!(cluster.begin_turn(Duration::ZERO), None);
        assert!(cluster.lend().served.has(Slot(0)) && !cluster.has_lost_lease());
        routing.set_serves_until(Some(Duration::ZERO));
        assert!(cluster.has_lost_lease(), "the replies of this turn are dropped");
        let lapse = cluster.begin_turn(Duration::ZERO);
        assert_eq!(lapse, Some(Lapse::StrictLease), "and so are those that still wait");
        assert!(!cluster.lend().served.has(Slot(0)));
    }
}
