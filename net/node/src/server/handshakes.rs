//! The threads that perform TLS handshakes. One handshake takes longer than a hundred requests, so
//! it must not run on a worker.
//!
//! The acceptor assigns a socket to a worker and submits it here. After the handshake, that worker
//! receives the connection with its keys and the data that the client has already sent. A thread
//! is not pinned to a core and has the priority of the workers. It limits the number and the
//! duration of handshakes: when there are too many, it closes the oldest one.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::io;
use std::net::TcpStream;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::os::linux::net::TcpStreamExt;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::sync::mpsc;
use std::thread;
use std::time::{Duration, Instant};

use ringcache_protocol::observe::Streams;
use ringcache_protocol::observe::events::WatchEvent;
use ringcache_uring::limits::RECEIVE_BUFFER_BYTES;
use ringcache_uring::sys::{self, Poller, SocketEnd};
use ringcache_uring::wakers::Wakers;
use ringcache_worker::shared::WorkerShared;
use ringcache_worker::tls::handshake::{Handshake, HandshakeError};
use ringcache_worker::worker::AdmittedClient;
use ringcache_worker::worker::handshakes::{AcceptedQueue, HandshakeQueue, TlsConnection};

use super::ServeError;
use super::error::start_thread;
use crate::certificates::Tls;
use crate::limits::{HANDSHAKE_SECONDS_MAX, HANDSHAKES_MAX};
use crate::node::Node;

/// Poller key of the event that signals new sockets. All other keys belong to handshakes.
const NEW_CLIENTS_KEY: u64 = 0;
/// New handshakes that may start before those in progress get their next turn.
const ADMITTED_PER_TURN: usize = 16;

/// Starts the threads, which run until the process ends. Returns the queue for accepted sockets,
/// and one queue of finished connections per worker.
pub fn start(
    node: &Node,
    wakers: &Arc<Wakers>,
) -> Result<(HandshakeQueue, Vec<AcceptedQueue>), ServeError> {
    let (accepted, ends): (Vec<_>, _) = (0..node.config.workers).map(|_| mpsc::channel()).unzip();
    let mut queue = HandshakeQueue::default();
    for _ in 0..node.config.handshake_threads() {
        let mut handshakes = Handshakes::new(node, wakers, &mut queue, accepted.clone())
            .map_err(|source| ServeError::System { what: "cannot create an eventfd", source })?;
        start_thread("handshakes", move || {
            sys::use_short_slices();
            loop {
                handshakes.turn();
            }
        })?;
    }
    Ok((queue, ends))
}

/// The state of one thread.
struct Handshakes {
    shared: Arc<WorkerShared>,
    tls: Arc<Tls>,
    wakers: Arc<Wakers>,
    new_clients: mpsc::Receiver<AdmittedClient>,
    event: Arc<OwnedFd>,
    poller: Poller,
    accepted_queues: Vec<mpsc::Sender<TlsConnection>>,
    /// Ordered by start, and therefore by deadline.
    handshakes: BTreeMap<u64, PendingHandshake>,
    /// This thread's share of [`HANDSHAKES_MAX`].
    handshakes_max: usize,
    last_key: u64,
    buffer: Vec<u8>,
}

struct PendingHandshake {
    client: AdmittedClient,
    handshake: Handshake,
    /// Bytes that the socket's buffer had no room for.
    unsent: Vec<u8>,
    deadline: Instant,
}

/// The result of one step of a handshake.
enum HandshakeProgress {
    Pending,
    Done,
    Failed(HandshakeError),
    /// The client disconnected before it sent anything.
    Disconnected,
}

