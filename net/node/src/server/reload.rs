//! The thread that reloads files, at SIGHUP and by `refresh_certs`.

use std::sync::Arc;
use std::thread;

use super::ServeError;
use crate::node::Node;
use crate::node::reload::ReloadRequest;
use crate::worker::message::{RequestSender, WorkerRequest};

/// Starts the thread. It runs until the process ends.
pub(super) fn start(node: &Arc<Node>, workers: RequestSender) -> Result<(), ServeError> {
    let (node, requests) = (Arc::clone(node), node.reload.take_requests());
    let run = move || {
        for request in requests.iter() {
            match request {
                ReloadRequest::All => node.reload.run(),
                ReloadRequest::Certificates { reply, worker, connection_id } => {
                    reply.complete(
                        node.tls
                            .load()
                            .map_or_else(|error| error.to_string(), |()| "OK".to_owned()),
                    );
                    // A worker that has ended has closed the connection.
                    let _ = workers.send(worker, WorkerRequest::Resume(connection_id));
                }
            }
        }
    };
    let started = thread::Builder::new().name("reload".to_owned()).spawn(run);
    started.map(drop).map_err(|source| ServeError::System { what: "cannot start a thread", source })
}
