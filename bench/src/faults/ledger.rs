//! A model of one key: the history of its writes and their replies, which determines the values
//! that a node may return.
//!
//! ```text
//! operations, in order:  set 1    set 2     delete    incr ..
//! replies:               acked    in doubt  none
//! permitted values:        1   ..   2    ..  nothing      one of these
//! ```
//!
//! Operations after the last acknowledged one may be missing, earlier ones may not.

/// The value of a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StoredValue {
    /// The value with this number. [`super::records::render`] creates its bytes.
    Value(u64),
    /// The value of a counter.
    Count(u64),
}

/// A state of a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum State {
    /// The key does not exist.
    Absent,
    /// The key has a record.
    Holds {
        /// The value.
        what: StoredValue,
        /// Expiry in Unix seconds; 0 for never.
        expires: u64,
    },
}

/// An operation of a client.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ClientOperation {
    /// `set` of a value, with an expiry in Unix seconds (0 for never).
    Set(StoredValue, u64),
    /// `delete`.
    Delete,
    /// `touch` with an expiry in Unix seconds (0 for never).
    Touch(u64),
    /// `incr` by this amount.
    Count(u64),
    /// `flush_all`.
    Flush,
    /// `mg` of the value, flags and time to live.
    Read,
}

/// A reply that confirms an operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reply {
    /// The operation succeeded.
    Done,
    /// The key does not exist, so the operation changed nothing.
    NotFound,
    /// The new value of a counter.
    Number(u64),
    /// The state of the key that a read returned.
    Shown(State),
}

/// The outcome of an operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// Acknowledged with this reply, at this time in Unix milliseconds.
    Acked(Reply, u64),
    /// Executed, but it may be lost with the primary.
    Doubt,
    /// Not executed.
    Refused,
    /// There was no reply, so the operation may or may not have been executed.
    Unanswered,
}

/// The possible states of one key since the last check of all records.
#[derive(Clone, Debug)]
pub struct History {
    /// Possible states on the current primary.
    here: Vec<State>,
    steps: Vec<Step>,
}

#[derive(Clone, Debug)]
struct Step {
    possible: Vec<State>,
    /// Time of the acknowledgement in Unix milliseconds.
    acked_at: Option<u64>,
}

/// The result of comparing a node's value with the history of its key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum HistoryMatch {
    /// No acknowledged operation is missing.
    Whole,
    /// An older state of the key: operations that were acknowledged at these times are missing.
    Behind(Vec<u64>),
    /// The key never had this state.
    Never,
}

impl History {
    /// The history of a key that is in this state.
    pub fn new(state: State) -> History {
        History { here: vec![state], steps: vec![Step { possible: vec![state], acked_at: None }] }
    }

    /// Records an operation that was executed at about `now` (Unix seconds). Returns an error if
    /// the reply contradicts all possible states.
    pub fn note(
        &mut self,
        operation: ClientOperation,
        outcome: Outcome,
        now: u64,
    ) -> Result<(), String> {
        add_expired(&mut self.here, now);
        let before = self.here.clone();
        let done = |state: &State| operation.done_to(*state);
        match outcome {
            Outcome::Refused => return Ok(()),
            Outcome::Acked(answer, _) => {
                self.here.retain(|state| fits(done(state).1, answer, now));
                if self.here.is_empty() {
                    // Continues with the reply, so that each contradiction is reported only once.
                    self.here = match answer {
                        Reply::Shown(state) => vec![state],
                        _ => before.iter().map(|state| done(state).0).collect(),
                    };
                    return Err(format!(
                        "unexpected reply to {operation:?}: {answer:?}, possible states: {before:?}"
                    ));
                }
                self.here.iter_mut().for_each(|state| *state = operation.done_to(*state).0);
            }
            Outcome::Doubt => {
                self.here.iter_mut().for_each(|state| *state = operation.done_to(*state).0)
            }
            Outcome::Unanswered => self.here.extend(before.iter().map(|state| done(state).0)),
        }
        dedup(&mut self.here);
        let changes = !matches!(
            (operation, outcome),
            (ClientOperation::Read, _) | (_, Outcome::Acked(Reply::NotFound | Reply::Shown(_), _))
        );
        if changes {
            let acked_at = if let Outcome::Acked(_, at) = outcome { Some(at) } else { None };
            if self.steps.len() >= STEPS_MAX {
                self.steps.drain(..STEPS_MAX / 2);
            }
            self.steps.push(Step { possible: self.here.clone(), acked_at });
        }
        Ok(())
    }

