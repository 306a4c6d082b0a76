//! A connection to another node with its requests: one active receive, one send at a time, and a
//! close that waits until both have completed.

use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::rc::Rc;

use ringcache_uring::connection::ConnectionId;
use ringcache_uring::driver::{Driver, Outgoing, Received, ZeroCopy};
use ringcache_uring::sys;

use super::serving::Receiving;
use crate::tls::ends::EstablishedChannel;
use tls::PeerTls;

mod tls;

/// A connection to another node, independent of the protocol that runs on it. To close it, call
/// [`PeerConnection::start_closing`], then [`PeerConnection::cancel_requests`] until it returns
/// true, then [`PeerConnection::close`].
pub(super) struct PeerConnection {
    socket: OwnedFd,
    /// The TLS state, if the connection is encrypted.
    tls: Option<Box<PeerTls>>,
    /// A buffer for reuse.
    spare: Option<Box<Outgoing>>,
    send_in_flight: Option<u32>,
    /// Set for connections that send records in bulk.
    pub zero_copy: Option<Rc<ZeroCopy>>,
    receiving: Receiving,
    /// The reason why the connection is closing. The socket is closed when its kernel requests have
    /// completed.
    close_reason: Option<String>,
}

impl PeerConnection {
    /// Starts to receive. Without a `channel`, the connection is not encrypted.
    pub fn open(
        socket: OwnedFd,
        channel: Option<Box<dyn EstablishedChannel>>,
        connection_id: ConnectionId,
        driver: &mut Driver,
    ) -> Self {
        driver.receive(connection_id, socket.as_fd());
        let tls = channel.map(|channel| Box::new(PeerTls::new(channel)));
        Self {
            socket,
            tls,
            spare: None,
            send_in_flight: None,
            zero_copy: None,
            receiving: Receiving::On,
            close_reason: None,
        }
    }

    /// Starts to close the connection. Only the first reason is kept.
    pub fn start_closing(&mut self, reason: String) {
        self.close_reason.get_or_insert(reason);
    }

    /// Whether the connection is closing.
    pub fn is_closing(&self) -> bool {
        self.close_reason.is_some()
    }

    /// The reason why the connection is closing.
    pub fn close_reason(&self) -> Option<&str> {
        self.close_reason.as_deref()
    }

    /// Whether the other end has closed the connection, even if its data is still unread. Costs a
    /// system call.
    pub fn has_hung_up(&self) -> bool {
        sys::has_hung_up(self.socket.as_fd())
    }

    /// Whether all data has been sent.
    pub fn has_sent_all(&self) -> bool {
        self.send_in_flight.is_none() && self.tls.as_ref().is_none_or(|tls| !tls.has_unsent())
    }

    /// Handles the result of a receive. Passes the bytes to `take`, which returns an error if the
    /// connection must be closed because of them.
    pub fn handle_received(
        &mut self,
        connection_id: ConnectionId,
        received: Received,
        more: bool,
        driver: &mut Driver,
        mut take: impl FnMut(&[u8]) -> Result<(), String>,
    ) {
        // A paused receive is resumed by `apply_backpressure` instead.
        let resumes = !more && self.receiving == Receiving::On;
        if !more {
            self.receiving = Receiving::Off;
        }
        match received {
            Received::Bytes(chunk) => {
                let result = match &mut self.tls {
                    None => take(driver.bytes(&chunk)),
                    Some(tls) => tls.decrypt(driver.bytes_mut(&chunk), &mut take),
                };
                driver.release(chunk);
                if let Err(reason) = result {
                    self.start_closing(reason);
                }
            }
            Received::End => self.start_closing("closed by the other end".to_owned()),
            Received::Broken(number) => {
                self.start_closing(io::Error::from_raw_os_error(number).to_string())
            }
            Received::NoBuffer | Received::Canceled => {}
        }
        if resumes {
            self.apply_backpressure(connection_id, false, driver);
        }
    }

