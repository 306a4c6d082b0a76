//! Judges the records that are not on the server to which the clients hash their keys. No I/O.
//!
//! Such a stray may be a leftover from another list of servers, or a live record of a client that
//! hashes in another way. Its place cannot tell. But if the clients have moved, they have stored
//! some of these keys at the new server, and have used no stray since. The server that was added or
//! skipped has no strays. Different clients usually have different prefixes, so each prefix needs
//! that evidence by itself.

use std::collections::BTreeMap;

use super::leftovers::LeftoverReason;
use super::totals::KeyTotals;
use crate::fleet::ListedKey;

/// Further prefixes are judged together with the keys that have none.
const PREFIXES_MAX: usize = 1000;
const PREFIX_BYTES_MAX: usize = 64;
/// With more lone strays for each superseded one, these may be chance.
const LONE_PER_SUPERSEDED_MAX: u64 = 10;

/// The strays of one listing, by prefix.
#[derive(Default)]
pub(super) struct Strays(BTreeMap<Vec<u8>, PrefixStrays>);

#[derive(Default)]
struct PrefixStrays {
    /// By server: the strays whose keys the owner has or has had.
    superseded: BTreeMap<u16, u64>,
    /// By server: those that are the only record of their key.
    lone: BTreeMap<u16, u64>,
    /// The shortest idle time of a stray.
    stray_idle_min: Option<u32>,
    /// The longest idle time of a record that has superseded one.
    successor_idle_max: Option<u32>,
}

impl Strays {
    /// Adds a stray whose key the owner has had. `successor` is its present record there.
    pub fn add_superseded(&mut self, stray: &ListedKey, successor: Option<&ListedKey>) {
        let prefix = self.note(stray);
        *prefix.superseded.entry(stray.server).or_default() += 1;
        let idle = successor.map(|record| record.idle_seconds);
        prefix.successor_idle_max = prefix.successor_idle_max.max(idle);
    }

    pub fn add_lone(&mut self, stray: &ListedKey) {
        *self.note(stray).lone.entry(stray.server).or_default() += 1;
    }

    fn note(&mut self, stray: &ListedKey) -> &mut PrefixStrays {
        let mut prefix = prefix_of(&stray.key);
        if self.0.len() >= PREFIXES_MAX && !self.0.contains_key(prefix) {
            prefix = &[];
        }
        let strays = self.0.entry(prefix.to_vec()).or_default();
        let idle = stray.idle_seconds;
        strays.stray_idle_min = Some(strays.stray_idle_min.map_or(idle, |least| least.min(idle)));
        strays
    }

    /// Adds all strays to the `totals` of their servers. With a `doubt` about the hashing itself,
    /// none counts as a certain leftover.
    pub fn count(self, doubt: Option<LeftoverReason>, totals: &mut [KeyTotals]) {
        for (prefix, strays) in self.0 {
            let doubt_of_lone = doubt.max(strays.doubt(totals.len()));
            for (counts, doubt) in [(strays.superseded, doubt), (strays.lone, doubt_of_lone)] {
                for (server, keys) in counts {
                    totals[usize::from(server)].count_strays(&prefix, keys, doubt);
                }
            }
        }
    }
}

impl PrefixStrays {
    /// `None` if the lone strays are leftovers.
    fn doubt(&self, servers: usize) -> Option<LeftoverReason> {
        let superseded: u64 = self.superseded.values().sum();
        let lone: u64 = self.lone.values().sum();
        if lone > LONE_PER_SUPERSEDED_MAX * superseded {
            return Some(LeftoverReason::Misplaced);
        }
        let are_unused =
            self.successor_idle_max.is_some() && self.stray_idle_min > self.successor_idle_max;
        let fit_another_list = self.lone.len() < servers;
        (!are_unused || !fit_another_list).then_some(LeftoverReason::Duplicates)
    }
}

/// The first word of a key, with the character after it. Empty if the key has only one word.
fn prefix_of(key: &[u8]) -> &[u8] {
    let end = key.iter().take(PREFIX_BYTES_MAX).position(|byte| !byte.is_ascii_alphanumeric());
    end.map_or(&[], |end| &key[..=end])
}

#[cfg(test)]
mod tests {
    use super::*;

    fn record(prefix: &str, idle_seconds: u32) -> ListedKey {
        ListedKey { key: format!("{prefix}7").into(), idle_seconds, ..ListedKey::default() }
    }

    #[test]
    fn each_prefix_needs_its_own_evidence() {
        let mut strays = Strays::default();
        for prefix in ["moved:", "used:"] {
            strays.add_superseded(&record(prefix, 900), Some(&record(prefix, 600)));
            strays.add_lone(&record(prefix, 700));
        }
        strays.add_lone(&record("used:", 500));
        strays.add_lone(&record("other.", 5000));
        let doubts = Vec::from_iter(strays.0.values().map(|prefix| prefix.doubt(2)));
        strays.add_lone(&ListedKey { server: 1, ..record("moved:", 700) });
        assert_eq!(strays.0[&b"moved:"[..]].doubt(2), Some(LeftoverReason::Duplicates));
        assert_eq!(
            doubts,
            [None, Some(LeftoverReason::Misplaced), Some(LeftoverReason::Duplicates)]
        );
    }

    #[test]
    fn the_prefixes_are_bounded() {
        let mut strays = Strays::default();
        (0..3 * PREFIXES_MAX).for_each(|number| strays.add_lone(&record(&format!("{number}:"), 0)));
        assert_eq!(strays.0.len(), PREFIXES_MAX + 1);
    }
}
