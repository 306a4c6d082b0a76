//! The dictionaries of a node. New records get the newest one, whatever their keys are.
//!
//! A dictionary lives as long as a shard or a reader holds it, and only then is its number used
//! again.
//!
//! ```text
//! saved   for each dictionary: number 4 | time of its training 4 | length 4 | bytes
//! ```

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, Weak};

use super::codec::{Compressor, Dictionary, Encoder};
use super::renewal::Renewal;
use super::sample::ValueSample;
use crate::catalog::Catalog;
use crate::limits::DICTIONARIES_MAX;
use crate::pool::Pool;
use crate::time::Seconds;
use crate::version::Version;

/// A dictionary has fragments of values that may have been deleted, so it is retired at this age.
const AGE_SECONDS_MAX: u32 = 86_400;
/// A new dictionary must save this percentage more than the present one.
const GAIN_PERCENT_MIN: usize = 4;
/// `1 / TEST_SHARE` of a sample is kept from the training, to compare the two.
const TEST_SHARE: usize = 8;
/// A node may have one dictionary for this much memory, and at least `COUNT_MIN`.
const MEMORY_PER_DICTIONARY: u64 = 8 << 20;
const COUNT_MIN: usize = 16;
const UNPOISONED: &str = "no thread panics while it holds the lock";

#[derive(Default)]
pub(crate) struct Dictionaries {
    state: Mutex<State>,
    sampled: Condvar,
    /// A sample is complete, and its training is not.
    is_training: AtomicBool,
    /// Grows when a shard has released a dictionary, so that readers do the same.
    pub(crate) releases: AtomicU64,
    /// Values that readers have unpacked.
    pub(crate) reads: AtomicU64,
    /// The bits of the ratio that the records would have if all were packed.
    pub(crate) packed_ratio: AtomicU64,
}

#[derive(Default)]
struct State {
    /// With their numbers, oldest first.
    all: Vec<(usize, Weak<Dictionary>)>,
    newest: Option<Arc<Encoder>>,
    renewal: Renewal,
    sample: Option<Sample>,
    flushed: Version,
    /// The bytes that the memory limit includes.
    charged: u64,
    memory_bytes: u64,
    catalog: Option<Catalog>,
}

#[derive(Default)]
struct Sample {
    training: ValueSample,
    test: ValueSample,
    began: Seconds,
    completed: Option<Seconds>,
}

impl State {
    fn alive(&self) -> impl Iterator<Item = Arc<Dictionary>> {
        self.all.iter().filter_map(|(_, it)| it.upgrade())
    }

    fn sample_bytes(&self) -> usize {
        (self.memory_bytes as usize / 128).clamp(64 << 10, 512 << 10)
    }

    fn free_numbers(&self) -> impl Iterator<Item = usize> {
        let most = ((self.memory_bytes / MEMORY_PER_DICTIONARY) as usize)
            .clamp(COUNT_MIN, DICTIONARIES_MAX - 1);
        (1..=most).filter(|number| self.all.iter().all(|(used, _)| used != number))
    }

    /// Returns false if the memory file has no room for it.
    fn add(&mut self, dictionary: &Arc<Dictionary>) -> bool {
        let is_stored = self
            .catalog
            .iter()
            .all(|it| it.set_dictionary(dictionary.number, &saved_form(dictionary)));
        self.all.extend(is_stored.then(|| (dictionary.number, Arc::downgrade(dictionary))));
        is_stored
    }

    fn start_over(&mut self) {
        (self.newest, self.renewal) = (None, Renewal::default());
    }
}

fn saved_form(dictionary: &Dictionary) -> Vec<u8> {
    let head = [dictionary.number as u32, dictionary.trained_at.0, dictionary.bytes.len() as u32];
    [head.map(u32::to_le_bytes).as_flattened(), &dictionary.bytes].concat()
}

impl Dictionaries {
    pub(crate) fn new(catalog: Option<Catalog>) -> Self {
        Self { state: Mutex::new(State { catalog, ..State::default() }), ..Self::default() }
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().expect(UNPOISONED)
    }

    pub(super) fn get(&self, number: usize) -> Option<Arc<Dictionary>> {
        self.lock().alive().find(|it| it.number == number)
    }

    pub(crate) fn is_training(&self) -> bool {
        self.is_training.load(Relaxed)
    }

    /// The number of dictionaries, and their memory.
    pub(crate) fn usage(&self) -> (u64, u64) {
        let state = self.lock();
        (state.alive().count() as u64, state.charged)
    }

    /// Counts the plain and packed bytes of a shard's last step. Returns the dictionary for the
    /// next one, and whether it should [offer](Self::offer) its values.
    pub(crate) fn begin_step(
        &self,
        last: (usize, usize),
        now: Seconds,
    ) -> (Option<Arc<Encoder>>, bool) {
        let mut state = self.lock();
        let period_bytes = state.sample_bytes();
        state.renewal.count(last, period_bytes);
        (state.newest.clone(), state.renewal.is_due(now) && state.free_numbers().next().is_some())
    }

    /// Adds a value with this version to the sample.
    pub(crate) fn offer(&self, value: &[u8], version: Version, now: Seconds) {
        let mut state = self.lock();
        if self.is_training() || version <= state.flushed {
            return;
        }
        let wanted = state.sample_bytes();
        let sample = state.sample.get_or_insert_with(|| Sample { began: now, ..Sample::default() });
        let is_test = sample.test.bytes() * TEST_SHARE < sample.training.bytes();
        if is_test {
            sample.test.add(value)
        } else {
            sample.training.add(value)
        }
        if sample.training.bytes() >= wanted {
            sample.completed = Some(now);
            self.is_training.store(true, Relaxed);
            self.sampled.notify_one();
        }
    }

