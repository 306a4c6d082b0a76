//! One node of a cluster: sends heartbeats, votes, leads if it must, and decides which slots it
//! serves.

mod backend;
mod external_store;
mod formats;
mod heartbeats;
mod inputs;
mod joining;
mod leading;
mod messages;
mod options;
mod recovering;
mod restarts;
mod surveys;
mod timers;
mod topologies;
mod warming;

use std::collections::BTreeSet;
use std::sync::Arc;

use backend::Backend;
use joining::Joining;
pub use joining::{Introduction, SharedName, WaitReason};
use leading::Succession;
pub use messages::{ClusterMessage, Effect};
pub use options::{HashingConflict, NodeOptions};
pub use recovering::RecoveryError;
pub use restarts::StopError;

use crate::contacts::Contacts;
use crate::difference::MoveDifference;
use crate::format::HeartbeatFields;
use crate::heartbeat::{CopyProgress, Heartbeat, NodeReport, Silence};
use crate::ids::{Address, ClusterId, NodeId, Time, VoterId};
use crate::lease::Lease;
use crate::locks::{LockView, quiet};
use crate::news::News;
use crate::observations::Observations;
use crate::ownership::{Ownership, ServedSlots, WriteRule};
use crate::probes::Probes;
use crate::random::Random;
use crate::register::VoterState;
use crate::restart::{Claim, Restart};
use crate::standing::Standing;
use crate::survey::{Surveyed, Surveyor};
use crate::timing;
use crate::topology::{HandoverToken, SlotRange, Topology, WithoutMajority};
use crate::warming::WarmableSlots;

/// The state machine of a node.
///
/// Call [`tick`](Self::tick) at [`next_tick`](Self::next_tick), pass each message to
/// [`receive`](Self::receive), and after every call execute the effects from
/// [`take_effects`](Self::take_effects). All times are readings of this node's clock.
///
/// Workers execute the commands for [`served_slots`](Self::served_slots) until
/// [`serves_until`](Self::serves_until). The state machines in [`duties`](crate::duties) request
/// the changes of the topology that the records need.
#[derive(Debug)]
pub struct ClusterNode {
    options: NodeOptions,
    random: Random,
    joining: Joining,
    /// First topology of a new or recovered cluster, and the write that must be on disk before it
    /// is sent to other nodes.
    unannounced: Option<(u64, Arc<Topology>)>,
    ownership: Ownership,
    warmable: WarmableSlots,
    lease: Lease,
    backend: Backend,
    observations: Observations,
    contacts: Contacts,
    probes: Probes,
    news: News,
    surveyor: Surveyor,
    surveyed: Surveyed,
    standing: Standing,
    restart: Restart,
    profile_fields: HeartbeatFields,
    is_blocked: bool,
    succession: Succession,
    report: NodeReport,
    differences: Vec<MoveDifference>,
    heartbeat_number: u64,
    /// What the nodes that do not vote got last.
    last_heartbeat: Option<Heartbeat>,
    /// Whether the next heartbeat is expedited.
    has_news: bool,
    next_heartbeat: Time,
    /// When the nodes that do not vote get a heartbeat again.
    next_probe: Time,
    /// When the leader may plan again.
    next_plan: Time,
    ticked_at: Time,
    /// Whether no timeout could end before the next heartbeat, as of the last tick.
    is_calm: bool,
    /// When the wall clock is next a multiple of the heartbeat interval.
    beat: Option<Time>,
    /// Since when the topology has this node as a voter.
    votes_since: Option<Time>,
    /// When the node learned its first topology.
    joined_at: Time,
    /// When the node applied its newest topology.
    applied_at: Time,
    /// When a replica of this node has last advanced while it was far behind.
    catching_up_at: Option<Time>,
    /// The silent nodes and voters that this voter last reported.
    silence: Silence,
    /// Whether something has happened that may need a new plan.
    needs_plan: bool,
    effects: Vec<Effect>,
    /// Messages of this node to itself.
    local: Vec<ClusterMessage>,
}

impl ClusterNode {
    /// A node that has just started. `saved` is the content of its voter file: with it, the node
    /// resumes its part in the cluster. Without it, the node gets a new id as a voter, so it cannot
    /// vote in place of one that has lost its disk.
    pub fn new(options: NodeOptions, saved: Option<VoterState>, now: Time) -> Self {
        Self::start(options, saved, Restart::default(), now)
    }

