//! The files that a node reloads while it runs, at SIGHUP and by `refresh_certs`. A dedicated
//! thread does this, so that no worker waits for a file system.

use std::sync::mpsc;
use std::sync::{Mutex, PoisonError};

use ringcache_protocol::node_control::DelayedReply;
use ringcache_uring::connection::ConnectionId;

/// Reloads one resource. Returns a message for the log: on success, what was loaded; on failure,
/// why the old state remains in use.
type Hook = Box<dyn Fn() -> Result<String, String> + Send + Sync>;

/// The hooks that SIGHUP runs, in the order in which they were registered, and the requests to the
/// thread that runs them.
pub struct Reload {
    hooks: Mutex<Vec<Hook>>,
    sender: mpsc::Sender<ReloadRequest>,
    /// `None` after the thread has started.
    requests: Mutex<Option<mpsc::Receiver<ReloadRequest>>>,
}

/// A request to the thread that reloads files.
pub enum ReloadRequest {
    /// Run all hooks.
    All,
    /// Load the certificates, then resume the session that waits for the reply.
    Certificates {
        /// Receives the result.
        reply: DelayedReply,
        /// The worker of the session.
        worker: u16,
        /// The connection of the session.
        connection_id: ConnectionId,
    },
}

impl Default for Reload {
    fn default() -> Self {
        let (sender, requests) = mpsc::channel();
        Self { hooks: Mutex::default(), sender, requests: Mutex::new(Some(requests)) }
    }
}

impl Reload {
    /// Registers a hook. It runs on the thread that reloads files, never on a worker, so it may
    /// block. It must publish the new state itself.
    pub fn register(&self, hook: impl Fn() -> Result<String, String> + Send + Sync + 'static) {
        self.hooks().push(Box::new(hook));
    }

    /// Requests all hooks, as SIGHUP does.
    pub fn request_all(&self) {
        self.request(ReloadRequest::All);
    }

    /// Requests new certificates for the session `connection_id` of `worker`. The session is
    /// resumed when the reply is complete.
    pub fn request_certificates(&self, worker: u16, connection_id: ConnectionId) -> DelayedReply {
        let reply = DelayedReply::default();
        self.request(ReloadRequest::Certificates { reply: reply.clone(), worker, connection_id });
        reply
    }

    fn request(&self, request: ReloadRequest) {
        // The thread runs until the process ends.
        let _ = self.sender.send(request);
    }

    /// Returns the receiving end of the requests, for the reload thread.
    ///
    /// # Panics
    ///
    /// If it is called twice.
    pub fn take_requests(&self) -> mpsc::Receiver<ReloadRequest> {
        let requests = self.requests.lock().unwrap_or_else(PoisonError::into_inner).take();
        requests.expect("a node is started once")
    }

    /// Runs all hooks and logs their results.
    pub fn run(&self) {
        let hooks = self.hooks();
        if hooks.is_empty() {
            tracing::info!("SIGHUP: nothing to reload");
        }
        for hook in hooks.iter() {
            match hook() {
                Ok(read) => tracing::info!("SIGHUP: {read}"),
                Err(reason) => tracing::warn!("SIGHUP: {reason}"),
            }
        }
    }

    fn hooks(&self) -> std::sync::MutexGuard<'_, Vec<Hook>> {
        // A hook that panicked has already ended the process, except in tests.
        self.hooks.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::sync::atomic::{AtomicU32, Ordering};

    use super::Reload;

    #[test]
    fn a_failing_hook_does_not_stop_the_others() {
        let reload = Reload::default();
        let runs = Arc::new(AtomicU32::new(0));
        for fails in [true, false] {
            let runs = Arc::clone(&runs);
            reload.register(move || {
                runs.fetch_add(1, Ordering::Relaxed);
                if fails { Err("it can't be read".to_owned()) } else { Ok("read".to_owned()) }
            });
        }
        reload.run();
        reload.run();
        assert_eq!(runs.load(Ordering::Relaxed), 4);
    }
}