    /// Pauses receiving while the owner `is_full`, and resumes it afterwards.
    pub fn apply_backpressure(
        &mut self,
        connection_id: ConnectionId,
        is_full: bool,
        driver: &mut Driver,
    ) {
        match self.receiving {
            Receiving::On if is_full => {
                driver.stop_receiving(connection_id, self.socket.as_fd());
                self.receiving = Receiving::Stopping;
            }
            Receiving::Off if !is_full && !self.is_closing() => {
                driver.receive(connection_id, self.socket.as_fd());
                self.receiving = Receiving::On;
            }
            _ => {}
        }
    }

    /// Sends the contents of `output`, unless a send is in flight.
    pub fn send(
        &mut self,
        connection_id: ConnectionId,
        output: &mut Box<Outgoing>,
        driver: &mut Driver,
    ) {
        if self.send_in_flight.is_none()
            && let Some(outgoing) = self.next_outgoing(output)
        {
            self.start_send(connection_id, outgoing, driver);
        }
    }

    fn start_send(
        &mut self,
        connection_id: ConnectionId,
        outgoing: Box<Outgoing>,
        driver: &mut Driver,
    ) {
        self.send_in_flight = Some(match &self.zero_copy {
            Some(state) => driver.send_bulk(connection_id, self.socket.as_fd(), outgoing, state),
            None => driver.send(connection_id, self.socket.as_fd(), outgoing, false),
        });
    }

    /// Takes the next data to send.
    fn next_outgoing(&mut self, output: &mut Box<Outgoing>) -> Option<Box<Outgoing>> {
        if let Some(tls) = &mut self.tls {
            return tls.encrypt(output, &mut self.spare).unwrap_or_else(|error| {
                self.start_closing(error.to_string());
                None
            });
        }
        (output.unsent_bytes() > 0)
            .then(|| std::mem::replace(output, self.spare.take().unwrap_or_default()))
    }

    /// Handles the completion of a send, and sends the rest of a partial one.
    pub fn handle_sent(
        &mut self,
        connection_id: ConnectionId,
        mut outgoing: Box<Outgoing>,
        result: Result<usize, i32>,
        driver: &mut Driver,
    ) {
        self.send_in_flight = None;
        match result {
            Ok(_) | Err(libc::EAGAIN | libc::EINTR)
                if outgoing.unsent_bytes() > 0 && !self.is_closing() =>
            {
                self.start_send(connection_id, outgoing, driver);
                return;
            }
            Ok(_) | Err(libc::EAGAIN | libc::EINTR) => {}
            Err(number) => self.start_closing(io::Error::from_raw_os_error(number).to_string()),
        }
        outgoing.reuse();
        self.spare = Some(outgoing);
    }

    /// Cancels the send and the receive in flight. Returns true once both have completed.
    pub fn cancel_requests(&mut self, connection_id: ConnectionId, driver: &mut Driver) -> bool {
        if let Some(send_in_flight) = self.send_in_flight {
            driver.stop_sending(connection_id, send_in_flight);
        }
        if self.receiving == Receiving::On {
            driver.stop_receiving(connection_id, self.socket.as_fd());
            self.receiving = Receiving::Stopping;
        }
        self.send_in_flight.is_none() && self.receiving == Receiving::Off
    }

    /// Makes [`PeerConnection::close`] discard data that the kernel has not sent yet.
    pub fn discard_unsent(&self) {
        // Fails only if the connection is broken, and then nothing is sent.
        let _ = sys::reset_on_close(self.socket.as_fd());
    }

    /// Closes the socket and returns the reason. [`PeerConnection::cancel_requests`] must have
    /// returned true.
    pub fn close(self, driver: &mut Driver) -> String {
        if self.zero_copy.as_ref().is_some_and(|state| state.has_pinned()) {
            self.discard_unsent();
        }
        driver.close(self.socket);
        self.close_reason.expect("a connection is only closed after `start_closing`")
    }
}
