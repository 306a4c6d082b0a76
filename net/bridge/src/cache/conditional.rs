//! Writes changes to a cache if their conditions hold, with compare-and-swap.
//!
//! The version of a change becomes the CAS unique of its record. Each round sends one command for
//! every unfinished change. A versioned value needs one round if its key is absent, and otherwise
//! three: add, look up, swap.

use ringcache_protocol::client::{MetaCode, MetaReply, MetaRequest};

use super::connection::{
    CacheConnection, INVALID_KEY, VALUE_BYTES_MAX, push_command, push_number, push_store,
};
use super::locks::{LockPrefixes, RESERVED_FOR_LOCKS};
use crate::change::{Action, Change, Condition, Rejection};
use crate::error::{Error, Result};
use crate::pipeline::WriteOutcome;

const ROUNDS_MAX: usize = 64;
/// The usual size of a command without its key and value.
const COMMAND_BYTES: usize = 64;
const TOO_LARGE: &str = "the value is too large for the cache: raise its -I";

/// The next command for a change.
#[derive(Clone, Copy)]
enum Step {
    Write,
    Add,
    LookUp,
    Swap(u64),
}

/// The cache's reply to the command of a [`Step`].
enum Reply {
    Done,
    Found(u64),
    /// The record is stale, and this lookup has won the right to refresh it (flag `W`). No client
    /// will refresh it now, so the bridge must replace or delete it.
    Won(u64),
    Missing,
    /// An add found an existing key, or a swap found a different CAS unique.
    Refused,
    TooLarge,
    Other(Vec<u8>),
}

struct PendingChange<'a> {
    change: &'a Change,
    step: Step,
    /// Whether the command is a delete. A value that cannot be stored also becomes a delete, so
    /// that the older value does not stay in the cache.
    deletes: bool,
}

/// Applies `changes` in any order, so their keys must be distinct. Adds those that were rejected,
/// superseded or in conflict to `outcome`.
pub(super) async fn apply<'a>(
    connection: &mut CacheConnection,
    changes: impl IntoIterator<Item = &'a Change>,
    outcome: &mut WriteOutcome,
) -> Result<()> {
    let changes = changes.into_iter();
    let mut pending = Vec::with_capacity(changes.size_hint().0);
    let locks = &connection.locks;
    pending.extend(changes.filter_map(|change| PendingChange::new(change, locks, outcome)));
    let bytes = |pending: &PendingChange<'_>| match pending.deletes {
        true => pending.change.key.len() + COMMAND_BYTES,
        false => pending.change.bytes() + COMMAND_BYTES,
    };
    let mut requests = Vec::with_capacity(pending.iter().map(bytes).sum());
    for _ in 0..ROUNDS_MAX {
        if pending.is_empty() {
            return Ok(());
        }
        requests.clear();
        pending.iter().for_each(|change| change.encode(connection.expires_max, &mut requests));
        connection.send(&requests).await?;
        let mut failure = None;
        for change in std::mem::take(&mut pending) {
            match connection.parse_line(Reply::parse).await? {
                // Read the remaining replies first, so that none is in flight during a retry.
                Reply::Other(line) => failure = failure.or(Some(line)),
                reply => pending.extend(change.advance(&reply, outcome)),
            }
        }
        if let Some(line) = failure {
            return Err(connection.unexpected(&line));
        }
    }
    Err(Error::transient("compare-and-swap keeps failing: is the cache running with -C?"))
}

impl Reply {
    fn parse(line: &[u8]) -> Self {
        let reply = MetaReply::parse(line);
        match (reply.code, reply.number(b'c')) {
            (_, Some(unique)) if reply.flag(b'W').is_some() => Self::Won(unique),
            (_, Some(unique)) => Self::Found(unique),
            (MetaCode::Done, _) => Self::Done,
            (MetaCode::Miss | MetaCode::NotFound, _) => Self::Missing,
            (MetaCode::NotStored | MetaCode::Exists, _) => Self::Refused,
            _ if line == b"SERVER_ERROR object too large for cache" => Self::TooLarge,
            _ => Self::Other(line.to_vec()),
        }
    }
}

