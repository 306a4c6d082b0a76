//! One node's view of all nodes: their latest heartbeats, and when it learned of each change of the
//! topology. Failure detection and planning are based on this.
//!
//! Every voter hears all nodes, so a new leader can act at once.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use crate::flapping::Flapping;
use crate::heartbeat::{CopyProgress, Heartbeat, NodeActivity, NodeReport, Silence};
use crate::ids::{Address, Epoch, GroupId, NodeId, Time, VoterId};
use crate::listing::ServerListing;
use crate::location::Location;
use crate::retries::HandoverRetries;
use crate::timing;
use crate::topology::{Member, Topology};

/// Heartbeats that a voter has received, and the time of each change that matters for
/// [`plan`](crate::plan).
#[derive(Clone, Debug)]
pub struct Observations {
    nodes: BTreeMap<NodeId, LastHeartbeat>,
    /// Indexes of `nodes`: by the address and by the voter in the newest heartbeat.
    addresses: BTreeSet<(Address, NodeId)>,
    votes: BTreeSet<(VoterId, NodeId)>,
    voters: BTreeMap<VoterId, Time>,
    /// Term of each node in the newest topology, and when this node learned it.
    terms: BTreeMap<NodeId, (Epoch, Time)>,
    locations: BTreeMap<NodeId, Location>,
    /// Since when this node votes and has a majority. Earlier silence says nothing about others.
    judges_since: Time,
    handovers: BTreeMap<u64, Progress>,
    retries: HandoverRetries,
    /// The load reports of all nodes, from their heartbeats or from the leader.
    activities: BTreeMap<NodeId, NodeActivity>,
    /// When this node learned of each pin for a hot slot, and the group that it names.
    hot_pins: BTreeMap<(u16, GroupId), Time>,
    /// When this node learned the newest topology.
    pub(crate) learned_at: Time,
    /// The term of a quiet period, and since when all nodes that are up have known it.
    quiet: Option<(Epoch, Time)>,
    /// The `oldest_epoch` of the last survey.
    surveyed_epoch: Epoch,
    /// When the nodes that have left are forgotten next.
    next_pruning: Time,
    pub(crate) flapping: Flapping,
    /// The clients' list in the newest topology.
    pub(crate) listing: Option<Arc<ServerListing>>,
    /// The wall clock of this node. It may be wrong.
    pub(crate) unix_seconds: u64,
    /// When an upgraded cluster may leave its format.
    pub(crate) rises_at: Time,
    /// When this node learned that a group had lost its records.
    pub(crate) lost_at: Option<Time>,
    last_tick: Time,
}

#[derive(Clone, Debug)]
struct LastHeartbeat {
    /// `None`: the topology contains the node, but it has not been heard yet.
    heartbeat: Option<Heartbeat>,
    /// When it arrived, directly or through another node.
    received_at: Time,
    /// Silence is measured from this time. Relayed heartbeats do not reset it.
    at: Time,
    /// The number of the newest heartbeat that was not relayed.
    direct_number: u64,
}

impl LastHeartbeat {
    fn none(now: Time) -> Self {
        Self { heartbeat: None, received_at: now, at: now, direct_number: 0 }
    }

    /// The heartbeat, unless it is older than `age_max` or its sender is deaf.
    fn live(&self, age_max: Duration, now: Time) -> Option<&Heartbeat> {
        let is_recent = now.saturating_sub(self.received_at) < age_max;
        self.heartbeat.as_ref().filter(|heartbeat| is_recent && !heartbeat.is_deaf)
    }
}

/// The progress of a hand-over, as its target reports it.
#[derive(Clone, Debug)]
struct Progress {
    /// A copy that restarts makes no progress until it exceeds this number.
    highest_bytes: u64,
    since: Time,
    began: Time,
}

impl Observations {
    /// The observations of a node that has just started.
    pub fn new(now: Time) -> Self {
        Self {
            nodes: BTreeMap::new(),
            addresses: BTreeSet::new(),
            votes: BTreeSet::new(),
            voters: BTreeMap::new(),
            terms: BTreeMap::new(),
            locations: BTreeMap::new(),
            judges_since: now,
            handovers: BTreeMap::new(),
            retries: HandoverRetries::default(),
            activities: BTreeMap::new(),
            hot_pins: BTreeMap::new(),
            learned_at: now,
            quiet: None,
            surveyed_epoch: 0,
            next_pruning: now,
            flapping: Flapping::default(),
            listing: None,
            unix_seconds: 0,
            rises_at: now,
            lost_at: None,
            last_tick: now,
        }
    }

