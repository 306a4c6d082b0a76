//! A page of the flash index: a small hash table for the entries of one range of ranks.
//!
//! A bucket is a cache line with five entries. If the home bucket of a key is full, its entry is in
//! one of the next ones, and the home knows how far a search has to go. Entries never move within a
//! page, so readers need no lock. The owner replaces a page to change its size.

use std::sync::atomic::{AtomicU16, AtomicU32, AtomicU64, Ordering};

use crate::flash::entry::{Entry, EntryKey, FETCHED};

const PLACES: usize = 5;
/// A page is replaced if more or fewer of its places are in use. An entry then takes 14.4 to 17.3
/// bytes.
const FULL_PERCENT: usize = 89;
const SPARSE_PERCENT: usize = 74;
const NEW_PERCENT: usize = 80;

#[derive(Default)]
#[repr(C, align(64))]
struct Bucket {
    /// Zero for a free place.
    words: [AtomicU64; PLACES],
    ranks: [AtomicU32; PLACES],
    /// The entries of this home in later buckets, and the distance of the farthest.
    away: AtomicU16,
    reach: AtomicU16,
}

pub(super) struct Page {
    buckets: Box<[Bucket]>,
    /// The number of leading bits that the ranks of all its entries share.
    pub(super) depth: u32,
    entries: AtomicU32,
}

/// The place of an entry in a page.
struct Position<'p> {
    home: &'p Bucket,
    is_away: bool,
    word: &'p AtomicU64,
}

impl Page {
    /// Keeps the distances within a page below 2^16.
    pub(super) const ENTRIES_MAX: usize = 1 << 15;

    pub(super) fn of(depth: u32, entries: &[Entry]) -> Box<Self> {
        let buckets = entries.len() * 100 / (NEW_PERCENT * PLACES) + 1;
        let buckets = (0..buckets).map(|_| Bucket::default()).collect();
        let page = Self { buckets, depth, entries: AtomicU32::new(0) };
        entries.iter().for_each(|entry| page.insert(*entry));
        Box::new(page)
    }

    pub(super) fn len(&self) -> usize {
        self.entries.load(Ordering::Relaxed) as usize
    }

    pub(super) fn bytes(&self) -> u64 {
        (size_of::<Self>() + size_of_val(&*self.buckets)) as u64
    }

    pub(super) fn is_full(&self) -> bool {
        self.len() * 100 >= self.buckets.len() * PLACES * FULL_PERCENT
    }

    pub(super) fn is_sparse(&self) -> bool {
        self.len() * 100 < (self.buckets.len() - 1) * PLACES * SPARSE_PERCENT
    }

    /// Mixes all bits, because keys can arrive in the order of their ranks.
    fn home(&self, key: EntryKey) -> usize {
        let mixed = key.0.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 32;
        ((mixed * self.buckets.len() as u64) >> 32) as usize
    }

    /// The buckets from `home` on, with their distances.
    fn starting_at(&self, home: usize) -> impl Iterator<Item = (usize, &Bucket)> {
        self.buckets[home..].iter().chain(&self.buckets[..home]).enumerate()
    }

    fn search(&self, key: EntryKey) -> Option<(Position<'_>, Entry)> {
        let at = self.home(key);
        let home = &self.buckets[at];
        let reach = usize::from(home.reach.load(Ordering::Acquire));
        for (distance, bucket) in self.starting_at(at).take(reach + 1) {
            for (word, rank) in bucket.words.iter().zip(&bucket.ranks) {
                if key.matches(word.load(Ordering::Acquire))
                    && rank.load(Ordering::Acquire) == key.rank()
                {
                    // The place may have been reused between the two loads.
                    let entry = Entry { rank: key.rank(), word: word.load(Ordering::Acquire) };
                    if key.matches(entry.word) {
                        return Some((Position { home, is_away: distance > 0, word }, entry));
                    }
                }
            }
        }
        None
    }

    pub(super) fn find(&self, key: EntryKey) -> Option<Entry> {
        self.search(key).map(|(_, entry)| entry)
    }

    /// Any thread may call this. The bit is lost if the page is being replaced.
    pub(super) fn set_fetched(&self, entry: Entry) {
        if let Some((position, _)) = self.search(entry.key()) {
            let (old, new) = (entry.word & !FETCHED, entry.word | FETCHED);
            _ = position.word.compare_exchange(old, new, Ordering::Relaxed, Ordering::Relaxed);
        }
    }

    /// Adds an entry whose key is not in the page. Panics if no place is free.
    pub(super) fn insert(&self, entry: Entry) {
        let at = self.home(entry.key());
        let free = self.starting_at(at).find_map(|(distance, bucket)| {
            let place = bucket.words.iter().position(|word| word.load(Ordering::Relaxed) == 0)?;
            Some((distance as u16, bucket, place))
        });
        let (distance, bucket, place) = free.expect("a full page is replaced first");
        if distance > 0 {
            let Bucket { away, reach, .. } = &self.buckets[at];
            away.store(away.load(Ordering::Relaxed) + 1, Ordering::Relaxed);
            reach.store(reach.load(Ordering::Relaxed).max(distance), Ordering::Release);
        }
        bucket.ranks[place].store(entry.rank, Ordering::Release);
        bucket.words[place].store(entry.word, Ordering::Release);
        self.entries.store(self.len() as u32 + 1, Ordering::Relaxed);
    }

    /// Changes the entry of a key. Readers see the old one or the new one.
    pub(super) fn replace(&self, entry: Entry) {
        let (position, _) = self.search(entry.key()).expect("the key has an entry");
        position.word.store(entry.word, Ordering::Release);
    }

    pub(super) fn remove(&self, key: EntryKey) -> Option<Entry> {
        let (Position { home, is_away, word }, entry) = self.search(key)?;
        word.store(0, Ordering::Release);
        if is_away {
            let away = home.away.load(Ordering::Relaxed) - 1;
            home.away.store(away, Ordering::Relaxed);
            if away == 0 {
                home.reach.store(0, Ordering::Release);
            }
        }
        self.entries.store(self.len() as u32 - 1, Ordering::Relaxed);
        Some(entry)
    }

    /// For the owner only.
    pub(super) fn for_each(&self, mut visit: impl FnMut(Entry)) {
        for bucket in &self.buckets {
            for (word, rank) in bucket.words.iter().zip(&bucket.ranks) {
                let word = word.load(Ordering::Relaxed);
                if word != 0 {
                    visit(Entry { rank: rank.load(Ordering::Relaxed), word });
                }
            }
        }
    }
}
