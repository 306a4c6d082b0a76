//! Decides when the format of a cluster rises, and names the nodes that hold it back (section 15
//! of docs/internals/cluster.md).

use std::collections::BTreeMap;
use std::fmt;

use super::View;
use crate::heartbeat::Heartbeat;
use crate::ids::{Address, Time};
use crate::observations::Observations;
use crate::topology::Topology;

/// The newest format that the node at each address accepts. `None`: it is down or silent.
pub type NodeFormats = BTreeMap<Address, Option<u16>>;

/// The formats of all members, all voters, and all nodes that want to join. Only a voter receives
/// their heartbeats.
///
/// The last heartbeat of a node that is down does not count: it may return with an older program.
pub(crate) fn of_nodes(topology: &Topology, observations: &Observations, now: Time) -> NodeFormats {
    let live = || observations.live_heartbeats(now);
    let format = |heartbeat: &Heartbeat| heartbeat.format;
    let of_live: BTreeMap<_, _> = live().map(|heard| (heard.node, heard.format)).collect();
    let members = topology.nodes.iter();
    let members =
        members.map(|node| (&node.address, of_live.get(&node.id).copied().filter(|_| node.is_up)));
    let voters = topology.voters.iter().map(|voter| {
        (&voter.address, live().find(|heartbeat| heartbeat.voter == Some(voter.id)).map(format))
    });
    let heard = live().map(|heartbeat| (&heartbeat.address, Some(heartbeat.format)));
    let mut formats = NodeFormats::new();
    for (address, format) in members.chain(voters).chain(heard) {
        let lowest = formats.entry(address.clone()).or_insert(format);
        *lowest = format.min(*lowest);
    }
    formats
}

/// How long the cluster still keeps a format that all nodes could leave. A new cluster begins in
/// the oldest one, and has no earlier release to return to.
pub(crate) fn time_to_rise(topology: &Topology, observations: &Observations, now: Time) -> Time {
    let is_new_founder =
        |heard: &Heartbeat| heard.node_term == Some(1) && heard.format > topology.format;
    match observations.live_heartbeats(now).any(|it| is_new_founder(it) || it.fields.orders_rise())
    {
        true => Time::ZERO,
        false => observations.rises_at.saturating_sub(now),
    }
}

/// Raises the format to the newest one that every node accepts. It never falls.
pub(super) fn raise(view: &View<'_>, next: &mut Topology) -> bool {
    // Decides the usual case without a search for each node.
    if view.observations.live_heartbeats(view.now).any(|heard| heard.format <= next.format)
        || !time_to_rise(view.topology, view.observations, view.now).is_zero()
    {
        return false;
    }
    let lowest = of_nodes(view.topology, view.observations, view.now).into_values().min().flatten();
    let Some(format) = lowest.filter(|format| *format > next.format) else { return false };
    next.format = format;
    true
}

/// The refusal of a change that the cluster's format cannot express.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FormatTooOld {
    /// The format that the change needs.
    pub needed: u16,
    /// The format of the cluster.
    pub current: u16,
    /// `None`: this node does not vote, so only a voter can tell.
    pub nodes: Option<NodeFormats>,
    /// How long the cluster would keep its format if no node held it back.
    pub delay: Time,
}

impl FormatTooOld {
    /// Whether neither a node nor the delay is known to hold the format back.
    pub fn is_about_to_rise(&self) -> bool {
        self.delay.is_zero() && self.is_accepted_by_all()
    }

    /// Whether all nodes are known to accept the format.
    pub fn is_accepted_by_all(&self) -> bool {
        self.nodes.as_ref().is_some_and(|nodes| nodes.values().all(|it| *it >= Some(self.needed)))
    }
}

impl fmt::Display for FormatTooOld {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { needed, current, .. } = *self;
        write!(out, "this needs cluster format {needed}, but the cluster uses format {current}")?;
        let Some(nodes) = &self.nodes else {
            return write!(
                out,
                ": see `node_formats` in `ringctl cluster status --json` on a voter"
            );
        };
        let holders = nodes.iter().filter(|(_, format)| **format < Some(needed));
        let holders = holders.map(|(address, format)| match format {
            Some(format) => format!("{address} (format {format})"),
            None => format!("{address} (down)"),
        });
        match holders.collect::<Vec<_>>().join(", ") {
            _ if self.is_about_to_rise() => write!(out, ": it is about to rise, so try again"),
            holders if holders.is_empty() => {
                write!(out, ": run `ringctl cluster upgrade`, which ends the way back")
            }
            holders => write!(
                out,
                ". It is held back by {holders}: run the newer version there, without \
                 --cluster-format (docs/upgrading.md)"
            ),
        }
    }
}

impl std::error::Error for FormatTooOld {}
