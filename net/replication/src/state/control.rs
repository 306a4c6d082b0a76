//! The two kinds of control over replication. They share links and the log, and differ in when a
//! write is accepted and acknowledged.

use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};

use super::cluster_rule::{ClusterControl, ClusterRule};
use super::watermarks::Watermarks;
use super::{ReplicationOptions, lock};
use crate::guarantee::{AckMode, Guarantee};
use crate::limits::REPLICAS_MAX;

/// Who decides the role of a node and the rules for its writes. It is fixed at the start.
pub enum Control {
    /// Flags and an operator. A write waits for a number of replicas.
    Manual(ManualControl),
    /// A cluster. A write waits for the replicas that may take over.
    Cluster(ClusterControl),
}

impl Control {
    pub(super) fn new(options: &ReplicationOptions, shards: u16) -> Self {
        let guarantee = options.guarantee(Guarantee::default());
        if options.is_in_cluster {
            let waits = guarantee.ack_mode != AckMode::Async;
            return Control::Cluster(ClusterControl::new(ClusterRule { waits, ..<_>::default() }));
        }
        Control::Manual(ManualControl {
            guarantee: AtomicU64::new(guarantee.to_bits()),
            watermarks: (shards > 1).then(|| Watermarks::new(shards, REPLICAS_MAX)),
            replica_indexes: Mutex::default(),
            membership: AtomicU64::new(0),
        })
    }

    /// The state of a node outside a cluster.
    #[inline]
    pub fn manual(&self) -> Option<&ManualControl> {
        if let Control::Manual(manual) = self { Some(manual) } else { None }
    }

    /// The state of a node in a cluster.
    #[inline]
    pub fn cluster(&self) -> Option<&ClusterControl> {
        if let Control::Cluster(cluster) = self { Some(cluster) } else { None }
    }

    /// The mode as a value of `--replication-mode`.
    pub fn mode(&self) -> String {
        match self {
            Control::Cluster(cluster) if cluster.rule().waits => "semi-sync".to_owned(),
            _ => self.announced().ack_mode.to_string(),
        }
    }

    /// The guarantee for a link to a replica. Only a replica outside a cluster adopts it.
    pub(super) fn announced(&self) -> Guarantee {
        match self {
            Control::Manual(manual) => manual.guarantee(),
            Control::Cluster(cluster) => {
                let ack_mode = if cluster.rule().waits { AckMode::All } else { AckMode::Async };
                Guarantee { ack_mode, ..Guarantee::default() }
            }
        }
    }
}

/// The guarantee of a node outside a cluster, and the watermarks that keep it.
pub struct ManualControl {
    guarantee: AtomicU64,
    /// `None` if the node has one shard.
    watermarks: Option<Watermarks>,
    /// By index in the watermarks: the ID of the replica and the number of its links.
    replica_indexes: Mutex<Vec<(u128, u32)>>,
    /// Counts the changes of these indexes and of the guarantee.
    membership: AtomicU64,
}

impl ManualControl {
    /// The guarantee for the writes that this node accepts as a primary. Cost: one load.
    #[inline]
    pub fn guarantee(&self) -> Guarantee {
        Guarantee::from_bits(self.guarantee.load(Ordering::Relaxed))
    }

    pub(super) fn set_guarantee(&self, guarantee: Guarantee) {
        self.guarantee.store(guarantee.to_bits(), Ordering::Relaxed);
        self.membership.fetch_add(1, Ordering::Release);
    }

    /// A number that changes whenever a link to a replica opens or closes, or the guarantee
    /// changes. The worker of that link sees the change at once.
    #[inline]
    pub fn membership(&self) -> u64 {
        self.membership.load(Ordering::Acquire)
    }

    /// The number of replicas that have a link. It takes a lock.
    pub fn linked_replicas(&self) -> usize {
        lock(&self.replica_indexes).iter().filter(|(_, links)| *links > 0).count()
    }

    /// The watermarks, if replies depend on them.
    pub fn watermarks(&self) -> Option<&Watermarks> {
        self.watermarks.as_ref().filter(|_| self.guarantee().ack_mode != AckMode::Async)
    }

    /// Assigns an index in the watermarks to one more link of a replica. `None` if all are taken,
    /// or if the node has only one shard. Indexes are assigned in asynchronous mode too, because
    /// `ringctl promote --mode` can change the mode later.
    pub fn acquire_replica_index(&self, replica: u128) -> Option<usize> {
        let watermarks = self.watermarks.as_ref()?;
        let mut indexes = lock(&self.replica_indexes);
        let of_replica = indexes.iter().position(|(taken, links)| *taken == replica && *links > 0);
        let index = of_replica.or_else(|| indexes.iter().position(|(_, links)| *links == 0));
        let index = index.unwrap_or(indexes.len());
        if index >= REPLICAS_MAX {
            return None;
        }
        let links = of_replica.map_or(0, |index| indexes[index].1);
        if index == indexes.len() {
            indexes.push((0, 0));
        }
        indexes[index] = (replica, links + 1);
        watermarks.register(index);
        self.membership.fetch_add(1, Ordering::Release);
        Some(index)
    }

    /// Releases the index for one link that sent `shard`. `wake` is used as in
    /// [`Watermarks::advance`].
    pub fn release_replica_index(&self, index: usize, shard: u16, wake: impl FnMut(u16)) {
        let watermarks = self.watermarks.as_ref().expect("an index exists only with watermarks");
        watermarks.advance(index, shard, 0, wake);
        lock(&self.replica_indexes)[index].1 -= 1;
        self.membership.fetch_add(1, Ordering::Release);
    }
}