impl Handshakes {
    /// Creates the state of a thread, and adds it to `queue`.
    ///
    /// Errors: the kernel refuses a file descriptor.
    fn new(
        node: &Node,
        wakers: &Arc<Wakers>,
        queue: &mut HandshakeQueue,
        accepted_queues: Vec<mpsc::Sender<TlsConnection>>,
    ) -> io::Result<Self> {
        let event = Arc::new(sys::event()?);
        let poller = Poller::new()?;
        poller.watch_event(event.as_fd(), NEW_CLIENTS_KEY)?;
        let (sender, new_clients) = mpsc::channel();
        queue.add_thread(sender, Arc::clone(&event));
        Ok(Self {
            shared: Arc::clone(&node.shared),
            tls: Arc::clone(&node.tls),
            wakers: Arc::clone(wakers),
            new_clients,
            event,
            poller,
            accepted_queues,
            handshakes: BTreeMap::new(),
            handshakes_max: HANDSHAKES_MAX / node.config.handshake_threads().max(1),
            last_key: NEW_CLIENTS_KEY,
            buffer: vec![0; RECEIVE_BUFFER_BYTES],
        })
    }

    fn turn(&mut self) {
        let (mut keys, before) = (Vec::new(), self.handshakes.len() as u64);
        let deadline = self.handshakes.first_key_value().map(|(_, handshake)| handshake.deadline);
        let time = deadline.map(|deadline| deadline.saturating_duration_since(Instant::now()));
        if let Err(error) = self.poller.wait(time, &mut keys)
            && error.kind() != io::ErrorKind::Interrupted
        {
            panic!("waiting for handshakes failed: {error}");
        }
        for key in keys {
            if key == NEW_CLIENTS_KEY {
                sys::drain_event(self.event.as_fd());
                self.admit_batch();
            } else {
                self.resume(key);
            }
        }
        self.close_expired(Instant::now());
        let added = (self.handshakes.len() as u64).wrapping_sub(before);
        self.tls.handshakes.fetch_add(added, Ordering::Relaxed);
    }

    /// Starts up to [`ADMITTED_PER_TURN`] handshakes. If more may be queued, it signals the event
    /// again, so that they start after the handshakes in progress have had their turn.
    fn admit_batch(&mut self) {
        for _ in 0..ADMITTED_PER_TURN {
            let Ok(client) = self.new_clients.try_recv() else { return };
            self.admit(client);
        }
        sys::signal_event(self.event.as_fd());
    }

    fn admit(&mut self, client: AdmittedClient) {
        let started = self.tls.config(client.settings.encryption).map(Handshake::accept);
        let Some(Ok(handshake)) = started else {
            return self.record_failure(&client, "no certificate is configured for this listener");
        };
        if self.handshakes.len() >= self.handshakes_max {
            self.close_oldest("too many handshakes are in progress");
        }
        self.last_key += 1;
        if let Err(error) = self.poller.watch(client.socket.as_fd(), self.last_key) {
            return self.record_failure(&client, error);
        }
        self.handshakes
            .insert(self.last_key, PendingHandshake::new(client, handshake, Instant::now()));
        // The first bytes may have arrived with the socket.
        self.resume(self.last_key);
    }

    /// Continues a handshake as far as the received data allows.
    fn resume(&mut self, key: u64) {
        let Some(handshake) = self.handshakes.get_mut(&key) else { return };
        let progress = handshake.resume(&mut self.buffer);
        // Yield after each step: a worker on the same core then waits for one step, not for a whole
        // time slice.
        thread::yield_now();
        if matches!(progress, HandshakeProgress::Pending) {
            return;
        }
        let handshake = self.handshakes.remove(&key).expect("found above");
        match progress {
            HandshakeProgress::Pending => unreachable!("returned above"),
            HandshakeProgress::Disconnected => {
                self.shared.clients.unassign(handshake.client.worker)
            }
            HandshakeProgress::Failed(failure) => self.record_failure(&handshake.client, failure),
            HandshakeProgress::Done => self.deliver(handshake),
        }
    }