    /// Records a heartbeat. Late ones are ignored. Returns whether it contains a change to which
    /// the leader must react at once.
    pub fn record_heartbeat(&mut self, heartbeat: &Heartbeat, now: Time) -> bool {
        let heard = self.nodes.entry(heartbeat.node).or_insert(LastHeartbeat::none(now));
        if heard.direct_number < heartbeat.number {
            // A deaf node has waited for the failure timeout already.
            let renew = |at: Time| match heartbeat.is_deaf {
                true => at.min(now.saturating_sub(timing::FAILURE_TIMEOUT)),
                false => now,
            };
            (heard.at, heard.direct_number) = (renew(heard.at), heartbeat.number);
            if let Some(voter) = heartbeat.voter {
                let at = self.voters.entry(voter).or_insert(now);
                *at = renew(*at);
            }
        }
        self.record_relayed(heartbeat, now)
    }

    /// Records the report of a heartbeat that another node has passed on. Its sender stays silent
    /// to this node, so that the other one continues.
    pub(crate) fn record_relayed(&mut self, heartbeat: &Heartbeat, now: Time) -> bool {
        let heard = self.nodes.entry(heartbeat.node).or_insert(LastHeartbeat::none(now));
        let last = heard.heartbeat.as_ref();
        if last.is_some_and(|last| last.number >= heartbeat.number) {
            return false;
        }
        let needs_plan = last.is_none_or(|last| urgent_fields(last) != urgent_fields(heartbeat));
        if last.is_none_or(|it| it.address != heartbeat.address || it.voter != heartbeat.voter) {
            if let Some(last) = last {
                self.addresses.remove(&(last.address.clone(), last.node));
                last.voter.inspect(|voter| _ = self.votes.remove(&(*voter, last.node)));
            }
            self.addresses.insert((heartbeat.address.clone(), heartbeat.node));
            self.votes.extend(heartbeat.voter.map(|voter| (voter, heartbeat.node)));
        }
        (heard.heartbeat, heard.received_at) = (Some(heartbeat.clone()), now);
        self.activities.insert(heartbeat.node, heartbeat.report.activity);
        needs_plan
    }

    /// Records that a voter has heard this epoch, or a newer one, from all nodes that are up.
    pub(crate) fn record_oldest_epoch(&mut self, epoch: Epoch) {
        self.surveyed_epoch = epoch;
    }

    /// Gives every node the whole failure timeout again. Call this while this node does not vote or
    /// has no majority: then the others are deaf or quiet for the same reason.
    pub(crate) fn suspend_judgement(&mut self, now: Time) {
        self.judges_since = now;
    }

    /// How long this node has been a voter with a majority.
    pub(crate) fn time_as_judge(&self, now: Time) -> Duration {
        now.saturating_sub(self.judges_since)
    }

    /// Records the load reports that the leader has forwarded.
    pub fn record_activities(&mut self, activities: Vec<(NodeId, NodeActivity)>) {
        self.activities.extend(activities);
    }

    /// Records a new topology.
    pub fn learn(&mut self, old: Option<&Topology>, new: &Topology, now: Time) {
        for node in &new.nodes {
            self.nodes.entry(node.id).or_insert(LastHeartbeat::none(now));
            let known = self.terms.entry(node.id).or_insert((node.term, now));
            if known.0 != node.term {
                *known = (node.term, now);
            }
        }
        self.terms.retain(|id, _| new.node(*id).is_some());
        let locate = |node: &Member| (node.id, Location::of(&node.address, &node.fields));
        self.locations = new.nodes.iter().map(locate).collect();
        new.voters.iter().for_each(|voter| _ = self.voters.entry(voter.id).or_insert(now));
        old.into_iter().for_each(|old| self.retries.learn(old, new, now));
        old.into_iter().for_each(|old| self.flapping.learn(old, new, now));
        let numbers: BTreeSet<u64> = new.handovers.iter().map(|it| it.number).collect();
        self.handovers.retain(|number, _| numbers.contains(number));
        for handover in &new.handovers {
            self.handovers.entry(handover.number).or_insert(Progress {
                highest_bytes: 0,
                since: now,
                began: now,
            });
        }
        let hot = new.placement.pins.iter().filter(|pin| !pin.is_manual);
        let with_time = |pin| (pin, self.hot_pins.get(&pin).copied().unwrap_or(now));
        self.hot_pins = hot.map(|pin| with_time((pin.range.first, pin.group))).collect();
        self.learned_at = now;
        if old.is_some_and(|old| old.fields.last_loss() < new.fields.last_loss()) {
            self.lost_at = Some(now);
        }
        let settings = &new.settings.fields;
        if old.is_none_or(|old| old.settings.fields.client_servers() != settings.client_servers()) {
            self.listing = ServerListing::of(settings).map(Arc::new);
        }
    }

