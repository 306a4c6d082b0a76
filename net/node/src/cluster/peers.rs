//! Connections to the other nodes of the cluster. Each node connects to those that it has messages
//! for, and only sends on these connections.
//!
//! Messages may be lost. Queues are therefore bounded, and messages for a broken connection are
//! dropped: nodes retransmit everything that still matters.

use std::collections::{HashMap, VecDeque};
use std::io::{self, ErrorKind, Read, Write};
use std::sync::{Arc, Condvar, Mutex, PoisonError};
use std::thread;
use std::time::Duration;

use ringcache_cluster::limits::NODES_MAX;
use ringcache_cluster::{Address, ClusterMessage, Envelope, FRAME_HEADER_BYTES};

use crate::peer::PeerStream;
use crate::threads;

/// Connects to the replication port of another node.
pub type Dial = Arc<dyn Fn(&str) -> io::Result<PeerStream> + Send + Sync>;

/// Maximum number of queued messages for one node.
const QUEUED_MAX: usize = 64;
/// Nodes that this one may send to at the same time: old and new addresses of all nodes.
const PEERS_MAX: usize = 3 * NODES_MAX;
/// A connection without messages is closed after this time.
const IDLE_TIME_MAX: Duration = Duration::from_secs(30);
/// The other end closes its connection after this time without a message.
const SILENCE_MAX: Duration = Duration::from_secs(60);
/// Timeout of one send. After this time the connection counts as lost.
const SEND_TIME_MAX: Duration = Duration::from_secs(2);
/// First pause after a failure; it doubles each time.
const PAUSE_MIN: Duration = Duration::from_millis(20);
/// Longest such pause.
const PAUSE_MAX: Duration = Duration::from_millis(500);

/// Sends messages to other nodes, with one thread for each of them.
pub struct Peers {
    from: Address,
    dial: Dial,
    mailboxes: HashMap<Address, Arc<Mailbox>>,
}

impl Peers {
    /// Creates the state without connections. `from` is the address of this node.
    pub fn new(from: Address, dial: Dial) -> Self {
        Self { from, dial, mailboxes: HashMap::new() }
    }

    /// Records that a message from `node` has arrived, which ends the backoff before the next
    /// connection to it. A restarted node counts as down unless its heartbeats are answered within
    /// the failure timeout.
    pub fn mark_alive(&self, node: &Address) {
        let Some(mailbox) = self.mailboxes.get(node) else { return };
        if !std::mem::replace(&mut mailbox.lock().is_alive, true) {
            mailbox.changed.notify_one();
        }
    }

    /// Sends a message to the node at `to`. Never blocks.
    pub fn send(&mut self, to: &Address, message: ClusterMessage) {
        let frame = Envelope { from: self.from.clone(), message }.encode();
        let frame = match self.mailboxes.get(to) {
            Some(mailbox) => match mailbox.put(frame) {
                Ok(()) => return,
                Err(frame) => frame,
            },
            None => frame,
        };
        self.mailboxes.retain(|_, mailbox| !mailbox.lock().is_closed);
        if self.mailboxes.len() >= PEERS_MAX {
            return;
        }
        let mailbox = Arc::new(Mailbox::default());
        let (dial, address, inbox) = (Arc::clone(&self.dial), to.clone(), Arc::clone(&mailbox));
        let started = threads::spawn("to-member", move || deliver(&inbox, &address, &*dial));
        match started {
            Ok(_) => {
                // It is new, so it accepts the message.
                let _ = mailbox.put(frame);
                self.mailboxes.insert(to.clone(), mailbox);
            }
            Err(error) => tracing::warn!(node = %to, "cannot start a thread for messages: {error}"),
        }
    }
}

/// The messages for one node.
#[derive(Default)]
struct Mailbox {
    state: Mutex<MailboxState>,
    changed: Condvar,
}

#[derive(Default)]
struct MailboxState {
    frames: VecDeque<Vec<u8>>,
    /// The node has sent a message since the last pause.
    is_alive: bool,
    /// The thread has ended.
    is_closed: bool,
}

impl Mailbox {
    fn lock(&self) -> std::sync::MutexGuard<'_, MailboxState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Adds a message, and drops the oldest one if there are too many. Returns the message if the
    /// thread has ended.
    fn put(&self, frame: Vec<u8>) -> Result<(), Vec<u8>> {
        let mut state = self.lock();
        if state.is_closed {
            return Err(frame);
        }
        if state.frames.len() >= QUEUED_MAX {
            state.frames.pop_front();
        }
        state.frames.push_back(frame);
        drop(state);
        self.changed.notify_one();
        Ok(())
    }

    /// Removes the oldest message. If none arrives in time, the mailbox is closed.
    fn take(&self, time: Duration) -> Option<Vec<u8>> {
        let is_empty = |state: &mut MailboxState| state.frames.is_empty();
        let waited = self.changed.wait_timeout_while(self.lock(), time, is_empty);
        let (mut state, _) = waited.unwrap_or_else(PoisonError::into_inner);
        let frame = state.frames.pop_front();
        state.is_closed = frame.is_none();
        frame
    }

