//! The threads of replication: one drives `Roles`, which decides when to create links, one per
//! listener accepts connections, and short-lived ones perform handshakes. Workers never wait for a
//! name lookup, a connection or a handshake.

use std::collections::HashMap;
use std::net::TcpListener;
use std::path::Path;
use std::sync::atomic::AtomicUsize;
use std::sync::{Arc, Mutex, OnceLock, mpsc};

mod accepting;
mod coordinating;
mod dialling;
mod forwarding;
mod moving;
mod node_file;
mod proxying;
mod refusal_log;

use ringcache_cluster::{NodeId, host};
use ringcache_engine::LoadSummary;
use ringcache_replication::history::ReplicationState;
use ringcache_replication::links::{GreetedLink, LinkEnd};
use ringcache_replication::role::SourceId;
use ringcache_replication::state::Replication;
use ringcache_replication::wire::greeting::{Hello, Purpose};
use ringcache_uring::sys;
use ringcache_worker::forwarding::executors::Executors;
use ringcache_worker::forwarding::frame::REWIND_REVISION;
use ringcache_worker::shared::WorkerShared;
use ringcache_worker::tasks::TaskSender;
use ringcache_worker::worker::message::{LinkPermit, NewLink, RequestSender, WorkerRequest};

use super::ServeError;
use super::addresses::AddressGroup;
use super::error::start_thread;
use super::open_files::DescriptorShares;
use super::records::Records;
use super::saved_state::SavedState;
use crate::admin::AdminContext;
use crate::cluster::moves::{MoveContext, export};
use crate::cluster::{self, Cluster, ClusterOptions, JoinedCluster, serve_rewind};
use crate::config::{Listen, ReplicationConfig, SocketOptions};
use crate::limits::MOVE_SILENCE_MAX;
use crate::node::reload::Reload;
use crate::peer::PeerStream;
use crate::peer::admission::{Admission, AdmittedNode};
use crate::peer::credentials::Credentials;
use accepting::PortAcceptor;
use coordinating::NewConnection;
use dialling::Dialler;
use forwarding::ForwardConnector;
use node_file::{random_u128, update_node_file};
pub(super) use proxying::OpenedProxy;
use refusal_log::RefusalLog;

/// Replication resources that are opened before the process becomes a daemon.
pub struct OpenedReplication {
    /// Replication state that all threads share.
    pub replication: Arc<Replication>,
    listeners: Vec<TcpListener>,
    port: Option<u16>,
    acceptor: Arc<PortAcceptor>,
    /// The cluster, until the node has joined it.
    opened_cluster: Option<cluster::OpenedCluster>,
    joined_cluster: Option<JoinedCluster>,
    /// The replication state of the records that were loaded, if any were, and whether all were.
    loaded: Option<(ReplicationState, bool)>,
}

/// The state that the replication threads share.
#[derive(Clone)]
struct ThreadContext {
    shared: Arc<WorkerShared>,
    cluster: Option<Arc<Cluster>>,
    replication: Arc<Replication>,
    tasks: TaskSender,
    /// The file of `-e`.
    memory_file: Option<Arc<Path>>,
    /// Hands links to the workers.
    requests: RequestSender,
    /// Executes the commands of operators on other machines.
    admin: AdminContext,
    dialler: Dialler,
    refusal_log: Arc<RefusalLog>,
    /// Number of comparisons that other nodes are running with this one.
    comparisons: Arc<AtomicUsize>,
    /// Number of connected operators on other machines.
    operators: Arc<AtomicUsize>,
    executors: Arc<Executors>,
    /// Number of connections on which other nodes send read-only requests.
    members: Arc<AtomicUsize>,
    /// Links whose handshake is complete, until `Roles` decides whether to open or discard them.
    dialled: Arc<Mutex<HashMap<(SourceId, u16), NewConnection>>>,
}

