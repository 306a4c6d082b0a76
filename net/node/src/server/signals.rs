//! The thread that handles signals: SIGHUP reloads files; SIGTERM, SIGINT and SIGUSR1 stop the
//! node.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use ringcache_uring::sys::{self, Signal};
use ringcache_uring::wakers::Wakers;
use ringcache_worker::shared::WorkerShared;

use crate::cluster::Cluster;
use crate::node::reload::Reload;
use crate::threads;

/// Starts the thread that waits for signals. It runs until the process ends. SIGUSR1 sets
/// `saves_memory`, which requests that the memory file of `-e` is kept for the next start.
pub(super) fn start(
    shared: Arc<WorkerShared>,
    cluster: Option<Arc<Cluster>>,
    reload: Arc<Reload>,
    saves_memory: Arc<AtomicBool>,
    wakers: Arc<Wakers>,
) {
    threads::spawn("signals", move || {
        loop {
            match sys::wait_for_signal() {
                Signal::Reload => reload.request_all(),
                signal @ (Signal::Stop | Signal::StopAndKeep) => {
                    tracing::info!("stopping");
                    if let Some(cluster) = &cluster {
                        cluster.retire();
                    }
                    if signal == Signal::StopAndKeep {
                        saves_memory.store(true, Ordering::SeqCst);
                    }
                    shared.stopping.store(true, Ordering::SeqCst);
                    wakers.wake_all();
                }
            }
        }
    })
    .expect("threads can be started before the first connection");
}
