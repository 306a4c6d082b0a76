//! Blocking connections to other nodes: dialled or accepted, encrypted if there are certificates,
//! and authenticated by a greeting.
//!
//! ```text
//! TCP ---> TLS handshake ---> greeting ---> a link: the socket moves to a worker's ring
//!          (certificates)     (secret)      messages of a cluster: it moves to their thread
//!                                           anything else stays with the thread
//! ```

use std::collections::VecDeque;
use std::io::{self, ErrorKind, Read, Write};
use std::net::{Shutdown, TcpStream};
use std::os::fd::AsFd;
use std::time::{Duration, Instant};

use ringcache_replication::wire::frame::{self, FrameKind};
use ringcache_replication::wire::greeting::{Greeting, GreetingError, Hello, Purpose, versions};
use ringcache_uring::driver::Outgoing;
use ringcache_uring::limits::RECEIVE_BUFFER_BYTES;
use ringcache_uring::sys;
use ringcache_worker::limits::TLS_RECORD_BYTES;
use ringcache_worker::tls::ends::{EstablishedChannel, TlsEnd};
use ringcache_worker::tls::handshake::{Handshake, HandshakeError};
use rustls::pki_types::ServerName;

use crate::limits::{
    CLUSTER_ACKNOWLEDGE_TIME, CLUSTER_DIAL_TIME, LINK_DIAL_TIME, LINK_GREETING_TIME,
};
use credentials::Credentials;

pub mod admission;
pub mod credentials;
pub mod names;
pub mod port;

/// An idle connection is probed after this time, so that firewalls and NAT devices keep it.
const KEEPALIVE_IDLE: Duration = Duration::from_secs(10);
/// Pause between unanswered probes.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(2);
/// A connection ends after this number of unanswered probes; an urgent one after the first.
const KEEPALIVE_PROBES: u8 = 10;

/// The cause of an error if the other end has accepted the connection, but not introduced itself.
#[derive(Debug, thiserror::Error)]
#[error("the greeting timed out")]
pub struct GreetingTimeout;

/// An authenticated connection to another node. Reads and writes block for the time that
/// [`PeerStream::set_timeout`] sets.
///
/// Neither end sends a TLS `close_notify`: all data is in frames or lines, which show if they are
/// truncated.
pub struct PeerStream {
    socket: TcpStream,
    channel: Option<Box<dyn EstablishedChannel>>,
    /// Received bytes that have not been read.
    received: VecDeque<u8>,
    /// Deadline of the greeting.
    deadline: Option<Instant>,
}

impl PeerStream {
    /// Connects to `address`, HOST:PORT, introduces this node with `hello` and returns the other
    /// node's `Hello`.
    ///
    /// Errors: no connection; a certificate that is not valid for HOST; a greeting that failed or
    /// timed out.
    pub fn dial(
        address: &str,
        hello: Hello,
        credentials: &Credentials,
    ) -> io::Result<(Self, Hello)> {
        Self::dial_via(address, address, hello, credentials)
    }

    /// Like [`PeerStream::dial`], but connects to `tunnel`, which leads to `address`.
    pub fn dial_via(
        tunnel: &str,
        address: &str,
        hello: Hello,
        credentials: &Credentials,
    ) -> io::Result<(Self, Hello)> {
        let connect = || Self::connect(tunnel, address, hello.purpose, credentials);
        let mut stream = connect()?;
        match stream.greet(Greeting::dial_with(hello, credentials.secrets())) {
            Ok(other) => Ok((stream, other)),
            // Other shards are requested only from nodes that have answered before.
            Err(error) if error.kind() == ErrorKind::UnexpectedEof && hello.shard == 0 => {
                let conflict = connect().ok().and_then(|stream| stream.probe_version(hello));
                Err(conflict.map_or(error, io::Error::other))
            }
            Err(error) => Err(error),
        }
    }

    /// Opens a connection that is ready for the greeting.
    fn connect(
        tunnel: &str,
        address: &str,
        purpose: Purpose,
        credentials: &Credentials,
    ) -> io::Result<Self> {
        let time = if is_urgent(purpose) { CLUSTER_DIAL_TIME } else { LINK_DIAL_TIME };
        let mut last_error = io::Error::new(ErrorKind::NotFound, "the host name has no address");
        for resolved in names::resolve(tunnel)? {
            match TcpStream::connect_timeout(&resolved, time) {
                Ok(socket) => {
                    let mut stream = Self::begin(socket)?;
                    stream.set_acknowledge_timeout(purpose)?;
                    if let Some(certificates) = &credentials.tls {
                        let handshake =
                            Handshake::dial(certificates.dialling(), server_name(address)?);
                        stream.tls_handshake(handshake.map_err(io::Error::other)?)?;
                    }
                    return Ok(stream);
                }
                Err(error) => last_error = error,
            }
        }
        Err(last_error)
    }