    /// Call this at least every 100 ms. A longer gap means that this node was suspended, so it does
    /// not count as silence of the others.
    pub fn tick(&mut self, topology: &Topology, now: Time) {
        let gap = now.saturating_sub(self.last_tick);
        if gap > timing::REPORT_AGE_MAX {
            self.nodes.values_mut().for_each(|heard| heard.at = now.min(heard.at + gap));
            self.voters.values_mut().for_each(|at| *at = now.min(*at + gap));
        }
        self.last_tick = now;
        self.watch_quiet(topology, now);
        if now >= self.next_pruning {
            self.next_pruning = now + 20 * timing::spreading_time(topology.nodes.len());
            self.prune(topology, now);
        }
        let activities = self.activities.values().take_while(|_| !topology.handovers.is_empty());
        for copy in activities.filter_map(|activity| activity.copy) {
            if let Some(progress) = self.handovers.get_mut(&copy.handover)
                && copy.received_bytes > progress.highest_bytes
            {
                (progress.highest_bytes, progress.since) = (copy.received_bytes, now);
            }
        }
    }

    /// Forgets the nodes and voters that are not in the topology, and have long been silent.
    fn prune(&mut self, topology: &Topology, now: Time) {
        let is_recent = |at: Time| now.saturating_sub(at) < timing::GIVE_UP_AFTER;
        let count = self.nodes.len();
        self.nodes.retain(|id, heard| is_recent(heard.received_at) || topology.node(*id).is_some());
        if self.nodes.len() < count {
            self.addresses.retain(|(_, id)| self.nodes.contains_key(id));
            self.votes.retain(|(_, id)| self.nodes.contains_key(id));
        }
        self.voters.retain(|id, at| is_recent(*at) || topology.voter(*id).is_some());
        if self.activities.len() > self.nodes.len() {
            self.activities.retain(|id, _| self.nodes.contains_key(id));
        }
    }

    /// A node that lacks the term still has a lease, and may grant locks until it learns of it.
    fn watch_quiet(&mut self, topology: &Topology, now: Time) {
        let Some(term) = topology.fields.quiet_period().map(|period| period.term) else { return };
        if self.quiet.is_none_or(|(known, _)| known != term)
            && self.surveyed_epoch.max(self.oldest_epoch(topology)) >= term
        {
            self.quiet = Some((term, now));
        }
    }

    /// The lowest epoch that this node has heard from the nodes that are up.
    pub(crate) fn oldest_epoch(&self, topology: &Topology) -> Epoch {
        let up = topology.nodes.iter().filter(|node| node.is_up);
        let epochs = up.map(|node| self.heartbeat(node.id).map_or(0, |heard| heard.epoch));
        epochs.fold(topology.epoch, Epoch::min)
    }

    /// How long all nodes that are up have known the quiet period with this term.
    pub(crate) fn time_in_quiet(&self, term: Epoch, now: Time) -> Duration {
        let since = self.quiet.filter(|(known, _)| *known == term);
        since.map_or(Duration::ZERO, |(_, since)| now.saturating_sub(since))
    }

    /// The newest load report of a node, or zeros.
    pub fn activity(&self, node: NodeId) -> NodeActivity {
        self.activities.get(&node).copied().unwrap_or_default()
    }

    /// The progress that the primary `target` has reported for a hand-over, if it has begun.
    pub fn copy(&self, target: NodeId, handover: u64) -> Option<CopyProgress> {
        self.activity(target).copy.filter(|copy| copy.handover == handover)
    }

    /// How long this node has known the newest topology.
    pub fn time_without_change(&self, now: Time) -> Duration {
        now.saturating_sub(self.learned_at)
    }

    /// Whether the slot was pinned to the group less than [`timing::HOT_SLOT_STAY`] ago.
    pub fn has_just_moved(&self, slot: u16, group: GroupId, now: Time) -> bool {
        self.hot_pins.get(&(slot, group)).is_some_and(|at| now < *at + timing::HOT_SLOT_STAY)
    }

