//! The former primary's side of a [rewind](ringcache_replication::rewind): passes its last changes
//! to the present primaries of their keys. It runs on the thread that changes the role.

mod serving;

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use ringcache_cluster::{Deposition, NodeId, SlotRange, timing};
use ringcache_engine::{HashSeed, KeyHash, Slot, Version};
use ringcache_monitor::events::{ClusterEvent, KEYS_EVICTED, MAYBE_STALE};
use ringcache_replication::history::ReplicationState;
use ringcache_replication::rewind::{
    Divergence, LogRewind, Repair, RewindError, RewindLink, RewindStep,
};
use ringcache_uring::sys;
use ringcache_worker::routes::{Destination, Routes, SlotOwner};
use ringcache_worker::tasks::Stopped;

use super::moves::MoveContext;
use crate::peer::PeerStream;
pub use serving::serve_rewind;

/// Without a replica, no other node serves a slot within this time after the last confirmation of
/// its primary.
const UNDISPUTED_TIME: Duration = Duration::from_millis(1500);

/// The records that a node must compare with those of other primaries.
pub(super) enum FormerRecords {
    /// This process has written them.
    Own(Deposition),
    /// An earlier process has left them with this state. `is_whole`: none was lost at the start.
    Loaded { state: ReplicationState, is_whole: bool },
}

/// Why a rewind must be tried again.
#[derive(Debug, thiserror::Error)]
pub(super) enum RewindFailure {
    #[error("some of its former slots have no primary at the moment")]
    NoPrimary,
    #[error(transparent)]
    Link(#[from] RewindError),
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error(transparent)]
    Stopped(#[from] Stopped),
}

/// One attempt. All of its steps may be repeated.
pub(super) struct Rewind<'a> {
    context: &'a MoveContext,
    routes: Arc<Routes>,
    /// The primary that has taken the place of this node.
    successor: Option<SlotOwner>,
    /// The slots whose changes go to other primaries too.
    slots: Vec<SlotRange>,
    /// `None` for a node of an earlier release.
    links: BTreeMap<NodeId, Option<RewindLink<PeerStream>>>,
    evicted: u64,
    /// Keys that such a node should have evicted.
    unevicted: u64,
    /// Whether the node has the records of the successor's position afterwards.
    is_exact: bool,
}

impl<'a> Rewind<'a> {
    pub fn new(context: &'a MoveContext, successor: Option<NodeId>) -> Self {
        // The published routes hide the former slots of this node from its clients.
        let topology = context.cluster.routing.routes().topology.clone();
        let own = NodeId(context.replication.node as u64);
        let routes = topology.as_ref().map(|topology| Routes::of(topology, own, |_| false));
        let mut routes = routes.unwrap_or_default();
        routes.topology = topology;
        let index = successor.and_then(|node| routes.index_of(node));
        Self {
            context,
            successor: index.map(|index| routes.owners[index].clone()),
            routes: Arc::new(routes),
            slots: Vec::new(),
            links: BTreeMap::new(),
            evicted: 0,
            unevicted: 0,
            is_exact: true,
        }
    }

    /// Returns the state with which the node can follow its successor, if it has one now.
    pub fn run(
        mut self,
        records: &FormerRecords,
    ) -> Result<Option<ReplicationState>, RewindFailure> {
        let MoveContext { tasks, replication, host, .. } = self.context;
        while !host.finish_writes(timing::FENCE_TIMEOUT) {}
        let own = match records {
            FormerRecords::Own(_) => {
                let written = tasks.run_on_all(|context| context.shard.latest())?;
                ReplicationState::of_own(replication.histories().current, written)
            }
            FormerRecords::Loaded { state, .. } => state.clone(),
        };
        let to_follow = self.successor.clone();
        // A spare may have taken this node's place in the group, so that it gets another role.
        if let FormerRecords::Own(deposition) = records
            && let Some(range) = deposition.slots.first()
            && let Destination::Node(heir) = self.routes.destination(Slot(range.first))
        {
            self.successor = Some(heir.clone());
        }
        self.is_exact &= self.successor == to_follow;
        let followed = self.greet_successor()?.unwrap_or_default();
        let rewound = own.rewound_to(&followed);
        match (records, &rewound) {
            (FormerRecords::Own(deposition), _) => self.pass_own(deposition, rewound.as_ref())?,
            (FormerRecords::Loaded { is_whole, .. }, Some(rewound)) if !followed.covers(&own) => {
                self.pass_loaded(rewound, *is_whole)?;
            }
            (FormerRecords::Loaded { .. }, _) => {}
        }
        self.report();
        Ok(rewound.filter(|_| self.is_exact))
    }

