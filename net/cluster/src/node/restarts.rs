//! What the rest of the process tells a node about saved records, and the request to stop the
//! cluster (section 10 of docs/internals/cluster.md).

use super::{ClusterNode, Effect};
use crate::fields::StopMark;
use crate::format;
use crate::heartbeat::Intent;
use crate::ids::{Address, NodeId, Time};
use crate::plan::FormatTooOld;
use crate::restart::{Claim, NoClaim, Restart, SavedRecords};
use crate::survey::SurveyScope;
use crate::topology::{Member, Topology};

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

impl ClusterNode {
    /// Reports whether the node can save its records.
    pub fn set_memory_file(&mut self, has_memory_file: bool) {
        self.restart.has_memory_file = has_memory_file;
    }

    /// Reports that the claimed records are in memory, so that the claim can be accepted.
    /// Without `has_all_locks`, the slots are then quiet.
    pub fn records_loaded(&mut self, has_all_locks: bool, now: Time) {
        self.change_restart(now, |restart| {
            restart.has_all_locks = has_all_locks;
            if let SavedRecords::Claimed { is_loaded, .. } = &mut restart.records {
                *is_loaded = true;
            }
        });
    }

    /// Reports that the node is empty: after [`Effect::DropRecords`], or in place of
    /// [`records_loaded`](Self::records_loaded) if loading has failed.
    pub fn records_dropped(&mut self, now: Time) {
        self.restart.records = SavedRecords::None;
        self.reassign();
        self.expedite_heartbeat(true, now);
        self.run_pending(now);
    }

    /// Errors: the format of the cluster has no restarts that keep the records.
    pub fn check_restarts(&self, now: Time) -> Result<(), FormatTooOld> {
        self.require_format(format::WIDE, now)
    }

    /// Stops serving for good, and returns the claim to save with the records once the workers have
    /// ended. A node whose own claim is still open returns that one.
    pub fn leave_claim(&mut self) -> Result<Claim, NoClaim> {
        self.ownership.stop();
        self.effects.push(Effect::Publish);
        match (self.restart.records, self.topology()) {
            (SavedRecords::Claimed { is_loaded: true, .. }, Some(known))
                if known.settings.fields.has_locks() && !self.restart.has_all_locks =>
            {
                Err(NoClaim::Incomplete)
            }
            (SavedRecords::Claimed { claim, .. }, _) => Ok(claim),
            (SavedRecords::Dropping, _) => Err(NoClaim::Outdated),
            (_, None) => Err(NoClaim::NoCluster),
            (_, Some(known)) if known.format < format::WIDE => Err(NoClaim::Format(known.format)),
            (_, Some(known)) => Ok(Claim { cluster: known.cluster, node: self.id() }),
        }
    }

    /// The claim that the memory file must have in case the process ends without warning. Store it
    /// before the effects are executed.
    pub fn crash_claim(&self) -> Option<Claim> {
        match self.restart.records {
            SavedRecords::Claimed { claim, is_loaded } => {
                (is_loaded && self.restart.has_all_locks).then_some(claim)
            }
            SavedRecords::Dropping => None,
            SavedRecords::None | SavedRecords::Kept => {
                let known = self.topology().filter(|known| known.format >= format::WIDE)?;
                known.node(self.id()).map(|own| Claim { cluster: known.cluster, node: own.id })
            }
        }
    }

    /// Requests the change that sends [`Effect::Stop`] to all members that are up. The request ends
    /// with the term of the settings, whether or not it was granted. With `is_forced`, records may
    /// be lost and nodes may keep running.
    pub fn request_stop(&mut self, is_forced: bool, now: Time) -> Result<(), StopError> {
        let topology = self.topology().cloned().ok_or(StopError::NoMajority)?;
        self.check_restarts(now)?;
        if self.is_stopped() {
            return Ok(());
        }
        if !topology.is_up(self.id()) || self.is_deaf(now) || self.lacks_store(now) {
            return Err(StopError::NoMajority);
        }
        self.check_stoppable(&topology, is_forced, now)?;
        self.change_restart(now, |restart| restart.stop_request = Some(topology.settings_term));
        Ok(())
    }

    fn check_stoppable(
        &self,
        topology: &Topology,
        is_forced: bool,
        now: Time,
    ) -> Result<(), StopError> {
        if !is_forced && !self.has_surveyed(SurveyScope::All, now) {
            return Err(StopError::PartialView);
        }
        let (mut old, mut unsettled, mut volatile) = (vec![], vec![], vec![]);
        for member in topology.nodes.iter().filter(|member| member.is_up) {
            let report = match self.observations.heartbeat(member.id) {
                _ if member.id == self.id() => Some(Some(self.restart.report())),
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
        let heard = self.observations.recent_heartbeats(now);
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

    /// Withdraws the request of [`request_stop`](Self::request_stop). It may be granted already.
    pub fn withdraw_stop(&mut self) {
        self.restart.stop_request = None;
    }

    /// Whether the request of [`request_stop`](Self::request_stop) is still open.
    pub fn has_stop_request(&self) -> bool {
        self.restart.stop_request.is_some()
    }

    /// Whether this node was ordered to save its records and exit.
    pub fn is_stopped(&self) -> bool {
        let own = self.topology().and_then(|topology| topology.node(self.id()));
        own.is_some_and(|member| member.fields.is_stopped())
    }

    /// The suspended or stopped process with a role that had this node's voter file, or its address
    /// if there is none. Its records are given up if this node joins without a claim on them.
    pub fn expected_back(&self) -> Option<NodeId> {
        let topology = self.topology()?;
        let is_former = |member: &&Member| {
            let has_address = member.address == self.options.address;
            member.id != self.id()
                && member.fields.stop_mark() != StopMark::None
                && topology.group_of(member.id).is_some()
                && member.fields.directory().map_or(has_address, |id| id == self.voter())
        };
        topology.nodes.iter().rfind(is_former).map(|member| member.id)
    }

    /// The claim with which this node has started, until the leader has decided on it.
    pub fn open_claim(&self) -> Option<Claim> {
        self.restart.open_claim()
    }

    /// Whether this node has started with the records of its predecessor.
    pub(crate) fn has_kept_records(&self) -> bool {
        self.restart.records == SavedRecords::Kept
    }

    pub(crate) fn saved_records(&self) -> SavedRecords {
        self.restart.records
    }

    /// Whether this node is a voter, and must pass the order to stop on to a node that has not
    /// reacted to it. After the voters have exited, that node would keep running.
    pub(super) fn has_stop_to_announce(&self, topology: &Topology) -> bool {
        let is_unaware = |member: &Member| {
            let report = self.observations.report(member.id);
            member.is_up
                && member.fields.is_stopped()
                && report.is_none_or(|it| it.intent == Intent::Stay)
        };
        topology.voter(self.voter()).is_some() && topology.nodes.iter().any(is_unaware)
    }

    /// Carries out what a new topology says about saved records and about a stop.
    pub(super) fn follow_restart_orders(&mut self, topology: &Topology) {
        let fate = self.restart.learn(topology, self.options.node);
        let effect =
            |fate: Result<_, _>| fate.map_or_else(Effect::DropRecords, |()| Effect::KeepRecords);
        self.effects.extend(fate.map(effect));
        if self.is_stopped() && self.ownership.stop() {
            self.effects.push(Effect::Stop);
        }
    }

    fn change_restart(&mut self, now: Time, change: impl FnOnce(&mut Restart)) {
        change(&mut self.restart);
        self.expedite_heartbeat(true, now);
        self.run_pending(now);
    }
}
