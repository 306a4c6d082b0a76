//! Fair scheduling: executes the requests of light clients before those of heavy ones.
//!
//! Work is measured in sent bytes; a received byte counts as `RECEIVED_BYTE_WORK` of them. A client
//! is *heavy* if its recent work exceeds `LIGHT_WORK_MAX`. One heavy client can occupy a worker for
//! milliseconds, and many can occupy it for seconds. So a worker limits the work that it does for
//! heavy clients in one turn. Beyond the limit, their sessions wait in `Schedule::resume`, in the
//! order of their requests.

use ringcache_protocol::session::Session;
use ringcache_uring::connection::ConnectionId;
use ringcache_uring::driver::Outgoing;

use super::connections::{Connection, Phase};
use crate::limits::{LIGHT_WORK_MAX, RECEIVED_BYTE_WORK};

/// The connections that the worker serves without waiting for a completion.
#[derive(Default)]
pub struct Schedule {
    /// Connections with replies to send at the end of this turn.
    pub unsent: Vec<ConnectionId>,
    /// Connections whose input is acknowledged at the end of this turn, unless more arrives.
    pub unfinished: Vec<ConnectionId>,
    /// Sessions to resume in the next turn.
    pub resume: Vec<ConnectionId>,
    /// Connections that stream events.
    pub watching: Vec<ConnectionId>,
    /// Work done in this turn for heavy clients, in sent bytes.
    pub turn_work: usize,
}

impl Schedule {
    /// Whether the next turn must begin at once.
    pub fn has_work(&self) -> bool {
        !self.resume.is_empty() || !self.unsent.is_empty() || !self.unfinished.is_empty()
    }

    /// Queues a connection for whatever it needs next: a send, or to be resumed.
    #[inline]
    pub fn queue(&mut self, connection: &mut Connection) {
        self.queue_send(connection);
        // A session that waits for an outcome is resumed by that outcome.
        if connection.is_paused
            && connection.phase <= Phase::Ended
            && !connection.is_queued_to_resume
            && connection.session.writes_waiting() == 0
        {
            connection.is_queued_to_resume = true;
            let is_watching = connection.session.is_watching();
            let list = if is_watching { &mut self.watching } else { &mut self.resume };
            list.push(connection.id);
        }
    }

    /// Queues a connection whose client may be waiting for an acknowledgement.
    #[inline]
    pub fn queue_ack(&mut self, connection: &Connection) {
        if connection.may_await_ack() && self.unfinished.last() != Some(&connection.id) {
            self.unfinished.push(connection.id);
        }
    }

    /// Queues a connection if it has data to send.
    #[inline]
    pub fn queue_send(&mut self, connection: &mut Connection) {
        if connection.has_unsent() && !connection.is_queued_to_send {
            connection.is_queued_to_send = true;
            self.unsent.push(connection.id);
        }
    }

    /// Counts the work that a session has done since `before`. Only that of heavy clients counts
    /// against the turn's limit.
    #[inline]
    pub fn count_work(
        &mut self,
        connection: &mut Connection,
        outgoing: &Outgoing,
        before: &Backlog,
    ) {
        let work = before.done(&connection.session, outgoing);
        connection.recent_work = connection.recent_work.with(work);
        self.turn_work += if connection.recent_work.is_light() { 0 } else { work };
    }
}

/// A session's unread input and unsent output before a call, for measuring the call's work.
pub struct Backlog {
    unread_bytes: usize,
    unsent_bytes: usize,
    /// The unread bytes that belong to long values.
    value_bytes: usize,
}

impl Backlog {
    /// Takes the snapshot before a call that passes `received_bytes` to the session.
    #[inline]
    pub fn new(session: &Session, outgoing: &Outgoing, received_bytes: usize) -> Self {
        let unread_bytes = session.unread_bytes() + received_bytes;
        Self { unread_bytes, unsent_bytes: outgoing.unsent_bytes(), value_bytes: 0 }
    }

    /// Counts some of the unread bytes like sent ones, because they are only copied.
    #[inline]
    pub fn with_values(self, value_bytes: usize) -> Self {
        Self { value_bytes, ..self }
    }

    /// Adds bytes that the call has passed to the session.
    pub fn add_received(&mut self, bytes: usize) {
        self.unread_bytes += bytes;
    }

    /// The work since the snapshot, in sent bytes.
    #[inline]
    fn done(&self, session: &Session, outgoing: &Outgoing) -> usize {
        let read_bytes = self.unread_bytes.saturating_sub(session.unread_bytes());
        let replied_bytes = outgoing.unsent_bytes() - self.unsent_bytes;
        let value_bytes = self.value_bytes.min(read_bytes);
        (read_bytes - value_bytes) * RECEIVED_BYTE_WORK + value_bytes + replied_bytes
    }
}

/// The decaying maximum of the work per call into a session, in sent bytes. It halves with each
/// call, so a heavy client does not become light by one short request.
#[derive(Clone, Copy, Debug, Default)]
pub struct RecentWork(usize);

impl RecentWork {
    fn with(self, work: usize) -> Self {
        Self(work.max(self.0 / 2))
    }

    fn is_light(self) -> bool {
        self.0 <= LIGHT_WORK_MAX
    }

    /// Whether the client is light, also after executing `request_bytes`.
    #[inline]
    pub fn stays_light(self, request_bytes: usize) -> bool {
        self.is_light() && Self(request_bytes * RECEIVED_BYTE_WORK).is_light()
    }
}

#[cfg(test)]
mod tests {
    use super::RecentWork;
    use crate::limits::{LIGHT_WORK_MAX, TURN_WORK_MAX};

    #[test]
    fn a_client_without_requests_is_light() {
        assert!(RecentWork::default().is_light());
        assert!(!RecentWork(LIGHT_WORK_MAX + 1).is_light());
        const { assert!(LIGHT_WORK_MAX < TURN_WORK_MAX) };
    }
}
