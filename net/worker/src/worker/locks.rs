//! Executes the lock commands of a worker's shard, and ends the waits for its locks.

mod waiters;

use std::sync::Arc;
use std::time::Duration;

use ringcache_cluster::locks::{LockDenial, LockView, TokenCounter};
use ringcache_engine::{
    Expiry, Lookup, Now, Op, Outcome, Shard, ShardId, Status, StoreMode, Write,
};
use ringcache_protocol::fetch::FetchRequest;
use ringcache_protocol::lock::{LockRefusal, Locks, PrefixFilter, SessionLocks};
use ringcache_uring::sys;

use super::Local;
use super::message::WorkerMessage;
use crate::counters::Counters;
use crate::limits::LOCK_WAITERS_MAX;
use crate::routes::Routes;
use crate::routing::Routing;
use crate::shared::WorkerShared;
use waiters::{LockWaiter, LockWaiters};

/// A worker's part in the locks of a cluster.
pub struct WorkerLocks {
    shared: Arc<WorkerShared>,
    routing: Arc<Routing>,
    shard: ShardId,
    /// At least as new as the routes with which any worker has parsed a command for this one.
    routes: Arc<Routes>,
    /// The version of `routes`.
    version: u64,
    /// For the prefixes in `routes`, if they have any.
    filter: Option<PrefixFilter>,
    tokens: TokenCounter,
    /// The waits that this worker's sessions have begun in this turn.
    #[expect(clippy::vec_box, reason = "requests are passed on as boxes")]
    requests: Vec<Box<FetchRequest>>,
    waiters: LockWaiters,
}

impl WorkerLocks {
    /// Creates the state, or returns `None` if the node is in no cluster.
    pub fn of(shared: &Arc<WorkerShared>, shard: ShardId) -> Option<Box<Self>> {
        Some(Box::new(Self {
            routing: Arc::clone(shared.routing.as_ref()?),
            shared: Arc::clone(shared),
            shard,
            routes: Arc::default(),
            version: 0,
            filter: None,
            tokens: TokenCounter::default(),
            requests: Vec::new(),
            waiters: LockWaiters::default(),
        }))
    }

    /// Lends the locks to a session, or returns `None` if the cluster has no lock prefix.
    #[inline]
    pub fn lend(&mut self) -> Option<SessionLocks<'_>> {
        Some(SessionLocks { filter: self.filter?, executor: self })
    }

    /// Switches to the newest routes. Cost: one load if they have not changed.
    #[inline]
    pub fn update_routes(&mut self) {
        if let Some(newer) = self.routing.newer_routes(self.version) {
            (self.version, self.routes) = newer;
            self.filter = self.routes.locks.as_ref().map(|it| PrefixFilter::of(&it.rules.prefixes));
            self.waiters.check_all();
        }
    }

    /// Lets a session of any worker wait for a lock of this shard.
    pub fn park(&mut self, waiter: LockWaiter, at: Duration) {
        self.waiters.add(waiter, at);
    }

    /// Whether there is work that does not wait for an event.
    pub fn has_work(&self) -> bool {
        !self.requests.is_empty() || self.waiters.has_work()
    }

    /// The time until the next wait may end.
    pub fn next_timeout(&self, at: Duration) -> Option<Duration> {
        self.waiters.next_timeout(at)
    }

    fn counters(&self) -> &Counters {
        &self.shared.workers[usize::from(self.shard.0)]
    }

    /// Checks whether the lock may be granted now, and returns the view that allows it.
    fn admit(&mut self, write: &Write<'_>) -> Result<&LockView, LockDenial> {
        let lease_ends_at = self.routing.lease_ends_at();
        self.update_routes();
        let view = self.routes.locks.as_ref().ok_or(LockDenial::NotOwned)?;
        view.admit(write.key, write.hash.slot().0, lease_ends_at, sys::boot_time()).map(|()| view)
    }

    /// Acquires, renews or passes on a lock.
    fn store(
        &mut self,
        shard: &mut Shard,
        write: &Write<'_>,
        generation: u64,
        now: Now,
    ) -> Outcome {
        let Some(token) = self.tokens.peek(generation) else {
            return LockRefusal::NoTokens.outcome();
        };
        let outcome = match write.op {
            Op::Touch { expiry, .. } => shard.touch_lock(write, expiry, now),
            _ => shard.apply_to_lock(write, token, now),
        };
        match outcome.status {
            Status::Stored if outcome.cas == token => {
                self.tokens.advance();
                self.counters().lock_grants.add(1);
                if let Some(generation) = self.tokens.scarce_generation() {
                    self.routing.report_scarce_tokens(generation);
                }
            }
            Status::Stored | Status::Touched => self.counters().lock_renewals.add(1),
            Status::NoMemory => return LockRefusal::NoMemory.outcome(),
            _ => {}
        }
        outcome
    }

    fn release(&mut self, shard: &mut Shard, write: &Write<'_>, now: Now) -> Outcome {
        let outcome = shard.apply_to_lock(write, 0, now);
        if outcome.status.is_change() {
            self.counters().lock_releases.add(1);
            self.waiters.check(write.hash);
        }
        outcome
    }
}

