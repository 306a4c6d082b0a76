//! The topology in an external store, such as etcd (section 11 of docs/internals/cluster.md).
//!
//! The topology is the value of one key. The store replaces both functions of the Paxos register: a
//! compare-and-set changes the topology, and a linearizable read that shows a node as up renews its
//! lease.

use std::sync::Arc;
use std::time::Duration;

use crate::ids::{Address, Time, VoterId};
use crate::timing;
use crate::topology::Topology;

/// Pause after a request without a valid answer.
const RETRY_PAUSE: Duration = Duration::from_millis(50);

/// Number that the store assigns to the last change of the key (`mod_revision` in etcd). 0: the key
/// does not exist.
pub type Revision = u64;

/// The content of the key.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct StoreContent {
    /// The last change.
    pub revision: Revision,
    /// `None`: the key does not exist.
    pub topology: Option<Arc<Topology>>,
}

/// A request to the store. A node has one in flight at a time; a newer one makes it void.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StoreRequest {
    /// Number of the request, ascending.
    pub number: u64,
    /// A topology to write if the key still has this revision. `None`: only read.
    pub write: Option<(Revision, Arc<Topology>)>,
}

/// The outcome of a [`StoreRequest`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StoreReply {
    /// Number of the request.
    pub number: u64,
    /// Content of the key after the request, from a linearizable read. `None`: the outcome is
    /// unknown, and the store may still execute the request later.
    pub content: Option<StoreContent>,
}

/// A node's view of the store.
///
/// A write whose outcome is unknown needs no special care. The next write expects the same
/// revision, so the store executes one of them at most, and its reply tells which one.
#[derive(Debug)]
pub(crate) struct StoreClient {
    voter: VoterId,
    address: Address,
    /// Newest valid content.
    content: Option<StoreContent>,
    in_flight: Option<InFlight>,
    last_number: u64,
    last_sent: Time,
    /// No request is sent earlier.
    earliest: Time,
    /// The send time of the first request after the last valid answer.
    unanswered_since: Option<Time>,
    /// Revision of the key, if its topology is gone or older than one that was committed.
    lost: Option<Revision>,
    /// When the first and the last write was sent that the store has not answered, although it may
    /// answer reads.
    failed_writes: Option<(Time, Time)>,
}

#[derive(Debug)]
struct InFlight {
    number: u64,
    sent_at: Time,
    is_write: bool,
    /// Newest committed topology that the node knew.
    known: Option<Arc<Topology>>,
}

impl StoreClient {
    /// `voter` is a random number, and `address` that of the node.
    pub(crate) fn new(voter: VoterId, address: Address) -> Self {
        Self {
            voter,
            address,
            content: None,
            in_flight: None,
            last_number: 0,
            last_sent: Time::ZERO,
            earliest: Time::ZERO,
            unanswered_since: None,
            lost: None,
            failed_writes: None,
        }
    }

    pub(crate) fn voter(&self) -> VoterId {
        self.voter
    }

    pub(crate) fn content(&self) -> Option<&StoreContent> {
        self.content.as_ref()
    }

    /// Records a committed topology. Voters have no state of their own, so a restarted node takes
    /// the place of the voter that had its address.
    pub(crate) fn learn(&mut self, topology: &Topology) {
        let predecessor = topology.voters.iter().find(|voter| voter.address == self.address);
        self.voter = predecessor.map_or(self.voter, |voter| voter.id);
        self.failed_writes = None;
    }

    /// Whether the store has answered within the failure timeout.
    pub(crate) fn is_answering(&self, now: Time) -> bool {
        let is_late = |since| now >= since + timing::FAILURE_TIMEOUT;
        self.content.is_some() && !self.unanswered_since.is_some_and(is_late)
    }

    /// Whether all writes have failed for the failure timeout, and the last one recently.
    pub(crate) fn is_refused(&self, now: Time) -> bool {
        self.failed_writes.is_some_and(|(first, last)| {
            last >= first + timing::FAILURE_TIMEOUT && now < last + timing::VOTERS_LOST_AFTER
        })
    }

    pub(crate) fn set_address(&mut self, address: Address) {
        self.address = address;
    }

    /// The revision of the key if it has lost its topology: it was deleted, or replaced by an older
    /// one.
    pub(crate) fn lost(&self) -> Option<Revision> {
        self.lost
    }

    /// Whether a request can be sent.
    pub(crate) fn is_idle(&self, now: Time) -> bool {
        self.in_flight.is_none() && now >= self.earliest
    }

    /// Whether the content must be read again: `interval` has passed, or it is older than
    /// `topology`.
    pub(crate) fn is_due(&self, topology: &Topology, interval: Duration, now: Time) -> bool {
        // A store that refuses a write may still answer reads, and renew leases.
        let has_failed = self.unanswered_since.is_some() || self.revision_of(topology).is_none();
        self.is_idle(now) && (now >= self.last_sent + interval || has_failed)
    }

