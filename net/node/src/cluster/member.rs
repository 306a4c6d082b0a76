//! The task of the cluster thread that runs a [`ClusterNode`] with the real clock, and executes its
//! effects.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use ringcache_cluster::limits::FOUNDERS_MAX;
use ringcache_cluster::{
    Address, Claim, ClusterId, ClusterNode, Effect, Envelope, Intent, LinkTrouble, StaleCause,
    StaleGroup, StoreRequest, Time, Topology, VoterWrite, WriteRule, status,
};
use ringcache_monitor::events::{GROUP_EVICTED, MAYBE_STALE};
use ringcache_replication::state::Replication;
use ringcache_replication::state::cluster_rule::ClusterRule;
use ringcache_uring::sys::{self, Signal};
use ringcache_worker::clock::SystemTime;
use ringcache_worker::routes::Routes;
use ringcache_worker::tasks::TaskSender;
use tokio::sync::mpsc::Receiver;
use tokio::time::timeout;

use super::health_log::HealthLog;
use super::latest::Latest;
use super::moves::MoveHost;
use super::node_list::{self, ClientHosts, IpAddresses};
use super::peers::Peers;
use super::refusal::ClientRefusal;
use super::roles::RoleTask;
use super::{Cluster, ClusterError, Event, claim};
use crate::log::EVENTS;

/// How often a node logs what it waits for, or that it has found another cluster.
const REPORT_INTERVAL: Duration = Duration::from_secs(10);
/// A node that finds another cluster or a copy of its directory within this time after its start
/// exits. After that it only logs an error, because clients may depend on it.
const STARTUP_PERIOD: Duration = Duration::from_secs(5);

/// The channels from the cluster thread to its helper threads. Each holds only the newest value.
pub(super) struct Outboxes {
    pub writes: Arc<Latest<VoterWrite>>,
    pub requests: Arc<Latest<StoreRequest>>,
    pub roles: Arc<Latest<RoleTask>>,
    pub host_names: Arc<Latest<ClientHosts>>,
}

/// The state of the cluster thread.
pub(super) struct Member {
    node: ClusterNode,
    peers: Peers,
    cluster: Arc<Cluster>,
    replication: Arc<Replication>,
    /// `None` while the records are loaded.
    tasks: Option<TaskSender>,
    host: Option<Arc<dyn MoveHost>>,
    refusal: ClientRefusal,
    outboxes: Outboxes,
    ip_addresses: IpAddresses,
    /// The node whose message has caused the pending effects.
    sender: Option<Address>,
    started: Time,
    /// The size of a cluster that the limit of open files allows.
    nodes_max: usize,
    next_report: Time,
    has_warned_of_format: bool,
    expects_stop: bool,
    has_joined: bool,
    stored_claim: Option<Claim>,
    health_log: HealthLog,
}

impl Member {
    pub fn new(
        node: ClusterNode,
        cluster: Arc<Cluster>,
        replication: Arc<Replication>,
        peers: Peers,
        outboxes: Outboxes,
        nodes_max: usize,
    ) -> Self {
        let now = sys::boot_time();
        Self {
            node,
            peers,
            cluster,
            replication,
            tasks: None,
            host: None,
            refusal: ClientRefusal::default(),
            outboxes,
            ip_addresses: IpAddresses::default(),
            sender: None,
            started: now,
            nodes_max,
            next_report: now + REPORT_INTERVAL,
            has_warned_of_format: false,
            expects_stop: false,
            has_joined: false,
            stored_claim: None,
            health_log: HealthLog::default(),
        }
    }

