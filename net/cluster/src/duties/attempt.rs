//! One attempt of a primary to receive slots: from clearing them to the report that it is ready.

use std::time::Duration;

use super::followers::LogPosition;
use super::steps::{ImportInput, ImportStep, MoveError, MoveReply, MoveRequest, StepOutcome};
use super::validation::{ComparisonState, CopyStage, Validation, ValidationNeed};
use crate::heartbeat::CopyProgress;
use crate::ids::{Address, NodeId, Time};
use crate::node::ClusterNode;
use crate::timing;
use crate::topology::{HandoverToken, SlotRange, Transfer};

/// How often the target checks its progress while records are copied.
const POLL_INTERVAL: Duration = Duration::from_millis(5);
/// How often the target checks its progress while clients wait for the slots.
const FENCED_POLL_INTERVAL: Duration = Duration::from_micros(200);
/// How often the target makes sure that the source still knows the hand-over.
const REQUEST_INTERVAL: Duration = Duration::from_secs(1);
/// In-sync replicas must be this close before clients have to wait for them.
const REPLICA_LAG_MAX: Duration = Duration::from_millis(20);
/// A copy that has received this multiple of the expected bytes is slower than the writes of
/// clients, so the source must slow them down.
const FALLING_BEHIND_FACTOR: u64 = 2;
/// Bytes beyond this multiple do not count as progress, because they could arrive endlessly.
const NO_PROGRESS_FACTOR: u64 = 4;
/// The expected bytes are an estimate, which is poor for a few slots with large values.
const ESTIMATE_SLACK_BYTES: u64 = 8 << 20;

/// A hand-over in which this node receives slots. An attempt ends when any part of it changes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct IncomingMove {
    pub number: u64,
    pub slots: SlotRange,
    /// The primary that has the slots. `None`: nobody has them.
    pub source: Option<(NodeId, Address)>,
    /// A node that was a replica in between may have lost what it had copied.
    assignment: u64,
}

impl IncomingMove {
    /// The hand-over in which this primary receives slots, and its current token.
    pub fn of(node: &ClusterNode) -> Option<(Self, HandoverToken)> {
        let topology = node.topology().filter(|_| node.ownership().is_acting_primary())?;
        let group = topology.led_by(node.id())?.id;
        topology.handovers.iter().find_map(|handover| match handover.transfer {
            Transfer::Slots { range, source, target, .. } if target == group => {
                let primary = |id| topology.node(topology.group(id)?.primary);
                let source = match source {
                    Some(id) => primary(id).map(|node| Some((node.id, node.address.clone())))?,
                    None => None,
                };
                let (number, assignment) = (handover.number, node.ownership().assignment_number());
                Some((Self { number, slots: range, source, assignment }, topology.token(handover)?))
            }
            _ => None,
        })
    }
}

/// An attempt in progress. Its first step is [`ImportStep::Clear`].
#[derive(Debug)]
pub(super) struct Attempt {
    pub incoming: IncomingMove,
    pub began: Time,
    phase: Phase,
    /// The token for which the source is fenced. Without a source: the token after clearing.
    token: Option<HandoverToken>,
    /// When the source may no longer stay fenced.
    deadline: Option<Time>,
}

/// What an attempt waits for.
#[derive(Debug)]
enum Phase {
    Cleared,
    Begun,
    Copied(CopyState),
    /// The final positions of the source.
    LastRecords(Vec<LogPosition>),
    Settled,
    /// The positions of this node that its replicas must reach.
    Replicas(Vec<LogPosition>),
    Commit,
}

#[derive(Debug)]
struct CopyState {
    /// The last flush of the source before the copy.
    flushed: LogPosition,
    progress: CopyProgress,
    /// The token and the time of the last request.
    asked: (HandoverToken, Time),
    validation: Validation,
    /// Whether the last request was sent because the comparison has found a difference.
    is_confirming: bool,
}

impl Attempt {
    pub fn new(incoming: IncomingMove, now: Time) -> Self {
        Self { incoming, began: now, phase: Phase::Cleared, token: None, deadline: None }
    }

