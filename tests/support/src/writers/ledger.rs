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
    Counter(u64),
}

/// A state of a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ModelState {
    /// The key does not exist.
    Absent,
    /// The key has a record.
    Present {
        /// The value.
        stored: StoredValue,
        /// Expiry in Unix seconds; 0 for never.
        expires: u64,
    },
}

/// An operation of a client.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ClientOperation {
    /// `set` of a value, with an expiry in Unix seconds (0 for never).
    Set(StoredValue, u64),
    /// `add`, with the arguments of `Set`.
    Add(StoredValue, u64),
    /// `replace`, with the arguments of `Set`.
    Replace(StoredValue, u64),
    /// `cas`, with the arguments of `Set`, and the value and the unique that a read has returned.
    Cas(StoredValue, u64, (StoredValue, u64)),
    /// `append` of this digit to a counter.
    Append(u8),
    /// `delete`.
    Delete,
    /// `touch` with an expiry in Unix seconds (0 for never).
    Touch(u64),
    /// `incr` by this amount.
    Incr(u64),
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
    /// The key exists or has another value, so `add` or `cas` changed nothing.
    Exists,
    /// The new value of a counter.
    Number(u64),
    /// The state of the key that a read returned.
    Read(ModelState),
}

/// The outcome of an operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OperationOutcome {
    /// Acknowledged with this reply, at this time in Unix milliseconds.
    Acked(Reply, u64),
    /// Executed, but it may be lost with the primary.
    InDoubt,
    /// Not executed.
    Refused,
    /// Refused for lack of memory. As in memcached, that may remove the key's former value.
    NoMemory,
    /// There was no reply, so the operation may or may not have been executed.
    Unanswered,
}

/// The possible states of one key since the last check of all records.
#[derive(Clone, Debug)]
pub struct History {
    /// Possible states on the current primary.
    current: Vec<ModelState>,
    steps: Vec<Step>,
    /// An invalidation has failed since the last acknowledged store, so a cluster may evict the key
    /// at any time.
    is_doubted: bool,
}

#[derive(Clone, Debug)]
struct Step {
    possible: Vec<ModelState>,
    /// Time of the acknowledgement in Unix milliseconds.
    acked_at: Option<u64>,
}

/// The result of comparing a node's value with the history of its key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum HistoryMatch {
    /// No acknowledged operation is missing.
    UpToDate,
    /// An older state of the key: operations that were acknowledged at these times are missing.
    Stale(Vec<u64>),
    /// The key never had this state.
    NeverWritten,
}

impl History {
    /// The history of a key that is in this state.
    pub fn new(state: ModelState) -> History {
        History {
            current: vec![state],
            steps: vec![Step { possible: vec![state], acked_at: None }],
            is_doubted: false,
        }
    }

    /// Records an operation that was executed at about `now` (Unix seconds). Returns an error if
    /// the reply contradicts all possible states.
    pub fn record(
        &mut self,
        operation: ClientOperation,
        outcome: OperationOutcome,
        now: u64,
    ) -> Result<(), String> {
        add_expired(&mut self.current, now);
        if self.is_doubted {
            self.allow_removal();
        }
        let before = self.current.clone();
        let done = |state: &ModelState| operation.apply_to(*state);
        match outcome {
            OperationOutcome::Refused => return Ok(()),
            OperationOutcome::NoMemory => match operation {
                ClientOperation::Set(..) => self.current = vec![ModelState::Absent],
                _ => self.current.push(ModelState::Absent),
            },
            OperationOutcome::Acked(reply, _) => {
                self.current.retain(|state| reply_matches(done(state).1, reply, now));
                if self.current.is_empty() {
                    // Continues with the reply, so that each contradiction is reported only once.
                    self.current = match reply {
                        Reply::Read(state) => vec![state],
                        _ => before.iter().map(|state| done(state).0).collect(),
                    };
                    return Err(format!(
                        "unexpected reply to {operation:?}: {reply:?}, possible states: {before:?}"
                    ));
                }
                self.current.iter_mut().for_each(|state| *state = operation.apply_to(*state).0);
            }
            OperationOutcome::InDoubt => {
                self.current.iter_mut().for_each(|state| *state = operation.apply_to(*state).0)
            }
            OperationOutcome::Unanswered => {
                self.current.extend(before.iter().map(|state| done(state).0))
            }
        }
        dedup(&mut self.current);
        let changes = !matches!(
            (operation, outcome),
            (ClientOperation::Read, _)
                | (_, OperationOutcome::Acked(Reply::NotFound | Reply::Exists | Reply::Read(_), _))
        );
        if changes {
            let acked_at =
                if let OperationOutcome::Acked(_, at) = outcome { Some(at) } else { None };
            self.is_doubted &= acked_at.is_none() || matches!(operation, ClientOperation::Touch(_));
            if self.steps.len() >= STEPS_MAX {
                self.steps.drain(..STEPS_MAX / 2);
            }
            self.steps.push(Step { possible: self.current.clone(), acked_at });
        }
        Ok(())
    }

