//! Starts a member of a cluster in three steps: open its storage, join the other nodes, and take
//! roles once the workers run.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use ringcache_cluster::{
    Claim, ClusterNode, FormatRange, NodeId, NodeOptions, PROBES_PER_ROUND, StoreRequest,
    VoterState, VoterWrite, settings,
};
use ringcache_replication::history::ReplicationState;
use ringcache_replication::state::Replication;
use ringcache_uring::sys;
use ringcache_worker::identity::random_word;
use ringcache_worker::routing::DialForwarding;
use tokio::runtime::Runtime;
use tokio::sync::mpsc::Receiver;

use super::addressing::{self, Addressing, DialMember};
use super::etcd::Etcd;
use super::latest::Latest;
use super::member::{Member, Outboxes};
use super::moves::{self, MoveContext};
use super::own_address::ListKind;
use super::peers::{self, Peers};
use super::roles::{RoleManager, RoleTask};
use super::voter_disk::VoterDisk;
use super::{Cluster, ClusterError, ClusterOptions, Event, Events, claim, group, load, node_list};
use crate::certificates::hosts::CertifiedHosts;
use crate::threads;

/// The resources of a cluster member that are opened before the process becomes a daemon, so that
/// errors are reported. [`OpenedCluster::join`] starts the first threads.
pub struct OpenedCluster {
    /// The handle for other threads.
    pub cluster: Arc<Cluster>,
    options: NodeOptions,
    addressing: Addressing,
    saved: Option<VoterState>,
    storage: Storage,
    received_events: Receiver<Event>,
    for_clients: Vec<SocketAddr>,
    nodes_max: usize,
    runtime: Runtime,
}

/// A member that votes and sends heartbeats, but takes no role before [`JoinedCluster::start`].
pub struct JoinedCluster {
    cluster: Arc<Cluster>,
    role_tasks: Arc<Latest<RoleTask>>,
    has_claim: bool,
}

/// The storage that keeps the topology while this node is not running.
enum Storage {
    Disk(VoterDisk),
    Etcd(Box<Etcd>),
}

impl OpenedCluster {
    /// Opens the voter file unless etcd stores the topology. `node` is the random ID of this node,
    /// `listening` has the addresses of its replication port, and `for_clients` the others. The
    /// limit of open files allows a cluster of `nodes_max`.
    ///
    /// Errors: the file is damaged, belongs to another user or is in use; no address is known.
    pub fn open(
        cluster: &ClusterOptions,
        node: NodeId,
        (listening, for_clients): (&[SocketAddr], &[SocketAddr]),
        nodes_max: usize,
        certified: CertifiedHosts,
    ) -> Result<Self, ClusterError> {
        let hashes = cluster.settings.fields.slot_rule().is_some();
        let readable = if hashes { FormatRange::KNOWN } else { FormatRange::RELEASED };
        let (storage, saved) = match &cluster.etcd {
            Some(options) => (Storage::Etcd(Box::new(Etcd::new(options).reading(readable))), None),
            None => {
                let (disk, saved) = VoterDisk::open(&cluster.directory, FormatRange::KNOWN)?;
                (Storage::Disk(disk), saved)
            }
        };
        let addressing = Addressing::new(cluster, listening, saved.as_ref(), certified)?;
        let (address, rules) = (addressing.address.clone(), &addressing.rules);
        let client_port = node_list::client_port(for_clients, &address);
        let mut settings = cluster.settings.clone();
        settings::seed_lock_floor(&mut settings, sys::unix_millis() / 1000);
        let options = NodeOptions {
            node,
            client_port: node_list::mapped_client_port(client_port, rules.port, &address),
            address,
            is_witness: cluster.is_witness,
            profile: cluster.location.profile(),
            listed: cluster.listed.clone(),
            shared_name: cluster.shared_name.filter(|_| rules.kind == ListKind::SharedName),
            settings,
            declared: cluster.declared.clone(),
            rise_delay: ringcache_cluster::timing::RISE_DELAY,
            has_warmed: cluster.has_warmed,
            formats: cluster.formats,
            probes: PROBES_PER_ROUND,
            seed: random_word(),
        };
        let known = saved.as_ref().and_then(|state| state.committed.as_ref());
        known.map(|topology| options.check_hashing(&topology.settings)).transpose()?;
        let (events, received_events) = Events::new();
        let runtime = peers::new_runtime()?;
        let cluster =
            Cluster::new(options.address.clone(), events, runtime.handle().clone(), readable)
                .into();
        Ok(Self {
            cluster,
            options,
            addressing,
            saved,
            storage,
            received_events,
            for_clients: for_clients.to_vec(),
            nodes_max,
            runtime,
        })
    }

