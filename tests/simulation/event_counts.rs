//! Counts how often each relevant event has occurred, because a simulation proves nothing about
//! events that never occur in it.

use std::fmt;

use ringcache_replication::history::Cause;

use crate::network::Fault;

/// Events other than faults.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Seen {
    /// A client's write was accepted.
    Write,
    /// A write was acknowledged.
    Acknowledged,
    /// A write was reported to be in doubt.
    InDoubt,
    /// A write was refused.
    Refused,
    /// A link was resumed.
    Resume,
    /// A corrupted batch was requested again.
    Nack,
    /// A replica was promoted.
    Promotion,
    /// No replica had everything that the others had, and none was promoted.
    Undecided,
    /// The best replica was promoted, although its copy was not complete.
    Forced,
    /// A full copy was interrupted, and its replica was not promoted.
    TooEarly,
    /// A replica was promoted that had kept the records which its primary had lost.
    Kept,
    /// Replicas were told to follow a primary that had restarted without records.
    GivenUp,
    /// A primary became a replica.
    Demotion,
    /// All records were flushed.
    Flush,
    /// A node was stopped gracefully, and restarted with its memory.
    Upgrade,
}

impl Seen {
    const ALL: [Seen; 15] = [
        Seen::Write,
        Seen::Acknowledged,
        Seen::InDoubt,
        Seen::Refused,
        Seen::Resume,
        Seen::Nack,
        Seen::Promotion,
        Seen::Undecided,
        Seen::Forced,
        Seen::TooEarly,
        Seen::Kept,
        Seen::GivenUp,
        Seen::Demotion,
        Seen::Flush,
        Seen::Upgrade,
    ];
}

/// The counts of one or more seeds.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct EventCounts {
    faults: [u64; Fault::ALL.len()],
    seen: [u64; Seen::ALL.len()],
    copies: [u64; Cause::ALL.len()],
}

impl EventCounts {
    pub fn fault(&mut self, fault: Fault) {
        self.faults[fault as usize] += 1;
    }

    pub fn see(&mut self, seen: Seen) {
        self.see_many(seen, 1);
    }

    pub fn see_many(&mut self, seen: Seen, times: u64) {
        self.seen[seen as usize] += times;
    }

    pub fn copy(&mut self, cause: Cause, times: u64) {
        self.copies[cause.number()] += times;
    }

    pub fn add(&mut self, other: &Self) {
        let add = |sums: &mut [u64], more: &[u64]| {
            sums.iter_mut().zip(more).for_each(|(sum, more)| *sum += more);
        };
        add(&mut self.faults, &other.faults);
        add(&mut self.seen, &other.seen);
        add(&mut self.copies, &other.copies);
    }

    fn rows(&self) -> impl Iterator<Item = (String, u64)> {
        let faults =
            Fault::ALL.iter().map(|fault| (format!("{fault:?}"), self.faults[*fault as usize]));
        let seen = Seen::ALL.iter().map(|seen| (format!("{seen:?}"), self.seen[*seen as usize]));
        // No operator asks for a copy here.
        let causes = Cause::ALL.iter().filter(|cause| **cause != Cause::Asked);
        let copies =
            causes.map(|cause| (format!("Copy of {cause:?}"), self.copies[cause.number()]));
        faults.chain(seen).chain(copies)
    }

    /// Checks that every event has occurred.
    pub fn assert_all(&self) {
        self.rows().for_each(|(name, times)| assert!(times > 0, "{name} never happened"));
    }
}

impl fmt::Display for EventCounts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.rows().try_for_each(|(name, times)| write!(f, "\n{times:>12}  {name}"))
    }
}
