//! The copy of one record, its checks, and the reads that wait for them.

use std::collections::VecDeque;
use std::time::Duration;

use super::{Confirmation, ReadRules, TimedRead, despite_drift};
use crate::ids::Time;

/// The places in a queue of reads that are kept for the next ones.
const WAITING_KEPT: usize = 4;

/// Identifies a record. A version alone can occur again after a failover in `async` mode.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RecordId {
    /// Its version.
    pub version: u64,
    /// Its checksum.
    pub checksum: u32,
}

/// The answer of a primary that has a record of the key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CheckAnswer<V> {
    /// The primary's record.
    pub id: RecordId,
    /// For how long that record will neither expire nor be flushed.
    pub lasts: Duration,
    /// Its value, unless the check has named this record.
    pub value: Option<V>,
}

/// The state of one key at one worker. `V` is the value, and reads are numbers.
///
/// Try each read with [`KeyCopy::hit`], or else let it [`KeyCopy::wait`]. Call
/// [`KeyCopy::next_check`] after that, and after the end of each check. A check ends with
/// [`KeyCopy::confirm`] and [`KeyCopy::next_answered`], [`KeyCopy::refuse`] or
/// [`KeyCopy::give_up`].
#[derive(Debug)]
pub struct KeyCopy<V> {
    held: Option<(RecordId, V, Confirmation)>,
    waiting: VecDeque<(u64, TimedRead)>,
    /// The earliest time of a check that can answer all of these reads.
    wanted_from: Time,
    is_due: bool,
    /// The times of the checks in flight, oldest first.
    checks: Vec<Time>,
}

impl<V> Default for KeyCopy<V> {
    fn default() -> Self {
        let (waiting, checks) = (VecDeque::new(), Vec::new());
        Self { held: None, waiting, wanted_from: Time::ZERO, is_due: false, checks }
    }
}

impl<V> KeyCopy<V> {
    /// The value, however old it is.
    pub fn value(&self) -> Option<&V> {
        self.held.as_ref().map(|(_, value, _)| value)
    }

    /// The value, if it is the record with this ID.
    pub fn value_of(&self, id: RecordId) -> Option<&V> {
        self.held.as_ref().filter(|held| held.0 == id).map(|(_, value, _)| value)
    }

    /// Frees the value. The next check fetches it again.
    pub fn drop_value(&mut self) {
        (self.held, self.is_due) = (None, false);
    }

    /// Whether the value may answer a read at once. After three quarters of the lag, this asks
    /// for a check, so that later reads need not wait.
    #[inline]
    pub fn hit(&mut self, read: TimedRead, rules: &ReadRules) -> bool {
        let Some((.., confirmed)) = self.held.as_ref().filter(|held| held.2.answers(read)) else {
            return false;
        };
        let age = read.arrived_at.saturating_sub(confirmed.sent_at);
        self.is_due = self.checks.is_empty() && age * 4 >= rules.lag * 3;
        true
    }

    /// Lets a read wait for a check.
    pub fn wait(&mut self, number: u64, read: TimedRead) {
        self.wanted_from = self.wanted_from.max(read.checked_from);
        self.waiting.push_back((number, read));
    }

    /// Frees the memory of a queue that was longer.
    pub fn shrink(&mut self) {
        self.waiting.shrink_to(WAITING_KEPT.max(2 * self.waiting.len()));
    }

    /// Whether no read waits, and no check is in flight.
    pub fn is_idle(&self) -> bool {
        self.waiting.is_empty() && self.checks.is_empty()
    }

    /// Whether [`KeyCopy::next_check`] should be called.
    #[inline]
    pub fn wants_check(&self) -> bool {
        self.is_due || !self.waiting.is_empty() && self.checks.last() < Some(&self.wanted_from)
    }

    /// Begins a check, if one is needed and fewer than `checks_max` are in flight. Returns the
    /// record that it must name.
    pub fn next_check(&mut self, now: Time, checks_max: usize) -> Option<RecordId> {
        if !self.wants_check() || self.checks.len() >= checks_max {
            return None;
        }
        self.is_due = false;
        self.checks.push(now);
        Some(self.held.as_ref().map(|held| held.0).unwrap_or_default())
    }

    fn end_check(&mut self, sent_at: Time) -> bool {
        let at = self.checks.iter().position(|check| *check == sent_at);
        at.map(|at| self.checks.remove(at)).is_some()
    }

    /// Accepts the answer to the check of this time.
    pub fn confirm(&mut self, sent_at: Time, answer: CheckAnswer<V>) {
        // After a failover, the answer of the former primary can arrive last.
        let is_late = self.held.as_ref().is_some_and(|held| held.2.sent_at > sent_at);
        if !self.end_check(sent_at) || is_late {
            return;
        }
        let confirmed =
            Confirmation { sent_at, holds_until: sent_at + despite_drift(answer.lasts) };
        match (answer.value, &mut self.held) {
            (Some(value), held) => *held = Some((answer.id, value, confirmed)),
            (None, Some(held)) if held.0 == answer.id => held.2 = confirmed,
            (None, _) => {}
        }
    }

    /// Removes the oldest read, if the value may answer it.
    pub fn next_answered(&mut self) -> Option<u64> {
        let ((.., confirmed), (_, read)) = (self.held.as_ref()?, self.waiting.front()?);
        confirmed.answers(*read).then(|| self.waiting.pop_front())?.map(|(number, _)| number)
    }

    /// Ends a check that has failed. Removes the reads that have arrived before it.
    pub fn give_up(&mut self, sent_at: Time) -> impl Iterator<Item = u64> {
        self.end_check(sent_at);
        let count = self.waiting.partition_point(|(_, read)| read.arrived_at <= sent_at);
        self.waiting.drain(..count).map(|(number, _)| number)
    }

    /// Ends a check that has found no record to copy. Removes all reads, and the value.
    pub fn refuse(&mut self, sent_at: Time) -> impl Iterator<Item = u64> {
        self.end_check(sent_at);
        self.drop_value();
        self.waiting.drain(..).map(|(number, _)| number)
    }
}
