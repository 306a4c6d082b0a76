//! The first phase of a node: it takes its sockets and files, and then loads its records.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use ringcache_engine::{HashSeed, LoadOptions};
use ringcache_uring::queued_stderr;
use ringcache_uring::sys::{self, Daemon};
use ringcache_worker::clock::Clock;

use super::ServeError;
use super::admin_socket::AdminListener;
use super::flash_files::FlashFiles;
use super::memory_file::{InitialState, LockedMemoryFile};
use super::open_files::{DescriptorNeeds, DescriptorShares};
use super::records::{RecordSources, Records, SavingFiles};
use super::replication::OpenedProxy;
use super::restart::trace::AddressState;
use super::restoring::VerifiedBackups;
use super::signals::StopRequest;
use super::sockets::Sockets;
use super::start_report::StartReport;
use super::supervisor::{self, InheritedSockets};
use super::warming::WarmingNote;
use crate::config::{Config, EXIT_SYSTEM, SocketOptions};
use crate::decisions::StartDecisions;
use crate::files::ReloadCause;
use crate::http::HttpAccess;
use crate::machine::Capacity;
use crate::node::{Node, NodeParts};
use crate::peer::credentials::{Credentials, CredentialsError, FOR_NODES, FOR_PROXIES};

use super::memory_file::exposed::ExposedFile;
use super::serving::{Loaded, Membership};
use super::worker_parts::WorkerParts;
use super::{
    addresses, admin_socket, core_dumps, hash_seed, memory_limit, open_files, permissions,
    replication, signals, sockets, warming, worker_threads,
};

/// A node with its sockets and locked files. It has changed no saved record yet.
pub(super) struct Bound {
    config: Config,
    decisions: StartDecisions,
    parts: NodeParts,
    membership: Membership,
    records: Records,
    sources: RecordSources,
    worker_parts: WorkerParts,
    admin_listener: Option<AdminListener>,
    start_report: StartReport,
    stop: Arc<StopRequest>,
    warming: WarmingNote,
    exposed: Option<ExposedFile>,
}

impl Bound {
    pub fn open(config: Config) -> Result<Self, ServeError> {
        let (mut decisions, descriptors) = prepare_process(&config)?;
        let mut parts = NodeParts::new(&config);
        let supervisor = config.process.service.notify_socket.clone();
        let keeps = config.memory.keeps_always;
        let start_signals = || signals::start(Arc::clone(&parts.reload), supervisor.clone(), keeps);
        let early_stop = (!config.process.daemonize).then(start_signals).transpose()?;
        let (credentials, http_access) = read_secrets(&config, &parts)?;
        let (sockets, admin_listener) = open_sockets(&config, &decisions)?;
        let trace = sockets.trace(&config);
        let warming = WarmingNote::write(&config, &mut decisions, &trace);
        let exposed = ExposedFile::set_aside(&mut decisions);
        // Request the seed before the replication port is open: two nodes that start at the same
        // time must not wait for each other.
        decisions.hash_seed = choose_seed(&config, &credentials);
        let for_clients = sockets.client_addresses();
        let membership = match &config.proxy {
            Some(proxy) => Membership::Proxy(
                OpenedProxy::new(proxy, config.workers, credentials, &for_clients).into(),
            ),
            None => replication::open(
                &config.replication,
                decisions.cluster_options(&config).as_ref(),
                &decisions.sockets,
                config.workers,
                credentials,
                descriptors,
                &for_clients,
            )?
            .map_or(Membership::Alone, |it| Membership::Linked(it.into())),
        };
        parts.auth.load(ReloadCause::Requested)?;
        permissions::warn(&config.secret_files(), config.process.user.as_deref());
        let (records, sources) = prepare_records(&config, &decisions, trace, &parts.clock)?;
        let start_report = StartReport::of(&sockets, become_daemon(&config)?);
        let worker_parts =
            WorkerParts::new(&config, decisions.io, sockets, http_access, sources.flash.as_ref())?;
        let stop = early_stop.map_or_else(start_signals, Ok)?;
        match &membership {
            Membership::Alone => {}
            Membership::Linked(it) => {
                (parts.replication, parts.cluster) =
                    (Some(Arc::clone(&it.replication)), it.cluster())
            }
            Membership::Proxy(it) => parts.proxy = Some(Arc::clone(&it.proxy)),
        }
        Ok(Self {
            config,
            decisions,
            parts,
            membership,
            records,
            sources,
            worker_parts,
            admin_listener,
            start_report,
            stop,
            warming,
            exposed,
        })
    }

