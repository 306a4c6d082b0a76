//! Reads messages again without restoring old values. A first pass notes the newest change of each
//! key in a temporary file, so that the second can leave out all others.

use std::collections::BTreeMap;

use rusqlite::{Connection, OptionalExtension};
use xxhash_rust::xxh3::xxh3_128;

use super::cursor::next_version;
use crate::change::{Action, Change};
use crate::error::{ErrorContext, Result};

const FILE_ERROR: &str = "cannot use a temporary file (set TMPDIR)";
/// The number of clears that are remembered. Values before any other clear are briefly restored.
const CLEARS_MAX: usize = 1024;

pub(super) struct ReplayFilter {
    newest: Connection,
    /// The last clear of each partition and prefix, with its rank.
    clears: BTreeMap<(i32, bytes::Bytes), (Change, u64)>,
    /// The rank of the last message of each partition in this pass.
    ranks: BTreeMap<i32, u64>,
}

impl ReplayFilter {
    pub(super) fn new() -> Result<Self> {
        // SQLite keeps a database without a name in a temporary file.
        let newest = Connection::open("").or_stop(FILE_ERROR)?;
        let create = "PRAGMA journal_mode = OFF; PRAGMA cache_size = -16384; BEGIN;
            CREATE TABLE newest (key BLOB PRIMARY KEY, rank BLOB) WITHOUT ROWID";
        newest.execute_batch(create).or_stop(FILE_ERROR)?;
        Ok(Self { newest, clears: BTreeMap::new(), ranks: BTreeMap::new() })
    }

    /// Returns the rank of the next message of a partition. `millis` is its timestamp.
    pub(super) fn rank(&mut self, partition: i32, millis: u64) -> u64 {
        let rank = self.ranks.entry(partition).or_default();
        *rank = next_version(*rank, 0, millis, false);
        *rank
    }

    pub(super) fn note(&mut self, partition: i32, rank: u64, change: &Change) -> Result<()> {
        if change.action == Action::Clear {
            if self.clears.len() < CLEARS_MAX {
                self.clears.insert((partition, change.key.clone()), (change.clone(), rank));
            }
            return Ok(());
        }
        let upsert = "INSERT INTO newest VALUES (?, ?) ON CONFLICT DO UPDATE
            SET rank = excluded.rank WHERE rank < excluded.rank";
        let noted =
            self.newest.prepare_cached(upsert).and_then(|mut it| it.execute(row(rank, change)));
        noted.map(drop).or_stop(FILE_ERROR)
    }

    pub(super) fn start_second_pass(&mut self) {
        self.ranks.clear();
    }

    /// Whether a later message of the first pass makes this change needless.
    pub(super) fn is_outdated(&self, partition: i32, rank: u64, change: &Change) -> Result<bool> {
        if change.action == Action::Clear {
            return Ok(false);
        }
        let is_cleared = self.clears.iter().any(|((id, _), (clear, at))| {
            let is_older = clear.version().is_none_or(|it| change.version() <= Some(it));
            *id == partition && rank < *at && is_older && clear.clears(&change.key)
        });
        let query = "SELECT 1 FROM newest WHERE key = ? AND rank > ?";
        let mut query = self.newest.prepare_cached(query).or_stop(FILE_ERROR)?;
        let later = query.query_row(row(rank, change), |_| Ok(())).optional();
        Ok(is_cleared || later.or_stop(FILE_ERROR)?.is_some())
    }
}

/// Versions order the changes that have one. They cannot be compared with the others.
fn row(rank: u64, change: &Change) -> [[u8; 16]; 2] {
    let key = xxh3_128(&change.key) << 1 | u128::from(change.version().is_some());
    let order = u128::from(change.version().unwrap_or(0)) << 64 | u128::from(rank);
    [key, order].map(u128::to_be_bytes)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::change::Condition::{Always, Version};

    #[test]
    fn only_the_newest_change_of_a_key_is_repeated() {
        let set = || Action::Set { value: "v".into(), flags: 0, expires: 0 };
        let messages = [
            (0, 50, Change::new("a", set(), Always), true),
            (0, 40, Change::new("a", Action::Delete, Always), false),
            (1, 70, Change::new("moved", set(), Always), false),
            (0, 60, Change::new("moved", set(), Always), true),
            (0, 61, Change::new("b", set(), Version(9)), false),
            (0, 62, Change::new("b", set(), Version(8)), true),
            (0, 63, Change::new("c:1", set(), Always), true),
            (0, 64, Change::new("c:", Action::Clear, Always), false),
            (0, 65, Change::new("c:2", set(), Always), false),
        ];
        let mut filter = ReplayFilter::new().unwrap();
        for (partition, millis, change, _) in &messages {
            let rank = filter.rank(*partition, *millis);
            filter.note(*partition, rank, change).unwrap();
        }
        filter.start_second_pass();
        for (partition, millis, change, is_outdated) in &messages {
            let rank = filter.rank(*partition, *millis);
            assert_eq!(filter.is_outdated(*partition, rank, change).unwrap(), *is_outdated);
        }
    }
}
