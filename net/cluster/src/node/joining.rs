//! How a node without a cluster finds one, or forms it (section 10 of docs/cluster.md).

use std::collections::BTreeMap;

use std::time::Duration;

use crate::format::OptionalFields;
use crate::ids::{Address, NodeId, Time};
use crate::plan::Founder;
use crate::timing;
use crate::topology::Topology;

/// Older answers are ignored when a cluster is formed.
const ANSWER_AGE_MAX: Duration = Duration::from_secs(1);
/// How long a node that has answered "no cluster" expects the asking node to form one with it.
const PROMISE_AGE_MAX: Duration = Duration::from_secs(10);

/// The description of itself that a node without a cluster sends to others.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Introduction {
    /// The node.
    pub founder: Founder,
    /// The addresses of `--cluster`, in order. Empty: the topology is in an external store.
    pub listed: Vec<Address>,
    /// Fields of later versions. Format 2 omits them.
    pub fields: OptionalFields,
}

/// Why a node without a cluster waits.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum WaitReason {
    /// No node answers at this address.
    #[error("no response from {0}")]
    Silent(Address),
    /// The node at this address was started with another list.
    #[error("the node at {0} was started with another --cluster: {list}", list = describe_list(.1))]
    DifferentList(Address, Vec<Address>),
    /// The node at the first address forms the cluster.
    #[error("the node at {0} is about to form the cluster")]
    NotFirst(Address),
    /// The topology is in an external store that can't be reached.
    #[error("etcd does not answer")]
    NoStore,
}

fn describe_list(listed: &[Address]) -> String {
    if listed.is_empty() { "etcd".to_owned() } else { listed.join(",") }
}

/// The answers and invitations that a node without a cluster has received.
#[derive(Debug)]
pub(crate) struct Joining {
    me: Introduction,
    /// Nodes that have answered this process that they have no cluster either.
    answers: BTreeMap<Address, (Introduction, Time)>,
    /// The last node that was told that this one has no cluster, and when. It may be about to form
    /// one with this node.
    promised_to: Option<(NodeId, Time)>,
    /// With an external store: the node that invites others to form a cluster, and since when.
    inviter: Option<(Address, Time)>,
    /// When the most recent newcomer first answered.
    newest_at: Time,
}

impl Joining {
    pub(crate) fn new(me: Introduction) -> Self {
        Self {
            me,
            answers: BTreeMap::new(),
            promised_to: None,
            inviter: None,
            newest_at: Time::ZERO,
        }
    }

    pub(crate) fn introduction(&self) -> &Introduction {
        &self.me
    }

    pub(crate) fn note_answer(&mut self, answer: Introduction, now: Time) {
        let node = answer.founder.node;
        let last = self.answers.insert(answer.founder.address.clone(), (answer, now));
        if last.is_none_or(|(last, at)| last.founder.node != node || !is_recent(at, now)) {
            self.newest_at = now;
        }
    }

    /// Records that this node has answered `asker` with "no cluster".
    pub(crate) fn promise(&mut self, asker: &Founder, now: Time) {
        if self.me.listed.first() == Some(&asker.address) {
            self.promised_to = Some((asker.node, now));
        }
    }

    /// Whether this node may apply its first topology. If the node at the first address was
    /// restarted and has lost its disk, a late message may still contain the cluster that its
    /// predecessor formed.
    pub(crate) fn accepts(&self, topology: &Topology, now: Time) -> bool {
        self.promised_to.is_none_or(|(node, at)| {
            topology.node(node).is_some() || now.saturating_sub(at) > PROMISE_AGE_MAX
        })
    }

    /// All listed nodes, if this one must form the cluster now: every listed node has just answered
    /// that it has no cluster and has the same list, and this one is the first of it.
    pub(crate) fn founders(&self, now: Time) -> Result<Vec<Founder>, WaitReason> {
        let mut founders = vec![];
        for address in &self.me.listed {
            let answer = self.answers.get(address).filter(|(_, at)| is_recent(*at, now));
            let is_me = *address == self.me.founder.address;
            let answer = if is_me { Some(&self.me) } else { answer.map(|(answer, _)| answer) };
            let answer = answer.ok_or_else(|| WaitReason::Silent(address.clone()))?;
            if answer.listed != self.me.listed {
                return Err(WaitReason::DifferentList(address.clone(), answer.listed.clone()));
            }
            // The same node may be listed twice.
            if founders.iter().all(|founder: &Founder| founder.node != answer.founder.node) {
                founders.push(answer.founder.clone());
            }
        }
        match founders.first() {
            Some(first) if first.node == self.me.founder.node => Ok(founders),
            _ => Err(WaitReason::NotFirst(self.me.listed.first().cloned().unwrap_or_default())),
        }
    }

    /// Notes that the external store has an invitation of the node at `inviter`.
    pub(crate) fn accept_invitation(&mut self, inviter: &Address, now: Time) {
        if self.inviter.as_ref().is_none_or(|(known, _)| known != inviter) {
            self.inviter = Some((inviter.clone(), now));
        }
    }

    /// Whether the inviting node doesn't answer, so that another node must take its place.
    pub(crate) fn is_invitation_void(&self, now: Time) -> bool {
        self.inviter.as_ref().is_some_and(|(inviter, since)| {
            !is_recent(*since, now) && self.invitees(now).all(|invitee| invitee.address != *inviter)
        })
    }

    /// This node and all that have accepted its invitation, once no further node has accepted for
    /// [`timing::INVITATION_TIME`].
    pub(crate) fn founders_if_complete(&self, now: Time) -> Option<Vec<Founder>> {
        let (_, since) = self.inviter.as_ref()?;
        let is_complete = now >= self.newest_at.max(*since) + timing::INVITATION_TIME;
        is_complete
            .then(|| [&self.me.founder].into_iter().chain(self.invitees(now)).cloned().collect())
    }

    /// Nodes without a cluster that also use an external store, and have answered recently.
    fn invitees(&self, now: Time) -> impl Iterator<Item = &Founder> {
        let invitees = self
            .answers
            .values()
            .filter(move |(answer, at)| is_recent(*at, now) && answer.listed == self.me.listed);
        invitees.map(|(answer, _)| &answer.founder)
    }
}

fn is_recent(at: Time, now: Time) -> bool {
    now.saturating_sub(at) <= ANSWER_AGE_MAX
}
