//! The optional fields of format 3 that this version knows (section 15 of
//! docs/internals/cluster.md). A value that is not valid counts as absent.
//!
//! | tag | in | value |
//! |---|---|---|
//! | 16 | members, heartbeats, introductions | the zone, as text |
//! | 17 | the same | the id of the machine |
//! | 18 | the same | the id of the voter file |
//! | 19 | the same | `host:port` for clients, as text |
//! | 20 | heartbeats | one byte with the bits of [`Condition`] |
//! | 21 | heartbeats | the ids of the nodes that do not answer the sender |
//! | 22 | settings | empty: an operator has ordered a repair |
//! | 23 | heartbeats | one byte with the flags of [`RestartReport`] |
//! | 24 | heartbeats, members | the id of the process whose records the node claims |
//! | 25 | heartbeats | the term of the settings in which the cluster is to stop |
//! | 26 | members | one byte: [`StopMark`] |
//! | 27 | members | empty: the claim was accepted |
//! | 28 | settings | `restart-wait`, in seconds |
//! | 30 to 32 | settings, heartbeats | the validation of moves (`difference.rs`) |
//! | 33 to 36 | settings, heartbeats | see `fields/warming.rs` |
//! | 37 to 43 | settings, the topology, heartbeats | see `fields/locks.rs` |
//! | 44, 45 | heartbeats | the ids of the nodes to which commands fail, and new connections |
//! | 46 | members, heartbeats, introductions | `-m` at the start, in bytes |
//! | 47 | settings | `crash-wait`, in seconds |
//! | 48 | the topology | the last epoch in which slots lost their records |
//! | 49, 50 | settings | see `fields/reads.rs` |
//! | 51 | the topology | the last epoch of a failover that may have lost writes |
//! | 52 | settings | see `fields/site.rs` |
//! | 53 | members; heartbeats until the member has it | the release of the program, as text |
//! | 54 | introductions | see `fields/warming.rs` |
//! | 55 to 58 | heartbeats, settings | see `fields/room.rs` |
//! | 59 | members, heartbeats, introductions | the node's records survive a crash |
//! | 60 to 65 | all | see `fields/operation.rs` |
//! | 66 | heartbeats | the ids of the nodes to which the commands of proxies fail |
//! | 67 | heartbeats | see `fields/site.rs` |
//! | 68 to 70 | settings, heartbeats | see `fields/clients.rs` |
//! | 71 to 78 | settings, heartbeats | see `fields/staleness.rs` |
//! | 79 | members | empty: the member's saved records are presumed lost |
//! | 80 | settings | see `fields/operation.rs` |

mod clients;
mod locks;
mod operation;
mod reads;
mod restarts;
mod room;
mod site;
mod staleness;
mod warming;

pub(crate) use locks::{QuietPeriod, SparedLocks};
pub(crate) use operation::DECLARED_BYTES_MAX;
pub(crate) use restarts::{RestartReport, StopMark};
pub use room::{FollowerReport, TierReport};
pub(crate) use site::SITE_MAX;

use crate::format::{
    DescribesNode, HeartbeatFields, MemberFields, OptionalFields, SettingFields, TopologyFields,
};
use crate::ids::{Address, Epoch, MachineId, NodeId, VoterId};
use crate::troubles::LinkTrouble;

const ZONE: u16 = 16;
const MACHINE: u16 = 17;
const DIRECTORY: u16 = 18;
const CLIENT_ADDRESS: u16 = 19;
const CONDITION: u16 = 20;
const UNREACHABLE: u16 = 21;
const REPAIR: u16 = 22;
const FAILED_COMMANDS: u16 = 44;
const FAILED_CONNECTIONS: u16 = 45;
const FAILED_AT_PROXIES: u16 = 66;
const MEMORY: u16 = 46;
const LAST_LOSS: u16 = 48;
const LAST_TAKEOVER: u16 = 51;
const RELEASE_NAME: u16 = 53;
const SURVIVES: u16 = 59;

/// The release of this program.
pub(crate) const RELEASE: &str = env!("CARGO_PKG_VERSION");

/// The fields that a member takes from the heartbeats of its node.
const PROFILE: [u16; 6] = [SURVIVES, ZONE, MACHINE, DIRECTORY, CLIENT_ADDRESS, MEMORY];
/// Length of the longest name of a zone.
const ZONE_BYTES_MAX: usize = 63;

