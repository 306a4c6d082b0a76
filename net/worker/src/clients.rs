//! The list of connected clients, for the connection limit and for `stats conns`.
//!
//! Counts are atomics. A worker's list is locked only when a connection opens or closes and while
//! `stats conns` reads it, never by a request: requests only update the atomics in their
//! [`ClientInfo`].

use std::os::fd::RawFd;
use std::sync::atomic::{AtomicU8, AtomicU32, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};

use crossbeam_utils::CachePadded;
use ringcache_uring::connection::ConnectionId;
use ringcache_uring::sys::{self, SocketEnd};

use crate::endpoint::Endpoint;

/// All connections and listeners of a node.
pub struct Clients {
    workers: Box<[CachePadded<WorkerClients>]>,
    cores: AtomicUsize,
    listeners: Mutex<Vec<RawFd>>,
    /// The worker and the descriptor of each UDP socket.
    datagram_sockets: Mutex<Vec<(u16, RawFd)>>,
}

#[derive(Default)]
struct WorkerClients {
    /// Connections that this worker serves or is about to receive.
    count: AtomicU32,
    /// Indexed like the worker's table of connections.
    list: Mutex<Vec<Option<Arc<ClientInfo>>>>,
}

/// The state of a connection that other threads can read.
pub struct ClientInfo {
    socket: RawFd,
    worker: u16,
    state: AtomicU8,
    /// Coarse Unix time of the last received byte.
    active_seconds: AtomicU32,
}

/// The state of a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum ClientState {
    /// Nothing has been received yet.
    New,
    /// Waiting for a command.
    Reading,
    /// Waiting for the value of a command.
    ReadingValue,
    /// Waiting for the value of a refused command.
    Discarding,
    /// Executing commands, as the connection that sent `stats conns` is.
    Executing,
    /// Waiting until replies are sent or another worker has finished a write.
    Holding,
    /// Receiving events or a dump.
    Streaming,
    /// Being closed.
    Closing,
}

/// memcached's name for each [`ClientState`].
const STATE_NAMES: [(ClientState, &str); 8] = [
    (ClientState::New, "conn_new_cmd"),
    (ClientState::Reading, "conn_read"),
    (ClientState::ReadingValue, "conn_nread"),
    (ClientState::Discarding, "conn_swallow"),
    (ClientState::Executing, "conn_parse_cmd"),
    (ClientState::Holding, "conn_mwrite"),
    (ClientState::Streaming, "conn_watch"),
    (ClientState::Closing, "conn_closing"),
];

/// One line of `stats conns`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClientLine {
    /// The file descriptor, unique among the lines.
    pub socket: RawFd,
    /// The worker that serves the connection; `None` for listeners.
    pub worker: Option<u16>,
    /// Whether this is a UDP socket, which serves many clients.
    pub is_udp: bool,
    /// memcached's name for the connection's state.
    pub state: &'static str,
    /// Address of the client, or the local address of a listener.
    pub address: String,
    /// Local address of the connection; `None` for listeners.
    pub listen_address: Option<String>,
    /// Seconds since the last received byte; `None` for listeners.
    pub idle_seconds: Option<u32>,
}

impl Clients {
    /// Creates an empty list for a node with `workers` workers.
    pub fn new(workers: u16) -> Self {
        let workers = (0..workers).map(|_| CachePadded::new(WorkerClients::default())).collect();
        Self {
            workers,
            cores: AtomicUsize::new(usize::MAX),
            listeners: Mutex::default(),
            datagram_sockets: Mutex::default(),
        }
    }

    /// Returns the number of connections of the whole node.
    pub fn count(&self) -> u32 {
        self.workers.iter().map(|worker| worker.count.load(Ordering::Relaxed)).sum()
    }

    /// Sets the number of cores that the process may use. No more workers than that get new
    /// connections: others would just take turns with them, with more wake-ups and smaller batches.
    pub fn set_cores(&self, cores: usize) {
        self.cores.store(if cores == 0 { usize::MAX } else { cores }, Ordering::Relaxed);
    }

    /// Assigns a new connection to the worker with the fewest connections, and returns that worker.
    pub fn assign(&self) -> u16 {
        let serving = self.cores.load(Ordering::Relaxed);
        let counts =
            self.workers.iter().take(serving).map(|worker| worker.count.load(Ordering::Relaxed));
        let (worker, _) =
            counts.enumerate().min_by_key(|(_, count)| *count).expect("a node has a worker");
        self.workers[worker].count.fetch_add(1, Ordering::Relaxed);
        worker as u16
    }

    /// Subtracts a connection from the count of `worker`.
    pub fn unassign(&self, worker: u16) {
        self.workers[usize::from(worker)].count.fetch_sub(1, Ordering::Relaxed);
    }

    /// Adds the connection that `worker` stores at `index` of its table.
    pub fn add(&self, worker: u16, index: u32, socket: RawFd, now_seconds: u32) -> Arc<ClientInfo> {
        let client = Arc::new(ClientInfo {
            socket,
            worker,
            state: AtomicU8::new(ClientState::New as u8),
            active_seconds: AtomicU32::new(now_seconds),
        });
        let mut list = self.list(worker);
        let index = index as usize;
        if list.len() <= index {
            list.resize(index + 1, None);
        }
        list[index] = Some(Arc::clone(&client));
        client
    }

    /// Removes a connection from the list and the count. Call this before its socket is closed.
    pub fn remove(&self, worker: u16, index: u32) {
        self.list(worker)[index as usize] = None;
        self.unassign(worker);
    }

