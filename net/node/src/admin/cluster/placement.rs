//! The commands that control the placement of slots: `move`, `drain`, `unpin` and `cancel`.
//!
//! Each changes the placement in the topology, and the leader executes the moves. A move therefore
//! continues when the operator disconnects or this node fails.

use std::time::{Duration, Instant};

use ringcache_cluster::limits::SLOTS;
use ringcache_cluster::move_plan::{MovePlan, MovePreview, admit, bytes_of};
use ringcache_cluster::status::ClusterStatus;
use ringcache_cluster::verdict::{ClusterProblem, ClusterVerdict};
use ringcache_cluster::{
    GroupId, MoveDifference, NodeId, Observations, PlacementCommand, PlacementError, SlotRange,
    Topology, Transfer, settings,
};
use ringcache_monitor::admin::{MoveOptions, ProgressLine};
use serde::Serialize;

use super::{ClusterContext, POLL_INTERVAL, change, show, snapshot};
use crate::admin::node_names::{self, NamedNode};
use crate::admin::{AdminError, ProgressSink};
use crate::cluster::Cluster;

/// How long a command waits without progress of a move. It covers a failed hand-over and its first
/// retry.
const MOVE_PAUSE_MAX: Duration = Duration::from_secs(90);
/// How long `drain` waits for a node without slots to lose its roles. A new replica may need a full
/// copy first.
const ROLE_PAUSE_MAX: Duration = Duration::from_secs(600);
/// Time for each node to measure its memory again, and for its report to reach this node.
const REPORT_DELAY: Duration = Duration::from_millis(600);

/// The result of `move` and `drain`.
#[derive(Serialize)]
#[serde(untagged)]
pub enum MoveResult {
    /// With `--dry-run`.
    Preview(MovePreview),
    Done(ClusterStatus),
}

/// The work that a command still waits for.
struct Remaining {
    /// The slots that have to move, with their owners.
    slots: Vec<(SlotRange, GroupId)>,
    /// The next step, for the operator.
    step: &'static str,
}

impl Remaining {
    fn slots(slots: impl Iterator<Item = (SlotRange, GroupId)>) -> Self {
        Self { slots: slots.collect(), step: "slots have yet to move" }
    }

    fn step(step: &'static str) -> Self {
        Self { slots: vec![], step }
    }

    /// The next step, with the problem that may delay it.
    fn describe(&self, verdict: &ClusterVerdict) -> String {
        match verdict.main_problem() {
            Some(problem) if !verdict.has_majority => problem.text.clone(),
            Some(problem) => format!("{}, and {}", self.step, problem.text),
            None => self.step.to_owned(),
        }
    }
}

impl From<PlacementError> for AdminError {
    fn from(error: PlacementError) -> Self {
        Self::new(error)
    }
}

/// Moves slots to the group of a node, and waits until it has them.
pub fn move_slots(
    context: ClusterContext<'_>,
    sink: &mut ProgressSink<'_>,
    slots: &[(u16, u16)],
    node: &str,
    options: MoveOptions,
) -> Result<MoveResult, AdminError> {
    let (cluster, ranges) = (context.cluster, ranges(slots)?);
    let node = find_node(&snapshot(cluster)?.0, node)?;
    let commands: Vec<_> =
        ranges.iter().map(|range| PlacementCommand::Move(*range, node)).collect();
    if options.dry_run {
        return preview(cluster, &commands, options);
    }
    let group = commit(context, sink, &commands, options)?.group_of(node).map(|group| group.id);
    await_moves(cluster, sink, |topology| {
        let parts = ranges.iter().flat_map(|range| topology.slots.within(*range));
        let elsewhere: Vec<_> = parts.filter(|(_, owner)| *owner != group).collect();
        let pinned_to = |slot| topology.placement.pin_of(slot).map(|pin| pin.group);
        if elsewhere.iter().any(|(range, _)| pinned_to(range.first) != group) {
            let reason = "the move was cancelled, or its target was drained or lost: see `ringctl \
                cluster status`";
            return Err(AdminError::new(reason));
        }
        let owned = elsewhere.iter().filter_map(|(range, owner)| Some((*range, (*owner)?)));
        Ok((!elsewhere.is_empty()).then(|| Remaining::slots(owned)))
    })?;
    show(context).map(MoveResult::Done)
}

