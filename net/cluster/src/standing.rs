//! Tells a voter that has moved to another address from a node with a copy of its file (section 10
//! of docs/internals/cluster.md). Two voters with one id could decide differently.

use crate::ids::{Address, Time};
use crate::timing;

/// Whether a node may use the id of its voter file.
///
/// If the topology has another address for this id, the node first sends heartbeats there for
/// [`timing::LINK_TIMEOUT`]. An answer with its own id shows that the file is a copy.
#[derive(Debug, Default)]
pub(crate) struct Standing {
    /// The other address, and the time from which the node may vote.
    doubt: Option<(Address, Time)>,
    /// The node that has the same file.
    twin: Option<Address>,
    twin_heard_at: Time,
}

impl Standing {
    /// `recorded` is the address that a new topology has for this voter, if it is not its own.
    pub fn learn(&mut self, recorded: Option<&Address>, now: Time) {
        if self.doubt.as_ref().map(|(address, _)| address) != recorded {
            self.doubt = recorded.map(|address| (address.clone(), now + timing::LINK_TIMEOUT));
        }
    }

    /// Skips the check for an address that this process has just left.
    pub fn vouch_for(&mut self, address: Address, now: Time) {
        if self.may_vote(now) {
            self.doubt = Some((address, now));
        }
    }

    /// Records a node with the same file. Returns whether none was known before.
    pub fn note_twin(&mut self, at: &Address, now: Time) -> bool {
        self.twin_heard_at = now;
        self.twin.replace(at.clone()).is_none()
    }

    /// The original forgets a copy that has stopped. A copy never forgets the original, which may
    /// only be cut off.
    pub fn tick(&mut self, now: Time) {
        if self.doubt.is_none() && now >= self.twin_heard_at + 2 * timing::LINK_TIMEOUT {
            self.twin = None;
        }
    }

    pub fn twin(&self) -> Option<&Address> {
        self.twin.as_ref()
    }

    pub fn may_vote(&self, now: Time) -> bool {
        self.doubt.as_ref().is_none_or(|(_, from)| self.twin.is_none() && now >= *from)
    }
}