    /// A node that has just started and has found saved records. Load them, and then call
    /// [`records_loaded`](Self::records_loaded). It is no member and has no role until it gets
    /// [`Effect::KeepRecords`] or [`Effect::DropRecords`].
    pub fn resuming(
        options: NodeOptions,
        saved: Option<VoterState>,
        claim: Claim,
        now: Time,
    ) -> Self {
        Self::start(options, saved, Restart::claiming(claim), now)
    }

    fn start(options: NodeOptions, saved: Option<VoterState>, restart: Restart, now: Time) -> Self {
        let mut random = Random::new(options.seed);
        let committed = saved.as_ref().and_then(|state| state.committed.clone());
        let id = VoterId(random.next());
        let (backend, write) = match options.listed.is_empty() {
            true => (Backend::store(id, options.address.clone()), None),
            false => Backend::register(saved, id, now),
        };
        let mut this = Self {
            joining: Joining::new(options.introduction(backend.voter()), options.shared_name),
            profile_fields: options.fields(backend.voter()),
            contacts: Contacts::default(),
            probes: Probes::default(),
            news: News::default(),
            surveyor: Surveyor::default(),
            surveyed: Surveyed::default(),
            standing: Standing::default(),
            restart,
            is_blocked: false,
            next_probe: now,
            next_plan: now,
            ticked_at: Time::ZERO,
            is_calm: false,
            beat: None,
            votes_since: None,
            unannounced: None,
            ownership: Ownership::new(options.node),
            warmable: WarmableSlots::default(),
            lease: Lease::default(),
            backend,
            observations: Observations::new(now),
            succession: Succession::default(),
            report: NodeReport::default(),
            differences: vec![],
            heartbeat_number: 0,
            last_heartbeat: None,
            has_news: false,
            next_heartbeat: now,
            joined_at: now,
            applied_at: now,
            catching_up_at: None,
            silence: Silence::default(),
            needs_plan: false,
            effects: write.map(Effect::Persist).into_iter().collect(),
            local: vec![],
            options,
            random,
        };
        committed.into_iter().for_each(|topology| this.apply(&topology, now));
        this
    }

    /// Id of the process.
    pub fn id(&self) -> NodeId {
        self.options.node
    }

    /// Id of this node as a voter.
    pub fn voter(&self) -> VoterId {
        self.backend.voter()
    }

    /// The newest topology that this node has applied.
    pub fn topology(&self) -> Option<&Arc<Topology>> {
        self.ownership.topology()
    }

    /// The heartbeats and load reports that this node has received.
    pub fn observations(&self) -> &Observations {
        &self.observations
    }

    /// The slots whose commands this node executes. In `stop` mode, check
    /// [`serves_until`](Self::serves_until) before the command, and again before its reply.
    pub fn served_slots(&self) -> ServedSlots {
        self.ownership.served()
    }

    /// Pauses moving slots until this is called with `None`. Requests for them wait.
    pub fn pause(&mut self, slots: Option<SlotRange>) {
        self.ownership.pause(slots);
        self.effects.push(Effect::Publish);
    }

    /// Confirms that the node has the role of an [`Effect::SetRole`], and that every worker has
    /// seen it.
    pub fn role_assumed(&mut self, number: u64) {
        self.ownership.assume(number);
        self.effects.push(Effect::Publish);
    }

    /// Whether the node is no replica, and has completed the change of its role.
    pub(crate) fn is_acting_primary(&self) -> bool {
        self.ownership.is_acting_primary()
    }

    /// The number of the newest [`Effect::SetRole`].
    pub(crate) fn assignment_number(&self) -> u64 {
        self.ownership.assignment_number()
    }

    /// When the node must stop serving unless its lease is renewed. `None`: never, in `serve`
    /// mode.
    pub fn serves_until(&self) -> Option<Time> {
        let needs_lease = self
            .topology()
            .is_none_or(|topology| topology.settings.without_majority == WithoutMajority::Stop);
        needs_lease.then(|| self.lease_ends_at())
    }

    /// When the lease ends or has ended. Locks need it in every mode.
    pub fn lease_ends_at(&self) -> Time {
        self.lease.ends_at().unwrap_or(Time::ZERO)
    }

    /// What the workers need to execute lock commands. `None`: locks are off.
    pub fn lock_view(&self) -> Option<LockView> {
        LockView::of(self.topology()?, self.ownership.owned())
    }