    /// The live nodes that the clients' list names, with `--client-hashing`.
    pub fn listed_nodes(&self, topology: &Topology) -> impl Iterator<Item = NodeId> {
        self.listing.iter().flat_map(|listing| listing.nodes(topology)).flatten()
    }

    /// The newest heartbeat of a node.
    pub fn heartbeat(&self, node: NodeId) -> Option<&Heartbeat> {
        self.nodes.get(&node)?.heartbeat.as_ref()
    }

    /// The time since the newest heartbeat of a node has arrived.
    pub(crate) fn age(&self, node: NodeId, now: Time) -> Duration {
        self.nodes.get(&node).map_or(Duration::MAX, |it| now.saturating_sub(it.received_at))
    }

    /// All newest heartbeats that are not older than the failure timeout, except those of deaf
    /// nodes.
    pub fn live_heartbeats(&self, now: Time) -> impl Iterator<Item = &Heartbeat> {
        self.nodes.values().filter_map(move |heard| heard.live(timing::FAILURE_TIMEOUT, now))
    }

    /// All newest heartbeats that are not older than [`timing::LINK_TIMEOUT`].
    pub(crate) fn recent_heartbeats(&self, now: Time) -> impl Iterator<Item = &Heartbeat> {
        let recent =
            self.nodes.values().filter(move |it| now < it.received_at + timing::LINK_TIMEOUT);
        recent.filter_map(|heard| heard.heartbeat.as_ref())
    }

    /// Whether the node is among [`Self::recent_heartbeats`].
    pub(crate) fn is_recent(&self, node: NodeId, now: Time) -> bool {
        let heard = self.nodes.get(&node).filter(|heard| heard.heartbeat.is_some());
        heard.is_some_and(|heard| now < heard.received_at + timing::LINK_TIMEOUT)
    }

    /// The newest heartbeat of each member, and of each other node that was heard in the last
    /// [`timing::GIVE_UP_AFTER`].
    pub(crate) fn all_heartbeats(&self) -> impl Iterator<Item = &Heartbeat> + Clone {
        self.nodes.values().filter_map(|heard| heard.heartbeat.as_ref())
    }

    /// When the newest heartbeat of a node arrived, unless the node is deaf.
    pub(crate) fn live_at(&self, node: NodeId) -> Option<Time> {
        let heard = self.nodes.get(&node)?;
        heard.heartbeat.as_ref().filter(|it| !it.is_deaf).map(|_| heard.received_at)
    }

    /// The newest live heartbeat with the id of a voter.
    pub(crate) fn of_voter(&self, voter: VoterId, now: Time) -> Option<&Heartbeat> {
        let senders = self.senders(&self.votes, voter);
        let live = senders.filter(|heard| heard.live(timing::FAILURE_TIMEOUT, now).is_some());
        live.max_by_key(|heard| heard.received_at)?.heartbeat.as_ref()
    }

    /// Those of [`Self::recent_heartbeats`] that have the id of a voter.
    pub(crate) fn recent_of_voter(
        &self,
        voter: VoterId,
        now: Time,
    ) -> impl Iterator<Item = &Heartbeat> {
        let senders = self.senders(&self.votes, voter);
        let recent = senders.filter(move |it| now < it.received_at + timing::LINK_TIMEOUT);
        recent.filter_map(|heard| heard.heartbeat.as_ref())
    }