/// Moves the roles and slots of a node to others, and waits until it has none. With `cancel`, the
/// node gets its share again.
pub fn drain(
    context: ClusterContext<'_>,
    sink: &mut ProgressSink<'_>,
    node: Option<&str>,
    cancel: bool,
    options: MoveOptions,
) -> Result<MoveResult, AdminError> {
    let cluster = context.cluster;
    let node = match node {
        Some(name) => find_node(&snapshot(cluster)?.0, name)?,
        None => cluster.call(|node, _| node.id())?,
    };
    let command =
        if cancel { PlacementCommand::CancelDrain(node) } else { PlacementCommand::Drain(node) };
    if options.dry_run {
        return preview(cluster, &[command], options);
    }
    let options = MoveOptions { evict: options.evict || cancel, ..options };
    let ordered = commit(context, sink, &[command], options)?;
    if !cancel {
        let moved = await_moves(cluster, sink, |topology| remaining_on(node, &ordered, topology));
        end_drain_without_room(context, sink, node)?;
        moved?;
    }
    show(context).map(MoveResult::Done)
}

/// Cancels the drain of a node, and fails, if a target has found that it has no room.
pub(super) fn end_drain_without_room(
    context: ClusterContext<'_>,
    sink: &mut ProgressSink<'_>,
    node: NodeId,
) -> Result<(), AdminError> {
    let (topology, _) = snapshot(context.cluster)?;
    let mut refusals = context.cluster.call(|node, _| node.move_differences())?.into_iter();
    let refusal = refusals.find(|(_, it)| it.lacks_room && it.source == node);
    let Some((target, refusal)) = refusal.filter(|_| topology.is_drained(node)) else {
        return Ok(());
    };
    change(context, sink, |wanted, heard| {
        Ok(PlacementCommand::CancelDrain(node).apply(wanted, heard)?)
    })?;
    let text = ClusterProblem::of_difference(&topology, target, &refusal).text;
    Err(AdminError::new(format!(
        "{text}. The drain is cancelled: add a node or memory first. Nodes without -M make room \
         with --evict"
    )))
}

/// `ordered` is the topology in which the drain has begun.
fn remaining_on(
    node: NodeId,
    ordered: &Topology,
    topology: &Topology,
) -> Result<Option<Remaining>, AdminError> {
    let was_up = ordered.is_up(node);
    if was_up && topology.node(node).is_some_and(|member| member.fields.is_stopped()) {
        let reason = "the cluster was stopped before the node was empty: start all nodes, and \
            draining continues";
        return Err(AdminError::new(reason));
    }
    // The drain continues if the primary was only silent for a moment.
    let is_awaited = topology.led_by(node).is_some() && topology.last_loss().is_some();
    let has_returned = topology.node(node).is_some_and(|it| it.is_up && it.term > ordered.epoch);
    if was_up && has_returned && topology.last_loss() > Some(ordered.epoch) {
        let reason = "a group has lost its records during the drain: see `ringctl cluster status`";
        return Err(AdminError::new(reason));
    }
    if was_up && !topology.is_up(node) && !is_awaited {
        let reason = "the node has failed or was stopped before it was empty: see `ringctl \
            cluster status`";
        return Err(AdminError::new(reason));
    }
    let Some(member) = topology.node(node) else { return Ok(None) };
    if !topology.is_drained(node) {
        return Err(AdminError::new("another operator has cancelled this"));
    }
    let Some(group) = topology.group_of(node) else {
        let votes = topology.voters.iter().any(|voter| voter.address == member.address);
        return Ok(votes.then(|| Remaining::step("the node has yet to give up its vote")));
    };
    let own = topology.slots.of_group(group.id).map(|range| (range, group.id));
    Ok(Some(match (topology.is_leaving(group), group.primary == node) {
        (true, _) => Remaining::slots(own),
        (false, true) => Remaining::step("a replica has yet to take over the role of primary"),
        (false, false) => Remaining::step("another replica has yet to take the node's place"),
    }))
}

