//! The thread that reloads files, at SIGHUP and by `refresh_certs`.

use std::sync::Arc;

use ringcache_worker::worker::message::{RequestSender, WorkerRequest};

use super::ServeError;
use super::error::start_thread;
use crate::certificates::Tls;
use crate::node::reload::{Reload, ReloadRequest};

/// Starts the thread. It runs until the process ends.
pub(super) fn start(
    reload: Arc<Reload>,
    tls: Arc<Tls>,
    workers: RequestSender,
) -> Result<(), ServeError> {
    let requests = reload.take_requests();
    let run = move || {
        for request in requests.iter() {
            match request {
                ReloadRequest::All => reload.run(),
                ReloadRequest::Certificates { reply, worker, connection_id } => {
                    reply.complete(
                        tls.load().map_or_else(|error| error.to_string(), |()| "OK".to_owned()),
                    );
                    // A worker that has ended has closed the connection.
                    let _ = workers.send(worker, WorkerRequest::Resume(connection_id));
                }
            }
        }
    };
    start_thread("reload", run)
}