    /// Waits for `time`, or until a message from the node arrives, but at least for [`PAUSE_MIN`].
    /// Then drops the waiting messages.
    fn pause(&self, time: Duration) {
        thread::sleep(PAUSE_MIN);
        let is_silent = |state: &mut MailboxState| !state.is_alive;
        let waited = self.changed.wait_timeout_while(self.lock(), time - PAUSE_MIN, is_silent);
        let (mut state, _) = waited.unwrap_or_else(PoisonError::into_inner);
        state.is_alive = false;
        state.frames.clear();
    }
}

/// Sends the messages of a mailbox until it has been empty for [`IDLE_TIME_MAX`]. Connects when
/// necessary.
fn deliver(mailbox: &Mailbox, address: &Address, dial: &dyn Fn(&str) -> io::Result<PeerStream>) {
    let (mut stream, mut pause, mut failure) = (None, PAUSE_MIN, String::new());
    while let Some(frame) = mailbox.take(IDLE_TIME_MAX) {
        match send(&mut stream, &frame, address, dial) {
            Ok(()) => {
                if !std::mem::take(&mut failure).is_empty() {
                    tracing::info!(node = %address, "connected");
                }
                pause = PAUSE_MIN;
            }
            Err(error) => {
                stream = None;
                // A wrong secret, certificate or version needs an operator.
                let is_refusal = matches!(
                    error.kind(),
                    ErrorKind::PermissionDenied | ErrorKind::InvalidData | ErrorKind::Other
                );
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
                mailbox.pause(pause);
                pause = (2 * pause).min(PAUSE_MAX);
            }
        }
    }
}

fn send(
    stream: &mut Option<PeerStream>,
    frame: &[u8],
    address: &str,
    dial: &dyn Fn(&str) -> io::Result<PeerStream>,
) -> io::Result<()> {
    let stream = match stream {
        Some(stream) => stream,
        None => {
            let dialled = dial(address)?;
            dialled.set_timeout(Some(SEND_TIME_MAX))?;
            stream.insert(dialled)
        }
    };
    stream.write_all(frame)
}

/// Passes the messages on a connection to `take`, until the other end closes it or `take` returns
/// false.
///
/// Errors: the connection breaks or is silent for too long; the bytes are not valid messages.
pub fn receive(stream: &mut PeerStream, mut take: impl FnMut(Envelope) -> bool) -> io::Result<()> {
    stream.set_timeout(Some(SILENCE_MAX))?;
    let invalid = |error| io::Error::new(ErrorKind::InvalidData, error);
    let mut frame = vec![0; FRAME_HEADER_BYTES];
    loop {
        frame.truncate(FRAME_HEADER_BYTES);
        match stream.read_exact(&mut frame) {
            Err(error) if error.kind() == ErrorKind::UnexpectedEof => return Ok(()),
            read => read?,
        }
        let header = frame.first_chunk().expect("it has the length of a header");
        let payload_bytes = Envelope::payload_bytes(header).map_err(invalid)?;
        frame.resize(FRAME_HEADER_BYTES + payload_bytes, 0);
        stream.read_exact(&mut frame[FRAME_HEADER_BYTES..])?;
        if !take(Envelope::decode(&frame).map_err(invalid)?) {
            return Ok(());
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::{Arc, mpsc};
    use std::time::Duration;

    use super::{Address, Mailbox, Peers, QUEUED_MAX};

    #[test]
    fn a_message_from_a_node_ends_the_pause_before_connecting_to_it() {
        let (node, mailbox) = (Address::from("b:1"), Arc::new(Mailbox::default()));
        let mut peers = Peers::new("a:1".into(), Arc::new(|_| unreachable!("nothing is sent")));
        peers.mailboxes.insert(node.clone(), Arc::clone(&mailbox));
        let (resume, resumed) = mpsc::channel();
        std::thread::spawn(move || {
            for _ in 0..2 {
                mailbox.pause(Duration::from_secs(3600));
                resume.send(()).unwrap();
            }
        });
        for _ in 0..2 {
            assert!(resumed.recv_timeout(Duration::from_millis(100)).is_err());
            peers.mark_alive(&node);
            resumed.recv_timeout(Duration::from_secs(60)).expect("the pause ends");
        }
    }

    #[test]
    fn a_full_mailbox_loses_its_oldest_messages() {
        let mailbox = Mailbox::default();
        for number in 0..QUEUED_MAX as u8 + 3 {
            mailbox.put(vec![number]).expect("it is open");
        }
        assert_eq!(mailbox.take(Duration::ZERO), Some(vec![3]));
        while mailbox.take(Duration::ZERO).is_some() {}
        assert_eq!(mailbox.put(vec![1]), Err(vec![1]), "its thread has ended");
    }
}
