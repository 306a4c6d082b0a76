//! The keys of writes that their primary may have missed, until it has evicted them
//! (docs/decisions/0078-staleness.md).

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use ringcache_cluster::NodeId;
use ringcache_engine::limits::SLOTS;
use ringcache_engine::{KeyHash, Slot, SlotSet};
use ringcache_protocol::missed::{Doubt, Invalidation, KeyEviction, SEEMS_STALE, group_eviction};
use ringcache_protocol::reply::UNKNOWN;
use rustc_hash::FxHashMap;

use super::requests::Request;
use crate::held_records::{HeldRecords, Hold, MissedKind};
use crate::limits::{
    COARSE_CLOCK_TICK, EVICTION_PAUSE, EVICTIONS_MAX, MISSED_BYTES_MIN, MISSED_ENTRY_BYTES,
    STALE_ANSWERS_MIN,
};
use crate::routes::{Destination, Routes};

/// The held keys from which the group with the most is estimated.
const SAMPLED_KEYS: usize = 16;

/// A write that may not have taken effect.
pub(super) struct MissedWrite {
    pub hash: KeyHash,
    pub write: Invalidation,
    /// Records from after this time are not stale.
    pub since: Duration,
    pub doubt: Doubt,
    /// The node that has got the write and has not replied.
    pub sent_to: Option<NodeId>,
}

impl MissedWrite {
    /// Returns `None` if `request`, which has failed or was overtaken, cannot leave a stale value.
    pub fn of(request: &Request, sent_to: Option<NodeId>, at: Duration) -> Option<Self> {
        let write = request.is_plain_write().then(|| Invalidation::of(request.head()))??;
        // The request's own hash may be from before a late rule.
        let hash = KeyHash::of(&write.key);
        if request.is_overtaken && sent_to.is_some()
            || request.follows_write && !write.is_conditional
        {
            return Some(Self { hash, write, since: at, doubt: Doubt::Unordered, sent_to });
        }
        if write.is_conditional {
            // It evicts nothing itself, but its value must not outlive a later write.
            let may_store = write.stores && sent_to.is_some();
            let since = Duration::ZERO;
            return may_store.then_some(Self {
                hash,
                write,
                since,
                doubt: Doubt::Conditional,
                sent_to,
            });
        }
        // The primary's clock may lag by a tick when it subtracts the age.
        let since = request.arrived_at + COARSE_CLOCK_TICK;
        Some(Self { hash, write, since, doubt: Doubt::Failed, sent_to })
    }
}

/// A command that evicts. Its request keeps the ticket, for [`MissedWrites::finish`].
pub(super) struct PendingEviction {
    pub hash: KeyHash,
    pub command: Vec<u8>,
    pub ticket: EvictionTicket,
}

/// What a [`PendingEviction`] covers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct EvictionTicket {
    /// The time from which its age counts.
    pub since: Duration,
    /// The number of the last missed write when it was created: from [`HeldRecords::writes_of`]
    /// for a key, and [`MissedWrites::count`] for a group.
    count: u64,
    /// For the eviction of a whole group: the epoch of the routes.
    group_in: Option<u64>,
}

struct HeldKey {
    key: Box<[u8]>,
    since: Duration,
    doubt: Doubt,
    /// A node that may still execute a store, which would then look like a later write.
    late_at: Option<NodeId>,
    /// How often its primary has replied [`SEEMS_STALE`].
    stale_answers: u8,
    is_for_old_node: bool,
    is_queued: bool,
}

/// The slots of keys that did not fit.
struct Overflow {
    slots: SlotSet,
    /// The slots with a store that may still be executed. Only the reply to an eviction shows that
    /// the store has arrived, so their group is evicted a second time.
    late_slots: SlotSet,
    since: Duration,
    count: u64,
    /// The slot whose primary is asked next.
    next: u16,
    is_sent: bool,
}

impl Overflow {
    fn insert(&mut self, slot: Slot, shared: &HeldRecords) {
        if !self.slots.has(slot) {
            self.slots.insert(slot);
            shared.add(Hold::Slot(slot.0));
        }
    }
}

/// Holds keys up to a limit, and beyond it their slots.
#[derive(Default)]
pub struct MissedWrites {
    keys: FxHashMap<u64, HeldKey>,
    /// The keys for which no eviction is pending.
    queue: VecDeque<KeyHash>,
    bytes: usize,
    /// The limit of `bytes`, if it is above [`MISSED_BYTES_MIN`].
    pub bytes_max: usize,
    overflow: Option<Overflow>,
    /// The keys and overflowed slots of all workers.
    shared: Arc<HeldRecords>,
    /// The last takeover in this worker's routes.
    takeover: u64,
    /// Whether another worker may still add the writes that this takeover has put in doubt.
    awaits_takeover: bool,
    /// Evictions without a reply.
    pub(super) pending: usize,
    paused_until: Duration,
    /// Writes that were ever missed.
    pub count: u64,
    /// The groups that could not be evicted, because their primaries are of an earlier release.
    pub unevicted_groups: u64,
}

