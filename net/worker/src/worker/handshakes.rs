//! The queues between the workers and the thread for TLS handshakes.
//!
//! The worker that accepts a connection submits it to that thread. After the handshake, the worker
//! that the connection is assigned to receives it.

use std::os::fd::{AsFd, OwnedFd};
use std::sync::Arc;
use std::sync::mpsc;

use ringcache_uring::sys;

use super::AdmittedClient;
use crate::options::ListenerSettings;
use crate::tls::Channel;

/// A connection whose TLS handshake is complete.
pub struct TlsConnection {
    /// The client's socket.
    pub socket: OwnedFd,
    /// Settings of the listener that accepted it.
    pub settings: ListenerSettings,
    /// Encrypts and decrypts the connection's data.
    pub channel: Box<Channel>,
    /// Decrypted data that the client has already sent.
    pub early: Vec<u8>,
}

/// Submits accepted connections to the handshake thread.
pub struct HandshakeQueue {
    sender: mpsc::Sender<AdmittedClient>,
    event: Arc<OwnedFd>,
}

impl HandshakeQueue {
    /// Creates a queue into `sender`. `event` wakes the thread that receives from it.
    pub fn new(sender: mpsc::Sender<AdmittedClient>, event: Arc<OwnedFd>) -> Self {
        Self { sender, event }
    }

    /// Submits a connection. Cost: one system call; never blocks.
    pub fn submit(&self, client: AdmittedClient) {
        // The thread runs until the process ends.
        let sent = self.sender.send(client);
        debug_assert!(sent.is_ok(), "the handshake thread has exited");
        sys::signal_event(self.event.as_fd());
    }
}

/// The queue from which one worker receives its new TLS connections.
pub type AcceptedQueue = mpsc::Receiver<TlsConnection>;
