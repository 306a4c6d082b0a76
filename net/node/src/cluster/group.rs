//! The thread that manages this node's replication group. On a primary, it decides which replicas
//! are in sync, and hands the role over. On a replica, it reports the replication position.
//!
//! It is separate from the cluster thread because it waits for workers. It runs after each change
//! of the routes, and at least every `POLL_INTERVAL`.

use std::collections::{BTreeSet, HashMap};
use std::sync::atomic::Ordering;
use std::thread;
use std::time::Duration;

use ringcache_cluster::{
    Group, Handover, HandoverToken, Member, NodeId, Time, Topology, Transfer, timing,
};
use ringcache_engine::Version;
use ringcache_replication::role::Role;
use ringcache_replication::state::LinkInfo;
use ringcache_uring::sys;

use super::ClusterStopped;
use super::moves::MoveContext;

const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// How often a fenced primary checks whether its replicas have everything.
const FENCED_POLL_INTERVAL: Duration = Duration::from_millis(1);
/// Writes wait for a replica before it is in sync, so it must be no further behind than this.
const CANDIDATE_LAG_MAX: Duration = Duration::from_millis(100);

/// The state of the group thread.
pub struct GroupManager {
    context: MoveContext,
    /// When each in-sync replica last had all recent writes.
    followed_at: HashMap<NodeId, Time>,
    /// Replicas that writes already wait for, and the versions that each must reach to be in sync.
    candidates: HashMap<NodeId, Vec<Version>>,
}

/// The progress of the nodes that follow this one: its replicas, and a primary that receives slots.
pub(super) struct Followers(HashMap<(NodeId, u16), Follower>);

struct Follower {
    position: Version,
    lag: Duration,
    round_trip_us: u64,
}

impl Followers {
    /// `at` is the time since the node has started.
    pub fn of(links: &[LinkInfo], at: Duration) -> Self {
        let followers = links.iter().filter_map(|link| {
            let LinkInfo::Sender { node, shard, counters, .. } = link else { return None };
            if counters.following.load(Ordering::Relaxed) == 0 {
                return None;
            }
            let position = Version(counters.position.load(Ordering::Relaxed));
            let lag = Duration::from_millis(counters.lag_millis(at)?);
            let round_trip_us = counters.round_trip_min_us.load(Ordering::Relaxed);
            Some(((NodeId(*node as u64), *shard), Follower { position, lag, round_trip_us }))
        });
        Self(followers.collect())
    }

    /// Whether a replica follows all shards, each of them with at most this lag.
    pub fn is_within_lag(&self, replica: NodeId, shards: u16, lag_max: Duration) -> bool {
        let is_within_lag =
            |shard| self.0.get(&(replica, shard)).is_some_and(|follower| follower.lag <= lag_max);
        (0..shards).all(is_within_lag)
    }

    /// The lowest round-trip time of all links to a node; zero if none is known.
    pub fn round_trip(&self, node: NodeId) -> Duration {
        let links = self.0.iter().filter(|((other, _), _)| *other == node);
        let lowest = links.map(|(_, follower)| follower.round_trip_us).min();
        Duration::from_micros(lowest.filter(|micros| *micros != u64::MAX).unwrap_or(0))
    }

    /// Whether a replica has everything up to these versions of all shards.
    pub fn has_reached(&self, replica: NodeId, versions: &[Version]) -> bool {
        let has_reached = |(shard, version)| {
            self.0.get(&(replica, shard)).is_some_and(|follower| follower.position >= version)
        };
        (0..).zip(versions.iter().copied()).all(has_reached)
    }
}

impl GroupManager {
    /// Creates the state of a node that has no group yet.
    pub fn new(context: MoveContext) -> Self {
        Self { context, followed_at: HashMap::new(), candidates: HashMap::new() }
    }

    /// Runs until the node stops.
    pub fn run(mut self) {
        let mut version = 0;
        while self.reconcile().is_ok() {
            version = self.context.cluster.routing.await_change(version, POLL_INTERVAL);
        }
    }

    fn reconcile(&mut self) -> Result<(), ClusterStopped> {
        let Some((me, topology)) = self.context.topology()? else { return Ok(()) };
        let group = topology.led_by(me);
        if let Some(group) = group.filter(|_| self.context.replication.role() == Role::Primary) {
            self.keep_in_sync(&topology, group)?;
            return self.hand_over(&topology, group);
        }
        self.followed_at.clear();
        self.candidates.clear();
        match self.position() {
            Some(position) => {
                self.context.cluster.call(move |node, _| node.report_position(position))
            }
            // The links may have ended because the primary has failed.
            None => Ok(()),
        }
    }

