//! Decides when a node refuses clients because it can serve no key. Clients turn to another server
//! if they cannot connect, but not if their commands fail.

use std::time::Duration;

use ringcache_cluster::verdict::LocalVerdict;
use ringcache_cluster::{ClusterNode, Time};

/// A node must be unable to serve for this time. One that starts has found its cluster by then.
const LASTING: Duration = Duration::from_secs(2);
/// Time between two verdicts while clients are accepted.
const CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// Whether the node refuses clients.
#[derive(Default)]
pub(super) struct ClientRefusal {
    pub is_on: bool,
    stranded_since: Option<Time>,
    next_check: Time,
}

impl ClientRefusal {
    /// Returns whether [`ClientRefusal::is_on`] has changed.
    pub fn update(&mut self, node: &ClusterNode, now: Time) -> bool {
        if now < self.next_check && !self.is_on {
            return false;
        }
        self.next_check = now + CHECK_INTERVAL;
        let is_stranded = LocalVerdict::is_stranded(node, now);
        self.stranded_since = is_stranded.then(|| self.stranded_since.unwrap_or(now));
        let is_on = self.stranded_since.is_some_and(|since| now >= since + LASTING);
        if std::mem::replace(&mut self.is_on, is_on) == is_on {
            return false;
        }
        if is_on {
            tracing::warn!(
                event = "refusing_clients",
                "this node reaches no other machine of its cluster and can serve no key, so it \
                 refuses clients"
            );
        } else {
            tracing::warn!(event = "accepting_clients", "this node accepts clients again");
        }
        true
    }
}
