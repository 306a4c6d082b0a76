//! The target of moves: begins an attempt for each hand-over of slots to this node, and repeats it
//! if it fails.

use std::time::Duration;

use super::attempt::{Attempt, IncomingMove, is_replicated};
use super::followers::LogPosition;
use super::leftovers::Leftovers;
use super::steps::{ImportInput, ImportStep, MoveError, StepOutcome};
use super::validation::ComparisonState;
use crate::difference::MoveDifference;
use crate::ids::{Epoch, Time};
use crate::node::ClusterNode;
use crate::room::RoomEstimate;
use crate::timing;
use crate::topology::SlotRange;

const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// The first pause before a failed attempt is repeated; it doubles each time.
const RETRY_PAUSE_MIN: Duration = Duration::from_millis(20);
const RETRY_PAUSE_MAX: Duration = Duration::from_secs(1);

/// Receives slots for the group of this node, and removes the records of those that it has lost or
/// that may be stale.
#[derive(Debug, Default)]
pub struct SlotImporter {
    leftovers: Leftovers,
    attempt: Option<Attempt>,
    /// After a failure: the pause, its end, and the epoch with which it ends earlier.
    retry: Option<(Duration, Time, Epoch)>,
    end: Option<ImportEnd>,
    /// For each source whose latest copy has differed.
    differences: Vec<MoveDifference>,
    /// Whether the last step was [`ImportStep::Evict`].
    has_evicted: bool,
    /// When the last eviction ended, and the log positions that replicas must reach to have it.
    /// `None` once they have.
    unreplicated: Option<(Time, Vec<LogPosition>)>,
}

/// How an attempt to receive slots has ended.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ImportEnd {
    /// The slots.
    pub slots: SlotRange,
    /// How long the attempt took.
    pub time: Duration,
    /// The size of the records that were received.
    pub result: Result<u64, MoveError>,
    /// Whether the copy was compared with its source and found equal. `None`: the slots had no
    /// source, or `verify-moves` is off.
    pub is_validated: Option<bool>,
    /// The report on a copy that has differed.
    pub difference: Option<MoveDifference>,
    /// Records that this node has evicted meanwhile.
    pub evicted: u64,
}

impl SlotImporter {
    /// Decides the next step.
    pub fn step(&mut self, node: &mut ClusterNode, input: &ImportInput, now: Time) -> ImportStep {
        let epoch = node.topology().map_or(0, |topology| topology.epoch);
        self.follow_eviction(node, input, now);
        if let Some(attempt) = &mut self.attempt {
            let evicted = input.links.evicted_records;
            let advanced = match evicted > 0
                && !may_evict(node, attempt.incoming.number)
                && attempt.is_copying()
            {
                _ if node.is_evicting() => Err(MoveError::Flushed),
                true => Err(MoveError::NoMemory(evicted)),
                false => attempt.advance(node, input, now),
            };
            let result = match advanced {
                Ok(Some(step)) => return step,
                Ok(None) => Ok(input.links.received_bytes),
                Err(error) => Err(error),
            };
            let pause = self.retry.map_or(RETRY_PAUSE_MIN, |(last, ..)| 2 * last);
            let pause = pause.min(RETRY_PAUSE_MAX);
            self.retry = result.is_err().then_some((pause, now + pause, epoch + 1));
            let (incoming, time) = (attempt.incoming.clone(), now.saturating_sub(attempt.began));
            let difference = self.note_result(node, &incoming, &result);
            let is_on = node.topology().is_some_and(|known| known.settings.verifies_moves());
            let is_validated = (is_on && incoming.source.is_some())
                .then_some(input.comparison == ComparisonState::Equal);
            let end = ImportEnd {
                slots: incoming.slots,
                time,
                result,
                is_validated,
                difference,
                evicted,
            };
            (self.attempt, self.end) = (None, Some(end));
            return ImportStep::CloseLinks;
        }
        if node.is_evicting() {
            self.has_evicted = true;
            return ImportStep::Evict;
        }
        let is_refused = self.report_differences(node, now);
        if let Some(slots) = self.leftovers.take(node, &input.followers, now) {
            return ImportStep::Free(slots);
        }
        let Some((incoming, _)) = IncomingMove::of(node).filter(|_| !is_refused) else {
            self.retry = None;
            let is_idle = !self.leftovers.has_surplus && self.unreplicated.is_none();
            return ImportStep::Wait(if is_idle {
                timing::IDLE_POLL_INTERVAL
            } else {
                POLL_INTERVAL
            });
        };
        if let Some((_, end, _)) = self.retry.filter(|(_, end, next)| now < *end && epoch < *next) {
            return ImportStep::Wait(end - now);
        }
        // Without this, a key that was deleted since an earlier ownership or attempt would return.
        let first = ImportStep::Clear(incoming.slots);
        self.attempt = Some(Attempt::new(incoming, now));
        first
    }

