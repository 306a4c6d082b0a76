//! The interface between the cluster thread and the workers: routes, the lease, and connections.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::Duration;

use ringcache_cluster::limits::NODES_MAX;
use ringcache_cluster::{NodeId, Time};
use ringcache_uring::sys;

use crate::held_records::HeldRecords;
use crate::limits::WRITE_TIMES;
use crate::routes::{Routes, SlotOwner};
use crate::site_clock::SiteClock;
use crate::upstream::UpstreamState;
use crate::write_times::WriteTimes;

/// The newest routes and the lease of this node. The cluster thread sets them, and each worker
/// checks them once per turn. At first no slot is served.
#[derive(Default)]
pub struct Routing {
    routes: Mutex<Arc<Routes>>,
    routes_changed: Condvar,
    /// Changes with `routes`, so that workers need not lock them.
    version: AtomicU64,
    /// When this node must stop serving, in microseconds of [`sys::boot_time`]. `u64::MAX`: never.
    serves_until: AtomicU64,
    /// When the lease ends, in the same unit. Locks need it in every mode.
    lease_ends_at: AtomicU64,
    /// The newest generation of which a worker has few tokens left.
    scarce_generation: AtomicU64,
    dial: OnceLock<DialForwarding>,
    /// The newest epoch in a reply of another node.
    heard_epoch: Mutex<u64>,
    epoch_heard: Condvar,
    write_times: OnceLock<Arc<WriteTimes>>,
    /// What the workers report about the warming.
    pub upstream: Arc<UpstreamState>,
    /// What they report about forwarded commands.
    pub failures: FailedOwners,
    /// The members at which commands have failed, as reported by proxies.
    proxy_failures: Mutex<BTreeSet<NodeId>>,
    /// The owners for which commands wait, and from which nothing has arrived for a while.
    pub suspects: FailedOwners,
    /// The time of the other nodes, at a site.
    pub site_clock: SiteClock,
    /// Number of open connections on which other nodes forward commands to this one.
    pub proxy_links: AtomicUsize,
    /// Number of workers that hold the keys of missed writes.
    pub holding_workers: AtomicUsize,
    /// The records that any worker still has to evict after missed writes.
    pub held_records: Arc<HeldRecords>,
    /// When this node has last evicted all records of its group, in the unit of `serves_until`.
    evicted_at: AtomicU64,
    /// The value of `evicted_at` for the last eviction that the in-sync replicas have applied.
    confirmed_evicted_at: AtomicU64,
    /// The latest time of a missed write for which it is asked to do that.
    eviction_wanted: AtomicU64,
}

/// A set of primaries, each at its index in [`Routes::owners`]; zero for none. A report can be
/// overwritten when the routes change, or be taken only with the next one. That delays the verdict.
pub struct FailedOwners {
    places: Box<[AtomicU64]>,
    has_any: AtomicBool,
}

impl Default for FailedOwners {
    fn default() -> Self {
        let places = (0..NODES_MAX).map(|_| AtomicU64::new(0)).collect();
        Self { places, has_any: AtomicBool::new(false) }
    }
}

impl FailedOwners {
    /// Adds a node, if it is a primary.
    pub fn note(&self, routes: &Routes, node: NodeId) {
        if let Some(index) = routes.index_of(node).filter(|at| routes.owners[*at].is_primary) {
            self.places[index % NODES_MAX].store(node.0, Ordering::Relaxed);
            self.has_any.store(true, Ordering::Release);
        }
    }

    /// Removes and returns the recorded nodes.
    pub fn take(&self) -> impl Iterator<Item = NodeId> {
        let has_any = self.has_any.swap(false, Ordering::Acquire);
        let places = self.places.iter().take_while(move |_| has_any);
        let used = places.filter(|place| place.load(Ordering::Relaxed) != 0);
        used.map(|place| NodeId(place.swap(0, Ordering::Relaxed)))
    }
}

/// Connects a worker to a node that serves slots, for forwarded commands.
pub type DialForwarding = Box<dyn Fn(u16, &SlotOwner) + Send + Sync>;

impl Routing {
    /// Returns the current routes. Takes a lock, so workers use [`Routing::newer_routes`].
    pub fn routes(&self) -> Arc<Routes> {
        Arc::clone(&self.lock_routes())
    }

    /// Returns the routes if their version is not `known`. Cost: one load if it is.
    pub fn newer_routes(&self, known: u64) -> Option<(u64, Arc<Routes>)> {
        let version = self.version.load(Ordering::Acquire);
        (version != known).then(|| (version, Arc::clone(&self.lock_routes())))
    }

    /// Waits until the version of the routes is not `known`, or until the timeout has passed.
    /// Returns the version. Every new topology changes the version.
    pub fn await_change(&self, known: u64, timeout: Duration) -> u64 {
        let version = || self.version.load(Ordering::Acquire);
        drop(
            self.routes_changed
                .wait_timeout_while(self.lock_routes(), timeout, |_| version() == known),
        );
        version()
    }

    /// Publishes routes. Returns whether they have changed.
    pub fn set_routes(&self, routes: Routes) -> bool {
        let mut current = self.lock_routes();
        let has_changed = **current != routes;
        if has_changed {
            *current = Arc::new(routes);
            self.version.fetch_add(1, Ordering::Release);
            self.routes_changed.notify_all();
        }
        has_changed
    }

