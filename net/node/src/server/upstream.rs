//! The thread that connects workers to the upstream. Workers never wait for a name lookup, a
//! connection or the first reply.

use std::io;
use std::sync::Arc;
use std::sync::mpsc::{self, Receiver, RecvTimeoutError};
use std::time::{Duration, Instant};

use ringcache_cluster::{Address, ClusterId};
use ringcache_worker::routing::Routing;
use ringcache_worker::shared::WorkerShared;
use ringcache_worker::upstream::redials::Redials;
use ringcache_worker::upstream::replies::Dialect;
use ringcache_worker::upstream::{LostConnection, UpstreamConnection, UpstreamConnections};
use ringcache_worker::worker::message::{RequestSender, WorkerRequest};

use super::ServeError;
use super::error::start_thread;
use crate::upstream::{dial, leads_to};

/// Longest wait without an event.
const IDLE_PAUSE: Duration = Duration::from_secs(60);

/// Starts the thread if the node can have an upstream. It ends when the node stops. In a cluster,
/// the routes replace `servers`.
pub(super) fn start(
    servers: &[Address],
    shared: &WorkerShared,
    requests: RequestSender,
) -> Result<(), ServeError> {
    let Some(upstream_state) = &shared.upstream else { return Ok(()) };
    let (sender, lost) = mpsc::channel();
    upstream_state.listen(sender);
    let (fleet, routing) = (Fleet::new(servers.into(), None), shared.routing.clone());
    let run = move || keep_connected(fleet, routing.as_deref(), &lost, &requests);
    start_thread("upstream", run)
}

fn keep_connected(
    mut fleet: Fleet,
    routing: Option<&Routing>,
    lost: &Receiver<LostConnection>,
    requests: &RequestSender,
) {
    let began = Instant::now();
    let mut redials = Redials::new(requests.workers());
    loop {
        let pause = redials.next().map(|(_, due)| due.saturating_sub(began.elapsed()));
        match lost.recv_timeout(pause.unwrap_or(IDLE_PAUSE)) {
            Ok(LostConnection { worker }) => {
                redials.lost(worker, began.elapsed());
                continue;
            }
            Err(RecvTimeoutError::Timeout) => {}
            Err(RecvTimeoutError::Disconnected) => return,
        }
        if let Some(current) = routing.and_then(|routing| fleet.successor(routing)) {
            fleet = current;
            redials.restart();
        }
        let Some((worker, _)) = redials.next().filter(|(_, due)| *due <= began.elapsed()) else {
            continue;
        };
        let Some(connections) = fleet.dial_all() else {
            redials.failed(worker, began.elapsed());
            continue;
        };
        redials.connected(worker, began.elapsed());
        if requests.send(worker, WorkerRequest::ConnectUpstream(connections)).is_err() {
            return;
        }
    }
}

/// A list of servers, and what the last attempts to connect have shown.
struct Fleet {
    servers: Arc<[Address]>,
    /// The cluster of this node, to which no server may belong.
    cluster: Option<ClusterId>,
    /// The protocol of each server. `None`: it was never reached, or the last attempt failed.
    dialects: Vec<Option<Dialect>>,
    /// The server that failed in the last attempt.
    failed: Option<usize>,
}

impl Fleet {
    fn new(servers: Arc<[Address]>, cluster: Option<ClusterId>) -> Self {
        Self { dialects: vec![None; servers.len()], servers, cluster, failed: None }
    }

    /// Waits until the routes name any servers, and returns them if they are others than these.
    fn successor(&self, routing: &Routing) -> Option<Self> {
        let mut version = u64::MAX;
        loop {
            version = routing.await_change(version, IDLE_PAUSE);
            let routes = routing.routes();
            if !routes.warm_from.is_empty() {
                let is_new = routes.warm_from != self.servers;
                return is_new.then(|| Self::new(Arc::clone(&routes.warm_from), routes.cluster));
            }
        }
    }

    /// Connects to every server. The one that failed last comes first, so that the others are not
    /// flooded with connections while it is down.
    fn dial_all(&mut self) -> Option<UpstreamConnections> {
        let (count, first) = (self.servers.len(), self.failed.unwrap_or(0));
        let mut connections = Vec::new();
        for number in (first..count).chain(0..first) {
            match self.dial_one(number) {
                Ok(connection) => connections.push(connection),
                Err(error) => {
                    self.dialects[number] = None;
                    if self.failed.replace(number) != Some(number) {
                        tracing::warn!(
                            upstream = &*self.servers[number],
                            %error,
                            "cannot connect to the upstream: misses are not fetched until it \
                             answers"
                        );
                    }
                    return None;
                }
            }
        }
        self.failed = None;
        connections.rotate_right(first);
        Some(UpstreamConnections { servers: Arc::clone(&self.servers), connections })
    }

    fn dial_one(&mut self, number: usize) -> io::Result<UpstreamConnection> {
        let upstream = &*self.servers[number];
        let connection = dial(upstream)?;
        let dialect = connection.dialect;
        if self.dialects[number] != Some(dialect) {
            if self.cluster.is_some_and(|cluster| leads_to(upstream, cluster)) {
                return Err(io::Error::other("it is this cluster: remove it from warm-from"));
            }
            self.dialects[number] = Some(dialect);
            tracing::info!(upstream, ?dialect, "connected to the upstream");
        }
        Ok(connection)
    }
}
