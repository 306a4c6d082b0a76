//! Narrows a difference down: from digests to slots, and from lists of records to keys.

use std::collections::HashMap;

use ringcache_engine::{HashRange, KeyHash, SlotDigests, SlotSet};

use super::steps::{Exchange, NodeQuery};
use super::verdict::KeyStates;
use super::{List, VerifyError};
use crate::limits::{VERIFY_LIST_RECORDS, VERIFY_LISTS_MAX, VERIFY_LISTS_SPARE};

/// The ranges of hashes in which the records of some slots have yet to be listed.
pub(super) struct ListRanges {
    slots: SlotSet,
    ranges: Vec<HashRange>,
    lists_left: u32,
}

impl ListRanges {
    /// The ranges for about `records` records. Without slots there are none.
    pub fn new(slots: SlotSet, records: u64) -> Self {
        let parts = records.div_ceil(VERIFY_LIST_RECORDS).min(u64::from(VERIFY_LISTS_MAX)) as u32;
        let ranges = HashRange::parts(parts).filter(|_| !slots.is_empty()).collect();
        Self { slots, ranges, lists_left: 4 * parts + VERIFY_LISTS_SPARE }
    }

    /// The lists of both nodes for the next range. One with too many records is divided.
    pub async fn next(&mut self, nodes: &Exchange) -> Result<Option<[List; 2]>, VerifyError> {
        while let Some(range) = self.ranges.pop() {
            self.lists_left = self.lists_left.checked_sub(1).ok_or(VerifyError::TooMany)?;
            match nodes.lists(NodeQuery::List(self.slots.clone(), range)).await? {
                Some(lists) => return Ok(Some(lists)),
                // The digests do not count tombstones, so a list can be longer than expected.
                None => self.ranges.extend(range.halves().ok_or(VerifyError::TooMany)?),
            }
        }
        Ok(None)
    }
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
