//! The threads of replication: one drives [`Roles`], which decides when to create links, one per
//! listener accepts connections, and short-lived ones perform handshakes. Workers never wait for a
//! name lookup, a connection or a handshake.

use std::collections::HashMap;
use std::fs;
use std::io;
use std::net::TcpListener;
use std::path::Path;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

mod accepting;
mod dialling;
mod forwarding;
mod moving;

use ring::rand::{SecureRandom, SystemRandom};
use ringcache_cluster::NodeId;
use ringcache_engine::ShardId;
use ringcache_replication::links::{GreetedLink, LinkEnd};
use ringcache_replication::role::{Role, SourceId};
use ringcache_replication::roles::requests::{PendingCommands, RoleRequest};
use ringcache_replication::roles::{RoleAction, RoleEvent, Roles};
use ringcache_replication::state::{LinkInfo, Replication};
use ringcache_replication::wire::greeting::{Hello, Purpose};
use ringcache_uring::sys;
use ringcache_worker::routes::SlotOwner;
use ringcache_worker::shared::WorkerShared;
use ringcache_worker::tasks::TaskSender;
use ringcache_worker::worker::message::{LinkPermit, NewLink, RequestSender, WorkerRequest};

use super::ServeError;
use super::addresses::AddressGroup;
use super::error::start_thread;
use crate::admin::AdminContext;
use crate::cluster::{self, Cluster, ClusterOptions};
use crate::config::{Listen, ReplicationConfig, SocketOptions};
use crate::files;
use crate::node::reload::Reload;
use crate::peer::PeerStream;
use crate::peer::admission::{Admission, AdmittedNode};
use crate::peer::credentials::Credentials;
use accepting::RefusalLog;
use dialling::Dialler;

/// Nice value of these threads, so that workers run first.
const NICE: i32 = 5;

/// How often a node checks whether it has enough memory for its primary's records, and how far its
/// peers have progressed.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// How long a peer may go without being followed by this node before a warning is logged.
const PEER_WARNING_DELAY: Duration = Duration::from_secs(10);

/// Replication resources that are opened before the process becomes a daemon.
pub struct OpenedReplication {
    /// Replication state that all threads share.
    pub replication: Arc<Replication>,
    listeners: Vec<TcpListener>,
    credentials: Arc<Credentials>,
    admission: Arc<Admission>,
    cluster: Option<cluster::OpenedCluster>,
}

/// The state that the replication threads share.
#[derive(Clone)]
struct ThreadContext {
    shared: Arc<WorkerShared>,
    cluster: Option<Arc<Cluster>>,
    replication: Arc<Replication>,
    tasks: TaskSender,
    /// Hands links to the workers.
    requests: RequestSender,
    /// Executes the commands of operators on other machines.
    admin: AdminContext,
    dialler: Dialler,
    /// Limits the accepted connections.
    admission: Arc<Admission>,
    refusal_log: Arc<RefusalLog>,
    /// Number of comparisons that other nodes are running with this one.
    comparisons: Arc<AtomicUsize>,
    /// Number of connected operators on other machines.
    operators: Arc<AtomicUsize>,
    /// Number of connections on which other nodes send read-only requests.
    members: Arc<AtomicUsize>,
    /// Links whose handshake is complete, until [`Roles`] decides whether to open or discard them.
    dialled: Arc<Mutex<HashMap<(SourceId, u16), NewConnection>>>,
}

/// A dialled link whose handshake is complete.
struct NewConnection {
    stream: PeerStream,
    peer: Hello,
    address: String,
}

/// Opens the listeners and reads the node file if this node replicates. Connections of other nodes
/// use at most `descriptors_max` descriptors. `client_port` is the port for clients, or 0.
///
/// Errors: the port is in use, or other machines could reach it without authentication; the node
/// file cannot be read.
pub(super) fn open(
    options: &ReplicationConfig,
    cluster: Option<&ClusterOptions>,
    sockets: &SocketOptions,
    workers: u16,
    credentials: Credentials,
    descriptors_max: usize,
    client_port: u16,
) -> Result<Option<OpenedReplication>, ServeError> {
    if !options.is_enabled() {
        return Ok(None);
    }
    let mut listeners = Vec::new();
    if let Some(port) = options.port {
        for group in groups(&sockets.listen, port, credentials.requires_authentication())? {
            let bound =
                group.open("replication", |address| sys::listen_tcp(address, sockets.backlog))?;
            listeners.extend(bound.into_iter().map(TcpListener::from));
        }
    }
    let (node, incarnation) = match &options.node_file {
        Some(path) => update_node_file(path)
            .map_err(|source| ServeError::System { what: "the node file", source })?,
        None => (random_u128(), 1),
    };
    // A cluster uses the same ID, and its IDs have 64 bits.
    let node = if cluster.is_some() { u128::from(node as u64) } else { node };
    let replication = Arc::new(Replication::new(
        options.links.clone(),
        workers,
        node,
        incarnation,
        random_u128(),
    ));
    let admission = Admission::new(descriptors_max);
    let cluster = cluster.map(|cluster| {
        let port = options.port.unwrap_or_default();
        cluster::OpenedCluster::open(cluster, NodeId(node as u64), port, client_port)
    });
    let credentials = Arc::new(credentials);
    Ok(Some(OpenedReplication {
        replication,
        listeners,
        credentials,
        admission,
        cluster: cluster.transpose()?,
    }))
}

