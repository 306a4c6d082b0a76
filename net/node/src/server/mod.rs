//! Starts a node from a checked configuration, runs it, and shuts it down. [`serve`] is the entry
//! point. This file is the composition root: only it sees the whole `Config` and the whole `Node`,
//! and it passes each module the parts that it uses.
//!
//! - Sockets: `sockets`, with `addresses` and `open_files`.
//! - Threads: `worker_threads` for the workers, `handshakes` for TLS, `replication`, `upstream`,
//!   `scrubbing` for corrupted memory, `signals`, `reload` (changed files), `watchdog` for
//!   blocked workers, `http`.
//! - Records at the start: `records`, with `restart` (what may be loaded),
//!   `memory_file` (`-e`), `saved_state` and `saved_claim`
//!   (the replication state and a cluster's claim in it), `flash_files` (`-o ext_path`),
//!   `restoring` (`--restore`), `warming` (`--warm-from`), `hash_seed`.
//! - Operation: `admin_socket` (for `ringctl`), `start_report` (pid file, port file and systemd),
//!   `permissions` (warnings about unprotected files), `core_dumps`.

mod addresses;
mod admin_socket;
mod core_dumps;
mod error;
mod flash_files;
mod handshakes;
mod hash_seed;
mod http;
mod memory_file;
mod open_files;
mod permissions;
mod records;
mod reload;
mod replication;
mod restart;
mod restoring;
mod saved_claim;
mod saved_state;
mod scrubbing;
mod signals;
mod sockets;
mod start_report;
mod upstream;
mod warming;
mod watchdog;
mod worker_threads;

use std::os::fd::{AsRawFd, OwnedFd, RawFd};
use std::sync::Arc;
use std::sync::atomic::Ordering;

use ringcache_engine::{HashSeed, Shard};
use ringcache_monitor::admin::SaveOutcome;
use ringcache_replication::credential_text::secret_warning;
use ringcache_uring::queued_stderr;
use ringcache_uring::sys::{self, Daemon};
use ringcache_uring::wakers::Wakers;
use ringcache_worker::clock::Clock;
use ringcache_worker::mesh;
use ringcache_worker::tasks::{self, TaskSender};
use ringcache_worker::worker::handshakes::{AcceptedQueue, HandshakeQueue};
use ringcache_worker::worker::message::{RequestSender, WorkerMeshEnd};
use ringcache_worker::worker::{Listener, ThreadQueues, WorkerInit};

use crate::admin::AdminContext;
use crate::admin::local_node::LocalNode;
use crate::admin::members::MemberDialler;
use crate::admin::monitor::{Monitor, MonitorOptions};
use crate::admin::replication::ReplicationCommands;
use crate::config::Config;
use crate::files::ReloadCause;
use crate::http::{HttpAccess, NodeSite};
use crate::machine::Capacity;
use crate::node::{Node, NodeParts};
use crate::peer::credentials::Credentials;
use crate::retry;
use crate::socket_file::SocketFile;
use admin_socket::AdminListener;
pub use error::ServeError;
use flash_files::FlashFiles;
use handshakes::Handshakes;
use memory_file::{InitialState, LockedMemoryFile};
use open_files::{DescriptorNeeds, DescriptorShares};
use records::{RecordSources, Records, SavingFiles};
use replication::OpenedProxy;
use restart::trace::AddressTrace;
use restoring::VerifiedBackups;
use signals::{StopRequest, stop_step};
use sockets::Sockets;
use start_report::StartReport;
use warming::WarmingNote;
use worker_threads::{RunningWorker, WorkerThread};

