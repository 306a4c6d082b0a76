//! Accepts new connections in one worker and distributes them over all workers.

use std::collections::VecDeque;
use std::io;
use std::net::SocketAddr;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::time::{Duration, Instant};

use ringcache_uring::driver::Driver;
use ringcache_uring::sys;

use super::Local;
use super::handshakes::HandshakeQueue;
use super::message::WorkerMessage;
use crate::clients::Clients;
use crate::counters::Counters;
use crate::limits::ACCEPTS_PER_TURN;
use crate::options::Encryption;
use crate::options::{ClientOptions, ListenerSettings};
use crate::shared::WorkerShared;

/// The reply to a client over the connection limit.
const TOO_MANY: &[u8] = b"ERROR Too many open connections\r\n";
/// How long accepting pauses after running out of descriptors.
const ACCEPT_PAUSE: Duration = Duration::from_millis(10);

/// A listening socket.
pub struct Listener {
    /// Bound and listening.
    pub socket: OwnedFd,
    /// Settings of its connections.
    pub settings: ListenerSettings,
    /// The argument of `listen`.
    pub backlog: u32,
    /// If an earlier process has served this address: the connections that it has left open.
    pub inherited: Option<Vec<OwnedFd>>,
}

/// Accepts connections on the node's listeners, and enforces the limit on connections. Owned by one
/// worker.
pub struct Acceptor {
    listeners: Vec<ArmedListener>,
    options: ClientOptions,
    /// The queue to the handshake thread, with `-Z`.
    handshake_queue: Option<HandshakeQueue>,
    /// Without `maxconns_fast`: connections accepted over the limit, which wait until others close.
    waiting: VecDeque<(OwnedFd, ListenerSettings)>,
    /// When `waiting` became non-empty.
    waiting_since: Option<Instant>,
    paused_until: Option<Instant>,
    /// The accept requests that have not completed since [`Acceptor::close`].
    canceled: usize,
    /// Whether [`Acceptor::poll`] has nothing to do until the next completion.
    pub is_settled: bool,
}

struct ArmedListener {
    listener: Listener,
    /// Number of active accept requests.
    active: usize,
    /// Target for `active`. It doubles after each turn in which all requests have completed.
    wanted: usize,
    /// Set while it refuses connections: its address.
    suspended: Option<SocketAddr>,
}

/// An accepted connection and the worker that serves it.
pub struct AdmittedClient {
    /// The connection.
    pub socket: OwnedFd,
    /// The settings of its listener.
    pub settings: ListenerSettings,
    /// The worker that serves it. The connection is already counted there.
    pub worker: u16,
}

impl Acceptor {
    /// Creates an acceptor for `listeners`. Accepting starts at the first [`Acceptor::poll`].
    pub fn new(
        mut listeners: Vec<Listener>,
        options: ClientOptions,
        handshake_queue: Option<HandshakeQueue>,
    ) -> Self {
        let mut waiting = VecDeque::new();
        for Listener { inherited, settings, .. } in &mut listeners {
            waiting
                .extend(inherited.take().into_iter().flatten().map(|socket| (socket, *settings)));
        }
        let listeners = listeners
            .into_iter()
            .map(|listener| ArmedListener { listener, active: 0, wanted: 0, suspended: None })
            .collect();
        Self {
            listeners,
            options,
            handshake_queue,
            waiting,
            waiting_since: None,
            paused_until: None,
            canceled: 0,
            is_settled: false,
        }
    }

    /// Handles the result of an accept request. Over the connection limit, the client is refused or
    /// has to wait. If descriptors run out, accepting pauses for 10 ms.
    pub fn handle_accepted(
        &mut self,
        listener: u32,
        accepted: io::Result<OwnedFd>,
        shared: &WorkerShared,
        counters: &Counters,
    ) -> Option<AdmittedClient> {
        self.is_settled = false;
        // Completions can arrive after the listeners were closed.
        let Some(listener) = self.listeners.get_mut(listener as usize) else {
            self.canceled -= 1;
            shared.decline(accepted.ok()?);
            return None;
        };
        listener.active -= 1;
        let settings = listener.listener.settings;
        match accepted {
            _ if listener.suspended.is_some() => None,
            Ok(socket) => self.admit(socket, settings, &shared.clients, counters),
            Err(error) => {
                self.handle_error(&error, counters);
                None
            }
        }
    }

    fn admit(
        &mut self,
        socket: OwnedFd,
        settings: ListenerSettings,
        clients: &Clients,
        counters: &Counters,
    ) -> Option<AdmittedClient> {
        if clients.count() < self.options.connections_max {
            return Some(AdmittedClient { socket, settings, worker: clients.assign() });
        }
        if self.options.maxconns_fast {
            // The message is best effort; closing the connection is sufficient.
            let _ = sys::send_now(socket.as_fd(), TOO_MANY);
            counters.rejected_connections.add(1);
        } else {
            self.waiting.push_back((socket, settings));
            if self.waiting_since.is_none() {
                self.waiting_since = Some(Instant::now());
                counters.listen_disabled.add(1);
                counters.not_accepting.add(1);
            }
        }
        None
    }