    /// Finds out whether a node that closes connections without an answer has another version.
    fn probe_version(mut self, hello: Hello) -> Option<GreetingError> {
        let mut prefix = [0; versions::PREFIX_BYTES];
        self.deadline = Some(Instant::now() + CLUSTER_DIAL_TIME);
        self.write_all(&versions::probe(hello)).and_then(|()| self.read_exact(&mut prefix)).ok()?;
        self.hang_up();
        versions::check_prefix(&prefix).err()
    }

    /// Authenticates an accepted connection and returns the other node's introduction.
    ///
    /// Errors: the other end is not a node, fails to authenticate, or times out.
    pub fn accept(
        socket: TcpStream,
        hello: Hello,
        credentials: &Credentials,
    ) -> io::Result<(Self, Hello)> {
        let mut stream = Self::begin(socket)?;
        if let Some(certificates) = &credentials.tls {
            stream.tls_handshake(
                Handshake::accept(certificates.accepting()).map_err(io::Error::other)?,
            )?;
        }
        let other = stream.greet(Greeting::accept_with(hello, credentials.secrets()))?;
        stream.set_acknowledge_timeout(other.purpose)?;
        Ok((stream, other))
    }

    fn begin(socket: TcpStream) -> io::Result<Self> {
        socket.set_nodelay(true)?;
        sys::set_keepalive(socket.as_fd(), KEEPALIVE_IDLE, KEEPALIVE_INTERVAL, KEEPALIVE_PROBES)?;
        socket.set_write_timeout(Some(LINK_GREETING_TIME))?;
        let deadline = Some(Instant::now() + LINK_GREETING_TIME);
        Ok(Self { socket, channel: None, received: VecDeque::new(), deadline })
    }

    /// Lets an urgent connection end soon after the network has failed.
    fn set_acknowledge_timeout(&self, purpose: Purpose) -> io::Result<()> {
        if is_urgent(purpose) {
            sys::set_acknowledge_timeout(self.socket.as_fd(), CLUSTER_ACKNOWLEDGE_TIME)?;
        }
        Ok(())
    }

    /// Completes a TLS handshake.
    fn tls_handshake<E: TlsEnd + 'static>(
        &mut self,
        mut handshake: Handshake<E>,
    ) -> io::Result<()> {
        let mut buffer = [0; RECEIVE_BUFFER_BYTES];
        loop {
            self.socket.write_all(&handshake.take_unsent())?;
            if handshake.is_done() {
                let (channel, early) = handshake.finish();
                self.channel = Some(Box::new(channel));
                self.received = early.into();
                return Ok(());
            }
            let result = match self.receive(&mut buffer)? {
                0 => Err(HandshakeError::Closed),
                count => handshake.handle_bytes(&mut buffer[..count]),
            };
            if let Err(failure) = result {
                let _ = self.socket.write_all(&handshake.take_unsent());
                self.hang_up();
                return Err(io::Error::new(
                    ErrorKind::InvalidData,
                    format!("TLS handshake failed: {failure}"),
                ));
            }
        }
    }

    /// Exchanges greetings until both ends are authenticated.
    fn greet(&mut self, mut greeting: Greeting) -> io::Result<Hello> {
        let mut buffer = [0; 512];
        loop {
            self.write_all(&greeting.take_unsent())?;
            let count = self.read(&mut buffer)?;
            if count == 0 {
                let reason = "the other node closed the connection: see its log";
                return Err(io::Error::new(ErrorKind::UnexpectedEof, reason));
            }
            let outcome = greeting.handle_bytes(&buffer[..count]);
            if let Err(GreetingError::Version(_)) = outcome {
                // The other end may have closed already; the version is the better error.
                let _ = self.write_all(&greeting.take_unsent());
                self.hang_up();
            }
            if let Some(other) = outcome.map_err(io::Error::other)? {
                self.write_all(&greeting.take_unsent())?;
                greeting
                    .into_early()
                    .into_iter()
                    .rev()
                    .for_each(|byte| self.received.push_front(byte));
                self.deadline = None;
                self.set_timeout(None)?;
                return Ok(other);
            }
        }
    }

    /// Waits for the first frame, which stays unread, so that an idle connection never reaches a
    /// worker.
    ///
    /// Errors: the frame is not of `kind`; the other end has closed the connection or timed out.
    pub fn await_frame(&mut self, kind: FrameKind) -> io::Result<()> {
        self.deadline = Some(Instant::now() + LINK_GREETING_TIME);
        while !frame::begins_with(self.received.make_contiguous(), kind)
            .map_err(|error| io::Error::new(ErrorKind::InvalidData, error))?
        {
            if self.receive_some()? == 0 {
                return Err(io::Error::new(ErrorKind::UnexpectedEof, "closed by the other end"));
            }
        }
        self.deadline = None;
        self.set_timeout(None)
    }

    /// Sets the timeout of reads and writes; `None`: no timeout.
    pub fn set_timeout(&self, timeout: Option<Duration>) -> io::Result<()> {
        self.socket.set_read_timeout(timeout)?;
        self.socket.set_write_timeout(timeout)
    }

    /// Closes the sending side, then waits a few seconds for the other end to close: closing a
    /// socket with unread input would discard what was sent last.
    pub fn hang_up(&mut self) {
        self.deadline.get_or_insert_with(|| Instant::now() + LINK_GREETING_TIME);
        let _ = self.socket.shutdown(Shutdown::Write);
        while matches!(self.receive(&mut [0; 512]), Ok(1..)) {}
    }

    /// Returns the socket, the TLS keys and the unread bytes, to continue on another thread.
    pub fn into_parts(self) -> (TcpStream, Option<Box<dyn EstablishedChannel>>, Vec<u8>) {
        (self.socket, self.channel, self.received.into())
    }

    /// Receives raw bytes; during a greeting only until its deadline.
    fn receive(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let timed_out = || match self.deadline {
            Some(_) => io::Error::new(ErrorKind::TimedOut, GreetingTimeout),
            None => io::Error::new(ErrorKind::TimedOut, "the other end does not respond"),
        };
        if let Some(deadline) = self.deadline {
            let left = deadline.saturating_duration_since(Instant::now());
            // A peer that keeps sending never hits the read timeout, so check the deadline too.
            if left.is_zero() {
                return Err(timed_out());
            }
            self.socket.set_read_timeout(Some(left))?;
        }
        let received = loop {
            match self.socket.read(buffer) {
                // A completion of this thread's io_uring interrupted the read.
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                received => break received,
            }
        };
        received.map_err(
            |error| {
                if error.kind() == ErrorKind::WouldBlock { timed_out() } else { error }
            },
        )
    }

    /// Receives and decrypts once. Returns the number of bytes on the wire; 0: the other end has
    /// closed.
    fn receive_some(&mut self) -> io::Result<usize> {
        let mut buffer = [0; RECEIVE_BUFFER_BYTES];
        let count = self.receive(&mut buffer)?;
        let Some(channel) = &mut self.channel else {
            self.received.extend(&buffer[..count]);
            return Ok(count);
        };
        let result =
            channel.decrypt(&mut buffer[..count], &mut |plain| self.received.extend(plain));
        // The reply to a key update, or an alert.
        self.socket.write_all(&channel.take_unsent())?;
        result.map_err(|broken| io::Error::new(ErrorKind::InvalidData, broken))?;
        Ok(if channel.has_ended() { 0 } else { count })
    }
}