    /// Starts the threads that need no workers. They run until the process ends. `dial` opens
    /// connections for cluster messages. `saved_claim` is that of the memory file, whose records
    /// are loaded next.
    ///
    /// Errors: a thread cannot be started; a name of the list covers several machines; the voter
    /// file contradicts the claim.
    pub fn join(
        self,
        dial: DialMember,
        replication: Arc<Replication>,
        has_memory_file: bool,
        saved_claim: Option<Claim>,
    ) -> Result<JoinedCluster, ClusterError> {
        let Self { cluster, mut options, mut addressing, saved, storage, .. } = self;
        let Self { received_events, nodes_max, runtime, .. } = self;
        addressing.resolve()?;
        options.address = addressing.address.clone();
        cluster.set_address(addressing.address.clone());
        let list = options.settings.fields.client_servers();
        let own_entry = || super::location::own_entry(list?, &self.for_clients);
        options.profile.client_address = options.profile.client_address.or_else(own_entry);
        let mut node = match saved_claim {
            Some(claim) => ClusterNode::resuming(options, saved, claim, sys::boot_time()),
            None => ClusterNode::new(options, saved, sys::boot_time()),
        };
        // Before the first heartbeat, so that a wrong file has no effect on the cluster.
        saved_claim.and_then(|saved| claim::check(&node, saved)).transpose()?;
        node.set_memory_file(has_memory_file);
        cluster.has_memory_file.store(has_memory_file, Ordering::Relaxed);
        let (rules, watched) = (Arc::clone(&addressing.rules), Arc::clone(&cluster));
        threads::spawn("addresses", move || _ = addressing.watch(&watched))?;
        let dial = addressing::reporting(dial, Arc::clone(&rules), Arc::clone(&cluster));
        let (tried, trial_dial) = (Arc::clone(&cluster), Arc::clone(&dial));
        threads::spawn("trials", move || _ = super::trials::run(&tried, &trial_dial))?;
        let (writes, requests) = storage.start(&cluster)?;
        let host_names = Arc::new(Latest::default());
        let (events, names) = (cluster.events.clone(), Arc::clone(&host_names));
        let report = move |addresses| events.send(Event::NamesResolved(addresses)).is_ok();
        threads::spawn("names", move || node_list::watch(&names, &rules, report))?;
        let role_tasks = Arc::new(Latest::default());
        let outboxes = Outboxes { writes, requests, roles: Arc::clone(&role_tasks), host_names };
        let member = Member::new(
            node,
            Arc::clone(&cluster),
            replication,
            Peers::new(runtime.handle().clone(), dial),
            outboxes,
            nodes_max,
        );
        let running = runtime.spawn(member.run(received_events));
        threads::spawn("cluster", move || _ = runtime.block_on(running))?;
        Ok(JoinedCluster { cluster, role_tasks, has_claim: saved_claim.is_some() })
    }
}

impl JoinedCluster {
    /// The handle for other threads.
    pub fn cluster(&self) -> Arc<Cluster> {
        Arc::clone(&self.cluster)
    }

    /// Starts the threads that need the workers. They run until the process ends.
    /// `dial_forwarding` opens the connections on which workers forward commands. `loaded` is the
    /// replication state of the claimed records, if they could be loaded, and whether all were.
    ///
    /// Errors: a thread cannot be started.
    pub fn start(
        self,
        dial_forwarding: DialForwarding,
        moves: MoveContext,
        loaded: Option<(ReplicationState, bool)>,
    ) -> Result<(), ClusterError> {
        let Self { cluster, role_tasks, has_claim } = self;
        cluster.routing.set_dial(dial_forwarding);
        // Both fail only if the cluster thread has ended.
        let _ = cluster
            .events
            .send(Event::WorkersStarted(moves.tasks.clone(), Arc::clone(&moves.host)));
        let is_whole = loaded.as_ref().map(|(_, is_whole)| *is_whole);
        let _ = cluster.call(move |node, now| match (has_claim, is_whole) {
            (true, Some(is_whole)) => node.records_loaded(is_whole, now),
            (true, None) => node.records_dropped(now),
            (false, _) => {}
        });
        let roles = RoleManager::new(moves.clone(), loaded);
        threads::spawn("roles", move || _ = roles.run(&role_tasks))?;
        // Both return only when the node stops.
        let kept = moves.clone();
        threads::spawn("group", move || _ = group::keep(&kept))?;
        let measured = moves.clone();
        threads::spawn("load", move || load::report_load(&measured))?;
        threads::spawn("moves", move || _ = moves::import(&moves))?;
        Ok(())
    }
}

impl Storage {
    /// Starts the thread that writes to the disk or sends requests to etcd, and returns the inboxes
    /// of both. The state machine uses only one of them.
    fn start(self, cluster: &Arc<Cluster>) -> io::Result<StorageInboxes> {
        let events = cluster.events.clone();
        match self {
            Self::Disk(disk) => {
                let writes =
                    disk.start(move |number| events.send(Event::Persisted(number)).is_ok());
                Ok((writes?, Arc::default()))
            }
            Self::Etcd(etcd) => {
                let failed = Arc::clone(cluster);
                let on_reply = move |reply| events.send(Event::StoreReplied(reply)).is_ok();
                let requests = etcd.start(on_reply, move |error| failed.fail(error.into()))?;
                Ok((Arc::default(), requests))
            }
        }
    }
}

type StorageInboxes = (Arc<Latest<VoterWrite>>, Arc<Latest<StoreRequest>>);
