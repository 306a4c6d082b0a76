//! The queues between the workers and the threads for TLS handshakes.
//!
//! The worker that accepts a connection submits it to one of them. After the handshake, the worker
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

/// Submits accepted connections to the handshake threads, in turn.
#[derive(Default)]
pub struct HandshakeQueue {
    threads: Vec<(mpsc::Sender<AdmittedClient>, Arc<OwnedFd>)>,
    next: usize,
}

impl HandshakeQueue {
    /// Adds a thread that receives from `sender`, and that `event` wakes.
    pub fn add_thread(&mut self, sender: mpsc::Sender<AdmittedClient>, event: Arc<OwnedFd>) {
        self.threads.push((sender, event));
    }

    /// Submits a connection. Cost: one system call; never blocks.
    pub fn submit(&mut self, client: AdmittedClient) {
        let (sender, event) = &self.threads[self.next];
        // The thread runs until the process ends.
        let sent = sender.send(client);
        debug_assert!(sent.is_ok(), "the handshake thread has exited");
        sys::signal_event(event.as_fd());
        self.next = (self.next + 1) % self.threads.len();
    }
}

/// The queue from which one worker receives its new TLS connections.
pub type AcceptedQueue = mpsc::Receiver<TlsConnection>;
