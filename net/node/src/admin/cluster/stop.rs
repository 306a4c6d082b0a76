//! `ringctl cluster stop`. The node that receives it first connects to all others, because a node
//! that is stopping accepts no connection. Then it requests the stop, and collects the outcome of
//! each save. Its own process ends last.
//!
//! A node keeps the connection open after its reply. The kernel closes it when it has released the
//! memory of the process, together with its ports and locks. Only then has the node ended.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::sync::mpsc::{self, Receiver, Sender};
use std::time::{Duration, Instant};

use ringcache_cluster::verdict::NOTICE_TIME;
use ringcache_cluster::{ClusterNode, Member, NodeId, StopError, Time, Topology};
use ringcache_monitor::admin::{
    AdminReply, FailureCode, SaveOutcome, SaveProgress, SaveQuery, StopSummary, StoppedNode,
};
use serde_json::json;

use super::{ClusterContext, POLL_INTERVAL, await_topology, snapshot};
use crate::admin::members::MemberDialler;
use crate::admin::{AdminError, ProgressSink};
use crate::cluster::Cluster;
use crate::threads;

/// Time between two signs of life of a node whose save is awaited.
const SIGN_INTERVAL: Duration = Duration::from_millis(500);
/// How long such a node may be silent.
const SILENCE_MAX: Duration = Duration::from_secs(20);
/// A node that still serves this long after the stop was agreed has not learned of it.
const REACTION_TIME_MAX: Duration = Duration::from_secs(20);
/// How long the kernel may take to release the memory of a node that has saved.
const EXIT_TIME_MAX: Duration = Duration::from_secs(120);

/// The latest news of a node.
#[derive(Clone, Debug, PartialEq, Eq)]
enum NodeState {
    Connecting,
    Serving,
    Saving,
    Ended(SaveOutcome),
}

/// The states of the other nodes. Their connections close soon after this is dropped.
struct Watches {
    states: BTreeMap<NodeId, NodeState>,
    news: Receiver<(NodeId, NodeState)>,
}

/// Answers a [`SaveQuery`].
pub(in crate::admin) fn await_save(
    cluster: &Cluster,
    sink: &mut ProgressSink<'_>,
) -> Result<SaveOutcome, AdminError> {
    let watch = cluster.saves.watch();
    // The second watch keeps the process alive until the result has been sent.
    sink.delay_exit(cluster.saves.watch());
    let mut outcome: Option<SaveOutcome> = None;
    loop {
        let (stopping, ends_last) = (cluster.is_retiring(), cluster.saves.has_command());
        let status = json!(SaveProgress { stopping, ends_last });
        sink.send(&AdminReply::Status { status })?;
        if let Some(outcome) = outcome {
            return Ok(outcome);
        }
        outcome = watch.outcome_within(SIGN_INTERVAL);
    }
}

/// Stops all nodes. Without `force`, nothing stops if records would be lost.
pub(in crate::admin) fn stop(
    context: ClusterContext<'_>,
    sink: &mut ProgressSink<'_>,
    force: bool,
) -> Result<StopSummary, AdminError> {
    let cluster = context.cluster;
    let own_save = cluster.saves.watch_as_command();
    sink.delay_exit(cluster.saves.watch());
    let (own, (before, _)) = (cluster.call_surveyed(|node, _| node.id())?, snapshot(cluster)?);
    let mut watches = Watches::start(&before, own, context.members)?;
    while let Some(node) = watches.find(&before, &NodeState::Connecting) {
        sink.wait_for(&format!("connecting to {}", node.address))?;
        watches.update();
    }
    if let Some(obstacle) = obstacle(&before, &watches.states).filter(|_| !force) {
        return Err(AdminError::new(format!(
            "nothing was stopped: {obstacle}. Run `ringctl cluster wait` first, or add --force to \
             stop the other nodes"
        )));
    }
    request_stop(cluster, sink, force)?;
    let (agreed_at, (after, _)) = (Instant::now(), snapshot(cluster)?);
    loop {
        let is_in_time = agreed_at.elapsed() < REACTION_TIME_MAX;
        let serving = watches.find(&before, &NodeState::Serving).filter(|_| is_in_time);
        let Some(node) = watches.find(&before, &NodeState::Saving).or(serving) else { break };
        sink.wait_for(&format!("{} has yet to save its records and exit", node.address))?;
        watches.update();
    }
    let own_state = loop {
        match own_save.outcome_within(POLL_INTERVAL) {
            Some(outcome) => break NodeState::Ended(outcome),
            None if !cluster.is_retiring() && agreed_at.elapsed() >= REACTION_TIME_MAX => {
                break NodeState::Serving;
            }
            None => sink.wait_for("this node has yet to save its records")?,
        }
    };
    watches.states.insert(own, own_state);
    Ok(summary(&after, &watches.states, force))
}