impl MissedWrites {
    /// Creates the state of one of the workers that share `shared`.
    pub fn new(shared: Arc<HeldRecords>) -> Self {
        shared.note_takeover(None, 0);
        Self { shared, ..Self::default() }
    }

    #[inline]
    pub fn is_empty(&self) -> bool {
        self.keys.is_empty() && self.overflow.is_none()
    }

    /// The number of keys that are held.
    pub fn len(&self) -> usize {
        self.keys.len()
    }

    /// Whether any worker knows that the record of a key may be stale.
    #[inline]
    pub fn covers(&self, hash: KeyHash) -> bool {
        self.shared.find(hash).is_some()
    }

    /// Whether a command must wait for an eviction by any worker, which may spare the record.
    /// A `set` or `delete` does not wait for the eviction of a group. It does not use the stored
    /// value, and if it failed while waiting, the group would be evicted again.
    #[inline]
    pub(super) fn delays(&self, request: &Request) -> bool {
        match self.shared.find(KeyHash(request.hash)) {
            None => false,
            Some(Hold::Key(_)) => true,
            Some(Hold::Slot(_)) => uses_stored_value(request),
        }
    }

    /// Whether a store of this key is in doubt on any worker, and its eviction is not complete.
    #[inline]
    pub(super) fn has_store_in_doubt(&self, hash: KeyHash) -> bool {
        self.covers(hash) && self.shared.writes_of(hash).has_store_in_doubt
    }

    /// Whether all commands must wait, because another worker has not examined its recent writes
    /// since a takeover.
    #[inline]
    pub(super) fn delays_all(&mut self) -> bool {
        self.awaits_takeover = self.awaits_takeover && !self.shared.is_complete_for(self.takeover);
        self.awaits_takeover
    }

    /// Whether a read misses instead of waiting for this worker's eviction. That is not worth it if
    /// the record is most likely right.
    #[inline]
    pub(super) fn hides(&self, hash: KeyHash) -> bool {
        if self.is_empty() {
            return false;
        }
        let held = self.keys.get(&hash.0);
        match &self.overflow {
            Some(overflow) => held.is_some() || overflow.slots.has(hash.slot()),
            None => held.is_some_and(|held| held.doubt.is_likely()),
        }
    }

    /// Whether this node serves a record that may be stale, so that its reads must not bypass the
    /// proxy.
    #[inline]
    pub fn is_local(&self, routes: &Routes) -> bool {
        self.shared.has_any_in(&routes.served)
    }

    /// Call this after adding the writes that the new routes put in doubt.
    pub(super) fn set_routes(&mut self, routes: &Routes) {
        self.paused_until = Duration::ZERO;
        let previous = std::mem::replace(&mut self.takeover, routes.last_takeover);
        if previous != self.takeover {
            self.shared.note_takeover(Some(previous), self.takeover);
            self.awaits_takeover = routes.is_proxy;
        }
    }

    /// Call this when the slots of keys have changed.
    pub(super) fn rehash(&mut self) {
        self.queue.clear();
        for (former, mut held) in std::mem::take(&mut self.keys) {
            let hash = KeyHash::of(&held.key);
            held.is_queued = true;
            let kind = kind_of(held.doubt, held.late_at);
            self.keys.insert(hash.0, held);
            self.queue.push_back(hash);
            self.shared.add(Hold::Key(hash.0));
            // The number of its last write belongs to the former hash.
            self.shared.note_write(hash, kind);
            self.shared.release(Hold::Key(former));
        }
        if let Some(overflow) = &mut self.overflow {
            (0..SLOTS as u16).for_each(|slot| overflow.insert(Slot(slot), &self.shared));
        }
    }

    pub(super) fn add(&mut self, missed: MissedWrite, routes: &Routes) {
        let MissedWrite { hash, write, since, doubt, sent_to } = missed;
        let late_at = sent_to.filter(|_| write.stores);
        let kind = kind_of(doubt, late_at);
        self.count += 1;
        if let Some(held) = self.keys.get_mut(&hash.0) {
            held.since = held.since.max(since);
            held.doubt = held.doubt.max(doubt);
            self.shared.note_write(hash, kind);
            held.late_at = late_at.or(held.late_at);
            return;
        }
        let bytes = MISSED_ENTRY_BYTES + write.key.len();
        while self.bytes + bytes > self.bytes_max.max(MISSED_BYTES_MIN) {
            if !self.displace_for(hash.slot(), routes) {
                self.shared.note_write(hash, kind);
                return self.add_slot(hash.slot(), since, late_at);
            }
        }
        self.shared.add(Hold::Key(hash.0));
        self.shared.note_write(hash, kind);
        let held = HeldKey {
            key: write.key,
            since,
            doubt,
            late_at,
            stale_answers: 0,
            is_for_old_node: false,
            is_queued: true,
        };
        self.keys.insert(hash.0, held);
        self.queue.push_front(hash);
        self.bytes += bytes;
    }

