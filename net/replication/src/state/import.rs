//! The import of slots: a primary copies their records from another primary before it owns them.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

use ringcache_engine::{CopyMark, SlotSpan, Version};

use super::lock;
use crate::counters::ReceiverCounters;
use crate::history::Progress;

/// The state of one import, which has one link for each shard of the other primary. It is shared by
/// these links and the thread that controls the import.
///
/// Open a link for each shard that [`Import::take_closed`] returns. It resumes where the previous
/// one ended. If the other primary cannot do that, the copy [has a gap](Import::has_gap) and is
/// useless, because the records that it lacks may be deletes. Then clear the slots and begin again.
pub struct Import {
    /// The slots.
    pub slots: SlotSpan,
    bytes_per_second: AtomicU64,
    /// By shard of the other primary.
    links: Box<[Arc<ReceiverCounters>]>,
    is_finished: AtomicBool,
    state: Mutex<LinkStates>,
}

/// How the comparisons of imports with their sources have ended, since the node's start.
#[derive(Debug, Default)]
pub struct ComparisonCounters {
    /// Imports that were found equal, and then committed.
    pub equal: AtomicU64,
    /// Imports that differed, and were cancelled.
    pub different: AtomicU64,
}

struct LinkStates {
    /// By shard: the ID of the copy on the other primary.
    copies: Vec<Option<u64>>,
    /// Shards without a link, and why the previous one has ended.
    closed: Vec<(u16, Option<String>)>,
    has_gap: bool,
}

impl Import {
    /// Creates a copy without links from a primary with `shards` shards.
    pub fn new(slots: SlotSpan, shards: u16) -> Self {
        let closed = (0..shards).map(|shard| (shard, None)).collect();
        Self {
            slots,
            bytes_per_second: AtomicU64::new(0),
            links: (0..shards).map(|_| Arc::default()).collect(),
            is_finished: AtomicBool::new(false),
            state: Mutex::new(LinkStates {
                copies: vec![None; shards.into()],
                closed,
                has_gap: false,
            }),
        }
    }

    /// Limits the bytes per second of all links together; 0 means no limit. Returns whether the
    /// limit has changed. Only new links use it.
    pub fn set_rate(&self, bytes_per_second: u64) -> bool {
        let each = bytes_per_second.div_ceil(self.links.len().max(1) as u64);
        self.bytes_per_second.swap(each, Ordering::Relaxed) != each
    }

    /// The number of shards of the other primary.
    pub fn shards(&self) -> usize {
        self.links.len()
    }

    /// The rate limit of each link, in bytes per second. 0 means no limit.
    pub fn bytes_per_second(&self) -> u64 {
        self.bytes_per_second.load(Ordering::Relaxed)
    }

    /// The counters of the link for a shard of the other primary.
    pub fn counters(&self, shard: u16) -> Arc<ReceiverCounters> {
        Arc::clone(&self.links[usize::from(shard)])
    }

    /// Bytes received so far.
    pub fn received_bytes(&self) -> u64 {
        self.links.iter().map(|link| link.received_bytes.value()).sum()
    }

    /// Records that were not installed, for lack of memory or because they are too large.
    pub fn lost_records(&self) -> u64 {
        self.links.iter().map(|link| link.no_memory.value() + link.refused()).sum()
    }

    /// By shard of the other primary: everything up to this version has been installed. It is 0
    /// until the existing records have arrived.
    pub fn positions(&self) -> Vec<Version> {
        self.links.iter().map(|link| Version(link.position.load(Ordering::Acquire))).collect()
    }

    /// Ends the copy: records that arrive later are not installed. Workers see this in their next
    /// turn.
    pub fn finish(&self) {
        self.is_finished.store(true, Ordering::Release);
    }

    /// Whether the copy has ended.
    pub fn is_finished(&self) -> bool {
        self.is_finished.load(Ordering::Acquire)
    }

    /// The state with which a new link resumes. Imported records get no mark.
    pub(crate) fn progress(&self, shard: u16) -> Progress {
        let copy = lock(&self.state).copies[usize::from(shard)];
        Progress { copy: copy.map(|copy_id| (copy_id, CopyMark::FIRST)), ..Progress::default() }
    }

    /// The other primary sends the copy with this ID.
    pub(crate) fn note_welcomed(&self, shard: u16, copy: u64) {
        let mut state = lock(&self.state);
        let before = state.copies[usize::from(shard)].replace(copy);
        state.has_gap |= before.is_some_and(|before| before != copy);
    }

    /// A link has ended, or could not be opened.
    pub fn note_closed(&self, shard: u16, reason: String) {
        lock(&self.state).closed.push((shard, Some(reason)));
    }

    /// Returns a shard that needs a link, and why its previous one has ended.
    pub fn take_closed(&self) -> Option<(u16, Option<String>)> {
        lock(&self.state).closed.pop()
    }

    /// Whether a link could not resume. Check this after [`Import::positions`].
    pub fn has_gap(&self) -> bool {
        lock(&self.state).has_gap
    }
}

#[cfg(test)]
mod tests {
    use ringcache_engine::SlotSpan;

    use super::Import;

    #[test]
    fn another_copy_of_a_shard_is_a_gap() {
        let import = Import::new(SlotSpan::ALL, 2);
        for (shard, copy, has_gap) in [(0, 5, false), (1, 7, false), (0, 5, false), (1, 9, true)] {
            import.note_welcomed(shard, copy);
            assert_eq!(import.has_gap(), has_gap);
        }
    }
}
