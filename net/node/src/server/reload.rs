//! The threads that reload files: when they change, at SIGHUP and by `refresh_certs`. Each set of
//! files has its own, so that a folder that hangs holds up no others. They run until the process
//! ends.

use std::sync::Arc;
use std::sync::mpsc::RecvTimeoutError;

use ringcache_uring::watched_files::{CHECK_INTERVAL, WatchedFiles};
use ringcache_worker::worker::message::{RequestSender, WorkerRequest};

use super::ServeError;
use super::error::start_thread;
use crate::certificates::Tls;
use crate::files::ReloadCause;
use crate::node::reload::{Refresh, Reload};

/// Starts the thread of one set of files. `load` returns a message for the log: what it has loaded,
/// or why the old state remains in use.
pub(super) fn watch(
    reload: &Reload,
    files: Arc<WatchedFiles>,
    load: impl Fn(ReloadCause) -> Result<String, String> + Send + 'static,
) -> Result<(), ServeError> {
    let (requests, mut failure) = (reload.subscribe(), None);
    start_thread("watch-files", move || {
        loop {
            let (cause, label, is_retry) = match requests.recv_timeout(CHECK_INTERVAL) {
                Ok(()) => (ReloadCause::Requested, "SIGHUP", false),
                Err(RecvTimeoutError::Disconnected) => return,
                Err(RecvTimeoutError::Timeout) => {
                    let has_changed = files.have_changed();
                    // A certificate may become valid, and an error of the disk may pass.
                    let is_due = has_changed || failure.is_some() && files.were_as_loaded();
                    if !is_due {
                        continue;
                    }
                    (ReloadCause::Changed, "files have changed", !has_changed)
                }
            };
            let result = load(cause);
            match &result {
                Ok(read) => tracing::info!("{label}: {read}"),
                Err(reason) if is_retry && failure.as_ref() == Some(reason) => {}
                Err(reason) => tracing::warn!("{label}: {reason}"),
            }
            failure = result.err();
        }
    })
}

/// Starts the thread that executes `refresh_certs`.
pub(super) fn serve_refreshes(
    reload: &Reload,
    tls: Arc<Tls>,
    workers: RequestSender,
) -> Result<(), ServeError> {
    let refreshes = reload.take_refreshes();
    start_thread("reload", move || {
        for Refresh { reply, worker, connection_id } in refreshes {
            let loaded = tls.load(ReloadCause::Requested);
            reply.complete(loaded.map_or_else(|error| error.to_string(), |()| "OK".to_owned()));
            // A worker that has ended has closed the connection.
            let _ = workers.send(worker, WorkerRequest::Resume(connection_id));
        }
    })
}
