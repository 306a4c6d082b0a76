//! Reports events to watchers. Costs one check per turn while there are none.

use std::os::fd::{AsRawFd, RawFd};

use ringcache_protocol::observe::Streams;
use ringcache_protocol::observe::events::{CloseReason, Peer, WatchEvent};
use ringcache_uring::sys::{self, SocketEnd};

use super::Local;
use crate::mesh::batch::WriteBatch;

/// Makes the shard remember its evictions if a watcher wants them. Call it before writes of other
/// workers too, because the watcher may have come while this worker slept.
pub(super) fn follow_watchers(local: &mut Local) {
    local.shard.remember_evicted(local.shared.sessions.observers.wants(Streams::EVICTIONS));
}

/// Passes the events of this turn to all watchers.
pub(super) fn publish_events(local: &mut Local) {
    follow_watchers(local);
    let observers = &local.shared.sessions.observers;
    if observers.wanted() != Streams(0) {
        for evicted in local.shard.take_evicted() {
            observers.emit(local.number, &WatchEvent::Evict(&evicted, local.now));
        }
        observers.flush(local.number, local.now);
    }
}

/// Reports the writes of a batch that another worker has executed.
pub(super) fn note_executed(local: &Local, batch: &WriteBatch) {
    let shared = &local.shared;
    if shared.sessions.observers.wanted() == Streams(0) {
        return;
    }
    for done in batch.executed() {
        let socket = shared.clients.socket(local.number, done.connection_id);
        let observer = shared.sessions.observers.observer(local.number, socket);
        observer.observe_write(done.key, done.op, done.value_bytes, done.outcome, local.now);
    }
}

/// Reports a new connection.
pub(super) fn note_open(local: &Local, socket: &impl AsRawFd) {
    let observers = &local.shared.sessions.observers;
    if observers.wants(Streams::CONNEVENTS) {
        observers.emit(local.number, &WatchEvent::Open(peer(socket.as_raw_fd())));
    }
}

/// Reports a closed connection.
pub(super) fn note_close(local: &Local, socket: &impl AsRawFd, reason: CloseReason) {
    let observers = &local.shared.sessions.observers;
    if observers.wants(Streams::CONNEVENTS) {
        observers.emit(local.number, &WatchEvent::Close(peer(socket.as_raw_fd()), reason));
    }
}

fn peer(socket: RawFd) -> Peer {
    Peer { address: sys::socket_address(socket, SocketEnd::Peer), socket }
}
