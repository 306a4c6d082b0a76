//! How a node without a cluster finds one, or forms it (section 10 of docs/internals/cluster.md).

use std::collections::BTreeMap;

use std::time::Duration;

use crate::format::HeartbeatFields;
use crate::ids::{Address, NodeId, Time};
use crate::plan::Founder;
use crate::timing;
use crate::topology::Topology;
use crate::topology::limits::FOUNDERS_MAX;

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
    /// Its profile, if an operator has named its zone or machine. This needs format 3.
    pub fields: HeartbeatFields,
}

/// `--cluster` has one name for all nodes. Its addresses take the place of the list.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SharedName {
    /// `--cluster-size`: the cluster is formed when the name has this many addresses.
    pub size: Option<usize>,
}

/// Why a node without a cluster waits.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum WaitReason {
    /// No node answers at this address.
    #[error("no response from {0}")]
    Silent(Address),
    /// A node answers at this address, but a certificate or the secret does not fit.
    #[error("the handshake with {0} fails: {1}")]
    Refused(Address, String),
    /// The node at this address was started with another list.
    #[error("the node at {0} was started with another --cluster: {list}", list = describe_list(.1))]
    DifferentList(Address, Vec<Address>),
    /// The node at the first address forms the cluster.
    #[error("the node at {0} is about to form the cluster")]
    NotFirst(Address),
    /// The shared name has other addresses for the node at this address.
    #[error("for the node at {0}, --cluster resolves to {list}", list = describe_list(.1))]
    DifferentAddresses(Address, Vec<Address>),
    /// The shared name does not resolve.
    #[error("the name of --cluster has no address yet")]
    NoAddress,
    /// The shared name has these addresses, and none of them is this node's.
    #[error(
        "the name of --cluster leads to {list}, not to this node, which can therefore only join: \
         to form a cluster, the name needs the address of each node, not that of a load balancer",
        list = .0.join(",")
    )]
    NotIncluded(Vec<Address>),
    /// The shared name has fewer addresses than `--cluster-size`.
    #[error("the name of --cluster has {0} of the {1} addresses that --cluster-size expects")]
    TooFew(usize, usize),
    /// The addresses of the shared name have just changed.
    #[error(
        "the name of --cluster may still get more addresses (it has {0}): to be sure that only \
         one cluster is formed, pass the number of nodes as --cluster-size"
    )]
    Unsettled(usize),
    /// The topology is in an external store that can't be reached.
    #[error("etcd does not answer")]
    NoStore,
    /// The external store answers only reads.
    #[error("etcd refuses writes: the log has its reason")]
    ReadOnlyStore,
}

fn describe_list(listed: &[Address]) -> String {
    if listed.is_empty() { "etcd".to_owned() } else { listed.join(",") }
}

type Located = (Founder, HeartbeatFields);

/// The answers and invitations that a node without a cluster has received.
#[derive(Debug)]
pub(crate) struct Joining {
    me: Introduction,
    /// A shared name, and when its addresses last changed. [`Time::MAX`]: it has had none yet.
    shared: Option<(SharedName, Time)>,
    /// The process that accepted the last connection to each address.
    reached: BTreeMap<Address, NodeId>,
    /// Why the last handshake with each entry of the list has failed, if it has.
    refusals: BTreeMap<Address, String>,
    /// Nodes that have answered this process that they have no cluster either.
    answers: BTreeMap<Address, (Introduction, Time)>,
    /// The last node that was told that this one has no cluster, and when. It may be about to form
    /// one with this node.
    promised_to: Option<(NodeId, Time)>,
    /// With an external store: the node that invites others to form a cluster, and since when.
    inviter: Option<(Address, Time)>,
    /// When the most recent newcomer first answered.
    newest_at: Time,
    /// Whether the node already hashes keys, so that its cluster must have its slot rule.
    pub hashes_keys: bool,
}

impl Joining {
    pub(crate) fn new(me: Introduction, shared: Option<SharedName>) -> Self {
        Self {
            me,
            shared: shared.map(|shared| (shared, Time::MAX)),
            reached: BTreeMap::new(),
            refusals: BTreeMap::new(),
            answers: BTreeMap::new(),
            promised_to: None,
            inviter: None,
            newest_at: Time::ZERO,
            hashes_keys: false,
        }
    }

    pub(crate) fn introduction(&self) -> &Introduction {
        &self.me
    }

    pub(crate) fn set_address(&mut self, address: Address) {
        self.me.founder.address = address;
    }

    /// Replaces the list with the addresses of the shared name. If it has none, the last ones stay.
    pub(crate) fn set_resolved(&mut self, mut addresses: Vec<Address>, now: Time) {
        addresses.sort();
        addresses.dedup();
        addresses.truncate(FOUNDERS_MAX);
        if let Some((_, changed_at)) = &mut self.shared
            && !addresses.is_empty()
            && (addresses != self.me.listed || *changed_at == Time::MAX)
        {
            (self.me.listed, *changed_at) = (addresses, now);
        }
    }

    pub(crate) fn note_reached(&mut self, address: &Address, node: NodeId) {
        if self.reached.len() >= 4 * FOUNDERS_MAX {
            self.reached.retain(|address, _| self.me.listed.contains(address));
        }
        self.reached.insert(address.clone(), node);
        self.refusals.remove(address);
    }

    pub(crate) fn note_unreached(&mut self, address: &Address, refusal: Option<String>) {
        self.refusals.retain(|other, _| other != address && self.me.listed.contains(other));
        self.refusals.extend(refusal.map(|reason| (address.clone(), reason)));
    }