    /// Hands a finished connection to its worker.
    fn deliver(&mut self, handshake: PendingHandshake) {
        let PendingHandshake {
            client: AdmittedClient { socket, settings, worker }, handshake, ..
        } = handshake;
        if let Err(error) = self.poller.unwatch(socket.as_fd()) {
            tracing::debug!(%error, "cannot remove a socket from the poller");
        }
        // A client that uses Nagle's algorithm sends its first request only after its last
        // handshake message is acknowledged. The kernel would delay that acknowledgement by 40 ms,
        // because TLS 1.3 sends no reply to this message.
        let socket = TcpStream::from(socket);
        if let Err(error) = socket.set_quickack(true) {
            tracing::debug!(%error, "cannot set TCP_QUICKACK after the handshake");
        }
        let socket = socket.into();
        let (channel, early) = handshake.finish();
        self.tls.count_session(channel.is_new_session());
        let connection = TlsConnection { socket, settings, channel: Box::new(channel), early };
        // Sending fails only if the worker has ended, and then the process ends too.
        if self.accepted_queues[usize::from(worker)].send(connection).is_ok() {
            sys::signal_event(self.wakers.event(worker));
        }
    }

    fn close_expired(&mut self, now: Instant) {
        while self.handshakes.first_key_value().is_some_and(|(_, oldest)| oldest.deadline <= now) {
            self.close_oldest("timeout");
        }
    }

    /// Closes the oldest handshake, unless data that its client has sent in the meantime completes
    /// it.
    fn close_oldest(&mut self, reason: &str) {
        let Some((&key, _)) = self.handshakes.first_key_value() else { return };
        self.resume(key);
        if let Some(oldest) = self.handshakes.remove(&key) {
            self.record_failure(&oldest.client, reason);
        }
    }

    /// Counts a failed handshake and logs the reason, at most once per second. Watchers get every
    /// reason. The client gets only the alert that rustls has sent. The socket is closed when
    /// `client` is dropped.
    fn record_failure(&self, client: &AdmittedClient, reason: impl Display) {
        self.tls.handshake_errors.fetch_add(1, Ordering::Relaxed);
        self.shared.clients.unassign(client.worker);
        let now = self.shared.clock.now();
        if self.shared.sessions.observers.wants(Streams::CONNEVENTS) {
            let socket = client.socket.as_raw_fd();
            self.shared
                .sessions
                .observers
                .emit(client.worker, &WatchEvent::TlsError { socket, reason: &reason });
            // The worker may be asleep, so flush the event for it.
            self.shared.sessions.observers.flush(client.worker, now);
        }
        if let Some(unlogged) = self.tls.failure_warnings.admit(now.seconds) {
            let peer = sys::socket_address(client.socket.as_raw_fd(), SocketEnd::Peer);
            let peer = peer.map_or_else(|| "unknown".to_owned(), |address| address.to_string());
            tracing::warn!(client = peer, unlogged, "TLS handshake failed: {reason}");
        }
    }
}

impl PendingHandshake {
    fn new(client: AdmittedClient, handshake: Handshake, now: Instant) -> Self {
        let deadline = now + Duration::from_secs(HANDSHAKE_SECONDS_MAX);
        Self { client, handshake, unsent: Vec::new(), deadline }
    }

