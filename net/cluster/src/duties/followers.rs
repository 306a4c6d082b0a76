//! The progress of the nodes that follow a primary: its replicas, and a primary that receives its
//! slots.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use crate::ids::NodeId;

/// A place in the log of one shard. Later entries have higher positions.
pub type LogPosition = u64;

/// The links on which other nodes receive the records of this one.
#[derive(Clone, Debug, Default)]
pub struct Followers {
    /// The number of shards of the primary.
    pub shards: u16,
    /// By follower and shard.
    pub links: BTreeMap<(NodeId, u16), FollowerLink>,
    /// In-sync replicas that get no link, because their records are not from this node's log.
    pub diverged: BTreeSet<NodeId>,
}

/// How far a node has followed one shard.
#[derive(Clone, Copy, Debug)]
pub struct FollowerLink {
    /// It has acknowledged everything up to here.
    pub position: LogPosition,
    /// A number that changes whenever it acknowledges records. The position only changes when it
    /// has reached the end of the log, which can take long after a burst of writes.
    pub progress: u64,
    /// The age of the oldest write that it has not acknowledged. The maximum during a full copy,
    /// and until a new link has caught up.
    pub lag: Duration,
    /// The lowest round-trip time of the link, if one was measured.
    pub round_trip: Option<Duration>,
}

impl Followers {
    /// Whether a node follows all shards, each of them with at most this lag.
    pub(super) fn is_within_lag(&self, node: NodeId, lag_max: Duration) -> bool {
        let is_near =
            |shard| self.links.get(&(node, shard)).is_some_and(|link| link.lag <= lag_max);
        (0..self.shards).all(is_near)
    }

    /// Like [`Followers::is_within_lag`], apart from the lag that the node's distance causes.
    pub(super) fn is_close_behind(&self, node: NodeId, lag_max: Duration) -> bool {
        self.is_within_lag(node, lag_max + 2 * self.round_trip(node))
    }

    /// The lowest round-trip time of all links to a node; zero if none is known.
    pub(super) fn round_trip(&self, node: NodeId) -> Duration {
        let links = self.links.range((node, 0)..=(node, u16::MAX));
        links.filter_map(|(_, link)| link.round_trip).min().unwrap_or_default()
    }

    /// A number that changes whenever a node acknowledges records of any shard.
    pub(super) fn progress(&self, node: NodeId) -> u64 {
        self.links.range((node, 0)..=(node, u16::MAX)).map(|(_, link)| link.progress).sum()
    }

    /// Whether a node has everything up to these positions of all shards.
    pub(super) fn has_reached(&self, node: NodeId, positions: &[LogPosition]) -> bool {
        let has_reached = |(shard, position): (u16, &LogPosition)| {
            self.links.get(&(node, shard)).is_some_and(|link| link.position >= *position)
        };
        (0..).zip(positions).all(has_reached)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_allowed_lag_grows_with_the_distance() {
        let ms = Duration::from_millis;
        let is_near = |round_trip| {
            let link = FollowerLink { position: 1, progress: 1, lag: ms(160), round_trip };
            let links = [((NodeId(1), 0), link)].into();
            let followers = Followers { shards: 1, links, ..Followers::default() };
            followers.is_close_behind(NodeId(1), ms(20))
        };
        assert_eq!([None, Some(ms(1)), Some(ms(150))].map(is_near), [false, false, true]);
    }
}