    /// Returns the next step, or `None` if the slots now belong to this node.
    pub fn advance(
        &mut self,
        node: &mut ClusterNode,
        input: &ImportInput,
        now: Time,
    ) -> Result<Option<ImportStep>, MoveError> {
        let current = IncomingMove::of(node).filter(|(incoming, _)| *incoming == self.incoming);
        let Some((_, token)) = current else {
            let owner = node.topology().and_then(|known| known.owner(self.incoming.slots.first));
            let is_received = owner.is_some_and(|group| group.primary == node.id());
            return if is_received { Ok(None) } else { Err(MoveError::Changed) };
        };
        if self.token.is_some_and(|fenced| fenced != token) {
            return Err(MoveError::Changed);
        }
        match self.phase {
            Phase::Cleared | Phase::Begun => self.begin(token, input, now),
            Phase::Copied(_) => self.copy(node, token, input, now),
            _ => self.finish(node, token, input, now),
        }
        .map(Some)
    }

    fn begin(
        &mut self,
        token: HandoverToken,
        input: &ImportInput,
        now: Time,
    ) -> Result<ImportStep, MoveError> {
        match (&self.incoming.source, &self.phase, &input.outcome) {
            (None, ..) => {
                (self.phase, self.token) = (Phase::Settled, Some(token));
                Ok(ImportStep::Settle(0))
            }
            (Some((_, address)), Phase::Cleared, _) => {
                self.phase = Phase::Begun;
                Ok(ImportStep::Ask(address.clone(), MoveRequest::Begin(token)))
            }
            (.., &StepOutcome::Replied(MoveReply::Serving { flushed, bytes, keys })) => {
                let handover = self.incoming.number;
                let progress = CopyProgress { handover, received_bytes: 0, expected_bytes: bytes };
                self.phase = Phase::Copied(CopyState {
                    flushed,
                    progress,
                    asked: (token, now),
                    validation: Validation::default(),
                    is_confirming: false,
                });
                Ok(ImportStep::OpenLinks { slots: self.incoming.slots, keys, bytes })
            }
            (.., StepOutcome::Failed(reason)) => Err(MoveError::Connection(reason.clone())),
            _ => Err(MoveError::NotReady),
        }
    }

    /// Whether the attempt can still be abandoned: the leader has not been told that it is ready.
    pub(super) fn is_copying(&self) -> bool {
        matches!(self.phase, Phase::Copied(_) | Phase::Settled)
    }

    /// Copies until the source has stopped serving the slots.
    fn copy(
        &mut self,
        node: &mut ClusterNode,
        token: HandoverToken,
        input: &ImportInput,
        now: Time,
    ) -> Result<ImportStep, MoveError> {
        let (Phase::Copied(copy), Some(source)) = (&mut self.phase, &self.incoming.source) else {
            return Err(MoveError::Changed);
        };
        input.links.check_complete()?;
        match &input.outcome {
            // Records that were copied before the flush are still here.
            StepOutcome::Replied(
                MoveReply::Serving { flushed, .. } | MoveReply::Fenced { flushed, .. },
            ) if *flushed != copy.flushed => return Err(MoveError::Flushed),
            StepOutcome::Replied(MoveReply::Fenced { positions, .. }) => {
                (self.token, self.deadline) =
                    (Some(copy.asked.0), Some(now + timing::FENCE_TIMEOUT));
                self.phase = Phase::LastRecords(positions.clone());
                return Ok(ImportStep::Wait(Duration::ZERO));
            }
            StepOutcome::Replied(MoveReply::Serving { bytes, .. }) => {
                copy.progress.expected_bytes = *bytes;
                if let (true, ComparisonState::Different(records)) =
                    (copy.is_confirming, input.comparison)
                {
                    return Err(MoveError::Differs(records));
                }
            }
            StepOutcome::Done => {
                if let Some(step) = copy.next_step(node, source, token, input, now) {
                    return Ok(step);
                }
            }
            // The connection is opened again, or one of the two nodes learns of a newer topology.
            _ => {}
        }
        Ok(ImportStep::Follow(POLL_INTERVAL))
    }