    /// The nodes that have `key` in one of the indexes.
    fn senders<'a, K: Ord + Clone>(
        &'a self,
        index: &'a BTreeSet<(K, NodeId)>,
        key: K,
    ) -> impl Iterator<Item = &'a LastHeartbeat> {
        let entries = index.range((key.clone(), NodeId(0))..=(key, NodeId(u64::MAX)));
        entries.filter_map(|(_, node)| self.nodes.get(node))
    }

    /// Whether another process has been heard at the address of a member since this one. A late
    /// heartbeat of a predecessor does not count.
    pub(crate) fn has_successor(&self, member: &Member) -> bool {
        self.successor_heard_at(member).is_some()
    }

    /// Whether that process was heard within the last three seconds.
    pub(crate) fn has_recent_successor(&self, member: &Member, now: Time) -> bool {
        self.successor_heard_at(member).is_some_and(|at| now < at + 3 * timing::LINK_TIMEOUT)
    }

    fn successor_heard_at(&self, member: &Member) -> Option<Time> {
        let own = self.nodes.get(&member.id)?;
        let own_address = own.heartbeat.as_ref().map_or(&member.address, |own| &own.address);
        let others = self.senders(&self.addresses, own_address.clone());
        let last = others.map(|other| other.received_at).max();
        last.filter(|at| *at > own.received_at + timing::FAILURE_TIMEOUT)
    }

    /// Where a member of the newest topology runs.
    pub(crate) fn location(&self, node: NodeId) -> Option<Location> {
        self.locations.get(&node).copied()
    }

    /// The newest report of a node.
    pub fn report(&self, node: NodeId) -> Option<&NodeReport> {
        self.heartbeat(node).map(|heartbeat| &heartbeat.report)
    }

    /// Nodes and voters that this voter has not heard for the failure timeout.
    pub fn silence(&self, topology: &Topology, now: Time) -> Silence {
        if self.time_as_judge(now) < timing::FAILURE_TIMEOUT {
            return Silence::default();
        }
        let is_silent = |at: Option<Time>| {
            at.is_some_and(|at| now.saturating_sub(at) >= timing::FAILURE_TIMEOUT)
        };
        let nodes = topology.nodes.iter().map(|node| node.id);
        let voters = topology.voters.iter().map(|voter| voter.id);
        Silence {
            nodes: nodes.filter(|id| is_silent(self.nodes.get(id).map(|heard| heard.at))).collect(),
            voters: voters.filter(|id| is_silent(self.voters.get(id).copied())).collect(),
        }
    }

    /// Nodes and voters that a majority of voters reports as silent. Old reports don't count: a
    /// leader that was suspended must not mark healthy nodes as down when it wakes up (section 6).
    pub fn agreed_silence(&self, topology: &Topology, now: Time) -> Silence {
        let recent =
            self.nodes.values().filter_map(|heard| heard.live(timing::REPORT_AGE_MAX, now));
        let heartbeats = recent.filter(|heartbeat| heartbeat.silence != Silence::default());
        let votes: BTreeMap<VoterId, &Silence> = heartbeats
            .filter_map(|heartbeat| Some((heartbeat.voter?, &heartbeat.silence)))
            .collect();
        if votes.is_empty() {
            return Silence::default();
        }
        let agree = |is_reported: &dyn Fn(&Silence) -> bool| {
            let agreeing = votes.iter().filter(|(_, silence)| is_reported(silence));
            topology.is_majority(&agreeing.map(|(voter, _)| *voter).collect())
        };
        let nodes = topology.nodes.iter().map(|node| node.id);
        let voters = topology.voters.iter().map(|voter| voter.id);
        Silence {
            nodes: nodes.filter(|id| agree(&|silence| silence.nodes.contains(id))).collect(),
            voters: voters.filter(|id| agree(&|silence| silence.voters.contains(id))).collect(),
        }
    }

    /// How long this node has known that the topology shows the node in its current state.
    pub fn time_in_state(&self, node: NodeId, now: Time) -> Duration {
        self.terms.get(&node).map_or(Duration::ZERO, |(_, since)| now.saturating_sub(*since))
    }

    /// How long this node has not heard a voter.
    pub fn voter_silence(&self, voter: VoterId, now: Time) -> Duration {
        let silence = self.voters.get(&voter).map_or(Duration::ZERO, |at| now.saturating_sub(*at));
        if self.time_as_judge(now) < timing::RETURN_TIME { Duration::ZERO } else { silence }
    }

    /// How long a hand-over has made no progress.
    pub fn time_without_progress(&self, handover: u64, now: Time) -> Duration {
        self.handovers
            .get(&handover)
            .map_or(Duration::ZERO, |progress| now.saturating_sub(progress.since))
    }

    /// How long this node has known a hand-over.
    pub fn time_in_handover(&self, handover: u64, now: Time) -> Duration {
        let progress = self.handovers.get(&handover);
        progress.map_or(Duration::ZERO, |progress| now.saturating_sub(progress.began))
    }

    /// Whether a hand-over between these groups may begin: not soon after one was cancelled.
    pub fn may_hand_over(&self, source: GroupId, target: GroupId, now: Time) -> bool {
        self.retries.allows((source, target), now)
    }
}

/// The parts of a heartbeat to which the leader must react at once.
fn urgent_fields(heartbeat: &Heartbeat) -> impl PartialEq + '_ {
    let NodeReport { intent, in_sync, ready, stalled, settings, .. } = &heartbeat.report;
    (intent, in_sync, ready, stalled, settings, &heartbeat.silence)
}
