//! Observers of a node: counters per key prefix (`stats detail`) and event streams (`watch`).
//!
//! Without observers a request costs only one check of [`Observers::wanted`] per call into a
//! session. With observers each worker records its events under its own lock, and passes them to
//! the watchers at the end of its turn. The buffers of watchers are bounded; events that a slow
//! watcher misses are counted.

pub mod events;
mod prefixes;
mod watchers;

use std::sync::atomic::{AtomicI32, AtomicU32, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};

use crossbeam_utils::CachePadded;
use ringcache_engine::{Now, Op, Outcome, Status};

use crate::limits::PREFIXES_PER_STEP;
use crate::options::SessionOptions;
use events::{Events, FetchResult, WatchEvent};
use prefixes::{KnownPrefixes, Prefixes};
pub use prefixes::{PrefixCounts, PrefixDump};
use watchers::Watchers;
pub use watchers::{TooManyWatchers, Watch, WatchCounts};

/// A set of event streams for `watch`, as bits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Streams(pub u32);

impl Streams {
    /// Reads of keys.
    pub const FETCHERS: Streams = Streams(1);
    /// Stores.
    pub const MUTATIONS: Streams = Streams(1 << 1);
    /// Evicted records.
    pub const EVICTIONS: Streams = Streams(1 << 2);
    /// Connections opened and closed.
    pub const CONNEVENTS: Streams = Streams(1 << 3);
    /// Deletes.
    pub const DELETIONS: Streams = Streams(1 << 4);
    /// Streams of memcached that never have events here: crawler, page mover, proxy.
    pub const SILENT: Streams = Streams(1 << 5);
    /// Not a stream: the counters of `stats detail`.
    const DETAIL: Streams = Streams(1 << 31);

    fn intersects(self, other: Streams) -> bool {
        self.0 & other.0 != 0
    }
}

/// All observers of a node.
pub struct Observers {
    /// The streams that have a watcher, as bits.
    wanted: AtomicU32,
    /// One observer per worker.
    per_worker: Box<[CachePadded<Observer>]>,
    watchers: Watchers,
    known: Arc<KnownPrefixes>,
}

/// Records the events and counters of one worker.
pub struct Observer {
    /// A copy of the field in [`Observers`], made for the current call into a session.
    wanted: AtomicU32,
    /// File descriptor of that session's connection.
    socket: AtomicI32,
    delimiter: u8,
    known: Arc<KnownPrefixes>,
    state: Mutex<ObserverState>,
}

struct ObserverState {
    prefixes: Prefixes,
    events: Events,
}

impl Observers {
    /// Creates one observer per worker. Initially no stream is watched, and prefixes are counted
    /// only with `-D`.
    pub fn new(options: &SessionOptions, workers: u16) -> Self {
        let wanted = if options.detail_enabled { Streams::DETAIL.0 } else { 0 };
        let known = Arc::new(KnownPrefixes::default());
        let observer = || {
            CachePadded::new(Observer {
                wanted: AtomicU32::new(wanted),
                socket: AtomicI32::new(0),
                delimiter: options.prefix_delimiter,
                known: Arc::clone(&known),
                state: Mutex::new(ObserverState {
                    prefixes: Prefixes::default(),
                    events: Events::new(options.worker_log_bytes),
                }),
            })
        };
        Self {
            wanted: AtomicU32::new(wanted),
            per_worker: (0..workers).map(|_| observer()).collect(),
            watchers: Watchers::new(options.watcher_log_bytes),
            known,
        }
    }

    /// The streams that have a watcher; 0 without observers. Costs one relaxed load.
    #[inline]
    pub fn wanted(&self) -> Streams {
        Streams(self.wanted.load(Ordering::Relaxed))
    }

    /// The observer of `worker`, prepared for a session on the connection with this descriptor.
    pub fn observer(&self, worker: u16, socket: i32) -> &Observer {
        let observer = &self.per_worker[usize::from(worker)];
        observer.wanted.store(self.wanted().0, Ordering::Relaxed);
        observer.socket.store(socket, Ordering::Relaxed);
        observer
    }

    /// Records an event that belongs to no session.
    pub fn emit(&self, worker: u16, event: &WatchEvent<'_>) {
        let observer = &self.per_worker[usize::from(worker)];
        observer.wanted.store(self.wanted().0, Ordering::Relaxed);
        observer.emit(event);
    }

    /// Whether any of the streams has a watcher.
    pub fn wants(&self, streams: Streams) -> bool {
        self.wanted().intersects(streams)
    }

    /// Starts or stops counting per prefix (`stats detail on` and `off`).
    pub fn count_prefixes(&self, on: bool) {
        match on {
            true => self.wanted.fetch_or(Streams::DETAIL.0, Ordering::Relaxed),
            false => self.wanted.fetch_and(!Streams::DETAIL.0, Ordering::Relaxed),
        };
    }