    /// Returns the descriptor of a connection, or of the worker's UDP socket; 0 if there is none.
    pub fn socket(&self, worker: u16, connection_id: ConnectionId) -> RawFd {
        if matches!(Endpoint::of(connection_id), Endpoint::Datagram(_)) {
            let sockets =
                self.datagram_sockets.lock().expect("no thread panics while it holds the lock");
            return sockets
                .iter()
                .find(|(number, _)| *number == worker)
                .map_or(0, |(_, socket)| *socket);
        }
        let index = connection_id.connection;
        self.list(worker)
            .get(index as usize)
            .and_then(Option::as_ref)
            .map_or(0, |client| client.socket)
    }

    /// Adds a listener.
    pub fn add_listener(&self, socket: RawFd) {
        self.listeners.lock().expect("no thread panics while it holds the lock").push(socket);
    }

    /// Adds a UDP socket of `worker`.
    pub fn add_udp_socket(&self, worker: u16, socket: RawFd) {
        self.datagram_sockets
            .lock()
            .expect("no thread panics while it holds the lock")
            .push((worker, socket));
    }

    /// Removes all listeners. Call this before their sockets are closed.
    pub fn remove_listeners(&self) {
        self.listeners.lock().expect("no thread panics while it holds the lock").clear();
    }

    /// Returns all connections and listeners. Cost: two system calls per line, during which the
    /// line's worker cannot open or close connections.
    pub fn lines(&self, now_seconds: u32) -> Vec<ClientLine> {
        let listeners = self.listeners.lock().expect("no thread panics while it holds the lock");
        let mut lines: Vec<ClientLine> =
            listeners.iter().map(|socket| listener_line(*socket)).collect();
        drop(listeners);
        let sockets =
            self.datagram_sockets.lock().expect("no thread panics while it holds the lock");
        lines.extend(sockets.iter().map(|(worker, socket)| udp_line(*worker, *socket)));
        drop(sockets);
        for worker in 0..self.workers.len() as u16 {
            let list = self.list(worker);
            lines.extend(list.iter().flatten().map(|client| client.line(now_seconds)));
        }
        lines
    }

    fn list(&self, worker: u16) -> MutexGuard<'_, Vec<Option<Arc<ClientInfo>>>> {
        self.workers[usize::from(worker)]
            .list
            .lock()
            .expect("no thread panics while it holds the lock")
    }
}

impl ClientInfo {
    /// Records that a byte was received. Stores only if the second has changed.
    #[inline]
    pub fn mark_active(&self, now_seconds: u32) {
        if self.active_seconds.load(Ordering::Relaxed) != now_seconds {
            self.active_seconds.store(now_seconds, Ordering::Relaxed);
        }
    }

    /// Sets the connection's state.
    #[inline]
    pub fn mark(&self, state: ClientState) {
        self.state.store(state as u8, Ordering::Relaxed);
    }

    /// Returns the seconds since the last received byte.
    pub fn idle_seconds(&self, now_seconds: u32) -> u32 {
        now_seconds.saturating_sub(self.active_seconds.load(Ordering::Relaxed))
    }

    fn line(&self, now_seconds: u32) -> ClientLine {
        let number = self.state.load(Ordering::Relaxed);
        let named = STATE_NAMES.into_iter().find(|(state, _)| *state as u8 == number);
        let (_, state) = named.expect("every state has a name");
        ClientLine {
            socket: self.socket,
            worker: Some(self.worker),
            is_udp: false,
            state,
            address: address(self.socket, SocketEnd::Peer),
            listen_address: Some(address(self.socket, SocketEnd::Local)),
            idle_seconds: Some(self.idle_seconds(now_seconds)),
        }
    }
}

fn listener_line(socket: RawFd) -> ClientLine {
    let address = address(socket, SocketEnd::Local);
    ClientLine {
        socket,
        worker: None,
        is_udp: false,
        state: "conn_listening",
        address,
        listen_address: None,
        idle_seconds: None,
    }
}

fn udp_line(worker: u16, socket: RawFd) -> ClientLine {
    // The kernel reports TCP and UDP addresses in the same form.
    let address = address(socket, SocketEnd::Local).replacen("tcp", "udp", 1);
    ClientLine {
        worker: Some(worker),
        is_udp: true,
        state: "conn_read",
        address,
        ..listener_line(socket)
    }
}

/// Formats an address as memcached does.
fn address(socket: RawFd, end: SocketEnd) -> String {
    match sys::socket_address(socket, end) {
        Some(v4) if v4.is_ipv4() => format!("tcp:{v4}"),
        Some(v6) => format!("tcp6:[{}]:{}", v6.ip(), v6.port()),
        None => match sys::socket_path(socket) {
            Some(path) => format!("unix:{}", path.display()),
            None => "unix".to_owned(),
        },
    }
}

#[cfg(test)]
mod tests {
    use super::Clients;

    #[test]
    fn a_new_connection_goes_to_the_worker_with_the_fewest() {
        let clients = Clients::new(3);
        let mut counts = [0; 3];
        for _ in 0..30 {
            counts[usize::from(clients.assign())] += 1;
        }
        assert_eq!(counts, [10; 3]);
        assert_eq!(clients.count(), 30);
        clients.unassign(1);
        assert_eq!(clients.assign(), 1);
    }

    #[test]
    fn connections_go_to_no_more_workers_than_there_are_cores() {
        let clients = Clients::new(3);
        clients.set_cores(1);
        assert_eq!([(); 2].map(|()| clients.assign()), [0, 0]);
        clients.set_cores(2);
        assert_eq!([(); 4].map(|()| clients.assign()), [1, 1, 0, 1]);
        clients.set_cores(8);
        assert_eq!([(); 4].map(|()| clients.assign()), [2, 2, 2, 0]);
    }
}
