//! Compares the slots that a primary has imported with their source, before it takes them over.
//!
//! The steps are those of a [`replica`](super::replica), with these differences:
//!
//! - The source's digests use the stored checksums. The target verified each of them on arrival,
//!   and recomputes them, so the source reads no values.
//! - A record that is corrupted at the source is no difference: no copy could repair it.
//! - Only evictions during the import explain a record that the target lacks.
//! - A false alarm cancels a move, so a key must differ in [`VERIFY_MOVE_READS`] consecutive reads.
//! - Flushes are not compared: the import starts again after one.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use ringcache_engine::{Checksums, Cut, RecordDigest, Slot, SlotDigests, SlotSet};

use super::lists::{ListRanges, by_key, differing, unequal};
use super::steps::{Comparison, Exchange, NodeAnswer, NodeQuery};
use super::verdict::{Difference, KeyStates, NodeFacts, Verdict, classify};
use super::{List, Report, VerifyError, behind};
use crate::limits::{
    VERIFY_MOVE_READS, VERIFY_MOVE_TTL_SECONDS_MAX, VERIFY_PAUSE_MAX, VERIFY_PAUSE_MIN,
    VERIFY_TIMEOUT, VERIFY_TTL_SECONDS,
};
use crate::state::import::Import;

const SOURCE: usize = 0;
const TARGET: usize = 1;
/// The first pause while the import is behind; it doubles each time.
const CATCH_UP_PAUSE_MIN: Duration = Duration::from_micros(250);

/// One comparison of an import. One thread runs it, and others may watch or cancel it.
pub struct ImportComparison {
    import: Arc<Import>,
    lost_before: u64,
    steps: AtomicU64,
    is_waiting: Arc<AtomicBool>,
    is_cancelled: AtomicBool,
}

impl ImportComparison {
    /// `lost_before` is the target's [`lost`](super::NodePosition::lost) when the import began.
    pub fn new(import: Arc<Import>, lost_before: u64) -> Self {
        let (steps, is_waiting, is_cancelled) = Default::default();
        Self { import, lost_before, steps, is_waiting, is_cancelled }
    }

    /// The steps that the target's workers have executed so far.
    pub fn steps(&self) -> u64 {
        self.steps.load(Ordering::Relaxed)
    }

    /// Whether the comparison waits until the import has caught up with the source.
    pub fn is_waiting(&self) -> bool {
        self.is_waiting.load(Ordering::Relaxed)
    }

    /// Makes the comparison fail after its current step.
    pub fn cancel(&self) {
        self.is_cancelled.store(true, Ordering::Relaxed);
    }

    /// Counts a step of the target's workers if `is_step`.
    ///
    /// Errors: the comparison was cancelled.
    pub(super) fn note_progress(&self, is_step: bool) -> Result<(), VerifyError> {
        self.steps.fetch_add(u64::from(is_step), Ordering::Relaxed);
        if self.is_cancelled.load(Ordering::Relaxed) { Err(VerifyError::Gone) } else { Ok(()) }
    }

    /// Begins to compare the nodes, which must have the same hash seed. It ends with the first list
    /// that has differences. Unless the source `has_digests` of ranges of slots, all records are
    /// listed.
    pub fn begin(&self, has_digests: bool) -> Comparison {
        let (import, is_waiting) = (Arc::clone(&self.import), Arc::clone(&self.is_waiting));
        let lost_before = self.lost_before;
        Comparison::new(async move |nodes| {
            Rules { nodes, import, lost_before, is_waiting }.run(has_digests).await
        })
    }
}

struct Rules<'a> {
    nodes: &'a Exchange,
    import: Arc<Import>,
    lost_before: u64,
    is_waiting: Arc<AtomicBool>,
}

