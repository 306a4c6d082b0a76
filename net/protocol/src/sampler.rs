//! Samples requests, to estimate the traffic of each slot and to find hot keys.
//!
//! Each request subtracts its cost from a countdown, and the request that brings it below zero is
//! sampled. Countdowns are exponentially distributed. Every request is therefore sampled
//! independently with a known probability `p`, and counts as `1 / p` requests. Neither a periodic
//! pattern of requests nor a change of the sampling interval biases the estimates.
//!
//! In addition, every access to a fixed sample of keys goes to an [`AccessFeed`].

mod accesses;

use std::cell::{Cell, RefCell};
use std::ops::AddAssign;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use ringcache_engine::limits::SLOTS;
use ringcache_engine::{KeyAccess, KeyHash, KeySample, Lookup, Slot, Write};

pub use accesses::AccessFeed;

/// The cost of a request in addition to the length of its value. Larger values are sampled more
/// often, because a few of them can account for most of the bytes.
const REQUEST_COST: u64 = 4096;

/// An estimated amount of traffic.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Volume {
    /// Reads and writes. Each key of a multi-get is one request.
    pub requests: u64,
    /// Lengths of their keys, and of the values that they found or stored.
    pub bytes: u64,
}

impl AddAssign for Volume {
    fn add_assign(&mut self, other: Self) {
        self.requests += other.requests;
        self.bytes += other.bytes;
    }
}

/// The traffic of each slot since the node started. All samplers of a node add to it. Uses 256 KiB
/// of memory.
pub struct SlotVolumes(Box<[[AtomicU64; 2]]>);

impl Default for SlotVolumes {
    fn default() -> Self {
        Self((0..SLOTS).map(|_| Default::default()).collect())
    }
}

impl SlotVolumes {
    /// The totals in the order of the slots. They never decrease, and include a sample as soon as
    /// it is taken. Cost: two relaxed loads per slot.
    pub fn totals(&self) -> impl ExactSizeIterator<Item = Volume> {
        self.0.iter().map(|[requests, bytes]| Volume {
            requests: requests.load(Ordering::Relaxed),
            bytes: bytes.load(Ordering::Relaxed),
        })
    }

    fn add(&self, slot: Slot, volume: Volume) {
        let [requests, bytes] = &self.0[usize::from(slot.0)];
        requests.fetch_add(volume.requests, Ordering::Relaxed);
        bytes.fetch_add(volume.bytes, Ordering::Relaxed);
    }
}

/// One sampled request.
#[derive(Clone, Copy, Debug)]
pub struct RequestSample {
    /// The traffic that it represents.
    pub volume: Volume,
    /// The slot of its key.
    pub slot: Slot,
    /// Whether it is a write. A read with a touch is a read.
    pub is_write: bool,
    key_bytes: u32,
}

/// The samples of one worker in one period.
#[derive(Clone, Debug, Default)]
pub struct RequestSamples {
    samples: Vec<RequestSample>,
    /// The keys of all samples, concatenated.
    keys: Vec<u8>,
}

impl RequestSamples {
    /// Each sample with its key.
    pub fn iter(&self) -> impl Iterator<Item = (&[u8], &RequestSample)> {
        let mut keys = &self.keys[..];
        self.samples.iter().map(move |sample| {
            let key;
            (key, keys) = keys.split_at(sample.key_bytes as usize);
            (key, sample)
        })
    }
}

/// The sampler of one worker. Call [`RequestSampler::end_period`] at regular intervals.
///
/// It aims at `quota` samples per period, and samples every request while there are fewer. If the
/// traffic rises within a period, each doubling of the traffic adds an eighth of the quota in
/// samples. Its buffers are reused, so it only allocates when a period needs more space than all
/// earlier ones.
pub struct RequestSampler {
    /// The cost that remains until the next sample.
    countdown: Cell<i64>,
    state: RefCell<State>,
    /// The keys whose accesses go to `feed`.
    keys: KeySample,
    feed: Arc<AccessFeed>,
}

struct State {
    quota: usize,
    /// Mean cost between two samples. With 0, every request is sampled.
    interval: f64,
    /// Estimated requests of this period, and their cost.
    requests: u64,
    cost: u64,
    random: u64,
    period: RequestSamples,
    slots: Arc<SlotVolumes>,
}

impl RequestSampler {
    /// Creates a sampler that adds to `slots`, and sends to `feed`.
    pub fn new(slots: Arc<SlotVolumes>, feed: Arc<AccessFeed>, quota: usize, seed: u64) -> Self {
        let period = RequestSamples::default();
        let state =
            State { quota, interval: 0.0, requests: 0, cost: 0, random: seed, period, slots };
        Self { countdown: Cell::new(0), state: RefCell::new(state), keys: feed.sample(), feed }
    }

    /// Counts a read with its result.
    #[inline]
    pub fn count_read(&self, hash: KeyHash, key: &[u8], found: &Lookup<'_>) {
        let value_bytes = if let Lookup::Hit(record) = found { record.value_bytes() } else { 0 };
        self.add(|| hash, key, value_bytes, false);
        if self.keys.has(hash) {
            self.send_read(hash, found);
        }
    }

    /// Counts a write.
    #[inline(always)]
    pub fn count_write(&self, write: &Write<'_>) {
        self.add(|| write.hash, write.key, write.value_bytes(), true);
        if self.keys.has(write.hash) {
            self.send_write(write);
        }
    }

    /// Counts a request. Unless it is sampled, this costs a subtraction and a branch.
    #[inline]
    pub fn count(&self, key: &[u8], value_bytes: usize, is_write: bool) {
        self.add(|| KeyHash::of(key), key, value_bytes, is_write);
    }