/// Runs a node until a signal or a command stops it. Errors in the configuration are reported
/// before the process becomes a daemon.
pub fn serve(mut config: Config) -> Result<(), ServeError> {
    let descriptors = prepare_process(&mut config)?;
    let mut parts = NodeParts::new(&config);
    let supervisor = config.process.service.notify_socket.clone();
    let start_signals = || signals::start(Arc::clone(&parts.reload), supervisor.clone());
    let early_stop = (!config.process.daemonize).then(start_signals).transpose()?;
    // Read before the privileges are dropped: the user of -u may not be allowed to read the keys.
    if config.tls.enabled {
        parts.tls.load(ReloadCause::Requested)?;
    }
    let credentials = read_link_credentials(&config)?;
    let http_options = config.http.clone().unwrap_or_default();
    let (auth, tls) = (Arc::clone(&parts.auth), Arc::clone(&parts.tls));
    let http_access = HttpAccess::read(http_options, &credentials, auth, tls)?;
    let (sockets, admin_listener) = open_sockets(&config)?;
    let trace = sockets.trace(&config);
    let warming = WarmingNote::write(&mut config, &trace)?;
    // Request the seed before the replication port is open: two nodes that start at the same time
    // must not wait for each other.
    config.replication.hash_seed = choose_seed(&config, &credentials);
    let for_clients = sockets.client_addresses();
    let open_proxy = |it| OpenedProxy::new(it, config.workers, credentials.clone(), &for_clients);
    let proxy = config.proxy.as_ref().map(open_proxy);
    parts.proxy = proxy.as_ref().map(|opened| Arc::clone(&opened.proxy));
    let mut opened = replication::open(
        &config.replication,
        config.cluster.as_ref(),
        &config.sockets,
        config.workers,
        credentials,
        descriptors,
        &for_clients,
    )?;
    parts.auth.load(ReloadCause::Requested)?;
    permissions::warn(&config.secret_files(), config.process.user.as_deref());
    let (records, mut sources) = prepare_records(&config, trace, &parts.clock)?;
    let start_report = StartReport::of(&sockets, become_daemon(&config)?);
    let worker_parts = WorkerParts::new(&config, sockets, http_access, sources.flash.as_ref())?;
    let stop = early_stop.map_or_else(start_signals, Ok)?;
    stop.has_records.store(true, Ordering::SeqCst);
    parts.replication = opened.as_ref().map(|opened| Arc::clone(&opened.replication));
    parts.cluster = opened.as_ref().and_then(|opened| opened.cluster());
    if let (Some(opened), Some(cluster)) = (&mut opened, &parts.cluster) {
        // The other nodes may need this one's vote, and loading can take minutes.
        opened.join_cluster(&records)?;
        if !records.await_cluster(cluster, &stop)? {
            return Ok(());
        }
    }
    let has_replicas = parts.cluster.as_ref().is_some_and(|cluster| cluster.has_replicas());
    let (InitialState { engine, shards, replication_state, loaded, memory_file }, continuity) =
        records.open(&mut sources, &config.tuning, has_replicas)?;
    let saving = SavingFiles { memory: memory_file, flash: sources.flash, trace: sources.trace };
    let emptied_at = replication_state.emptied_at_start(continuity.lacks_records);
    if continuity.ends_warming {
        warming::end_for_saved_records(&mut config);
    }
    if let Some(opened) = &mut opened {
        opened.begin(replication_state, loaded, continuity.lacks_records);
    }
    let started = parts.clock.now().seconds;
    let node = Arc::new(Node::from_parts(parts, config, engine, started, emptied_at));
    watch_files(&node)?;
    let (links, ending) = ((opened, proxy), (stop, saving));
    let result = run(&node, shards, worker_parts, start_report, links, admin_listener, ending);
    warming.keep_if_needed(&node, result.is_ok());
    result
}

/// Sets up the signals, the log and the limits of the process, and chooses its driver.
fn prepare_process(config: &mut Config) -> Result<DescriptorShares, ServeError> {
    sys::fit_allocator_to_address_space();
    sys::block_signals();
    sys::ignore_file_size_signal();
    // A daemon loses its threads when it forks.
    _ = (!config.process.daemonize).then(queued_stderr::start);
    config.process.io = Some(worker_threads::choose_io(config.process.io)?);
    let descriptors = fit_to_machine(config)?;
    if config.process.core_dumps {
        core_dumps::allow()?;
    }
    Ok(descriptors)
}

fn choose_seed(config: &Config, credentials: &Credentials) -> Option<HashSeed> {
    config.replication.hash_seed.or_else(|| match config.forwards() {
        true => Some(hash_seed::of_cluster(credentials)),
        false => hash_seed::of_sources(&config.replication.links, config.workers, credentials),
    })
}

fn read_link_credentials(config: &Config) -> Result<Arc<Credentials>, ServeError> {
    let links = &config.replication;
    let credentials = Credentials::read(links.secret_file.as_deref(), links.tls.as_ref())?;
    if let Some(warning) = credentials.secret.as_deref().and_then(secret_warning) {
        tracing::warn!("--replication-secret: {warning}");
    }
    Ok(Arc::new(credentials))
}