    /// Replaces a key with its slot, if its group has more keys here than that of `slot`. So a
    /// group that cannot be reached causes no eviction of another one with a few failed writes.
    fn displace_for(&mut self, slot: Slot, routes: &Routes) -> bool {
        let step = self.queue.len().div_ceil(SAMPLED_KEYS).max(1);
        let sample = || (0..self.queue.len()).step_by(step);
        let owner_at = |at: usize| routes.owner_index(self.queue[at].slot());
        let count = |owner| sample().filter(|at| owner_at(*at) == owner).count();
        let commonest = sample().max_by_key(|at| count(owner_at(*at)));
        let victim = commonest.filter(|at| count(owner_at(*at)) > count(routes.owner_index(slot)));
        let Some(hash) = victim.and_then(|at| self.queue.swap_remove_back(at)) else {
            return false;
        };
        if let Some(&HeldKey { since, late_at, .. }) = self.keys.get(&hash.0) {
            self.add_slot(hash.slot(), since, late_at);
            self.remove(hash);
        }
        true
    }

    fn add_slot(&mut self, slot: Slot, since: Duration, late_at: Option<NodeId>) {
        let overflow = self.overflow.get_or_insert_with(|| Overflow {
            slots: SlotSet::default(),
            late_slots: SlotSet::default(),
            since,
            count: 0,
            next: 0,
            is_sent: false,
        });
        overflow.insert(slot, &self.shared);
        if late_at.is_some() {
            overflow.late_slots.insert(slot);
        }
        overflow.since = overflow.since.max(since);
        overflow.count = self.count;
    }

    /// Returns the eviction of a key, if it is held. Other commands can directly follow it.
    pub(super) fn evict(&mut self, hash: KeyHash, routes: &Routes) -> Option<PendingEviction> {
        let doubt = self.keys.get(&hash.0)?.doubt;
        self.evict_with(doubt, hash, routes)
    }

    /// Notes that an eviction of the key is ready to be sent. [`Self::take_due`] then returns no
    /// second eviction, which could remove the record of the client's next write.
    pub(super) fn note_started(&mut self, hash: KeyHash) {
        if let Some(held) = self.keys.get_mut(&hash.0) {
            held.is_queued = false;
        }
    }

    fn evict_with(
        &mut self,
        doubt: Doubt,
        hash: KeyHash,
        routes: &Routes,
    ) -> Option<PendingEviction> {
        let held = self.keys.get(&hash.0)?;
        let writes = self.shared.writes_of(hash);
        let is_unordered = writes.is_unordered
            && held.late_at.is_some_and(|node| Some(node) == primary_of(hash.slot(), routes));
        let doubt = if is_unordered { Doubt::Unordered } else { doubt };
        let eviction = KeyEviction { age: Duration::ZERO, doubt, key: &held.key };
        let command =
            if held.is_for_old_node { eviction.to_discard() } else { eviction.to_bytes() };
        let ticket = EvictionTicket { since: held.since, count: writes.last, group_in: None };
        self.pending += 1;
        Some(PendingEviction { hash, command, ticket })
    }

    /// Returns the evictions to send now: those for which `is_reachable` accepts the slot.
    pub(super) fn take_due(
        &mut self,
        routes: &Routes,
        at: Duration,
        mut is_reachable: impl FnMut(Slot) -> bool,
    ) -> Vec<PendingEviction> {
        let mut due = Vec::new();
        if at < self.paused_until {
            return due;
        }
        due.extend(self.evict_group(routes, &mut is_reachable));
        for _ in 0..self.queue.len().min(EVICTIONS_MAX.saturating_sub(self.pending)) {
            let Some(hash) = self.queue.pop_front() else { break };
            let Some(held) = self.keys.get_mut(&hash.0).filter(|held| held.is_queued) else {
                continue;
            };
            if is_reachable(hash.slot()) {
                held.is_queued = false;
                let asks =
                    held.doubt == Doubt::Unreplicated && held.stale_answers < STALE_ANSWERS_MIN;
                let doubt = if asks { Doubt::Question } else { held.doubt };
                due.extend(self.evict_with(doubt, hash, routes));
            } else {
                self.queue.push_back(hash);
            }
        }
        if due.is_empty() && self.pending == 0 {
            self.paused_until = at + EVICTION_PAUSE;
        }
        due
    }