    fn lock_routes(&self) -> MutexGuard<'_, Arc<Routes>> {
        self.routes.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Whether this node may serve its slots now. Cost: one load, and a reading of the clock.
    pub fn has_lease(&self) -> bool {
        self.has_lease_at(sys::boot_time())
    }

    /// Like [`Routing::has_lease`], with a reading of [`sys::boot_time`].
    #[inline]
    pub fn has_lease_at(&self, now: Time) -> bool {
        now.as_secs() * 1_000_000 + u64::from(now.subsec_micros())
            < self.serves_until.load(Ordering::Acquire)
    }

    /// Returns whether all records were evicted after `since`, on the replicas too. If not,
    /// requests an eviction.
    pub fn evict_group(&self, since: Time) -> bool {
        let since = since.as_micros() as u64;
        let is_done = self.confirmed_evicted_at.load(Ordering::Acquire) > since;
        if !is_done {
            self.eviction_wanted.fetch_max(since.max(1), Ordering::Relaxed);
        }
        is_done
    }

    /// Whether an eviction was asked for since the last call, and has not happened.
    pub fn take_eviction_request(&self) -> bool {
        let wanted = self.eviction_wanted.swap(0, Ordering::Relaxed);
        wanted != 0 && wanted >= self.evicted_at.load(Ordering::Acquire)
    }

    /// When all records were last evicted, or zero.
    pub fn evicted_at(&self) -> Time {
        Time::from_micros(self.evicted_at.load(Ordering::Acquire))
    }

    /// Reports the end of such an eviction.
    pub fn set_evicted_at(&self, at: Time) {
        self.evicted_at.store(at.as_micros() as u64, Ordering::Release);
    }

    /// Reports that the replicas have the eviction that has ended at this time.
    pub fn confirm_eviction(&self, ended_at: Time) {
        self.confirmed_evicted_at.fetch_max(ended_at.as_micros() as u64, Ordering::Release);
    }

    /// Sets the end of the lease. `None`: this node needs no lease. Set the routes first, and read
    /// them second: a new lease must not extend a role that the node has lost.
    pub fn set_serves_until(&self, until: Option<Time>) {
        let micros = until.map_or(u64::MAX, |until| until.as_micros() as u64);
        self.serves_until.store(micros, Ordering::Release);
    }

    /// The end of the lease for locks, on the clock of [`sys::boot_time`].
    pub fn lease_ends_at(&self) -> Time {
        Time::from_micros(self.lease_ends_at.load(Ordering::Acquire))
    }

    /// Like [`Routing::set_serves_until`], for locks.
    pub fn set_lease_ends_at(&self, end: Time) {
        self.lease_ends_at.store(end.as_micros() as u64, Ordering::Release);
    }

    /// Reports a generation of which a worker has few tokens left.
    pub fn report_scarce_tokens(&self, generation: u64) {
        self.scarce_generation.fetch_max(generation, Ordering::Relaxed);
    }

    /// The newest generation that was reported, or 0.
    pub fn scarce_generation(&self) -> u64 {
        self.scarce_generation.load(Ordering::Relaxed)
    }

    /// Reports that another node has a newer topology than these routes. Takes a lock.
    pub fn report_epoch(&self, epoch: u64) {
        *self.heard_epoch.lock().unwrap_or_else(PoisonError::into_inner) = epoch;
        self.epoch_heard.notify_all();
    }

    /// Waits until an epoch other than `known` is reported, or until the timeout has passed.
    /// Returns the last reported one.
    pub fn await_epoch(&self, known: u64, timeout: Duration) -> u64 {
        let heard = self.heard_epoch.lock().unwrap_or_else(PoisonError::into_inner);
        let waited = self.epoch_heard.wait_timeout_while(heard, timeout, |heard| *heard == known);
        *waited.unwrap_or_else(PoisonError::into_inner).0
    }

    /// Reports a member at which the commands of a proxy fail. Takes a lock.
    pub fn report_proxy_failure(&self, node: NodeId) {
        self.proxy_failures.lock().unwrap_or_else(PoisonError::into_inner).insert(node);
    }

    /// Removes and returns these members.
    pub fn take_proxy_failures(&self) -> BTreeSet<NodeId> {
        std::mem::take(&mut self.proxy_failures.lock().unwrap_or_else(PoisonError::into_inner))
    }

    /// The times of this node's writes. The first call allocates them.
    pub fn write_times(&self) -> Arc<WriteTimes> {
        Arc::clone(self.write_times.get_or_init(|| Arc::new(WriteTimes::new(WRITE_TIMES))))
    }

    /// Sets the function that [`Routing::dial`] calls. Panics if it is already set.
    pub fn set_dial(&self, dial: DialForwarding) {
        assert!(self.dial.set(dial).is_ok(), "a node is started once");
    }

    /// Starts to connect a worker to a node. The worker later receives the connection, or a message
    /// that connecting has failed.
    pub fn dial(&self, worker: u16, owner: &SlotOwner) {
        if let Some(dial) = self.dial.get() {
            dial(worker, owner);
        }
    }
}