impl Locks for WorkerLocks {
    fn is_lock(&self, key: &[u8]) -> bool {
        self.routes.locks.as_ref().is_some_and(|view| view.rules.covers(key))
    }

    fn ttl_max(&self) -> u32 {
        self.routes.locks.as_ref().map_or(0, |view| view.rules.ttl_max)
    }

    fn apply(&mut self, shard: &mut Shard, write: &Write<'_>, now: Now) -> Outcome {
        let store = match write.op {
            Op::Store(store) if store.expiry != Expiry::PAST => Some(store.mode),
            Op::Touch { .. } => Some(StoreMode::Set),
            _ => None,
        };
        let has_token = !matches!(write.op, Op::Delete(delete) if delete.compare.is_none());
        let outcome = match (self.admit(write).map(|view| view.generation), store) {
            (Err(LockDenial::NoLease), _) => LockRefusal::NoLease.outcome(),
            (Err(LockDenial::NotOwned), _) => LockRefusal::NotOwned.outcome(),
            // Success would tell the owner that it had the lock until now. But this may be an old
            // copy, and the former primary may have granted the lock again.
            (Err(LockDenial::Quiet), None) if has_token => {
                self.release(shard, write, now);
                return Outcome::bare(Status::NotFound);
            }
            (Ok(_) | Err(LockDenial::Quiet), None) => self.release(shard, write, now),
            (Ok(generation), Some(_)) => self.store(shard, write, generation, now),
            // The replies for a lock of somebody else, so that unchanged libraries try again.
            (Err(LockDenial::Quiet), Some(mode)) => {
                self.counters().lock_quiet_refusals.add(1);
                let is_acquire = mode == StoreMode::Add;
                return Outcome::bare(if is_acquire {
                    Status::NotStored
                } else {
                    Status::NotFound
                });
            }
        };
        match outcome.status {
            Status::Refused(_) => self.counters().lock_errors.add(1),
            Status::NotStored | Status::NotFound | Status::Exists => {
                self.counters().lock_conflicts.add(1)
            }
            _ => {}
        }
        outcome
    }

    fn count_invalid(&self) {
        self.counters().lock_invalid.add(1);
    }

    fn may_wait(&self) -> bool {
        self.counters().lock_waiters.value() < LOCK_WAITERS_MAX
    }

    fn wait(&mut self, request: Box<FetchRequest>) {
        self.counters().lock_waiters.add(1);
        self.requests.push(request);
    }
}

/// Passes on the waits that have begun or ended. Returns the next ended one that belongs to a
/// session of this worker. Cost without waits: three comparisons.
#[inline]
pub fn next_woken(local: &mut Local) -> Option<Box<FetchRequest>> {
    let locks = local.locks.as_deref()?;
    if locks.requests.is_empty() && locks.waiters.is_empty() { None } else { poll_waits(local) }
}

fn poll_waits(local: &mut Local) -> Option<Box<FetchRequest>> {
    let Local { locks: Some(locks), reader, outbox, number, now, at, is_stopping, .. } = local
    else {
        return None;
    };
    for request in locks.requests.drain(..) {
        match request.hash.shard(reader.shards()).0 {
            owner if owner == *number => locks.waiters.add((owner, request), *at),
            owner => outbox.send(owner, WorkerMessage::AwaitLock(request)),
        }
    }
    let (view, lease_ends_at) = (locks.routes.locks.as_ref(), locks.routing.lease_ends_at());
    // A client that is woken tries to acquire, so it keeps waiting while that cannot succeed here.
    let is_free = |request: &FetchRequest| match view
        .map(|it| it.admit(&request.key, request.hash.slot().0, lease_ends_at, sys::boot_time()))
    {
        None | Some(Err(LockDenial::NotOwned)) => true,
        Some(Err(LockDenial::NoLease | LockDenial::Quiet)) => false,
        Some(Ok(())) => {
            let found = reader.get_plain(request.hash, &request.key, *now);
            !matches!(found, Lookup::Hit(it) if it.is_lock())
        }
    };
    let at = if *is_stopping { Duration::MAX } else { *at };
    while let Some((worker, request)) = locks.waiters.next_woken(now.seconds, at, is_free) {
        if worker == *number {
            return Some(request);
        }
        outbox.send(worker, WorkerMessage::AwaitedLock(request));
    }
    None
}
