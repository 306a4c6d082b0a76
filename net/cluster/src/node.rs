//! One node of a cluster: passes messages and time to its parts, and decides which slots it serves.
//!
//! The parts in this folder own their state, and none of them can reach the [`ClusterNode`].

mod backend;
mod external_store;
mod heartbeats;
mod joining;
mod leading;
mod mesh;
mod messages;
mod news;
mod options;
mod recovering;
mod report;
mod stopping;
mod surveys;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use backend::Backend;
use external_store::Isolation;
use heartbeats::{HeartbeatRound, HeartbeatSender, NAMED_NODES_MAX};
use joining::Joining;
pub use joining::{Introduction, SharedName, WaitReason};
use leading::Leadership;
use mesh::Mesh;
use messages::Outbox;
pub use messages::{ClusterMessage, Effect};
use news::News;
pub use options::{HashingConflict, NodeOptions};
pub use recovering::RecoveryError;
use recovering::{has_lost_only_voter, recovered, with_only_voter};
pub use report::OwnReport;
use stopping::Exit;
pub use stopping::StopError;

use crate::absence::{Absence, Arrival};
use crate::change::TopologyChange;
use crate::contacts::Contacts;
use crate::declarations::Declarations;
use crate::difference::MoveDifference;
use crate::fields::{Condition, FollowerReport, RELEASE, StopMark};
use crate::format::{self, HeartbeatFields};
use crate::heartbeat::{Heartbeat, HeartbeatAnswer, Intent, NodeReport, SettingsRequest, Silence};
use crate::ids::{Address, ClusterId, Epoch, NodeId, Time, VoterId};
use crate::lease::Lease;
use crate::locks::{self, LockView, quiet};
use crate::observations::Observations;
use crate::ownership::{Deposition, Ownership, ServedSlots, WriteRule};
use crate::pauses::Pauses;
use crate::plan::{self, FormatTooOld, NodeFormats, plan};
use crate::random::Random;
use crate::register::{ProposerEvent, RegisterRequest, VoterState};
use crate::restart::{Claim, NoClaim, Restart, SavedRecords};
use crate::staleness::{StaleCause, StaleGroup};
use crate::standing::Standing;
use crate::store::{StoreReply, is_invitation};
use crate::survey::{SurveyScope, Surveyed, Surveyor, VoterSurvey};
use crate::timing;
use crate::topology::{ControlPlane, HandoverToken, Member, SlotRange, Topology, WithoutMajority};
use crate::troubles::LinkTrouble;
use crate::warming::{WarmableSlots, WarmingReport};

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
    restart: Restart,
    lease: Lease,
    pauses: Pauses,
    absence: Absence,
    arrival: Arrival,
    /// The last doubt about all records of this node's group.
    stale_group: Option<StaleGroup>,
    backend: Backend,
    standing: Standing,
    leadership: Leadership,
    news: News,
    report: OwnReport,
    heartbeats: HeartbeatSender,
    mesh: Mesh,
    observations: Observations,
    contacts: Contacts,
    surveyor: Surveyor,
    surveyed: Surveyed,
    outbox: Outbox,
    /// The silent nodes and voters that this voter last reported.
    silence: Silence,
    /// Whether no timeout could end before the next heartbeat, as of the last tick.
    is_calm: bool,
    ticked_at: Time,
    /// When the node learned its first topology.
    joined_at: Time,
    /// When the node applied its newest topology.
    applied_at: Time,
    /// When a replica of this node has last advanced while it was far behind.
    catching_up_at: Option<Time>,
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
            unannounced: None,
            ownership: Ownership::new(options.node),
            warmable: WarmableSlots::default(),
            restart,
            lease: Lease::default(),
            pauses: Pauses::default(),
            absence: Absence::default(),
            arrival: Arrival::default(),
            stale_group: None,
            standing: Standing::default(),
            leadership: Leadership::new(now),
            news: News::default(),
            report: OwnReport::new(options.fields(backend.voter())),
            heartbeats: HeartbeatSender::new(options.node, now),
            mesh: Mesh::new(options.probes),
            observations: Observations::new(now),
            contacts: Contacts::default(),
            surveyor: Surveyor::default(),
            surveyed: Surveyed::default(),
            outbox: Outbox::new(options.address.clone()),
            silence: Silence::default(),
            is_calm: false,
            ticked_at: Time::ZERO,
            joined_at: now,
            applied_at: now,
            catching_up_at: None,
            backend,
            options,
            random,
        };
        this.outbox.persist(write);
        if let Some(topology) = committed {
            this.apply(&topology, now);
        }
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

    /// Where other nodes reach this one. Messages are sent with this address.
    pub fn address(&self) -> &Address {
        &self.options.address
    }

    /// The newest topology that this node has applied.
    pub fn topology(&self) -> Option<&Arc<Topology>> {
        self.ownership.topology()
    }

    /// The heartbeats and load reports that this node has received.
    pub fn observations(&self) -> &Observations {
        &self.observations
    }

    /// What the node reports about itself.
    pub fn report(&mut self) -> &mut OwnReport {
        &mut self.report
    }

    pub(crate) fn mesh(&self) -> Mesh {
        self.mesh
    }

    pub(crate) fn ownership(&self) -> &Ownership {
        &self.ownership
    }

    pub(crate) fn contacts(&self) -> &Contacts {
        &self.contacts
    }

    pub(crate) fn declared(&self) -> &Declarations {
        &self.options.declared
    }

    /// The address of a node that has the same voter file.
    pub(crate) fn twin(&self) -> Option<&Address> {
        self.standing.twin()
    }

    pub(crate) fn saved_records(&self) -> SavedRecords {
        self.restart.records
    }

    /// Runs the timers: failure detection, heartbeats and planning.
    pub fn tick(&mut self, now: Time) {
        self.ticked_at = now;
        if let Some(topology) = self.topology().cloned() {
            if self.warmable.tick(&self.observations, now) {
                self.outbox.push(Effect::Publish);
            }
            self.standing.tick(now);
            self.observations.tick(&topology, now);
            // In a large cluster, whatever visits all members runs less often.
            let due = self.contacts.last_tick + timing::HEARTBEAT_INTERVAL / 2;
            let is_due = self.mesh.is_full(&topology) || now >= due;
            if is_due {
                let probes_all = self.mesh.probes_all(&topology);
                self.contacts.tick(self.id(), probes_all, &topology, &self.observations, now);
            }
            if !self.is_judge(&topology, now) || self.is_deaf(now) {
                self.observations.suspend_judgement(now);
            }
            let silence = self.observations.silence(&topology, now);
            self.heartbeats.expedite(silence != self.silence, now);
            self.silence = silence;
            let soon = now + 2 * timing::HEARTBEAT_INTERVAL;
            self.is_calm = self.mesh.is_full(&topology)
                && !self.arrival.is_pending()
                && !self.lacks_majority(soon)
                && self.observations.silence(&topology, soon) == Silence::default();
            self.watch_clients(&topology, now);
            if let Backend::Store(store) = &mut self.backend {
                let has_woken = self.pauses.awaits_renewal(self.lease.renewed_at());
                external_store::watch(store, &topology, has_woken, &mut self.outbox, now);
            } else if now >= self.heard_at() + timing::VOTERS_LOST_AFTER
                && self.unannounced.is_none()
                && has_lost_only_voter(
                    &topology,
                    &self.options,
                    self.voter(),
                    &self.observations,
                    now,
                )
            {
                _ = self.recover(now);
            }
            self.leadership.request_plan(is_due || now < self.applied_at + timing::LINK_TIMEOUT);
        } else if self.heartbeats.take_due(false, now) {
            self.look_for_cluster(now);
        }
        self.run_pending(now);
    }

    /// Evicts the group if its clients have lost invalidations while its listed node was away.
    fn watch_clients(&mut self, topology: &Topology, now: Time) {
        let me = self.id();
        let observations = &self.observations;
        if self.arrival.review(me, topology, |node| observations.heartbeat(node), now) {
            self.outbox.push(Effect::Publish);
        }
        if observations.listing.is_none() {
            return;
        }
        let others = observations.all_heartbeats().filter(|heard| heard.node != me);
        let fields = others.map(|heard| (heard.node, &heard.fields));
        let fields = fields.chain([(me, &self.report.fields)]);
        // After a partition, heartbeats from its start can arrive before newer ones.
        let is_current = |node| {
            let known = observations.heartbeat(node).zip(topology.node(node));
            known.is_some_and(|(heard, member)| heard.epoch >= member.term)
                && observations.age(node, now) < timing::FAILURE_TIMEOUT
        };
        let is_heard = |node| node == me || is_current(node);
        self.absence.sample(me, topology, fields, is_heard, now);
        let unattended = self.absence.unattended();
        if unattended != self.report.fields.unattended_group() {
            self.report.fields.set_unattended_group(unattended);
            self.heartbeats.restart(now);
        }
        self.report.fields.set_lacks_clients(self.absence.lacks_clients(now));
        self.report.fields.set_sees_skipping(self.absence.sees_skipping());
        if self.absence.has_stale_records(now) && self.evict_group(StaleCause::AbsentClients, now) {
            self.absence.settle(now);
        }
    }

    /// Call this when the process begins to serve clients.
    pub fn open_for_clients(&mut self, now: Time) {
        if self.has_hashing_flags() {
            self.arrival.begin(now);
            self.is_calm = false;
        }
    }

    /// The slots whose commands must wait at this node, because their primaries may have stale
    /// values that are about to be evicted.
    pub fn withheld_slots(&self) -> &[SlotRange] {
        if self.arrival.is_pending() {
            return &[SlotRange::ALL];
        }
        self.deposition().map_or(&[], |deposition| &deposition.slots)
    }

    /// Stops serving until the [`SlotImporter`](crate::duties::SlotImporter) has evicted all
    /// records of this node's group, unless the settings keep them. Returns `false` if the node is
    /// not its primary, or is handing slots over.
    pub fn evict_group(&mut self, cause: StaleCause, now: Time) -> bool {
        if !self.ownership.begin_eviction(cause) {
            return false;
        }
        if self.topology().is_some_and(|known| !known.settings.fields.evicts_stale_groups()) {
            self.end_eviction(false, now);
            self.confirm_eviction(now);
        }
        self.outbox.push(Effect::Publish);
        true
    }

    /// Whether such an eviction is in progress.
    pub fn is_evicting(&self) -> bool {
        self.ownership.is_evicting()
    }

    pub(crate) fn end_eviction(&mut self, is_evicted: bool, now: Time) {
        let Some(cause) = self.ownership.end_eviction() else { return };
        let stale = *self.stale_group.insert(StaleGroup { cause, is_evicted, at: now });
        self.outbox.effects.extend([Effect::StaleGroup(stale), Effect::Publish]);
    }

    pub(crate) fn confirm_eviction(&mut self, ended_at: Time) {
        self.outbox.push(Effect::ConfirmEviction(ended_at));
    }

    /// Set if this node must pass its last writes on before it carries out its newest
    /// [`Effect::SetRole`].
    pub fn deposition(&self) -> Option<&Deposition> {
        self.ownership.deposition()
    }

    /// When the timers must run again. While nothing is late or changing, there is only one: the
    /// heartbeat. So it always is for most nodes of a large cluster.
    pub fn next_tick(&self) -> Time {
        let may_rest = match (self.topology(), &self.backend) {
            (Some(known), Backend::Register { proposer, .. }) => {
                !self.mesh.probes_all(known)
                    || self.is_calm
                        && self.ticked_at >= self.applied_at + timing::LINK_TIMEOUT
                        && !self.leadership.awaits_succession()
                        && proposer.as_ref().is_none_or(|it| it.is_ready(self.ticked_at))
            }
            _ => false,
        };
        match may_rest {
            true => self.heartbeats.due_at().min(self.ticked_at + timing::HEARTBEAT_INTERVAL),
            false => self.ticked_at + timing::TICK,
        }
    }

    /// Lets the heartbeats of a calm, small cluster follow the wall clock. A node then handles all
    /// messages of a round in one wake-up. A wrong clock only loses that gain.
    pub fn align_heartbeats(&mut self, unix_millis: u64, now: Time) {
        self.heartbeats.align(unix_millis, now);
    }

    /// Handles a message of the node at address `from`.
    pub fn receive(&mut self, from: &Address, message: ClusterMessage, now: Time) {
        self.handle(from, message, now);
        self.run_pending(now);
    }

    /// Handles the outcome of a request to the external store.
    pub fn receive_from_store(&mut self, reply: StoreReply, now: Time) {
        let Backend::Store(store) = &mut self.backend else { return };
        let found = store.receive(reply, now);
        match (found, self.topology().cloned()) {
            (Some((sent_at, found)), _) if !is_invitation(&found) => {
                self.learn_stored(&found, sent_at, now);
            }
            // The store has lost the key. The inviter must join this cluster instead of a new one.
            (Some((_, found)), Some(known)) if found.cluster != known.cluster => {
                for inviter in &found.voters {
                    self.outbox.send(&inviter.address, ClusterMessage::Topology(known.clone()));
                }
            }
            _ => {}
        }
        self.leadership.request_plan(true);
        self.run_pending(now);
    }

    /// Confirms that a write of [`Effect::Persist`] is on disk.
    pub fn persisted(&mut self, number: u64, now: Time) {
        if let Backend::Register { voter, .. } = &mut self.backend {
            voter.persisted(number, now);
        }
        if let Some((_, topology)) = self.unannounced.take_if(|(write, _)| *write <= number) {
            self.apply(&topology, now);
            self.news.announce(&topology, self.id(), &mut self.outbox);
        }
        self.send_replies();
        self.run_pending(now);
    }

    /// Removes and returns the effects that the caller must execute, in order.
    pub fn take_effects(&mut self) -> Vec<Effect> {
        std::mem::take(&mut self.outbox.effects)
    }

    /// The slots whose commands this node executes. Check [`serves_until`](Self::serves_until)
    /// before the command, and in `stop` mode again before its reply.
    pub fn served_slots(&self) -> ServedSlots {
        self.ownership.served()
    }

    /// When the workers accept and acknowledge writes.
    pub fn write_rule(&self) -> WriteRule {
        self.ownership.write_rule()
    }

    /// The served slots for which the workers may store a value of another server, unless they have
    /// executed a write of its key. Check this and the lease when the value arrives.
    /// `None`: the node has no warmable slot, not even one that it does not serve at the moment.
    pub fn warmable_slots(&self) -> Option<ServedSlots> {
        (!self.warmable.is_empty())
            .then(|| ServedSlots(self.warmable.within(&self.served_slots().0)))
    }

    /// Reports the state of the workers. Read it after each event has arrived, and report it before
    /// the event: the commit of a hand-over relies on it to include all writes before the fence.
    pub fn report_warming(&mut self, report: WarmingReport) {
        if self.warmable.report(report) {
            self.outbox.push(Effect::Publish);
        }
    }

    /// Pauses moving slots until this is called with `None`. Requests for them wait.
    pub fn pause(&mut self, slots: Option<SlotRange>) {
        self.ownership.pause(slots);
        self.outbox.push(Effect::Publish);
    }

    /// Confirms that the node has the role of an [`Effect::SetRole`], and that every worker has
    /// seen it.
    pub fn role_assumed(&mut self, number: u64) {
        self.ownership.assume(number);
        self.outbox.push(Effect::Publish);
    }

    /// When the node must stop serving: in `stop` mode unless its lease is renewed, and in `serve`
    /// mode unless it runs again before.
    pub fn serves_until(&self) -> Time {
        if self.needs_lease() {
            self.lease_ends_at()
        } else {
            self.pauses.serves_until(self.lease.renewed_at())
        }
    }

    fn needs_lease(&self) -> bool {
        self.topology().is_none_or(|known| known.settings.without_majority == WithoutMajority::Stop)
    }

    /// A number that changes, with an [`Effect::Publish`], whenever the node continues after a
    /// pause, or loses or regains touch with its cluster. Its clients may have given up on it then.
    pub fn lapses(&self) -> u64 {
        self.pauses.lapses
    }

    pub(crate) fn has_hashing_flags(&self) -> bool {
        self.options.settings.fields.slot_rule().is_some()
    }

    /// When the lease ends or has ended. Locks need it in every mode.
    pub fn lease_ends_at(&self) -> Time {
        self.lease.ends_at().unwrap_or(Time::ZERO)
    }

    /// The latest time at which the cluster is known to have counted this node as up.
    pub fn confirmed_at(&self) -> Option<Time> {
        self.lease.renewed_at()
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

    /// Reports a generation of which a shard has few tokens left, so that the leader begins the
    /// next one. An idle shard may name an earlier generation, which is ignored.
    pub fn report_scarce_tokens(&mut self, generation: u64) {
        if self.topology().is_some_and(|known| locks::generation(known) == generation) {
            self.report.fields.set_scarce_generation(generation);
        }
    }

    /// Sets the candidates: replicas that are not in sync yet, but that
    /// [`write_rule`](Self::write_rule) already includes. When a candidate has caught
    /// up, it can be requested for the in-sync set.
    pub(crate) fn set_candidates(&mut self, replicas: BTreeSet<NodeId>) {
        if self.ownership.set_candidates(replicas) {
            self.outbox.push(Effect::Publish);
        }
    }

    /// Requests another in-sync set for this primary's group. Returns `false` if nothing would
    /// change or another request is pending; then try again later.
    pub(crate) fn request_in_sync(&mut self, replicas: BTreeSet<NodeId>, now: Time) -> bool {
        let has_changed = self.ownership.request_in_sync(replicas);
        self.report_change(has_changed, now);
        has_changed
    }

    /// Stops serving the slots that a hand-over transfers, until a newer topology shows that the
    /// fence is void. Returns `false` if the token is not current here, so that the target asks
    /// again.
    pub(crate) fn fence(&mut self, token: HandoverToken, now: Time) -> bool {
        self.outbox.push(Effect::Publish);
        self.ownership.fence(token, now)
    }

    /// Reports that all data of a hand-over has arrived, also at the in-sync replicas.
    pub(crate) fn report_ready(&mut self, token: HandoverToken, now: Time) {
        let has_changed = self.report.basic.ready.replace(token) != Some(token);
        self.report_change(has_changed, now);
    }

    /// Reports the copies that have differed from their sources, and the hand-over that the leader
    /// must cancel because of one.
    pub(crate) fn report_differences(
        &mut self,
        differences: &[MoveDifference],
        refused: Option<HandoverToken>,
        now: Time,
    ) {
        if self.report.differences != differences || self.report.basic.stalled != refused {
            (self.report.differences, self.report.basic.stalled) = (differences.to_vec(), refused);
            self.report_change(true, now);
        }
    }

    /// The copies that have differed since the last command of an operator, each with its target.
    /// In format 2, a node knows only its own.
    pub fn move_differences(&self) -> Vec<(NodeId, MoveDifference)> {
        let Some(topology) = self.topology() else { return vec![] };
        let others = topology.groups.iter().filter(|group| group.primary != self.id());
        let heard = others.filter_map(|group| self.observations.heartbeat(group.primary));
        let reported =
            heard.flat_map(|heard| heard.fields.differences().map(|it| (heard.node, it)));
        let own = self.report.differences.iter().map(|difference| (self.id(), *difference));
        own.chain(reported).filter(|(_, it)| it.term == topology.settings_term).collect()
    }

    /// What a primary has reported about its followers.
    pub(crate) fn followers_of(&self, primary: NodeId) -> Vec<(NodeId, FollowerReport)> {
        let heard = || self.observations.heartbeat(primary).map(|heartbeat| &heartbeat.fields);
        let fields = if primary == self.id() { Some(&self.report.fields) } else { heard() };
        fields.into_iter().flat_map(|fields| fields.followers()).collect()
    }

    /// Reports that a replica which is far behind has advanced.
    pub(crate) fn note_catch_up(&mut self, now: Time) {
        self.catching_up_at = Some(now);
    }

    /// Whether this node must count as silent, although others may hear it: no majority of voters
    /// has answered it for the failure timeout and it learns of no change, or it can have no lease.
    pub fn is_deaf(&self, now: Time) -> bool {
        if self.needs_lease() {
            self.lacks_majority(now) || self.lacks_store(now)
        } else {
            self.lacks_majority(now) && !self.has_informed_voter(now)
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

    pub(crate) fn condition(&self, now: Time) -> Condition {
        Condition {
            is_blocked: self.report.is_blocked,
            lacks_majority: self.lacks_majority(now),
            lacks_lease: self.needs_lease() && now >= self.lease_ends_at(),
            is_refused_by_store: matches!(&self.backend, Backend::Store(it) if it.is_refused(now)),
        }
    }

    /// Whether this node has recent heartbeats of a scope, from their senders or from a voter.
    pub fn has_surveyed(&self, scope: SurveyScope, now: Time) -> bool {
        self.topology().is_none_or(|known| self.mesh.hears_all(known, now))
            || self.surveyed.covers(scope, now)
    }

    /// Asks a voter for the heartbeats of a scope, unless this node hears them itself. The voters
    /// that answer take turns. Returns whether one was asked.
    pub fn request_survey(&mut self, scope: SurveyScope, now: Time) -> bool {
        let known = self.ownership.topology().filter(|it| !self.mesh.hears_all(it, now));
        known.is_some_and(|known| {
            let voters = surveys::answering_voters(known, &self.contacts, now);
            surveys::ask(scope, voters, &mut self.random, &mut self.outbox)
        })
    }

    /// Reports that something has failed on the way to another node.
    pub fn report_trouble(&mut self, trouble: LinkTrouble, to: NodeId, now: Time) {
        self.contacts.troubles.note_failure(trouble, to, now);
    }

    /// Reports that a worker has not reached a member for a while, so that it is probed soon.
    pub fn report_suspect(&mut self, node: NodeId) {
        if let Some(member) = self.topology().and_then(|known| known.node(node)).cloned() {
            self.heartbeats.invite(&member.address);
        }
    }

    /// Reports that a trial of a new connection has succeeded.
    pub fn report_connected(&mut self, to: NodeId) {
        self.contacts.troubles.note_connected(to);
    }

    /// The members to which new connections should succeed, because they answer on old ones.
    pub fn answering_members(&self) -> Vec<(NodeId, Address)> {
        let members = self.topology().into_iter().flat_map(|topology| &topology.nodes);
        let others = members.filter(|it| it.is_up && it.id != self.id());
        let answering = others.filter(|it| !self.contacts.unreachable().contains(&it.id));
        answering.map(|member| (member.id, member.address.clone())).collect()
    }

    /// Reports the wall clock, which only sets a floor for the tokens of locks.
    pub fn report_unix_seconds(&mut self, unix_seconds: u64) {
        self.observations.unix_seconds = unix_seconds;
    }

    /// The median of the clocks of this site's nodes, in Unix seconds. `None` with fewer than
    /// three, because a wrong clock cannot be told from a right one then.
    pub fn site_time(&self, now: Time) -> Option<u64> {
        let others = self.observations.live_heartbeats(now).filter(|it| it.node != self.id());
        let mut all = Vec::from_iter(others.filter_map(|it| it.fields.unix_seconds()));
        all.push(self.observations.unix_seconds);
        all.sort_unstable();
        (all.len() >= 3).then(|| all[all.len() / 2])
    }

    /// Reports whether a worker has stopped running. Such a node is marked as down.
    pub fn set_blocked(&mut self, is_blocked: bool, now: Time) {
        let has_changed = std::mem::replace(&mut self.report.is_blocked, is_blocked) != is_blocked;
        self.report_change(has_changed, now);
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

    /// Returns the slot rule with which this process hashes keys from now on: that of its cluster,
    /// or else that of its flags. It then joins no cluster with another one.
    pub fn fix_slot_rule(&mut self) -> Option<&str> {
        self.joining.hashes_keys = true;
        self.topology().map_or(&self.options.settings, |it| &it.settings).fields.slot_rule()
    }

    /// Changes the address of this node. It keeps its id, its role and its vote.
    pub fn set_address(&mut self, address: Address, now: Time) {
        let old = std::mem::replace(&mut self.options.address, address.clone());
        if old != address {
            self.outbox.own_address = address.clone();
            self.standing.vouch_for(old, now);
            self.joining.set_address(address.clone());
            if let Backend::Store(store) = &mut self.backend {
                store.set_address(address);
            }
            self.heartbeats.restart(now);
            self.run_pending(now);
        }
    }

    /// Reports the addresses that the [`SharedName`] has now, in any order.
    pub fn set_resolved(&mut self, addresses: Vec<Address>, now: Time) {
        self.joining.set_resolved(addresses, now);
    }

    /// Reports which process has accepted a connection to an address. It may be this one.
    pub fn note_reached(&mut self, address: &Address, node: NodeId) {
        self.joining.note_reached(address, node);
    }

    /// Reports a failed connection to an address. `refusal` is the reason if the handshake failed.
    pub fn note_unreached(&mut self, address: &Address, refusal: Option<String>) {
        self.joining.note_unreached(address, refusal);
    }

    /// The format of this node's messages: that of its topology. Without one, it is the oldest
    /// format that can hold the settings of this node. A cluster without `--client-hashing` must be
    /// able to answer, so that the node learns of the difference.
    pub fn format(&self) -> u16 {
        let needed = || self.options.settings.format_needed().min(crate::format::READS);
        let own = || self.options.formats.oldest.max(needed());
        self.topology().map_or_else(own, |topology| topology.format)
    }

    /// Whether the cluster had already passed the newest format that this node was told to accept.
    /// The node then follows the cluster.
    pub fn is_past_format_limit(&self) -> bool {
        self.format() > self.options.formats.newest
    }

    /// The format for heartbeats: the newest one to which the cluster may rise.
    pub fn accepted_format(&self) -> u16 {
        self.options.formats.newest.max(self.format())
    }

    /// The formats that the nodes accept. `None`: this node does not vote, so it cannot tell.
    pub fn node_formats(&self, now: Time) -> Option<NodeFormats> {
        let topology = self.topology().filter(|topology| topology.voter(self.voter()).is_some())?;
        Some(plan::formats_of_nodes(topology, &self.observations, now))
    }

    fn require_format(&self, needed: u16, now: Time) -> Result<(), FormatTooOld> {
        let current = self.format();
        let delay = self
            .topology()
            .map_or(Time::ZERO, |it| plan::time_to_rise(it, &self.observations, now));
        match needed <= current {
            true => Ok(()),
            false => Err(FormatTooOld { needed, current, nodes: self.node_formats(now), delay }),
        }
    }

    /// Requests other settings or another placement, in place of an earlier request. The request
    /// ends with its term, whether or not it was granted.
    ///
    /// Errors: the settings need a newer format than the cluster has.
    pub fn request_settings(
        &mut self,
        request: SettingsRequest,
        now: Time,
    ) -> Result<(), FormatTooOld> {
        self.require_format(request.settings.format_needed(), now)?;
        self.report.basic.settings = Some(request);
        self.report_change(true, now);
        Ok(())
    }

    /// Withdraws the request of [`request_settings`](Self::request_settings).
    pub fn withdraw_settings(&mut self, now: Time) {
        self.report.basic.settings = None;
        self.report_change(true, now);
    }

    /// Makes this node the only voter of its cluster. The newest topology that it has accepted
    /// stays in force, and the change reaches all nodes when it is on disk or in the external
    /// store. The missing voters must never run again.
    pub fn recover(&mut self, now: Time) -> Result<(), RecoveryError> {
        let known = self.topology().cloned().ok_or(RecoveryError::NoCluster)?;
        let lacks_majority = self.lacks_majority(now);
        let (address, unix_seconds) = (&self.options.address, self.observations.unix_seconds);
        match &mut self.backend {
            Backend::Register { voter, .. } => {
                let newest = voter.newest_accepted().ok_or(RecoveryError::NoCluster)?;
                if !lacks_majority {
                    return Err(RecoveryError::HasMajority);
                }
                let next = Arc::new(recovered(newest, voter.id(), address, unix_seconds));
                let write = voter.learn(&next, now);
                self.unannounced = write.as_ref().map(|write| (write.number, next));
                self.outbox.persist(write);
            }
            Backend::Store(store) => {
                let current = store.revision_of(&known).filter(|_| lacks_majority);
                let revision = store.lost().or(current).ok_or(RecoveryError::HasMajority)?;
                let voter = store.voter();
                let next = recovered(&known, voter, address, unix_seconds);
                let request = store.request(Some((revision, Arc::new(next))), Some(&known), now);
                self.outbox.push(Effect::SendToStore(request));
            }
        }
        Ok(())
    }

    /// Reports whether the node can save its records.
    pub fn set_memory_file(&mut self, has_memory_file: bool) {
        self.restart.has_memory_file = has_memory_file;
    }

    /// Reports that the claimed records are in memory, so that the claim can be accepted.
    /// Without `has_all_locks`, the slots are then quiet.
    pub fn records_loaded(&mut self, has_all_locks: bool, now: Time) {
        self.restart.has_all_locks = has_all_locks;
        if let SavedRecords::Claimed { is_loaded, .. } = &mut self.restart.records {
            *is_loaded = true;
        }
        self.report_change(true, now);
    }

    /// Reports that the node is empty: after [`Effect::DropRecords`], or in place of
    /// [`records_loaded`](Self::records_loaded) if loading has failed.
    pub fn records_dropped(&mut self, now: Time) {
        self.restart.records = SavedRecords::None;
        self.reassign();
        self.report_change(true, now);
    }

    /// The claim with which this node has started, until the leader has decided on it.
    pub fn open_claim(&self) -> Option<Claim> {
        self.restart.open_claim()
    }

    /// Stops serving for good, and returns the claim to save with the records once the workers have
    /// ended. A node whose own claim is still open returns that one.
    pub fn leave_claim(&mut self) -> Result<Claim, NoClaim> {
        self.ownership.stop();
        self.outbox.push(Effect::Publish);
        self.restart.leave_claim(self.topology().map(Arc::as_ref), self.id())
    }

    /// The claim that the memory file must have in case the process ends without warning. Store it
    /// before the effects are executed.
    pub fn crash_claim(&self) -> Option<Claim> {
        self.restart.crash_claim(self.topology().map(Arc::as_ref), self.id())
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

    /// Requests the change that sends [`Effect::Stop`] to all members that are up. The request ends
    /// with the term of the settings, whether or not it was granted. With `is_forced`, records may
    /// be lost and nodes may keep running.
    pub fn request_stop(&mut self, is_forced: bool, now: Time) -> Result<(), StopError> {
        let topology = self.topology().cloned().ok_or(StopError::NoMajority)?;
        self.require_format(format::WIDE, now)?;
        if self.is_stopped() {
            return Ok(());
        }
        if !topology.is_up(self.id()) || self.is_deaf(now) || self.lacks_store(now) {
            return Err(StopError::NoMajority);
        }
        if !is_forced && !self.has_surveyed(SurveyScope::All, now) {
            return Err(StopError::PartialView);
        }
        let own = self.restart.report();
        stopping::check_stoppable(&topology, self.id(), own, &self.observations, is_forced, now)?;
        self.restart.stop_request = Some(topology.settings_term);
        self.report_change(true, now);
        Ok(())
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

    /// Announces that the node is about to exit.
    pub fn announce(&mut self, intent: Intent, now: Time) {
        let will_save =
            intent == Intent::Suspend || intent == Intent::Exit && self.restart.will_save;
        let intent = if intent == Intent::Suspend { Intent::Restart } else { intent };
        let has_changed = (self.report.basic.intent, self.restart.will_save) != (intent, will_save);
        (self.report.basic.intent, self.restart.will_save) = (intent, will_save);
        self.report_change(has_changed, now);
    }

    /// Whether a node that has announced its exit still waits for others to take over its role or
    /// its vote, or to learn that it is suspended or that the cluster is stopped.
    /// `waited` is the time since the announcement.
    pub fn is_needed_before_exit(&self, waited: Duration, now: Time) -> bool {
        let Some(topology) = self.topology() else { return false };
        let exit = Exit {
            me: self.id(),
            voter: self.voter(),
            topology,
            observations: &self.observations,
            catching_up_at: self.catching_up_at,
            awaits_mark: self.restart.awaits_mark(topology, self.id()),
            lacks_majority: self.lacks_majority(now),
        };
        exit.must_wait(waited, now)
    }

    /// Sends a heartbeat at once if the report has changed.
    fn report_change(&mut self, has_changed: bool, now: Time) {
        self.heartbeats.expedite(has_changed, now);
        self.run_pending(now);
    }

    /// Delivers this node's messages to itself, sends a heartbeat if it is due, and plans if
    /// something has changed. Every public method that can cause such work calls this last.
    fn run_pending(&mut self, now: Time) {
        loop {
            while !self.outbox.local.is_empty() {
                let address = self.options.address.clone();
                for message in std::mem::take(&mut self.outbox.local) {
                    self.handle(&address, message, now);
                }
            }
            let Some(topology) = self.topology().cloned() else { return };
            if self.heartbeats.take_due(self.is_calm, now) {
                self.send_heartbeat(&topology, now);
            } else if self.leadership.take_due(&topology, now) {
                self.lead(&topology, now);
            } else {
                return;
            }
        }
    }

    fn look_for_cluster(&mut self, now: Time) {
        let format = self.format();
        let voter = match &mut self.backend {
            Backend::Register { voter, .. } => voter,
            Backend::Store(store) => {
                let Self { joining, options, outbox, random, .. } = self;
                let (settings, cluster) = (&options.settings, ClusterId(random.next()));
                return external_store::look_for_cluster(
                    store, joining, settings, cluster, format, outbox, now,
                );
            }
        };
        // Without fields, so that a cluster in format 2 can answer.
        let fields = HeartbeatFields::default();
        let introduction = Introduction { fields, ..self.joining.introduction().clone() };
        for address in self.joining.others() {
            let message = ClusterMessage::Inquiry(introduction.clone());
            self.outbox.push(Effect::Send(address.clone(), message));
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
            self.outbox.persist(write);
        }
    }

    fn note_running(&mut self, topology: &Topology, now: Time) {
        // A node that joins is not up yet, but has had no clients before.
        let is_down = topology.node(self.id()).is_some_and(|own| !own.is_up);
        if self.pauses.note_heartbeat(is_down || self.lacks_majority(now), now) {
            self.outbox.push(Effect::Publish);
        }
    }

    fn send_heartbeat(&mut self, topology: &Arc<Topology>, now: Time) {
        self.note_running(topology, now);
        self.report.fields.set_restart_report(self.restart.report());
        // A claim proves that the cluster has risen, even if the voter file has an older topology.
        let has_fields = topology.format >= format::WIDE
            || self.restart.open_claim().is_some()
            || self.report.fields.orders_rise();
        let node = self.options.node;
        // In format 2, this is the only way to be marked as down at once.
        let intent = if self.report.is_blocked && !has_fields {
            Intent::Exit
        } else {
            self.report.basic.intent
        };
        // A leader without a majority must count as silent, so that another voter takes over.
        let must_resign =
            topology.leader == self.voter() && self.lacks_majority(now) && !self.is_deaf(now);
        let heartbeat = Heartbeat {
            cluster: topology.cluster,
            node,
            address: self.options.address.clone(),
            client_port: self.options.client_port,
            voter: (self.can_vote(now) && !must_resign).then(|| self.voter()),
            is_witness: self.options.is_witness,
            format: self.accepted_format(),
            number: self.heartbeats.next_number(),
            epoch: topology.epoch,
            node_term: topology.node(node).map(|node| node.term),
            voters_term: topology.voters_term,
            is_deaf: self.is_deaf(now),
            report: NodeReport {
                intent,
                in_sync: self.ownership.request().cloned(),
                stalled: self.ownership.stalled_fence(now).or(self.report.basic.stalled),
                ..self.report.basic.clone()
            },
            silence: self.silence.clone(),
            fields: if has_fields {
                self.own_fields(topology, now)
            } else {
                HeartbeatFields::default()
            },
        };
        let round = HeartbeatRound {
            topology,
            mesh: self.mesh,
            observations: &self.observations,
            joining: &self.joining,
            is_answered: self.lease.is_answered(),
            lacks_majority: self.lacks_majority(now),
            now,
        };
        self.lease.sent(heartbeat.number, topology, now);
        let reached =
            self.heartbeats.send(&heartbeat, &round, &mut self.contacts, &mut self.outbox);
        if let Some(reached) = reached
            && self.surveyed.is_due(now)
            && !self.mesh.hears_all(topology, now)
        {
            let voters = surveys::answering_voters(topology, &self.contacts, now);
            let voters = voters.filter(|at| reached.contains(*at));
            surveys::ask(SurveyScope::Remarkable, voters, &mut self.random, &mut self.outbox);
        }
        if topology.leader == self.voter() {
            leading::share_activities(&heartbeat, topology, &self.observations, &mut self.outbox);
        }
    }

    fn own_fields(&self, topology: &Topology, now: Time) -> HeartbeatFields {
        let mut fields = self.report.fields.clone();
        let recorded = topology.node(self.id()).and_then(|own| own.fields.release());
        fields.set_release(recorded.is_none().then_some(RELEASE));
        if topology.node(self.id()).is_none_or(|own| own.fields.declared().is_none()) {
            fields.set_declared(Some(&self.options.declared.shared()));
        }
        self.warmable.describe(&mut fields);
        fields.set_stale_group(self.stale_group, now);
        fields.set_condition(self.condition(now));
        // Others rely on the list of a voter to be complete.
        let most = if self.mesh.is_voter() { usize::MAX } else { NAMED_NODES_MAX };
        fields.set_unreachable(self.contacts.unreachable().iter().copied().take(most));
        fields.set_validation(&self.report.differences);
        fields.set_unix_seconds(
            topology.settings.fields.site().map(|_| self.observations.unix_seconds),
        );
        for trouble in LinkTrouble::ALL {
            fields.set_troubled(trouble, self.contacts.troubles.lasting(trouble).take(most));
        }
        fields
    }

    fn handle(&mut self, from: &Address, message: ClusterMessage, now: Time) {
        match message {
            ClusterMessage::Inquiry(introduction) => self.answer_inquiry(from, &introduction, now),
            ClusterMessage::NoCluster { to, introduction } => {
                if to == self.options.node {
                    self.joining.note_answer(introduction, now);
                }
            }
            ClusterMessage::Topology(topology) => self.receive_topology(Some(from), &topology, now),
            ClusterMessage::Heartbeat(heartbeat) => self.receive_heartbeat(from, &heartbeat, now),
            ClusterMessage::HeartbeatAnswer(answer) => {
                self.receive_answer(from, &answer, now);
            }
            ClusterMessage::Activities(all) => self.observations.record_activities(all),
            ClusterMessage::Change(change) => self.receive_change(from, &change, now),
            ClusterMessage::Newer(cluster, epoch) => self.catch_up(from, cluster, epoch, now),
            ClusterMessage::ChangeQuery(epoch) => {
                if let Some(newer) = self.ownership.topology().filter(|it| it.epoch > epoch) {
                    self.news.answer(from, epoch, newer, &mut self.outbox, now);
                }
            }
            ClusterMessage::SurveyQuery(scope) => self.answer_survey_query(from, scope, now),
            ClusterMessage::Survey(survey) => self.receive_survey(&survey, now),
            ClusterMessage::Request(request) => self.receive_request(from, &request, now),
            ClusterMessage::Reply(reply) => {
                let Backend::Register { proposer: Some(proposer), .. } = &mut self.backend else {
                    return;
                };
                let event = proposer.receive(reply, now);
                self.handle_proposer_event(event, now);
            }
        }
    }

    fn answer_inquiry(&mut self, from: &Address, asker: &Introduction, now: Time) {
        let introduction = self.joining.introduction().clone();
        let uses_store = introduction.listed.is_empty();
        let is_of_same_kind = uses_store == asker.listed.is_empty();
        if let Some(topology) = self.topology().cloned().filter(|_| is_of_same_kind) {
            self.news.offer(from, &topology, &mut self.outbox, now);
        } else if self.unannounced.is_none() && (uses_store || self.backend.can_vote(now)) {
            if uses_store {
                self.joining.note_answer(asker.clone(), now);
            }
            self.joining.promise(&asker.founder, now);
            self.outbox
                .send(from, ClusterMessage::NoCluster { to: asker.founder.node, introduction });
        }
    }

    /// `from` is `None` for the external store.
    fn receive_topology(&mut self, from: Option<&Address>, topology: &Arc<Topology>, now: Time) {
        let ours = self.topology().or(self.unannounced.as_ref().map(|(_, topology)| topology));
        match ours.map(|ours| ours.cluster) {
            Some(ours) if ours != topology.cluster => self.note_foreign(from, ours, topology, now),
            Some(_) => self.apply(topology, now),
            None if self.may_join(topology, now) => self.apply(topology, now),
            None => {}
        }
    }

    fn note_foreign(
        &mut self,
        from: Option<&Address>,
        ours: ClusterId,
        theirs: &Topology,
        now: Time,
    ) {
        match from {
            Some(at) if self.is_former_address(at) => return,
            Some(at) => self.contacts.note_foreign(at, theirs.cluster, now),
            None => {}
        }
        self.outbox.push(Effect::ForeignCluster { ours, theirs: theirs.cluster });
    }

    /// Whether this node knows an address only from its topology. Any other node may have it now.
    fn is_former_address(&self, address: &Address) -> bool {
        let has = |topology: &Arc<Topology>| {
            let voters = topology.voters.iter().map(|voter| &voter.address);
            topology.nodes.iter().map(|node| &node.address).chain(voters).any(|it| it == address)
        };
        self.topology().is_some_and(has) && !self.joining.others().any(|it| it == address)
    }

    fn may_join(&mut self, topology: &Topology, now: Time) -> bool {
        let differs =
            topology.settings.fields.slot_rule() != self.options.settings.fields.slot_rule();
        let late = (self.joining.hashes_keys && differs).then_some(HashingConflict::FirstList);
        if let Some(conflict) = self.options.check_hashing(&topology.settings).err().or(late) {
            self.outbox.push(Effect::OtherHashing(conflict));
            return false;
        }
        (topology.control_plane == ControlPlane::Store) == self.backend.is_store()
            && self.joining.accepts(topology, now)
    }

    /// `from` differs from the address in the heartbeat if another node has passed it on.
    fn receive_heartbeat(&mut self, from: &Address, heartbeat: &Heartbeat, now: Time) {
        let Some(topology) = self.topology().cloned() else { return };
        if topology.cluster != heartbeat.cluster || heartbeat.format < topology.format {
            // Tells the sender that it looks for its cluster at the wrong address, or that it is
            // too old. It must not become a member.
            return self.news.offer(from, &topology, &mut self.outbox, now);
        }
        if let Some(voter) = heartbeat.voter.and_then(|id| topology.voter(id)) {
            self.contacts.note_voter(voter, &heartbeat.address, now);
        }
        // The delay of a rise counts from the last heartbeat that holds the format back.
        if heartbeat.format == topology.format {
            self.observations.rises_at = now + self.options.rise_delay;
        }
        if *from != heartbeat.address {
            self.leadership.request_plan(self.observations.record_relayed(heartbeat, now));
            return;
        }
        self.leadership.request_plan(self.observations.record_heartbeat(heartbeat, now));
        if heartbeat.epoch < topology.epoch {
            self.news.tell_of_newer(from, heartbeat.epoch, &topology, &mut self.outbox, now);
        }
        // An answer does not name its process, so a node that may be in doubt gets a heartbeat.
        // With an external store, a node without a majority must hear and reach the same other one.
        if topology.node(self.id()).is_none_or(|own| heartbeat.epoch < own.term)
            || heartbeat.fields.unreachable().any(|node| node == self.id())
            || self.backend.is_store()
                && (self.lacks_majority(now) || heartbeat.fields.condition().lacks_majority)
        {
            self.heartbeats.invite(from);
        }
        let (voter, Self { observations, contacts, outbox, .. }) = (self.voter(), &mut *self);
        heartbeats::relay(heartbeat, voter, &topology, observations, contacts, outbox, now);
        let is_from_voter = heartbeat.voter.is_some_and(|id| topology.voter(id).is_some());
        let is_sparse = !self.mesh.is_full(&topology) && heartbeat.epoch == topology.epoch;
        if is_sparse && !is_from_voter && self.mesh.is_voter() {
            self.heartbeats.reply(from, &mut self.contacts, &mut self.outbox, now);
        }
        // The next heartbeat of this node tells a voter as much as an answer would.
        let is_needless = is_sparse && is_from_voter && !self.mesh.is_voter();
        if self.standing.may_vote(now) && !is_needless {
            let (node, number) = (heartbeat.node, heartbeat.number);
            let renews_lease = self.backend.confirms(heartbeat);
            let answer = HeartbeatAnswer { voter, node, number, renews_lease };
            self.outbox.send(from, ClusterMessage::HeartbeatAnswer(answer));
        }
    }

    fn receive_answer(&mut self, from: &Address, answer: &HeartbeatAnswer, now: Time) {
        let Some(topology) = self.topology().filter(|_| answer.node == self.id()).cloned() else {
            return;
        };
        self.contacts.note_answer(from, now);
        if !self.backend.is_store() && answer.voter == self.voter() && *from != self.options.address
        {
            if self.standing.note_twin(from, now) {
                self.outbox.push(Effect::SameDirectory(from.clone()));
            }
            return;
        }
        if let Some(voter) = topology.voter(answer.voter) {
            self.contacts.note_voter(voter, from, now);
        }
        let was_deaf = self.is_deaf(now);
        self.lease.answered(answer);
        self.heartbeats.expedite(was_deaf && !self.is_deaf(now), now);
    }

    /// Asks a node for its topology, if that is newer.
    fn catch_up(&mut self, with: &Address, cluster: ClusterId, epoch: Epoch, now: Time) {
        let known = self.ownership.topology();
        if let Some(older) = known.filter(|it| it.cluster == cluster && it.epoch < epoch) {
            self.news.ask(with, older.epoch, &mut self.outbox, now);
        }
    }

    fn receive_change(&mut self, from: &Address, change: &TopologyChange, now: Time) {
        let Some(known) = self.topology().filter(|it| it.cluster == change.cluster) else { return };
        match change.apply(known) {
            Some(next) => self.apply(&Arc::new(next), now),
            // The same query would bring the same change. No topology has the epoch 0.
            None if known.epoch == change.base => {
                self.outbox.send(from, ClusterMessage::ChangeQuery(0))
            }
            None => self.catch_up(from, change.cluster, change.epoch, now),
        }
    }

    fn answer_survey_query(&mut self, from: &Address, scope: SurveyScope, now: Time) {
        let Some(topology) = self.topology().filter(|it| self.mesh.hears_all(it, now)).cloned()
        else {
            return;
        };
        let survey = self.surveyor.survey(scope, &topology, &self.observations, now);
        if scope == SurveyScope::Remarkable || self.news.may_answer(survey.bytes(), now) {
            self.outbox.send(from, ClusterMessage::Survey(survey));
        }
    }

    fn receive_survey(&mut self, survey: &VoterSurvey, now: Time) {
        // A voter plans with the parts of heartbeats that a survey leaves out.
        let is_wanted = |known: &&_| !self.mesh.hears_all(known, now);
        let known = self.topology().map(|known| &**known).filter(is_wanted);
        if known.is_none_or(|known| known.cluster != survey.cluster) {
            return;
        }
        self.surveyed.note(survey, now);
        self.observations.record_oldest_epoch(survey.oldest_epoch);
        for (heartbeat, age) in &survey.heartbeats {
            self.observations.record_relayed(heartbeat, now.saturating_sub(*age));
            // Only one end of a link probes it, but the clients of both need to know.
            if heartbeat.fields.unreachable().any(|node| node == self.id()) {
                self.heartbeats.invite(&heartbeat.address);
            }
        }
    }

    fn receive_request(&mut self, from: &Address, request: &RegisterRequest, now: Time) {
        if self.topology().is_none()
            && (self.unannounced.is_some() || !self.may_join(&request.base, now))
        {
            return;
        }
        if self.topology().is_some() {
            // It may show that this voter has moved.
            self.apply(&request.base, now);
        }
        let may_vote = self.standing.may_vote(now);
        let (Backend::Register { voter, .. }, true) = (&mut self.backend, may_vote) else { return };
        let write = voter.receive(from, request, now);
        // The request may contain a newer committed topology.
        let committed = voter.committed().cloned();
        self.outbox.persist(write);
        self.send_replies();
        committed.iter().for_each(|topology| self.apply(topology, now));
    }

    fn send_replies(&mut self) {
        let Backend::Register { voter, .. } = &mut self.backend else { return };
        for (to, reply) in voter.take_replies() {
            self.outbox.send(&to, ClusterMessage::Reply(reply));
        }
    }

    fn lead(&mut self, topology: &Arc<Topology>, now: Time) {
        // Without a majority, its observations may be outdated by the time that they are accepted.
        let may_lead = self.is_judge(topology, now) && self.mesh.hears_all(topology, now);
        let (voter, observations) = (self.voter(), &self.observations);
        let is_leading =
            self.leadership.is_leading(may_lead.then_some(voter), topology, observations, now);
        if self.backend.is_store() {
            return self.write_to_store(topology, is_leading, now);
        }
        let next = || {
            let planned = is_leading.then(|| plan(topology, observations, voter, now)).flatten();
            self.leadership.checked(planned?, &mut self.outbox)
        };
        let event = self.backend.propose(topology, next, now);
        self.handle_proposer_event(event, now);
    }

    fn write_to_store(&mut self, topology: &Arc<Topology>, is_leading: bool, now: Time) {
        let former = self.restart.open_claim().map(|claim| claim.node);
        let isolation = self.informed_nodes(now).next().is_none().then(|| Isolation {
            duration: now.saturating_sub(self.heard_at().max(self.applied_at)),
            stand_in: former.filter(|it| topology.node(*it).is_some()).unwrap_or(self.id()),
            is_stopped: self.is_stopped(),
        });
        let may_write = !self.may_be_rolled_back(topology, now);
        let Backend::Store(store) = &mut self.backend else { return };
        let revision = store.revision_of(topology).filter(|_| may_write && store.is_idle(now));
        let Some(revision) = revision else { return };
        let next = match isolation {
            Some(isolation) if isolation.has_lost_voters(topology) => {
                Some(with_only_voter(topology, 1, store.voter(), &self.options.address))
            }
            _ if is_leading => plan(topology, &self.observations, store.voter(), now),
            Some(isolation) if !self.report.is_blocked => {
                isolation.challenge(topology, &self.joining.introduction().founder)
            }
            _ => None,
        };
        if let Some(next) = next.and_then(|next| self.leadership.checked(next, &mut self.outbox)) {
            let request = store.request(Some((revision, Arc::new(next))), Some(topology), now);
            self.outbox.push(Effect::SendToStore(request));
        }
    }

    /// Sends the proposer's request, or applies and announces the topology that it has committed.
    fn handle_proposer_event(&mut self, event: Option<ProposerEvent>, now: Time) {
        match event {
            Some(ProposerEvent::Send(request)) => {
                for voter in request.base.voters.clone() {
                    let address = self.contacts.address_of(&voter).clone();
                    self.outbox.send(&address, ClusterMessage::Request(request.clone()));
                }
            }
            Some(ProposerEvent::Committed(topology)) => {
                self.apply(&topology, now);
                self.news.announce(&topology, self.id(), &mut self.outbox);
            }
            None => {}
        }
    }

    /// Whether a node that has just started may have read a key that was restored from a copy. A
    /// successor of that topology would compete with the ones that the members have.
    fn may_be_rolled_back(&self, topology: &Topology, now: Time) -> bool {
        let members = || {
            let heard = self.observations.live_heartbeats(now);
            heard.filter(|it| it.node_term.is_some()).map(|heartbeat| heartbeat.epoch)
        };
        now < self.joined_at + timing::FAILURE_TIMEOUT
            && members().max().is_none_or(|epoch| epoch > topology.epoch)
            && topology.node(self.id()).is_none()
    }

    /// The store had this topology at some time after `sent_at`. If it shows the node as up, "down"
    /// was committed later or never, so the lease is safe (section 5).
    fn learn_stored(&mut self, found: &Arc<Topology>, sent_at: Time, now: Time) {
        let is_new = self.topology().is_none_or(|known| known.epoch < found.epoch);
        // A leader that gives its vote away must still announce that.
        let has_led = self.topology().is_some_and(|known| known.leader == self.voter());
        // Before the lease is renewed, so that the node never has a lease for a role that it has
        // lost.
        self.receive_topology(None, found, now);
        if self.topology().is_none_or(|known| known.cluster != found.cluster) {
            return;
        }
        if found.is_up(self.options.node) {
            self.lease.renew(sent_at);
        }
        if is_new && (has_led || found.leader == self.voter()) {
            self.news.announce(found, self.id(), &mut self.outbox);
        }
    }

    /// Applies a topology that is committed, if it is newer.
    fn apply(&mut self, topology: &Arc<Topology>, now: Time) {
        let (me, old) = (self.id(), self.topology().cloned());
        match &old {
            Some(old) if old.cluster != topology.cluster || old.epoch >= topology.epoch => return,
            Some(old) if now >= self.lease_ends_at() && locks::delays_grants(old, me) => {
                self.outbox.push(Effect::DoubtWaitingWrites);
            }
            Some(_) => {}
            None => {
                self.joined_at = now;
                self.pauses.join(now);
                self.observations.rises_at = now + self.options.rise_delay;
            }
        }
        self.applied_at = now;
        self.observations.learn(old.as_deref(), topology, now);
        self.absence.learn(me, topology, self.observations.listing.as_deref(), now);
        if self.warmable.learn(me, old.as_deref(), topology, self.ownership.fence_token(), now) {
            // The target may not vote, and this node may be about to exit.
            self.heartbeats.probe_soon(now);
        }
        self.contacts.learn(topology, now);
        let own = topology.voter(self.voter()).filter(|_| !self.backend.is_store());
        let recorded = own.map(|own| &own.address);
        self.standing.learn(recorded.filter(|it| **it != self.options.address), now);
        let write = self.backend.learn(topology, me, self.random.next(), now);
        self.outbox.persist(write);
        // With an external store, the node may just have taken over the vote of its address.
        let is_voter = topology.voter(self.voter()).is_some();
        if let Some(old) = &old {
            self.news.learn(old, self.mesh.is_voter() || is_voter, now);
        }
        self.mesh.set_voter(is_voter, now);
        self.report.learn(topology);
        self.ownership.apply(topology.clone(), self.confirmed_at().unwrap_or(self.joined_at));
        // Before the role changes, so that the first write already waits for the right replicas.
        self.outbox.effects.extend([Effect::Applied(topology.clone()), Effect::Publish]);
        if let Some(fate) = self.restart.learn(topology, me) {
            self.outbox.push(fate.map_or_else(Effect::DropRecords, |()| Effect::KeepRecords));
        }
        if self.is_stopped() && self.ownership.stop() {
            self.outbox.push(Effect::Stop);
        }
        self.reassign();
        if self.observations.listing.is_some() {
            self.watch_clients(topology, now);
            let is_new = |it: &Member| old.as_ref().is_some_and(|old| old.node(it.id).is_none());
            if topology.nodes.iter().any(is_new) {
                // The clients of that node wait for this heartbeat.
                self.heartbeats.restart(now);
            }
        }
        self.leadership.request_plan(true);
        let has_new_neighbour = self.heartbeats.learn(topology, self.mesh, now);
        let is_concerned = has_new_neighbour || old.is_none_or(|old| concerns(me, &old, topology));
        self.heartbeats.expedite(is_concerned || self.mesh.probes_all(topology), now);
    }

    fn reassign(&mut self) {
        let role = self.restart.may_take_role().then(|| self.ownership.reassign()).flatten();
        self.outbox.effects.extend(role.map(|(number, role)| Effect::SetRole(number, role)));
    }
}

/// Whether the change concerns the voters, the node or its group. The node then sends a heartbeat
/// at once, to renew its lease and to report on the new terms.
fn concerns(node: NodeId, old: &Topology, new: &Topology) -> bool {
    old.voters != new.voters
        || old.node(node) != new.node(node)
        || old.group_of(node) != new.group_of(node)
}
