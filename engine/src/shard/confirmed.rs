//! The parts of a log that followers have confirmed, so that a record which the cleaner moves is
//! not sent to them again.
//!
//! Until a follower has caught up, its position does not tell which records it has. A nearly full
//! shard moves several times the volume of its writes, which a slow link could never carry. So a
//! record that all followers have confirmed gets `TOKEN_SENT` at its new place, and their cursors
//! pass over it. A cursor that starts later finds it in its backlog, where the bit does not count.

use std::sync::{Arc, Weak};

use crate::home::LogPart;
use crate::record::RecordView;
use crate::shard::LogEnd;
use crate::version::Version;

/// A place in the log: the sequence of a slab or an extent, and an offset in it.
type LogPlace = (u64, u64);

/// The followers of a shard that confirm what they have read.
#[derive(Default)]
pub(crate) struct Confirmations {
    followers: Vec<ConfirmedReads>,
}

struct ConfirmedReads {
    /// Alive as long as any clone of the follower's cursor.
    cursor: Weak<()>,
    /// Where its backlog ends, and how far that is read.
    start: LogEnd,
    backlog: LogPlace,
    /// The tail is read before `frontier`, except for the rest of the slabs in `open`.
    frontier: u64,
    open: Vec<LogPlace>,
    /// The tail of a full copy has not returned the values up to this version.
    passed_over: Version,
}

impl Confirmations {
    /// Adds a follower that has read nothing yet. It counts until the result is dropped.
    pub(crate) fn add(&mut self, start: LogEnd) -> Arc<()> {
        self.followers.retain(|follower| follower.cursor.strong_count() > 0);
        let id = Arc::new(());
        let (cursor, open) = (Arc::downgrade(&id), Vec::new());
        self.followers.push(ConfirmedReads {
            cursor,
            start,
            backlog: (0, 0),
            frontier: 0,
            open,
            passed_over: Version::ZERO,
        });
        id
    }

    pub(crate) fn update(
        &mut self,
        id: &Arc<()>,
        backlog: LogPlace,
        (frontier, passed_over): (u64, Version),
        open: impl Iterator<Item = LogPlace>,
    ) {
        let own = self.followers.iter_mut().find(|it| it.cursor.as_ptr() == Arc::as_ptr(id));
        let Some(own) = own else { return };
        (own.backlog, own.frontier, own.passed_over) = (backlog, frontier, passed_over);
        own.open.clear();
        own.open.extend(open);
    }

    #[inline]
    pub(super) fn is_empty(&self) -> bool {
        self.followers.is_empty()
    }

    /// Whether all followers have confirmed a record, which is in `part`.
    pub(super) fn include(&self, part: LogPart, record: RecordView<'_>) -> bool {
        let (sequence, offset) = (part.sequence, record.location().offset() - part.start);
        let mut followers = self.followers.iter().filter(|it| it.cursor.strong_count() > 0);
        followers.all(|follower| {
            if follower.start.is_after(sequence, offset) {
                return (sequence, offset) < follower.backlog;
            }
            let open = follower.open.iter().find(|open| open.0 == sequence);
            record.is_sent()
                || record.version() > follower.passed_over
                    && open.map_or(sequence < follower.frontier, |open| offset < open.1)
        })
    }
}
