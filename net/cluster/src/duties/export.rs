//! The source of a move. It only answers the target's requests: the records travel over replication
//! links.

use std::time::Duration;

use super::followers::Followers;
use super::steps::MoveRequest;
use crate::ids::{NodeId, Time};
use crate::node::ClusterNode;
use crate::timing;
use crate::topology::{HandoverToken, SlotRange, Transfer};

/// The source stops serving the slots when the target is at most this far behind.
const LAG_LIMIT_MIN: Duration = Duration::from_millis(2);
/// On a busy machine the target may never be that close. The limit therefore grows to the time that
/// the target has waited, divided by this number.
const LAG_DIVISOR: u32 = 50;
/// Highest limit: clients wait for about as long.
const LAG_LIMIT_MAX: Duration = Duration::from_millis(50);
/// Pauses begin when the target has waited for this time.
const PAUSE_AFTER: Duration = Duration::from_secs(1);
/// A pause lasts as long as the target has waited, divided by this number.
const PAUSE_DIVISOR: u32 = 25;
/// A request to catch up begins a new wait if there was none for this time.
const CATCH_UP_GAP_MAX: Duration = Duration::from_secs(3);

/// How the caller of [`SlotExporter::answer`] must reply.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ExportStep {
    /// With [`MoveReply::Unknown`](super::MoveReply::Unknown).
    Refuse,
    /// With [`MoveReply::Serving`](super::MoveReply::Serving).
    Describe {
        /// The slots that move.
        slots: SlotRange,
        /// The number of slots that this node has.
        owned: u16,
        /// Since when the target has failed to catch up. Pause the slots repeatedly, each time for
        /// [`pause_length`].
        behind_since: Option<Time>,
    },
    /// With [`MoveReply::Fenced`](super::MoveReply::Fenced), when the workers have seen the fence
    /// and have executed the writes that they accepted before it.
    FinishWrites,
}

/// Answers the requests on one connection of a target.
#[derive(Clone, Copy, Debug)]
pub struct SlotExporter {
    target: NodeId,
    /// When the target first asked for a fence.
    waits_since: Option<Time>,
    /// The first and the last one of the target's recent requests to catch up. They have their own
    /// time, because a long comparison must not raise the limit for the fence.
    catches_up: Option<(Time, Time)>,
}

impl SlotExporter {
    /// The state for a new connection of the primary `target`.
    pub fn new(target: NodeId) -> Self {
        Self { target, waits_since: None, catches_up: None }
    }

    /// Decides on a request. It stops serving the slots if the target is close enough.
    pub fn answer(
        &mut self,
        node: &mut ClusterNode,
        request: MoveRequest,
        followers: &Followers,
        now: Time,
    ) -> ExportStep {
        let token = request.token();
        let Some((slots, owned)) = outgoing(node, token) else { return ExportStep::Refuse };
        if request == MoveRequest::Begin(token) {
            return ExportStep::Describe { slots, owned, behind_since: None };
        }
        if request == MoveRequest::CatchUp(token) {
            let recent = self.catches_up.filter(|(_, last)| now < *last + CATCH_UP_GAP_MAX);
            let (since, _) = *self.catches_up.insert((recent.map_or(now, |(first, _)| first), now));
            let behind_since = (now >= since + PAUSE_AFTER).then_some(since);
            return ExportStep::Describe { slots, owned, behind_since };
        }
        let since = *self.waits_since.get_or_insert(now);
        let waited = now.saturating_sub(since);
        let lag_limit = (waited / LAG_DIVISOR).clamp(LAG_LIMIT_MIN, LAG_LIMIT_MAX);
        // A write waits for the acknowledgement of the previous batch, and then for its own.
        let unavoidable = (followers.round_trip(self.target) * 2).min(timing::FENCE_TIMEOUT / 2);
        if !followers.is_within_lag(self.target, lag_limit + unavoidable) {
            let behind_since = (waited >= PAUSE_AFTER).then_some(since);
            return ExportStep::Describe { slots, owned, behind_since };
        }
        if node.fence(token, now) { ExportStep::FinishWrites } else { ExportStep::Refuse }
    }
}

/// How long to pause the moving slots for a target that has been behind for this time.
pub fn pause_length(behind: Duration) -> Duration {
    (behind / PAUSE_DIVISOR).min(timing::MOVE_PAUSE_MAX)
}

/// The slots that this node must hand over in this attempt, and how many it has in total.
fn outgoing(node: &ClusterNode, token: HandoverToken) -> Option<(SlotRange, u16)> {
    let is_ready = node.ownership().is_acting_primary() && !node.is_evicting();
    let topology = node.topology().filter(|_| is_ready)?;
    let group = topology.led_by(node.id())?.id;
    match topology.handover(token)?.transfer {
        Transfer::Slots { range, source, .. } if source == Some(group) => {
            Some((range, topology.slots.count(source)))
        }
        _ => None,
    }
}
