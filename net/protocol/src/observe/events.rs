//! Events for watchers, and their text in memcached's format.

use std::fmt::Display;
use std::io::Write;
use std::net::SocketAddr;

use ringcache_engine::{EvictedRecord, Lookup, Miss, Now, Outcome, Status, Store, StoreMode};

use super::Streams;
use crate::dump::push_encoded;

/// An event that `watch` can report.
pub enum WatchEvent<'e> {
    /// A key was read.
    Fetch {
        /// The key.
        key: &'e [u8],
        /// The result of the read.
        result: FetchResult,
        /// File descriptor of the connection.
        socket: i32,
    },
    /// A store was executed.
    Store {
        /// The key.
        key: &'e [u8],
        /// The store command; its value may be missing.
        store: &'e Store<'e>,
        /// Length of the sent value in bytes.
        value_bytes: usize,
        /// The outcome.
        outcome: &'e Outcome,
        /// The time of the store.
        now: Now,
        /// File descriptor of the connection.
        socket: i32,
    },
    /// A record was deleted.
    Delete {
        /// The key.
        key: &'e [u8],
        /// The outcome.
        outcome: &'e Outcome,
    },
    /// A record was evicted.
    Evict(&'e EvictedRecord, Now),
    /// A connection was opened.
    Open(Peer),
    /// A connection was closed.
    Close(Peer, CloseReason),
    /// A TLS handshake failed, or received data could not be decrypted.
    TlsError {
        /// File descriptor of the connection.
        socket: i32,
        /// The error.
        reason: &'e dyn Display,
    },
}

/// The result of a read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FetchResult {
    /// A value was found.
    Found {
        /// Length of the value in bytes.
        value_bytes: usize,
    },
    /// No value was found.
    Missing(Miss),
}

/// The other end of a connection.
pub struct Peer {
    /// The address; `None` for a Unix socket or a connection that is already closed.
    pub address: Option<SocketAddr>,
    /// File descriptor.
    pub socket: i32,
}

/// The reason why a connection was closed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CloseReason {
    /// The connection failed, or the client violated the protocol.
    Error,
    /// The client closed it.
    Normal,
    /// It was idle for longer than `-o idle_timeout`.
    IdleTimeout,
    /// It stalled while holding memory that other connections needed.
    Silent,
    /// The node is shutting down.
    Shutdown,
}

impl FetchResult {
    /// Converts the result of a lookup.
    pub fn found(found: &Lookup<'_>) -> Self {
        match found {
            Lookup::Hit(record) => FetchResult::Found { value_bytes: record.value_bytes() },
            Lookup::Miss(miss) => FetchResult::Missing(*miss),
        }
    }

    /// Converts the outcome of a write that also reads, such as a touch.
    pub(super) fn of(outcome: &Outcome) -> Self {
        match outcome.status {
            Status::NotFound => FetchResult::Missing(Miss::Absent),
            _ => FetchResult::Found { value_bytes: outcome.value_bytes as usize },
        }
    }
}

impl WatchEvent<'_> {
    pub(super) fn stream(&self) -> Streams {
        match self {
            WatchEvent::Fetch { .. } => Streams::FETCHERS,
            WatchEvent::Store { .. } => Streams::MUTATIONS,
            WatchEvent::Delete { .. } => Streams::DELETIONS,
            WatchEvent::Evict(..) => Streams::EVICTIONS,
            WatchEvent::Open(_) | WatchEvent::Close(..) | WatchEvent::TlsError { .. } => {
                Streams::CONNEVENTS
            }
        }
    }

    /// Appends the part of the line after the timestamp and the sequence number.
    fn push(&self, out: &mut Vec<u8>) {
        match self {
            WatchEvent::Fetch { key, result, socket } => push_fetch(key, *result, *socket, out),
            WatchEvent::Store { key, store, value_bytes, outcome, now, socket } => {
                let ttl = store.expiry.left(*now).unwrap_or(0);
                let (status, command) = (store_status(outcome.status), store_command(store));
                begin("item_store", key, out);
                end(
                    out,
                    format_args!(
                        "status={status} cmd={command} ttl={ttl} clsid=1 cfd={socket} \
                         size={value_bytes}"
                    ),
                );
            }
            WatchEvent::Delete { key, outcome } => {
                begin("deleted", key, out);
                end(out, format_args!("cmd=delete clsid=1 size={}", outcome.value_bytes));
            }
            WatchEvent::Evict(evicted, now) => {
                let fetch = if evicted.fetched { "yes" } else { "no" };
                let ttl = evicted.expiry.left(*now).map_or(-1, i64::from);
                begin("eviction", &evicted.key, out);
                let (idle, size) = (evicted.idle_seconds, evicted.value_bytes);
                end(out, format_args!("fetch={fetch} ttl={ttl} la={idle} clsid=1 size={size}"));
            }
            WatchEvent::Open(peer) => push_connection("conn_new", peer, None, out),
            WatchEvent::Close(peer, reason) => {
                push_connection("conn_close", peer, Some(*reason), out)
            }
            WatchEvent::TlsError { socket, reason } => {
                end(out, format_args!("type=conntlserr fd={socket} msg={reason}"));
            }
        }
    }
}