/// Returns the addresses of the replication port: those of `-l`. Without a secret or certificates,
/// only loopback addresses are allowed.
///
/// Errors: a name cannot be resolved; other machines could reach an address without a secret or
/// certificate.
fn groups(
    listen: &[Listen],
    port: u16,
    requires_authentication: bool,
) -> Result<Vec<AddressGroup>, ServeError> {
    if listen.is_empty() && !requires_authentication {
        tracing::warn!(
            "--replication-port listens on this machine only: to be reached from others, it needs \
             --replication-secret or --replication-tls-cert"
        );
        return Ok(vec![AddressGroup::loopback(port)]);
    }
    // The ports of `-l` are for clients.
    let hosts: Vec<_> = listen.iter().map(|one| Listen { port: None, ..one.clone() }).collect();
    let groups = AddressGroup::all(&hosts, port)?;
    match groups
        .iter()
        .find_map(AddressGroup::reachable_address)
        .filter(|_| !requires_authentication)
    {
        Some(address) => Err(ServeError::Unprotected { address }),
        None => Ok(groups),
    }
}

/// Reads the node's ID and the number of its starts from the node file, and replaces the file
/// atomically with the next number.
fn update_node_file(path: &Path) -> io::Result<(u128, u64)> {
    let invalid = |_| {
        let reason = "is not a node file of format 1, the only one that this version reads";
        io::Error::new(io::ErrorKind::InvalidData, format!("{} {reason}", path.display()))
    };
    let (node, incarnation) = match fs::read(path) {
        Ok(bytes) => {
            let text = String::from_utf8_lossy(&bytes);
            let (node, incarnation) = text.trim().split_once(' ').unwrap_or((text.trim(), ""));
            let node = u128::from_str_radix(node, 16).map_err(invalid)?;
            (node, incarnation.parse::<u64>().map_err(invalid)?.saturating_add(1))
        }
        Err(error) if error.kind() == io::ErrorKind::NotFound => (random_u128(), 1),
        Err(error) => return Err(error),
    };
    files::replace(path, &format!("{node:032x} {incarnation}\n"))?;
    Ok((node, incarnation))
}

fn random_u128() -> u128 {
    let mut bytes = [0; 16];
    SystemRandom::new().fill(&mut bytes).expect("the kernel provides random bytes");
    u128::from_le_bytes(bytes)
}

impl OpenedReplication {
    /// Returns the port that replicas connect to.
    pub fn port(&self) -> Option<u16> {
        self.listeners
            .first()
            .and_then(|listener| listener.local_addr().ok())
            .map(|address| address.port())
    }

    /// Returns the handle to the cluster thread.
    pub fn cluster(&self) -> Option<Arc<Cluster>> {
        self.cluster.as_ref().map(|opened| Arc::clone(&opened.cluster))
    }

    /// Creates a dialler for this node, which has `workers` workers.
    pub(super) fn dialler(&self, workers: u16) -> Dialler {
        let (replication, credentials) =
            (Arc::clone(&self.replication), Arc::clone(&self.credentials));
        Dialler { replication, credentials, workers }
    }

    /// Starts the threads. They run until the process ends.
    pub(super) fn start(
        self,
        admin: &AdminContext,
        reload: &Reload,
        requests: RequestSender,
    ) -> Result<(), ServeError> {
        let context = ThreadContext {
            shared: Arc::clone(&admin.shared),
            cluster: self.cluster(),
            replication: Arc::clone(&self.replication),
            tasks: admin.tasks.clone(),
            requests,
            admin: admin.clone(),
            dialler: self.dialler(admin.tasks.workers()),
            admission: Arc::clone(&self.admission),
            refusal_log: Arc::default(),
            comparisons: Arc::default(),
            operators: Arc::default(),
            members: Arc::default(),
            dialled: Arc::default(),
        };
        let OpenedReplication { listeners, credentials, cluster, .. } = self;
        if let Some(certificates) = credentials.tls.clone() {
            reload.register(move || certificates.reload());
        }
        let (events, received) = mpsc::channel();
        context.replication.roles.connect(events);
        for listener in listeners {
            let context = context.clone();
            start_thread("replicas", move || context.accept(&listener))?;
        }
        if let Some(cluster) = cluster {
            let (context, workers) = (context.clone(), context.clone());
            let moves = context.move_context(Arc::clone(&cluster.cluster));
            let dial =
                move |address: &str| Ok(context.dialler.dial(address, 0, Purpose::Cluster)?.0);
            let dial_forwarding =
                move |worker, owner: &SlotOwner| workers.dial_forwarding(worker, owner);
            cluster.start(Arc::new(dial), Box::new(dial_forwarding), moves)?;
        }
        start_thread("replication", move || {
            context.lower_priority();
            context.coordinate(&received);
        })
    }
}

