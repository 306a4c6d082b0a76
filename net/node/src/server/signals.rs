//! The thread that handles signals: SIGHUP reloads files; SIGTERM, SIGINT and SIGUSR1 stop the
//! node.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};

use ringcache_uring::sys::{self, Signal};
use ringcache_uring::wakers::Wakers;
use ringcache_worker::shared::WorkerShared;

use super::ServeError;
use super::error::start_thread;
use crate::cluster::Cluster;
use crate::node::reload::Reload;

/// The signals that have asked the node to stop.
#[derive(Default)]
pub(super) struct StopRequest {
    received: OnceLock<()>,
    keeps_records: AtomicBool,
}

impl StopRequest {
    pub fn is_received(&self) -> bool {
        self.received.get().is_some()
    }

    /// Whether SIGUSR1 has requested that the memory file of `-e` is kept for the next start.
    pub fn keeps_records(&self) -> bool {
        self.keeps_records.load(Ordering::SeqCst)
    }
}

/// Starts the thread that waits for signals. It runs until the process ends.
pub(super) fn start(reload: Arc<Reload>) -> Result<Arc<StopRequest>, ServeError> {
    let request = Arc::new(StopRequest::default());
    let noted = Arc::clone(&request);
    start_thread("signals", move || {
        loop {
            match sys::wait_for_signal() {
                Signal::Reload => reload.request_all(),
                signal @ (Signal::Stop | Signal::StopAndKeep) => {
                    noted.keeps_records.fetch_or(signal == Signal::StopAndKeep, Ordering::SeqCst);
                    noted.received.get_or_init(|| ());
                }
            }
        }
    })?;
    Ok(request)
}

/// Starts the thread that ends the workers when a stop is requested, even if that was during the
/// start.
pub(super) fn stop_workers_at(
    request: Arc<StopRequest>,
    shared: Arc<WorkerShared>,
    cluster: Option<Arc<Cluster>>,
    wakers: Arc<Wakers>,
) -> Result<(), ServeError> {
    start_thread("stop", move || {
        request.received.wait();
        tracing::info!("stopping");
        if let Some(cluster) = &cluster {
            cluster.retire(request.keeps_records());
        }
        shared.stopping.store(true, Ordering::SeqCst);
        wakers.wake_all();
    })
}
