//! What a client has written to a cluster, and so what a backup of it must contain.

use ringcache_test_support::writers::client::unix_millis;
use ringcache_test_support::writers::ledger::{ClientOperation, StoredValue};
use ringcache_test_support::writers::records::{self, FetchedRecord};

use crate::random::Random;

/// The clocks of three nodes round an expiry time to seconds.
const EXPIRY_TOLERANCE: u64 = 3;

/// The number of a key's value and its expiry time; `None` if the key is deleted.
type Written = Option<(u64, u64)>;

/// The state of each key before a backup, and its change during the backup.
pub struct BackupLedger {
    keys: Vec<KeyEntry>,
    values: u64,
}

#[derive(Clone, Copy, Default)]
struct KeyEntry {
    before: Written,
    during: Option<Written>,
    /// The source has lost the record, or has never had it.
    is_lost: bool,
}

/// The result of comparing a restored cluster with the ledger.
#[derive(Default)]
pub struct Comparison {
    /// Records that were unchanged during the backup, and are equal.
    pub equal: u64,
    /// One line for each key that is wrong.
    pub wrong: Vec<String>,
}

impl BackupLedger {
    pub fn new(keys: u32) -> Self {
        let entry = KeyEntry { is_lost: true, ..KeyEntry::default() };
        Self { keys: vec![entry; keys as usize], values: 0 }
    }

    /// The numbers of all keys.
    pub fn numbers(&self) -> impl Iterator<Item = u32> + use<> {
        (0..self.keys.len() as u32).map(records::value_key_number)
    }

    /// Plans the next backup. Returns the writes that must be acknowledged before it, and those
    /// that run during it.
    pub fn plan(&mut self, random: &mut Random) -> [Vec<(u32, ClientOperation)>; 2] {
        let (mut before, mut during) = (Vec::new(), Vec::new());
        for (index, number) in self.numbers().enumerate() {
            let mut entry = self.keys[index];
            if entry.is_lost || entry.during.is_some() || random.below(16) == 0 {
                entry = KeyEntry { before: self.draw(random), ..KeyEntry::default() };
                before.push((number, operation(entry.before)));
            }
            entry.during = (random.below(16) == 0).then(|| self.draw(random));
            during.extend(entry.during.map(|written| (number, operation(written))));
            self.keys[index] = entry;
        }
        [before, during]
    }

    fn draw(&mut self, random: &mut Random) -> Written {
        self.values += 1;
        let expires = random.pick(&[0, unix_millis() / 1000 + 86_400 + self.values % 1000]);
        (random.below(8) != 0).then_some((self.values, expires))
    }

    /// Notes the keys whose writes have failed, and which the source therefore evicts.
    pub fn note_failed_writes(&mut self, failed: &[u32]) {
        for (number, entry) in self.numbers().zip(&mut self.keys) {
            entry.is_lost |= failed.contains(&number);
        }
    }

    /// Notes which records the source has lost with a node that had no replica.
    pub fn note_losses(&mut self, source: &[(u32, Option<FetchedRecord>)]) {
        for (entry, (_, record)) in self.keys.iter_mut().zip(source) {
            // A write during the backup may hide that the earlier record was lost.
            entry.is_lost = record.is_none() || entry.during.is_some();
        }
    }

    /// Compares all keys, in the order of [`BackupLedger::numbers`].
    pub fn compare(&self, restored: &[(u32, Option<FetchedRecord>)]) -> Comparison {
        assert_eq!(restored.len(), self.keys.len());
        let mut comparison = Comparison::default();
        for (entry, (number, record)) in self.keys.iter().zip(restored) {
            let allowed = [Some(entry.before), entry.during, entry.is_lost.then_some(None)];
            if allowed.into_iter().flatten().any(|it| matches(*number, it, record.as_ref())) {
                comparison.equal += u64::from(record.is_some() && entry.during.is_none());
                continue;
            }
            let found = records::identify(*number, record.as_ref());
            let (key, expires) = (records::key(*number), record.as_ref().map(|it| it.expires));
            comparison.wrong.push(format!("{key} is {found:?}, {expires:?}, not in {allowed:?}"));
        }
        comparison
    }
}

fn operation(written: Written) -> ClientOperation {
    let set = |(value, expires)| ClientOperation::Set(StoredValue::Value(value), expires);
    written.map_or(ClientOperation::Delete, set)
}

fn matches(number: u32, written: Written, record: Option<&FetchedRecord>) -> bool {
    let (Some((value, expires)), Some(record)) = (written, record) else {
        return written.is_none() && record.is_none();
    };
    let (value, flags) = records::render(number, StoredValue::Value(value));
    value == record.value
        && flags == record.flags
        && expires.abs_diff(record.expires) <= EXPIRY_TOLERANCE
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn missing_returned_and_changed_records_are_wrong() {
        let mut ledger = BackupLedger::new(200);
        ledger.plan(&mut Random::new(1));
        let record = |number, (value, expires)| {
            let (value, flags) = records::render(number, StoredValue::Value(value));
            FetchedRecord { value, flags, expires }
        };
        let entries = ledger.numbers().zip(&ledger.keys);
        let exact: Vec<_> =
            entries.map(|(at, it)| (at, it.before.map(|it| record(at, it)))).collect();
        assert!(ledger.compare(&exact).wrong.is_empty());
        let find = |is_set| {
            ledger.keys.iter().position(|it| it.before.is_some() == is_set && it.during.is_none())
        };
        let (set, deleted) = (find(true).unwrap(), find(false).unwrap());
        let own = exact[set].1.clone().unwrap();
        for (at, wrong) in [
            (set, None),
            (set, Some(FetchedRecord { flags: !own.flags, ..own.clone() })),
            (set, Some(FetchedRecord { expires: own.expires + 60, ..own.clone() })),
            (set, Some(FetchedRecord { value: b"other".to_vec(), ..own })),
            (deleted, Some(record(exact[deleted].0, (1, 0)))),
        ] {
            let mut restored = exact.clone();
            restored[at].1 = wrong;
            assert_eq!(ledger.compare(&restored).wrong.len(), 1);
        }
    }

    #[test]
    fn only_a_failed_write_may_evict_its_key() {
        let entry = KeyEntry { before: Some((1, 0)), during: Some(Some((2, 0))), is_lost: false };
        let mut ledger = BackupLedger { keys: vec![entry; 2], values: 2 };
        let missing: Vec<_> = ledger.numbers().map(|number| (number, None)).collect();
        assert_eq!(ledger.compare(&missing).wrong.len(), 2);
        ledger.note_failed_writes(&[missing[0].0]);
        let wrong = ledger.compare(&missing).wrong;
        assert_eq!(wrong.len(), 1);
        assert!(wrong[0].starts_with(&records::key(missing[1].0)), "{wrong:?}");
    }
}
