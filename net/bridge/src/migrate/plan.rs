//! Merges a listing of both sides into the ledger, and selects the keys that have to be read.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::ages::BytesByAge;
use super::key_state::KeyState;
use super::ledger::successor;
use super::leftovers::LeftoverReason;
use super::strays::Strays;
use super::totals::KeyTotals;
use super::{Migration, now};
use crate::error::Result;
use crate::fleet::{ListedKey, PAGE_KEYS};

/// The [`ListedKey::server`] of the new cache.
pub(super) const NEW_CACHE: u16 = u16::MAX;

/// What one listing shows.
pub(super) struct Plan<'m> {
    migration: &'m Migration<'m>,
    /// See [`KeyState::note_listing`].
    is_baseline: bool,
    /// Whether equal CAS uniques mean equal records. A server that has restarted repeats them.
    trusts_uniques: bool,
    /// The lowest key that is not merged yet.
    next: Vec<u8>,
    pub due_keys: u64,
    /// Those of the due keys that will be due in every pass.
    pub unversioned_keys: u64,
    /// By server: the keys that need not be read.
    pub totals: Vec<KeyTotals>,
    pub ages: BytesByAge,
    strays: Strays,
    /// Why all keys on other servers than their owners count as left behind.
    doubt: Option<LeftoverReason>,
}

impl<'m> Plan<'m> {
    pub fn new(migration: &'m Migration<'m>, is_baseline: bool, trusts_uniques: bool) -> Self {
        Self {
            migration,
            is_baseline,
            trusts_uniques,
            next: Vec::new(),
            due_keys: 0,
            unversioned_keys: 0,
            totals: vec![KeyTotals::default(); migration.sources.len()],
            ages: BytesByAge::default(),
            strays: Strays::default(),
            doubt: migration.owners.judge(),
        }
    }

    /// Removes some of the first entries of the sorted `listed`, and merges them with the keys of
    /// the ledger up to there. Without entries, it continues in the ledger alone. Returns the keys
    /// that are due, or `None` at the end.
    pub fn merge(&mut self, listed: &mut Vec<ListedKey>) -> Result<Option<Vec<ListedKey>>> {
        let known = self.migration.ledger.page(&self.next, listed.last().map(|it| &it.key[..]))?;
        let end = known.get(PAGE_KEYS - 1).map(|(key, _)| key);
        let count = listed.partition_point(|it| end.is_none_or(|end| it.key <= end));
        let unlisted = known.into_iter().map(|(key, state)| (key, (state, &[][..])));
        let mut keys = BTreeMap::from_iter(unlisted);
        for entries in listed[..count].chunk_by(|one, other| one.key == other.key) {
            keys.entry(entries[0].key.clone()).or_default().1 = entries;
        }
        let Some((last, _)) = keys.last_key_value() else {
            std::mem::take(&mut self.strays).count(self.doubt, &mut self.totals);
            return Ok(None);
        };
        self.next = successor(last);
        let mut due = Vec::new();
        for (key, (state, entries)) in keys {
            due.extend(self.merge_key(key, &state, entries)?);
        }
        listed.drain(..count);
        self.due_keys += due.len() as u64;
        Ok(Some(due))
    }

    fn note_strays(&mut self, records: &[&ListedKey], owner: u16, state: &KeyState) {
        let successor = records.iter().copied().find(|record| record.server == owner);
        for stray in records.iter().filter(|record| record.server != owner) {
            if state.was_on(owner) {
                self.strays.add_superseded(stray, successor);
            } else {
                self.strays.add_lone(stray);
            }
        }
    }

    fn merge_key(
        &mut self,
        key: Bytes,
        before: &KeyState,
        entries: &[ListedKey],
    ) -> Result<Option<ListedKey>> {
        let Migration { options, ledger, marks, .. } = self.migration;
        let (records, old): (Vec<_>, Vec<_>) =
            entries.iter().partition(|it| it.server == NEW_CACHE);
        let (mut state, owner) = (before.clone(), self.migration.owners.of(&key));
        let latest = old.iter().min_by_key(|it| it.idle_seconds);
        state.note_listing(&old, self.is_baseline, now());
        if let Some(owner) = owner {
            self.note_strays(&old, owner, &state);
        }
        let unique = records.first().map(|record| record.unique);
        // During a move, two nodes list the key.
        if unique != state.settlement.unique || records.len() > 1 || !self.trusts_uniques {
            state.is_due = true;
            for server in records.iter().filter_map(|it| marks.server_of(&key, it.unique)) {
                state.note_copy(server);
                // The migration that is verified had reports, and has chosen this server.
                if options.verify && latest.is_some_and(|it| it.server == server) {
                    state.note_write(server);
                }
            }
        }
        let voters = state.voters(owner);
        let wanted =
            entries.iter().filter(|it| it.server == NEW_CACHE || voters.contains(&it.server));
        let youngest = wanted.min_by_key(|it| it.age()).inspect(|it| self.ages.add(it));
        if state.is_finished() {
            return if *before == KeyState::default() { Ok(()) } else { ledger.remove(&key) }
                .map(|()| None);
        }
        if state != *before {
            ledger.put(&key, &state)?;
        }
        if !state.is_due {
            self.totals[usize::from(state.settlement.server)].count(state.settlement.status);
            return Ok(None);
        }
        self.unversioned_keys += u64::from(old.iter().any(|it| it.unique == 0));
        Ok(Some(ListedKey { key, ..youngest.cloned().unwrap_or_default() }))
    }
}