    #[inline]
    fn add(&self, hash: impl FnOnce() -> KeyHash, key: &[u8], value_bytes: usize, is_write: bool) {
        self.countdown.set(self.countdown.get() - cost_of(value_bytes).cast_signed());
        if self.countdown.get() < 0 {
            self.sample(hash(), key, value_bytes, is_write);
        }
    }

    /// Returns the samples since the last call, and adapts the interval to their traffic.
    pub fn end_period(&mut self) -> RequestSamples {
        self.keys = self.feed.sample();
        let state = self.state.get_mut();
        let is_quiet = state.requests <= state.quota as u64;
        state.interval = if is_quiet { 0.0 } else { state.cost as f64 / state.quota as f64 };
        self.countdown.set(state.next_countdown());
        let period = state.period.clone();
        state.period.samples.clear();
        state.period.keys.clear();
        (state.requests, state.cost) = (0, 0);
        period
    }

    #[cold]
    #[inline(never)]
    fn send_read(&self, hash: KeyHash, found: &Lookup<'_>) {
        self.feed.send(KeyAccess::read(hash, found));
    }

    #[cold]
    #[inline(never)]
    fn send_write(&self, write: &Write<'_>) {
        KeyAccess::write(write).into_iter().for_each(|access| self.feed.send(access));
    }

    #[cold]
    #[inline(never)]
    fn sample(&self, hash: KeyHash, key: &[u8], value_bytes: usize, is_write: bool) {
        let state = &mut *self.state.borrow_mut();
        let cost = cost_of(value_bytes);
        let requests = state.weight(cost);
        let volume = Volume { requests, bytes: requests * (key.len() + value_bytes) as u64 };
        let (slot, key_bytes) = (hash.slot(), key.len() as u32);
        state.slots.add(slot, volume);
        state.period.samples.push(RequestSample { volume, slot, is_write, key_bytes });
        state.period.keys.extend_from_slice(key);
        state.requests += requests;
        state.cost += requests * cost;
        let excess = state.period.samples.len().saturating_sub(state.quota);
        if excess > 0 && excess.is_multiple_of(state.quota.div_ceil(8)) {
            state.interval = 2.0 * state.interval.max(state.cost as f64 / state.quota as f64);
        }
        self.countdown.set(state.next_countdown());
    }
}

#[inline]
fn cost_of(value_bytes: usize) -> u64 {
    REQUEST_COST + value_bytes as u64
}

impl State {
    /// The number of requests that a sample represents, rounded at random so that sums are
    /// unbiased.
    fn weight(&mut self, cost: u64) -> u64 {
        if self.interval == 0.0 {
            return 1;
        }
        let probability = -(-(cost as f64) / self.interval).exp_m1();
        (probability.recip() + self.uniform()) as u64
    }

    fn next_countdown(&mut self) -> i64 {
        if self.interval == 0.0 {
            return 0;
        }
        (-self.interval * (1.0 - self.uniform()).ln()) as i64
    }

    /// A number in `[0, 1)`: the upper half of Knuth's 64-bit linear congruential generator.
    fn uniform(&mut self) -> f64 {
        self.random = self.random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        (self.random >> 32) as f64 / (1u64 << 32) as f64
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const QUOTA: usize = 1024;

    /// Runs one period for each number of requests. `request` returns the key and the length of the
    /// value. Returns the estimate for the key `hot`, and the most samples of a period.
    fn run(periods: &[u64], request: impl Fn(u64) -> (&'static str, usize)) -> (Volume, usize) {
        let slots = Arc::<SlotVolumes>::default();
        let feed = Arc::new(AccessFeed::new(1).0);
        let mut sampler = RequestSampler::new(Arc::clone(&slots), feed, QUOTA, 7);
        let (mut hot, mut samples_max) = (Volume::default(), 0);
        for requests in periods {
            for (key, value_bytes) in (0..*requests).map(&request) {
                sampler.count(key.as_bytes(), value_bytes, false);
            }
            let period = sampler.end_period();
            samples_max = samples_max.max(period.iter().count());
            period.iter().filter(|(key, _)| key == b"hot").for_each(|(_, one)| hot += one.volume);
        }
        assert_eq!(slots.totals().nth(KeyHash::of(b"hot").slot().0.into()), Some(hot));
        (hot, samples_max)
    }

    #[track_caller]
    fn assert_close(estimate: u64, truth: u64) {
        assert!(estimate.abs_diff(truth) < truth / 12, "estimated {estimate} for {truth}");
    }

    fn every_fourth(number: u64) -> (&'static str, usize) {
        (if number.is_multiple_of(4) { "hot" } else { "other" }, 97)
    }

    #[test]
    fn light_traffic_is_counted_exactly() {
        assert_eq!(run(&[1000; 3], every_fourth).0, Volume { requests: 750, bytes: 75_000 });
    }

    #[test]
    fn a_periodic_pattern_is_estimated_at_every_rate() {
        for rate in [1_200, 2_048, 4_096, 65_536, 2 << 20] {
            let (hot, _) = run(&[rate; 8], every_fourth);
            assert_close(hot.requests, 2 * rate);
            assert_close(hot.bytes, 200 * rate);
        }
    }

    #[test]
    fn bursts_are_estimated_with_few_samples() {
        let (hot, samples_max) = run(&[0, 1_000_000].repeat(12), every_fourth);
        assert_close(hot.requests, 3_000_000);
        assert!(samples_max < 3 * QUOTA, "{samples_max} samples");
    }

    #[test]
    fn rare_large_values_are_estimated() {
        let request = |number| if number % 5_000 == 0 { ("hot", 1 << 20) } else { ("other", 10) };
        assert_close(run(&[100_000; 20], request).0.bytes, 400 << 20);
    }
}
