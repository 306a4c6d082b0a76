//! TLS between a ring and a session or link: received bytes become requests or frames, and replies
//! become bytes to send. A [`Channel`] has no socket, clock or thread.
//!
//! ```text
//! received --> handle_bytes --> plaintext, record by record --> session, link
//! sent     <-- encrypt      <-- output                      <--
//! ```
//!
//! Both ends of a connection use the same channel type ([`ends`]). Connections of clients use the
//! server end; connections between nodes use both. Records are decrypted in place, and only an
//! incomplete one is buffered. rustls implements the protocol and makes two small allocations for
//! each received and each sent record.

use std::mem;
use std::sync::Arc;

use ringcache_uring::driver::Outgoing;
use rustls::client::UnbufferedClientConnection;
use rustls::crypto::CryptoProvider;
use rustls::pki_types::ServerName;
use rustls::server::UnbufferedServerConnection;
use rustls::unbuffered::{
    ConnectionState, EncodeError, EncodeTlsData, EncryptError, UnbufferedStatus, WriteTraffic,
};
use rustls::{ClientConfig, ProtocolVersion, ServerConfig};

use crate::limits::{
    TLS_INCOMPLETE_BYTES_MAX, TLS_RECORD_BYTES, TLS_RECORD_FRAME_BYTES, TLS_RECORDS_MAX,
};
use ends::TlsEnd;

pub mod ends;
pub mod handshake;
#[cfg(test)]
pub(crate) mod tests;

/// First byte of a TLS handshake record, the first one that a client sends.
pub const HANDSHAKE_RECORD: u8 = 0x16;
/// First byte of a TLS alert record.
const ALERT_RECORD: u8 = 0x15;

/// The cryptography of all of a node's TLS connections.
#[expect(deprecated, reason = "`ring` has no post-quantum key exchange: docs/decisions/0009")]
pub fn crypto_provider() -> CryptoProvider {
    rustls::crypto::ring::default_provider()
}

/// An error that ends a TLS connection: the peer violated the protocol, or received data was
/// modified.
#[derive(Clone, Debug, thiserror::Error)]
pub enum ChannelError {
    /// The error of rustls, for the log. The unsent bytes contain an alert for the peer.
    #[error("{}", explain(.0))]
    Protocol(#[from] rustls::Error),
    /// There are no keys yet, or they have encrypted as many records as is safe.
    #[error("TLS keys are missing or exhausted")]
    NoKeys,
    /// A handshake message after the handshake has more fragments than is valid.
    #[error("a handshake message is too long")]
    TooLong,
}

/// The TLS state of one connection. `E`: client or server end.
pub struct Channel<E = UnbufferedServerConnection> {
    connection: E,
    /// The start of an incomplete received record. Idle connections have none.
    incomplete: Vec<u8>,
    /// Encrypted but unsent handshake messages, key updates and alerts.
    unsent: Vec<u8>,
    /// Whether the peer has closed its sending side.
    has_ended: bool,
    /// Number of records encrypted with keys that are never renewed (TLS 1.2).
    tls12_records: u64,
    /// Whether an error occurred. Calling rustls again would only return it again.
    is_broken: bool,
}

impl Channel<UnbufferedServerConnection> {
    /// Creates the server end of an accepted connection.
    pub fn accept(config: Arc<ServerConfig>) -> Result<Self, ChannelError> {
        Ok(Self::new(UnbufferedServerConnection::new(config)?))
    }
}

impl Channel<UnbufferedClientConnection> {
    /// Creates the client end of a connection to `name`, for which the server's certificate must be
    /// valid. [`Channel::take_unsent`] returns its first message.
    pub fn dial(
        config: Arc<ClientConfig>,
        name: ServerName<'static>,
    ) -> Result<Self, ChannelError> {
        let mut channel = Self::new(UnbufferedClientConnection::new(config, name)?);
        channel.handle_bytes(&mut [], |_| {})?;
        Ok(channel)
    }
}

impl<E: TlsEnd> Channel<E> {
    fn new(connection: E) -> Self {
        let (incomplete, unsent) = (Vec::new(), Vec::new());
        Self {
            connection,
            incomplete,
            unsent,
            has_ended: false,
            tls12_records: 0,
            is_broken: false,
        }
    }

