//! Connections to the other nodes of the cluster. Each node connects to those that it has messages
//! for, and only sends on these connections.
//!
//! The cluster thread has all these connections, and the accepted ones. Only a handshake gets a
//! thread of its own, because looking up a name blocks.
//!
//! Messages may be lost. Queues are therefore bounded, and messages for a broken connection are
//! dropped: nodes retransmit everything that still matters.

mod connection;
mod mailbox;
mod stream;

use std::collections::HashMap;
use std::io::{self, ErrorKind};
use std::sync::Arc;
use std::time::Duration;

use futures_lite::FutureExt;
use ringcache_cluster::limits::NODES_MAX;
use ringcache_cluster::{Address, Envelope};
use ringcache_replication::wire::greeting::GreetingError;
use tokio::runtime::{Builder, Handle, Runtime};
use tokio::sync::{Semaphore, oneshot};

use crate::peer::PeerStream;
use crate::threads;
pub use connection::{FormatConflict, receive};
use connection::{MessageFrame, MessageSender};
use mailbox::{Mailbox, PAUSE_MIN};

/// Connects to the replication port of another node.
pub type Dial = Arc<dyn Fn(&str) -> io::Result<PeerStream> + Send + Sync>;

/// Nodes that this one may send to at the same time: old and new addresses of all nodes.
const PEERS_MAX: usize = 3 * NODES_MAX;
/// Concurrent attempts to connect in each queue of a [`DialQueues`].
const DIALS_MAX: usize = 16;
/// A connection without messages is closed after this time.
const IDLE_TIME_MAX: Duration = Duration::from_secs(30);
/// Longest pause after a failure.
const PAUSE_MAX: Duration = Duration::from_millis(500);

/// Creates the runtime for all connections. It starts no thread.
///
/// Errors: the process has no free file descriptors.
pub fn new_runtime() -> io::Result<Runtime> {
    Builder::new_current_thread().enable_all().build()
}

/// Sends messages to other nodes, with one task for each of them.
pub struct Peers {
    runtime: Handle,
    dials: Arc<DialQueues>,
    mailboxes: HashMap<Address, Arc<Mailbox>>,
}

impl Peers {
    /// The tasks run on `runtime`.
    pub fn new(runtime: Handle, dial: Dial) -> Self {
        let [ordinary, silent] = [DIALS_MAX; 2].map(Semaphore::new);
        let dials = Arc::new(DialQueues { dial, ordinary, silent });
        Self { runtime, dials, mailboxes: HashMap::new() }
    }

    /// Records that a message from `node` has arrived, which ends the backoff before the next
    /// connection to it. A restarted node counts as down unless its heartbeats are answered within
    /// the failure timeout.
    pub fn mark_alive(&self, node: &Address) {
        self.mailboxes.get(node).inspect(|mailbox| mailbox.mark_alive());
    }

    /// Sends a message to the node at `to`. Never blocks.
    pub fn send(&mut self, to: &Address, envelope: &Envelope, is_voter: bool) {
        let frame = MessageFrame { format: envelope.format, bytes: envelope.encode() };
        let frame = match self.mailboxes.get(to) {
            Some(mailbox) => match mailbox.put(frame, is_voter) {
                Ok(()) => return,
                Err(frame) => frame,
            },
            None => frame,
        };
        if self.mailboxes.len() >= PEERS_MAX {
            self.mailboxes.retain(|_, mailbox| !mailbox.is_closed());
        }
        if self.mailboxes.len() < PEERS_MAX {
            let mailbox = Arc::new(Mailbox::default());
            // It is new, so it accepts the message.
            let _ = mailbox.put(frame, is_voter);
            self.mailboxes.insert(to.clone(), Arc::clone(&mailbox));
            self.runtime.spawn(deliver(mailbox, to.clone(), Arc::clone(&self.dials)));
        }
    }
}

/// Limits the concurrent attempts to connect. An attempt to reach a dead machine takes seconds, so
/// such attempts have their own queue. Attempts to reach a voter are never queued.
struct DialQueues {
    dial: Dial,
    ordinary: Semaphore,
    /// For nodes that have sent nothing since an attempt has failed.
    silent: Semaphore,
}

impl DialQueues {
    async fn dial(
        &self,
        to: &Address,
        mailbox: &Mailbox,
        is_silent: bool,
    ) -> io::Result<PeerStream> {
        let wait_in = async |queue, or_alive| {
            let urgent = async {
                mailbox.until_urgent(or_alive).await;
                None
            };
            urgent.or(async { Semaphore::acquire(queue).await.ok() }).await
        };
        let mut permit = if is_silent { wait_in(&self.silent, true).await } else { None };
        if permit.is_none() {
            permit = wait_in(&self.ordinary, false).await;
        }
        let (dial, to, (result, dialled)) =
            (Arc::clone(&self.dial), to.clone(), oneshot::channel());
        threads::spawn("dial", move || _ = result.send(dial(&to)))?;
        let dialled = dialled.await.map_err(io::Error::other)?;
        drop(permit);
        dialled
    }
}

