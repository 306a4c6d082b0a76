//! Remembers where commands have timed out, so that later ones fail at once: a circuit breaker.
//!
//! A client has a limited number of commands in flight. Without this, a pipeline would
//! wait for one timeout after the other.

use std::time::Duration;

use ringcache_cluster::NodeId;
use ringcache_engine::Slot;

use super::requests::{Request, RequestState};
use super::{Errand, SendableCommand};
use crate::forwarding::frame::PROBE_NUMBER;
use crate::limits::{FORWARD_OUTAGE_GRACE, FORWARD_OUTAGE_MEMORY, FORWARD_TIME_MAX};
use crate::routes::{Destination, Routes};

/// An empty command, which every node answers.
const PROBE: SendableCommand<'static> = SendableCommand {
    number: PROBE_NUMBER,
    slot: Slot(0),
    errand: Errand::Command,
    flush: None,
    terms: None,
    command: &[],
};

/// The destinations at which commands of a worker have recently timed out.
#[derive(Default)]
pub(super) struct Outages {
    /// They get only probes until they reply.
    silent: Vec<SilentNode>,
    /// They still get commands, because they may serve other slots, but no retries.
    refusing: Vec<NodeId>,
    /// Whether a command has timed out because the routes had no node for its slot.
    has_unrouted: bool,
    /// When a command last failed for one of these reasons.
    failed_at: Duration,
}

struct SilentNode {
    node: NodeId,
    /// Commands wait until this time, and fail afterwards. `None`: the node is only late, and gets
    /// the commands that may wait.
    fails_from: Option<Duration>,
    /// When the probe in flight was sent.
    probed_at: Option<Duration>,
}

/// What happens to a command that could be sent.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Passage {
    Send,
    Wait,
    Fail,
}

impl Outages {
    /// Records that a command has timed out.
    pub fn note_timeout(&mut self, request: &Request, routes: &Routes, at: Duration) {
        let owner = match routes.destination(request.slot()) {
            Destination::Node(owner) => Some(owner.node),
            _ => None,
        };
        // The command may have gone to an earlier owner of the slot.
        if matches!(request.state, RequestState::Sent { node, .. } if Some(node) != owner) {
            return;
        }
        self.failed_at = at;
        let Some(node) = owner else { return self.has_unrouted = true };
        let is_refused = request.refused_by == owner;
        if is_refused && !self.refusing.contains(&node) {
            self.refusing.push(node);
        } else if !is_refused {
            self.note_late(node, at);
            let silent = self.silent.iter_mut().filter(|silent| silent.node == node);
            silent.for_each(|it| _ = it.fails_from.get_or_insert(at + FORWARD_OUTAGE_GRACE));
        }
    }

    /// Records that a node has been silent for longer than some reads wait.
    pub fn note_late(&mut self, node: NodeId, at: Duration) {
        if node != NodeId::default() && !self.is_late(node, at) {
            self.silent.push(SilentNode { node, fails_from: None, probed_at: None });
            self.failed_at = at;
        }
    }

    /// Whether a read that waits less than others should not be sent to this node.
    #[inline]
    pub fn is_late(&mut self, node: NodeId, at: Duration) -> bool {
        let is_late = self.silent.iter().any(|silent| silent.node == node);
        if is_late {
            self.failed_at = at;
        }
        is_late
    }

    /// Decides on a command. `node` is `None` if it has no destination. `is_refused` is true if
    /// that node has answered that it does not serve the slot.
    #[inline]
    pub fn admit(&mut self, node: Option<NodeId>, is_refused: bool, at: Duration) -> Passage {
        let silent = self.silent.iter().find(|silent| Some(silent.node) == node);
        let passage = match (node, silent.and_then(|silent| silent.fails_from)) {
            (None, _) if self.has_unrouted => Passage::Fail,
            (None, _) => Passage::Wait,
            (_, Some(fails_from)) if at < fails_from => Passage::Wait,
            (_, Some(_)) => Passage::Fail,
            (Some(node), None) if is_refused && self.refusing.contains(&node) => Passage::Fail,
            _ => Passage::Send,
        };
        if passage == Passage::Fail {
            self.failed_at = at;
        }
        passage
    }

    /// Data has arrived from `node`.
    #[inline]
    pub fn note_heard(&mut self, node: NodeId) {
        self.silent.retain(|silent| silent.node != node);
    }

    /// The connection to `node` was lost, and with it any probe.
    pub fn note_lost(&mut self, node: NodeId) {
        let silent = self.silent.iter_mut().filter(|silent| silent.node == node);
        silent.for_each(|silent| silent.probed_at = None);
    }

    /// With new routes, slots get another chance. Silent nodes stay silent.
    pub fn note_routes(&mut self, routes: &Routes) {
        self.silent.retain(|silent| routes.index_of(silent.node).is_some());
        self.refusing.clear();
        self.has_unrouted = false;
    }

    /// Forgets all outages if no command has failed recently, and reports probes that have timed
    /// out, with the time of sending.
    pub fn expire(&mut self, at: Duration, mut unanswered: impl FnMut(NodeId, Duration)) {
        if at >= self.failed_at + FORWARD_OUTAGE_MEMORY {
            self.silent.clear();
            self.refusing.clear();
            self.has_unrouted = false;
        }
        for silent in &mut self.silent {
            if let Some(sent) = silent.probed_at.take_if(|sent| at >= *sent + FORWARD_TIME_MAX) {
                unanswered(silent.node, sent);
            }
        }
    }

    /// Sends a probe to each silent node that has none. `send` returns false without a connection.
    pub fn probe(
        &mut self,
        routes: &Routes,
        at: Duration,
        mut send: impl FnMut(Destination<'_>, SendableCommand<'_>) -> bool,
    ) {
        for silent in self.silent.iter_mut().filter(|silent| silent.probed_at.is_none()) {
            let owner = routes.index_of(silent.node).map(|index| &routes.owners[index]);
            if owner.is_some_and(|owner| send(Destination::Node(owner), PROBE)) {
                silent.probed_at = Some(at);
            }
        }
    }

    /// Whether a node needs probes.
    pub fn has_silent_nodes(&self) -> bool {
        !self.silent.is_empty()
    }
}