/// Returns when this node has applied the topology that stops the cluster.
fn request_stop(
    cluster: &Cluster,
    sink: &mut ProgressSink<'_>,
    force: bool,
) -> Result<(), AdminError> {
    let began = Instant::now();
    let request = move |node: &mut ClusterNode, now: Time| {
        // A change of the settings voids a request.
        if !node.is_stopped() && !node.has_stop_request() {
            match node.request_stop(force, now) {
                // The next heartbeat of a node that has just joined may be on its way.
                Err(StopError::Unsettled(_)) if began.elapsed() < 2 * NOTICE_TIME => {}
                Err(error) => return Err(AdminError::new(format!("nothing was stopped: {error}"))),
                Ok(()) => {}
            }
        }
        Ok(node.is_stopped().then_some(()))
    };
    let agreed = await_topology(cluster, sink, || cluster.call(request)?);
    if agreed.is_err() {
        // A command that has failed must not take effect hours later, when the voters return.
        cluster.call(|node, _| node.withdraw_stop())?;
    }
    agreed
}

/// Why a stop would lose records or leave a node running. A replica or spare that is down is no
/// obstacle, because a primary has everything.
fn obstacle(topology: &Topology, states: &BTreeMap<NodeId, NodeState>) -> Option<String> {
    topology.nodes.iter().find_map(|Member { id, address, is_up, .. }| match states.get(id) {
        Some(NodeState::Ended(SaveOutcome::Unknown { reason })) => {
            Some(format!("{address} does not answer ({reason})"))
        }
        Some(NodeState::Saving | NodeState::Ended(_)) => Some(format!("{address} is stopping")),
        _ if !is_up && topology.led_by(*id).is_some() => {
            Some(format!("the primary {address} is down"))
        }
        _ => None,
    })
}

fn summary(topology: &Topology, states: &BTreeMap<NodeId, NodeState>, force: bool) -> StopSummary {
    let unknown = |reason: &str| SaveOutcome::Unknown { reason: reason.to_owned() };
    let describe = |member: &Member| {
        let outcome = match states.get(&member.id) {
            Some(NodeState::Ended(outcome)) => outcome.clone(),
            Some(_) => unknown("it has not learned of the stop, and still runs"),
            None if member.is_up => unknown("it has joined during the command"),
            None => SaveOutcome::Skipped { reason: "it was down".to_owned() },
        };
        let is_primary = topology.led_by(member.id).is_some();
        StoppedNode { address: member.address.to_string(), is_primary, outcome }
    };
    let is_relevant = |it: &&Member| it.is_up || topology.group_of(it.id).is_some();
    let nodes: Vec<_> = topology.nodes.iter().filter(is_relevant).map(describe).collect();
    let is_done = |node: &StoppedNode| match node.outcome {
        SaveOutcome::Saved { .. } => true,
        SaveOutcome::Skipped { .. } => force || !node.is_primary,
        SaveOutcome::Failed { .. } | SaveOutcome::Unknown { .. } | SaveOutcome::Other => false,
    };
    StopSummary { is_complete: nodes.iter().all(is_done), nodes }
}

impl Watches {
    /// Starts a thread for each other node that is up.
    fn start(
        topology: &Topology,
        own: NodeId,
        members: &MemberDialler,
    ) -> Result<Self, AdminError> {
        let (sender, news) = mpsc::channel();
        let mut states = BTreeMap::new();
        for member in topology.nodes.iter().filter(|it| it.is_up && it.id != own) {
            states.insert(member.id, NodeState::Connecting);
            let (member, members, sender) = (member.clone(), members.clone(), sender.clone());
            let started = threads::spawn("stop", move || follow(&member, &members, &sender));
            started.map_err(|error| AdminError::new(format!("cannot start a thread: {error}")))?;
        }
        Ok(Self { states, news })
    }

    fn find<'t>(&self, topology: &'t Topology, state: &NodeState) -> Option<&'t Member> {
        topology.nodes.iter().find(|member| self.states.get(&member.id) == Some(state))
    }

    /// Waits briefly for news.
    fn update(&mut self) {
        let first = self.news.recv_timeout(POLL_INTERVAL);
        self.states.extend(first.into_iter().chain(self.news.try_iter()));
    }
}

/// Reports the states of a node until it has ended, or nobody listens.
fn follow(member: &Member, members: &MemberDialler, news: &Sender<(NodeId, NodeState)>) {
    let report = |state| news.send((member.id, state)).map_err(AdminError::new);
    // Two nodes that both execute the command must not wait for each other's end.
    let ends_last = Cell::new(false);
    let on_sign = |reply| {
        let AdminReply::Status { status } = reply else { return Ok(()) };
        let progress: SaveProgress = serde_json::from_value(status).map_err(AdminError::new)?;
        ends_last.set(progress.stopping && progress.ends_last);
        report(if progress.stopping { NodeState::Saving } else { NodeState::Serving })
    };
    let outcome = members.connect(&member.address, SILENCE_MAX).and_then(|mut connection| {
        let outcome = connection.ask(&SaveQuery, on_sign)?;
        let mut has_ended = || {
            connection.stream().set_timeout(Some(EXIT_TIME_MAX)).is_ok() && connection.is_closed()
        };
        if !ends_last.get() && !has_ended() {
            return Err(AdminError::new("it has stopped serving, but its process still runs"));
        }
        Ok(outcome)
    });
    let outcome = outcome.unwrap_or_else(|error| SaveOutcome::Unknown {
        reason: match error.0.code {
            FailureCode::UnknownRequest => "its version is too old: upgrade it".to_owned(),
            _ => error.0.reason,
        },
    });
    // Fails only if the command has ended.
    let _ = report(NodeState::Ended(outcome));
}
