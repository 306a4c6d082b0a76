//! Writes to the shards of sleeping workers (`docs/decisions/0062-lent-shards.md`).
//!
//! A write over the mesh wakes the shard's owner, and the outcome wakes the sender again. Both
//! wake-ups cost more than the write. So a worker lends its shard while it sleeps, and the sender
//! executes the write itself.

use std::sync::Arc;

use ringcache_engine::{Now, Outcome, Shard, ShardId, Status, Write};
use ringcache_replication::counters::SenderCounters;
use ringcache_replication::limits::LINK_EARLY_BYTES;
use ringcache_uring::loan::Borrower;

use crate::upstream::FetchContext;

/// After this many fills, the owner checks whether they make a batch.
const HELD_FILLS_MAX: u64 = 128;

/// What a borrower must do for the owner of a shard.
#[derive(Default)]
pub struct LoanTerms {
    /// In a cluster, the filter of written keys must learn of each write.
    pub fetch_context: Option<Box<FetchContext>>,
    /// The links that no acknowledgement is going to wake. The first change wakes the owner.
    pub idle_links: Vec<Arc<SenderCounters>>,
    /// Whether a few more [fills](Shard::fills) need not wake it, because it has set a timeout.
    pub holds_fills: bool,
}

/// A worker's access to the shards of all others.
///
/// A shard stays borrowed until the end of the turn, or until its owner wakes up. Call
/// [`BorrowedShards::return_wanted`] often, and [`BorrowedShards::end_turn`] before the worker
/// sleeps.
pub struct BorrowedShards {
    /// Indexed by shard.
    borrowers: Box<[Borrower<Shard, LoanTerms>]>,
    /// Shards that this worker has written to, and whose maintenance it must do or hand over.
    in_care: Vec<u16>,
    /// Shards that had an idle link, or whose long records have passed a multiple of
    /// [`LINK_EARLY_BYTES`] in this turn.
    to_replicate: Vec<u16>,
    writes: u64,
}

impl BorrowedShards {
    pub(super) fn new(borrowers: Box<[Borrower<Shard, LoanTerms>]>) -> Self {
        let [in_care, to_replicate] = [(); 2].map(|()| Vec::with_capacity(borrowers.len()));
        Self { borrowers, in_care, to_replicate, writes: 0 }
    }

    /// Executes a write if its shard is lent. `None`: nothing has changed, and the owner must
    /// execute it.
    #[inline]
    pub(super) fn write(&mut self, shard: ShardId, write: &Write<'_>, now: Now) -> Option<Outcome> {
        let borrower = &mut self.borrowers[usize::from(shard.0)];
        let was_held = borrower.is_holding();
        let (lent, terms) = borrower.borrow()?;
        if let Some(fetch_context) = &mut terms.fetch_context {
            fetch_context.written.insert(write.hash, &write.op);
        }
        let batches = |lent: &Shard| lent.extent_bytes_written() / LINK_EARLY_BYTES;
        let batches_before = batches(lent);
        let (changes_before, fills_before) = (lent.changes(), lent.fills());
        let outcome = lent.apply(write, now);
        let is_held = terms.holds_fills
            && lent.changes() - changes_before == lent.fills() - fills_before
            && !lent.fills().is_multiple_of(HELD_FILLS_MAX);
        let wakes_link =
            lent.changes() != changes_before && !is_held && !terms.idle_links.is_empty();
        if wakes_link {
            terms.idle_links.drain(..).for_each(|link| link.note_unread());
        }
        if (wakes_link || batches(lent) != batches_before) && !self.to_replicate.contains(&shard.0)
        {
            self.to_replicate.push(shard.0);
        }
        if !was_held && !self.in_care.contains(&shard.0) {
            self.in_care.push(shard.0);
        }
        if borrower.is_wanted() {
            borrower.give_back();
        }
        let is_done = outcome.status != Status::TryAgain;
        self.writes += u64::from(is_done);
        is_done.then_some(outcome)
    }

    /// Gives back the shards whose owners wait for them.
    #[inline]
    pub fn return_wanted(&mut self) {
        for shard in &self.in_care {
            let borrower = &mut self.borrowers[usize::from(*shard)];
            if borrower.is_wanted() {
                borrower.give_back();
            }
        }
    }

    /// Gives all shards back, before work that may take long.
    pub fn return_all(&mut self) {
        self.in_care.iter().for_each(|shard| self.borrowers[usize::from(*shard)].give_back());
    }

    /// Maintains the shards that were written to, and gives them back. Returns whether maintenance
    /// is left for the next turn. A shard that is not available needs nothing: its owner or another
    /// borrower has taken it since the last write, and maintains it.
    #[inline]
    pub fn end_turn(&mut self, now: Now, remembers_evicted: bool) -> bool {
        // Maintenance can take long, so only one shard is held at a time.
        if self.in_care.len() > 1 {
            self.return_all();
        }
        self.in_care.retain(|shard| {
            let borrower = &mut self.borrowers[usize::from(*shard)];
            let has_work = !borrower.is_wanted()
                && borrower.borrow().is_some_and(|(shard, _)| {
                    shard.remember_evicted(remembers_evicted);
                    shard.maintain_if_due(now)
                });
            borrower.give_back();
            has_work
        });
        !self.in_care.is_empty()
    }

    /// Whether no shard was written to since [`BorrowedShards::end_turn`] had no work left.
    #[inline]
    pub fn is_unused(&self) -> bool {
        self.in_care.is_empty()
    }

    /// The next shard whose links have a batch to send.
    #[inline]
    pub fn next_to_replicate(&mut self) -> Option<u16> {
        self.to_replicate.pop()
    }

    /// Number of writes since the last call.
    pub fn take_count(&mut self) -> u64 {
        std::mem::take(&mut self.writes)
    }
}