    /// Like [`History::record`], for a node that may have evicted the key. A replica may still have
    /// it, so a read that misses proves nothing. But after a miss of a command that would have
    /// changed the key, the former value must not return.
    pub fn record_evicting(
        &mut self,
        operation: ClientOperation,
        outcome: OperationOutcome,
        now: u64,
    ) -> Result<(), String> {
        match (operation, outcome) {
            (_, OperationOutcome::Acked(Reply::Read(ModelState::Absent), _)) => Ok(()),
            (_, OperationOutcome::Acked(Reply::NotFound, at)) => {
                self.record(ClientOperation::Flush, OperationOutcome::Acked(Reply::Done, at), now)
            }
            (ClientOperation::Add(..), _) => {
                self.current.push(ModelState::Absent);
                self.record(operation, outcome, now)
            }
            _ => self.record(operation, outcome, now),
        }
    }

    /// Call this before an operation if the primary may have been replaced since the last one: an
    /// operation that was not acknowledged may have been undone.
    pub fn allow_failover(&mut self) {
        let last_acked = self.steps.iter().rposition(|step| step.acked_at.is_some()).unwrap_or(0);
        let possible = self.steps[last_acked..].iter().flat_map(|step| &step.possible);
        self.current.extend(possible);
        dedup(&mut self.current);
    }

    /// Call this before an unanswered change at a node that may lack memory: the lost reply may
    /// have been [`OperationOutcome::NoMemory`].
    pub fn allow_removal(&mut self) {
        self.current.push(ModelState::Absent);
    }

    /// Call this after an operation at a cluster, which evicts the key of a `set`, `replace` or
    /// `delete` that it has not acknowledged.
    pub fn allow_eviction(&mut self, operation: ClientOperation, outcome: OperationOutcome) {
        use ClientOperation::{Delete, Replace, Set};

        self.is_doubted |= matches!(operation, Set(..) | Replace(..) | Delete)
            && !matches!(outcome, OperationOutcome::Acked(..) | OperationOutcome::NoMemory);
    }

    /// Whether the key must not exist.
    pub fn is_absent(&self) -> bool {
        self.current == [ModelState::Absent]
    }

    /// Compares the state that a node returned at `now` with the history.
    pub fn compare(&self, observed: ModelState, now: u64) -> HistoryMatch {
        if self.is_doubted && observed == ModelState::Absent {
            return HistoryMatch::UpToDate;
        }
        let is_observed =
            |step: &Step| step.possible.iter().any(|state| may_return(*state, observed, now));
        let Some(index) = self.steps.iter().rposition(is_observed) else {
            return HistoryMatch::NeverWritten;
        };
        let missing: Vec<u64> =
            self.steps[index + 1..].iter().filter_map(|step| step.acked_at).collect();
        if missing.is_empty() { HistoryMatch::UpToDate } else { HistoryMatch::Stale(missing) }
    }