    /// Waits for the last records and for the replicas, then reports that the slots can be
    /// assigned to this group.
    fn finish(
        &mut self,
        node: &mut ClusterNode,
        token: HandoverToken,
        input: &ImportInput,
        now: Time,
    ) -> Result<ImportStep, MoveError> {
        if let (Phase::Settled, StepOutcome::Positions(written)) = (&self.phase, &input.outcome) {
            input.links.check_complete()?;
            self.phase = Phase::Replicas(written.clone());
            self.deadline = self.deadline.map(|_| now + timing::FENCE_TIMEOUT);
        }
        match &self.phase {
            Phase::LastRecords(positions) if input.links.has_reached(positions) => {
                let highest = positions.iter().copied().max().unwrap_or_default();
                self.phase = Phase::Settled;
                Ok(ImportStep::Settle(highest))
            }
            Phase::Replicas(written) if is_replicated(written, node, input) => {
                self.phase = Phase::Commit;
                node.report_ready(token, now);
                Ok(ImportStep::Wait(Duration::ZERO))
            }
            Phase::Commit => Ok(ImportStep::Wait(timing::FENCE_TIMEOUT)),
            _ => match self.deadline {
                Some(deadline) if now >= deadline => Err(MoveError::TimedOut),
                Some(_) => Ok(ImportStep::Wait(FENCED_POLL_INTERVAL)),
                // No source is fenced, so a timeout would gain nothing.
                None => Ok(ImportStep::Wait(POLL_INTERVAL)),
            },
        }
    }
}

impl CopyState {
    /// Asks for the fence when the copy has caught up and is validated.
    fn next_step(
        &mut self,
        node: &mut ClusterNode,
        (source, address): &(NodeId, Address),
        token: HandoverToken,
        input: &ImportInput,
        now: Time,
    ) -> Option<ImportStep> {
        let settings = &node.topology()?.settings;
        let (is_limited, must_validate) = (settings.move_rate > 0, settings.verifies_moves());
        let stage = self.report_progress(node, input, is_limited);
        let heard = node.observations().heartbeat(*source);
        let is_supported = heard.is_some_and(|heartbeat| heartbeat.fields.supports_validation());
        let need = match must_validate {
            true => self.validation.need(stage, input.comparison, is_supported, now),
            false => ValidationNeed::Nothing,
        };
        self.is_confirming = need == ValidationNeed::Confirmation;
        let is_near = |replica: &NodeId| input.followers.is_close_behind(*replica, REPLICA_LAG_MAX);
        let may_fence = || {
            stage != CopyStage::Copying && node.ownership().counted_replicas().iter().all(is_near)
        };
        let request = match need {
            ValidationNeed::Comparison => {
                return Some(ImportStep::Compare { has_digests: is_supported });
            }
            ValidationNeed::CatchUp => MoveRequest::CatchUp(token),
            ValidationNeed::Confirmation => MoveRequest::Begin(token),
            ValidationNeed::Nothing if may_fence() => MoveRequest::Fence(token),
            // A request also wakes the links that wait because of the limit.
            _ if is_limited || now >= self.asked.1 + REQUEST_INTERVAL => MoveRequest::Begin(token),
            _ => return None,
        };
        self.asked = (token, now);
        Some(ImportStep::Ask(address.clone(), request))
    }

    fn report_progress(
        &mut self,
        node: &mut ClusterNode,
        input: &ImportInput,
        is_limited: bool,
    ) -> CopyStage {
        let expected = self.progress.expected_bytes.saturating_add(ESTIMATE_SLACK_BYTES);
        let has_received = |multiple: u64| input.links.received_bytes / multiple > expected;
        if !input.links.is_following() && !has_received(NO_PROGRESS_FACTOR) {
            self.progress.received_bytes = input.links.received_bytes;
        }
        // Each step of the comparison counts as a byte, or the leader would cancel a long one.
        let received_bytes = self.progress.received_bytes + self.validation.steps;
        node.report().set_copy(CopyProgress { received_bytes, ..self.progress });
        // With a rate limit the copy is slow on purpose, which must not slow down clients.
        let factor = if is_limited { NO_PROGRESS_FACTOR } else { FALLING_BEHIND_FACTOR };
        match (input.links.is_following(), has_received(factor)) {
            (true, _) => CopyStage::Following,
            (false, true) => CopyStage::FallingBehind,
            (false, false) => CopyStage::Copying,
        }
    }
}

/// Whether every replica that could take over has reached these positions of this node's shards.
pub(super) fn is_replicated(
    written: &[LogPosition],
    node: &ClusterNode,
    input: &ImportInput,
) -> bool {
    let replicas = node.ownership().counted_replicas();
    replicas.iter().all(|replica| input.followers.has_reached(*replica, written))
}
