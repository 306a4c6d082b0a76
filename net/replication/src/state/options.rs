//! The replication settings of a node. They come from the command line and never change.

use std::collections::HashMap;
use std::time::Duration;

use crate::guarantee::{AckMode, Guarantee};
use crate::history::OnNewHistory;

/// The settings of replication.
#[derive(Clone, Debug, PartialEq)]
pub struct ReplicationOptions {
    /// The primary of this node: HOST:PORT of its replication port.
    pub replica_of: Option<String>,
    /// Other nodes that accept writes too. Empty for a primary or a replica.
    pub peers: Vec<String>,
    /// How many replicas must have a write before its client gets a reply. This setting and the
    /// next two take precedence over the guarantee that a promoted node has received from its
    /// former primary.
    pub ack_mode: Option<AckMode>,
    /// Writes are refused while fewer replicas are connected.
    pub min_replicas: Option<u16>,
    /// Replicas with a longer lag do not count for `min_replicas`.
    pub max_lag: Option<Duration>,
    /// How long a reply waits for replicas before the write is in doubt.
    pub sync_timeout: Duration,
    /// A link is closed after this time without data.
    pub timeout: Duration,
    /// Maximum number of unacknowledged bytes on a link.
    pub window_bytes: usize,
    /// Compress batches of records.
    pub compress: bool,
    /// `--link-via`: the address of the tunnel for links to a node, by the address of that node.
    pub tunnels: HashMap<String, String>,
    /// The reaction of a replica whose primary restarted empty.
    pub on_new_history: OnNewHistory,
    /// 0 to 63. It is part of each version that this node assigns, if it has peers.
    pub node_number: u8,
    /// A cluster decides the role, the guarantee and the in-sync replicas of this node.
    pub is_in_cluster: bool,
}

impl Default for ReplicationOptions {
    fn default() -> Self {
        Self {
            replica_of: None,
            peers: Vec::new(),
            ack_mode: None,
            min_replicas: None,
            max_lag: None,
            sync_timeout: Duration::from_millis(1000),
            timeout: Duration::from_millis(5000),
            window_bytes: 4 << 20,
            compress: false,
            tunnels: HashMap::new(),
            on_new_history: OnNewHistory::default(),
            node_number: 0,
            is_in_cluster: false,
        }
    }
}

impl ReplicationOptions {
    /// The guarantee of this node after it has replaced a primary whose guarantee was `former`.
    pub fn guarantee(&self, former: Guarantee) -> Guarantee {
        Guarantee {
            ack_mode: self.ack_mode.unwrap_or(former.ack_mode),
            min_replicas: self.min_replicas.unwrap_or(former.min_replicas),
            max_lag: self.max_lag.or(former.max_lag),
        }
    }

    /// The nodes to follow at the start.
    pub fn sources(&self) -> Vec<String> {
        self.replica_of.iter().chain(&self.peers).cloned().collect()
    }
}