/// Whether a connection has failed because it led to this node.
pub(super) fn is_itself(error: &io::Error) -> bool {
    error.get_ref().and_then(|cause| cause.downcast_ref()) == Some(&GreetingError::Itself)
}

/// Whether a connection has failed on a secret, a certificate or a version, which needs an
/// operator.
pub(super) fn is_refusal(error: &io::Error) -> bool {
    matches!(error.kind(), ErrorKind::PermissionDenied | ErrorKind::InvalidData | ErrorKind::Other)
}

/// Sends the messages of a mailbox until it has been empty for [`IDLE_TIME_MAX`]. Connects when
/// necessary.
async fn deliver(mailbox: Arc<Mailbox>, address: Address, dials: Arc<DialQueues>) {
    let (mut sender, mut pause, mut failure) = (MessageSender::default(), PAUSE_MIN, String::new());
    // A node that refuses the format still accepts the first messages of each connection.
    let (mut is_refused, mut is_silent) = (false, false);
    while let Some(frame) = mailbox.take(IDLE_TIME_MAX).await {
        match sender.send(&frame, dials.dial(&address, &mailbox, is_silent)).await {
            Ok(()) if is_refused && !sender.has_passed_trial() => {}
            Ok(()) => {
                if !std::mem::take(&mut failure).is_empty() {
                    tracing::info!(node = %address, "connected");
                }
                (pause, is_refused) = (PAUSE_MIN, false);
            }
            // The list or the topology may have another name for this node.
            Err(error) if is_itself(&error) => _ = mailbox.pause(PAUSE_MAX).await,
            Err(error) => {
                is_refused = error.get_ref().is_some_and(|cause| cause.is::<FormatConflict>());
                let is_refusal = is_refusal(&error);
                let error = error.to_string();
                if failure != error && is_refusal {
                    tracing::warn!(
                        node = %address,
                        "cannot connect to a node of the cluster: {error}"
                    );
                } else if failure != error {
                    tracing::info!(
                        node = %address,
                        "cannot send to a node of the cluster: {error}"
                    );
                }
                failure = error;
                is_silent = !mailbox.pause(pause).await;
                pause = (2 * pause).min(PAUSE_MAX);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;
    use std::sync::{Mutex, RwLock, mpsc};

    use ringcache_cluster::ClusterMessage;

    use super::*;

    /// Goal: attempts to reach many dead machines take few threads, and delay neither a voter, nor
    /// a new node, nor one that has returned.
    #[test]
    fn dead_nodes_delay_no_other_connection() {
        // Each first attempt fails at once, and each further one hangs until the end.
        let (gate, tried) = (Arc::new(RwLock::new(())), Mutex::new(BTreeSet::new()));
        let (_closed, waited, (report, hanging)) =
            (gate.write(), Arc::clone(&gate), mpsc::channel());
        let dial = move |address: &str| {
            if !address.starts_with("dead") || !tried.lock().unwrap().insert(address.to_owned()) {
                let _ = report.send(address.to_owned());
                drop(waited.read());
            }
            Err(ErrorKind::TimedOut.into())
        };
        let runtime = new_runtime().unwrap();
        let mut peers = Peers::new(runtime.handle().clone(), Arc::new(dial));
        std::thread::spawn(move || runtime.block_on(std::future::pending::<()>()));
        let message = Envelope::new(2, "a:1".into(), ClusterMessage::Activities(vec![]));
        let names = |kind| (0..3 * DIALS_MAX).map(move |it| Address::from(format!("{kind}{it}:1")));
        let next = || hanging.recv_timeout(Duration::from_secs(60)).expect("another attempt");
        let mut dialled = BTreeSet::new();
        let mut quiet_rounds = 0;
        while quiet_rounds < 20 {
            names("dead").for_each(|to| peers.send(&to, &message, false));
            dialled.extend(hanging.recv_timeout(PAUSE_MIN));
            quiet_rounds += usize::from(dialled.len() >= DIALS_MAX);
        }
        assert_eq!(dialled.len(), DIALS_MAX);
        let returned = names("dead").find(|it| !dialled.contains(&**it)).expect("most wait");
        let mut attempts = (0..3000).filter_map(|_| {
            peers.mark_alive(&returned);
            peers.send(&returned, &message, false);
            hanging.recv_timeout(PAUSE_MIN).ok()
        });
        assert_eq!(attempts.next().as_deref(), Some(&*returned));
        names("new").for_each(|to| peers.send(&to, &message, false));
        (1..DIALS_MAX).for_each(|_| assert!(next().starts_with("new")));
        peers.send(&"voter:1".into(), &message, true);
        assert_eq!(next(), "voter:1");
    }
}