/// Performs the steps that can fail, while the process is still in the foreground and can report
/// errors.
fn prepare_records<'a>(
    config: &Config,
    trace: AddressTrace,
    clock: &'a Clock,
) -> Result<(Records, RecordSources<'a>), ServeError> {
    let (options, seed) = (config.engine_options(), config.replication.hash_seed);
    let backups = VerifiedBackups::check(&config.restore)?;
    let flash = FlashFiles::lock(config)?;
    let memory = config.memory.clone();
    let sources = RecordSources { options, seed, backups, clock, flash, trace, memory };
    let cluster_seed = seed.filter(|_| config.cluster.is_some());
    let records = match &config.memory.file {
        Some(path) => {
            Records::File(LockedMemoryFile::lock(path, config.memory.bytes, cluster_seed)?)
        }
        None => Records::anonymous(&sources)?,
    };
    Ok((records, sources))
}

/// Executes `-d`, and then `-k`, which a child process does not inherit.
fn become_daemon(config: &Config) -> Result<Option<Daemon>, ServeError> {
    // A core dump is written to the current directory, so a daemon with core dumps keeps it.
    let daemonize = || sys::daemonize(config.process.core_dumps, config.process.verbosity > 0);
    let daemon = config.process.daemonize.then(daemonize).transpose();
    let daemon =
        daemon.map_err(|source| ServeError::System { what: "cannot daemonize", source })?;
    queued_stderr::start()
        .map_err(|source| ServeError::System { what: "cannot start a thread", source })?;
    if config.memory.is_locked
        && let Err(error) = sys::lock_all_memory()
    {
        tracing::warn!(%error, "-k: cannot lock memory");
    }
    Ok(daemon)
}

/// Removes from the configuration what this machine cannot provide, and warns about what it may
/// lack later.
fn fit_to_machine(config: &mut Config) -> Result<DescriptorShares, ServeError> {
    addresses::skip_missing_ipv6(&mut config.sockets.listen);
    let descriptors = open_files::raise_limit(&descriptor_needs(config))?;
    config.clients.connections_max = descriptors.clients;
    let memory = (config.memory.bytes, config.needed_bytes());
    for warning in Capacity::of_process().warnings(memory, config.workers) {
        tracing::warn!("{warning}");
    }
    Ok(descriptors)
}

/// Opens the sockets for clients and operators, and switches to the user of `-u`.
fn open_sockets(config: &Config) -> Result<(Sockets, Option<AdminListener>), ServeError> {
    let Config { sockets: options, process, .. } = config;
    let sockets = Sockets::open_as_user(
        options,
        config.http.as_ref(),
        config.workers,
        config.tls.enabled,
        process.user.as_deref(),
    )?;
    let admin_listener = admin_socket::listen(
        &config.admin_socket,
        &sockets,
        options.socket_path.as_deref(),
        process.service.directory.as_deref(),
    )?;
    Ok((sockets, admin_listener))
}

/// Reloads the files of users and certificates when they change.
fn watch_files(node: &Node) -> Result<(), ServeError> {
    let (auth, tls) = (Arc::clone(&node.auth), Arc::clone(&node.tls));
    if auth.has_file() {
        reload::watch(&node.reload, Arc::clone(&auth.watched), move |cause| auth.reload(cause))?;
    }
    if tls.is_enabled() {
        reload::watch(&node.reload, Arc::clone(&tls.files), move |cause| tls.reload(cause))?;
    }
    Ok(())
}