/// Where a node runs.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct NodeProfile {
    /// `--zone`, which has passed [`check_zone`].
    pub zone: Option<String>,
    /// Nodes with the same one fail together.
    pub machine: MachineId,
    /// Whether an operator has named the machine. Such a name, like a zone, already counts when the
    /// cluster is formed, which needs founders that read format 3.
    pub is_machine_named: bool,
    /// `--advertise-client`.
    pub client_address: Option<Address>,
    /// `-m`. Nodes of a similar size are preferred for one group.
    pub memory_bytes: Option<u64>,
    /// `--keep always`. Its group waits for it as if it had announced its restart.
    pub survives_crashes: bool,
}

/// What keeps a running node from doing its work.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Condition {
    /// One of its workers does not run.
    pub is_blocked: bool,
    /// It needs a lease and has none.
    pub lacks_lease: bool,
    /// The external store answers its reads, but refuses its writes.
    pub is_refused_by_store: bool,
    /// No majority of voters answers it.
    pub lacks_majority: bool,
}

/// Checks the name of a zone. The names of clouds and the labels of Kubernetes are valid.
pub fn check_zone(name: &str) -> Result<(), String> {
    is_zone(name.as_bytes()).then_some(()).ok_or_else(|| {
        format!("a zone has 1 to {ZONE_BYTES_MAX} letters, digits, '-', '_' or '.', not {name:?}")
    })
}

fn is_zone(name: &[u8]) -> bool {
    let is_allowed = |byte: &u8| byte.is_ascii_alphanumeric() || b"-_.".contains(byte);
    (1..=ZONE_BYTES_MAX).contains(&name.len()) && name.iter().all(is_allowed)
}

fn tag_of(trouble: LinkTrouble) -> u16 {
    match trouble {
        LinkTrouble::Commands => FAILED_COMMANDS,
        LinkTrouble::Connections => FAILED_CONNECTIONS,
        LinkTrouble::Proxies => FAILED_AT_PROXIES,
    }
}

impl NodeProfile {
    /// The fields of a node with this profile and this voter file.
    pub fn to_fields(&self, directory: Option<VoterId>) -> HeartbeatFields {
        let mut fields = HeartbeatFields::default();
        fields.set(ZONE, self.zone.as_deref().map(str::as_bytes));
        fields.set(MACHINE, Some(&self.machine.0.to_le_bytes()));
        fields.set(DIRECTORY, directory.map(|id| id.0.to_le_bytes()).as_ref().map(|id| &id[..]));
        fields.set(CLIENT_ADDRESS, self.client_address.as_deref().map(str::as_bytes));
        fields.set_number(MEMORY, self.memory_bytes);
        fields.set(SURVIVES, self.survives_crashes.then_some(&[]));
        fields
    }
}

impl<Owner: DescribesNode> OptionalFields<Owner> {
    pub(crate) fn survives_crashes(&self) -> bool {
        self.get(SURVIVES).is_some()
    }

    /// The zone of a node.
    pub fn zone(&self) -> Option<&str> {
        std::str::from_utf8(self.get(ZONE).filter(|name| is_zone(name))?).ok()
    }

    /// The machine of a node. Every node that writes format 3 has one.
    pub fn machine(&self) -> Option<MachineId> {
        self.number(MACHINE).map(MachineId)
    }

    /// The id of a node's voter file, which stays the same when the node restarts.
    pub(crate) fn directory(&self) -> Option<VoterId> {
        self.number(DIRECTORY).map(VoterId)
    }

    /// Where clients reach a node, if that differs from its host and client port.
    pub fn client_address(&self) -> Option<&str> {
        let text = self.get(CLIENT_ADDRESS).filter(|text| text.iter().all(u8::is_ascii_graphic));
        std::str::from_utf8(text?).ok()
    }

    pub(crate) fn release(&self) -> Option<&str> {
        let is_valid = |text: &&[u8]| text.len() <= 32 && text.iter().all(u8::is_ascii_graphic);
        std::str::from_utf8(self.get(RELEASE_NAME).filter(is_valid)?).ok()
    }

    pub(crate) fn set_release(&mut self, release: Option<&str>) {
        self.set(RELEASE_NAME, release.map(str::as_bytes));
    }

    pub(crate) fn memory_bytes(&self) -> Option<u64> {
        self.number(MEMORY)
    }
}

impl TopologyFields {
    pub(crate) fn last_loss(&self) -> Option<Epoch> {
        self.number(LAST_LOSS)
    }