    /// Decrypts received bytes in place and calls `take` with the plaintext of each record.
    ///
    /// Errors: the connection has failed. Send the unsent bytes, which contain an alert, and close
    /// it.
    pub fn handle_bytes(
        &mut self,
        received: &mut [u8],
        take: impl FnMut(&[u8]),
    ) -> Result<(), ChannelError> {
        if self.is_broken {
            return Ok(());
        }
        if self.incomplete.is_empty() {
            let taken = self.decrypt_records(received, take)?;
            self.incomplete.extend_from_slice(&received[taken..]);
            return self.check_incomplete();
        }
        self.incomplete.extend_from_slice(received);
        let mut incomplete = mem::take(&mut self.incomplete);
        let taken = self.decrypt_records(&mut incomplete, take)?;
        if taken < incomplete.len() {
            incomplete.drain(..taken);
            self.incomplete = incomplete;
        }
        self.check_incomplete()
    }

    /// After the handshake only an incomplete record is buffered. rustls buffers more only for a
    /// fragmented message, and limits its length but not the padding of its fragments.
    fn check_incomplete(&mut self) -> Result<(), ChannelError> {
        if self.incomplete.len() <= TLS_INCOMPLETE_BYTES_MAX || self.is_handshaking() {
            return Ok(());
        }
        (self.incomplete, self.is_broken) = (Vec::new(), true);
        Err(ChannelError::TooLong)
    }

    /// Decrypts the complete records of `bytes` and returns the number of bytes processed.
    fn decrypt_records(
        &mut self,
        bytes: &mut [u8],
        mut take: impl FnMut(&[u8]),
    ) -> Result<usize, ChannelError> {
        let Self { connection, unsent, has_ended, is_broken, .. } = self;
        let mut at = 0;
        loop {
            let UnbufferedStatus { mut discard, state } = connection.process(&mut bytes[at..]);
            let mut is_last = false;
            match state {
                Ok(ConnectionState::ReadTraffic(mut traffic)) => {
                    while let Some(record) = traffic.next_record() {
                        let record = record.inspect_err(|_| *is_broken = true)?;
                        discard += record.discard;
                        take(record.payload);
                    }
                }
                Ok(ConnectionState::EncodeTlsData(data)) => encode(data, unsent),
                Ok(ConnectionState::TransmitTlsData(data)) => data.done(),
                Ok(ConnectionState::PeerClosed) => *has_ended = true,
                // Early data is never enabled, and new states of later rustls versions are opt-in.
                Ok(_) => is_last = true,
                Err(error) => {
                    encode_alert(connection, &mut bytes[at + discard..], unsent);
                    *is_broken = true;
                    return Err(error.into());
                }
            }
            at += discard;
            if is_last {
                return Ok(at);
            }
        }
    }

    /// Appends the unsent bytes to `into`, then encrypts at most `most` bytes of `plain` and marks
    /// them as sent in `plain`. Returns the number of plaintext bytes consumed.
    pub fn encrypt(
        &mut self,
        plain: &mut Outgoing,
        most: usize,
        into: &mut Vec<u8>,
    ) -> Result<usize, ChannelError> {
        into.append(&mut self.unsent);
        let mut encrypted = 0;
        self.with_traffic(into, |traffic, into| {
            for piece in plain.pieces() {
                for part in piece[..piece.len().min(most - encrypted)].chunks(TLS_RECORD_BYTES) {
                    encrypt_record(traffic, part, into)?;
                    encrypted += part.len();
                }
            }
            Ok(())
        })?;
        plain.advance(encrypted);
        if self.connection.state().protocol_version() == Some(ProtocolVersion::TLSv1_2) {
            self.tls12_records += (into.len() / TLS_RECORD_BYTES + 1) as u64;
        }
        Ok(encrypted)
    }

    /// Whether the connection should be closed, because its TLS 1.2 keys have encrypted the maximum
    /// number of records.
    pub fn is_exhausted(&self) -> bool {
        self.tls12_records >= TLS_RECORDS_MAX
    }

    /// Whether an error occurred. Nothing can be encrypted any more.
    pub fn is_broken(&self) -> bool {
        self.is_broken
    }

    /// Encrypts the `close_notify` alert. Nothing may be sent after it.
    pub fn send_close_notify(&mut self, into: &mut Vec<u8>) -> Result<(), ChannelError> {
        into.append(&mut self.unsent);
        self.with_traffic(into, |traffic, into| {
            let at = into.len();
            into.resize(at + TLS_RECORD_FRAME_BYTES, 0);
            let written =
                traffic.queue_close_notify(&mut into[at..]).map_err(|_| ChannelError::NoKeys)?;
            into.truncate(at + written);
            Ok(())
        })
    }