impl<'a> PendingChange<'a> {
    fn new(change: &'a Change, locks: &LockPrefixes, outcome: &mut WriteOutcome) -> Option<Self> {
        let is_lock = locks.cover(&change.key);
        let Action::Set { value, .. } = &change.action else {
            return Self::delete(change)
                .filter(|_| !is_lock && MetaRequest::is_valid_key(&change.key));
        };
        if is_lock || !MetaRequest::is_valid_key(&change.key) {
            let reason = if is_lock { RESERVED_FOR_LOCKS } else { INVALID_KEY };
            outcome.rejected.push(Rejection::key(&change.key, reason));
            return None;
        }
        let step = match change.condition {
            Condition::Always | Condition::Newest => Step::Write,
            Condition::IfAbsent | Condition::Version(_) | Condition::Unchanged(None) => Step::Add,
            Condition::Unchanged(Some(unique)) => Step::Swap(unique),
        };
        let pending = Self { change, step, deletes: false };
        match value.len() {
            0..=VALUE_BYTES_MAX => Some(pending),
            _ => pending.advance(&Reply::TooLarge, outcome),
        }
    }

    fn delete(change: &'a Change) -> Option<Self> {
        let step = match change.condition {
            Condition::IfAbsent => return None,
            Condition::Version(_) => Step::LookUp,
            Condition::Always | Condition::Newest | Condition::Unchanged(_) => Step::Write,
        };
        Some(Self { change, step, deletes: true })
    }

    fn encode(&self, expires_max: u32, out: &mut Vec<u8>) {
        let key = &self.change.key;
        match (&self.change.action, self.step) {
            (_, Step::LookUp) => {
                push_command(out, b"mg ", key, None);
                out.extend_from_slice(b" c u");
            }
            (Action::Set { value, flags, expires }, _) if !self.deletes => {
                push_store(out, key, value.len(), *flags, expires_max.min(*expires));
                if let Some(version) = self.change.version() {
                    push_number(out, b" E", version);
                }
                self.encode_condition(out);
                out.extend_from_slice(b"\r\n");
                out.extend_from_slice(value);
            }
            _ => {
                push_command(out, b"md ", key, None);
                self.encode_condition(out);
            }
        }
        out.extend_from_slice(b"\r\n");
    }

    fn encode_condition(&self, out: &mut Vec<u8>) {
        match self.step {
            Step::Add => out.extend_from_slice(b" ME"),
            Step::Swap(unique) => push_number(out, b" C", unique),
            Step::Write | Step::LookUp => {}
        }
    }

    /// Returns the change with its next step, unless it is finished.
    fn advance(self, reply: &Reply, outcome: &mut WriteOutcome) -> Option<Self> {
        let step = match (reply, self.change.condition) {
            (Reply::Done, _) => return None,
            (Reply::Missing, _) if self.deletes => return None,
            (Reply::TooLarge, _) => {
                outcome.rejected.push(Rejection::key(&self.change.key, TOO_LARGE));
                return Self::delete(self.change);
            }
            (_, Condition::Unchanged(_)) => {
                outcome.conflicts.push(self.change.key.clone());
                return None;
            }
            (Reply::Missing, Condition::Version(_)) => Step::Add,
            (Reply::Refused, Condition::Version(_)) => Step::LookUp,
            (&(Reply::Found(unique) | Reply::Won(unique)), Condition::Version(version))
                if unique < version
                    || unique == version && (self.deletes || self.change.wins_ties()) =>
            {
                Step::Swap(unique)
            }
            (&Reply::Won(unique), _) => {
                return Some(Self { step: Step::Swap(unique), deletes: true, ..self });
            }
            _ => {
                outcome.superseded += 1;
                return None;
            }
        };
        Some(Self { step, ..self })
    }
}
