//! The kinds of followers, and the records that each receives.

use ringcache_engine::LogCursor;

use crate::history::HistoryId;
use crate::wire::message::FollowRequest;

/// The other end of a link that sends the log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Follower {
    Replica {
        accepts_abridged: bool,
    },
    /// It accepts writes too, so only the writes of this node are sent.
    Peer,
    /// A primary that is about to own some slots.
    Import {
        copy_id: u64,
    },
    /// It is not a node, and no write waits for it.
    Subscriber,
    /// A subscriber that sends the records to another site.
    Site,
}

impl Follower {
    /// The kind that the handshake suggests, until the first frame arrives.
    pub(crate) fn greeted(is_subscriber: bool) -> Self {
        if is_subscriber { Self::Subscriber } else { Self::Replica { accepts_abridged: true } }
    }

    /// The kind of a greeted follower that has sent `request`.
    pub(super) fn asking(self, request: &FollowRequest, copy_id: u64) -> Self {
        match self.is_subscriber() {
            true if request.wants_replaced_deletes => Self::Site,
            true => Self::Subscriber,
            false if request.is_peer => Self::Peer,
            false if request.slots.is_some() => Self::Import { copy_id },
            false => Self::Replica { accepts_abridged: request.accepts_abridged },
        }
    }

    pub(crate) fn is_subscriber(self) -> bool {
        matches!(self, Self::Subscriber | Self::Site)
    }

    pub(crate) fn is_import(self) -> bool {
        matches!(self, Self::Import { .. })
    }

    /// Whether it does not accept tombstones instead of evicted values.
    pub(crate) fn needs_values(self) -> bool {
        self != Self::Replica { accepts_abridged: true }
    }

    /// Adapts a new cursor to this follower, which has sent `request` to the primary of `history`.
    pub(super) fn adapt(
        self,
        mut cursor: LogCursor,
        request: &FollowRequest,
        history: HistoryId,
    ) -> LogCursor {
        if self.is_subscriber() {
            cursor = cursor.without_locks().with_touched_records();
        } else if self != Self::Peer {
            cursor = cursor.without_evicted_values();
        }
        if request.wants_replaced_deletes {
            cursor = cursor.with_replaced_deletes();
        }
        if request.needs_only_deletes {
            cursor = cursor.needing_only_deletes();
        }
        if request.state.history == history { cursor.at_own_position() } else { cursor }
    }
}
