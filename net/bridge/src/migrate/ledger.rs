//! The state of every key of a migration, in a temporary file. It has no values, and outlasts
//! broken connections, but not the process.

use bytes::Bytes;
use rusqlite::{Connection, OptionalExtension, Row};

use super::copies::KeyStatus;
use super::key_state::KeyState;
use crate::error::{ErrorContext, Result};
use crate::fleet::{PAGE_KEYS, TEMPORARY_FILE, scratch_database};

pub(super) struct Ledger(Connection);

impl Ledger {
    pub fn new() -> Result<Self> {
        let schema = "CREATE TABLE keys (key PRIMARY KEY, state) WITHOUT ROWID";
        scratch_database(schema).map(Self).or_stop(TEMPORARY_FILE)
    }

    pub fn get(&self, key: &[u8]) -> Result<KeyState> {
        let select = self.0.prepare_cached("SELECT state FROM keys WHERE key = ?");
        let state = select.and_then(|mut select| select.query_row([key], state_of).optional());
        Ok(state.or_stop(TEMPORARY_FILE)?.unwrap_or_default())
    }

    pub fn put(&self, key: &[u8], state: &KeyState) -> Result<()> {
        let state = postcard::to_vec(state).or_stop(TEMPORARY_FILE)?;
        let replace = self.0.prepare_cached("REPLACE INTO keys VALUES (?, ?)");
        replace.and_then(|mut it| it.execute([key, &state])).map(drop).or_stop(TEMPORARY_FILE)
    }

    pub fn remove(&self, key: &[u8]) -> Result<()> {
        let delete = self.0.prepare_cached("DELETE FROM keys WHERE key = ?");
        delete.and_then(|mut it| it.execute([key])).map(drop).or_stop(TEMPORARY_FILE)
    }

    /// Lets keys be copied again after the new cache has restarted empty, except for those that
    /// clients are known to have written there.
    pub fn forget_copies(&self) -> Result<()> {
        let mut page = self.page(&[], None)?;
        while let Some(next) = page.last().map(|(key, _)| successor(key)) {
            for (key, mut state) in page {
                if state.settlement.status == KeyStatus::Equal {
                    state.settlement.status = KeyStatus::Absent;
                    self.put(&key, &state)?;
                }
            }
            page = self.page(&next, None)?;
        }
        Ok(())
    }

    /// Returns up to [`PAGE_KEYS`] keys in alphabetical order, from `first` up to `last`.
    pub fn page(&self, first: &[u8], last: Option<&[u8]>) -> Result<Vec<(Bytes, KeyState)>> {
        let read = || {
            let select = "SELECT state, key FROM keys WHERE key >= ? ORDER BY key";
            let mut select = self.0.prepare_cached(select)?;
            let (mut rows, mut page) = (select.query([first])?, Vec::new());
            while let Some(row) = rows.next()?.filter(|_| page.len() < PAGE_KEYS) {
                let key = row.get_ref(1)?.as_blob()?;
                if last.is_some_and(|last| key > last) {
                    break;
                }
                page.push((Bytes::copy_from_slice(key), state_of(row)?));
            }
            rusqlite::Result::<_>::Ok(page)
        };
        read().or_stop(TEMPORARY_FILE)
    }
}

/// The lowest key after `key`.
pub(super) fn successor(key: &[u8]) -> Vec<u8> {
    [key, &[0]].concat()
}

fn state_of(row: &Row<'_>) -> rusqlite::Result<KeyState> {
    let state = postcard::from_bytes(row.get_ref(0)?.as_blob()?);
    Ok(state.map_err(rusqlite::types::FromSqlError::other)?)
}
