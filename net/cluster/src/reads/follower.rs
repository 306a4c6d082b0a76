//! The topology of a proxy, and the nodes that it asks for a newer one.

use std::sync::Arc;

use crate::ids::{Address, ClusterId, NodeId, Time};
use crate::timing::PROXY_SILENCE_MAX;
use crate::topology::Topology;
use crate::topology::limits::VOTERS_MAX;

/// The view that a proxy has of its cluster.
#[derive(Debug)]
pub struct RouteFollower {
    listed: Vec<Address>,
    topology: Option<Arc<Topology>>,
    /// When a node last had this topology.
    heard_at: Time,
    /// The other cluster that a node has named last, and whether this one has answered since. If
    /// so, both exist, and the other one is no successor.
    other: Option<(ClusterId, bool)>,
}

impl RouteFollower {
    /// Creates the state of a proxy with this `--cluster`.
    pub fn new(listed: Vec<Address>) -> Self {
        Self { listed, topology: None, heard_at: Time::ZERO, other: None }
    }

    /// The newest topology that a node has sent.
    pub fn topology(&self) -> Option<&Arc<Topology>> {
        self.topology.as_ref()
    }

    /// Whether a node has recently confirmed that topology.
    pub fn is_in_contact(&self, now: Time) -> bool {
        self.topology.is_some() && now < self.heard_at + PROXY_SILENCE_MAX
    }

    /// Whether half of the voters are out of reach, so that a failover could go unnoticed. With
    /// etcd, the members that are asked count instead.
    pub fn lacks_quorum(&self, is_unreachable: impl Fn(&Address) -> bool) -> bool {
        let Some(known) = &self.topology else { return true };
        let members = known.nodes.iter().filter(|node| node.is_up && known.voters.is_empty());
        let members = members.map(|node| &node.address).take(VOTERS_MAX);
        let asked = known.voters.iter().map(|voter| &voter.address).chain(members);
        2 * asked.clone().filter(|node| is_unreachable(node)).count() >= asked.count()
    }

    /// The nodes to ask in turn. One of them may be a deposed primary that does not know it yet,
    /// but most voters know every change. The listed nodes help when all addresses have changed.
    pub fn sources(&self) -> Vec<Address> {
        let mut sources = Vec::new();
        if let Some(known) = &self.topology {
            let voters = known.voters.iter().map(|voter| &voter.address);
            let members = known.nodes.iter().filter(|node| node.is_up).map(|node| &node.address);
            extend_unique(&mut sources, voters.chain(members));
            sources.truncate(VOTERS_MAX);
        }
        extend_unique(&mut sources, self.listed.iter());
        sources
    }

    /// Accepts the topology of a node. Returns whether it replaces the known one.
    pub fn receive(&mut self, from: NodeId, topology: Arc<Topology>, now: Time) -> bool {
        let is_news = self.topology.as_ref().is_none_or(|known| {
            // The cluster was formed again, or its files were restored.
            let is_successor = known.node(from).is_none()
                && !self.is_in_contact(now)
                && self.other != Some((topology.cluster, true));
            known.cluster == topology.cluster && known.epoch < topology.epoch
                || is_successor && **known != *topology
        });
        if is_news || self.topology.as_ref() == Some(&topology) {
            self.other = self.other.filter(|it| it.0 != topology.cluster).map(|it| (it.0, true));
            (self.topology, self.heard_at) = (Some(topology), now);
        } else if self.topology.as_ref().is_some_and(|known| known.cluster != topology.cluster) {
            let is_rival = self.other == Some((topology.cluster, true));
            self.other = Some((topology.cluster, is_rival));
        }
        is_news
    }
}

fn extend_unique<'a>(all: &mut Vec<Address>, more: impl Iterator<Item = &'a Address>) {
    for address in more {
        if !all.contains(address) {
            all.push(address.clone());
        }
    }
}