impl Read for PeerStream {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if self.received.is_empty() && self.channel.is_none() {
            return self.receive(buffer);
        }
        while self.received.is_empty() && self.receive_some()? > 0 {}
        self.received.read(buffer)
    }
}

impl Write for PeerStream {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let Some(channel) = &mut self.channel else { return self.socket.write(bytes) };
        let mut plain = Outgoing::default();
        plain.output.push(&bytes[..bytes.len().min(TLS_RECORD_BYTES)]);
        let mut encrypted = Vec::new();
        let taken = channel
            .encrypt(&mut plain, TLS_RECORD_BYTES, &mut encrypted)
            .map_err(io::Error::other)?;
        self.socket.write_all(&encrypted)?;
        Ok(taken)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.socket.flush()
    }
}

/// Whether a connection needs short timeouts: it carries heartbeats, or clients wait for it.
fn is_urgent(purpose: Purpose) -> bool {
    matches!(purpose, Purpose::Cluster | Purpose::Forwarding | Purpose::Moving)
}

/// The host in HOST:PORT, for which the other node's certificate must be valid.
pub fn server_name(address: &str) -> io::Result<ServerName<'static>> {
    let host = address.rsplit_once(':').map_or(address, |(host, _)| host);
    let bare = host.strip_prefix('[').and_then(|host| host.strip_suffix(']')).unwrap_or(host);
    ServerName::try_from(bare.to_owned()).map_err(|_| {
        io::Error::new(
            ErrorKind::InvalidInput,
            format!("{host} is not a valid host name or address"),
        )
    })
}

#[cfg(test)]
mod tests {
    use super::server_name;

    #[test]
    fn a_certificate_must_match_the_dialled_name() {
        for (address, name) in [
            ("cache-1.example:12211", "cache-1.example"),
            ("10.0.0.1:1", "10.0.0.1"),
            ("[::1]:12211", "::1"),
            ("::1:12211", "::1"),
        ] {
            assert_eq!(server_name(address).unwrap().to_str(), name, "{address}");
        }
        for address in ["[fe80::1%eth0]:1", "a b:1", ":1"] {
            assert!(server_name(address).is_err(), "{address}");
        }
    }
}