    /// Call this before an operation if the primary may have been replaced since the last one: an
    /// operation that was not acknowledged may have been undone.
    pub fn allow_failover(&mut self) {
        let last_acked = self.steps.iter().rposition(|step| step.acked_at.is_some()).unwrap_or(0);
        let possible = self.steps[last_acked..].iter().flat_map(|step| &step.possible);
        self.here.extend(possible);
        dedup(&mut self.here);
    }

    /// Whether the key must not exist.
    pub fn is_absent(&self) -> bool {
        self.here == [State::Absent]
    }

    /// Compares the state that a node returned at `now` with the history.
    pub fn compare(&self, shown: State, now: u64) -> HistoryMatch {
        let is_shown = |step: &Step| step.possible.iter().any(|state| shows(*state, shown, now));
        let Some(place) = self.steps.iter().rposition(is_shown) else { return HistoryMatch::Never };
        let missing: Vec<u64> =
            self.steps[place + 1..].iter().filter_map(|step| step.acked_at).collect();
        if missing.is_empty() { HistoryMatch::Whole } else { HistoryMatch::Behind(missing) }
    }

    /// The last steps as text.
    pub fn describe(&self) -> String {
        let last = &self.steps[self.steps.len().saturating_sub(STEPS_TOLD)..];
        let lines =
            last.iter().map(|step| format!("{:?} acked {:?}", step.possible, step.acked_at));
        lines.collect::<Vec<_>>().join("; ")
    }
}

impl ClientOperation {
    fn done_to(self, state: State) -> (State, Reply) {
        match (self, state) {
            (ClientOperation::Set(what, expires), _) => {
                (State::Holds { what, expires }, Reply::Done)
            }
            (ClientOperation::Flush, _) => (State::Absent, Reply::Done),
            (ClientOperation::Read, state) => (state, Reply::Shown(state)),
            (_, State::Absent) => (State::Absent, Reply::NotFound),
            (ClientOperation::Delete, State::Holds { .. }) => (State::Absent, Reply::Done),
            (ClientOperation::Touch(expires), State::Holds { what, .. }) => {
                (State::Holds { what, expires }, Reply::Done)
            }
            (
                ClientOperation::Count(by),
                State::Holds { what: StoredValue::Count(number), expires },
            ) => {
                let number = number.wrapping_add(by);
                (State::Holds { what: StoredValue::Count(number), expires }, Reply::Number(number))
            }
            (ClientOperation::Count(_), State::Holds { what: StoredValue::Value(_), .. }) => {
                unreachable!("only counters are incremented")
            }
        }
    }
}

/// If a record may have expired, the key may also be absent.
fn add_expired(states: &mut Vec<State>, now: u64) {
    let ends = |state: &State| {
        matches!(state, State::Holds { expires: 1.., .. }) && !outlives(*state, now)
    };
    if states.iter().any(ends) {
        states.push(State::Absent);
        dedup(states);
    }
}

/// Whether a record still exists one second after `now`.
fn outlives(state: State, now: u64) -> bool {
    matches!(state, State::Holds { expires, .. } if expires == 0 || expires > now + 1)
}

/// Removes duplicates. There are only a few states.
fn dedup(states: &mut Vec<State>) {
    let mut kept: Vec<State> = Vec::with_capacity(states.len());
    for state in states.drain(..) {
        if !kept.contains(&state) {
            kept.push(state);
        }
    }
    *states = kept;
}

fn fits(expected: Reply, answer: Reply, now: u64) -> bool {
    match (expected, answer) {
        (Reply::Shown(state), Reply::Shown(shown)) => shows(state, shown, now),
        (expected, answer) => expected == answer,
    }
}

/// Whether a node whose key is in this state may return `shown` at `now`.
fn shows(state: State, shown: State, now: u64) -> bool {
    match (state, shown) {
        (State::Absent, State::Absent) => true,
        (State::Absent, State::Holds { .. }) => false,
        (State::Holds { .. }, State::Absent) => !outlives(state, now),
        (State::Holds { what, expires }, State::Holds { what: shown, expires: ends }) => {
            let is_timely =
                expires.abs_diff(ends) <= SLACK_SECONDS && expires + SLACK_SECONDS >= now;
            what == shown && (expires == 0) == (ends == 0) && (expires == 0 || is_timely)
        }
    }
}

/// Tolerance for expiry times. A reply has the remaining time to live, which a busy machine may
/// read this much later. The comparison between nodes uses exact times.
const SLACK_SECONDS: u64 = 10;
/// Far more than the operations on one key that can ever be lost.
const STEPS_MAX: usize = 512;
const STEPS_TOLD: usize = 12;

#[cfg(test)]
mod tests {
    use super::*;

    const NOW: u64 = 1_800_000_000;