    /// Runs until the process ends.
    pub async fn run(mut self, mut events: Receiver<Event>) {
        loop {
            self.execute_effects();
            self.cluster.turns.fetch_add(1, Ordering::Relaxed);
            let next_tick = self.node.next_tick();
            let event = timeout(next_tick.saturating_sub(sys::boot_time()), events.recv()).await;
            let now = sys::boot_time();
            let workers = self.tasks.as_ref().map_or(0, TaskSender::workers);
            let unix_millis = sys::unix_millis();
            self.node.report_unix_seconds(unix_millis / 1000);
            self.node.align_heartbeats(unix_millis, now);
            self.node.report_warming(self.cluster.routing.upstream.report(workers));
            match event {
                Ok(Some(event)) => self.handle(event, now),
                Ok(None) => return,
                Err(_) => {}
            }
            if now >= next_tick {
                self.node.report_scarce_tokens(self.cluster.routing.scarce_generation());
                for owner in self.cluster.routing.failures.take() {
                    self.node.report_trouble(LinkTrouble::Commands, owner, now);
                }
                for owner in self.cluster.routing.take_proxy_failures() {
                    self.node.report_trouble(LinkTrouble::Proxies, owner, now);
                }
                self.cluster.routing.suspects.take().for_each(|it| self.node.report_suspect(it));
                self.node.site_time(now).into_iter().for_each(|it| {
                    self.cluster.routing.site_clock.set(it * 1000, SystemTime::read())
                });
                self.announce_expected_stop(now);
                self.report_clients(now);
                self.node.tick(now);
                self.report_problems(now);
            }
        }
    }

    /// Tells the node what the workers know about missed writes.
    fn report_clients(&mut self, now: Time) {
        if self.cluster.routing.take_eviction_request() {
            self.node.evict_group(StaleCause::FailedWrites, now);
        }
        let hashes =
            self.node.topology().is_some_and(|it| it.settings.fields.slot_rule().is_some());
        if let Some(host) = self.host.as_ref().filter(|_| hashes) {
            self.node.report().set_command_counts(host.command_counts());
        }
    }

    fn log_stale_group(&self, stale: StaleGroup) {
        self.cluster.routing.set_evicted_at(stale.at);
        let Some(topology) = self.node.topology() else { return };
        let group = topology.group_of(self.node.id()).map_or(0, |group| group.id.0);
        let kind = if stale.is_evicted { GROUP_EVICTED } else { MAYBE_STALE };
        let mut text = format!("{}. Advice: {}.", stale.describe(group), stale.cause.advice());
        text[..1].make_ascii_uppercase();
        self.cluster.event_log.add(topology.epoch, &kind.of_group(group, text));
    }

    fn announce_expected_stop(&mut self, now: Time) {
        let expects = now.as_secs() < self.cluster.stop_expected_until.load(Ordering::Relaxed);
        let has_changed = std::mem::replace(&mut self.expects_stop, expects) != expects;
        if has_changed && !self.cluster.is_retiring() {
            self.node.announce(if expects { Intent::Restart } else { Intent::Stay }, now);
        }
    }

    fn report_problems(&mut self, now: Time) {
        self.health_log.watch(&self.node, now);
        if let Some(reason) = self.node.wait_reason(now)
            && self.may_report(now)
        {
            tracing::warn!("the cluster is not formed yet: {reason}");
        }
        if self.node.has_lost_topology() && self.may_report(now) {
            tracing::error!(
                "etcd no longer has the newest topology of this cluster, so nothing can change: \
                 run `ringctl cluster recover` on one node"
            );
        }
        if now >= self.next_report
            && let Some(reason) = status::rejection(&self.node, now)
            && self.may_report(now)
        {
            tracing::warn!("{reason}");
        }
    }

    fn handle(&mut self, event: Event, now: Time) {
        match event {
            Event::Received(envelope) => {
                self.peers.mark_alive(&envelope.from);
                self.node.receive(&envelope.from, envelope.message, now);
                self.sender = Some(envelope.from);
            }
            Event::Persisted(number) => self.node.persisted(number, now),
            Event::StoreReplied(reply) => self.node.receive_from_store(reply, now),
            Event::Call(run) => run(&mut self.node, now),
            Event::WorkersStarted(tasks, host) => {
                self.tasks = Some(tasks);
                self.host = Some(host);
                self.node.open_for_clients(now);
                self.publish();
            }
            Event::RoleAssigned(number) => self.node.role_assumed(number),
            Event::NamesResolved(addresses) => {
                self.ip_addresses = addresses;
                self.publish();
            }
        }
    }

