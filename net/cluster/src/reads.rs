//! Decides when a node may answer a read of a key that it does not serve (docs/internals/reads.md).
//!
//! The node sends a *check* to the key's primary at its own time T. If the answer confirms its
//! data, that data may answer the reads that have arrived before T + `read-lag`. The primary keeps
//! no state, and clocks need not agree. All times must be of a clock that runs during suspend.
//!
//! - [`KeyCopy`]: the data is the copy of one record.
//! - [`ReplicaChecks`]: the data is a replica.
//! - [`RouteFollower`]: a proxy learns the topology without being a member.

mod copy;
mod follower;
mod replica;
#[cfg(test)]
mod tests;

use std::time::Duration;

pub use copy::{CheckAnswer, KeyCopy, RecordId};
pub use follower::RouteFollower;
pub use replica::ReplicaChecks;

use crate::format;
use crate::ids::{NodeId, Time};
use crate::topology::{Group, Member, Topology};

/// The settings of a cluster for reads.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReadRules {
    /// `read-lag`.
    pub lag: Duration,
    /// `read-wait`.
    pub wait: Duration,
    /// For how long a check counts.
    usable_lag: Duration,
}

/// A read, and the checks that are recent enough for it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TimedRead {
    arrived_at: Time,
    /// The earliest time at which such a check was sent.
    checked_from: Time,
}

/// A check that the primary has confirmed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Confirmation {
    sent_at: Time,
    /// After this time the data may have expired.
    holds_until: Time,
}

/// A time that has not passed on any clock when it has passed on this one. Rates differ by 1 %.
fn despite_drift(time: Duration) -> Duration {
    time - time / 100
}

impl ReadRules {
    /// The rules of a cluster. `None`: it may have nodes that know no checks.
    pub fn of(topology: &Topology) -> Option<Self> {
        let fields = &topology.settings.fields;
        (topology.format >= format::READS).then(|| Self::new(fields.read_lag(), fields.read_wait()))
    }

    /// The rules for these values of `read-lag` and `read-wait`.
    pub fn new(lag: Duration, wait: Duration) -> Self {
        Self { lag, wait, usable_lag: despite_drift(lag) }
    }

    /// A read that may lag. `written_at` is the end of this node's last write of the key.
    #[inline]
    pub fn lagging_read(&self, now: Time, written_at: Time) -> TimedRead {
        let after_write = written_at + Duration::from_nanos(1);
        let checked_from = now.saturating_sub(self.usable_lag).max(after_write).min(now);
        TimedRead { arrived_at: now, checked_from }
    }

    /// Whether every replica that may answer has a write that ended at this time.
    #[inline]
    pub fn is_on_replicas(&self, written_at: Time, now: Time) -> bool {
        written_at + self.lag < now
    }

    /// Whether this member of a group may answer reads: its primary, and with a lag the replicas
    /// that are in sync.
    pub fn is_readable(&self, topology: &Topology, group: &Group, node: NodeId) -> bool {
        let may_lag = !self.lag.is_zero() && topology.is_up(group.primary);
        topology.is_up(node) && (node == group.primary || may_lag && group.in_sync.contains(&node))
    }

    /// The members of a group in `zone` that may answer reads.
    pub fn readable_in<'t>(
        &self,
        topology: &'t Topology,
        group: &Group,
        zone: Option<&str>,
    ) -> Vec<&'t Member> {
        let mut holders = holders_in(topology, group, zone);
        holders.retain(|member| self.is_readable(topology, group, member.id));
        holders
    }
}

/// The members of a group in `zone` that are up and have its records. Nodes without a zone share
/// one.
pub fn holders_in<'t>(
    topology: &'t Topology,
    group: &Group,
    zone: Option<&str>,
) -> Vec<&'t Member> {
    let holders = group.members().filter(|it| *it == group.primary || group.in_sync.contains(it));
    let members = holders.filter_map(|node| topology.node(node));
    members.filter(|member| member.is_up && member.fields.zone() == zone).collect()
}

impl TimedRead {
    /// A read that must return the newest value. A check that is sent at `now` must leave after
    /// the read has arrived, and `now` must be later than the time of every earlier check.
    #[inline]
    pub fn newest(now: Time) -> Self {
        Self { arrived_at: now, checked_from: now }
    }
}

impl Confirmation {
    #[inline]
    fn answers(self, read: TimedRead) -> bool {
        self.sent_at >= read.checked_from && read.arrived_at <= self.holds_until
    }
}
