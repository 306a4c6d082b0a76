//! The checks of a replica, which is a copy of all keys of its primary.

use std::collections::VecDeque;
use std::time::Duration;

use super::{ReadRules, TimedRead};
use crate::ids::{Epoch, Time};

/// A replica sends checks for this time after its last read.
const IDLE_TIME: Duration = Duration::from_secs(5);
/// Shortest pause between two checks.
const PAUSE_MIN: Duration = Duration::from_millis(1);
/// Answers whose positions the replica has not reached. A lag has four.
const PENDING_MAX: usize = 8;

/// The state of one worker of an in-sync replica.
///
/// The primary answers a check with the positions of its log, if it serves all slots of its group.
/// The check counts when the replica has reached them, and only in the epoch of the answer.
#[derive(Debug, Default)]
pub struct ReplicaChecks {
    epoch: Epoch,
    /// When the newest check that counts was sent.
    confirmed_at: Option<Time>,
    pending: VecDeque<(Time, Vec<u64>)>,
    read_at: Option<Time>,
    due_at: Time,
}

impl ReplicaChecks {
    /// Sets the epoch of the node. In a new one, the group may have other slots.
    pub fn set_epoch(&mut self, epoch: Epoch) {
        if epoch != self.epoch {
            *self = Self { epoch, read_at: self.read_at, ..Self::default() };
        }
    }

    /// Whether the replica may answer a read of a slot of its group.
    #[inline]
    pub fn admit(&mut self, read: TimedRead) -> bool {
        self.read_at = Some(read.arrived_at);
        self.confirmed_at >= Some(read.checked_from)
    }

    /// When the next check is due. `None`: there are no reads.
    pub fn due_at(&self) -> Option<Time> {
        self.read_at.map(|_| self.due_at)
    }

    /// Whether to send a check now.
    pub fn next_check(&mut self, now: Time, rules: &ReadRules) -> bool {
        self.read_at.take_if(|read_at| now > *read_at + IDLE_TIME);
        let is_due = self.due_at().is_some_and(|due_at| now >= due_at);
        if is_due {
            self.due_at = now + PAUSE_MIN.max(rules.lag / 4);
        }
        is_due
    }

    /// Accepts the answer to the check of this time.
    pub fn handle_positions(&mut self, sent_at: Time, epoch: Epoch, positions: Vec<u64>) {
        if epoch == self.epoch {
            self.pending.drain(..self.pending.len().saturating_sub(PENDING_MAX - 1));
            self.pending.push_back((sent_at, positions));
        }
    }

    /// Confirms the checks whose positions the replica has reached. `reached` returns its position
    /// at an index of the answer: `None` without a link, and during a full copy.
    #[inline]
    pub fn note_reached(&mut self, reached: impl Fn(usize) -> Option<u64>) {
        while let Some((sent_at, positions)) = self.pending.front()
            && positions.iter().enumerate().all(|(at, wanted)| reached(at) >= Some(*wanted))
        {
            self.confirmed_at = self.confirmed_at.max(Some(*sent_at));
            self.pending.pop_front();
        }
    }
}
