//! The results of a pass over the keys, as numbers.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use super::copies::KeyStatus;
use super::leftovers::{Leftover, LeftoverReason};
use super::owners::NO_HASHING;

const SHOWN_PREFIXES_MAX: usize = 10;

/// The number of keys with each [`KeyStatus`], as the comparison found them.
#[derive(Clone, Default)]
pub(super) struct KeyTotals {
    equal: u64,
    pub missing: u64,
    outdated: u64,
    deleted: u64,
    pub foreign: u64,
    skipped: BTreeMap<LeftoverReason, u64>,
    gone: u64,
    /// For `--verify`: keys that keep changing, and whose copies follow.
    pub lagging: u64,
    /// Leftovers of keys that the clients hash to another server.
    misplaced: u64,
    /// The prefixes of the skipped keys that are hashed to another server, with their numbers.
    stray_prefixes: BTreeMap<LeftoverReason, BTreeMap<String, u64>>,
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

    /// Counts keys that are hashed to another server. With a `doubt`, clients may still use them.
    pub fn count_strays(&mut self, prefix: &[u8], keys: u64, doubt: Option<LeftoverReason>) {
        let Some(reason) = doubt else { return self.misplaced += keys };
        *self.skipped.entry(reason).or_default() += keys;
        let name = format!("`{}*`", prefix.escape_ascii());
        *self.stray_prefixes.entry(reason).or_default().entry(name).or_default() += keys;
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
        let leftover =
            |(reason, keys)| Leftover::new(server, reason, keys).with_advice(self.advice(reason));
        all.map(leftover).collect()
    }

    fn advice(&self, reason: LeftoverReason) -> String {
        let Some(prefixes) = self.stray_prefixes.get(&reason) else {
            return reason.advice().to_owned();
        };
        let mut prefixes = Vec::from_iter(prefixes);
        prefixes.sort_by_key(|(_, keys)| Reverse(**keys));
        let shown = prefixes.iter().take(SHOWN_PREFIXES_MAX);
        let shown = Vec::from_iter(shown.map(|(name, keys)| format!("{keys} {name}"))).join(", ");
        format!(
            "{}. The library sends these to another server: {shown}. If a second kind of client \
             uses them, add --exclude-prefix, and copy them in a second command with --prefix and \
             --client-hashing {NO_HASHING}. Otherwise they are leftovers, which may have deleted \
             values: name the library with --client-hashing, and do not copy them",
            reason.advice()
        )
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
