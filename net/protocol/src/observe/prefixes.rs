//! The counters of `stats detail`: one set per key prefix, which is the part of a key before the
//! first delimiter. Keys without a delimiter are not counted.

use std::collections::{BTreeSet, HashMap};
use std::io::Write;
use std::ops::Bound;
use std::sync::Mutex;

use memchr::memchr;

use super::Observers;
use crate::limits::PREFIXES_MAX;

/// Counters of one prefix.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PrefixCounts {
    /// Reads of keys.
    pub gets: u64,
    /// Reads that found a record.
    pub hits: u64,
    /// Stores, including failed ones.
    pub sets: u64,
    /// Deletes, including failed ones.
    pub deletes: u64,
}

/// All prefixes that the node counts. A worker checks here once for each prefix that is new to it.
#[derive(Default)]
pub(super) struct KnownPrefixes(Mutex<BTreeSet<Box<[u8]>>>);

impl KnownPrefixes {
    /// Whether a worker may count `prefix`: it is known, or the maximum is not reached.
    fn admit(&self, prefix: &[u8]) -> bool {
        let mut known = self.0.lock().expect("no thread panics while it holds the lock");
        known.contains(prefix) || known.len() < PREFIXES_MAX && known.insert(prefix.into())
    }

    /// At most `limit` prefixes after `last`, in order.
    pub(super) fn next_after(&self, last: Option<&[u8]>, limit: usize) -> Vec<Box<[u8]>> {
        let from = last.map_or(Bound::Unbounded, Bound::Excluded);
        let known = self.0.lock().expect("no thread panics while it holds the lock");
        known.range::<[u8], _>((from, Bound::Unbounded)).take(limit).cloned().collect()
    }

    pub(super) fn clear(&self) {
        *self.0.lock().expect("no thread panics while it holds the lock") = BTreeSet::new();
    }
}

/// The counters of one worker.
#[derive(Default)]
pub(super) struct Prefixes(HashMap<Box<[u8]>, PrefixCounts>);

impl Prefixes {
    /// Changes the counters of the key's prefix. Once the node has its maximum of prefixes, new
    /// ones are ignored.
    pub(super) fn count(
        &mut self,
        key: &[u8],
        delimiter: u8,
        known: &KnownPrefixes,
        change: impl FnOnce(&mut PrefixCounts),
    ) {
        let Some(end) = memchr(delimiter, key) else { return };
        if let Some(counts) = self.0.get_mut(&key[..end]) {
            change(counts);
        } else if known.admit(&key[..end]) {
            change(self.0.entry(key[..end].into()).or_default());
        }
    }

    /// Adds this worker's counters of `prefix` to `sum`.
    pub(super) fn add_to(&self, prefix: &[u8], sum: &mut PrefixCounts) {
        let Some(counts) = self.0.get(prefix) else { return };
        sum.gets += counts.gets;
        sum.hits += counts.hits;
        sum.sets += counts.sets;
        sum.deletes += counts.deletes;
    }
}

/// A running `stats detail dump`. Each step writes up to `PREFIXES_PER_STEP` prefixes, in sorted
/// order. A prefix that is added during the dump may be missing.
#[derive(Default)]
pub struct PrefixDump {
    last: Option<Box<[u8]>>,
}

impl PrefixDump {
    /// Appends the next lines. After the last one, appends `END` and returns true.
    pub fn advance(&mut self, observers: &Observers, out: &mut Vec<u8>) -> bool {
        let counted = observers.prefixes_after(self.last.as_deref());
        for (prefix, PrefixCounts { gets, hits, sets, deletes }) in &counted {
            out.extend_from_slice(b"PREFIX ");
            out.extend_from_slice(prefix);
            write!(out, " get {gets} hit {hits} set {sets} del {deletes}\r\n")
                .expect("writing to a Vec cannot fail");
        }
        let Some((last, _)) = counted.into_iter().next_back() else {
            out.extend_from_slice(b"END\r\n");
            return true;
        };
        self.last = Some(last);
        false
    }
}

#[cfg(test)]
mod tests {
    use super::{KnownPrefixes, PrefixCounts, Prefixes};
    use crate::limits::PREFIXES_MAX;

    #[test]
    fn the_prefix_ends_at_the_first_delimiter() {
        let (mut prefixes, known) = (Prefixes::default(), KnownPrefixes::default());
        for key in [&b"a:1"[..], b"a:b:c", b":x", b"none", b"b:", b""] {
            prefixes.count(key, b':', &known, |counts| counts.sets += 1);
        }
        let sets = |prefix: &[u8]| {
            let mut sum = PrefixCounts::default();
            prefixes.add_to(prefix, &mut sum);
            prefixes.add_to(prefix, &mut sum);
            (prefix.to_vec(), sum.sets)
        };
        let all: Vec<_> = known.next_after(None, 10).iter().map(|prefix| sets(prefix)).collect();
        assert_eq!(all, [(b"".to_vec(), 2), (b"a".to_vec(), 4), (b"b".to_vec(), 2)]);
        assert_eq!(known.next_after(Some(b""), 1), [b"a".to_vec().into_boxed_slice()]);
        assert!(known.next_after(Some(b"b"), 1).is_empty());
    }

    #[test]
    fn the_number_of_prefixes_is_limited() {
        let known = KnownPrefixes::default();
        let mut workers = [Prefixes::default(), Prefixes::default()];
        for number in 0..PREFIXES_MAX + 10 {
            let key = format!("{number}:");
            workers[number % 2].count(key.as_bytes(), b':', &known, |counts| counts.gets += 1);
        }
        for worker in &mut workers {
            worker.count(b"0:", b':', &known, |counts| counts.gets += 1);
        }
        let mut sum = PrefixCounts::default();
        workers.iter().for_each(|worker| worker.add_to(b"0", &mut sum));
        assert_eq!((known.next_after(None, usize::MAX).len(), sum.gets), (PREFIXES_MAX, 3));
    }
}
