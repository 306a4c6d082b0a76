//! Cancels the statements that the bridge abandons, after a timeout or when it exits.
//!
//! Closing a socket does not end a statement: a server that computes, or waits for a lock, does not
//! read from it. Each retry would leave another session behind.

use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use async_trait::async_trait;

use crate::error::{Error, Result};
use crate::pipeline::{block_on, spawn_thread};

/// The longest time for which a silent server delays the next connection, or the exit.
const CANCEL_TIMEOUT: Duration = Duration::from_secs(3);
const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// The sessions that are open, or whose cancellation is in progress.
static SESSIONS: Mutex<Vec<Arc<WatchedSession>>> = Mutex::new(Vec::new());
static IS_EXITING: AtomicBool = AtomicBool::new(false);

/// Ends the statement of one session, over a connection of its own.
#[async_trait(?Send)]
pub(crate) trait Canceller: Send + Sync {
    async fn cancel(&self) -> Result<()>;
}

struct WatchedSession {
    url: String,
    canceller: Box<dyn Canceller>,
    is_busy: AtomicBool,
    is_cancelling: AtomicBool,
}

/// Part of a connection. If it is dropped, or the bridge exits, between [`Self::begin`] and
/// [`Self::end`], the statement is cancelled.
pub(crate) struct CancelGuard(Arc<WatchedSession>);

impl CancelGuard {
    pub(crate) fn new(url: &str, canceller: impl Canceller + 'static) -> Self {
        let session = Arc::new(WatchedSession {
            url: url.to_owned(),
            canceller: Box::new(canceller),
            is_busy: false.into(),
            is_cancelling: false.into(),
        });
        sessions().push(session.clone());
        Self(session)
    }

    /// Must precede each request. Never returns once the bridge is exiting.
    pub(crate) async fn begin(&self) {
        self.0.is_busy.store(true, SeqCst);
        halt_if_exiting().await;
    }

    /// Notes that the server has answered all requests.
    pub(crate) fn end(&self) {
        self.0.is_busy.store(false, SeqCst);
    }
}

impl Drop for CancelGuard {
    fn drop(&mut self) {
        cancel_if_busy(&self.0);
        if !self.0.is_cancelling.load(SeqCst) {
            forget(&self.0);
        }
    }
}

fn sessions() -> MutexGuard<'static, Vec<Arc<WatchedSession>>> {
    SESSIONS.lock().unwrap_or_else(PoisonError::into_inner)
}

fn forget(session: &Arc<WatchedSession>) {
    sessions().retain(|other| !Arc::ptr_eq(other, session));
}

/// Uses a thread, because the event loop of the session may be about to end.
fn cancel_if_busy(session: &Arc<WatchedSession>) {
    if !session.is_busy.load(SeqCst) || session.is_cancelling.swap(true, SeqCst) {
        return;
    }
    let abandoned = session.clone();
    let started = spawn_thread("cancel", move || {
        let result = block_on(async {
            let cancelling = tokio::time::timeout(CANCEL_TIMEOUT, abandoned.canceller.cancel());
            cancelling.await.map_err(Error::transient)?
        });
        if let Err(error) = result {
            tracing::warn!("cannot cancel a statement, which may still be running: {error}");
        }
        forget(&abandoned);
    });
    if started.is_err() {
        forget(session);
    }
}

async fn wait_for_cancellations(is_awaited: impl Fn(&WatchedSession) -> bool) {
    while sessions().iter().any(|session| session.is_cancelling.load(SeqCst) && is_awaited(session))
    {
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Waits until the abandoned statements in the database at `url` are cancelled.
pub(crate) async fn wait_for_abandoned(url: &str) {
    wait_for_cancellations(|session| session.url == url).await;
}

/// Cancels every running statement, and lets no further one start. Takes at most 3 seconds.
pub(crate) async fn before_exit() {
    IS_EXITING.store(true, SeqCst);
    let open = sessions().clone();
    open.iter().for_each(cancel_if_busy);
    let _ = tokio::time::timeout(CANCEL_TIMEOUT, wait_for_cancellations(|_| true)).await;
}

/// Never returns once the bridge is exiting.
pub(crate) async fn halt_if_exiting() {
    if IS_EXITING.load(SeqCst) {
        std::future::pending().await
    }
}
