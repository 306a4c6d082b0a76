//! The parameters with which a node starts.

use super::joining::{Introduction, SharedName};
use crate::declarations::Declarations;
use crate::fields::NodeProfile;
use crate::format::{self, FormatRange, HeartbeatFields};
use crate::ids::{Address, NodeId, Time, VoterId};
use crate::plan::Founder;
use crate::topology::Settings;

/// The parameters with which a node starts.
#[derive(Clone, Debug)]
pub struct NodeOptions {
    /// Random id of the process, new at each start.
    pub node: NodeId,
    /// Where other nodes reach this one.
    pub address: Address,
    /// Port for clients on the same host, or 0 if it has none.
    pub client_port: u16,
    /// Whether the node votes but never holds data.
    pub is_witness: bool,
    /// Its zone and its machine.
    pub profile: NodeProfile,
    /// The addresses of `--cluster`. Empty: the topology is in an external store.
    pub listed: Vec<Address>,
    /// Set if the list has one name for all nodes. Then pass its addresses to
    /// [`ClusterNode::set_resolved`](super::ClusterNode::set_resolved).
    pub shared_name: Option<SharedName>,
    /// Settings of the cluster, if this node forms it.
    pub settings: Settings,
    /// Those of them that its flags name.
    pub declared: Declarations,
    /// An earlier process has used `--warm-from`, and its clients may have deleted keys. A cluster
    /// that forms with this node then begins without that setting.
    pub has_warmed: bool,
    /// The formats that the node accepts for its cluster: those that it reads, without those above
    /// `--cluster-format`.
    pub formats: FormatRange,
    /// [`RISE_DELAY`](crate::timing::RISE_DELAY).
    pub rise_delay: Time,
    /// [`PROBES_PER_ROUND`](crate::PROBES_PER_ROUND). With 1, a small cluster acts as a large one.
    pub probes: usize,
    /// A random number.
    pub seed: u64,
}

/// Why a node would look for keys in other slots than its cluster.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum HashingConflict {
    /// Only the node has the flag.
    #[error(
        "the cluster was formed without --client-hashing, which cannot be added: remove the flag, \
         or form a new cluster and copy the records with `ringcache-bridge migrate`"
    )]
    Absent,
    /// The cluster has this client.
    #[error("the cluster was formed with --client-hashing {0}: start this node with that flag")]
    Client(String),
    /// The node has begun to hash keys by its own list.
    #[error(
        "the cluster was formed with other --client-servers, and did not answer when this node \
         started: start the node again"
    )]
    FirstList,
}

impl NodeOptions {
    /// Errors: the cluster with these settings has another `--client-hashing`.
    pub fn check_hashing(&self, cluster: &Settings) -> Result<(), HashingConflict> {
        match cluster.fields.client_hashing() {
            theirs if theirs == self.settings.fields.client_hashing() => Ok(()),
            Some(theirs) => Err(HashingConflict::Client(theirs.to_owned())),
            None => Err(HashingConflict::Absent),
        }
    }

    /// The fields that describe this node in format 3.
    pub(super) fn fields(&self, voter: VoterId) -> HeartbeatFields {
        self.profile.to_fields((!self.listed.is_empty()).then_some(voter))
    }

    /// It has no fields unless an operator has asked for them, so that older programs can read it.
    pub(super) fn introduction(&self, voter: VoterId) -> Introduction {
        let Self { node, client_port, is_witness, .. } = *self;
        let founder =
            Founder { node, voter, address: self.address.clone(), client_port, is_witness };
        let is_located = self.profile.zone.is_some()
            || self.profile.is_machine_named
            || self.settings.fields.slot_rule().is_some();
        let has_fields = is_located && self.formats.newest >= format::WIDE;
        let mut fields = if has_fields { self.fields(voter) } else { HeartbeatFields::default() };
        fields.set_has_warmed(self.has_warmed);
        Introduction { founder, listed: self.listed.clone(), fields }
    }
}