    /// The last steps as text.
    pub fn describe(&self) -> String {
        let last = &self.steps[self.steps.len().saturating_sub(REPORTED_STEPS_MAX)..];
        let lines =
            last.iter().map(|step| format!("{:?} acked {:?}", step.possible, step.acked_at));
        lines.collect::<Vec<_>>().join("; ")
    }
}

impl ClientOperation {
    fn apply_to(self, state: ModelState) -> (ModelState, Reply) {
        use ClientOperation::{Add, Append, Cas, Delete, Flush, Incr, Read, Replace, Set, Touch};
        use ModelState::{Absent, Present};
        use StoredValue::Counter;

        match (self, state) {
            (Set(stored, expires), _)
            | (Add(stored, expires), Absent)
            | (Replace(stored, expires), Present { .. })
            | (Touch(expires), Present { stored, .. }) => {
                (Present { stored, expires }, Reply::Done)
            }
            (Cas(new, expires, (seen, _)), Present { stored, .. }) => match stored == seen {
                true => (Present { stored: new, expires }, Reply::Done),
                false => (state, Reply::Exists),
            },
            (Flush, _) | (Delete, Present { .. }) => (Absent, Reply::Done),
            (Read, state) => (state, Reply::Read(state)),
            (Add(..), state) => (state, Reply::Exists),
            (_, Absent) => (Absent, Reply::NotFound),
            (Incr(by), Present { stored: Counter(number), expires }) => {
                let number = number.wrapping_add(by);
                (Present { stored: Counter(number), expires }, Reply::Number(number))
            }
            (Append(digit), Present { stored: Counter(number), expires }) => {
                let stored = Counter(number.wrapping_mul(10).wrapping_add(digit.into()));
                (Present { stored, expires }, Reply::Done)
            }
            (Incr(_) | Append(_), Present { .. }) => unreachable!("these are only for counters"),
        }
    }
}

/// If a record may have expired, the key may also be absent.
fn add_expired(states: &mut Vec<ModelState>, now: u64) {
    let may_expire = |state: &ModelState| {
        matches!(state, ModelState::Present { expires: 1.., .. }) && !outlives(*state, now)
    };
    if states.iter().any(may_expire) {
        states.push(ModelState::Absent);
        dedup(states);
    }
}

/// Whether a record still exists one second after `now`.
fn outlives(state: ModelState, now: u64) -> bool {
    matches!(state, ModelState::Present { expires, .. } if expires == 0 || expires > now + 1)
}

/// Removes duplicates. There are only a few states.
fn dedup(states: &mut Vec<ModelState>) {
    let mut kept: Vec<ModelState> = Vec::with_capacity(states.len());
    for state in states.drain(..) {
        if !kept.contains(&state) {
            kept.push(state);
        }
    }
    *states = kept;
}

fn reply_matches(expected: Reply, reply: Reply, now: u64) -> bool {
    match (expected, reply) {
        (Reply::Read(state), Reply::Read(observed)) => may_return(state, observed, now),
        (expected, reply) => expected == reply,
    }
}

/// Whether a node whose key is in this state may return `observed` at `now`.
fn may_return(state: ModelState, observed: ModelState, now: u64) -> bool {
    match (state, observed) {
        (ModelState::Absent, ModelState::Absent) => true,
        (ModelState::Absent, ModelState::Present { .. }) => false,
        (ModelState::Present { .. }, ModelState::Absent) => !outlives(state, now),
        (
            ModelState::Present { stored, expires },
            ModelState::Present { stored: observed_value, expires: observed_expiry },
        ) => {
            let is_timely = expires.abs_diff(observed_expiry) <= SLACK_SECONDS
                && expires + SLACK_SECONDS >= now;
            stored == observed_value
                && (expires == 0) == (observed_expiry == 0)
                && (expires == 0 || is_timely)
        }
    }
}

/// Tolerance for expiry times. A reply has the remaining time to live, which a busy machine may
/// read this much later. The comparison between nodes uses exact times.
const SLACK_SECONDS: u64 = 10;
/// Far more than the operations on one key that can ever be lost.
const STEPS_MAX: usize = 512;
const REPORTED_STEPS_MAX: usize = 12;

#[cfg(test)]
mod tests;