    /// Ends an eviction that the last step has executed, and confirms it when no replica can take
    /// over with the evicted records any more.
    fn follow_eviction(&mut self, node: &mut ClusterNode, input: &ImportInput, now: Time) {
        if std::mem::take(&mut self.has_evicted)
            && let StepOutcome::Positions(written) = &input.outcome
        {
            node.end_eviction(true, now);
            self.unreplicated = Some((now, written.clone()));
        }
        let replicated =
            self.unreplicated.take_if(|(_, written)| is_replicated(written, node, input));
        if let Some((ended_at, _)) = replicated {
            node.confirm_eviction(ended_at);
        }
    }

    /// Counts a copy that has differed, and forgets the differences of a source after a success.
    fn note_result(
        &mut self,
        node: &ClusterNode,
        incoming: &IncomingMove,
        result: &Result<u64, MoveError>,
    ) -> Option<MoveDifference> {
        let (source, term) = (incoming.source.as_ref()?.0, node.topology()?.settings_term);
        let mut forget = || self.differences.extract_if(.., |it| it.source == source).next();
        match *result {
            Ok(_) => forget().and(None),
            Err(MoveError::Differs(records) | MoveError::NoMemory(records)) => {
                let lacks_room = matches!(result, Err(MoveError::NoMemory(_)));
                let earlier = forget().filter(|earlier| earlier.term == term);
                let failures = 1 + earlier.map_or(0, |earlier| earlier.failures);
                let (handover, slots) = (incoming.number, incoming.slots);
                let difference =
                    MoveDifference { handover, source, slots, records, failures, lacks_room, term };
                self.differences.push(difference);
                Some(difference)
            }
            Err(_) => None,
        }
    }

    /// Reports the differences that are not void. Returns whether one of them cancels the current
    /// hand-over.
    fn report_differences(&mut self, node: &mut ClusterNode, now: Time) -> bool {
        let Some(topology) = node.topology() else { return false };
        self.differences.retain(|difference| {
            difference.term == topology.settings_term
                && topology.led_by(difference.source).is_some()
        });
        let refused = IncomingMove::of(node).filter(|(incoming, _)| {
            let source = incoming.source.as_ref().map(|(id, _)| *id);
            let mut known = self.differences.iter().filter(|it| Some(it.source) == source);
            known.any(|difference| difference.handover == incoming.number || difference.is_final())
        });
        let refused = refused.map(|(_, token)| token);
        node.report_differences(&self.differences, refused, now);
        refused.is_some()
    }

    /// Removes and returns the end of the last attempt.
    pub fn take_end(&mut self) -> Option<ImportEnd> {
        self.end.take()
    }
}

/// Whether this node may evict for the hand-over with this number.
fn may_evict(node: &ClusterNode, number: u64) -> bool {
    node.topology().is_none_or(|topology| {
        let mut own = topology.handovers.iter().filter(|handover| handover.number == number);
        own.all(|it| {
            RoomEstimate::of(topology, node.observations()).may_evict(topology, &it.transfer)
        })
    })
}