    /// Publishes to the workers the rule for writes, and which slots this node serves.
    fn publish(&mut self) {
        let Some(tasks) = &self.tasks else { return };
        let Some(topology) = self.node.topology() else {
            let mut routes = Routes::default();
            routes.refuses_clients = self.refusal.is_on;
            self.cluster.routing.set_routes(routes);
            return tasks.wake_all();
        };
        let (node, settings) = (&self.node, &topology.settings);
        let control = self.replication.control.cluster().expect("the node is in a cluster");
        settings.fields.site().into_iter().for_each(|site| self.replication.set_site(site));
        let WriteRule { replicas, waits, refuses } = node.write_rule();
        let replicas = replicas.map(|all| all.iter().map(|it| u128::from(it.0)).collect());
        let wait_max = settings.fields.command_wait();
        let has_other_rule = control.set_rule(ClusterRule { replicas, waits, refuses, wait_max });
        let served = node.served_slots();
        let mut routes = Routes::of(topology, node.id(), |slot| served.contains(slot));
        if let Some(warmable) = node.warmable_slots() {
            routes.warm(settings.fields.warm_from(), |slot| warmable.contains(slot));
        }
        routes.withhold(node.withheld_slots());
        routes.locks = node.lock_view();
        routes.lapses = node.lapses();
        routes.refuses_clients = self.refusal.is_on;
        let zone = topology.node(node.id()).and_then(|member| member.fields.zone());
        routes.node_list = node_list::encode(topology, zone, &self.ip_addresses);
        routes.topology = Some(Arc::clone(topology));
        if self.cluster.routing.set_routes(routes) || has_other_rule {
            // Workers may have replies or commands that wait for this change.
            tasks.wake_all();
        }
    }

    fn doubt_waiting_writes(&self) {
        let control = self.replication.control.cluster().expect("the node is in a cluster");
        control.depose();
        self.tasks.iter().for_each(|tasks| tasks.wake_all());
    }

    fn apply(&mut self, topology: &Arc<Topology>) {
        self.cluster.event_log.review(topology);
        log_topology(topology);
        if topology.node(self.node.id()).is_some() && !std::mem::replace(&mut self.has_joined, true)
        {
            let cluster = format!("{:016x}", topology.cluster.0);
            let text = format!("This node is {} in the cluster {cluster}.", self.node.address());
            tracing::info!(target: EVENTS, event = "joined", epoch = topology.epoch, "{text}");
        }
        self.cluster.size.store(topology.nodes.len(), Ordering::Relaxed);
        self.check_open_files(topology.up_count());
        self.cluster.holdings.review(topology);
        self.cluster.former_lag.review(topology);
        if topology.slots.count(None) > 0 {
            self.replication.note_site_loss(sys::unix_millis());
        }
        // The voter file may have been as old as the records, so that the start found no fault.
        let open_claim = self.node.open_claim();
        if let Some(Err(wrong)) = open_claim.and_then(|it| claim::check(&self.node, it)) {
            self.cluster.fail(wrong.into());
        }
        if self.node.is_past_format_limit()
            && !std::mem::replace(&mut self.has_warned_of_format, true)
        {
            tracing::warn!(
                "--cluster-format has no effect: the cluster already uses format {}, and a format \
                 cannot be lowered",
                self.node.format()
            );
        }
        self.outboxes.host_names.put(node_list::hosts(topology));
    }

    /// A newcomer to a large cluster exits, so that it gets no slots that others cannot reach.
    fn check_open_files(&mut self, nodes: usize) {
        let error = ClusterError::OpenFiles { nodes, room: self.nodes_max };
        let error = match nodes > self.nodes_max {
            true if nodes > FOUNDERS_MAX => self.exit_if_new(error),
            is_short => is_short.then_some(error),
        };
        if let Some(error) = error.filter(|_| self.may_report(sys::boot_time())) {
            tracing::warn!("{error}");
        }
    }