    fn handle_error(&mut self, error: &io::Error, counters: &Counters) {
        match error.raw_os_error() {
            // Several requests can fail in one turn. Only the first one counts.
            Some(libc::EMFILE | libc::ENFILE | libc::ENOBUFS | libc::ENOMEM)
                if self.paused_until.is_none() =>
            {
                tracing::info!(%error, "accepting paused: out of descriptors or memory");
                counters.listen_disabled.add(1);
                self.paused_until = Some(Instant::now() + ACCEPT_PAUSE);
            }
            Some(libc::ECANCELED) => {}
            _ => tracing::debug!(%error, "accepting a connection failed"),
        }
    }

    /// Continues to accept connections. Each turn accepts at most
    /// `ACCEPTS_PER_TURN` per listener, because other clients wait meanwhile. Returns waiting
    /// connections that are now within the limit.
    pub fn poll(
        &mut self,
        driver: &mut Driver,
        clients: &Clients,
        counters: &Counters,
    ) -> Vec<AdmittedClient> {
        let mut admitted = Vec::new();
        while clients.count() < self.options.connections_max
            && let Some((socket, settings)) = self.waiting.pop_front()
        {
            admitted.push(AdmittedClient { socket, settings, worker: clients.assign() });
        }
        if self.waiting.is_empty()
            && let Some(since) = self.waiting_since.take()
        {
            counters.not_accepting.sub(1);
            counters.listen_disabled_micros.add(since.elapsed().as_micros() as u64);
        }
        if self.paused_until.is_some_and(|until| Instant::now() >= until) {
            self.paused_until = None;
        }
        let accepts = !self.is_paused();
        self.is_settled = accepts;
        for (number, listener) in (0..).zip(&mut self.listeners) {
            if listener.suspended.is_some() {
                continue;
            }
            if accepts {
                let doubled = (2 * listener.wanted).clamp(1, ACCEPTS_PER_TURN);
                listener.wanted = if listener.active == 0 { doubled } else { 1 };
                self.is_settled &= listener.wanted == 1;
                for _ in listener.active..listener.wanted {
                    driver.accept(number, listener.listener.socket.as_fd());
                    listener.active += 1;
                }
            } else if !self.waiting.is_empty() && listener.active > 0 {
                // Repeated in each turn until the last completion has arrived; repeating is
                // harmless.
                driver.stop_accepting(number);
            }
        }
        admitted
    }

    /// Lets the kernel refuse TCP connections, or accept them again. The ports stay reserved.
    /// Returns whether that has succeeded.
    pub fn set_refusing(&mut self, refuses: bool, driver: &mut Driver) -> bool {
        let mut has_succeeded = true;
        self.is_settled = false;
        for (number, armed) in (0..).zip(&mut self.listeners) {
            let Listener { socket, backlog, .. } = &armed.listener;
            match armed.suspended {
                // A Unix socket is left as it is, because its clients have no other server.
                None if refuses => {
                    armed.suspended = sys::stop_listening(socket).ok();
                    if armed.suspended.is_some() && armed.active > 0 {
                        driver.stop_accepting(number);
                    }
                }
                Some(address) if !refuses => match sys::listen_again(socket, &address, *backlog) {
                    Ok(()) => armed.suspended = None,
                    Err(error) => {
                        tracing::debug!(%error, %address, "cannot listen again");
                        has_succeeded = false;
                    }
                },
                _ => {}
            }
        }
        has_succeeded
    }

    /// Passes a client to a handshake thread or to another worker. Returns it if it is for this
    /// worker.
    pub fn pass_on(&mut self, client: AdmittedClient, local: &mut Local) -> Option<AdmittedClient> {
        match &mut self.handshake_queue {
            Some(queue) if client.settings.encryption != Encryption::Off => queue.submit(client),
            _ if client.worker == local.number => return Some(client),
            _ => {
                let message = WorkerMessage::Connection(client.socket, client.settings);
                local.outbox.send(client.worker, message);
            }
        }
        None
    }

    /// Whether accepting is paused or connections are waiting. The acceptor must then be polled
    /// even without an event.
    pub fn is_paused(&self) -> bool {
        self.paused_until.is_some() || !self.waiting.is_empty()
    }

    /// Whether no further connection can arrive after [`Acceptor::close`].
    pub fn is_drained(&self) -> bool {
        self.canceled == 0
    }

    /// Closes the listeners, and declines all waiting connections.
    pub fn close(&mut self, driver: &mut Driver, shared: &WorkerShared) {
        shared.clients.remove_listeners();
        self.waiting.drain(..).for_each(|(socket, _)| shared.decline(socket));
        for (number, ArmedListener { listener, active, .. }) in (0..).zip(self.listeners.drain(..))
        {
            tracing::debug!(socket = listener.socket.as_raw_fd(), "listener closed");
            self.canceled += active;
            if active > 0 {
                driver.stop_accepting(number);
            }
            driver.close(listener.socket);
        }
    }
}

/// Tells the list of clients how many cores the process may use. That can change while it runs.
pub fn count_cores(clients: &Clients) {
    clients.set_cores(sys::allowed_processors().len());
}
