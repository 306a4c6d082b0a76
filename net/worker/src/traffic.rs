//! The sampled traffic of a node: totals per slot, the hottest keys of the last seconds, and the
//! hit ratio with other amounts of memory.
//!
//! A request counts at the node that executes it, not at one that forwards it. Records that are
//! replicated or moved do not count. Workers only take samples; the thread that wants a report does
//! the rest of the work.

mod report;
mod sizing;

use std::collections::VecDeque;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use ringcache_monitor::admin::HotReport;
use ringcache_protocol::sampler::{RequestSampler, RequestSamples, SlotVolumes};

use crate::identity::random_word;
use crate::limits::{HOT_WINDOW_SECONDS, NODE_SAMPLES_PER_SECOND, WORKER_SAMPLES_PER_SECOND};
pub use sizing::Sizing;

/// The sampled traffic of a node. Any thread may read it.
pub struct Traffic {
    /// Estimated requests and bytes of each slot since the node started.
    pub slots: Arc<SlotVolumes>,
    /// The latest window of each worker.
    windows: Box<[Mutex<Window>]>,
    /// The byte that ends the prefix of a key.
    pub prefix_delimiter: u8,
    /// Estimates the hit ratio with less or more memory.
    pub sizing: Sizing,
}

/// The last [`HOT_WINDOW_SECONDS`] periods of a worker, the newest first.
type Window = VecDeque<Arc<Period>>;

/// A worker's samples of about one second.
struct Period {
    samples: RequestSamples,
    duration: Duration,
}

impl Traffic {
    /// Creates the state of a node.
    pub fn new(workers: u16, prefix_delimiter: u8) -> Self {
        let windows = (0..workers).map(|_| Mutex::default()).collect();
        Self { slots: Arc::default(), windows, prefix_delimiter, sizing: Sizing::default() }
    }

    /// Creates the sampler of one worker.
    pub fn sampler(&self, seed: u64) -> RequestSampler {
        let (least, most) = WORKER_SAMPLES_PER_SECOND.into_inner();
        let quota = (NODE_SAMPLES_PER_SECOND / self.windows.len()).clamp(least, most);
        RequestSampler::new(Arc::clone(&self.slots), Arc::clone(&self.sizing.feed), quota, seed)
    }

    /// The hottest keys, prefixes and slots of the last [`HOT_WINDOW_SECONDS`], at most `limit` in
    /// each list. A prefix has `depth` delimiters, or is fitted to the keys. Costs the calling
    /// thread a few milliseconds, and the workers nothing.
    pub fn hottest(&self, limit: usize, depth: Option<u8>) -> HotReport {
        let copy = |window: &Mutex<Window>| {
            window.lock().expect("no thread panics while it holds the lock").clone()
        };
        let windows: Vec<Window> = self.windows.iter().map(copy).collect();
        report::rank_all(&windows, self.prefix_delimiter, depth, limit)
    }
}

/// A worker's part of [`Traffic`].
pub struct WorkerTraffic {
    /// Samples the requests of the worker's sessions.
    pub sampler: RequestSampler,
    window: Window,
    period_began: Instant,
}

impl WorkerTraffic {
    /// Begins the first period.
    pub fn new(traffic: &Traffic) -> Self {
        let sampler = traffic.sampler(random_word());
        Self { sampler, window: Window::new(), period_began: Instant::now() }
    }

    /// Ends a period and publishes its samples. Call it once per second. Never blocks: if another
    /// thread is reading, the next call publishes them.
    pub fn publish(&mut self, traffic: &Traffic, worker: u16) {
        let duration = self.period_began.elapsed();
        self.period_began += duration;
        self.window.truncate(HOT_WINDOW_SECONDS - 1);
        self.window.push_front(Arc::new(Period { samples: self.sampler.end_period(), duration }));
        if let Ok(mut published) = traffic.windows[usize::from(worker)].try_lock() {
            published.clone_from(&self.window);
        }
    }
}