    fn execute_effects(&mut self) {
        if let Some(store) = self.cluster.on_claim.get()
            && self.stored_claim != self.node.crash_claim()
        {
            self.stored_claim = self.node.crash_claim();
            store(self.stored_claim);
        }
        let sender = self.sender.take();
        for effect in self.node.take_effects() {
            match effect {
                Effect::Persist(write) => self.outboxes.writes.put(write),
                Effect::SendToStore(request) => self.outboxes.requests.put(request),
                Effect::Send(to, message) => {
                    let from = self.node.address().clone();
                    let mut voters = self.node.topology().into_iter().flat_map(|it| &it.voters);
                    let is_voter = voters.any(|voter| voter.address == to);
                    let envelope = Envelope::new(self.node.format(), from, message);
                    self.peers.send(&to, &envelope, is_voter);
                }
                Effect::Applied(topology) => self.apply(&topology),
                Effect::SameDirectory(other) => self.handle_same_directory(other),
                Effect::OtherHashing(conflict) => self.cluster.fail(conflict.into()),
                Effect::InvalidPlan(flaw) => {
                    tracing::error!(
                        flaw,
                        "a change of the cluster is withheld because of a bug: please report it"
                    );
                }
                Effect::Publish => self.publish(),
                Effect::StaleGroup(stale) => self.log_stale_group(stale),
                Effect::ConfirmEviction(at) => self.cluster.routing.confirm_eviction(at),
                Effect::DoubtWaitingWrites => self.doubt_waiting_writes(),
                Effect::SetRole(number, role) => {
                    self.outboxes.roles.put(RoleTask::Assume(number, role))
                }
                Effect::KeepRecords => tracing::info!("the cluster has accepted the saved records"),
                Effect::DropRecords(reason) => {
                    tracing::warn!("the saved records are dropped: {reason}");
                    self.outboxes.roles.put(RoleTask::DropRecords);
                }
                Effect::Stop => {
                    tracing::info!(target: EVENTS, "an operator has stopped the cluster");
                    sys::request_by_signal(Signal::StopAndKeep);
                }
                Effect::ForeignCluster { ours, theirs } => {
                    self.handle_foreign_cluster(ours, theirs, sender.as_deref())
                }
            }
        }
        if self.refusal.update(&self.node, sys::boot_time()) {
            self.publish();
        }
        self.cluster.routing.set_serves_until(Some(self.node.serves_until()));
        self.cluster.routing.set_lease_ends_at(self.node.lease_ends_at());
    }

    fn handle_foreign_cluster(&mut self, ours: ClusterId, theirs: ClusterId, at: Option<&str>) {
        let place = at.map_or("in etcd".to_owned(), |address| format!("at {address}"));
        let error = ClusterError::TwoClusters { ours: ours.0, theirs: theirs.0, place };
        if let Some(error) = self.exit_if_new(error)
            && self.may_report(sys::boot_time())
        {
            tracing::error!("{error}");
        }
    }

    fn handle_same_directory(&mut self, other: Address) {
        if let Some(error) = self.exit_if_new(ClusterError::SameDirectory(other)) {
            tracing::error!("{error}");
        }
    }

    /// Ends a node that has just started and that nobody depends on. Otherwise returns the error.
    fn exit_if_new(&mut self, error: ClusterError) -> Option<ClusterError> {
        let now = sys::boot_time();
        if now >= self.started + STARTUP_PERIOD || self.is_needed() {
            return Some(error);
        }
        // No slots may move here in the second that the exit takes.
        self.node.announce(Intent::Exit, now);
        self.cluster.fail(error);
        None
    }

    /// Whether this process has formed the cluster or has slots. If so, the other node is the
    /// misconfigured one.
    fn is_needed(&self) -> bool {
        let (Some(topology), me) = (self.node.topology(), self.node.id()) else { return false };
        topology.node(me).is_some_and(|member| member.term == 1)
            || topology.group_of(me).is_some_and(|group| topology.slots.count(Some(group.id)) > 0)
    }

    fn may_report(&mut self, now: Time) -> bool {
        let is_due = now >= self.next_report;
        if is_due {
            self.next_report = now + REPORT_INTERVAL;
        }
        is_due
    }
}

fn log_topology(topology: &Topology) {
    let (epoch, cluster) = (topology.epoch, topology.cluster.0);
    let up = topology.nodes.iter().filter(|node| node.is_up).count();
    tracing::info!(
        epoch,
        format = topology.format,
        cluster = format_args!("{cluster:016x}"),
        nodes = topology.nodes.len(),
        up,
        groups = topology.groups.len(),
        "the topology has changed"
    );
}
