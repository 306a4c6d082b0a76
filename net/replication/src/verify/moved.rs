//! Compares the slots that a primary has imported with their source, before it takes them over.
//!
//! The steps are those of [`compare`](super::compare), with these differences:
//!
//! - The source's digests use the stored checksums. The target verified each of them on arrival,
//!   and recomputes them, so the source reads no values.
//! - A record that is corrupted at the source is no difference: no copy could repair it.
//! - Only evictions during the import explain a record that the target lacks.
//! - A false alarm cancels a move, so a key must differ in [`VERIFY_MOVE_READS`] consecutive reads.
//! - Flushes are not compared: the import starts again after one.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread;
use std::time::{Duration, Instant};

use ringcache_engine::{Checksums, Cut, KeyHash, RecordDigest, Slot, SlotSet};

use super::lists::{by_key, differing, list_in_ranges, unequal};
use super::verdict::{Difference, KeyStates, NodeFacts, Verdict, classify};
use super::{ComparedNode, List, ProgressCallback, Report, VerifyError, behind, on_both_nodes};
use crate::limits::{
    VERIFY_MOVE_READS, VERIFY_MOVE_TTL_SECONDS_MAX, VERIFY_PAUSE_MAX, VERIFY_PAUSE_MIN,
    VERIFY_TIMEOUT, VERIFY_TTL_SECONDS, VERIFY_WORKING_EVERY,
};
use crate::state::import::Import;

/// The first pause while the import is behind; it doubles each time.
const CATCH_UP_PAUSE_MIN: Duration = Duration::from_micros(250);

/// One comparison of an import. One thread runs it, and others may watch or cancel it.
pub struct ImportComparison {
    import: Arc<Import>,
    lost_before: u64,
    steps: AtomicU64,
    is_waiting: AtomicBool,
    is_cancelled: AtomicBool,
}