impl ThreadContext {
    /// Lowers the priority of this thread and of those that it starts, except in a cluster. There
    /// they handle heartbeats and failovers, and a delay makes a healthy node count as down.
    fn lower_priority(&self) {
        if self.cluster.is_none() {
            sys::set_nice(NICE);
        }
    }

    /// Executes the actions that [`Roles`] decides on and reports their results to it.
    fn coordinate(&self, received: &mpsc::Receiver<RoleRequest>) {
        let sources = self.replication.options.sources();
        let histories = self.replication.histories().clone();
        let mut roles = Roles::new(
            self.replication.role(),
            histories,
            sources,
            self.replication.options.on_new_history,
            random_u128,
        );
        let (began, mut commands) = (Instant::now(), PendingCommands::default());
        let (mut evictions, mut unlisted_since) = (None, None);
        loop {
            self.watch_memory(&mut evictions);
            self.replication.update_exchanged(began.elapsed());
            self.publish_sources(&roles);
            self.watch_peers(&mut unlisted_since);
            self.stop_if_failed();
            while let Some(action) = roles.poll(began.elapsed()) {
                self.execute(action, &mut commands);
            }
            let due = roles.next_timeout().map(|due| due.saturating_sub(began.elapsed()));
            match received.recv_timeout(due.unwrap_or(POLL_INTERVAL).min(POLL_INTERVAL)) {
                Ok(request) => commands.deliver(request, &mut roles, began.elapsed()),
                Err(RecvTimeoutError::Timeout) => {}
                Err(RecvTimeoutError::Disconnected) => return,
            }
        }
    }

    /// Stops the node if it cannot take part in its cluster. `serve` returns the reason.
    fn stop_if_failed(&self) {
        if self.cluster.as_ref().is_some_and(|cluster| cluster.has_failed()) {
            self.shared.stopping.store(true, Ordering::SeqCst);
            // Wakes the workers.
            self.close_links(false, false);
        }
    }

    /// Publishes for operators which nodes this one follows, and the state of each link.
    fn publish_sources(&self, roles: &Roles) {
        let entries = self.replication.links.all();
        self.replication.sources.update(roles.sources(), |source| {
            let is_copying = |entry: &LinkInfo| {
                matches!(entry, LinkInfo::Receiver { address, counters, .. }
                if address == source && counters.copying.load(Ordering::Relaxed) != 0)
            };
            entries.iter().any(is_copying)
        });
    }

    /// Logs a warning once if a peer follows this node but this node does not follow it. That peer
    /// receives writes from here, but its own writes do not arrive.
    fn watch_peers(&self, since: &mut Option<(Instant, bool)>) {
        if !self.replication.has_unlisted_peer() {
            return *since = None;
        }
        let (since, has_warned) = since.get_or_insert((Instant::now(), false));
        if !*has_warned && since.elapsed() > PEER_WARNING_DELAY {
            tracing::warn!(
                "a peer follows this node, but this node does not follow it: add it with --peer, \
                 or check the network"
            );
            *has_warned = true;
        }
    }

    /// Logs a warning once if a replica evicts, which means that it has less memory than its
    /// primary needs. `before` has the number of evictions when the node became a replica, and
    /// whether it has warned.
    fn watch_memory(&self, before: &mut Option<(u64, bool)>) {
        if self.replication.role() != Role::Replica {
            return *before = None;
        }
        let shards = (0..self.tasks.workers()).map(|id| self.shared.engine.stats(ShardId(id)));
        let lost: u64 = shards.map(|shard| shard.evictions + shard.no_memory).sum();
        let (before, has_warned) = before.get_or_insert((lost, false));
        if !*has_warned && lost > *before {
            tracing::warn!(
                lost,
                "replica is evicting: it has less memory than its primary's records need"
            );
            *has_warned = true;
        }
    }