    fn evict_group(
        &mut self,
        routes: &Routes,
        mut is_reachable: impl FnMut(Slot) -> bool,
    ) -> Option<PendingEviction> {
        let overflow = self.overflow.as_mut().filter(|overflow| !overflow.is_sent)?;
        let in_turn = (0..SLOTS as u16).map(|step| Slot((overflow.next + step) % SLOTS as u16));
        let slot = in_turn.filter(|slot| overflow.slots.has(*slot)).find(|it| is_reachable(*it))?;
        overflow.next = slot.0 + 1;
        overflow.is_sent = true;
        self.pending += 1;
        let Overflow { since, count, .. } = *overflow;
        let ticket = EvictionTicket { since, count, group_in: Some(routes.epoch) };
        let hash = KeyHash(u64::from(slot.0) << (u64::BITS - SLOTS.ilog2()));
        Some(PendingEviction { hash, command: group_eviction(Duration::ZERO), ticket })
    }

    /// Accepts the reply to an eviction. `None`: it has failed.
    pub(super) fn finish(
        &mut self,
        hash: KeyHash,
        ticket: EvictionTicket,
        reply: Option<&[u8]>,
        routes: &Routes,
        at: Duration,
    ) {
        self.pending -= 1;
        let is_done = reply == Some(&[]);
        let is_unknown = reply == Some(UNKNOWN);
        let seems_stale = reply == Some(SEEMS_STALE);
        if !is_done && !is_unknown && !seems_stale {
            self.paused_until = at + EVICTION_PAUSE;
        }
        if ticket.group_in.is_some() {
            let is_settled = (is_done || is_unknown) && ticket.group_in == Some(routes.epoch);
            self.unevicted_groups += u64::from(is_settled && is_unknown);
            return self.finish_group(hash.slot(), is_settled.then_some(ticket.count), routes, at);
        }
        let Some(held) = self.keys.get_mut(&hash.0) else { return };
        let writes = self.shared.writes_of(hash);
        let is_given_up = is_unknown && !held.doubt.is_likely() && !writes.is_unordered;
        if is_done && writes.last == ticket.count || is_given_up {
            return self.remove(hash);
        }
        held.is_for_old_node |= is_unknown;
        held.stale_answers = held.stale_answers.saturating_add(seems_stale.into());
        if !std::mem::replace(&mut held.is_queued, true) {
            self.queue.push_back(hash);
        }
    }

    /// `covered` is the count of missed writes for which the primary of `slot` has evicted.
    fn finish_group(&mut self, slot: Slot, covered: Option<u64>, routes: &Routes, at: Duration) {
        let Some(overflow) = &mut self.overflow else { return };
        overflow.is_sent = false;
        if covered != Some(overflow.count) {
            return;
        }
        let owner = routes.owner_index(slot);
        let slots = std::mem::take(&mut overflow.slots);
        let late_slots = std::mem::take(&mut overflow.late_slots);
        for slot in (0..SLOTS as u16).map(Slot).filter(|slot| slots.has(*slot)) {
            if routes.owner_index(slot) != owner {
                overflow.slots.insert(slot);
                if late_slots.has(slot) {
                    overflow.late_slots.insert(slot);
                }
            } else if late_slots.has(slot) {
                // The store has arrived by now, so the next eviction removes its record.
                overflow.slots.insert(slot);
                overflow.since = overflow.since.max(at);
            } else {
                self.shared.release(Hold::Slot(slot.0));
            }
        }
        self.overflow.take_if(|overflow| overflow.slots.is_empty());
    }

    fn remove(&mut self, hash: KeyHash) {
        let Some(held) = self.keys.remove(&hash.0) else { return };
        self.bytes -= MISSED_ENTRY_BYTES + held.key.len();
        self.shared.release(Hold::Key(hash.0));
        if self.keys.is_empty() {
            self.keys = FxHashMap::default();
            self.queue = VecDeque::new();
        }
    }
}

#[cold]
fn uses_stored_value(request: &Request) -> bool {
    request.is_read || Invalidation::of(request.head()).is_none_or(|write| write.is_conditional)
}

fn kind_of(doubt: Doubt, late_at: Option<NodeId>) -> MissedKind {
    MissedKind { invalidates: doubt != Doubt::Conditional, is_store_in_doubt: late_at.is_some() }
}

/// The node that serves a slot. This one has the default ID.
pub(super) fn primary_of(slot: Slot, routes: &Routes) -> Option<NodeId> {
    match routes.destination(slot) {
        Destination::Here => Some(NodeId::default()),
        Destination::Node(owner) => Some(owner.node),
        Destination::Unknown | Destination::Lost => None,
    }
}