/// Lets the leader move these slots again.
pub fn unpin(
    context: ClusterContext<'_>,
    sink: &mut ProgressSink<'_>,
    slots: &[(u16, u16)],
) -> Result<ClusterStatus, AdminError> {
    let commands: Vec<_> = ranges(slots)?.into_iter().map(PlacementCommand::Unpin).collect();
    change(context, sink, |wanted, observations| apply(&commands, None, wanted, observations))?;
    show(context)
}

/// Stops all moves.
pub fn cancel(
    context: ClusterContext<'_>,
    sink: &mut ProgressSink<'_>,
) -> Result<ClusterStatus, AdminError> {
    change(context, sink, |wanted, observations| {
        Ok(PlacementCommand::Cancel.apply(wanted, observations)?)
    })?;
    show(context)
}

/// Checks the ranges, sorts them, and merges those that overlap or are adjacent.
fn ranges(slots: &[(u16, u16)]) -> Result<Vec<SlotRange>, AdminError> {
    let (mut sorted, mut ranges) = (slots.to_vec(), Vec::<SlotRange>::new());
    sorted.sort_unstable();
    for (first, last) in sorted {
        let range = SlotRange::between(first, last.saturating_add(1));
        let range =
            range.ok_or_else(|| AdminError::new(format!("slots are 0 to {}", SLOTS - 1)))?;
        match ranges.last_mut() {
            Some(before) if first <= before.end() => {
                before.count = before.count.max(range.end() - before.first)
            }
            _ => ranges.push(range),
        }
    }
    Ok(ranges)
}

/// Finds a node by any name of its host: with either of its ports, or alone if that is unique.
fn find_node(topology: &Topology, name: &str) -> Result<NodeId, AdminError> {
    let nodes = topology.nodes.iter();
    let named: Vec<_> = nodes
        .clone()
        .map(|node| NamedNode { address: &node.address, client_port: Some(node.client_port) })
        .collect();
    let found = node_names::matches(name, &named);
    // A restarted node comes after its predecessor.
    nodes.rev().find(|node| found == [&*node.address]).map(|node| node.id).ok_or_else(|| {
        let all: Vec<&str> = named.iter().map(|node| node.address).collect();
        let hint = match found.len() {
            0 => format!("the nodes are {}", all.join(", ")),
            _ => format!("it fits {}", found.join(", ")),
        };
        AdminError::new(format!("{name} does not name one node; {hint}"))
    })
}

fn apply(
    commands: &[PlacementCommand],
    move_rate: Option<u64>,
    wanted: &mut Topology,
    observations: &Observations,
) -> Result<(), AdminError> {
    if let Some(rate) = move_rate {
        settings::set(&mut wanted.settings, "move-rate", &rate.to_string())
            .map_err(AdminError::new)?;
    }
    Ok(commands.iter().try_for_each(|command| command.apply(wanted, observations))?)
}

fn preview(
    cluster: &Cluster,
    commands: &[PlacementCommand],
    options: MoveOptions,
) -> Result<MoveResult, AdminError> {
    let (mut wanted, observations) = snapshot(cluster)?;
    apply(commands, options.move_rate, &mut wanted, &observations)?;
    Ok(MoveResult::Preview(MovePlan::of(&wanted, &observations).describe()))
}

fn commit(
    context: ClusterContext<'_>,
    sink: &mut ProgressSink<'_>,
    commands: &[PlacementCommand],
    options: MoveOptions,
) -> Result<Topology, AdminError> {
    if !options.evict && commands.iter().any(|it| matches!(it, PlacementCommand::Drain(_))) {
        // A script may drain a node right after it has filled the cache, or drained another one.
        std::thread::sleep(REPORT_DELAY);
    }
    change(context, sink, |wanted, observations| {
        let before = wanted.placement.clone();
        apply(commands, options.move_rate, wanted, observations)?;
        admit(&before, wanted, observations, options.evict).map_err(AdminError::new)
    })
}

