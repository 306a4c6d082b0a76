//! The results of a pass over the keys, as numbers.

use std::collections::BTreeMap;

use super::copies::KeyStatus;
use super::leftovers::{Leftover, LeftoverReason};

/// The number of keys with each [`KeyStatus`], as the comparison found them.
#[derive(Default)]
pub(super) struct KeyTotals {
    equal: u64,
    pub missing: u64,
    outdated: u64,
    pub deleted: u64,
    foreign: u64,
    skipped: BTreeMap<LeftoverReason, u64>,
    /// The copies that have disappeared from the new cache since the pass.
    evicted: u64,
}

impl KeyTotals {
    pub fn count(&mut self, status: KeyStatus) {
        match status {
            KeyStatus::Absent => {}
            KeyStatus::Equal => self.equal += 1,
            KeyStatus::Missing => self.missing += 1,
            KeyStatus::Outdated => self.outdated += 1,
            KeyStatus::Deleted => self.deleted += 1,
            KeyStatus::Foreign => self.foreign += 1,
            KeyStatus::Skipped(reason) => *self.skipped.entry(reason).or_default() += 1,
        }
    }

    /// Replaces the duplicates with the results of a second attempt to copy them.
    pub fn replace_duplicates(&mut self, retried: Self) {
        self.skipped.remove(&LeftoverReason::Duplicates);
        for (reason, keys) in retried.skipped {
            *self.skipped.entry(reason).or_default() += keys;
        }
        self.equal += retried.equal;
        self.missing += retried.missing;
        self.outdated += retried.outdated;
        self.foreign += retried.foreign;
    }

    /// Adds the findings of a later look at the keys that this pass has copied.
    pub fn amend(&mut self, later: &Self) {
        self.evicted += later.missing;
        // A write that has lost the race against another server's copy was counted as foreign.
        if let Some(duplicates) = later.skipped.get(&LeftoverReason::Duplicates) {
            *self.skipped.entry(LeftoverReason::Duplicates).or_default() += duplicates;
            self.foreign = self.foreign.saturating_sub(*duplicates);
        }
    }

    pub fn differences(&self) -> u64 {
        self.missing + self.outdated + self.deleted
    }

    pub fn leftovers(&self, server: &str) -> Vec<Leftover> {
        let mut counts = self.skipped.clone();
        *counts.entry(LeftoverReason::NoRoom).or_default() += self.evicted;
        counts.retain(|_, keys| *keys > 0);
        counts.into_iter().map(|(reason, keys)| Leftover::new(server, reason, Some(keys))).collect()
    }

    /// Describes the differences, or with `is_corrected` what was done about them.
    pub fn describe(&self, is_corrected: bool) -> String {
        let Self { equal, missing, outdated, deleted, foreign, evicted, .. } = self;
        let (new, changed) =
            if is_corrected { ("copied", "updated") } else { ("missing", "outdated") };
        let skipped: u64 = self.skipped.values().sum();
        let evicted = if *evicted > 0 { format!(", {evicted} evicted") } else { String::new() };
        format!(
            "{equal} equal, {missing} {new}, {outdated} {changed}, {deleted} deleted, \
             {foreign} written by others, {skipped} skipped{evicted}"
        )
    }
}