    pub(crate) fn set_last_loss(&mut self, epoch: Epoch) {
        self.set_number(LAST_LOSS, Some(epoch));
    }

    /// The last epoch in which a replica took over that may have lacked acknowledged writes, or 0.
    pub fn last_takeover(&self) -> Epoch {
        self.number(LAST_TAKEOVER).unwrap_or(0)
    }

    pub(crate) fn set_last_takeover(&mut self, epoch: Epoch) {
        self.set_number(LAST_TAKEOVER, Some(epoch));
    }
}

impl<Owner> OptionalFields<Owner> {
    fn number(&self, tag: u16) -> Option<u64> {
        self.get(tag)?.try_into().ok().map(u64::from_le_bytes)
    }

    fn set_number(&mut self, tag: u16, number: Option<u64>) {
        self.set(tag, number.map(u64::to_le_bytes).as_ref().map(|bytes| &bytes[..]));
    }
}

impl MemberFields {
    /// Takes the profile from the fields of a heartbeat, if they have one. Returns whether it has
    /// changed.
    pub fn adopt_profile(&mut self, heard: &HeartbeatFields) -> bool {
        let differs = PROFILE.iter().any(|tag| self.get(*tag) != heard.get(*tag));
        // Longer values are not valid, and could make the topology too large.
        let is_short = |tag: &u16| heard.get(*tag).is_none_or(|value| value.len() <= 512);
        let adopts = differs && heard.machine().is_some() && PROFILE.iter().all(is_short);
        if adopts {
            PROFILE.iter().for_each(|tag| self.set(*tag, heard.get(*tag)));
        }
        let release = heard.release().filter(|_| self.release().is_none());
        let declared = heard.declared().filter(|_| self.declared().is_none());
        let has_flags = declared.inspect(|_| self.set_declared(declared)).is_some();
        release.inspect(|_| self.set_release(release)).is_some() || adopts || has_flags
    }
}

impl HeartbeatFields {
    pub(crate) fn condition(&self) -> Condition {
        let bits = self.get(CONDITION).and_then(<[u8]>::first).copied().unwrap_or(0);
        let [is_blocked, lacks_lease, is_refused_by_store, lacks_majority] =
            [1, 2, 4, 8].map(|bit| bits & bit != 0);
        Condition { is_blocked, lacks_lease, is_refused_by_store, lacks_majority }
    }

    pub(crate) fn set_condition(&mut self, condition: Condition) {
        let Condition { is_blocked, lacks_lease, is_refused_by_store, lacks_majority } = condition;
        let flags = [lacks_majority, is_refused_by_store, lacks_lease, is_blocked];
        let bits = [flags.into_iter().fold(0, |bits, flag| bits << 1 | u8::from(flag))];
        self.set(CONDITION, Some(&bits[..]).filter(|bits| bits[0] != 0));
    }

    /// The nodes that do not answer the sender of a heartbeat.
    pub(crate) fn unreachable(&self) -> impl Iterator<Item = NodeId> {
        self.nodes(UNREACHABLE)
    }

    pub(crate) fn set_unreachable(&mut self, nodes: impl Iterator<Item = NodeId>) {
        self.set_nodes(UNREACHABLE, nodes);
    }

    /// The nodes with which the sender of a heartbeat has this trouble.
    pub(crate) fn troubled(&self, trouble: LinkTrouble) -> impl Iterator<Item = NodeId> {
        self.nodes(tag_of(trouble))
    }

    pub(crate) fn set_troubled(&mut self, trouble: LinkTrouble, to: impl Iterator<Item = NodeId>) {
        self.set_nodes(tag_of(trouble), to);
    }

    fn nodes(&self, tag: u16) -> impl Iterator<Item = NodeId> {
        let (ids, _) = self.get(tag).unwrap_or_default().as_chunks();
        ids.iter().map(|id| NodeId(u64::from_le_bytes(*id)))
    }

    fn set_nodes(&mut self, tag: u16, nodes: impl Iterator<Item = NodeId>) {
        let ids: Vec<u8> = nodes.flat_map(|node| node.0.to_le_bytes()).collect();
        self.set(tag, Some(&ids[..]).filter(|ids| !ids.is_empty()));
    }
}

impl SettingFields {
    /// Whether these settings order a repair of the placement.
    pub fn orders_repair(&self) -> bool {
        self.get(REPAIR).is_some()
    }

    pub(crate) fn set_repair(&mut self, is_ordered: bool) {
        self.set(REPAIR, is_ordered.then_some(&[]));
    }
}
