//! Whether a cluster can be stopped, and how long a node waits before it exits (section 10 of
//! docs/internals/cluster.md).

use std::time::Duration;

use crate::fields::RestartReport;
use crate::format;
use crate::heartbeat::Intent;
use crate::ids::{Address, NodeId, Time, VoterId};
use crate::observations::Observations;
use crate::plan::FormatTooOld;
use crate::timing;
use crate::topology::{Group, Member, Topology};

/// Why a node refuses to stop its cluster.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum StopError {
    /// The cluster's format has no claims.
    #[error(transparent)]
    Format(#[from] FormatTooOld),
    /// The topology cannot change, or this node has no say in it.
    #[error(
        "this node is not up in a cluster with a majority: see `ringctl cluster status`, or stop \
         each node with SIGUSR1"
    )]
    NoMajority,
    /// This node has not heard whether all others can save their records.
    #[error("no voter has passed on the state of all nodes: try again, or run this on a voter")]
    PartialView,
    /// These nodes would ignore the order.
    #[error("{} cannot be stopped by this command: upgrade these nodes first", .0.join(", "))]
    OldNodes(Vec<Address>),
    /// These nodes have not been heard, or wait for the decision on their claims.
    #[error(
        "{} would not be stopped, because these nodes are starting or do not answer: run `ringctl \
         cluster wait` first, or add --force",
        .0.join(", ")
    )]
    Unsettled(Vec<Address>),
    /// These nodes have a role, but no memory file.
    #[error(
        "the records of {} would be lost: restart these nodes with -e first, or add --force",
        .0.join(", ")
    )]
    NoMemoryFile(Vec<Address>),
}

/// Errors: an order to stop would leave members running, or lose their records. `own` is the
/// report of node `me`.
pub(super) fn check_stoppable(
    topology: &Topology,
    me: NodeId,
    own: RestartReport,
    observations: &Observations,
    is_forced: bool,
    now: Time,
) -> Result<(), StopError> {
    let (mut old, mut unsettled, mut volatile) = (vec![], vec![], vec![]);
    for member in topology.nodes.iter().filter(|member| member.is_up) {
        let report = match observations.heartbeat(member.id) {
            _ if member.id == me => Some(Some(own)),
            heard => heard
                .filter(|it| it.fields.machine().is_some())
                .map(|it| it.fields.restart_report()),
        };
        let has_role = topology.group_of(member.id).is_some();
        match report {
            None => unsettled.push(member.address.clone()),
            Some(None) => old.push(member.address.clone()),
            Some(Some(it)) if has_role && !it.has_memory_file => {
                volatile.push(member.address.clone())
            }
            Some(Some(_)) => {}
        }
    }
    let heard = observations.recent_heartbeats(now);
    let claimants = heard.filter(|it| topology.claimed_by(it).is_some());
    unsettled.extend(claimants.map(|it| it.address.clone()));
    if !old.is_empty() {
        Err(StopError::OldNodes(old))
    } else if !is_forced && !unsettled.is_empty() {
        Err(StopError::Unsettled(unsettled))
    } else if !is_forced && !volatile.is_empty() {
        Err(StopError::NoMemoryFile(volatile))
    } else {
        Ok(())
    }
}

/// A node that has announced its exit.
pub(super) struct Exit<'a> {
    pub me: NodeId,
    pub voter: VoterId,
    pub topology: &'a Topology,
    pub observations: &'a Observations,
    /// When a replica of this node has last advanced while it was far behind.
    pub catching_up_at: Option<Time>,
    /// Whether the topology has yet to show that the node returns with its records.
    pub awaits_mark: bool,
    pub lacks_majority: bool,
}

impl Exit<'_> {
    /// `waited` is the time since the announcement.
    pub fn must_wait(&self, waited: Duration, now: Time) -> bool {
        let Self { me, topology, observations, .. } = *self;
        let is_late = waited >= timing::VOTE_RETURN_MAX;
        if topology.node(me).is_some_and(|own| own.fields.is_stopped()) {
            return !is_late && self.has_stop_to_announce();
        }
        if self.awaits_catch_up(now) {
            return waited < timing::CATCH_UP_MAX;
        }
        let others = || observations.live_heartbeats(now).filter(|it| it.node != me);
        // A replica that is not in sync yet may be so in a moment.
        let stays = |replica: &NodeId| topology.is_up(*replica) && self.stays(*replica);
        let has_successor = topology.led_by(me).is_some_and(|it| it.replicas.iter().any(stays));
        if is_late {
            return has_successor && waited < timing::ROLE_RETURN_MAX && !self.lacks_majority;
        }
        let informed = others().filter(|it| it.voters_term >= topology.voters_term);
        let is_replaced = topology.voter(self.voter).is_none()
            && topology.is_majority(&informed.filter_map(|it| it.voter).collect());
        // A node whose disk is slow may be able to vote in a moment. A leader of the first release
        // takes no votes back.
        let has_heir = others().any(|it| it.report.intent == Intent::Stay)
            && others().all(|it| it.format >= format::WIDE);
        let needs_change = !is_replaced && has_heir || self.awaits_mark;
        has_successor || needs_change && !self.lacks_majority
    }

    fn stays(&self, node: NodeId) -> bool {
        self.observations.report(node).is_none_or(|report| report.intent == Intent::Stay)
    }

    /// A full link also delays heartbeats, so neither a replica that counts as down nor a missing
    /// majority ends this wait.
    fn awaits_catch_up(&self, now: Time) -> bool {
        // A replica that counts as down is removed just before a spare takes its place.
        let may_get_successor = |group: &Group| {
            group.replicas.is_empty() || group.replicas.iter().any(|it| self.stays(*it))
        };
        self.catching_up_at.is_some_and(|at| now < at + timing::ROLE_RETURN_MAX)
            && self.topology.led_by(self.me).is_some_and(may_get_successor)
    }

    /// Whether this node is a voter, and must pass the order to stop on to a node that has not
    /// reacted to it. After the voters have exited, that node would keep running.
    fn has_stop_to_announce(&self) -> bool {
        let is_unaware = |it: &Member| it.is_up && it.fields.is_stopped() && self.stays(it.id);
        self.topology.voter(self.voter).is_some() && self.topology.nodes.iter().any(is_unaware)
    }
}