    /// The slots that grant no locks, and for how long by this node's count. `None` if there are
    /// none, or if locks are off.
    pub fn quiet_slots(&self, now: Time) -> Option<(Vec<SlotRange>, Time)> {
        let topology = self.topology().filter(|it| it.settings.fields.has_locks())?;
        let period = topology.fields.quiet_period().filter(|it| !it.bounds.is_empty())?;
        let passed = self.observations.time_in_quiet(period.term, now);
        Some((quiet::slots(topology), period.duration.saturating_sub(passed)))
    }

    /// The latest time at which the cluster is known to have counted this node as up.
    pub fn confirmed_at(&self) -> Option<Time> {
        self.lease.renewed_at()
    }

    /// When the workers accept and acknowledge writes.
    pub fn write_rule(&self) -> WriteRule {
        self.ownership.write_rule()
    }

    /// Replicas that must have a write before it is acknowledged (`semi-sync`) or counts as
    /// replicated (`async`).
    pub fn counted_replicas(&self) -> BTreeSet<NodeId> {
        self.ownership.counted_replicas()
    }

    /// Sets the candidates: replicas that are not in sync yet, but that
    /// [`counted_replicas`](Self::counted_replicas) already includes. When a candidate has caught
    /// up, it can be requested for the in-sync set.
    pub(crate) fn set_candidates(&mut self, replicas: BTreeSet<NodeId>) {
        if self.ownership.set_candidates(replicas) {
            self.effects.push(Effect::Publish);
        }
    }

    /// Requests another in-sync set for this primary's group. Returns `false` if nothing would
    /// change or another request is pending; then try again later.
    pub(crate) fn request_in_sync(&mut self, replicas: BTreeSet<NodeId>, now: Time) -> bool {
        let has_changed = self.ownership.request_in_sync(replicas);
        self.expedite_heartbeat(has_changed, now);
        self.run_pending(now);
        has_changed
    }

    /// Stops serving the slots that a hand-over transfers, until a newer topology shows that the
    /// fence is void. Returns `false` if the token is not current here, so that the target asks
    /// again.
    pub(crate) fn fence(&mut self, token: HandoverToken, now: Time) -> bool {
        self.effects.push(Effect::Publish);
        self.ownership.fence(token, now)
    }

    /// Reports that all data of a hand-over has arrived, also at the in-sync replicas.
    pub(crate) fn report_ready(&mut self, token: HandoverToken, now: Time) {
        let has_changed = self.report.ready.replace(token) != Some(token);
        self.expedite_heartbeat(has_changed, now);
        self.run_pending(now);
    }

    /// Reports the progress of the slots that this node receives, or of the hand-over of its role.
    pub(crate) fn report_copy(&mut self, copy: CopyProgress) {
        self.report.activity.copy = Some(copy);
    }

    pub(crate) fn contacts(&self) -> &Contacts {
        &self.contacts
    }

    /// The address of a node that has the same voter file.
    pub(crate) fn twin(&self) -> Option<&Address> {
        self.standing.twin()
    }

    /// Why this node has no cluster yet. `None` if it has one, or is about to form it.
    pub fn wait_reason(&self, now: Time) -> Option<WaitReason> {
        let reason = match &self.backend {
            Backend::Register { .. } => self.joining.founders(now).err(),
            Backend::Store(store) if store.is_refused(now) => Some(WaitReason::ReadOnlyStore),
            Backend::Store(store) => (!store.is_answering(now)).then_some(WaitReason::NoStore),
        };
        reason.filter(|_| self.topology().is_none())
    }

    /// Delivers this node's messages to itself, sends a heartbeat if it is due, and plans if
    /// something has changed. Every public method that can cause such work calls this last.
    fn run_pending(&mut self, now: Time) {
        loop {
            self.deliver_local(now);
            let Some(topology) = self.topology().cloned() else { return };
            if now >= self.next_heartbeat {
                self.next_heartbeat = self.heartbeat_after(now);
                self.send_heartbeat(&topology, now);
                self.share_activities(&topology);
            } else if now >= self.next_plan && std::mem::take(&mut self.needs_plan) {
                self.next_plan = now + timing::spreading_time(topology.nodes.len());
                self.lead(&topology, now);
            } else {
                return;
            }
        }
    }

    /// Confirms that a write of [`Effect::Persist`] is on disk.
    pub fn persisted(&mut self, number: u64, now: Time) {
        if let Backend::Register { voter, .. } = &mut self.backend {
            voter.persisted(number, now);
        }
        if let Some((_, topology)) = self.unannounced.take_if(|(write, _)| *write <= number) {
            self.apply(&topology, now);
            self.send_to_all(&topology);
        }
        self.send_replies();
        self.run_pending(now);
    }

