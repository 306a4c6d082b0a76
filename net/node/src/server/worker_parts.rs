//! The sockets, queues and threads of the workers, and their start.

use std::os::fd::{AsRawFd, OwnedFd, RawFd};
use std::sync::Arc;

use ringcache_engine::Shard;
use ringcache_uring::driver::IoInterface;
use ringcache_uring::wakers::Wakers;
use ringcache_worker::mesh;
use ringcache_worker::tasks::{self, TaskSender};
use ringcache_worker::worker::handshakes::{AcceptedQueue, HandshakeQueue};
use ringcache_worker::worker::message::{RequestSender, WorkerMeshEnd};
use ringcache_worker::worker::{Listener, ThreadQueues, WorkerInit};

use super::ServeError;
use super::flash_files::FlashFiles;
use super::handshakes;
use super::sockets::Sockets;
use super::worker_threads::{RunningWorker, WorkerThread};
use crate::config::Config;
use crate::http::HttpAccess;
use crate::node::Node;
use crate::socket_file::SocketFile;

/// Everything that workers need to start, except their shards.
pub(super) struct WorkerParts {
    pub worker_threads: Vec<WorkerThread>,
    pub ends: Vec<WorkerMeshEnd>,
    pub wakers: Arc<Wakers>,
    pub listeners: Vec<Listener>,
    /// The UDP sockets of each worker. The workers own them.
    pub datagram_sockets: Vec<Vec<RawFd>>,
    /// The socket file of `-s`.
    pub socket_file: Option<SocketFile>,
    /// The listeners of `--http`, and their access rules.
    pub http: Option<(Vec<OwnedFd>, HttpAccess)>,
}

impl WorkerParts {
    pub fn new(
        config: &Config,
        io: IoInterface,
        sockets: Sockets,
        http_access: HttpAccess,
        flash: Option<&FlashFiles>,
    ) -> Result<Self, ServeError> {
        let (ends, wakers) = mesh::mesh(config.workers)
            .map_err(|source| ServeError::System { what: "cannot create an eventfd", source })?;
        let raw_fds = |sockets: &Vec<OwnedFd>| sockets.iter().map(AsRawFd::as_raw_fd).collect();
        let datagram_sockets = sockets.datagrams.iter().map(raw_fds).collect();
        let flash_files = flash.map(|flash| &flash.files);
        let worker_threads =
            WorkerThread::spawn_all(sockets.datagrams, &wakers, config, io, flash_files)?;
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
pub(super) struct RunningWorkers {
    pub workers: Vec<RunningWorker>,
    pub wakers: Arc<Wakers>,
    pub tasks: TaskSender,
    pub requests: RequestSender,
}

/// Starts each worker with its shard.
pub(super) fn start_workers(
    node: &Arc<Node>,
    shards: Vec<Shard>,
    worker_parts: WorkerParts,
) -> Result<RunningWorkers, ServeError> {
    let WorkerParts { worker_threads, ends, wakers, listeners, .. } = worker_parts;
    let (mut handshake_queue, mut accepted_queues) = start_handshakes(node, &wakers)?;
    let (tasks, task_queues) = tasks::queues(node.config.workers, Arc::clone(&wakers));
    let (requests, request_queues) = tasks::queues(node.config.workers, Arc::clone(&wakers));
    let has_predecessor = listeners.iter().any(|listener| listener.inherited.is_some());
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
            has_predecessor,
            handshake_queue: handshake_queue.take(),
            queues: ThreadQueues { tasks, requests, tls_connections: accepted_queues.next() },
        })
    });
    Ok(RunningWorkers { workers: workers.collect(), wakers: Arc::clone(&wakers), tasks, requests })
}

/// Starts the handshake threads if TLS is enabled. Returns their input queue and one output queue
/// per worker.
fn start_handshakes(
    node: &Arc<Node>,
    wakers: &Arc<Wakers>,
) -> Result<(Option<HandshakeQueue>, std::vec::IntoIter<AcceptedQueue>), ServeError> {
    if !node.config.tls.enabled {
        return Ok((None, Vec::new().into_iter()));
    }
    let (handshake_queue, accepted_queues) = handshakes::start(node, wakers)?;
    Ok((Some(handshake_queue), accepted_queues.into_iter()))
}