/// The source and the target, in the order of a primary and its replica.
type Nodes<'a> = [&'a mut dyn ComparedNode; 2];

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

    /// Makes [`ImportComparison::run`] fail after its current step.
    pub fn cancel(&self) {
        self.is_cancelled.store(true, Ordering::Relaxed);
    }

    /// Compares the nodes, which must have the same hash seed. It ends with the first list that has
    /// differences. Unless the source `has_digests` of ranges of slots, all records are listed.
    pub fn run(
        &self,
        source: &mut dyn ComparedNode,
        target: &mut dyn ComparedNode,
        has_digests: bool,
    ) -> Result<Report, VerifyError> {
        let nodes: &mut Nodes<'_> = &mut [source, target];
        let mut report = Report::default();
        let (slots, records) = self.suspect_slots(nodes, has_digests)?;
        report.slots_listed = u64::from(slots.len());
        if slots.is_empty() {
            return Ok(report);
        }
        list_in_ranges(records, |range| {
            if !report.is_equal() {
                return Ok(true);
            }
            let lists = self.on_both(nodes, |_, node, step| node.list(&slots, range, step))?;
            let [Some(source), Some(target)] = lists else { return Ok(false) };
            self.classify_lists(nodes, [source, target], &mut report).map(|()| true)
        })?;
        Ok(report)
    }

    /// The slots that must be listed, and the number of their records.
    fn suspect_slots(
        &self,
        nodes: &mut Nodes<'_>,
        has_digests: bool,
    ) -> Result<(SlotSet, u64), VerifyError> {
        let (span, cut) = (self.import.slots, self.catch_up(nodes[0])?);
        if !has_digests {
            let own = nodes[1].digests_of(span, Checksums::Stored, &cut, &mut |_| self.step())?;
            let mut slots = SlotSet::default();
            (span.first.0..=span.last.0).for_each(|slot| slots.insert(Slot(slot)));
            return Ok((slots, own.records()));
        }
        let digests = self.on_both(nodes, |checksums, node, step| {
            let all = node.digests_of(span, checksums, &cut, step)?;
            Ok(all
                .iter()
                .map(|(slot, it)| if span.has(slot) { it } else { <_>::default() })
                .collect())
        })?;
        Ok(differing(&digests))
    }

    fn classify_lists(
        &self,
        nodes: &mut Nodes<'_>,
        lists: [List; 2],
        report: &mut Report,
    ) -> Result<(), VerifyError> {
        let (mut suspects, mut facts) = (unequal(lists), self.facts(nodes)?);
        suspects.retain(|_, states| difference(states, &facts).is_some());
        report.keys_looked_at += suspects.len() as u64;
        for read in 1..VERIFY_MOVE_READS {
            if suspects.is_empty() {
                break;
            }
            if read > 1 {
                thread::sleep(VERIFY_PAUSE_MIN);
            }
            let current = self.read_again(nodes, suspects.keys().copied().collect())?;
            // Fetched after the keys, so that they include flushes and evictions during the reads.
            facts = self.facts(nodes)?;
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

    fn read_again(
        &self,
        nodes: &mut Nodes<'_>,
        hashes: Vec<KeyHash>,
    ) -> Result<HashMap<KeyHash, KeyStates>, VerifyError> {
        self.catch_up(nodes[0])?;
        Ok(by_key(&self.on_both(nodes, |_, node, step| node.read_keys(&hashes, step))?))
    }

    /// Waits until the target has everything that the source has now, and returns that point.
    fn catch_up(&self, source: &mut dyn ComparedNode) -> Result<Cut, VerifyError> {
        let wanted = source.position()?;
        let (deadline, mut pause) = (Instant::now() + VERIFY_TIMEOUT, CATCH_UP_PAUSE_MIN);
        while let Some((shard, ..)) = behind(&wanted.positions, &self.import.positions()) {
            self.is_waiting.store(true, Ordering::Relaxed);
            self.check_cancelled()?;
            if Instant::now() > deadline {
                return Err(VerifyError::Behind(format!("it lacks writes of shard {shard}")));
            }
            thread::sleep(pause);
            pause = (2 * pause).min(VERIFY_PAUSE_MAX);
            if pause == VERIFY_PAUSE_MAX {
                // The source closes a connection that stays silent.
                source.position()?;
            }
        }
        self.is_waiting.store(false, Ordering::Relaxed);
        Ok(Cut::at(wanted.seed, wanted.positions))
    }

    fn facts(&self, [source, target]: &mut Nodes<'_>) -> Result<NodeFacts, VerifyError> {
        let (source, target) = (source.position()?, target.position()?);
        Ok(NodeFacts {
            clocks: [source.clocks(), target.clocks()],
            flushed: source.flushed.max(target.flushed),
            primary_has_lost: source.lost > 0,
            replica_has_lost: target.lost > self.lost_before,
        })
    }

    /// Calls both nodes at the same time, each with the checksums for its digests.
    fn on_both<R: Send, F>(
        &self,
        [source, target]: &mut Nodes<'_>,
        call: F,
    ) -> Result<[R; 2], VerifyError>
    where
        F: Fn(Checksums, &mut dyn ComparedNode, ProgressCallback<'_>) -> Result<R, VerifyError>
            + Sync,
    {
        let ((working, has_ended), call) = (mpsc::channel::<()>(), &call);
        let here = move || {
            let _working = working;
            call(Checksums::Recomputed, *target, &mut |_| self.step())
        };
        let there = move || {
            let result = call(Checksums::Stored, *source, &mut |_| Ok(()))?;
            // The source closes a connection that stays silent.
            while has_ended.recv_timeout(VERIFY_WORKING_EVERY) == Err(RecvTimeoutError::Timeout) {
                source.position()?;
            }
            Ok(result)
        };
        on_both_nodes(false, here, there)
    }

    fn step(&self) -> Result<(), VerifyError> {
        self.steps.fetch_add(1, Ordering::Relaxed);
        self.check_cancelled()
    }

    fn check_cancelled(&self) -> Result<(), VerifyError> {
        if self.is_cancelled.load(Ordering::Relaxed) { Err(VerifyError::Gone) } else { Ok(()) }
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
