//! The encryption of a client connection: decrypts its requests and encrypts its replies.
//!
//! A connection arrives here after its handshake. Replies are encrypted when they are sent, one
//! send at a time, so that a large value does not need twice its size in memory.

use ringcache_protocol::observe::Streams;
use ringcache_protocol::observe::events::WatchEvent;
use ringcache_uring::connection::ConnectionId;
use ringcache_uring::driver::Outgoing;

use super::budget::HeldMemory;
use super::spare::SpareOutputs;
use crate::tls::{Channel, ChannelError};
use crate::worker::Local;

/// The additional state of an encrypted connection.
pub struct ClientTls {
    channel: Box<Channel>,
    /// Replies that are only partly encrypted. Newer replies of the connection follow them.
    plain: Option<Box<Outgoing>>,
}

impl ClientTls {
    pub fn new(channel: Box<Channel>) -> Box<Self> {
        Box::new(Self { channel, plain: None })
    }

    /// Whether data waits to be sent, in addition to the output of the connection.
    pub fn has_unsent(&self) -> bool {
        self.plain.is_some() || self.channel.has_unsent()
    }

    pub fn memory(&self) -> HeldMemory {
        let own = HeldMemory { buffers: self.channel.buffered_bytes(), pinned: 0 };
        self.plain.as_deref().map_or(own, |plain| own + HeldMemory::of(plain))
    }

    /// The bytes of earlier replies that have yet to be encrypted.
    pub fn plain_bytes(&self) -> usize {
        self.plain.as_deref().map_or(0, Outgoing::unsent_bytes)
    }

    /// Frees the replies that have been encrypted.
    pub fn compact(&mut self) {
        if let Some(plain) = &mut self.plain {
            plain.compact();
        }
    }

    /// The last bytes of a connection whose replies have all been encrypted.
    pub fn close_notification(&mut self) -> Option<Vec<u8>> {
        let mut last = Vec::new();
        (self.plain.is_none() && self.channel.send_close_notify(&mut last).is_ok()).then_some(last)
    }

    /// Whether the connection has had a TLS error.
    pub fn is_broken(&self) -> bool {
        self.channel.is_broken()
    }

    /// Whether the client has ended the TLS session.
    pub fn has_ended(&self) -> bool {
        self.channel.has_ended()
    }

    pub fn has_partial_record(&self) -> bool {
        self.channel.incomplete_bytes() > 0
    }

    /// Whether the keys must not encrypt many more records.
    pub fn is_exhausted(&self) -> bool {
        self.channel.is_exhausted()
    }

    /// Decrypts `received` in place, and passes each record to `take`, or all of them at once with
    /// `joins_records`. Also returns the number of bytes passed, which an error may follow.
    pub fn decrypt(
        &mut self,
        received: &mut [u8],
        joins_records: bool,
        mut take: impl FnMut(&[u8]),
    ) -> (usize, Result<(), ChannelError>) {
        let (mut bytes, mut joined) = (0, Vec::new());
        let result = self.channel.handle_bytes(received, |plain| {
            bytes += plain.len();
            if joins_records { joined.extend_from_slice(plain) } else { take(plain) }
        });
        if !joined.is_empty() {
            take(&joined);
        }
        (bytes, result)
    }

    /// Appends the data of the next send to `into`: the rest of earlier replies, or else `output`.
    /// Returns the number of plain bytes, at most `bytes_max`.
    pub fn encrypt(
        &mut self,
        output: &mut Option<Box<Outgoing>>,
        bytes_max: usize,
        into: &mut Vec<u8>,
        spare: &mut SpareOutputs,
    ) -> Result<usize, ChannelError> {
        let plain = self.plain.take().or_else(|| output.take());
        // After an error, only the alert is sent: later replies cannot be encrypted.
        let Some(mut plain) = plain.filter(|_| !self.channel.is_broken()) else {
            *output = None;
            into.append(&mut self.channel.take_unsent());
            return Ok(0);
        };
        let bytes = self.channel.encrypt(&mut plain, bytes_max, into)?;
        if plain.unsent_bytes() > 0 {
            self.plain = Some(plain);
        } else {
            spare.put(plain);
        }
        Ok(bytes)
    }
}

/// Counts a TLS error, and reports it to watchers and in the log.
pub fn log_error(local: &Local, connection_id: ConnectionId, error: &ChannelError) {
    let Local { shared, number, .. } = local;
    if shared.sessions.observers.wants(Streams::CONNEVENTS) {
        let socket = shared.clients.socket(*number, connection_id);
        shared.sessions.observers.emit(*number, &WatchEvent::TlsError { socket, reason: error });
    }
    local.counters().ssl_proto_errors.add(1);
    if let Some(unlogged) = shared.tls_warnings.admit(local.now.seconds) {
        let connection = connection_id.connection;
        tracing::warn!(connection, unlogged, "TLS connection failed: {error}");
    }
}