impl Rules<'_> {
    async fn run(self, has_digests: bool) -> Result<Report, VerifyError> {
        let (slots, records) = self.suspect_slots(has_digests).await?;
        let mut report = Report { slots_listed: slots.len().into(), ..Report::default() };
        let mut ranges = ListRanges::new(slots, records);
        while report.is_equal()
            && let Some(lists) = ranges.next(self.nodes).await?
        {
            self.classify_lists(lists, &mut report).await?;
        }
        Ok(report)
    }

    /// The slots that must be listed, and the number of their records.
    async fn suspect_slots(&self, has_digests: bool) -> Result<(SlotSet, u64), VerifyError> {
        let (span, cut) = (self.import.slots, self.catch_up().await?);
        let query = |checksums| NodeQuery::DigestsOf(span, checksums, cut.clone());
        if !has_digests {
            let own = self.nodes.ask_one(TARGET, query(Checksums::Stored)).await?.into_digests()?;
            let mut slots = SlotSet::default();
            (span.first.0..=span.last.0).for_each(|slot| slots.insert(Slot(slot)));
            return Ok((slots, own.records()));
        }
        let queries = [Checksums::Stored, Checksums::Recomputed].map(query);
        let within_span = |all: SlotDigests| {
            all.iter().map(|(slot, it)| if span.has(slot) { it } else { <_>::default() }).collect()
        };
        Ok(differing(&self.nodes.ask(queries, NodeAnswer::into_digests).await?.map(within_span)))
    }

    async fn classify_lists(
        &self,
        lists: [List; 2],
        report: &mut Report,
    ) -> Result<(), VerifyError> {
        let (mut suspects, mut facts) = (unequal(lists), self.facts().await?);
        suspects.retain(|_, states| difference(states, &facts).is_some());
        report.keys_looked_at += suspects.len() as u64;
        for read in 1..VERIFY_MOVE_READS {
            if suspects.is_empty() {
                break;
            }
            if read > 1 {
                self.nodes.pause(VERIFY_PAUSE_MIN).await;
            }
            self.catch_up().await?;
            let current = by_key(&self.nodes.read_keys(suspects.keys().copied().collect()).await?);
            // Fetched after the keys, so that they include flushes and evictions during the reads.
            facts = self.facts().await?;
            suspects.retain(|hash, states| {
                let now = current.get(hash).copied().unwrap_or_default();
                // A write at the source replaces whatever the target had.
                let is_unchanged = std::mem::replace(states, now).live()[0] == now.live()[0];
                is_unchanged && difference(&now, &facts).is_some()
            });
        }
        for (hash, states) in suspects {
            difference(&states, &facts).into_iter().for_each(|it| report.note(hash, states, it));
        }
        Ok(())
    }

    /// Waits until the target has everything that the source has now, and returns that point.
    async fn catch_up(&self) -> Result<Cut, VerifyError> {
        let wanted = self.nodes.ask_one(SOURCE, NodeQuery::Position).await?.into_position()?;
        let (deadline, mut pause) = (self.nodes.now() + VERIFY_TIMEOUT, CATCH_UP_PAUSE_MIN);
        while let Some((shard, ..)) = behind(&wanted.positions, &self.import.positions()) {
            self.is_waiting.store(true, Ordering::Relaxed);
            if self.nodes.now() > deadline {
                return Err(VerifyError::Behind(format!("it lacks writes of shard {shard}")));
            }
            self.nodes.pause(pause).await;
            pause = (2 * pause).min(VERIFY_PAUSE_MAX);
            if pause == VERIFY_PAUSE_MAX {
                // The source closes a connection that stays silent.
                self.nodes.ask_one(SOURCE, NodeQuery::Position).await?;
            }
        }
        self.is_waiting.store(false, Ordering::Relaxed);
        Ok(Cut::at(wanted.seed, wanted.positions))
    }

    async fn facts(&self) -> Result<NodeFacts, VerifyError> {
        let [source, target] = self.nodes.positions().await?;
        Ok(NodeFacts {
            clocks: [source.clocks(), target.clocks()],
            flushed: source.flushed.max(target.flushed),
            primary_has_lost: source.lost > 0,
            replica_has_lost: target.lost > self.lost_before,
        })
    }
}

/// How the target differs from the source if neither changes the key any more.
fn difference(states: &KeyStates, facts: &NodeFacts) -> Option<Difference> {
    let left = |at: usize, record: RecordDigest| record.expiry.left(facts.clocks[at]);
    let expires_soon = |at, record| left(at, record).is_some_and(|it| it <= VERIFY_TTL_SECONDS);
    let has_same_ttl = |source, target| {
        let both = left(0, source).zip(left(1, target));
        both.is_some_and(|(one, other)| {
            one.abs_diff(other) <= VERIFY_TTL_SECONDS
                || one.min(other) > VERIFY_MOVE_TTL_SECONDS_MAX
        })
    };
    if states.replica.is_some_and(|record| record.is_damaged) {
        return Some(Difference::Damaged);
    }
    let live = states.live();
    if let Some(damaged) = states.primary.filter(|record| record.is_damaged) {
        // The target has rejected this record, but must not keep the value that it replaced.
        return live[1].filter(|it| it.version != damaged.version).map(|_| Difference::Older);
    }
    match live {
        [Some(source), None] if expires_soon(0, source) => None,
        [None, Some(target)] if expires_soon(1, target) && states.primary.is_none() => None,
        // Each link has measured the gap between the clocks at another time.
        [Some(source), Some(target)]
            if RecordDigest { expiry: source.expiry, ..target } == source
                && has_same_ttl(source, target) =>
        {
            None
        }
        _ => match classify(states, states, facts) {
            Verdict::Differs(difference) => Some(difference),
            _ => None,
        },
    }
}