    /// Retires the dictionaries that are too old or from before a flush, and charges the
    /// others to the memory limit.
    pub(crate) fn review(&self, pool: &Pool, flushed: Version, now: Seconds) {
        let state = &mut *self.lock();
        state.memory_bytes = pool.configured();
        for (number, _) in state.all.extract_if(.., |(_, it)| it.strong_count() == 0) {
            state.catalog.iter().for_each(|it| _ = it.set_dictionary(number, &[]));
        }
        let is_flushed = flushed > state.flushed;
        state.flushed = flushed.max(state.flushed);
        let has_ended =
            |since: Seconds| is_flushed || now.0.saturating_sub(since.0) >= AGE_SECONDS_MAX;
        if state.sample.take_if(|it| has_ended(it.began)).is_some() {
            self.is_training.store(false, Relaxed);
        }
        state.alive().filter(|it| has_ended(it.trained_at)).for_each(|it| it.retire());
        if state.newest.as_ref().map_or(is_flushed, |it| it.dictionary.is_retired()) {
            state.start_over();
        }
        let sizes = state.alive().map(|it| it.bytes.len() + it.tables.sizeof());
        let bytes =
            sizes.chain(state.newest.as_ref().map(|it| it.tables.sizeof())).sum::<usize>() as u64;
        let before = std::mem::replace(&mut state.charged, bytes);
        if bytes < before {
            pool.subtract_unowned(before - bytes);
            pool.release_table(before - bytes);
        } else {
            pool.add_table(bytes - before);
            pool.add_unowned(bytes - before);
        }
    }

    /// If the numbers run out, retires the older dictionary with the lowest `cost`.
    pub(crate) fn make_room(&self, cost: impl Fn(usize) -> Option<u64>) {
        let state = self.lock();
        if state.free_numbers().nth(2).is_none() && !state.alive().any(|it| it.is_retired()) {
            let older =
                state.alive().take(state.all.len() - 1).filter(|it| cost(it.number).is_some());
            older.min_by_key(|it| cost(it.number)).inspect(|it| it.retire());
        }
    }

    /// The bytes for [`Dictionaries::load`]. The caller protects them with a checksum.
    pub(crate) fn save(&self) -> Vec<u8> {
        self.lock().alive().flat_map(|it| saved_form(&it)).collect()
    }

    /// Adds the dictionaries of a process that had `flushed` this version. Both tiers save the same
    /// ones. `None`: the bytes are malformed.
    pub(crate) fn load(&self, mut saved: &[u8], flushed: Version) -> Option<Vec<Arc<Dictionary>>> {
        let (mut state, mut loaded) = (self.lock(), Vec::new());
        state.flushed = flushed.max(state.flushed);
        while !saved.is_empty() {
            let mut word = || Some(u32::from_le_bytes(saved.split_off(..4)?.try_into().ok()?));
            let (number, trained_at, length) =
                (word()? as usize, Seconds(word()?), word()? as usize);
            let bytes =
                saved.split_off(..length).filter(|_| (1..DICTIONARIES_MAX).contains(&number))?;
            let known = state.alive().find(|it| it.number == number);
            let dictionary = known
                .or_else(|| Dictionary::new(number, trained_at, bytes).filter(|it| state.add(it)));
            loaded.push(dictionary.filter(|it| *it.bytes == *bytes)?);
        }
        Some(loaded)
    }
}

/// Trains the dictionaries of an engine. Shards pause their packing while a sample waits for it.
#[derive(Clone)]
pub struct DictionaryTrainer(pub(crate) Arc<Dictionaries>);

impl DictionaryTrainer {
    /// Blocks until [`DictionaryTrainer::train`] has work.
    pub fn await_sample(&self) {
        let is_idle =
            |state: &mut State| state.sample.as_ref().is_none_or(|it| it.completed.is_none());
        drop(self.0.sampled.wait_while(self.0.lock(), is_idle).expect(UNPOISONED));
    }

    /// Trains a dictionary if a sample is complete, and adopts it if it is better than the present
    /// one. That takes tens of milliseconds, so do not call it on a worker.
    pub fn train(&self) {
        let mut state = self.0.lock();
        let Some(Sample { training, test, began, completed: Some(now) }) =
            state.sample.take_if(|it| it.completed.is_some())
        else {
            return;
        };
        let (number, present, flushed) =
            (state.free_numbers().next(), state.newest.clone(), state.flushed);
        drop(state);
        let new = number.and_then(|number| Encoder::new(number, began, &training.train()?));
        let mut compressor = Compressor::default();
        let [before, after] = [&present, &new].map(|encoder| {
            test.values().map(|value| compressor.measure(value, encoder.as_deref())).sum::<usize>()
        });
        let mut state = self.0.lock();
        if state.flushed == flushed {
            let better = new.filter(|_| after * 100 <= before * (100 - GAIN_PERCENT_MIN));
            state.renewal.note_training(better.is_some(), now);
            if let Some(better) = better.filter(|it| state.add(&it.dictionary)) {
                state.newest = Some(better);
            }
        }
        self.0.is_training.store(false, Relaxed);
    }
}