fn begin(kind: &str, key: &[u8], out: &mut Vec<u8>) {
    out.extend_from_slice(b"type=");
    out.extend_from_slice(kind.as_bytes());
    out.extend_from_slice(b" key=");
    push_encoded(key, out);
    out.push(b' ');
}

fn end(out: &mut Vec<u8>, rest: impl Display) {
    writeln!(out, "{rest}").expect("writing to a Vec cannot fail");
}

fn push_fetch(key: &[u8], result: FetchResult, socket: i32, out: &mut Vec<u8>) {
    let (status, class, size) = match result {
        FetchResult::Found { value_bytes } => ("found", 1, value_bytes),
        FetchResult::Missing(Miss::Absent) => ("not_found", 0, 0),
        FetchResult::Missing(Miss::Expired) => ("expired", 1, 0),
        FetchResult::Missing(Miss::Flushed) => ("flushed", 1, 0),
    };
    begin("item_get", key, out);
    end(out, format_args!("status={status} clsid={class} cfd={socket} size={size}"));
}

fn push_connection(kind: &str, peer: &Peer, reason: Option<CloseReason>, out: &mut Vec<u8>) {
    let (host, port, transport) = match peer.address {
        Some(address) => (address.ip().to_string(), address.port(), "tcp"),
        None => ("unix".to_owned(), 0, "local"),
    };
    let reason = match reason {
        None => "",
        Some(CloseReason::Error) => " reason=error",
        Some(CloseReason::Normal) => " reason=normal",
        Some(CloseReason::IdleTimeout) => " reason=idle_timeout",
        Some(CloseReason::Silent) => " reason=silent",
        Some(CloseReason::Shutdown) => " reason=shutdown",
    };
    let socket = peer.socket;
    end(
        out,
        format_args!(
            "type={kind} rip={host} rport={port} transport={transport}{reason} cfd={socket}"
        ),
    );
}

fn store_status(status: Status) -> &'static str {
    match status {
        Status::Stored | Status::Created => "stored",
        Status::Exists => "exists",
        Status::NotFound => "not_found",
        Status::TooLarge => "too_large",
        Status::NoMemory => "no_memory",
        _ => "not_stored",
    }
}

fn store_command(store: &Store<'_>) -> &'static str {
    match store.mode {
        StoreMode::Set if store.compare.is_some() => "cas",
        StoreMode::Set => "set",
        StoreMode::Add => "add",
        StoreMode::Replace => "replace",
        StoreMode::Append => "append",
        StoreMode::Prepend => "prepend",
    }
}

/// One worker's events from the current turn, not yet sent to the watchers.
pub(super) struct Events {
    text: Vec<u8>,
    /// The end of each event in `text`, and its stream.
    ends: Vec<(usize, Streams)>,
    bytes_max: usize,
    dropped: u64,
}

impl Events {
    pub(super) fn new(bytes_max: usize) -> Self {
        Self { text: Vec::new(), ends: Vec::new(), bytes_max, dropped: 0 }
    }

    pub(super) fn push(&mut self, event: &WatchEvent<'_>) {
        let before = self.text.len();
        event.push(&mut self.text);
        if self.text.len() > self.bytes_max {
            self.text.truncate(before);
            self.dropped += 1;
            return;
        }
        self.ends.push((self.text.len(), event.stream()));
    }

    /// Number of events that did not fit since the last call.
    pub(super) fn take_dropped(&mut self) -> u64 {
        std::mem::take(&mut self.dropped)
    }

    /// The text and stream of every event, in order.
    pub(super) fn iter(&self) -> impl Iterator<Item = (&[u8], Streams)> {
        let starts = std::iter::once(0).chain(self.ends.iter().map(|(end, _)| *end));
        starts.zip(&self.ends).map(|(start, (end, stream))| (&self.text[start..*end], *stream))
    }

    /// Removes all events and shrinks the list of offsets after a burst.
    pub(super) fn clear(&mut self) {
        self.text.clear();
        self.ends.clear();
        self.ends.shrink_to(1024);
    }
}
