//! Accepting connections under epoll.

use std::io;
use std::os::fd::BorrowedFd;

use rustix::io::{Errno, ioctl_fionbio};
use rustix::net::{SocketFlags, accept_with};

use super::Completed;
use super::poller::{EpollInstance, EventSource, WatchedSocket};
use crate::driver::Completion;

/// The listening sockets of a worker, with their accept requests.
#[derive(Default)]
pub struct Listeners(Vec<WatchedListener>);

struct WatchedListener {
    number: u32,
    socket: WatchedSocket,
    requests: usize,
    is_readable: bool,
}

impl Listeners {
    /// Adds a request. The first one makes the socket non-blocking and watches it.
    pub fn request(
        &mut self,
        number: u32,
        socket: BorrowedFd<'_>,
        poller: &EpollInstance,
    ) -> io::Result<()> {
        if let Some(listener) = self.find(number) {
            listener.requests += 1;
            return Ok(());
        }
        ioctl_fionbio(socket, true)?;
        poller.watch(socket, EventSource::Listener(number))?;
        let socket = WatchedSocket::of(socket);
        self.0.push(WatchedListener { number, socket, requests: 1, is_readable: false });
        Ok(())
    }

    fn find(&mut self, number: u32) -> Option<&mut WatchedListener> {
        self.0.iter_mut().find(|listener| listener.number == number)
    }

    pub fn cancel(&mut self, listener: u32, completed: &mut Completed) {
        let requests = self.find(listener).map_or(0, |found| std::mem::take(&mut found.requests));
        for _ in 0..requests {
            completed.push(Completion::Accepted { listener, socket: Err(Errno::CANCELED.into()) });
        }
    }

    /// Forgets a socket. Returns whether it was a listener.
    pub fn remove(&mut self, socket: BorrowedFd<'_>) -> bool {
        let at = self.0.iter().position(|listener| listener.socket == WatchedSocket::of(socket));
        at.map(|at| self.0.remove(at)).is_some()
    }

    pub fn note_event(&mut self, number: u32) {
        if let Some(listener) = self.find(number) {
            listener.is_readable = true;
        }
    }

    pub fn has_work(&self) -> bool {
        self.0.iter().any(WatchedListener::has_work)
    }

    /// Completes as many requests as there are waiting connections.
    pub fn accept(&mut self, completed: &mut Completed) {
        for listener in &mut self.0 {
            while listener.has_work() {
                match accept_with(listener.socket, SocketFlags::CLOEXEC) {
                    Err(Errno::AGAIN) => listener.is_readable = false,
                    result => {
                        listener.requests -= 1;
                        let socket = result.map_err(io::Error::from);
                        completed.push(Completion::Accepted { listener: listener.number, socket });
                    }
                }
            }
        }
    }
}

impl WatchedListener {
    fn has_work(&self) -> bool {
        self.is_readable && self.requests > 0
    }
}
