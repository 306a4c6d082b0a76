//! How far a cursor has read the two parts of the log, and the order in which it reads them.

use crate::home::Home;
use crate::log::LogStep;
use crate::log::reading::ReadStep;
use crate::shard::{LogEnd, Shard};

/// The log up to the start of the cursor.
#[derive(Clone, Debug, Default)]
pub(super) struct Backlog {
    /// The slab to read next, and how far it has been read.
    pub(super) sequence: u64,
    pub(super) read_to: u64,
    /// The end of the log at the start.
    pub(super) end: LogEnd,
}

/// The log since the start of the cursor.
#[derive(Clone, Debug, Default)]
pub(super) struct Tail {
    /// Slabs that are still open or not fully read, in log order: at most one per class and queue,
    /// plus those sealed since the last step.
    pub(super) open: Vec<OpenSlab>,
    /// The first slab that has not been read.
    pub(super) frontier: u64,
    /// The slab in which the last step ended, where the next one starts. Otherwise a large record,
    /// which needs a step for itself, could wait indefinitely while small records keep arriving in
    /// other slabs.
    pub(super) stopped_in: u64,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct OpenSlab {
    pub(super) home: Home,
    pub(super) sequence: u64,
    pub(super) read_to: u64,
}

impl Backlog {
    pub(super) fn read(&mut self, reading: &mut ReadStep<'_>) -> Option<LogStep> {
        reading.enter_backlog();
        if self.is_read() {
            return None;
        }
        while let Some(part) = reading.log().first_from(self.sequence) {
            let sequence = part.sequence;
            if sequence >= self.end.until {
                break;
            }
            if sequence != self.sequence {
                (self.sequence, self.read_to) = (sequence, 0);
            }
            let end = self.end.filled(sequence).unwrap_or(part.filled);
            if reading.may_have_new_records(part.home)
                && let Some(step) = reading.read_part(part, &mut self.read_to, end)
            {
                return Some(step);
            }
            (self.sequence, self.read_to) = (sequence + 1, 0);
        }
        self.sequence = self.end.until;
        None
    }

    pub(super) fn is_read(&self) -> bool {
        self.sequence == self.end.until
    }
}

impl Tail {
    pub(super) fn read(&mut self, reading: &mut ReadStep<'_>) -> Option<LogStep> {
        reading.enter_tail();
        let stopped_in = self.open.iter_mut().find(|open| open.sequence == self.stopped_in);
        if let Some(step) = stopped_in.and_then(|open| open.read(reading)) {
            return Some(step);
        }
        loop {
            for open in &mut self.open {
                if let Some(step) = open.read(reading) {
                    self.stopped_in = open.sequence;
                    return Some(step);
                }
            }
            let log = reading.log();
            let last = self.open.last().copied().filter(|it| it.sequence + 1 == self.frontier);
            self.open
                .retain(|open| log.find(open.home, open.sequence).is_some_and(|it| it.is_open));
            if self.frontier == log.slabs.next_sequence() {
                return None;
            }
            let next = last.map_or_else(
                || log.first_from(self.frontier),
                |last| log.first_after(last.home, last.sequence),
            );
            let Some(part) = next else {
                self.frontier = log.slabs.next_sequence();
                return None;
            };
            self.frontier = part.sequence + 1;
            self.open.push(OpenSlab { home: part.home, sequence: part.sequence, read_to: 0 });
        }
    }

    /// Whether everything written so far has been read.
    pub(super) fn is_read(&self, shard: &Shard) -> bool {
        let log = shard.owner.storage.records.log_order();
        let is_read = |open: &OpenSlab| {
            log.find(open.home, open.sequence).is_none_or(|part| part.filled == open.read_to)
        };
        self.frontier == log.slabs.next_sequence() && self.open.iter().all(is_read)
    }
}

impl OpenSlab {
    fn read(&mut self, reading: &mut ReadStep<'_>) -> Option<LogStep> {
        let part = reading.log().find(self.home, self.sequence)?;
        reading.read_part(part, &mut self.read_to, part.filled)
    }
}
