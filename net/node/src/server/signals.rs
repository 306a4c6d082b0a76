//! The thread that handles signals: SIGHUP reloads files; SIGTERM, SIGINT and SIGUSR1 stop the
//! node.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use std::{process, thread};

use ringcache_uring::queued_stderr;
use ringcache_uring::sys::{self, Signal};
use ringcache_uring::wakers::Wakers;
use ringcache_worker::shared::WorkerShared;

use super::ServeError;
use super::error::start_thread;
use super::keeper::{self, Keeper};
use super::supervisor::notify;
use crate::cluster::Cluster;
use crate::config::EXIT_SYSTEM;
use crate::node::reload::Reload;
use crate::threads;

/// A stop that saves nothing ends the process after this time, unless a replica is catching up.
const STOP_TIME_MAX: Duration = Duration::from_secs(25);
/// The time that remains for a stop that has waited longer, because a replica was catching up.
const STOP_TIME_LEFT: Duration = Duration::from_secs(10);
/// The time that systemd should leave for saving after such a wait.
const SAVE_TIME: Duration = Duration::from_secs(120);
/// How long a stop waits for an optional step, or for a start that has not opened the records yet.
const STEP_TIME_MAX: Duration = Duration::from_secs(2);

/// The signals that have asked the node to stop.
#[derive(Default)]
pub(super) struct StopRequest {
    received: OnceLock<()>,
    keeps_records: AtomicBool,
    /// The start is about to load the records. Until then, ending the process loses nothing.
    pub has_records: AtomicBool,
    /// Records are being saved, which may take long.
    pub is_saving: AtomicBool,
    /// A replica has been catching up since the deadline was last extended.
    has_waited: AtomicBool,
    /// systemd's socket for notifications.
    supervisor: Option<String>,
}

impl StopRequest {
    pub fn is_received(&self) -> bool {
        self.received.get().is_some()
    }

    /// Whether `--keep always` or SIGUSR1 has requested that the memory file of `-e` is kept for
    /// the next start.
    pub fn keeps_records(&self) -> bool {
        self.keeps_records.load(Ordering::SeqCst)
    }
}

/// Starts the thread that waits for signals. It runs until the process ends.
pub(super) fn start(
    reload: Arc<Reload>,
    supervisor: Option<String>,
    keeps_always: bool,
) -> Result<Arc<StopRequest>, ServeError> {
    let request = Arc::new(StopRequest {
        supervisor,
        keeps_records: keeps_always.into(),
        ..StopRequest::default()
    });
    let noted = Arc::clone(&request);
    start_thread("signals", move || {
        loop {
            match sys::wait_for_signal() {
                Signal::Reload => reload.request_all(),
                signal @ (Signal::Stop | Signal::StopAndKeep) => {
                    noted.keeps_records.fetch_or(signal == Signal::StopAndKeep, Ordering::SeqCst);
                    if noted.received.set(()).is_ok() {
                        let request = Arc::clone(&noted);
                        // Without this thread, the stop only lacks its limit.
                        _ = start_thread("deadline", move || limit_stop(&request));
                    }
                }
            }
        }
    })?;
    Ok(request)
}

/// Runs a step of the stop, and continues without it if its file system hangs.
pub(super) fn stop_step<T: Send + 'static>(
    what: &str,
    step: impl FnOnce() -> T + Send + 'static,
) -> Option<T> {
    let result = threads::within(STEP_TIME_MAX, step);
    if result.is_none() {
        tracing::warn!("{what} has taken {STEP_TIME_MAX:?}: the stop continues without it");
    }
    result
}

fn limit_stop(request: &StopRequest) {
    thread::sleep(STEP_TIME_MAX);
    if !request.has_records.load(Ordering::SeqCst) {
        tracing::warn!("stopped during the start, which was waiting for a name lookup or a file");
        queued_stderr::flush();
        process::exit(0);
    }
    thread::sleep(STOP_TIME_MAX - STEP_TIME_MAX);
    while request.has_waited.swap(false, Ordering::SeqCst) {
        if let Some(socket) = &request.supervisor {
            // The supervisor would otherwise kill a node that has yet to save its records.
            _ = notify(socket, &format!("EXTEND_TIMEOUT_USEC={}", SAVE_TIME.as_micros()));
        }
        thread::sleep(STOP_TIME_LEFT);
    }
    if !request.keeps_records() && !request.is_saving.load(Ordering::SeqCst) {
        tracing::error!("the stop has hung for {STOP_TIME_MAX:?}: ending the process");
        queued_stderr::flush();
        process::exit(EXIT_SYSTEM);
    }
}

/// Starts the thread that ends the workers when a stop is requested, even if that was during the
/// start.
pub(super) fn stop_workers_at(
    request: Arc<StopRequest>,
    shared: Arc<WorkerShared>,
    cluster: Option<Arc<Cluster>>,
    wakers: Arc<Wakers>,
    keeper: Option<Arc<Keeper>>,
) -> Result<(), ServeError> {
    start_thread("stop", move || {
        request.received.wait();
        tracing::info!("stopping");
        if let Some(keeper) = keeper.filter(|_| request.keeps_records()) {
            // The supervisor may not wait for as long as a replica needs.
            stop_step("noting the stop in the memory file", move || keeper::warn(keeper.arm()));
        }
        if let Some(cluster) = &cluster {
            let waits = || request.has_waited.store(true, Ordering::SeqCst);
            cluster.retire(request.keeps_records(), waits);
        }
        shared.saves_records.store(request.keeps_records(), Ordering::SeqCst);
        shared.stopping.store(true, Ordering::SeqCst);
        wakers.wake_all();
    })
}