    /// Returns `None` if the node is stopped while it waits for its cluster.
    pub fn load(self) -> Result<Option<Loaded>, ServeError> {
        let Self {
            config, mut decisions, parts, mut membership, records, mut sources, stop, ..
        } = self;
        stop.has_records.store(true, Ordering::SeqCst);
        if let (Membership::Linked(opened), Some(cluster)) = (&mut membership, &parts.cluster) {
            // The other nodes may need this one's vote, and loading can take minutes.
            opened.join_cluster(&records)?;
            if !records.await_cluster(cluster, &stop)? {
                return Ok(None);
            }
            if config.cluster.as_ref().is_some_and(|it| it.settings.fields.slot_rule().is_some()) {
                cluster.adopt_slot_rule()?;
            }
        }
        if let Membership::Proxy(opened) = &membership {
            opened.adopt_slot_rule()?;
        }
        let has_replicas = parts.cluster.as_ref().is_some_and(|cluster| cluster.has_replicas());
        let (state, continuity) =
            records.open((&mut sources, &parts.clock), &config.tuning, has_replicas)?;
        let InitialState { engine, shards, replication_state, loaded, discarded, memory_file } =
            state;
        decisions
            .omissions
            .extend(discarded.map(|why| format!("The saved records were not loaded: {why}")));
        let emptied_at = replication_state.emptied_at_start(continuity.lacks_records);
        if continuity.ends_warming {
            warming::end_for_saved_records(&config, &mut decisions);
        }
        if let Membership::Linked(opened) = &mut membership {
            opened.begin(replication_state, loaded, continuity.lacks_records);
        }
        let started = parts.clock.now().seconds;
        let node =
            Arc::new(Node::from_parts(parts, config, decisions, engine, started, emptied_at));
        let Self { worker_parts, admin_listener, start_report, mut warming, .. } = self;
        memory_limit::follow(&node, memory_file.as_ref().is_some_and(|it| it.recoveries > 0))?;
        let files = SavingFiles::new(&node, memory_file, sources)?;
        self.exposed.map(ExposedFile::outdate).transpose()?;
        sockets::listen(&worker_parts.listeners)?;
        warming.keep();
        Ok(Some(Loaded {
            node,
            shards,
            membership,
            worker_parts,
            admin_listener,
            start_report,
            stop,
            files,
            warming,
        }))
    }
}

/// Sets up the signals, the log and the limits of the process, and chooses its driver.
fn prepare_process(config: &Config) -> Result<(StartDecisions, DescriptorShares), ServeError> {
    sys::fit_allocator_to_address_space();
    sys::block_signals();
    sys::ignore_file_size_signal();
    sys::exit_if_mapping_fails::<EXIT_SYSTEM>();
    // A daemon loses its threads when it forks.
    _ = (!config.process.daemonize).then(queued_stderr::start);
    let fitted = fit_to_machine(config)?;
    if config.process.core_dumps {
        core_dumps::allow()?;
    }
    Ok(fitted)
}

pub(super) fn choose_seed(config: &Config, credentials: &Credentials) -> Option<HashSeed> {
    config.replication.hash_seed.or_else(|| match config.forwards() {
        true => Some(HashSeed(credentials.secrets().seed())),
        false => hash_seed::of_sources(&config.replication.links, config.workers, credentials),
    })
}

/// Call this before the privileges are dropped: the user of `-u` may not be allowed to read keys.
pub(super) fn read_secrets(
    config: &Config,
    parts: &NodeParts,
) -> Result<(Arc<Credentials>, HttpAccess), ServeError> {
    if config.tls.enabled {
        parts.tls.load(ReloadCause::Requested)?;
    }
    let credentials = read_link_credentials(config)?;
    let http_options = config.http.clone().unwrap_or_default();
    let (auth, tls) = (Arc::clone(&parts.auth), Arc::clone(&parts.tls));
    let http_access = HttpAccess::read(http_options, &credentials, auth, tls)?;
    Ok((credentials, http_access))
}

