//! The results of a pass over the keys, as numbers.

use std::collections::BTreeMap;

use super::copies::KeyStatus;
use super::leftovers::{Leftover, LeftoverReason};

/// The number of keys with each [`KeyStatus`], as the comparison found them.
#[derive(Clone, Default)]
pub(super) struct KeyTotals {
    equal: u64,
    pub missing: u64,
    outdated: u64,
    deleted: u64,
    foreign: u64,
    skipped: BTreeMap<LeftoverReason, u64>,
    gone: u64,
    /// For `--verify`: keys that keep changing, and whose copies follow.
    pub lagging: u64,
    /// Keys that the clients hash to another server.
    pub misplaced: u64,
    /// Whether reports were lost during the last pass of a switch-over.
    pub has_gap: bool,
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
            KeyStatus::Gone => self.gone += 1,
            KeyStatus::Skipped(reason) => *self.skipped.entry(reason).or_default() += 1,
        }
    }

    /// The new cache has lost nothing, so clients have deleted the records that are gone.
    pub fn excuse_gone(&mut self) {
        self.foreign += std::mem::take(&mut self.gone);
    }

    pub fn differences(&self) -> u64 {
        self.missing + self.outdated + self.deleted
    }

    pub fn leftovers(&self, server: &str) -> Vec<Leftover> {
        let mut counts = self.skipped.clone();
        *counts.entry(LeftoverReason::NoRoom).or_default() += self.gone;
        counts.retain(|_, keys| *keys > 0);
        let counted = counts.into_iter().map(|(reason, keys)| (reason, Some(keys)));
        let all = counted.chain(self.has_gap.then_some((LeftoverReason::LostChanges, None)));
        all.map(|(reason, keys)| Leftover::new(server, reason, keys)).collect()
    }

    /// Describes the differences, or with `is_corrected` what was done about them.
    pub fn describe(&self, is_corrected: bool) -> String {
        let Self { equal, missing, outdated, deleted, foreign, .. } = self;
        let (new, changed) =
            if is_corrected { ("copied", "updated") } else { ("missing", "outdated") };
        let skipped: u64 = self.skipped.values().sum();
        let rare = [
            (self.gone, "evicted"),
            (self.lagging, "changing"),
            (self.misplaced, "hashed to another server"),
        ];
        let rare = rare.iter().filter(|(keys, _)| *keys > 0);
        let rare = String::from_iter(rare.map(|(keys, name)| format!(", {keys} {name}")));
        format!(
            "{equal} equal, {missing} {new}, {outdated} {changed}, {deleted} deleted, \
             {foreign} written by others, {skipped} skipped{rare}"
        )
    }
}
