//! The keys that a migration leaves behind, and whether the user has accepted that.

use std::collections::BTreeSet;
use std::fmt;

use clap::ValueEnum;
use serde::{Deserialize, Serialize};

use crate::error::{Error, Result};

/// Why keys are not in the new cache: the values of `--leave-behind`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, ValueEnum, Serialize, Deserialize)]
pub(super) enum LeftoverReason {
    /// Keys in Redis databases that --from does not name
    OtherDatabases,
    /// Keys on primaries of the old cluster that --from does not name
    OtherPrimaries,
    /// Hashes, lists and all other types but strings
    OtherTypes,
    /// Values above --max-value-size or the new cache's -I
    LargeValues,
    /// Keys that are empty or too long for the new cache
    LongKeys,
    /// Keys that have different values on two old servers
    Duplicates,
    /// Keys that the new cache has evicted or refused for lack of memory
    NoRoom,
    /// Changes that the old server has not received or not reported
    LostChanges,
    /// Keys that an earlier run migrated and that were deleted since, if the new cache forbids
    /// dumps
    OldCopies,
    /// Keys with a --lock-prefix of the old or the new cache
    Locks,
    /// Keys that are not on the server that --client-hashing selects; another client may use them
    Misplaced,
    /// Keys that have a stale value in the new cache, written before the old server was last
    /// flushed or restarted, as in a rollback
    StaleRecords,
}

impl LeftoverReason {
    /// The cause and the remedy.
    pub fn advice(self) -> &'static str {
        match self {
            Self::OtherDatabases => "name each database in --from",
            Self::OtherPrimaries => "another server of the cluster has the slot: name each primary",
            Self::OtherTypes => "only strings can be copied",
            Self::LargeValues => {
                "the value is too large: raise --max-value-size and the cache's -I"
            }
            Self::LongKeys => crate::cache::INVALID_KEY,
            Self::Locks => crate::cache::RESERVED_FOR_LOCKS,
            Self::Duplicates => {
                "another server or database has a different value, or gets the key's requests: \
                 check --client-hashing, or delete the outdated key, and spell each address as in \
                 earlier runs"
            }
            Self::Misplaced => {
                "the keys are not where --client-hashing puts them: check its name, the order of \
                 --from, and --client-servers"
            }
            Self::NoRoom => {
                "the new cache has evicted, lost or refused the copy: raise its -m, and run again"
            }
            Self::LostChanges => {
                "the old server still loses reports of changes: stop its writes, and run again"
            }
            Self::OldCopies => {
                "the new cache forbids dumps and was not empty, so it may hold copies of deleted \
                 keys from an earlier run: start it without --disable-admin and -X"
            }
            Self::StaleRecords => {
                "the new cache has a different value from before the old server was flushed or \
                 restarted, so its other records may be stale too: send flush_all to the new \
                 cache, and run again"
            }
        }
    }
}

impl fmt::Display for LeftoverReason {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.to_possible_value().map_or(Ok(()), |value| formatter.write_str(value.get_name()))
    }
}

/// Keys of one server that are left behind for one reason.
pub(super) struct Leftover {
    pub server: String,
    pub reason: LeftoverReason,
    /// `None` if the number cannot be found out.
    pub keys: Option<u64>,
    pub advice: String,
}

impl Leftover {
    pub fn new(server: &str, reason: LeftoverReason, keys: Option<u64>) -> Self {
        Self { server: server.to_owned(), reason, keys, advice: reason.advice().to_owned() }
    }

    pub fn with_advice(self, advice: impl Into<String>) -> Self {
        Self { advice: advice.into(), ..self }
    }

    /// Logs the number and the cause. Returns whether the reason is among `accepted`.
    pub fn log(&self, accepted: &[LeftoverReason]) -> bool {
        let Self { server, reason, keys, advice } = self;
        let keys = keys.map_or("keys may be".to_owned(), count_keys);
        let is_accepted = accepted.contains(reason);
        if is_accepted {
            tracing::info!("{server}: {keys} left behind, as accepted ({reason})");
        } else {
            let flag = format!("to accept that, add --leave-behind {reason}");
            tracing::warn!("{server}: {keys} left behind: {advice}; {flag}");
        }
        is_accepted
    }
}

fn count_keys(count: u64) -> String {
    format!("{count} {}", if count == 1 { "key" } else { "keys" })
}

/// Logs all leftovers.
///
/// Errors: `--verify` has found `differences`, or a leftover's reason is not among `accepted`.
pub(super) fn judge(
    differences: u64,
    mut leftovers: Vec<Leftover>,
    accepted: &[LeftoverReason],
) -> Result<()> {
    leftovers.retain(|leftover| !leftover.log(accepted));
    let mut failures = Vec::new();
    if differences > 0 {
        failures.push(format!("{differences} keys differ"));
    }
    if !leftovers.is_empty() {
        let known: u64 = leftovers.iter().filter_map(|leftover| leftover.keys).sum();
        let keys = match (known, leftovers.iter().all(|leftover| leftover.keys.is_some())) {
            (_, true) => count_keys(known),
            (0, false) => "keys may be".to_owned(),
            (_, false) => format!("at least {}", count_keys(known)),
        };
        let reasons = leftovers.iter().map(|leftover| &leftover.reason).chain(accepted);
        let reasons: BTreeSet<_> = reasons.map(ToString::to_string).collect();
        let flag = format!("--leave-behind {}", Vec::from_iter(reasons).join(","));
        failures.push(format!("{keys} left behind: see above, or accept that with {flag}"));
    }
    if failures.is_empty() { Ok(()) } else { Err(Error::fatal(failures.join("; "))) }
}