    fn value(number: u64) -> State {
        State::Holds { what: StoredValue::Value(number), expires: 0 }
    }

    fn set(number: u64) -> ClientOperation {
        ClientOperation::Set(StoredValue::Value(number), 0)
    }

    fn acked(at: u64) -> Outcome {
        Outcome::Acked(Reply::Done, at)
    }

    #[test]
    fn acknowledged_writes_must_exist_and_doubtful_ones_may() {
        let mut history = History::new(State::Absent);
        history.note(set(1), acked(10), NOW).unwrap();
        history.note(set(2), acked(20), NOW).unwrap();
        history.note(set(3), Outcome::Doubt, NOW).unwrap();
        history.note(set(4), Outcome::Refused, NOW).unwrap();
        history.note(ClientOperation::Delete, Outcome::Unanswered, NOW).unwrap();
        for (shown, fit) in [
            (value(2), HistoryMatch::Whole),
            (value(3), HistoryMatch::Whole),
            (State::Absent, HistoryMatch::Whole),
            (value(1), HistoryMatch::Behind(vec![20])),
            (value(4), HistoryMatch::Never),
        ] {
            assert_eq!(history.compare(shown, NOW), fit, "{shown:?}");
        }
    }

    #[test]
    fn a_deleted_key_must_stay_deleted() {
        let mut history = History::new(value(1));
        history.note(ClientOperation::Delete, acked(30), NOW).unwrap();
        assert_eq!(history.compare(value(1), NOW), HistoryMatch::Behind(vec![30]));
        history.note(ClientOperation::Delete, Outcome::Acked(Reply::NotFound, 31), NOW).unwrap();
        assert!(
            history.note(ClientOperation::Delete, acked(32), NOW).is_err(),
            "there is nothing to delete"
        );
    }

    /// An operation that changes nothing does not wait for replicas, so its reply does not confirm
    /// earlier writes.
    #[test]
    fn a_read_confirms_no_doubtful_write() {
        let mut history = History::new(value(1));
        history.note(set(2), Outcome::Doubt, NOW).unwrap();
        history
            .note(ClientOperation::Read, Outcome::Acked(Reply::Shown(value(2)), 5), NOW)
            .unwrap();
        assert_eq!(history.compare(value(1), NOW), HistoryMatch::Whole);
        assert!(
            history
                .note(ClientOperation::Read, Outcome::Acked(Reply::Shown(value(1)), 6), NOW)
                .is_err()
        );
    }

    #[test]
    fn a_failover_undoes_only_what_was_not_acknowledged() {
        let read = |value| Outcome::Acked(Reply::Shown(value), 5);
        for has_failed_over in [false, true] {
            let mut history = History::new(value(1));
            history.note(set(2), acked(3), NOW).unwrap();
            history.note(set(3), Outcome::Doubt, NOW).unwrap();
            if has_failed_over {
                history.allow_failover();
            }
            let old = history.clone().note(ClientOperation::Read, read(value(1)), NOW);
            assert!(old.is_err(), "2 was acknowledged");
            let undone = history.note(ClientOperation::Read, read(value(2)), NOW);
            assert_eq!(undone.is_ok(), has_failed_over);
        }
    }

    #[test]
    fn doubtful_increments_extend_the_possible_values() {
        let count = |value| State::Holds { what: StoredValue::Count(value), expires: 0 };
        let mut history = History::new(count(5));
        history.note(ClientOperation::Count(1), Outcome::Unanswered, NOW).unwrap();
        history.note(ClientOperation::Count(1), Outcome::Acked(Reply::Number(7), 9), NOW).unwrap();
        assert_eq!(history.compare(count(7), NOW), HistoryMatch::Whole);
        assert_eq!(history.compare(count(6), NOW), HistoryMatch::Behind(vec![9]));
        assert!(
            history
                .note(ClientOperation::Count(1), Outcome::Acked(Reply::Number(9), 9), NOW)
                .is_err()
        );
    }

    #[test]
    fn an_expired_key_must_stay_expired() {
        let brief = State::Holds { what: StoredValue::Value(1), expires: NOW + 5 };
        let mut history = History::new(brief);
        assert_eq!(history.compare(State::Absent, NOW), HistoryMatch::Never);
        assert_eq!(history.compare(State::Absent, NOW + 5), HistoryMatch::Whole);
        assert_eq!(history.compare(brief, NOW + 5), HistoryMatch::Whole);
        assert_eq!(history.compare(brief, NOW + 16), HistoryMatch::Never);
        history.note(ClientOperation::Delete, Outcome::Acked(Reply::NotFound, 1), NOW + 6).unwrap();
    }
}
