//! The fixed intervals and timeouts of a cluster (section 12 of docs/internals/cluster.md). Those
//! that operators can change are in [`Settings`](crate::Settings).

use std::time::Duration;

/// Time between two heartbeats of a node.
pub const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(100);
/// A node is down when a majority of voters has not heard it for this time.
pub const FAILURE_TIMEOUT: Duration = Duration::from_millis(500);
/// Shortest time between two heartbeats to a node that does not vote.
pub const PROBE_INTERVAL: Duration = Duration::from_millis(250);
/// The usual time between two rounds of probes, each of which waits for the next heartbeat.
pub const PROBE_ROUND: Duration = Duration::from_millis(300);
/// Time between two ticks of a node.
pub const TICK: Duration = Duration::from_millis(10);
/// How often a duty runs while only a new topology could create work for it.
pub const IDLE_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// A link counts as broken when the other node has not answered for this time.
pub const LINK_TIMEOUT: Duration = Duration::from_secs(1);
/// A silent voter is replaced after this time, if another node can vote.
pub const VOTER_REPLACED_AFTER: Duration = Duration::from_secs(10);
/// A node that has crashed counts towards the number of voters for this time.
pub const CRASHED_NODE_COUNTS_FOR: Duration = Duration::from_secs(20);
/// A lease lasts for this time, counted from the sending of the heartbeat that renewed it.
pub const LEASE: Duration = Duration::from_millis(500);
/// A leader waits for this time before it replaces a node that may hold a lease. It is 1 % longer
/// than the lease, to allow for clock drift.
pub const LEASE_WAIT: Duration = Duration::from_millis(505);
/// In `serve` mode, a node that was paused waits for this time for a renewal of its lease.
pub const WAKE_WAIT: Duration = Duration::from_secs(1);
/// The status names a group that has evicted its records for this time.
pub const STALE_NOTE_TIME: Duration = Duration::from_secs(3600);
/// The default of `crash-wait`: a group without a live replica is given up after this time.
pub const GIVE_UP_AFTER: Duration = Duration::from_secs(5);
/// The default of `restart-wait`: the same time for a node that has saved its records.
pub const RESTART_WAIT: Duration = Duration::from_secs(120);
/// A leader gives up no group and no voter until it has had a majority for this time.
pub const RETURN_TIME: Duration = Duration::from_secs(2);
/// Voters' reports of silent nodes are ignored after this time.
pub const REPORT_AGE_MAX: Duration = Duration::from_millis(200);
/// When the leader is silent, each voter waits for this time longer than the one before it in the
/// topology.
pub const SUCCESSION_DELAY: Duration = Duration::from_millis(50);
/// With an external store, a node replaces the voters when most of them have not answered it, and
/// the topology has not changed, for this time.
pub const VOTERS_LOST_AFTER: Duration = Duration::from_secs(3);
/// With an external store, a node that is not up and hears no voter marks itself as up after this
/// time. A leader, if there is one, marks it as down again.
pub const CHALLENGE_AFTER: Duration = Duration::from_secs(12);
/// Time between two reads of the external store if they renew no lease.
pub const STORE_READ_INTERVAL: Duration = Duration::from_secs(1);
/// With an external store, a cluster is formed when no other node has joined for this time.
pub const INVITATION_TIME: Duration = Duration::from_secs(1);
/// Without `--cluster-size`, a cluster is formed when its shared name has had the same addresses
/// for this time.
pub const SHARED_NAME_QUIET: Duration = Duration::from_secs(2);
/// The same if the name has only one address: the others may be missing in DNS.
pub const SHARED_NAME_QUIET_ALONE: Duration = Duration::from_secs(5);
/// Longest time that an exiting node waits for another node to take over its vote.
pub const VOTE_RETURN_MAX: Duration = Duration::from_secs(2);
/// Longest time that an exiting primary waits for a replica that neither advances nor takes over.
pub const ROLE_RETURN_MAX: Duration = Duration::from_secs(20);
/// Longest time that an exiting primary waits for a replica that is catching up.
pub const CATCH_UP_MAX: Duration = Duration::from_secs(600);
/// A replica that answers leaves the in-sync set when it has not advanced for this time.
pub const STALL_MAX: Duration = Duration::from_secs(10);
/// In `semi-sync` mode, it also leaves when it has been behind for this time.
pub const SEMI_SYNC_LAG_MAX: Duration = Duration::from_secs(60);
/// A hand-over is cancelled when its source has been fenced for this time.
pub const FENCE_TIMEOUT: Duration = Duration::from_millis(500);
/// Longest pause of moving slots whose target cannot keep up with the writes.
pub const MOVE_PAUSE_MAX: Duration = Duration::from_millis(500);
/// A cancelled hand-over is tried again after this time, doubled after each failure.
pub const HANDOVER_RETRY: Duration = Duration::from_secs(10);
/// Longest time before a cancelled hand-over is tried again.
pub const HANDOVER_RETRY_MAX: Duration = Duration::from_secs(600);
/// A node measures its load in windows of this length, and reports the lower one of the last two.
pub const LOAD_WINDOW: Duration = Duration::from_secs(3);
/// After a change of the topology, reports of load may be outdated for this time.
pub const LOAD_SETTLING: Duration = Duration::from_secs(3 * LOAD_WINDOW.as_secs() + 1);
/// A slot that has moved because of its load stays for at least this time.
pub const HOT_SLOT_STAY: Duration = Duration::from_secs(300);
/// An upgraded cluster keeps its format, and so its way back, for this time.
pub const RISE_DELAY: Duration = Duration::from_secs(24 * 3600);
/// The default of `lock-ttl-max`.
pub const LOCK_TTL_MAX_SECONDS: u32 = 30;
/// The default and the limit of `read-wait` and `command-wait`.
pub const READ_WAIT_MAX: Duration = Duration::from_millis(1500);
/// A proxy asks one of the nodes for the topology this often.
pub const PROXY_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// A proxy that no node has answered for this time has lost its cluster.
pub const PROXY_SILENCE_MAX: Duration = Duration::from_secs(3);

/// How long a cluster of this size gets to learn a topology, and so the shortest time between
/// two plans: none up to 64 nodes, and 96 ms for 1,024.
pub fn spreading_time(nodes: usize) -> Duration {
    Duration::from_micros(100) * nodes.saturating_sub(64) as u32
}

/// The length of a quiet period: the longest lock with a margin for clock drift, and a second for
/// the lease with which a former primary may still grant one.
pub fn quiet_time(ttl_max_seconds: u32) -> Duration {
    Duration::from_millis(1020 * u64::from(ttl_max_seconds) + 1000)
}