/// Runs the workers of a node until all of them have ended. Then it saves their records if that was
/// requested.
fn run(
    node: &Arc<Node>,
    shards: Vec<Shard>,
    mut worker_parts: WorkerParts,
    start_report: StartReport,
    (opened, proxy): (Option<replication::OpenedReplication>, Option<OpenedProxy>),
    admin_listener: Option<AdminListener>,
    (stop, mut files): (Arc<StopRequest>, SavingFiles),
) -> Result<(), ServeError> {
    let config = &node.config;
    let socket_file = worker_parts.socket_file.take();
    let http = worker_parts.http.take();
    for listener in &worker_parts.listeners {
        node.shared.clients.add_listener(listener.socket.as_raw_fd());
    }
    for (worker, sockets) in (0..).zip(&worker_parts.datagram_sockets) {
        sockets.iter().for_each(|socket| node.shared.clients.add_udp_socket(worker, *socket));
    }
    let RunningWorkers { workers, wakers, tasks, requests } =
        start_workers(node, shards, worker_parts)?;
    let (shared, cluster) = (&node.shared, node.cluster.as_deref());
    reload::serve_refreshes(&node.reload, Arc::clone(&node.tls), requests.clone())?;
    let admin = admin_context(node, &tasks, opened.as_ref());
    let dial_sources = opened.as_ref().map(|opened| opened.dialler().for_comparisons());
    if let Some(opened) = opened {
        let memory_file = files.memory.as_ref().map(|file| file.path.as_path());
        opened.start(&admin, &node.reload, requests.clone(), memory_file)?;
    }
    proxy.map(|proxy| proxy.start(&admin, &node.reload, requests.clone())).transpose()?;
    upstream::start(&config.upstream.servers, shared, requests)?;
    scrubbing::start(Arc::clone(shared), config.memory.scrub_seconds, tasks, dial_sources)?;
    watchdog::start(node, Arc::clone(&wakers))?;
    Arc::clone(&admin.monitor)
        .start(admin.tasks.clone())
        .map_err(|source| ServeError::System { what: "cannot start a thread", source })?;
    if let Some((sockets, access)) = http {
        http::start(sockets, http_site(node, access, &admin))?;
    }
    let admin_socket_file = admin_listener.map(|listener| listener.start(admin)).transpose()?;
    let pid_file = start_report.publish(&config.process)?;
    tracing::info!(workers = config.workers, io = config.process.io_interface().name(), "serving");
    signals::stop_workers_at(Arc::clone(&stop), Arc::clone(shared), node.cluster.clone(), wakers)?;
    let mut shards = Vec::new();
    for worker in workers {
        shards.extend(worker.join()?);
    }
    // A running backup fails without workers. It needs a moment to remove its temporary file.
    let _ = retry::until_released(|| shared.backups.begin().ok_or(()), |()| true);
    stop_step("removing the socket files", || drop((admin_socket_file, socket_file)));
    let saved_alone = records::save_flash_alone(&mut files, &stop, shared, &shards);
    let outcome = records::save(&mut files, &stop, shared, cluster, shards);
    // In this order: a script that waits for the pid file to disappear may start the next process
    // at once, which needs the lock.
    drop(files.memory);
    files.flash.into_iter().for_each(FlashFiles::unlock);
    stop_step("removing the pid file", || drop(pid_file));
    let Some(cluster) = cluster else {
        return match outcome {
            SaveOutcome::Failed { reason } => Err(ServeError::Save(reason)),
            _ => saved_alone,
        };
    };
    cluster.saves.publish(outcome.clone());
    records::result_in_cluster(cluster, outcome, config.memory.file.as_deref())
}

/// Collects the parts of the node that the commands of operators use.
fn admin_context(
    node: &Node,
    tasks: &TaskSender,
    opened: Option<&replication::OpenedReplication>,
) -> AdminContext {
    let config = &node.config;
    let (mut replication_commands, mut members) = (None, MemberDialler::default());
    if let Some(opened) = opened {
        let replication = Arc::clone(&opened.replication);
        let here = LocalNode::new(Arc::clone(&node.shared), replication, tasks.clone());
        let (dialler, has_tls) = (opened.dialler(), config.replication.tls.is_some());
        replication_commands =
            Some(ReplicationCommands::new(here, opened.port(), has_tls, dialler.for_comparisons()));
        members = dialler.for_members();
    }
    let options = MonitorOptions {
        port: config.sockets.port,
        always_collects: config.http.is_some(),
        shows_keys: config.sessions.dump_enabled && config.sessions.watch_enabled,
    };
    let (shared, health) = (Arc::clone(&node.shared), Arc::clone(&node.health));
    let monitor = Monitor::new(options, shared, node.cluster.clone(), health, members.clone());
    AdminContext {
        shared: Arc::clone(&node.shared),
        cluster: node.cluster.clone(),
        proxy: node.proxy.clone(),
        socket: config.admin_socket.clone(),
        logs_changes: config.logs_changes(),
        budget: config.budget(),
        io: config.process.io_interface(),
        tasks: tasks.clone(),
        replication_commands: replication_commands.map(Arc::new),
        monitor: Arc::new(monitor),
        parts: Arc::default(),
        members,
    }
}

fn http_site(node: &Node, access: HttpAccess, admin: &AdminContext) -> NodeSite {
    let (stats, health) = (Arc::clone(&node.stats), Arc::clone(&node.health));
    NodeSite::new(access, admin, stats, health)
}

