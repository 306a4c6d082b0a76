//! A primary's decisions about its group: which replicas are in sync, and when one of them can take
//! over its role.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::followers::{Followers, LogPosition};
use crate::heartbeat::CopyProgress;
use crate::ids::{Epoch, NodeId, Time};
use crate::node::ClusterNode;
use crate::timing;
use crate::topology::{Group, Handover, HandoverToken, Member, Topology, Transfer};

const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// How often a fenced primary checks whether its replicas have everything.
const FENCED_POLL_INTERVAL: Duration = Duration::from_millis(1);
/// Writes wait for a replica before it is in sync, so it must be no further behind than this.
const CANDIDATE_LAG_MAX: Duration = Duration::from_millis(100);

/// What the caller of [`GroupKeeper::step`] must do next.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum GroupStep {
    /// Wait for this time, or until the topology changes.
    Wait(Duration),
    /// Wait until every worker has had a turn.
    AwaitWorkers,
    /// Let the workers see the counted replicas, then read the position of each shard.
    NotePositions,
    /// Let the workers see the fence, wait until they have executed the writes that they accepted
    /// before it, then read the position of each shard.
    FinishWrites,
}

/// Keeps the in-sync set of this node's group, and prepares hand-overs of the primary's role.
#[derive(Debug, Default)]
pub struct GroupKeeper {
    /// The assignment and the group's term that the other fields are about.
    tenure: (u64, Epoch),
    /// By in-sync replica and shard.
    watches: BTreeMap<(NodeId, u16), Watch>,
    watched_at: Time,
    /// The progress of each replica at the last step.
    progress: BTreeMap<NodeId, u64>,
    /// Replicas that writes already wait for, and the positions that each must reach to be in sync.
    candidates: BTreeMap<NodeId, Option<Vec<LogPosition>>>,
    fence: Option<Fence>,
    last_step: Option<GroupStep>,
    lost: Vec<Member>,
}

#[derive(Debug, Default)]
struct Watch {
    progress: u64,
    /// How long the replica has been behind in this shard.
    behind: Duration,
    /// How much of that time has passed since it last advanced.
    stalled: Duration,
    /// Whether its lag was high when it last advanced, which shows that its link is only slow.
    is_congested: bool,
}

impl Watch {
    /// A replica that is behind is far better than none, so it stays while it advances. In
    /// `semi-sync` mode writes wait for it, so it may pause only if its link is slow.
    fn is_lost(&self, is_semi_sync: bool, has_diverged: bool) -> bool {
        match has_diverged || is_semi_sync && !self.is_congested {
            true => self.behind >= timing::FAILURE_TIMEOUT,
            false if is_semi_sync && self.behind >= timing::SEMI_SYNC_LAG_MAX => true,
            false => self.stalled >= timing::STALL_MAX,
        }
    }
}

#[derive(Debug)]
struct Fence {
    token: HandoverToken,
    since: Time,
    /// The end of the log, when all writes have finished.
    written: Option<Vec<LogPosition>>,
}

impl GroupKeeper {
    /// Decides the next step. `positions` is the result of the previous one, if it has any.
    pub fn step(
        &mut self,
        node: &mut ClusterNode,
        followers: &Followers,
        positions: Option<Vec<LogPosition>>,
        now: Time,
    ) -> GroupStep {
        self.note_positions(positions);
        let topology = node.topology().cloned();
        let led = topology.as_deref().and_then(|known| Some((known, known.led_by(node.id())?)));
        self.enter_tenure(node, led.map_or(0, |(_, group)| group.term));
        let step = led.and_then(|(topology, group)| {
            self.watch(node, group, followers, now);
            self.note_catch_up(node, topology, group, followers, now);
            let has_new_candidate = self.choose_candidates(node, topology, group, followers);
            self.request_change(node, topology, group, followers, now);
            let handover = self.hand_over(node, topology, group, followers, now);
            handover.or(has_new_candidate.then_some(GroupStep::NotePositions))
        });
        let step = step.unwrap_or_else(|| self.idle_step(node));
        *self.last_step.insert(step)
    }

    /// Removes and returns the replicas whose removal from the in-sync set was requested.
    pub fn take_lost(&mut self) -> Vec<Member> {
        std::mem::take(&mut self.lost)
    }

