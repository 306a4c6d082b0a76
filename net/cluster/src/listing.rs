//! The clients' list of servers: the slots of each entry, and the node that it names.

use crate::format::{DescribesNode, OptionalFields, SettingFields};
use crate::hashing::SlotRule;
use crate::ids::{GroupId, NodeId, host};
use crate::topology::{Member, SlotRange, Topology};

/// The setting `client-servers`, applied to the cluster's [`SlotRule`].
#[derive(Debug)]
pub(crate) struct ServerListing {
    pub servers: Vec<String>,
    /// All slots in order, each range with a position in `servers`.
    pub ranges: Vec<(SlotRange, usize)>,
    /// `None` if the list [suits the rule](SlotRule::suits), otherwise the nearest lengths that do.
    pub better_lengths: Option<Vec<usize>>,
}

/// The `HOST:PORT` in an entry of the list. Java spells a resolved name as `NAME/IP:PORT`.
pub fn listed_address(entry: &str) -> &str {
    entry.rsplit('/').next().unwrap_or(entry)
}

/// Whether an entry names the node with this replication address and this port for clients.
pub(crate) fn names<Owner: DescribesNode>(
    entry: &str,
    (address, client_port): (&str, u16),
    fields: &OptionalFields<Owner>,
) -> bool {
    let entry = listed_address(entry);
    let port = || entry.strip_prefix(host(address))?.strip_prefix(':')?.parse().ok();
    fields.client_address() == Some(entry) || port() == Some(client_port)
}

fn members_named<'a>(entry: &str, topology: &'a Topology) -> impl Iterator<Item = &'a Member> {
    let holders = topology.nodes.iter().filter(|it| !it.is_witness);
    holders.filter(move |it| names(entry, (&it.address, it.client_port), &it.fields))
}

impl ServerListing {
    /// `None` without `--client-hashing`.
    pub fn of(settings: &SettingFields) -> Option<Self> {
        let rule = SlotRule::parse(settings.slot_rule()?).ok()?;
        let servers = Vec::from_iter(settings.client_servers()?.split(',').map(str::to_owned));
        let better_lengths = (!rule.suits(&servers)).then(|| rule.suitable_lengths(servers.len()));
        Some(Self { ranges: rule.divide(&servers), better_lengths, servers })
    }

    /// The entries that name no member, not even one that is down.
    pub fn strangers(&self, topology: &Topology) -> impl Iterator<Item = &String> {
        self.servers.iter().filter(|entry| members_named(entry, topology).next().is_none())
    }

    /// For each entry: the newest member that it names, if that is up and may have slots.
    pub fn nodes(&self, topology: &Topology) -> Vec<Option<NodeId>> {
        let is_usable = |it: &&Member| it.is_up && !topology.is_drained(it.id);
        let named =
            |entry: &str| members_named(entry, topology).filter(is_usable).max_by_key(|it| it.term);
        self.servers.iter().map(|entry| Some(named(entry)?.id)).collect()
    }

    /// The entry that has the most slots of a group, if the group has any.
    pub fn main_entry(&self, topology: &Topology, group: GroupId) -> Option<usize> {
        let mut counts = vec![0; self.servers.len()];
        for &(range, entry) in &self.ranges {
            let own = topology.slots.within(range).filter(|(_, owner)| *owner == Some(group));
            counts[entry] += own.map(|(part, _)| part.count).sum::<u16>();
        }
        (0..counts.len()).filter(|entry| counts[*entry] > 0).max_by_key(|entry| counts[*entry])
    }

    /// Whether each listed node is the primary of the slots of its entry.
    pub fn has_arrived(&self, topology: &Topology) -> bool {
        let nodes = self.nodes(topology);
        self.ranges.iter().all(|&(range, entry)| {
            let group = nodes[entry].and_then(|node| topology.led_by(node)).map(|it| it.id);
            topology.slots.within(range).all(|(_, owner)| owner == group)
        })
    }
}
