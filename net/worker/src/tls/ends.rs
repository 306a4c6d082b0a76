//! Abstracts over the client and the server side of a TLS connection.

use ringcache_uring::driver::Outgoing;
use rustls::CommonState;
use rustls::client::{ClientConnectionData, UnbufferedClientConnection};
use rustls::server::{ServerConnectionData, UnbufferedServerConnection};
use rustls::unbuffered::UnbufferedStatus;

use super::{Channel, ChannelError};

/// One of rustls' two unbuffered connection types, which have the same operations.
pub trait TlsEnd: Send {
    /// The state that rustls keeps only for this side.
    type Data;

    /// Processes records until rustls needs an action; see its `process_tls_records`.
    fn process<'c, 'i>(&'c mut self, records: &'i mut [u8])
    -> UnbufferedStatus<'c, 'i, Self::Data>;

    /// Returns the state that both sides have.
    fn state(&self) -> &CommonState;
}

impl TlsEnd for UnbufferedClientConnection {
    type Data = ClientConnectionData;

    fn process<'c, 'i>(
        &'c mut self,
        records: &'i mut [u8],
    ) -> UnbufferedStatus<'c, 'i, Self::Data> {
        self.process_tls_records(records)
    }

    fn state(&self) -> &CommonState {
        self
    }
}

impl TlsEnd for UnbufferedServerConnection {
    type Data = ServerConnectionData;

    fn process<'c, 'i>(
        &'c mut self,
        records: &'i mut [u8],
    ) -> UnbufferedStatus<'c, 'i, Self::Data> {
        self.process_tls_records(records)
    }

    fn state(&self) -> &CommonState {
        self
    }
}

/// An established channel of either side, for connections between nodes, where it no longer matters
/// which node connected.
pub trait EstablishedChannel: Send {
    /// See [`Channel::handle_bytes`].
    fn decrypt(
        &mut self,
        received: &mut [u8],
        take: &mut dyn FnMut(&[u8]),
    ) -> Result<(), ChannelError>;

    /// See [`Channel::encrypt`].
    fn encrypt(
        &mut self,
        plain: &mut Outgoing,
        most: usize,
        into: &mut Vec<u8>,
    ) -> Result<usize, ChannelError>;

    /// See [`Channel::has_ended`].
    fn has_ended(&self) -> bool;

    /// See [`Channel::has_unsent`].
    fn has_unsent(&self) -> bool;

    /// See [`Channel::take_unsent`].
    fn take_unsent(&mut self) -> Vec<u8>;
}

impl<E: TlsEnd> EstablishedChannel for Channel<E> {
    fn decrypt(
        &mut self,
        received: &mut [u8],
        take: &mut dyn FnMut(&[u8]),
    ) -> Result<(), ChannelError> {
        self.handle_bytes(received, take)
    }

    fn encrypt(
        &mut self,
        plain: &mut Outgoing,
        most: usize,
        into: &mut Vec<u8>,
    ) -> Result<usize, ChannelError> {
        Channel::encrypt(self, plain, most, into)
    }

    fn has_ended(&self) -> bool {
        Channel::has_ended(self)
    }

    fn has_unsent(&self) -> bool {
        Channel::has_unsent(self)
    }

    fn take_unsent(&mut self) -> Vec<u8> {
        Channel::take_unsent(self)
    }
}