    /// Whether prefixes are counted.
    pub fn counts_prefixes(&self) -> bool {
        self.wants(Streams::DETAIL)
    }

    /// The counters of at most [`PREFIXES_PER_STEP`] prefixes after `last`, in order, summed over
    /// all workers. Empty after the last prefix.
    pub fn prefixes_after(&self, last: Option<&[u8]>) -> Vec<(Box<[u8]>, PrefixCounts)> {
        let prefixes = self.known.next_after(last, PREFIXES_PER_STEP);
        let mut counted: Vec<_> =
            prefixes.into_iter().map(|prefix| (prefix, PrefixCounts::default())).collect();
        for observer in &self.per_worker {
            let state = observer.state();
            counted.iter_mut().for_each(|(prefix, sum)| state.prefixes.add_to(prefix, sum));
        }
        counted
    }

    /// Resets the counters of all prefixes (`stats reset`).
    pub fn reset_prefixes(&self) {
        self.known.clear();
        self.per_worker.iter().for_each(|observer| observer.state().prefixes = Prefixes::default());
    }

    /// Adds a watcher. Errors: the node already has the maximum number of watchers.
    pub fn watch(&self, streams: Streams) -> Result<Watch, TooManyWatchers> {
        if self.watchers.counts().watchers == 0 {
            // Discard events that were recorded for previous watchers.
            self.per_worker.iter().for_each(|observer| observer.state().events.clear());
        }
        self.watchers.add(streams, |all| self.set_wanted(all))
    }

    /// Passes the recorded events of `worker` to the watchers. Call it at the end of a turn while
    /// there are observers.
    pub fn flush(&self, worker: u16, now: Now) {
        if self.wanted().0 & !Streams::DETAIL.0 != 0 {
            let mut state = self.per_worker[usize::from(worker)].state();
            self.watchers.distribute(&mut state.events, now, |all| self.set_wanted(all));
        }
    }

    /// Counters of written and lost events, for `stats`.
    pub fn watch_counts(&self) -> WatchCounts {
        self.watchers.counts()
    }

    /// Sets the streams that have a watcher.
    fn set_wanted(&self, streams: Streams) {
        let replace = |wanted: u32| Some(wanted & Streams::DETAIL.0 | streams.0);
        self.wanted
            .try_update(Ordering::Relaxed, Ordering::Relaxed, replace)
            .expect("the closure always returns a value");
    }
}

impl Observer {
    /// Records a read of a key. If `is_get` is set, the prefix counters count it as a get.
    #[cold]
    pub fn observe_read(&self, key: &[u8], result: FetchResult, is_get: bool) {
        if is_get {
            self.count(key, |prefix| {
                prefix.gets += 1;
                prefix.hits += u64::from(matches!(result, FetchResult::Found { .. }));
            });
        }
        self.emit(&WatchEvent::Fetch { key, result, socket: self.socket.load(Ordering::Relaxed) });
    }

    /// Records an executed write.
    #[cold]
    pub fn observe_write(
        &self,
        key: &[u8],
        op: &Op<'_>,
        value_bytes: usize,
        outcome: &Outcome,
        now: Now,
    ) {
        let socket = self.socket.load(Ordering::Relaxed);
        match op {
            Op::Store(store) => {
                self.count(key, |prefix| prefix.sets += 1);
                self.emit(&WatchEvent::Store { key, store, value_bytes, outcome, now, socket });
            }
            Op::Delete(delete) => {
                self.count(key, |prefix| prefix.deletes += 1);
                let is_gone =
                    outcome.status == Status::Deleted && !delete.invalidate && !delete.clear;
                if is_gone {
                    self.emit(&WatchEvent::Delete { key, outcome });
                }
            }
            Op::Touch { fetches, .. } => self.observe_read(key, FetchResult::of(outcome), !fetches),
            Op::Arithmetic(_) => self.observe_read(key, FetchResult::of(outcome), false),
            Op::Vivify { .. } | Op::Flush { .. } => {}
        }
    }

    fn count(&self, key: &[u8], change: impl FnOnce(&mut PrefixCounts)) {
        if self.wants(Streams::DETAIL) {
            self.state().prefixes.count(key, self.delimiter, &self.known, change);
        }
    }

    fn emit(&self, event: &WatchEvent<'_>) {
        if self.wants(event.stream()) {
            self.state().events.push(event);
        }
    }

    fn wants(&self, streams: Streams) -> bool {
        Streams(self.wanted.load(Ordering::Relaxed)).intersects(streams)
    }

    fn state(&self) -> MutexGuard<'_, ObserverState> {
        self.state.lock().expect("no thread panics while it holds the lock")
    }
}