    fn note_positions(&mut self, positions: Option<Vec<LogPosition>>) {
        match (self.last_step, &mut self.fence) {
            (Some(GroupStep::FinishWrites), Some(fence)) => fence.written = positions,
            (Some(GroupStep::NotePositions), _) => {
                let new = self.candidates.values_mut().filter(|written| written.is_none());
                new.for_each(|written| written.clone_from(&positions));
            }
            _ => {}
        }
    }

    /// A candidate of an earlier term may have left the group for a while, and missed writes.
    fn enter_tenure(&mut self, node: &ClusterNode, term: Epoch) {
        let tenure = (node.ownership().assignment_number(), term);
        if tenure.0 != self.tenure.0 || term == 0 {
            self.watches.clear();
        }
        if tenure != self.tenure {
            (self.tenure, self.fence) = (tenure, None);
            self.candidates.values_mut().for_each(|written| *written = None);
        }
    }

    /// Lag only counts while the workers of this node run. Otherwise a blocked primary
    /// would remove the replicas that must take over from it.
    fn idle_step(&self, node: &ClusterNode) -> GroupStep {
        let has_suspect = self.watches.values().any(|watch| !watch.behind.is_zero());
        match has_suspect && self.last_step != Some(GroupStep::AwaitWorkers) {
            true => GroupStep::AwaitWorkers,
            false if has_suspect => GroupStep::Wait(POLL_INTERVAL),
            false => GroupStep::Wait(Self::pause(node)),
        }
    }

    /// The position of a replica matters only if there are several. A primary whose replicas keep
    /// up looks at them less often, unless writes wait for them and the cluster is small.
    fn pause(node: &ClusterNode) -> Duration {
        let Some(topology) = node.topology() else { return POLL_INTERVAL };
        let is_settled = |group: &Group| {
            !(topology.settings.is_semi_sync && node.mesh().is_full(topology))
                && group.in_sync == group.replicas
                && topology.handovers.is_empty()
        };
        match topology.group_of(node.id()) {
            Some(group) if group.primary == node.id() && is_settled(group) => {
                timing::REPORT_AGE_MAX
            }
            Some(group) if group.replicas.len() > usize::from(group.primary != node.id()) => {
                POLL_INTERVAL
            }
            _ => timing::IDLE_POLL_INTERVAL,
        }
    }

    fn watch(&mut self, node: &ClusterNode, group: &Group, followers: &Followers, now: Time) {
        // A longer gap means that this node did not run.
        let elapsed = now.saturating_sub(self.watched_at).min(timing::REPORT_AGE_MAX);
        self.watched_at = now;
        self.watches.retain(|(replica, _), _| group.in_sync.contains(replica));
        for replica in group.in_sync.iter().filter(|_| node.ownership().is_acting_primary()) {
            for shard in 0..followers.shards {
                let link = followers.links.get(&(*replica, shard));
                let is_new = !self.watches.contains_key(&(*replica, shard));
                let watch = self.watches.entry((*replica, shard)).or_default();
                let is_behind = !is_new && link.is_none_or(|it| it.lag > timing::FAILURE_TIMEOUT);
                let progress = link.map_or(watch.progress, |link| link.progress);
                let is_stalled = is_behind && progress == watch.progress;
                let add = |time, counts| if counts { time + elapsed } else { Duration::ZERO };
                let (behind, stalled) = (watch.behind, watch.stalled);
                let near = CANDIDATE_LAG_MAX + 2 * followers.round_trip(*replica);
                let advanced = link.filter(|_| progress != watch.progress);
                *watch = Watch {
                    progress,
                    is_congested: advanced.map_or(watch.is_congested, |link| link.lag > near),
                    behind: add(behind, is_behind),
                    stalled: add(stalled, is_stalled),
                };
            }
        }
    }

    /// While a replica catches up, this node delays its exit, and the leader keeps the hand-over.
    fn note_catch_up(
        &mut self,
        node: &mut ClusterNode,
        topology: &Topology,
        group: &Group,
        followers: &Followers,
        now: Time,
    ) {
        let progress = group.replicas.iter().map(|it| (*it, followers.progress(*it))).collect();
        let before = std::mem::replace(&mut self.progress, progress);
        let is_catching_up = |(replica, before): (&NodeId, &u64)| {
            followers.progress(*replica) > *before && !can_take_over(followers, *replica)
        };
        if !before.iter().any(is_catching_up) {
            return;
        }
        node.note_catch_up(now);
        if let Some(handover) = role_handover(topology, group) {
            let (handover, received_bytes) = (handover.number, now.as_millis() as u64);
            node.report().set_copy(CopyProgress { handover, received_bytes, expected_bytes: 0 });
        }
    }

