//! Sends events to watchers. Costs one check per turn while there are none.

use std::os::fd::{AsRawFd, RawFd};

use ringcache_protocol::observe::Streams;
use ringcache_protocol::observe::events::{CloseReason, Peer, WatchEvent};
use ringcache_protocol::session::Session;
use ringcache_uring::connection::ConnectionId;
use ringcache_uring::sys::{self, SocketEnd};

use super::Worker;
use crate::mesh::batch::WriteBatch;

impl Worker {
    /// Passes the events of this turn to all watchers, and sends pending events to the watchers
    /// that are connected to this worker.
    pub(super) fn serve_observers(&mut self) {
        let observers = &self.local.shared.sessions.observers;
        self.local.shard.remember_evicted(observers.wants(Streams::EVICTIONS));
        if observers.wanted() != Streams(0) {
            for evicted in self.local.shard.take_evicted() {
                observers.emit(self.local.number, &WatchEvent::Evict(&evicted, self.local.now));
            }
            observers.flush(self.local.number, self.local.now);
        }
        if !self.schedule.watching.is_empty() {
            let mut watching = std::mem::take(&mut self.schedule.watching);
            watching.retain(|connection_id| self.connections.find(*connection_id).is_some());
            watching
                .iter()
                .for_each(|connection_id| self.resume(*connection_id, Session::handle_resume));
            watching.append(&mut self.schedule.watching);
            self.schedule.watching = watching;
        }
    }

    /// Reports the writes of a batch that another worker has executed.
    pub(super) fn note_executed(&self, batch: &WriteBatch) {
        let shared = &self.local.shared;
        if shared.sessions.observers.wanted() == Streams(0) {
            return;
        }
        for done in batch.executed() {
            let socket = shared.clients.socket(self.local.number, done.connection_id);
            let observer = shared.sessions.observers.observer(self.local.number, socket);
            observer.observe_write(
                done.key,
                done.op,
                done.value_bytes,
                done.outcome,
                self.local.now,
            );
        }
    }

    /// Reports a new connection.
    pub(super) fn note_open(&self, socket: &impl AsRawFd) {
        if self.local.shared.sessions.observers.wants(Streams::CONNEVENTS) {
            let event = WatchEvent::Open(peer(socket.as_raw_fd()));
            self.local.shared.sessions.observers.emit(self.local.number, &event);
        }
    }

    /// Reports a closed connection.
    pub(super) fn note_close(&mut self, connection_id: ConnectionId, reason: CloseReason) {
        if !self.local.shared.sessions.observers.wants(Streams::CONNEVENTS) {
            return;
        }
        let Some(connection) = self.connections.find(connection_id) else { return };
        let event = WatchEvent::Close(peer(connection.socket.as_raw_fd()), reason);
        self.local.shared.sessions.observers.emit(self.local.number, &event);
    }
}

fn peer(socket: RawFd) -> Peer {
    Peer { address: sys::socket_address(socket, SocketEnd::Peer), socket }
}