    /// A refusal comes first, because it needs an operator.
    fn reason_for_silence(&self, address: &Address) -> WaitReason {
        match self.refusals.first_key_value() {
            Some((address, reason)) => WaitReason::Refused(address.clone(), reason.clone()),
            None => WaitReason::Silent(address.clone()),
        }
    }

    /// Whether an entry of the list leads to this node. A node may know itself by another name.
    fn leads_to(&self, entry: &Address, founder: &Founder) -> bool {
        *entry == founder.address || self.reached.get(entry) == Some(&founder.node)
    }

    fn is_resolved(&self) -> bool {
        self.shared.is_none_or(|(_, changed_at)| changed_at != Time::MAX)
    }

    /// The entries of the list that may lead to other nodes.
    pub(crate) fn others(&self) -> impl Iterator<Item = &Address> {
        let all = self.me.listed.iter().filter(|_| self.is_resolved());
        all.filter(|entry| !self.leads_to(entry, &self.me.founder))
    }

    /// The entries of the list that lead to no node that is up.
    pub(crate) fn strangers(&self, topology: &Topology) -> impl Iterator<Item = &Address> {
        self.others().filter(|entry| {
            let mut up = topology.nodes.iter().filter(|node| node.is_up);
            !self.reached.get(*entry).is_some_and(|node| topology.is_up(*node))
                && !up.any(|node| node.address == **entry)
        })
    }

    pub(crate) fn note_answer(&mut self, answer: Introduction, now: Time) {
        self.answers.retain(|_, (_, at)| now.saturating_sub(*at) <= PROMISE_AGE_MAX);
        let node = answer.founder.node;
        let last = self.answers.insert(answer.founder.address.clone(), (answer, now));
        if last.is_none_or(|(last, at)| last.founder.node != node || !is_recent(at, now)) {
            self.newest_at = now;
        }
    }

    /// Records that this node has answered `asker` with "no cluster".
    pub(crate) fn promise(&mut self, asker: &Founder, now: Time) {
        if self.me.listed.first().is_some_and(|first| self.leads_to(first, asker)) {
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
    pub(crate) fn founders(&self, now: Time) -> Result<Vec<Located>, WaitReason> {
        self.check_size()?;
        let mut founders: Vec<Located> = vec![];
        for address in &self.me.listed {
            let answers = self.answers.values().filter(|(_, at)| is_recent(*at, now));
            let mut all = [&self.me].into_iter().chain(answers.map(|(answer, _)| answer));
            let answer = all.find(|answer| self.leads_to(address, &answer.founder));
            let answer = answer.ok_or_else(|| self.reason_for_silence(address))?;
            if answer.listed != self.me.listed {
                let (address, listed) = (address.clone(), answer.listed.clone());
                return Err(match self.shared {
                    Some(_) => WaitReason::DifferentAddresses(address, listed),
                    None => WaitReason::DifferentList(address, listed),
                });
            }
            // The same node may be listed twice.
            if founders.iter().all(|(founder, _)| founder.node != answer.founder.node) {
                founders.push((answer.founder.clone(), answer.fields.clone()));
            }
        }
        self.check_quiet(now)?;
        match founders.first() {
            Some((first, _)) if first.node == self.me.founder.node => Ok(founders),
            _ => Err(WaitReason::NotFirst(self.me.listed.first().cloned().unwrap_or_default())),
        }
    }

    fn check_size(&self) -> Result<(), WaitReason> {
        let count = self.me.listed.len();
        match self.shared.and_then(|(shared, _)| shared.size) {
            _ if !self.is_resolved() => Err(WaitReason::NoAddress),
            _ if self.shared.is_some() && self.others().count() == count => {
                Err(WaitReason::NotIncluded(self.me.listed.clone()))
            }
            Some(size) if count < size => Err(WaitReason::TooFew(count, size)),
            _ => Ok(()),
        }
    }

    fn check_quiet(&self, now: Time) -> Result<(), WaitReason> {
        let count = self.me.listed.len();
        let quiet =
            if count == 1 { timing::SHARED_NAME_QUIET_ALONE } else { timing::SHARED_NAME_QUIET };
        match self.shared {
            Some((SharedName { size: None }, since)) if now.saturating_sub(since) < quiet => {
                Err(WaitReason::Unsettled(count))
            }
            _ => Ok(()),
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
            !is_recent(*since, now) && self.invitees(now).all(|it| it.founder.address != *inviter)
        })
    }

    /// This node and all that have accepted its invitation, once no further node has accepted for
    /// [`timing::INVITATION_TIME`].
    pub(crate) fn founders_if_complete(&self, now: Time) -> Option<Vec<Located>> {
        let (_, since) = self.inviter.as_ref()?;
        let is_complete = now >= self.newest_at.max(*since) + timing::INVITATION_TIME;
        let all = [&self.me].into_iter().chain(self.invitees(now));
        is_complete.then(|| all.map(|it| (it.founder.clone(), it.fields.clone())).collect())
    }

    /// Nodes without a cluster that also use an external store, and have answered recently.
    fn invitees(&self, now: Time) -> impl Iterator<Item = &Introduction> {
        let invitees = self
            .answers
            .values()
            .filter(move |(answer, at)| is_recent(*at, now) && answer.listed == self.me.listed);
        invitees.map(|(answer, _)| answer)
    }
}

fn is_recent(at: Time, now: Time) -> bool {
    now.saturating_sub(at) <= ANSWER_AGE_MAX
}