/// Opens the listeners and reads the node file if this node replicates. Connections of other nodes
/// use their share of the `descriptors`. Clients connect to `for_clients`.
///
/// Errors: the port is in use, or other machines could reach it without authentication; the node
/// file cannot be read.
pub(super) fn open(
    options: &ReplicationConfig,
    cluster: Option<&ClusterOptions>,
    sockets: &SocketOptions,
    workers: u16,
    credentials: Arc<Credentials>,
    descriptors: DescriptorShares,
    for_clients: &[std::net::SocketAddr],
) -> Result<Option<OpenedReplication>, ServeError> {
    if !options.is_enabled() {
        return Ok(None);
    }
    let mut listeners = Vec::new();
    if let Some(port) = options.port {
        let groups = groups(&sockets.listen, port, credentials.requires_authentication())?;
        for group in AddressGroup::without_overlaps(groups) {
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
    let cluster = cluster.map(|cluster| {
        if let (Some(certificates), Some(_)) = (&credentials.tls, cluster.shared_name) {
            certificates.accept_shared_name(host(&cluster.listed[0]));
        }
        let listening: Vec<_> = listeners.iter().flat_map(TcpListener::local_addr).collect();
        let (id, ports) = (NodeId(node as u64), (&listening[..], for_clients));
        let certified = credentials.tls.as_ref().map(|tls| tls.hosts()).unwrap_or_default();
        cluster::OpenedCluster::open(cluster, id, ports, descriptors.nodes, certified)
    });
    let opened_cluster = cluster.transpose()?;
    let acceptor = Arc::new(PortAcceptor {
        dialler: Dialler { replication: Arc::clone(&replication), credentials, workers },
        cluster: opened_cluster.as_ref().map(|opened| Arc::clone(&opened.cluster)),
        admission: Admission::new(descriptors.links),
        refusal_log: Arc::default(),
        services: OnceLock::new(),
    });
    let port = listeners.first().and_then(|it| it.local_addr().ok()).map(|it| it.port());
    Ok(Some(OpenedReplication {
        replication,
        listeners,
        port,
        acceptor,
        opened_cluster,
        joined_cluster: None,
        loaded: None,
    }))
}

/// Returns the addresses of the replication port: those of `-l`. Without a secret or certificates,
/// only loopback addresses are allowed.
///
/// Errors: a name cannot be resolved; other machines could reach an address without a secret or
/// certificate.
pub(super) fn groups(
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

impl OpenedReplication {
    /// Returns the port that replicas connect to.
    pub fn port(&self) -> Option<u16> {
        self.port
    }

    /// Returns the handle to the cluster thread.
    pub fn cluster(&self) -> Option<Arc<Cluster>> {
        self.acceptor.cluster.clone()
    }

    /// Returns the dialler of this node.
    pub(super) fn dialler(&self) -> Dialler {
        self.acceptor.dialler.clone()
    }

    /// Begins to exchange heartbeats and votes, which needs neither records nor workers.
    ///
    /// Errors: the voter file contradicts the claim of the records; a thread cannot be started.
    pub(super) fn join_cluster(&mut self, records: &Records) -> Result<(), ServeError> {
        let Some(opened) = self.opened_cluster.take() else { return Ok(()) };
        let dialler = self.dialler();
        let dial = Box::new(move |address: &str| dialler.dial(address, 0, Purpose::Cluster));
        let has_file = matches!(records, Records::File(_));
        let joined = opened.join(dial, Arc::clone(&self.replication), has_file, records.claim());
        self.joined_cluster = Some(joined.map_err(|error| records.explain(error))?);
        self.start_accepting()
    }

    /// Sets the replication state of the records with which the node starts. If it `lacks_records`,
    /// its replicas keep theirs until an operator decides.
    pub(super) fn begin(
        &mut self,
        saved: SavedState,
        loaded: Option<LoadSummary>,
        lacks_records: bool,
    ) {
        self.replication.begin(saved.positions.clone(), lacks_records);
        self.replication.set_emptied_at(saved.emptied_at_start(lacks_records));
        self.loaded = loaded.map(|loaded| (saved.positions, loaded.lost == 0));
    }

    fn start_accepting(&mut self) -> Result<(), ServeError> {
        self.listeners.drain(..).try_for_each(|listener| {
            let acceptor = Arc::clone(&self.acceptor);
            start_thread("replicas", move || acceptor.accept(&listener))
        })
    }

    /// Starts the threads. They run until the process ends.
    pub(super) fn start(
        mut self,
        admin: &AdminContext,
        reload: &Reload,
        requests: RequestSender,
        memory_file: Option<&Path>,
    ) -> Result<(), ServeError> {
        let context = ThreadContext {
            shared: Arc::clone(&admin.shared),
            cluster: self.cluster(),
            replication: Arc::clone(&self.replication),
            tasks: admin.tasks.clone(),
            memory_file: memory_file.map(Arc::from),
            requests,
            admin: admin.clone(),
            dialler: self.dialler(),
            refusal_log: Arc::clone(&self.acceptor.refusal_log),
            comparisons: Arc::default(),
            executors: Arc::default(),
            operators: Arc::default(),
            members: Arc::default(),
            dialled: Arc::default(),
        };
        watch_credentials(&context.dialler, reload, false)?;
        let (events, received) = mpsc::channel();
        context.replication.roles.connect(events);
        self.acceptor.services.get_or_init(|| context.clone());
        self.start_accepting()?;
        if let Some(joined) = self.joined_cluster {
            let moves = context.move_context(joined.cluster());
            joined.start(context.connector().into_dial(), moves, self.loaded)?;
        }
        start_thread("replication", move || context.coordinate(&received))
    }
}

fn watch_credentials(dialler: &Dialler, reload: &Reload, is_proxy: bool) -> Result<(), ServeError> {
    if let Some(file) = dialler.credentials.secret.clone() {
        super::reload::watch(reload, Arc::clone(&file.watched), move |_| file.reload(is_proxy))?;
    }
    let Some(certificates) = dialler.credentials.tls.clone() else { return Ok(()) };
    let files = Arc::clone(&certificates.watched);
    super::reload::watch(reload, files, move |cause| certificates.reload(cause))
}

impl ThreadContext {
    fn connector(&self) -> ForwardConnector {
        ForwardConnector { dialler: self.dialler.clone(), requests: self.requests.clone() }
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

    /// Hands slots over to another primary, or accepts the rewind of a former one.
    pub(super) fn export_slots(&self, mut stream: PeerStream, peer: &Hello, address: &str) {
        let Some(cluster) = &self.cluster else {
            return self
                .refusal_log
                .refusal(address, &"it belongs to a cluster, and this node has no --cluster");
        };
        let context = self.move_context(Arc::clone(cluster));
        let timeout_set = stream.set_timeout(Some(MOVE_SILENCE_MAX));
        if peer.worker() == Some(REWIND_REVISION) {
            let served =
                timeout_set.map_err(Into::into).and_then(|()| serve_rewind(stream, &context));
            return served.unwrap_or_else(|error| {
                tracing::info!(node = address, "a rewind was interrupted: {error}");
            });
        }
        let served =
            timeout_set.and_then(|()| export(&mut stream, NodeId(peer.node as u64), &context));
        if let Err(error) = served {
            tracing::info!(node = address, "a hand-over of slots was interrupted: {error}");
        }
    }

    /// Returns the context for the source and the target of a hand-over.
    pub(super) fn move_context(&self, cluster: Arc<crate::cluster::Cluster>) -> MoveContext {
        MoveContext {
            cluster,
            replication: Arc::clone(&self.replication),
            tasks: self.tasks.clone(),
            host: Arc::new(self.clone()),
            began: self.shared.began,
        }
    }
}