    /// Removes and returns the effects that the caller must execute, in order.
    pub fn take_effects(&mut self) -> Vec<Effect> {
        std::mem::take(&mut self.effects)
    }

    /// Makes the next heartbeat due at once if the report has changed.
    fn expedite_heartbeat(&mut self, has_changed: bool, now: Time) {
        if has_changed {
            (self.next_heartbeat, self.has_news) = (self.next_heartbeat.min(now), true);
        }
    }

    fn look_for_cluster(&mut self, now: Time) {
        let format = self.format();
        let Backend::Register { voter, .. } = &mut self.backend else {
            return self.look_for_cluster_in_store(now);
        };
        // Without fields, so that a cluster in format 2 can answer.
        let fields = HeartbeatFields::default();
        let introduction = Introduction { fields, ..self.joining.introduction().clone() };
        for address in self.joining.others() {
            let message = ClusterMessage::Inquiry(introduction.clone());
            self.effects.push(Effect::Send(address.clone(), message));
        }
        if self.unannounced.is_some() {
            return;
        }
        if let Ok(founders) = self.joining.founders(now) {
            let cluster = ClusterId(self.random.next());
            let first = crate::plan::form(cluster, &founders, self.options.settings.clone());
            let first = Arc::new(Topology { format: format.max(first.format), ..first });
            let write = voter.learn(&first, now);
            self.unannounced = write.as_ref().map(|write| (write.number, first));
            self.effects.extend(write.map(Effect::Persist));
        }
    }

    /// Whether this node must count as silent, although others may hear it: no majority of voters
    /// has answered it for the failure timeout and it learns of no change, or it can have no lease.
    pub fn is_deaf(&self, now: Time) -> bool {
        match self.serves_until() {
            Some(_) => self.lacks_majority(now) || self.lacks_store(now),
            None => self.lacks_majority(now) && !self.has_informed_voter(now),
        }
    }

    /// Whether a voter answers that has a majority itself. It passes this node's reports on and
    /// sends it each topology, which is enough for a node that needs no lease.
    fn has_informed_voter(&self, now: Time) -> bool {
        let voters = self.topology().into_iter().flat_map(|known| &known.voters);
        let mut heard = voters.flat_map(|voter| self.observations.recent_of_voter(voter.id, now));
        heard.any(|heard| self.is_informed(heard, now))
    }

    /// The heartbeats of other nodes that answer this one, and that a majority of voters answers.
    pub(crate) fn informed_nodes(&self, now: Time) -> impl Iterator<Item = &Heartbeat> {
        self.observations.recent_heartbeats(now).filter(move |heard| self.is_informed(heard, now))
    }

    fn is_informed(&self, heard: &Heartbeat, now: Time) -> bool {
        heard.node != self.id()
            && heard.fields.machine().is_some()
            && !heard.fields.condition().lacks_majority
            && self.contacts.has_just_answered(&heard.address, now)
    }

    /// Whether this node is a voter that a majority answers.
    fn is_judge(&self, topology: &Topology, now: Time) -> bool {
        topology.voter(self.voter()).is_some()
            && self.standing.may_vote(now)
            && !self.lacks_majority(now)
    }

    pub(crate) fn can_vote(&self, now: Time) -> bool {
        self.backend.can_vote(now) && self.standing.may_vote(now)
    }

    pub(crate) fn lacks_majority(&self, now: Time) -> bool {
        now.saturating_sub(self.heard_at()) >= timing::FAILURE_TIMEOUT
    }

    /// The send time of the newest heartbeat that a majority of voters has answered.
    fn heard_at(&self) -> Time {
        self.lease.heard_at().unwrap_or(self.joined_at)
    }

    /// Whether the topology is in an external store that does not answer, or that has lost it. Then
    /// nothing can change.
    pub fn lacks_store(&self, now: Time) -> bool {
        matches!(&self.backend, Backend::Store(store) if !store.is_answering(now))
    }

    /// Whether the external store has lost the topology: its key was deleted, or replaced by an
    /// older one. [`recover`](Self::recover) writes it again.
    pub fn has_lost_topology(&self) -> bool {
        matches!(&self.backend, Backend::Store(store) if store.lost().is_some())
    }
}