    /// Receives and sends until either operation would block.
    fn resume(&mut self, buffer: &mut [u8]) -> HandshakeProgress {
        loop {
            if !self.send() {
                return HandshakeProgress::Pending;
            }
            if self.handshake.is_done() {
                return HandshakeProgress::Done;
            }
            let result = match sys::receive_now(self.client.socket.as_fd(), buffer) {
                Ok(0) if !self.handshake.has_begun() => return HandshakeProgress::Disconnected,
                Ok(0) => Err(HandshakeError::Closed),
                // The first message costs a signature, which is wasted on a client that has given
                // up.
                Ok(_)
                    if !self.handshake.has_begun()
                        && sys::has_hung_up(self.client.socket.as_fd()) =>
                {
                    Err(HandshakeError::Closed)
                }
                Ok(count) => self.handshake.handle_bytes(&mut buffer[..count]),
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                    return HandshakeProgress::Pending;
                }
                Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
                Err(_) if !self.handshake.has_begun() => return HandshakeProgress::Disconnected,
                Err(_) => Err(HandshakeError::Closed),
            };
            if let Err(failure) = result {
                self.send();
                return HandshakeProgress::Failed(failure);
            }
        }
    }

    /// Sends pending bytes. Returns false if the socket's buffer has no room for all of them. The
    /// next receive detects a broken connection.
    fn send(&mut self) -> bool {
        self.unsent.append(&mut self.handshake.take_unsent());
        if self.unsent.is_empty() {
            return true;
        }
        match sys::send_now(self.client.socket.as_fd(), &self.unsent) {
            Ok(sent) => drop(self.unsent.drain(..sent)),
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
            Err(_) => self.unsent.clear(),
        }
        self.unsent.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use std::io::{ErrorKind, Read, Write};
    use std::os::unix::net::UnixStream;
    use std::sync::Arc;
    use std::time::{Duration, Instant};

    use ringcache_engine::{Engine, Seconds};
    use ringcache_worker::mesh;
    use ringcache_worker::options::ListenerSettings;
    use ringcache_worker::tls::handshake::Handshake;
    use rustls::ServerConfig;
    use rustls::server::ResolvesServerCertUsingSni;

    use super::{AdmittedClient, Handshakes, PendingHandshake};
    use crate::config::Config;
    use crate::limits::HANDSHAKE_SECONDS_MAX;
    use crate::node::Node;

    fn without_certificate() -> Arc<ServerConfig> {
        let provider = Arc::new(ringcache_worker::tls::crypto_provider());
        let builder = ServerConfig::builder_with_provider(provider);
        let builder = builder.with_safe_default_protocol_versions().unwrap().with_no_client_auth();
        Arc::new(builder.with_cert_resolver(Arc::new(ResolvesServerCertUsingSni::new())))
    }

    /// Goal: a handshake is closed when it exceeds the time limit, not before. Method: the test
    /// passes the time in.
    #[test]
    fn a_handshake_has_a_time_limit() {
        let config = Config { workers: 1, ..Config::default() };
        let (engine, _shards) = Engine::open(&config.engine_options(), 1).unwrap();
        let node = Node::new(config, engine, Seconds(1));
        let (_ends, wakers) = mesh::mesh::<()>(1).unwrap();
        let mut handshakes =
            Handshakes::new(&node, &wakers, &mut Default::default(), Vec::new()).unwrap();
        let (started, limit) = (Instant::now(), Duration::from_secs(HANDSHAKE_SECONDS_MAX));
        let seconds = Duration::from_secs;
        let mut connect = |key: u64, since: Instant, sent: &[u8]| {
            let (socket, mut remote) = UnixStream::pair().unwrap();
            socket.set_nonblocking(true).unwrap();
            remote.set_nonblocking(true).unwrap();
            remote.write_all(sent).unwrap();
            let client = AdmittedClient {
                socket: socket.into(),
                settings: ListenerSettings::default(),
                worker: node.shared.clients.assign(),
            };
            let handshake = Handshake::accept(without_certificate()).unwrap();
            handshakes.handshakes.insert(key, PendingHandshake::new(client, handshake, since));
            remote
        };
        let mut silent = connect(1, started, b"");
        let mut stalled = connect(2, started + seconds(1), b"\x16\x03\x01");
        let mut later = connect(3, started + seconds(2), b"");
        let is_open = |client: &mut UnixStream| match client.read(&mut [0; 100]) {
            Ok(0) => false,
            Err(error) => error.kind() == ErrorKind::WouldBlock,
            Ok(_) => panic!("no reply is sent before a valid first message"),
        };
        for (passed, open) in [
            (limit - Duration::from_millis(1), [true, true, true]),
            (limit, [false, true, true]),
            (limit + Duration::from_millis(999), [false, true, true]),
            (limit + seconds(1), [false, false, true]),
        ] {
            handshakes.close_expired(started + passed);
            let now = [&mut silent, &mut stalled, &mut later].map(is_open);
            assert_eq!(now, open, "after {passed:?}");
        }
        assert_eq!(node.tls.handshake_errors.load(std::sync::atomic::Ordering::Relaxed), 2);
        assert_eq!(node.shared.clients.count(), 1);
    }
}