/// Reports progress until nothing remains.
fn await_moves(
    cluster: &Cluster,
    sink: &mut ProgressSink<'_>,
    remaining: impl Fn(&Topology) -> Result<Option<Remaining>, AdminError>,
) -> Result<(), AdminError> {
    let (mut version, mut total_bytes, mut done_bytes) = (0, 0, 0);
    let (mut last, mut moved_at) = (None, Instant::now());
    let earlier = cluster.call(|node, _| node.move_differences())?;
    loop {
        version = cluster.routing.await_change(version, POLL_INTERVAL);
        let (topology, observations) = snapshot(cluster)?;
        let Some(remaining) = remaining(&topology)? else { return Ok(()) };
        check_copies(cluster, &earlier, &remaining, &topology)?;
        let reason = remaining.describe(&cluster.call(|node, now| ClusterVerdict::of(node, now))?);
        sink.wait_for(&reason)?;
        let ranges = remaining.slots;
        let bytes = |(range, owner): &(SlotRange, GroupId)| {
            bytes_of(&topology, &observations, *owner, range.count)
        };
        let left_bytes: u64 = ranges.iter().map(bytes).sum();
        let received = received_bytes(&ranges, &topology, &observations);
        total_bytes = left_bytes.max(total_bytes);
        done_bytes = (total_bytes - left_bytes.saturating_sub(received)).max(done_bytes);
        sink.report(|| ProgressLine {
            phase: "moving".into(),
            done_bytes,
            total_bytes,
            ..ProgressLine::default()
        })?;
        // These slots may also wait for other hand-overs of the same groups.
        let copies =
            topology.groups.iter().filter_map(|group| observations.activity(group.primary).copy);
        let state = (ranges.clone(), copies.map(|copy| copy.received_bytes).collect::<Vec<_>>());
        if last.as_ref() != Some(&state) {
            (last, moved_at) = (Some(state), Instant::now());
        }
        let timeout = if ranges.is_empty() { ROLE_PAUSE_MAX } else { MOVE_PAUSE_MAX };
        if moved_at.elapsed() >= timeout {
            return Err(AdminError::new(format!(
                "no progress for {} s: {reason}. The log of the receiving node may say more. The \
                 cluster keeps trying until you run `ringctl cluster cancel`",
                timeout.as_secs()
            )));
        }
    }
}

/// Fails if a copy of the remaining slots has differed from its source. The `earlier` differences
/// precede the command, and count only if no further copy follows them.
fn check_copies(
    cluster: &Cluster,
    earlier: &[(NodeId, MoveDifference)],
    remaining: &Remaining,
    topology: &Topology,
) -> Result<(), AdminError> {
    for known @ (target, difference) in cluster.call(|node, _| node.move_differences())? {
        let source = topology.led_by(difference.source).map(|group| group.id);
        let is_awaited = remaining.slots.iter().any(|(range, owner)| {
            Some(*owner) == source && range.overlap(difference.slots).is_some()
        });
        if is_awaited && (difference.is_final() || !earlier.contains(&known)) {
            let problem = ClusterProblem::of_difference(topology, target, &difference);
            return Err(AdminError::new(format!("{}: {}", problem.text, problem.advice)));
        }
    }
    Ok(())
}

/// The bytes that running hand-overs have copied from the owners of these slots.
fn received_bytes(
    ranges: &[(SlotRange, GroupId)],
    topology: &Topology,
    observations: &Observations,
) -> u64 {
    let copies = topology.handovers.iter().filter_map(|handover| match handover.transfer {
        Transfer::Slots { source, target, .. }
            if ranges.iter().any(|(_, owner)| source == Some(*owner)) =>
        {
            observations.copy(topology.group(target)?.primary, handover.number)
        }
        _ => None,
    });
    copies.map(|copy| copy.received_bytes).sum()
}
