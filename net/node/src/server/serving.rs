//! The phases of a node that has its records: it starts its threads, serves, and stops.

use std::os::fd::AsRawFd;
use std::sync::Arc;

use ringcache_engine::Shard;
use ringcache_monitor::admin::SaveOutcome;
use ringcache_worker::tasks::TaskSender;
use ringcache_worker::worker::message::RequestSender;

use super::ServeError;
use super::admin_socket::AdminListener;
use super::flash_files::FlashFiles;
use super::records::SavingFiles;
use super::replication::OpenedProxy;
use super::signals::{StopRequest, stop_step};
use super::start_report::StartReport;
use super::warming::WarmingNote;
use super::worker_threads::RunningWorker;
use crate::admin::AdminContext;
use crate::admin::local_node::LocalNode;
use crate::admin::members::MemberDialler;
use crate::admin::monitor::{Monitor, MonitorOptions};
use crate::admin::replication::ReplicationCommands;
use crate::http::{HttpAccess, NodeSite};
use crate::node::Node;
use crate::retry;
use crate::socket_file::SocketFile;

use super::start_report::PidFile;
use super::worker_parts::{RunningWorkers, WorkerParts, start_workers};
use super::{
    compression, http, records, reload, replication, scrubbing, signals, supervisor, upstream,
    watchdog,
};

/// How a node is connected to others.
pub(super) enum Membership {
    Alone,
    /// It replicates, by its flags or as a member of a cluster.
    Linked(Box<replication::OpenedReplication>),
    Proxy(Box<OpenedProxy>),
}

/// A node with its records. Its configuration no longer changes.
pub(super) struct Loaded {
    pub node: Arc<Node>,
    pub shards: Vec<Shard>,
    pub membership: Membership,
    pub worker_parts: WorkerParts,
    pub admin_listener: Option<AdminListener>,
    pub start_report: StartReport,
    pub stop: Arc<StopRequest>,
    pub files: SavingFiles,
    pub warming: WarmingNote,
}

/// A node whose workers run.
pub(super) struct Serving {
    workers: Vec<RunningWorker>,
    socket_files: [Option<SocketFile>; 2],
    held: Held,
}

/// A node whose workers have returned their shards.
pub(super) struct Stopped {
    shards: Vec<Shard>,
    held: Held,
}

/// What a node holds until it exits.
struct Held {
    node: Arc<Node>,
    stop: Arc<StopRequest>,
    files: SavingFiles,
    warming: WarmingNote,
    pid_file: PidFile,
}

impl Loaded {
    pub fn serve(self) -> Result<Serving, ServeError> {
        let Self {
            ref node,
            shards,
            mut worker_parts,
            admin_listener,
            start_report,
            stop,
            files,
            warming,
            membership,
        } = self;
        watch_files(node)?;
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
        let shared = &node.shared;
        let opened = if let Membership::Linked(it) = &membership { Some(&**it) } else { None };
        reload::serve_refreshes(&node.reload, Arc::clone(&node.tls), requests.clone())?;
        let admin = admin_context(node, &tasks, &requests, &membership);
        let dial_sources = opened.map(|opened| opened.dialler().for_comparisons());
        let memory_file = files.memory.as_ref().map(|file| file.path.as_path());
        match membership {
            Membership::Alone => {}
            Membership::Linked(it) => {
                it.start(&admin, &node.reload, requests.clone(), memory_file)?
            }
            Membership::Proxy(it) => it.start(&admin, &node.reload, requests.clone())?,
        }
        upstream::start(node.decisions.upstream_servers(config), shared, requests)?;
        scrubbing::start(Arc::clone(shared), config.memory.scrub_seconds, tasks, dial_sources)?;
        watchdog::start(node, Arc::clone(&wakers))?;
        compression::start(shared, &admin.tasks)?;
        Arc::clone(&admin.monitor)
            .start(admin.tasks.clone())
            .map_err(|source| ServeError::System { what: "cannot start a thread", source })?;
        if let Some((sockets, access)) = http {
            if let Some(file) = access.password.clone() {
                reload::watch(&node.reload, Arc::clone(&file.watched), move |_| file.reload())?;
            }
            http::start(sockets, http_site(node, access, &admin))?;
        }
        let admin_socket_file = admin_listener.map(|listener| listener.start(admin)).transpose()?;
        let pid_file = start_report.publish(&config.process)?;
        tracing::info!(workers = config.workers, io = node.decisions.io.name(), "serving");
        signals::stop_workers_at(
            Arc::clone(&stop),
            Arc::clone(shared),
            node.cluster.clone(),
            wakers,
            files.keeper.clone().filter(|_| !node.decisions.memory.keeps_always),
        )?;
        let held = Held { node: Arc::clone(node), stop, files, warming, pid_file };
        Ok(Serving { workers, socket_files: [admin_socket_file, socket_file], held })
    }
}

impl Serving {
    pub fn await_stop(self) -> Result<Stopped, ServeError> {
        let mut shards = Vec::new();
        for worker in self.workers {
            shards.extend(worker.join()?);
        }
        let node = &self.held.node;
        if let Some(kept) = &node.shared.kept_connections {
            supervisor::store(&node.config, kept.take().iter());
        }
        // A running backup fails without workers. It needs a moment to remove its temporary file.
        let _ = retry::until_released(|| node.shared.backups.begin().ok_or(()), |()| true);
        stop_step("removing the socket files", || drop(self.socket_files));
        Ok(Stopped { shards, held: self.held })
    }
}

impl Stopped {
    /// Saves the records if that was requested, and releases the files.
    pub fn save(self) -> Result<(), ServeError> {
        let (Held { node, stop, mut files, warming, pid_file }, shards) = (self.held, self.shards);
        let shared = &node.shared;
        let cluster = node.cluster.as_deref();
        warming.remove_if_unused(&node);
        let saved_alone = records::save_flash_alone(&mut files, &stop, shared, &shards);
        let outcome = records::save(&mut files, &stop, shared, cluster, shards);
        // In this order: a script that waits for the pid file to disappear may start the next
        // process at once, which needs the lock.
        files.keeper.iter().for_each(|keeper| keeper.close(None));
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
        records::result_in_cluster(cluster, outcome, node.decisions.memory.file.as_deref())
    }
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

/// Collects the parts of the node that the commands of operators use.
fn admin_context(
    node: &Node,
    tasks: &TaskSender,
    requests: &RequestSender,
    membership: &Membership,
) -> AdminContext {
    let config = &node.config;
    let (mut replication_commands, mut members) = (None, MemberDialler::default());
    if let Membership::Linked(opened) = membership {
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
        budget: node.budget(),
        omissions: Arc::clone(&node.omissions),
        io: node.decisions.io,
        requests: requests.clone(),
        credentials: match membership {
            Membership::Alone => Arc::default(),
            Membership::Linked(it) => it.dialler().credentials,
            Membership::Proxy(it) => Arc::clone(&it.dialler.credentials),
        },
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