    /// Returns what the successor had followed before it was promoted.
    fn greet_successor(&mut self) -> Result<Option<ReplicationState>, RewindFailure> {
        let Some(successor) = &self.successor else { return Ok(None) };
        let (link, followed) = open(successor, self.context)?.unzip();
        self.links.insert(successor.node, link);
        Ok(followed)
    }

    fn pass_own(
        &mut self,
        deposition: &Deposition,
        rewound: Option<&ReplicationState>,
    ) -> Result<(), RewindFailure> {
        self.slots.clone_from(&deposition.slots);
        let away = sys::boot_time().saturating_sub(deposition.confirmed_at);
        let mut has_forgotten = false;
        for shard in 0..self.context.tasks.workers() {
            let confirmed_millis = self.context.tasks.run_on(shard, move |context| {
                context.now.unix_millis.saturating_sub(away.as_millis() as u64)
            })?;
            let (position, divergence, undisputed) = match rewound {
                Some(state) => {
                    let position = self.position(state, shard);
                    (position, Divergence::Missed, position)
                }
                None => {
                    let undisputed = confirmed_millis + UNDISPUTED_TIME.as_millis() as u64;
                    let position = Version::last_of(confirmed_millis);
                    (position, Divergence::Uncertain, Version::last_of(undisputed))
                }
            };
            let mut rewind = LogRewind::new(position, divergence);
            if divergence == Divergence::Missed {
                let tasks = &self.context.tasks;
                rewind.unanswered =
                    tasks.run_on(shard, move |it| it.unconfirmed.undoable(position))?;
            }
            self.pass_changes(shard, rewind)?;
            let (forgotten, cleared) = self
                .context
                .tasks
                .run_on(shard, |context| (context.shard.forgotten(), context.shard.cleared()))?;
            has_forgotten |= forgotten > undisputed;
            self.is_exact &= forgotten.max(cleared) <= position;
        }
        if has_forgotten { self.evict_groups() } else { Ok(()) }
    }

    /// After a restart, the log has only the records and tombstones that were in memory.
    fn pass_loaded(
        &mut self,
        rewound: &ReplicationState,
        is_whole: bool,
    ) -> Result<(), RewindFailure> {
        let topology = self.routes.topology.as_ref();
        let is_semi_sync = topology.is_some_and(|topology| topology.settings.is_semi_sync);
        let divergence = if is_semi_sync { Divergence::Unanswered } else { Divergence::Missed };
        self.is_exact &= is_whole && self.context.host.flash_and_short_bytes().0 == 0;
        (0..self.context.tasks.workers()).try_for_each(|shard| {
            self.pass_changes(shard, LogRewind::new(self.position(rewound, shard), divergence))
        })
    }

    fn position(&self, state: &ReplicationState, shard: u16) -> Version {
        state.offset(shard, self.context.tasks.workers(), HashSeed::own()).position
    }

    fn pass_changes(&mut self, shard: u16, mut rewind: LogRewind) -> Result<(), RewindFailure> {
        let tasks = &self.context.tasks;
        loop {
            let (step, is_site);
            (step, is_site, rewind) = tasks.run_on(shard, move |context| {
                (rewind.step(context.shard, context.now), context.shard.site().is_some(), rewind)
            })?;
            let RewindStep { repairs, undone, is_last } = step;
            // The writes of other sites have their own versions, so a position does not undo them.
            self.is_exact &= !is_site || repairs.iter().all(|repair| repair.key().is_none());
            self.send(repairs)?;
            tasks.run_on(shard, move |context| {
                undone.iter().for_each(|key| context.shard.withdraw(key));
            })?;
            if is_last {
                return Ok(());
            }
        }
    }