/// Everything that workers need to start, except their shards.
struct WorkerParts {
    worker_threads: Vec<WorkerThread>,
    ends: Vec<WorkerMeshEnd>,
    wakers: Arc<Wakers>,
    listeners: Vec<Listener>,
    /// The UDP sockets of each worker. The workers own them.
    datagram_sockets: Vec<Vec<RawFd>>,
    /// The socket file of `-s`.
    socket_file: Option<SocketFile>,
    /// The listeners of `--http`, and their access rules.
    http: Option<(Vec<OwnedFd>, HttpAccess)>,
}

impl WorkerParts {
    fn new(
        config: &Config,
        sockets: Sockets,
        http_access: HttpAccess,
        flash: Option<&FlashFiles>,
    ) -> Result<Self, ServeError> {
        let (ends, wakers) = mesh::mesh(config.workers)
            .map_err(|source| ServeError::System { what: "cannot create an eventfd", source })?;
        let raw_fds = |sockets: &Vec<OwnedFd>| sockets.iter().map(AsRawFd::as_raw_fd).collect();
        let datagram_sockets = sockets.datagrams.iter().map(raw_fds).collect();
        let worker_threads =
            WorkerThread::spawn_all(sockets.datagrams, &wakers, config, flash.map(|it| &it.files))?;
        let (listeners, socket_file) = (sockets.listeners, sockets.file);
        Ok(Self {
            worker_threads,
            ends,
            wakers,
            listeners,
            datagram_sockets,
            socket_file,
            http: (!sockets.http.is_empty()).then_some((sockets.http, http_access)),
        })
    }
}

/// The running workers, and the handles to wake them and to send them tasks.
struct RunningWorkers {
    workers: Vec<RunningWorker>,
    wakers: Arc<Wakers>,
    tasks: TaskSender,
    requests: RequestSender,
}

/// Starts each worker with its shard.
fn start_workers(
    node: &Arc<Node>,
    shards: Vec<Shard>,
    worker_parts: WorkerParts,
) -> Result<RunningWorkers, ServeError> {
    let WorkerParts { worker_threads, ends, wakers, listeners, .. } = worker_parts;
    let (mut handshake_queue, mut accepted_queues) = start_handshakes(node, &wakers)?;
    let (tasks, task_queues) = tasks::queues(node.config.workers, Arc::clone(&wakers));
    let (requests, request_queues) = tasks::queues(node.config.workers, Arc::clone(&wakers));
    let mut listeners = Some(listeners);
    let parts = shards
        .into_iter()
        .zip(ends)
        .zip(worker_threads)
        .zip(task_queues.into_iter().zip(request_queues));
    let workers = parts.map(|(((shard, mesh), worker_thread), (tasks, requests))| {
        worker_thread.launch(WorkerInit {
            shard,
            mesh,
            reader: node.shared.engine.reader(),
            shared: Arc::clone(&node.shared),
            control: node.clone(),
            wakers: Arc::clone(&wakers),
            listeners: listeners.take().unwrap_or_default(),
            handshake_queue: handshake_queue.take(),
            queues: ThreadQueues { tasks, requests, tls_connections: accepted_queues.next() },
        })
    });
    Ok(RunningWorkers { workers: workers.collect(), wakers: Arc::clone(&wakers), tasks, requests })
}

/// Starts the handshake thread if TLS is enabled. Returns its input queue and one output queue per
/// worker.
fn start_handshakes(
    node: &Arc<Node>,
    wakers: &Arc<Wakers>,
) -> Result<(Option<HandshakeQueue>, std::vec::IntoIter<AcceptedQueue>), ServeError> {
    if !node.config.tls.enabled {
        return Ok((None, Vec::new().into_iter()));
    }
    let (shared, tls) = (Arc::clone(&node.shared), Arc::clone(&node.tls));
    let (handshakes, handshake_queue, accepted_queues) =
        Handshakes::new(shared, tls, Arc::clone(wakers))
            .map_err(|source| ServeError::System { what: "cannot create an eventfd", source })?;
    handshakes.start()?;
    Ok((Some(handshake_queue), accepted_queues.into_iter()))
}

fn descriptor_needs(config: &Config) -> DescriptorNeeds<'_> {
    DescriptorNeeds {
        sockets: &config.sockets,
        connections_max: config.clients.connections_max,
        workers: config.workers,
        sources: config.replication.links.sources().len(),
        has_replication_port: config.replication.port.is_some(),
        is_in_cluster: config.forwards(),
        has_http: config.http.is_some(),
        flash_files: config.flash.files.len(),
    }
}