    /// Makes writes wait for the replicas that are nearly in sync. Returns whether one of them is
    /// new: it must also receive every earlier write.
    fn choose_candidates(
        &mut self,
        node: &mut ClusterNode,
        topology: &Topology,
        group: &Group,
        followers: &Followers,
    ) -> bool {
        let can_join = |replica: &&NodeId| {
            node.ownership().is_acting_primary()
                && is_present(node, topology, **replica)
                && followers.is_close_behind(**replica, CANDIDATE_LAG_MAX)
        };
        let chosen: BTreeSet<NodeId> =
            group.replicas.difference(&group.in_sync).filter(can_join).copied().collect();
        self.candidates.retain(|replica, _| chosen.contains(replica));
        chosen.iter().for_each(|replica| _ = self.candidates.entry(*replica).or_default());
        node.set_candidates(chosen);
        self.candidates.values().any(Option::is_none)
    }

    fn request_change(
        &mut self,
        node: &mut ClusterNode,
        topology: &Topology,
        group: &Group,
        followers: &Followers,
        now: Time,
    ) {
        let is_lost = |replica: &NodeId| {
            let mut watches = self.watches.range((*replica, 0)..=(*replica, u16::MAX));
            let has_diverged = followers.diverged.contains(replica);
            !is_present(node, topology, *replica)
                || watches.any(|(_, it)| it.is_lost(topology.settings.is_semi_sync, has_diverged))
        };
        let has_caught_up = |(replica, written): &(&NodeId, &Option<Vec<LogPosition>>)| {
            written.as_ref().is_some_and(|written| followers.has_reached(**replica, written))
        };
        let (lost, mut in_sync): (BTreeSet<_>, BTreeSet<_>) =
            group.in_sync.iter().copied().partition(is_lost);
        in_sync.extend(self.candidates.iter().filter(has_caught_up).map(|(replica, _)| *replica));
        if in_sync != group.in_sync && node.request_in_sync(in_sync, now) {
            self.lost = lost.iter().filter_map(|lost| topology.node(*lost)).cloned().collect();
        }
    }

    /// If the topology hands the role over: stops serving, and reports "ready" when all in-sync
    /// replicas have everything.
    fn hand_over(
        &mut self,
        node: &mut ClusterNode,
        topology: &Topology,
        group: &Group,
        followers: &Followers,
        now: Time,
    ) -> Option<GroupStep> {
        let handover = role_handover(topology, group)?;
        let token = topology.token(handover).filter(|_| node.ownership().is_acting_primary())?;
        self.fence.take_if(|fence| fence.token != token);
        if self.fence.is_none() && !group.in_sync.iter().all(|it| can_take_over(followers, *it)) {
            return None;
        }
        let fence = self.fence.get_or_insert(Fence { token, since: now, written: None });
        let Some(written) = &fence.written else {
            return node.fence(token, now).then_some(GroupStep::FinishWrites);
        };
        if group.in_sync.iter().all(|replica| followers.has_reached(*replica, written)) {
            node.report_ready(token, now);
            return None;
        }
        // After this time the leader cancels the hand-over.
        (now < fence.since + timing::FENCE_TIMEOUT).then_some(GroupStep::Wait(FENCED_POLL_INTERVAL))
    }
}

fn role_handover<'t>(topology: &'t Topology, group: &Group) -> Option<&'t Handover> {
    let is_own =
        |transfer: &_| matches!(transfer, Transfer::Role { group: id, .. } if *id == group.id);
    topology.handovers.iter().find(|handover| is_own(&handover.transfer))
}

/// With a lagging replica the fence would time out, and a retry waits for 10 s or more.
fn can_take_over(followers: &Followers, replica: NodeId) -> bool {
    followers.is_close_behind(replica, timing::FENCE_TIMEOUT / 2)
}

/// Whether a replica is up and answers this node. Without writes, no lag shows a broken link.
fn is_present(node: &ClusterNode, topology: &Topology, replica: NodeId) -> bool {
    topology.is_up(replica) && !node.contacts().unreachable().contains(&replica)
}
