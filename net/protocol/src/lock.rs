//! The commands that a lock accepts, and the interface through which sessions execute them.

use ringcache_engine::{
    Expiry, Now, Op, Outcome, Shard, Status, Store, StoreMode, Write, WriteRefusal, lock_expiry,
};

use crate::fetch::FetchRequest;
use crate::limits::LOCK_OWNER_BYTES_MAX;
use crate::wire::line::Tokens;

/// The locks of a cluster, for the sessions of one worker.
pub trait Locks {
    /// Whether the key starts with a lock prefix.
    fn is_lock(&self, key: &[u8]) -> bool;

    /// The longest time to live, in seconds.
    fn ttl_max(&self) -> u32;

    /// Executes a write to a lock of this worker's shard. [`lock_command`] has accepted it.
    fn apply(&mut self, shard: &mut Shard, write: &Write<'_>, now: Now) -> Outcome;

    /// Counts a write that was refused for its form.
    fn count_invalid(&self);

    /// Whether another session of this worker may wait for a lock.
    fn may_wait(&self) -> bool;

    /// Waits until the lock is free, but for a limited time. `Session::handle_fetched` gets the
    /// request back.
    fn wait(&mut self, request: Box<FetchRequest>);
}

/// The locks as a session gets them.
pub struct SessionLocks<'a> {
    /// Saves the call of [`Locks::is_lock`] for most keys.
    pub filter: PrefixFilter,
    /// Executes the commands.
    pub executor: &'a mut dyn Locks,
}

/// Rules out keys by one byte. That is the second last of the shortest prefix, because the first
/// bytes and the delimiter are often the same in all keys of an application.
#[derive(Clone, Copy, Debug, Default)]
pub struct PrefixFilter {
    at: usize,
    /// One bit for the byte of each prefix.
    bytes: u64,
}

impl PrefixFilter {
    /// Creates the filter for prefixes that are not empty.
    pub fn of(prefixes: &[String]) -> Self {
        let at = prefixes.iter().map(|prefix| prefix.len().saturating_sub(2)).min().unwrap_or(0);
        let bits = prefixes.iter().map(|prefix| 1 << (prefix.as_bytes()[at] % 64));
        Self { at, bytes: bits.fold(0, |all, bit| all | bit) }
    }

    /// False means that the key starts with none of the prefixes.
    #[inline]
    pub fn may_match(self, key: &[u8]) -> bool {
        key.get(self.at).is_some_and(|byte| self.bytes >> (byte % 64) & 1 == 1)
    }
}

/// Why a write to a lock was refused. The lock has not changed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LockRefusal {
    /// The write does not acquire, renew or release.
    NoLockCommand,
    /// The time to live is missing or too long.
    TimeToLive,
    /// The value is too long.
    Owner,
    /// The node runs with `-C`.
    NoCas,
    /// No majority has confirmed the node recently.
    NoLease,
    /// The key's primary has changed since the command was parsed.
    NotOwned,
    /// The shard has granted all tokens of its generation.
    NoTokens,
    /// Locks have reached their share of the memory.
    NoMemory,
}

impl LockRefusal {
    const ALL: [Self; 8] = [
        Self::NoLockCommand,
        Self::TimeToLive,
        Self::Owner,
        Self::NoCas,
        Self::NoLease,
        Self::NotOwned,
        Self::NoTokens,
        Self::NoMemory,
    ];

    /// The outcome of the refused write. [`WriteRefusal`] is a released enum and cannot grow, so
    /// the reason travels in the outcome's number, which no other refusal of this kind uses.
    pub fn outcome(self) -> Outcome {
        Outcome { number: self as u64 + 1, ..Outcome::bare(Status::Refused(WriteRefusal::Replica)) }
    }

    /// The reason in an outcome of [`LockRefusal::outcome`].
    pub fn of(outcome: &Outcome) -> Option<Self> {
        Self::ALL.into_iter().find(|refusal| refusal.outcome() == *outcome)
    }