    /// The revision of the key, if it has this topology. Only then can a successor be written.
    pub(crate) fn revision_of(&self, topology: &Topology) -> Option<Revision> {
        let content = self.content.as_ref()?;
        let stored = content.topology.as_ref()?;
        let is_same = (stored.cluster, stored.epoch) == (topology.cluster, topology.epoch);
        is_same.then_some(content.revision)
    }

    /// Begins a request. `known` is the newest committed topology that the node knows.
    pub(crate) fn request(
        &mut self,
        write: Option<(Revision, Arc<Topology>)>,
        known: Option<&Arc<Topology>>,
        now: Time,
    ) -> StoreRequest {
        self.last_number += 1;
        self.last_sent = now;
        self.unanswered_since.get_or_insert(now);
        let (number, is_write) = (self.last_number, write.is_some());
        self.in_flight = Some(InFlight { number, sent_at: now, is_write, known: known.cloned() });
        StoreRequest { number: self.last_number, write }
    }

    /// Handles a reply. Returns the send time of its request, and a topology that the store had
    /// after that time. The topology may belong to another cluster.
    pub(crate) fn receive(
        &mut self,
        reply: StoreReply,
        now: Time,
    ) -> Option<(Time, Arc<Topology>)> {
        let request = self.in_flight.take_if(|request| request.number == reply.number)?;
        self.earliest = now + RETRY_PAUSE;
        if request.is_write {
            let is_recent = |(_, last): &(Time, Time)| now < *last + timing::VOTERS_LOST_AFTER;
            let first = self.failed_writes.filter(is_recent).map_or(request.sent_at, |it| it.0);
            self.failed_writes = reply.content.is_none().then_some((first, now));
        }
        let content = reply.content?;
        let found = content.topology.clone();
        if let Some(known) = request.known {
            let is_other = found.as_ref().is_some_and(|found| found.cluster != known.cluster);
            // An invitation of another node shows that the key was missing.
            let is_foreign = is_other && !found.as_deref().is_some_and(is_invitation);
            let is_current = found.as_ref().is_some_and(|found| found.epoch >= known.epoch);
            self.lost = (!is_foreign && !is_current).then_some(content.revision);
            if is_foreign || !is_current {
                self.content = None;
                return found.filter(|_| is_other).map(|found| (request.sent_at, found));
            }
        }
        self.content = Some(content);
        self.unanswered_since = None;
        self.earliest = now;
        found.map(|found| (request.sent_at, found))
    }
}

/// Whether the key has an invitation to form a cluster. Only the epoch identifies it, because a
/// real cluster can also lose all its nodes.
pub(crate) fn is_invitation(topology: &Topology) -> bool {
    topology.epoch == 0
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{ClusterId, Founder, NodeId, Settings, first_topology};

    const MS: Duration = Duration::from_millis(1);

    fn topology(cluster: u64, epoch: u64) -> Arc<Topology> {
        let founder = Founder {
            node: NodeId(1),
            voter: VoterId(7),
            address: "a:1".into(),
            client_port: 0,
            is_witness: false,
        };
        let first = first_topology(ClusterId(cluster), &[founder], Settings::default());
        Arc::new(Topology { epoch, ..first })
    }

    /// Goal: a store that lost its data, or has that of another cluster, gives no lease and is not
    /// written to.
    #[test]
    fn only_a_current_topology_counts_as_an_answer() {
        let known = topology(1, 5);
        let mut client = StoreClient::new(VoterId(1), "a:1".into());
        let mut ask = |topology: Option<Arc<Topology>>, now: Time| {
            let request = client.request(None, Some(&known), now);
            let content = StoreContent { revision: 9, topology };
            let reply = StoreReply { number: request.number, content: Some(content) };
            let found = client.receive(reply, now + MS).map(|(_, found)| found.cluster.0);
            (found, client.lost(), client.revision_of(&known), client.is_answering(now + MS))
        };
        assert_eq!(ask(Some(topology(1, 5)), MS), (Some(1), None, Some(9), true));
        assert_eq!(ask(None, 1_000 * MS), (None, Some(9), None, false));
        assert_eq!(ask(Some(topology(1, 4)), 1_600 * MS), (None, Some(9), None, false));
        assert_eq!(ask(Some(topology(2, 9)), 1_700 * MS), (Some(2), None, None, false));
        assert_eq!(ask(Some(topology(2, 0)), 1_750 * MS), (Some(2), Some(9), None, false));
        assert_eq!(ask(Some(topology(1, 5)), 1_800 * MS), (Some(1), None, Some(9), true));
    }

    #[test]
    fn late_replies_are_ignored() {
        let mut client = StoreClient::new(VoterId(1), "a:1".into());
        let first = client.request(None, None, MS);
        let second = client.request(None, None, 2 * MS);
        let reply = |request: &StoreRequest, topology| StoreReply {
            number: request.number,
            content: Some(StoreContent { revision: 1, topology: Some(topology) }),
        };
        assert_eq!(client.receive(reply(&first, topology(1, 1)), 3 * MS), None);
        let found = client.receive(reply(&second, topology(1, 2)), 4 * MS);
        assert_eq!(found, Some((2 * MS, topology(1, 2))));
    }
}
