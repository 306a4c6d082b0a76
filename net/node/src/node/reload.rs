//! Requests to reload files, by SIGHUP and by `refresh_certs`. The threads of `server/reload.rs`
//! execute them, so that no worker waits for a file system.

use std::sync::mpsc::{self, Receiver, Sender, SyncSender};
use std::sync::{Mutex, PoisonError};

use ringcache_protocol::node_control::DelayedReply;
use ringcache_uring::connection::ConnectionId;

/// The queues of the threads that reload files.
pub struct Reload {
    watchers: Mutex<Vec<SyncSender<()>>>,
    sender: Sender<Refresh>,
    /// `None` after the thread has started.
    refreshes: Mutex<Option<Receiver<Refresh>>>,
}

/// A `refresh_certs`: load the certificates, then resume the session that waits for the reply.
pub struct Refresh {
    /// Receives the result.
    pub reply: DelayedReply,
    /// The worker of the session.
    pub worker: u16,
    /// The connection of the session.
    pub connection_id: ConnectionId,
}

impl Default for Reload {
    fn default() -> Self {
        let (sender, refreshes) = mpsc::channel();
        Self { watchers: Mutex::default(), sender, refreshes: Mutex::new(Some(refreshes)) }
    }
}

impl Reload {
    /// Returns a queue that gets a message after each [`Reload::request_all`].
    pub fn subscribe(&self) -> Receiver<()> {
        let (sender, requests) = mpsc::sync_channel(1);
        self.watchers.lock().unwrap_or_else(PoisonError::into_inner).push(sender);
        requests
    }

    /// Requests all files, as SIGHUP does.
    pub fn request_all(&self) {
        let watchers = self.watchers.lock().unwrap_or_else(PoisonError::into_inner);
        if watchers.is_empty() {
            tracing::info!("SIGHUP: nothing to reload");
        }
        // A full queue has a request already.
        watchers.iter().for_each(|watcher| _ = watcher.try_send(()));
    }

    /// Requests new certificates for the session `connection_id` of `worker`. The session is
    /// resumed when the reply is complete.
    pub fn request_certificates(&self, worker: u16, connection_id: ConnectionId) -> DelayedReply {
        let reply = DelayedReply::default();
        // The thread runs until the process ends.
        let _ = self.sender.send(Refresh { reply: reply.clone(), worker, connection_id });
        reply
    }

    /// Returns the receiving end of [`Reload::request_certificates`].
    ///
    /// # Panics
    ///
    /// If it is called twice.
    pub fn take_refreshes(&self) -> Receiver<Refresh> {
        let refreshes = self.refreshes.lock().unwrap_or_else(PoisonError::into_inner).take();
        refreshes.expect("a node is started once")
    }
}
