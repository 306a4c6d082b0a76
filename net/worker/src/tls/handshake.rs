//! The TLS handshake of a client or a server, on byte buffers. The caller does the I/O.

use std::mem;
use std::sync::Arc;

use rustls::client::UnbufferedClientConnection;
use rustls::pki_types::ServerName;
use rustls::server::UnbufferedServerConnection;
use rustls::{ClientConfig, ServerConfig};

use super::ends::TlsEnd;
use super::{ALERT_RECORD, Channel, ChannelError, HANDSHAKE_RECORD};
use crate::limits::HANDSHAKE_BYTES_MAX;

/// A TLS connection during its handshake. Alternate [`Handshake::handle_bytes`] and
/// [`Handshake::take_unsent`] until [`Handshake::is_done`], send the remaining bytes, then call
/// [`Handshake::finish`].
pub struct Handshake<E = UnbufferedServerConnection> {
    channel: Channel<E>,
    /// Data that the peer sent directly after its last handshake message.
    early: Vec<u8>,
    received: usize,
}

/// Why a handshake failed.
#[derive(Clone, Debug, thiserror::Error)]
pub enum HandshakeError {
    /// The first byte does not belong to TLS: the peer does not use encryption.
    #[error("the received data is not TLS")]
    NotTls,
    /// See [`ChannelError`].
    #[error(transparent)]
    Broken(#[from] ChannelError),
    /// The peer sent more than [`HANDSHAKE_BYTES_MAX`].
    #[error("received more than {HANDSHAKE_BYTES_MAX} bytes")]
    TooLong,
    /// The peer closed the connection.
    #[error("the other end closed the connection during the handshake")]
    Closed,
}

impl Handshake<UnbufferedServerConnection> {
    /// Starts the handshake of an accepted connection.
    pub fn accept(config: Arc<ServerConfig>) -> Result<Self, ChannelError> {
        Ok(Self::new(Channel::accept(config)?))
    }
}

impl Handshake<UnbufferedClientConnection> {
    /// Starts the handshake of a connection to `name`. The first message is ready to send.
    pub fn dial(
        config: Arc<ClientConfig>,
        name: ServerName<'static>,
    ) -> Result<Self, ChannelError> {
        Ok(Self::new(Channel::dial(config, name)?))
    }
}

impl<E: TlsEnd> Handshake<E> {
    fn new(channel: Channel<E>) -> Self {
        Self { channel, early: Vec::new(), received: 0 }
    }

    /// Processes received bytes. Afterwards there may be bytes to send, even after an error.
    pub fn handle_bytes(&mut self, received: &mut [u8]) -> Result<(), HandshakeError> {
        let is_tls = |first: &u8| matches!(*first, HANDSHAKE_RECORD | ALERT_RECORD);
        if self.received == 0 && !received.first().is_none_or(is_tls) {
            return Err(HandshakeError::NotTls);
        }
        self.received += received.len();
        if self.received > HANDSHAKE_BYTES_MAX {
            return Err(HandshakeError::TooLong);
        }
        let early = &mut self.early;
        self.channel.handle_bytes(received, |plain| early.extend_from_slice(plain))?;
        if self.channel.has_ended() && !self.is_done() {
            Err(HandshakeError::Closed)
        } else {
            Ok(())
        }
    }

    /// Whether any byte was received. Otherwise the connection was probably a port check.
    pub fn has_begun(&self) -> bool {
        self.received > 0
    }

    /// Whether the handshake is complete. There may still be bytes to send.
    pub fn is_done(&self) -> bool {
        !self.channel.is_handshaking()
    }

    /// Returns the bytes to send.
    pub fn take_unsent(&mut self) -> Vec<u8> {
        self.channel.take_unsent()
    }

    /// Returns the channel and the data that the peer has already sent on it. Only valid if
    /// [`Handshake::is_done`].
    pub fn finish(mut self) -> (Channel<E>, Vec<u8>) {
        let early = mem::take(&mut self.early);
        (self.channel, early)
    }
}
