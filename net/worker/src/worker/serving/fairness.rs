//! Fair scheduling: executes the requests of light clients before those of heavy ones.
//!
//! Work is measured in sent bytes; a received byte counts as `RECEIVED_BYTE_WORK` of them. A client
//! is *heavy* if its recent work exceeds `LIGHT_WORK_MAX`. One heavy client can occupy a worker for
//! milliseconds, and many can occupy it for seconds. So a worker limits the work that it does for
//! heavy clients in one turn. Beyond the limit, their sessions wait in `Schedule::resume`, in the
//! order of their requests. While a crowd waits there, turns are short, or every request of a light
//! client would wait for a whole one. Clients that have yet to read their earlier replies then wait
//! in a queue of their own.

use std::collections::VecDeque;
use std::time::Duration;

use ringcache_engine::limits::OUTPUT_BYTES_HIGH;
use ringcache_protocol::context::SessionRoom;
use ringcache_uring::connection::ConnectionId;

use super::connections::{Connection, Phase};
use super::writers::WritePace;
use crate::limits::{
    CROWD_SESSIONS, LIGHT_WORK_MAX, RECEIVED_BYTE_WORK, RESUME_WORK_MIN, TURN_WORK_MAX,
};

/// The connections that the worker serves without waiting for a completion.
#[derive(Default)]
pub struct Schedule {
    /// Connections with replies to send at the end of this turn.
    pub unsent: Vec<ConnectionId>,
    /// Sessions to resume in the next turn.
    pub resume: VecDeque<ConnectionId>,
    /// In a crowd: the sessions whose sockets still have much to transmit.
    lagging: VecDeque<ConnectionId>,
    /// The turns since one of them was resumed.
    lagged_turns: u8,
    pub writers: WritePace,
    /// The sessions that wait for the end of its round.
    delayed: Vec<ConnectionId>,
    /// Connections that stream events.
    pub watching: Vec<ConnectionId>,
    /// Work done in this turn for heavy clients, in sent bytes.
    pub turn_work: usize,
    /// Its limit. A short turn grows with each light client, so that heavy ones keep their share.
    turn_work_max: usize,
}

impl Schedule {
    /// Resumes the delayed writers if their wait has ended, and returns their number. `vacant` is
    /// this worker's part of the connections that the node still accepts.
    #[inline]
    pub fn pace_writers(
        &mut self,
        is_behind: bool,
        vacant: impl FnOnce() -> usize,
        now: Duration,
    ) -> Option<usize> {
        // Clients that don't await their replies would add connections until `-c` rejects all.
        let is_behind = is_behind && self.delayed.len() <= vacant();
        let count = self.writers.begin_turn(is_behind, now).then_some(self.delayed.len())?;
        self.resume.extend(self.delayed.drain(..));
        Some(count)
    }

    #[inline]
    pub fn begin_turn(&mut self) {
        self.turn_work = 0;
        self.turn_work_max = if self.is_crowded() { LIGHT_WORK_MAX } else { TURN_WORK_MAX };
    }

    #[inline]
    pub fn is_crowded(&self) -> bool {
        self.resume.len() + self.lagging.len() > CROWD_SESSIONS
    }

    /// Lets a lagging session go next, if that delays no reply, or if it has not happened for long.
    #[inline]
    pub fn promote_lagging(&mut self) {
        const LAGGED_TURNS_MAX: u8 = 4;
        if self.lagging.is_empty() {
            return;
        }
        self.lagged_turns += 1;
        if self.resume.is_empty() && self.unsent.is_empty() || self.lagged_turns == LAGGED_TURNS_MAX
        {
            self.lagged_turns = 0;
            self.resume.push_front(self.lagging.pop_front().expect("checked above"));
        }
    }

    #[inline]
    pub fn has_worked_enough(&self) -> bool {
        self.turn_work >= self.turn_work_max
    }

    /// The replies that one session may build in this turn.
    #[inline]
    pub fn output_bytes(&self) -> usize {
        self.turn_work_max.min(OUTPUT_BYTES_HIGH)
    }

    /// Call it for each receive that is executed at once.
    #[inline]
    pub fn note_served(&mut self, connection: &Connection) {
        if self.turn_work_max < TURN_WORK_MAX && connection.recent_work.is_light() {
            self.turn_work_max += RESUME_WORK_MIN;
        }
    }

    /// Whether the next turn must begin at once.
    pub fn has_work(&self) -> bool {
        !self.resume.is_empty() || !self.lagging.is_empty() || !self.unsent.is_empty()
    }

    /// Queues a connection for whatever it needs next: a send, or to be resumed.
    #[inline]
    pub fn queue(&mut self, connection: &mut Connection) {
        self.queue_send(connection);
        // A session that waits for an outcome or for its socket is resumed by that.
        if connection.is_paused
            && connection.phase <= Phase::Ended
            && !connection.is_queued_to_resume
            && connection.session.writes_waiting() == 0
            && !connection.replies.is_blocked()
        {
            connection.is_queued_to_resume = true;
            let lags = connection.has_unsent()
                && connection.replies.room().unacknowledged() >= LIGHT_WORK_MAX;
            match connection.session.is_watching() {
                true => self.watching.push(connection.id),
                false if self.writers.delays(connection.allowance) => {
                    self.delayed.push(connection.id)
                }
                false if lags && self.is_crowded() => self.lagging.push_back(connection.id),
                false => self.resume.push_back(connection.id),
            }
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
        before: &Backlog,
        room: &SessionRoom,
    ) {
        self.writers.settle(&mut connection.allowance, room);
        let work = before.done(connection);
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
    pub fn new(Connection { session, replies, .. }: &Connection, received_bytes: usize) -> Self {
        let unread_bytes = session.unread_bytes() + received_bytes;
        Self { unread_bytes, unsent_bytes: replies.queued_bytes(), value_bytes: 0 }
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
    fn done(&self, Connection { session, replies, .. }: &Connection) -> usize {
        let read_bytes = self.unread_bytes.saturating_sub(session.unread_bytes());
        let replied_bytes = replies.queued_bytes() - self.unsent_bytes;
        let value_bytes = self.value_bytes.min(read_bytes);
        (read_bytes - value_bytes) * RECEIVED_BYTE_WORK + value_bytes + replied_bytes
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_crowd_of_writers_does_not_wait_while_connections_are_scarce() {
        let (mut schedule, now) = (Schedule::default(), Duration::ZERO);
        for _ in 0..=CROWD_SESSIONS {
            assert_eq!(schedule.pace_writers(true, || CROWD_SESSIONS, now), None);
            schedule.delayed.push(ConnectionId::from_bits(0));
        }
        assert_eq!(schedule.pace_writers(true, || usize::MAX, now), None);
        assert_eq!(schedule.pace_writers(true, || CROWD_SESSIONS, now), Some(CROWD_SESSIONS + 1));
    }
}
