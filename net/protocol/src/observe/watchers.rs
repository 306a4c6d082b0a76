//! The clients of `watch`: distributes the events of all workers to one bounded buffer per client.

use std::io::Write;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, Weak};

use ringcache_engine::Now;
use ringcache_engine::send_buffer::SendBuffer;

use super::Streams;
use super::events::Events;
use crate::limits::WATCHERS_MAX;

/// The node already has the maximum number of watchers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TooManyWatchers;

/// Counters of events and watchers.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct WatchCounts {
    /// Events that did not fit into a worker's buffer.
    pub dropped: u64,
    /// Recorded events.
    pub written: u64,
    /// Events that did not fit into a watcher's buffer.
    pub skipped: u64,
    /// Events passed to watchers.
    pub sent: u64,
    /// Current watchers.
    pub watchers: u64,
}

pub(super) struct Watchers {
    list: Mutex<Vec<Weak<Watcher>>>,
    bytes_max: usize,
    /// Number of the latest event.
    latest: AtomicU64,
    dropped: AtomicU64,
    skipped: AtomicU64,
    sent: AtomicU64,
}

/// A watcher's event stream, which ends when this is dropped.
pub struct Watch(Arc<Watcher>);

struct Watcher {
    streams: Streams,
    buffer: Mutex<WatchBuffer>,
}

#[derive(Default)]
struct WatchBuffer {
    text: Vec<u8>,
    skipped: u64,
}

impl Watchers {
    pub(super) fn new(bytes_max: usize) -> Self {
        Self {
            list: Mutex::default(),
            bytes_max,
            latest: AtomicU64::new(0),
            dropped: AtomicU64::new(0),
            skipped: AtomicU64::new(0),
            sent: AtomicU64::new(0),
        }
    }

    /// Adds a watcher. Calls `set_wanted` with the combined streams of all watchers. The lock is
    /// held during the call, so concurrent updates cannot be reordered.
    pub(super) fn add(
        &self,
        streams: Streams,
        set_wanted: impl FnOnce(Streams),
    ) -> Result<Watch, TooManyWatchers> {
        let mut list = self.live();
        if list.len() >= WATCHERS_MAX {
            return Err(TooManyWatchers);
        }
        let watcher = Arc::new(Watcher { streams, buffer: Mutex::default() });
        list.push(Arc::downgrade(&watcher));
        set_wanted(all_streams(&list));
        Ok(Watch(watcher))
    }

    /// Passes the events of a worker to the watchers. Calls `set_wanted` as [`Watchers::add`] does,
    /// because watchers may have disconnected.
    pub(super) fn distribute(
        &self,
        events: &mut Events,
        now: Now,
        set_wanted: impl FnOnce(Streams),
    ) {
        self.dropped.fetch_add(events.take_dropped(), Ordering::Relaxed);
        let list = self.live();
        for (text, stream) in events.iter() {
            let number = self.latest.fetch_add(1, Ordering::Relaxed) + 1;
            let line = PendingLine { number, now, text };
            list.iter()
                .filter_map(Weak::upgrade)
                .filter(|watcher| watcher.streams.intersects(stream))
                .for_each(|watcher| match watcher.push(&line, self.bytes_max) {
                    true => drop(self.sent.fetch_add(1, Ordering::Relaxed)),
                    false => drop(self.skipped.fetch_add(1, Ordering::Relaxed)),
                });
        }
        events.clear();
        set_wanted(all_streams(&list));
    }

    pub(super) fn counts(&self) -> WatchCounts {
        WatchCounts {
            dropped: self.dropped.load(Ordering::Relaxed),
            written: self.latest.load(Ordering::Relaxed),
            skipped: self.skipped.load(Ordering::Relaxed),
            sent: self.sent.load(Ordering::Relaxed),
            watchers: self.live().len() as u64,
        }
    }

    /// The list of watchers that still exist.
    fn live(&self) -> MutexGuard<'_, Vec<Weak<Watcher>>> {
        let mut list = self.list.lock().expect("no thread panics while it holds the lock");
        list.retain(|watcher| watcher.strong_count() > 0);
        list
    }
}

fn all_streams(list: &[Weak<Watcher>]) -> Streams {
    Streams(list.iter().filter_map(Weak::upgrade).fold(0, |all, watcher| all | watcher.streams.0))
}

struct PendingLine<'t> {
    number: u64,
    now: Now,
    text: &'t [u8],
}

impl Watcher {
    /// Appends a line. Returns false if the buffer is full.
    fn push(&self, line: &PendingLine<'_>, bytes_max: usize) -> bool {
        let mut buffer = self.buffer();
        let before = buffer.text.len();
        if buffer.skipped > 0 {
            let skipped = buffer.skipped;
            writeln!(buffer.text, "skipped={skipped}").expect("writing to a Vec cannot fail");
        }
        let (seconds, micros) = (line.now.unix_millis / 1000, line.now.unix_millis % 1000 * 1000);
        write!(buffer.text, "ts={seconds}.{micros:06} gid={} ", line.number)
            .expect("writing to a Vec cannot fail");
        buffer.text.extend_from_slice(line.text);
        if buffer.text.len() > bytes_max {
            buffer.text.truncate(before);
            buffer.skipped += 1;
            return false;
        }
        buffer.skipped = 0;
        true
    }

    fn buffer(&self) -> MutexGuard<'_, WatchBuffer> {
        self.buffer.lock().expect("no thread panics while it holds the lock")
    }
}

impl Watch {
    /// Moves the buffered events to the output.
    pub fn send(&self, output: &mut SendBuffer) {
        let mut buffer = self.0.buffer();
        output.push(&buffer.text);
        buffer.text.clear();
    }
}

#[cfg(test)]
mod tests;