    /// The position in the slowest shard of the primary, if this node follows all of them.
    fn position(&self) -> Option<u64> {
        let links = self.context.replication.links.all();
        let positions = links.iter().filter_map(|link| match link {
            LinkInfo::Receiver { shards, counters, .. } => {
                Some((*shards, counters.position.load(Ordering::Relaxed)))
            }
            LinkInfo::Sender { .. } | LinkInfo::Subscriber { .. } => None,
        });
        let (shards, position) = positions.clone().min_by_key(|(_, position)| *position)?;
        (positions.count() == usize::from(shards)).then_some(position)
    }

    fn keep_in_sync(&mut self, topology: &Topology, group: &Group) -> Result<(), ClusterStopped> {
        let followers = self.context.followers();
        let (now, shards) = (sys::boot_time(), self.context.tasks.workers());
        // Without acknowledgements to wait for, a replica may be behind and still take over.
        let lag_max =
            if topology.settings.is_semi_sync { timing::FAILURE_TIMEOUT } else { Duration::MAX };
        self.followed_at.retain(|replica, _| group.in_sync.contains(replica));
        for replica in &group.in_sync {
            let followed_at = self.followed_at.entry(*replica).or_insert(now);
            if followers.is_within_lag(*replica, shards, lag_max) {
                *followed_at = now;
            }
        }
        let is_lost = |replica: &NodeId| {
            !topology.is_up(*replica) || now >= self.followed_at[replica] + timing::FAILURE_TIMEOUT
        };
        let mut in_sync: BTreeSet<NodeId> =
            group.in_sync.iter().filter(|replica| !is_lost(replica)).copied().collect();
        let can_join = |replica: &&NodeId| {
            let is_within_lag = followers.is_within_lag(**replica, shards, CANDIDATE_LAG_MAX);
            is_within_lag && topology.is_up(**replica) && !group.in_sync.contains(replica)
        };
        self.set_candidates(group.replicas.iter().filter(can_join).copied().collect())?;
        let joining = self
            .candidates
            .iter()
            .filter(|(replica, versions)| followers.has_reached(**replica, versions));
        in_sync.extend(joining.map(|(replica, _)| *replica));
        if in_sync == group.in_sync {
            return Ok(());
        }
        let lost = &group.in_sync - &in_sync;
        if self.context.cluster.call(move |node, now| node.request_in_sync(in_sync, now))? {
            lost.iter().filter_map(|replica| topology.node(*replica)).for_each(log_lost_replica);
        }
        Ok(())
    }

    /// Sets the candidates: replicas that are not in sync yet, but that writes already wait for. A
    /// new candidate must also receive every earlier write.
    fn set_candidates(&mut self, replicas: BTreeSet<NodeId>) -> Result<(), ClusterStopped> {
        if replicas == self.candidates.keys().copied().collect() {
            return Ok(());
        }
        self.candidates.retain(|replica, _| replicas.contains(replica));
        let all = replicas.clone();
        self.context.cluster.call(move |node, _| node.set_candidates(all))?;
        self.context.cluster.publish()?;
        let written = self.context.tasks.run_on_all(|context| context.shard.new_position())?;
        for replica in replicas {
            self.candidates.entry(replica).or_insert_with(|| written.clone());
        }
        Ok(())
    }

    /// Hands the role over, if the topology requests it.
    fn hand_over(&self, topology: &Topology, group: &Group) -> Result<(), ClusterStopped> {
        let concerns_group = |handover: &&Handover| match handover.transfer {
            Transfer::Role { group: id, .. } => id == group.id,
            _ => false,
        };
        let handover = topology.handovers.iter().find(concerns_group);
        let Some(token) = handover.and_then(|handover| topology.token(handover)) else {
            return Ok(());
        };
        if self.prepare_successors(token, group)? {
            self.context.cluster.call(move |node, now| node.report_ready(token, now))?;
        }
        Ok(())
    }

    /// Stops serving, and waits until all in-sync replicas have everything. Returns false if that
    /// takes too long.
    fn prepare_successors(
        &self,
        token: HandoverToken,
        group: &Group,
    ) -> Result<bool, ClusterStopped> {
        if !self.context.cluster.call(move |node, now| node.fence(token, now))? {
            return Ok(false);
        }
        self.context.cluster.publish()?;
        if !self.context.host.finish_writes(timing::FENCE_TIMEOUT) {
            return Ok(false);
        }
        let written = self.context.tasks.run_on_all(|context| context.shard.new_position())?;
        let deadline = sys::boot_time() + timing::FENCE_TIMEOUT;
        loop {
            let followers = self.context.followers();
            if group.in_sync.iter().all(|replica| followers.has_reached(*replica, &written)) {
                return Ok(true);
            }
            if sys::boot_time() >= deadline {
                return Ok(false);
            }
            thread::sleep(FENCED_POLL_INTERVAL);
        }
    }
}

fn log_lost_replica(replica: &Member) {
    let (address, state) = (&replica.address, if replica.is_up { "lagging" } else { "down" });
    tracing::warn!(%address, "a replica is {state}, and cannot take over until it has caught up");
}