    fn send(&mut self, repairs: Vec<Repair>) -> Result<(), RewindFailure> {
        let routes = Arc::clone(&self.routes);
        let successor = self.successor.clone();
        let mut batches = BTreeMap::<NodeId, (&SlotOwner, Vec<Repair>)>::new();
        for repair in repairs {
            let owner = match repair.key() {
                Some(key) if routes.is_lock(key) => {
                    // Only a full copy replaces a lock, because it needs the node out of sync.
                    self.is_exact = false;
                    None
                }
                Some(key) => self.owner(&routes, KeyHash::of(key).slot())?,
                None => successor.as_ref(),
            };
            if let Some(owner) = owner {
                batches.entry(owner.node).or_insert((owner, Vec::new())).1.push(repair);
            }
        }
        for (owner, repairs) in batches.into_values() {
            let keys = repairs.iter().filter(|it| matches!(it, Repair::Evict(..))).count() as u64;
            match self.link(owner)? {
                Some(link) => link.repair(&repairs).map(|()| self.evicted += keys)?,
                None => self.unevicted += keys,
            }
        }
        Ok(())
    }

    /// The primary that must learn of the changes of a slot, if any.
    fn owner<'r>(
        &self,
        routes: &'r Routes,
        slot: Slot,
    ) -> Result<Option<&'r SlotOwner>, RewindFailure> {
        let was_served = self.slots.iter().any(|range| range.contains(slot.0));
        match routes.destination(slot) {
            Destination::Node(owner) => {
                Ok((was_served || self.successor.as_ref() == Some(owner)).then_some(owner))
            }
            _ => {
                // A slot without a group starts empty.
                let group = routes.topology.as_ref().and_then(|topology| topology.owner(slot.0));
                let own = NodeId(self.context.replication.node as u64);
                let is_awaited = was_served && group.is_some_and(|group| group.primary != own);
                if is_awaited { Err(RewindFailure::NoPrimary) } else { Ok(None) }
            }
        }
    }

    fn link(
        &mut self,
        owner: &SlotOwner,
    ) -> Result<Option<&mut RewindLink<PeerStream>>, RewindFailure> {
        let link = match self.links.entry(owner.node) {
            Entry::Occupied(known) => known.into_mut(),
            Entry::Vacant(new) => new.insert(open(owner, self.context)?.map(|(link, _)| link)),
        };
        Ok(link.as_mut())
    }

    fn evict_groups(&mut self) -> Result<(), RewindFailure> {
        let routes = Arc::clone(&self.routes);
        let mut owners = BTreeMap::new();
        for slot in self.slots.iter().flat_map(|range| range.slots()) {
            owners.extend(self.owner(&routes, Slot(slot))?.map(|owner| (owner.node, owner)));
        }
        for owner in owners.into_values() {
            match self.link(owner)? {
                Some(link) => link.evict_all()?,
                None => self.unevicted += 1,
            }
        }
        Ok(())
    }

    fn report(&self) {
        let (evicted, unevicted) = (self.evicted, self.unevicted);
        if evicted > 0 {
            let text = format!(
                "This node was replaced, and its successor lacked its last writes to {evicted} \
                 keys. Their older values are evicted."
            );
            log(self.context, &KEYS_EVICTED.of_cluster(text));
        }
        if unevicted > 0 {
            let text = format!(
                "This node was replaced by one of an earlier release, which may lack its last \
                 writes: {unevicted} or more keys may have stale values."
            );
            log(self.context, &MAYBE_STALE.of_cluster(text));
        }
    }
}

/// Connects to a primary. Returns `None` if it is of an earlier release.
fn open(
    owner: &SlotOwner,
    context: &MoveContext,
) -> Result<Option<(RewindLink<PeerStream>, ReplicationState)>, RewindFailure> {
    Ok(context.host.dial_rewind(owner)?.map(RewindLink::open).transpose()?)
}

/// Logs that a rewind is given up.
pub(super) fn report_failure(failure: &RewindFailure, context: &MoveContext) {
    let text = format!(
        "This node was replaced, and could not pass its last writes on: {failure}. Their keys may \
         have stale values."
    );
    log(context, &MAYBE_STALE.of_cluster(text));
}

fn log(context: &MoveContext, event: &ClusterEvent) {
    context.cluster.event_log.add(context.cluster.routing.routes().epoch, event);
}