    /// The reply in the text protocol.
    pub fn line(self) -> &'static [u8] {
        let line = match self {
            Self::NoLockCommand => {
                "CLIENT_ERROR this key is a lock: acquire it with add, renew it with cas or touch, \
                 release it with cas or delete\r\n"
            }
            Self::TimeToLive => {
                "CLIENT_ERROR a lock needs a time to live in seconds, from 1 to lock-ttl-max\r\n"
            }
            Self::Owner => "CLIENT_ERROR the value of a lock has at most 256 bytes\r\n",
            Self::NoCas => {
                "SERVER_ERROR locks need CAS uniques: start this node without -C and \
                 --small-cas\r\n"
            }
            Self::NoLease => {
                "SERVER_ERROR no majority of the cluster confirms this node: the lock is \
                 unchanged\r\n"
            }
            Self::NotOwned => "SERVER_ERROR the lock has moved to another node: try again\r\n",
            Self::NoTokens => "SERVER_ERROR no token is left in this generation: try again\r\n",
            Self::NoMemory => "SERVER_ERROR out of memory: locks may take 1 % of -m\r\n",
        };
        line.as_bytes()
    }
}

/// Checks a client's write to a lock, and returns it with an expiry that is never early. `now` is
/// the time at which it was parsed.
pub fn lock_command(op: Op<'_>, ttl_max: u32, now: Now) -> Result<Op<'_>, LockRefusal> {
    match op {
        Op::Delete(delete) => {
            let changes = delete.invalidate || delete.clear || delete.is_discard;
            let has_arguments = delete.explicit_cas.is_some() || delete.expiry.is_some();
            if changes || has_arguments { Err(LockRefusal::NoLockCommand) } else { Ok(op) }
        }
        Op::Store(store) if store.explicit_cas.is_none() => {
            let is_cas = store.mode == StoreMode::Set && store.compare.is_some();
            if !is_cas && store.mode != StoreMode::Add {
                return Err(LockRefusal::NoLockCommand);
            }
            if store.value.len() > LOCK_OWNER_BYTES_MAX {
                return Err(LockRefusal::Owner);
            }
            let is_release = is_cas && store.expiry == Expiry::PAST;
            let expiry = if is_release { Expiry::PAST } else { end(store.expiry, ttl_max, now)? };
            Ok(Op::Store(Store { expiry, ..store }))
        }
        Op::Touch { expiry, fetches } if expiry != Expiry::PAST => {
            Ok(Op::Touch { expiry: end(expiry, ttl_max, now)?, fetches })
        }
        _ => Err(LockRefusal::NoLockCommand),
    }
}

/// The end of a lock with this expiry. A Unix time is converted at once, so that no later change of
/// the clock ends the lock. It may exceed the maximum by the second that clocks are rounded to.
fn end(expiry: Expiry, ttl_max: u32, now: Now) -> Result<Expiry, LockRefusal> {
    let allowed = 1..=ttl_max + u32::from(expiry.is_wall());
    let seconds = expiry.left(now).filter(|seconds| allowed.contains(seconds));
    Ok(lock_expiry(seconds.ok_or(LockRefusal::TimeToLive)?.min(ttl_max), now))
}

/// Whether the flags of an `mg` ask to wait for a lock.
pub fn asks_to_wait(flags: &[u8]) -> bool {
    Tokens::of(flags).any(|flag| flag == b"Lwait")
}

/// Whether a whole command is an `mg` that may wait for a lock.
pub fn is_wait(command: &[u8]) -> bool {
    let mut tokens = Tokens::of(command.trim_ascii_end());
    tokens.next() == Some(b"mg") && tokens.next().is_some() && asks_to_wait(tokens.rest())
}

#[cfg(test)]
mod tests {
    use super::PrefixFilter;

    #[test]
    fn the_filter_passes_each_prefix_and_few_other_keys() {
        for prefixes in [&["lock:"][..], &["L"], &[":1:lock:", "job:", "_lock"]] {
            let filter =
                PrefixFilter::of(&Vec::from_iter(prefixes.iter().map(|it| it.to_string())));
            for key in prefixes.iter().flat_map(|it| [it.to_string(), format!("{it}name")]) {
                assert!(filter.may_match(key.as_bytes()), "{key}");
            }
            assert!(!filter.may_match(b"login:7") && !filter.may_match(b""), "{prefixes:?}");
        }
    }
}