    /// Calls `call` once rustls can encrypt; its own pending messages are sent first.
    fn with_traffic<F>(&mut self, into: &mut Vec<u8>, mut call: F) -> Result<(), ChannelError>
    where
        F: FnMut(&mut WriteTraffic<'_, E::Data>, &mut Vec<u8>) -> Result<(), ChannelError>,
    {
        while !self.is_broken {
            // rustls remembers how much of the buffered bytes it has seen, and needs the same bytes
            // again.
            let UnbufferedStatus { discard, state } = self.connection.process(&mut self.incomplete);
            let done = match state.inspect_err(|_| self.is_broken = true)? {
                ConnectionState::WriteTraffic(mut traffic) => Some(call(&mut traffic, into)),
                ConnectionState::EncodeTlsData(data) => {
                    encode(data, into);
                    None
                }
                ConnectionState::TransmitTlsData(data) => {
                    data.done();
                    None
                }
                ConnectionState::PeerClosed => None,
                _ => Some(Err(ChannelError::NoKeys)),
            };
            self.incomplete.drain(..discard);
            if let Some(result) = done {
                return result;
            }
        }
        Err(ChannelError::NoKeys)
    }

    /// Whether the handshake is incomplete.
    pub fn is_handshaking(&self) -> bool {
        self.connection.state().is_handshaking()
    }

    /// Whether the handshake created a new session instead of resuming one.
    pub fn is_new_session(&self) -> bool {
        self.connection.state().handshake_kind() != Some(rustls::HandshakeKind::Resumed)
    }

    /// Capacity of the buffers in bytes.
    pub fn buffered_bytes(&self) -> usize {
        self.incomplete.capacity() + self.unsent.capacity()
    }

    /// Whether the peer has closed its sending side.
    pub fn has_ended(&self) -> bool {
        self.has_ended
    }

    /// Number of buffered bytes of an incomplete record.
    pub fn incomplete_bytes(&self) -> usize {
        self.incomplete.len()
    }

    /// Whether there are unsent TLS messages.
    pub fn has_unsent(&self) -> bool {
        !self.unsent.is_empty()
    }

    /// Removes and returns the unsent TLS messages.
    pub fn take_unsent(&mut self) -> Vec<u8> {
        mem::take(&mut self.unsent)
    }
}

/// Writes a TLS message that rustls creates.
fn encode<D>(mut data: EncodeTlsData<'_, D>, into: &mut Vec<u8>) {
    let at = into.len();
    if let Err(EncodeError::InsufficientSize(size)) = data.encode(&mut []) {
        into.resize(at + size.required_size, 0);
        let written = data.encode(&mut into[at..]).expect("the buffer has the required size");
        into.truncate(at + written);
    }
}

/// Writes the alert for the peer after an error, if there is one.
fn encode_alert(connection: &mut impl TlsEnd, rest: &mut [u8], into: &mut Vec<u8>) {
    if let Ok(ConnectionState::EncodeTlsData(data)) = connection.process(rest).state {
        encode(data, into);
    }
}

fn encrypt_record<D>(
    traffic: &mut WriteTraffic<'_, D>,
    plain: &[u8],
    into: &mut Vec<u8>,
) -> Result<(), ChannelError> {
    let at = into.len();
    into.resize(at + plain.len() + TLS_RECORD_FRAME_BYTES, 0);
    let written = match traffic.encrypt(plain, &mut into[at..]) {
        // A key update may precede the record and need more space.
        Err(EncryptError::InsufficientSize(size)) => {
            into.resize(at + size.required_size, 0);
            traffic.encrypt(plain, &mut into[at..])
        }
        result => result,
    };
    into.truncate(at + written.map_err(|_| ChannelError::NoKeys)?);
    Ok(())
}

/// Describes why a verification failed and, if known, how to solve the problem.
pub fn explain(error: &rustls::Error) -> String {
    let text = error.to_string();
    // The reasons that webpki reports are not part of rustls' API.
    if text.contains("UnsupportedCertVersion") {
        let advice = "sign it again with `openssl x509 -req -extfile FILE`, where FILE has the \
                      line `basicConstraints=CA:FALSE`";
        return format!("the certificate has version 1, and version 3 is needed: {advice}");
    }
    text
}
