//! The inputs of the planning rules, and the questions that several of them ask.

use std::cell::OnceCell;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use crate::format;
use crate::heartbeat::{Heartbeat, Intent, NodeLoad, NodeReport, Silence};
use crate::ids::{Address, NodeId, Time, VoterId};
use crate::location::{Closeness, Crowd, Location};
use crate::observations::Observations;
use crate::timing;
use crate::topology::limits::FOUNDERS_MAX;
use crate::topology::{Balancing, Group, Member, Topology, WithoutMajority};

pub(super) struct View<'a> {
    pub topology: &'a Topology,
    pub observations: &'a Observations,
    pub silence: Silence,
    pub now: Time,
    answers: SavedAnswers<'a>,
}

/// The answers that depend on all nodes. Each is computed at most once in a plan.
#[derive(Default)]
struct SavedAnswers<'a> {
    is_calm: OnceCell<bool>,
    /// The fewest and the most replicas of any group.
    replica_counts: OnceCell<(usize, usize)>,
    crowd: OnceCell<Crowd>,
    claimed: OnceCell<BTreeSet<NodeId>>,
    holders: OnceCell<BTreeMap<Legacy, Vec<&'a Member>>>,
    spares: OnceCell<Vec<&'a Member>>,
    listed: OnceCell<Vec<Option<NodeId>>>,
}

/// Something that a restarted process has in common with its predecessor.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Legacy {
    Address(Address),
    Directory(VoterId),
    /// The memory file of this process.
    Records(NodeId),
}

impl Legacy {
    fn all_of(node: &Member, records: Option<NodeId>) -> impl Iterator<Item = Self> {
        let files = [node.fields.directory().map(Self::Directory), records.map(Self::Records)];
        files.into_iter().flatten().chain([Self::Address(node.address.clone())])
    }
}

impl<'a> View<'a> {
    pub fn new(
        topology: &'a Topology,
        observations: &'a Observations,
        silence: Silence,
        now: Time,
    ) -> Self {
        Self { topology, observations, silence, now, answers: SavedAnswers::default() }
    }

    pub fn is_silent(&self, node: NodeId) -> bool {
        self.silence.nodes.contains(&node)
    }

