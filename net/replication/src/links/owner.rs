//! Routes the events of a receiving link to its owner: the role state machine or a slot import.

use std::sync::Arc;

use crate::history::Progress;
use crate::role::SourceId;
use crate::roles::RoleEvent;
use crate::state::Replication;
use crate::state::import::Import;
use crate::wire::message::{Refuse, Welcome};

/// The component that opened a receiving link.
pub(super) enum LinkOwner {
    /// This node follows a primary or a peer.
    Roles(SourceId),
    /// This node is importing slots from another primary.
    Import(Arc<Import>),
}

impl LinkOwner {
    /// Whether incoming records should still be installed.
    pub fn is_active(&self) -> bool {
        match self {
            LinkOwner::Roles(_) => true,
            LinkOwner::Import(import) => !import.is_finished(),
        }
    }

    pub fn note_welcomed(&self, shard: u16, welcome: &Welcome, replication: &Replication) {
        match *self {
            LinkOwner::Import(ref import) => import.note_welcomed(shard, welcome.copy),
            LinkOwner::Roles(source) => {
                let (history, copies, seed) = (welcome.history, welcome.copy != 0, welcome.seed);
                replication.adopt_guarantee(welcome.guarantee);
                replication.roles.notify(RoleEvent::Welcomed {
                    source,
                    shard,
                    history,
                    copies,
                    seed,
                });
            }
        }
    }

    pub fn note_refused(&self, why: Refuse, replication: &Replication) {
        if let LinkOwner::Roles(source) = *self {
            replication.roles.notify(RoleEvent::Refused { source, why });
        }
    }

    pub fn note_closed(
        self,
        shard: u16,
        progress: Progress,
        reason: String,
        replication: &Replication,
    ) {
        match self {
            LinkOwner::Roles(source) => {
                replication.roles.notify(RoleEvent::Closed { source, shard, progress, reason });
            }
            LinkOwner::Import(import) => import.note_closed(shard, reason),
        }
    }
}
