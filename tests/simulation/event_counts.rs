//! Counts how often each relevant event has occurred, because a simulation proves nothing about
//! events that never occur in it.

use std::fmt;

use ringcache_replication::history::Cause;

use crate::network::Fault;

/// Events other than faults.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Event {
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
    /// A failover was skipped, because no replica was fit for promotion.
    NoCandidate,
    /// The best replica was promoted, although its copy was not complete.
    ForcedPromotion,
    /// A full copy was interrupted, and its replica was not promoted.
    PromotionRefused,
    /// A primary restarted without records, and a replica that had kept them was promoted.
    RecordsKept,
    /// Replicas were told to follow a primary that had restarted without records.
    RecordsDiscarded,
    /// A primary became a replica.
    Demotion,
    /// All records were flushed.
    Flush,
    /// A node was stopped gracefully, and restarted with its memory.
    Upgrade,
}

impl Event {
    const ALL: [Event; 15] = [
        Event::Write,
        Event::Acknowledged,
        Event::InDoubt,
        Event::Refused,
        Event::Resume,
        Event::Nack,
        Event::Promotion,
        Event::NoCandidate,
        Event::ForcedPromotion,
        Event::PromotionRefused,
        Event::RecordsKept,
        Event::RecordsDiscarded,
        Event::Demotion,
        Event::Flush,
        Event::Upgrade,
    ];
}

/// The counts of one or more seeds.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct EventCounts {
    faults: [u64; Fault::ALL.len()],
    events: [u64; Event::ALL.len()],
    copies: [u64; Cause::ALL.len()],
}

impl EventCounts {
    pub fn record_fault(&mut self, fault: Fault) {
        self.faults[fault as usize] += 1;
    }

    pub fn record(&mut self, event: Event) {
        self.record_many(event, 1);
    }

    pub fn record_many(&mut self, event: Event, times: u64) {
        self.events[event as usize] += times;
    }

    pub fn record_copies(&mut self, cause: Cause, times: u64) {
        self.copies[cause.number()] += times;
    }

    pub fn add(&mut self, other: &Self) {
        let add = |sums: &mut [u64], more: &[u64]| {
            sums.iter_mut().zip(more).for_each(|(sum, more)| *sum += more);
        };
        add(&mut self.faults, &other.faults);
        add(&mut self.events, &other.events);
        add(&mut self.copies, &other.copies);
    }

    fn rows(&self) -> impl Iterator<Item = (String, u64)> {
        let faults =
            Fault::ALL.iter().map(|fault| (format!("{fault:?}"), self.faults[*fault as usize]));
        let events =
            Event::ALL.iter().map(|event| (format!("{event:?}"), self.events[*event as usize]));
        // No operator asks for a copy here.
        let causes = Cause::ALL.iter().filter(|cause| **cause != Cause::Asked);
        let copies =
            causes.map(|cause| (format!("Copy of {cause:?}"), self.copies[cause.number()]));
        faults.chain(events).chain(copies)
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