    pub fn live(&self) -> impl Iterator<Item = &'a Heartbeat> {
        self.observations.live_heartbeats(self.now)
    }

    pub fn is_live(&self, node: NodeId) -> bool {
        let heard_at = self.observations.live_at(node);
        heard_at.is_some_and(|at| self.now.saturating_sub(at) < timing::FAILURE_TIMEOUT)
    }

    /// The newest report of a node that is up. A deaf primary hears no replica either. If it could
    /// remove all of them from the in-sync set, no replica could take over.
    pub fn report(&self, node: NodeId) -> Option<&NodeReport> {
        let heartbeat = self.observations.heartbeat(node).filter(|heartbeat| !heartbeat.is_deaf);
        heartbeat.filter(|_| self.topology.is_up(node)).map(|heartbeat| &heartbeat.report)
    }

    pub fn intent(&self, node: NodeId) -> Intent {
        self.observations.report(node).map_or(Intent::Stay, |report| report.intent)
    }

    /// Whether the node may get another role.
    pub fn is_staying(&self, node: NodeId) -> bool {
        self.intent(node) == Intent::Stay && !self.topology.is_drained(node)
    }

    /// Whether neither node reports that the other one does not answer.
    pub fn are_linked(&self, first: NodeId, second: NodeId) -> bool {
        let reaches = |from, to| {
            let heartbeat = self.observations.heartbeat(from);
            heartbeat.is_none_or(|heartbeat| heartbeat.fields.unreachable().all(|it| it != to))
        };
        reaches(first, second) && reaches(second, first)
    }

    /// Whether a member still has the records of a refused claim, which no replica may copy.
    fn is_dropping_records(&self, node: NodeId) -> bool {
        let report = self.observations.heartbeat(node).and_then(|it| it.fields.restart_report());
        report.is_some_and(|report| report.has_unaccepted_records)
    }

    pub fn has_settled(&self, node: NodeId) -> bool {
        self.time_in_state(node) >= self.topology.settings.settling_time
    }

    /// Whether no node has joined or failed for the settling time, so that repairs may begin.
    pub fn is_calm(&self) -> bool {
        let is_calm = || self.topology.nodes.iter().all(|node| self.has_settled(node.id));
        *self.answers.is_calm.get_or_init(is_calm)
    }

    /// For how long more than an eighth of the nodes of a large cluster have had an older topology.
    pub fn spreading_for(&self) -> Option<Duration> {
        let (nodes, heard) = (&self.topology.nodes, self.observations);
        let is_behind = |node: &&Member| {
            heard.age(node.id, self.now) < timing::FAILURE_TIMEOUT
                && heard.heartbeat(node.id).is_some_and(|it| it.epoch < self.topology.epoch)
        };
        (nodes.len() > FOUNDERS_MAX && 8 * nodes.iter().filter(is_behind).count() > nodes.len())
            .then(|| heard.time_without_change(self.now))
    }

    /// The fewest and the most replicas of any group. Without groups, both are the wanted number.
    pub fn replica_counts(&self) -> (usize, usize) {
        *self.answers.replica_counts.get_or_init(|| {
            let counts = self.topology.groups.iter().map(|group| group.replicas.len());
            let wanted = usize::from(self.topology.settings.replicas);
            counts.clone().min().zip(counts.max()).unwrap_or((wanted, wanted))
        })
    }

    pub fn load(&self, group: &Group) -> NodeLoad {
        self.observations.activity(group.primary).load
    }

    pub fn known_location(&self, node: NodeId) -> Option<Location> {
        self.observations.location(node)
    }

    pub fn location(&self, node: NodeId) -> Location {
        self.known_location(node).unwrap_or_default()
    }

    /// The closeness of `node` to the other members of a group, except for `without`.
    pub fn closeness(&self, node: NodeId, group: &Group, without: NodeId) -> Closeness {
        let others = group.members().filter(|other| *other != node && *other != without);
        self.location(node).closeness(others.map(|other| self.location(other)))
    }

    /// Whether a replica shares more with its group than the best placed node could.
    pub fn may_be_misplaced(&self, replica: NodeId, group: &Group) -> bool {
        let others = group.members().filter(|it| *it != replica).map(|it| self.location(it));
        let all = || self.topology.nodes.iter().map(|node| self.location(node.id)).collect();
        let closeness = self.closeness(replica, group, replica);
        closeness > Closeness::default()
            && closeness > self.answers.crowd.get_or_init(all).least_closeness(others)
    }

    pub fn time_in_state(&self, node: NodeId) -> Duration {
        self.observations.time_in_state(node, self.now)
    }

    /// Whether the node is down and can no longer have a lease. "Down" was committed before this
    /// node learned it, and no heartbeat that was sent after the commit can be answered by a
    /// majority (section 5).
    pub fn can_be_replaced(&self, node: NodeId) -> bool {
        let needs_lease = self.topology.settings.without_majority == WithoutMajority::Stop;
        let wait = if needs_lease { timing::LEASE_WAIT } else { Duration::ZERO };
        !self.topology.is_up(node) && self.time_in_state(node) >= wait
    }

    /// Whether another process has the records of this member, and waits for its place.
    pub fn is_claimed(&self, node: NodeId) -> bool {
        let claimed = self.answers.claimed.get_or_init(|| {
            let heartbeats = self.observations.all_heartbeats();
            heartbeats.filter_map(|it| Some(self.topology.claimed_by(it)?.id)).collect()
        });
        claimed.contains(&node)
    }

    /// The members that are up and have this address or file.
    pub fn holders(&self, legacy: &Legacy) -> &[&'a Member] {
        let holders = self.answers.holders.get_or_init(|| {
            let mut holders = BTreeMap::<_, Vec<_>>::new();
            for node in self.topology.nodes.iter().filter(|node| node.is_up) {
                let all = Legacy::all_of(node, node.fields.claimed());
                all.for_each(|legacy| holders.entry(legacy).or_default().push(node));
            }
            holders
        });
        holders.get(legacy).map_or(&[], Vec::as_slice)
    }

    /// Whether the node is down, another process has its address, its directory or its memory file,
    /// and no claim is open. Recent heartbeats disprove that, unless the last announced the exit.
    pub fn was_restarted(&self, node: &Member) -> bool {
        !node.is_up
            && (!self.is_live(node.id) || self.intent(node.id) == Intent::Exit)
            && !self.is_claimed(node.id)
            && (Legacy::all_of(node, Some(node.id)).any(|it| !self.holders(&it).is_empty())
                || self.observations.has_successor(node))
    }

    /// The node of each entry of `client-servers`.
    pub fn listed(&self) -> &[Option<NodeId>] {
        let Some(listing) = &self.observations.listing else { return &[] };
        self.answers.listed.get_or_init(|| listing.nodes(self.topology))
    }

    pub fn is_listed(&self, node: NodeId) -> bool {
        self.listed().contains(&Some(node))
    }

    /// Whether a replica is drained, or needs a group of its own.
    pub fn must_leave(&self, replica: NodeId, group: &Group) -> bool {
        self.topology.is_drained(replica)
            || self.is_listed(replica)
                && self.is_listed(group.primary)
                && self.topology.settings.balance != Balancing::Off
    }

    /// Whether a node can get a role: it is up, has none, and is not about to leave. Just after
    /// the format has risen, its location may still be missing.
    pub fn is_free(&self, node: &Member) -> bool {
        node.is_up
            && !node.is_witness
            && self.topology.group_of(node.id).is_none()
            && (self.topology.format < format::WIDE || node.fields.machine().is_some())
            && !self.is_dropping_records(node.id)
            && self.is_staying(node.id)
    }

    /// The nodes that can get any role.
    pub fn spares(&self) -> impl Iterator<Item = &'a Member> {
        let spares = self.answers.spares.get_or_init(|| {
            let free = self.topology.nodes.iter().filter(|node| self.is_free(node));
            free.filter(|node| !self.is_listed(node.id)).collect()
        });
        spares.iter().copied()
    }
}
