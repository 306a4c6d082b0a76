//! Narrows a difference down: from digests to slots, and from lists of records to keys.

use std::collections::HashMap;

use ringcache_engine::{HashRange, KeyHash, SlotDigests, SlotSet};

use super::verdict::KeyStates;
use super::{List, VerifyError};
use crate::limits::{VERIFY_LIST_RECORDS, VERIFY_LISTS_MAX, VERIFY_LISTS_SPARE};

/// Calls `list` for ranges of hashes that together cover about `records` records. If it returns
/// false, the range had too many for one list, and is divided.
pub(super) fn list_in_ranges(
    records: u64,
    mut list: impl FnMut(HashRange) -> Result<bool, VerifyError>,
) -> Result<(), VerifyError> {
    let parts = records.div_ceil(VERIFY_LIST_RECORDS).min(u64::from(VERIFY_LISTS_MAX)) as u32;
    let mut ranges: Vec<HashRange> = HashRange::parts(parts).collect();
    let mut lists_left = 4 * parts + VERIFY_LISTS_SPARE;
    while let Some(range) = ranges.pop() {
        lists_left = lists_left.checked_sub(1).ok_or(VerifyError::TooMany)?;
        // The digests do not count tombstones, so a list can be longer than expected.
        if !list(range)? {
            ranges.extend(range.halves().ok_or(VerifyError::TooMany)?);
        }
    }
    Ok(())
}

/// Returns the states of all keys in two lists.
pub(super) fn by_key(lists: &[List; 2]) -> HashMap<KeyHash, KeyStates> {
    let mut states: HashMap<KeyHash, KeyStates> = HashMap::with_capacity(lists[0].len());
    for (index, list) in lists.iter().enumerate() {
        list.iter().for_each(|record| states.entry(record.hash).or_default().set(index, *record));
    }
    states
}

/// Returns the slots that differ, and the number of records in them.
pub(super) fn differing([primary, replica]: &[SlotDigests; 2]) -> (SlotSet, u64) {
    let (mut slots, mut records) = (SlotSet::default(), 0u64);
    for ((slot, one), (_, other)) in
        primary.iter().zip(replica.iter()).filter(|((_, one), (_, other))| one != other)
    {
        slots.insert(slot);
        records = records.saturating_add(one.records.max(other.records));
    }
    (slots, records)
}

/// Returns the keys that differ in two lists.
pub(super) fn unequal(mut lists: [List; 2]) -> HashMap<KeyHash, KeyStates> {
    lists.iter_mut().for_each(|list| list.sort_unstable_by_key(|record| record.hash));
    let mut unequal = HashMap::new();
    let [primary, replica] = &lists;
    let (mut at, mut replica) = (0, replica.iter().peekable());
    let mut note = |states: KeyStates| {
        if let Some(hash) = states.hash().filter(|_| !states.is_equal()) {
            unequal.insert(hash, states);
        }
    };
    while at < primary.len() || replica.peek().is_some() {
        let one = primary.get(at).copied();
        let other = replica.next_if(|other| one.is_none_or(|one| other.hash <= one.hash)).copied();
        let is_pair = one.zip(other).is_none_or(|(one, other)| one.hash == other.hash);
        at += usize::from(is_pair && one.is_some());
        note(KeyStates { primary: one.filter(|_| is_pair), replica: other });
    }
    unequal
}