fn read_link_credentials(config: &Config) -> Result<Arc<Credentials>, ServeError> {
    let links = &config.replication;
    let credentials = Credentials::read(links.secret_file.as_deref(), links.tls.as_ref())?;
    match (links.secret_file.clone(), credentials.secrets().is_for_proxies(), &config.proxy) {
        (Some(path), true, None) => {
            let source = std::io::Error::other(FOR_PROXIES);
            return Err(CredentialsError::Secret { path, source }.into());
        }
        (Some(_), false, Some(_)) => tracing::warn!("this proxy has {FOR_NODES}"),
        _ => {}
    }
    if let Some(warning) = credentials.secrets().warning() {
        tracing::warn!("--replication-secret: {warning}");
    }
    Ok(Arc::new(credentials))
}

/// Performs the steps that can fail, while the process is still in the foreground and can report
/// errors.
fn prepare_records(
    config: &Config,
    decisions: &StartDecisions,
    trace: AddressState,
    clock: &Clock,
) -> Result<(Records, RecordSources), ServeError> {
    let options = config.engine_options();
    let seed = decisions.hash_seed;
    let backups = VerifiedBackups::check(&config.restore)?;
    let cluster_seed = seed.filter(|_| config.cluster.is_some());
    let file = decisions
        .memory
        .file
        .as_ref()
        .map(|path| LockedMemoryFile::lock(path, config.memory.bytes, cluster_seed))
        .transpose()?;
    let flash = FlashFiles::lock(config, file.as_ref())?;
    let memory = decisions.memory.clone();
    let mut how = LoadOptions::default();
    how.loads_all = flash.is_some() || memory.compression.is_some();
    how.bytes_max =
        decisions.budget(config).idle_room(Capacity::of_process().own_bytes().unwrap_or(u64::MAX));
    let sources = RecordSources { options, seed, backups, flash, trace, memory, how };
    let records = match file {
        Some(file) => Records::File(file.into()),
        None => Records::anonymous(&sources, clock)?,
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

/// Decides to run without what this machine cannot provide, and warns about what it may lack later.
///
/// Errors: two flags name one file, or the machine lacks something that is needed.
pub(super) fn fit_to_machine(
    config: &Config,
) -> Result<(StartDecisions, DescriptorShares), ServeError> {
    super::distinct_files::check(config)?;
    let mut decisions = StartDecisions::as_requested(config);
    decisions.io = worker_threads::choose_io(config.process.io)?;
    addresses::skip_missing_ipv6(&mut decisions.sockets.listen);
    let descriptors = open_files::raise_limit(&descriptor_needs(config, &decisions.sockets))?;
    decisions.connections_max = descriptors.clients;
    let memory = (config.memory.bytes, decisions.needed_bytes(config));
    for warning in Capacity::of_process().warnings(memory, config.workers) {
        tracing::warn!("{warning}");
    }
    Ok((decisions, descriptors))
}

/// Opens the sockets for clients and operators, and switches to the user of `-u`.
fn open_sockets(
    config: &Config,
    decisions: &StartDecisions,
) -> Result<(Sockets, Option<AdminListener>), ServeError> {
    let options = &decisions.sockets;
    let process = &config.process;
    let sockets = Sockets::open_as_user(
        options,
        config.http.as_ref(),
        config.workers,
        config.tls.enabled,
        process.user.as_deref(),
        InheritedSockets::take(config, decisions.connections_max),
    )?;
    // A member refuses clients while it loads its records, because other nodes can answer them.
    if config.cluster.is_none() || config.memory.file.is_none() {
        sockets::listen(&sockets.listeners)?;
    }
    supervisor::store(config, sockets.listeners.iter().map(|listener| &listener.socket));
    let admin_listener = admin_socket::listen(
        &config.admin_socket,
        &sockets,
        options.socket_path.as_deref(),
        process.service.directory.as_deref(),
    )?;
    Ok((sockets, admin_listener))
}

fn descriptor_needs<'s>(config: &Config, sockets: &'s SocketOptions) -> DescriptorNeeds<'s> {
    DescriptorNeeds {
        sockets,
        connections_max: config.clients.connections_max,
        workers: config.workers,
        sources: config.replication.links.sources().len(),
        has_replication_port: config.replication.port.is_some(),
        is_in_cluster: config.forwards(),
        has_http: config.http.is_some(),
        flash_files: config.flash.files.len(),
        handshake_threads: config.handshake_threads(),
    }
}