    fn execute(&self, action: RoleAction, commands: &mut PendingCommands) {
        match action {
            RoleAction::SetRole(role) => {
                let mode = self.replication.guarantee().ack_mode.to_string();
                tracing::info!(role = role.name(), mode, "the role has changed");
                self.replication.set_role(role);
                // Wakes sleeping workers, which must apply the new role.
                self.close_links(false, false);
            }
            RoleAction::SetHistories(histories) => self.replication.set_histories(histories),
            RoleAction::SetRefusesEmpty(refuses) => self.replication.set_refuses_empty(refuses),
            RoleAction::Answer(result) => commands.answer(result),
            RoleAction::CloseLinksToSources => self.close_links(false, true),
            RoleAction::CloseLinksToReplicas => self.close_links(true, false),
            RoleAction::Dial { source, address, shard } => {
                self.start_dialling(source, address, shard)
            }
            RoleAction::Open { source, shard, state, progress, is_peer, refuse_empty } => {
                let Some(NewConnection { stream, peer, address }) =
                    self.take_dialled(source, shard)
                else {
                    unreachable!("a link is stored before its event is sent");
                };
                let end =
                    LinkEnd::Receiver { source, shard, state, progress, is_peer, refuse_empty };
                self.hand_over(shard % self.tasks.workers(), stream, peer, address, end, None);
            }
            RoleAction::Discard { source, shard } => drop(self.take_dialled(source, shard)),
        }
    }

    fn take_dialled(&self, source: SourceId, shard: u16) -> Option<NewConnection> {
        self.dialled.lock().unwrap_or_else(PoisonError::into_inner).remove(&(source, shard))
    }

    fn start_dialling(&self, source: SourceId, address: String, shard: u16) {
        if self.shared.stopping.load(Ordering::Relaxed) {
            let result = Err("the node is stopping".to_owned());
            return self.replication.roles.notify(RoleEvent::Dialled { source, shard, result });
        }
        let context = self.clone();
        let run = move || {
            let result =
                context.dialler.dial(&address, shard, Purpose::Link).and_then(|(stream, peer)| {
                    context.check_source(&peer)?;
                    let shards = peer.shards;
                    let dialled = NewConnection { stream, peer, address };
                    let mut waiting =
                        context.dialled.lock().unwrap_or_else(PoisonError::into_inner);
                    waiting.insert((source, shard), dialled);
                    Ok(shards)
                });
            let result = result.map_err(|error| error.to_string());
            context.replication.roles.notify(RoleEvent::Dialled { source, shard, result });
        };
        if let Err(error) = start_thread("greeting", run) {
            let result = Err(format!("cannot start a thread for the handshake: {error}"));
            self.replication.roles.notify(RoleEvent::Dialled { source, shard, result });
        }
    }

    /// Checks whether this node can follow `peer`.
    fn check_source(&self, peer: &Hello) -> io::Result<()> {
        let number = self.replication.options.node_number;
        let reason = match self.replication.role() {
            _ if peer.node == self.replication.node => "this is the node itself".to_owned(),
            Role::Peer if peer.number == number => {
                format!(
                    "both nodes have the number {number}: each peer needs a different --node-number"
                )
            }
            Role::Replica if !self.is_assigned_primary(peer) => {
                "the cluster has not made this process the primary".to_owned()
            }
            _ => return Ok(()),
        };
        Err(io::Error::new(io::ErrorKind::InvalidInput, reason))
    }

    /// Whether this replica may follow `peer`. In a cluster, a primary that was killed and started
    /// again has the same address, but no records. A replica that followed it would delete its own
    /// records just before it takes over.
    fn is_assigned_primary(&self, peer: &Hello) -> bool {
        let Some(cluster) = &self.cluster else { return true };
        let primary = cluster.call(|node, _| Some(node.topology()?.group_of(node.id())?.primary));
        primary == Ok(Some(NodeId(peer.node as u64)))
    }

    fn close_links(&self, to_replicas: bool, to_sources: bool) {
        for worker in 0..self.tasks.workers() {
            self.request(worker, WorkerRequest::CloseLinks { to_replicas, to_sources });
        }
    }

    fn request(&self, worker: u16, request: WorkerRequest) {
        // A worker that has ended has already closed its links.
        let _ = self.requests.send(worker, request);
    }

    /// Hands a link over to its worker.
    fn hand_over(
        &self,
        worker: u16,
        stream: PeerStream,
        peer: Hello,
        address: String,
        end: LinkEnd,
        admitted: Option<AdmittedNode>,
    ) {
        let (socket, channel, early) = stream.into_parts();
        let link = GreetedLink { peer, address, end, early };
        let admitted = admitted.map(|admitted| Box::new(admitted) as LinkPermit);
        let new_link = NewLink { socket: socket.into(), channel, admitted, link };
        self.request(worker, WorkerRequest::OpenLink(Box::new(new_link)));
    }
}
