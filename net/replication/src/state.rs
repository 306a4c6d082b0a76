//! The replication state that all threads of a node share: role, guarantee, histories, open links
//! and watermarks. Its locks are taken when links open and close, never for a client's request.

pub mod absent_peers;
mod copy_ids;
pub mod import;
pub mod in_sync;
mod options;
mod registry;
pub mod sources;
pub mod watermarks;

use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU64, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use ringcache_engine::Version;

pub use self::options::ReplicationOptions;
pub use self::registry::{LinkInfo, LinkRegistry};
use crate::guarantee::{AckMode, Guarantee};
use crate::history::{Histories, HistoryId, ReplicationState};
use crate::limits::REPLICAS_MAX;
use crate::log_sender::SenderOptions;
use crate::role::Role;
use crate::roles::requests::RoleChannel;
use crate::state::absent_peers::{AbsentPeers, exchanged_with};
use crate::state::copy_ids::CopyIds;
use crate::state::in_sync::InSyncReplicas;
use crate::state::sources::Sources;
use crate::state::watermarks::Watermarks;

/// The replication state that the threads of a node share. All methods may be called from any
/// thread.
pub struct Replication {
    /// The settings.
    pub options: ReplicationOptions,
    /// The random ID of this node.
    pub node: u128,
    /// How often the node has been started.
    pub incarnation: u64,
    shards: u16,
    role: AtomicU8,
    guarantee: AtomicU64,
    /// In a cluster: the replicas that must have each write.
    pub in_sync: InSyncReplicas,
    /// The nodes that this one follows.
    pub sources: Sources,
    /// Peers that are not connected.
    pub absent_peers: AbsentPeers,
    /// The open links of all workers.
    pub links: LinkRegistry,
    /// The channel to the thread that decides the role.
    pub roles: RoleChannel,
    pub(crate) copy_ids: CopyIds,
    histories: Mutex<Histories>,
    refuses_empty: AtomicBool,
    floor: AtomicU64,
    exchanged: AtomicU64,
    /// `None` if the node has one shard.
    watermarks: Option<Watermarks>,
    /// By index in the watermarks: the ID of the replica and the number of its links.
    replica_indexes: Mutex<Vec<(u128, u32)>>,
}

impl Replication {
    /// Creates the state of a node with `shards` shards and no links. The IDs of its history and of
    /// its full copies are derived from `random`.
    pub fn new(
        options: ReplicationOptions,
        shards: u16,
        node: u128,
        incarnation: u64,
        random: u128,
    ) -> Self {
        let role = if options.replica_of.is_some() {
            Role::Replica
        } else if !options.peers.is_empty() {
            Role::Peer
        } else {
            Role::Primary
        };
        Self {
            watermarks: (shards > 1).then(|| Watermarks::new(shards, REPLICAS_MAX)),
            guarantee: AtomicU64::new(options.guarantee(Guarantee::default()).to_bits()),
            in_sync: InSyncReplicas::default(),
            sources: Sources::default(),
            absent_peers: AbsentPeers::default(),
            links: LinkRegistry::default(),
            roles: RoleChannel::default(),
            copy_ids: CopyIds::new((random >> 64) as u64),
            replica_indexes: Mutex::default(),
            options,
            node,
            incarnation,
            shards,
            role: AtomicU8::new(role as u8),
            histories: Mutex::new(Histories {
                current: HistoryId(random | 1),
                former: None,
                began_empty: true,
            }),
            refuses_empty: AtomicBool::new(false),
            floor: AtomicU64::new(0),
            exchanged: AtomicU64::new(0),
        }
    }

    /// The current role. Cost: one load. Everything that was set before the role is visible.
    #[inline]
    pub fn role(&self) -> Role {
        Role::of(self.role.load(Ordering::Acquire))
    }

    /// Changes the role. The next full copy gets another authority, because its source does not
    /// know the flushes of this node.
    pub fn set_role(&self, role: Role) {
        self.copy_ids.reset_authority();
        self.role.store(role as u8, Ordering::Release);
    }

    /// The guarantee for the writes that this node accepts as a primary. Cost: one load.
    #[inline]
    pub fn guarantee(&self) -> Guarantee {
        Guarantee::from_bits(self.guarantee.load(Ordering::Relaxed))
    }

    /// Changes the guarantee.
    pub fn set_guarantee(&self, guarantee: Guarantee) {
        self.guarantee.store(guarantee.to_bits(), Ordering::Relaxed);
    }

    /// Adopts the guarantee of the primary, except for the values that this node's own flags set.
    /// Does nothing unless this node is a replica.
    pub fn adopt_guarantee(&self, of_primary: Guarantee) {
        if self.role() == Role::Replica && !self.options.is_in_cluster {
            self.set_guarantee(self.options.guarantee(of_primary));
        }
    }

    /// Sets the histories. Must be called before the role changes.
    pub fn set_histories(&self, histories: Histories) {
        let highest = histories.former.as_ref().map(ReplicationState::highest).unwrap_or_default();
        self.floor.fetch_max(highest.0, Ordering::Relaxed);
        *self.histories() = histories;
    }

    /// Sets the histories at the start. `saved` is the state that an earlier process has saved with
    /// its records; `is_empty` is true if there are no records.
    pub fn begin(&self, saved: ReplicationState, is_empty: bool) {
        let (current, is_complete) = (self.histories().current, saved.is_complete());
        let former = match self.role() {
            Role::Replica => Some(saved).filter(|saved| saved.history != HistoryId::NONE),
            Role::Primary => Some(saved).filter(|_| is_complete),
            // Each peer has its own history, and the records of this node come from all of them.
            Role::Peer => None,
        };
        self.set_histories(Histories { current, former, began_empty: is_empty });
    }

    /// Whether the primary restarted empty, so that this replica keeps its records until an
    /// operator decides.
    pub fn refuses_empty(&self) -> bool {
        self.refuses_empty.load(Ordering::Relaxed)
    }

    /// Sets the value of [`Replication::refuses_empty`].
    pub fn set_refuses_empty(&self, refuses: bool) {
        self.refuses_empty.store(refuses, Ordering::Relaxed);
    }

    /// The versions that this node assigns as a primary must be above this one. Replicas of its
    /// former primary resume at positions that its own shards may not have reached.
    pub fn floor(&self) -> Version {
        Version(self.floor.load(Ordering::Relaxed))
    }

    /// The version up to which this node and all its peers have exchanged their writes. `None`
    /// unless the node is a peer.
    pub fn exchanged(&self) -> Option<Version> {
        (self.role() == Role::Peer).then(|| Version(self.exchanged.load(Ordering::Relaxed)))
    }

    /// Updates [`Replication::exchanged`] and the list of absent peers. Called about once a second.
    pub fn update_exchanged(&self, at: Duration) {
        let entries = self.links.lock();
        self.absent_peers.update(at, &self.options.peers, &entries);
        let exchanged =
            self.options.peers.iter().map(|peer| exchanged_with(peer, self.shards, &entries)).min();
        self.exchanged.fetch_max(exchanged.unwrap_or_default().0, Ordering::Relaxed);
    }

    /// Whether a peer follows this node, but this node does not follow it and so lacks its writes.
    pub fn has_unlisted_peer(&self) -> bool {
        let entries = self.links.lock();
        let is_followed = |follower: &u128| {
            entries.iter().any(
                |(_, entry)| matches!(entry, LinkInfo::Receiver { node, .. } if node == follower),
            )
        };
        let follows =
            |entry: &LinkInfo| matches!(entry, LinkInfo::Sender { node, .. } if !is_followed(node));
        self.role() == Role::Peer && entries.iter().any(|(_, entry)| follows(entry))
    }

    /// The settings for new links to replicas.
    pub fn sender_options(&self) -> SenderOptions {
        SenderOptions {
            window_bytes: self.options.window_bytes,
            compress: self.options.compress,
            guarantee: self.guarantee(),
            own_node: self.options.node_number,
        }
    }

    /// Locks the histories.
    pub fn histories(&self) -> MutexGuard<'_, Histories> {
        lock(&self.histories)
    }

    /// The watermarks, if replies depend on them. With [`AckMode::InSync`] they don't: whichever
    /// replica is promoted, it has confirmed every write of every shard.
    pub fn watermarks(&self) -> Option<&Watermarks> {
        let needs_them = |mode| !matches!(mode, AckMode::Async | AckMode::InSync);
        self.watermarks.as_ref().filter(|_| needs_them(self.guarantee().ack_mode))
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
        Some(index)
    }

    /// Releases the index for one link that sent `shard`. `wake` is used as in
    /// [`Watermarks::advance`].
    pub fn release_replica_index(&self, index: usize, shard: u16, wake: impl FnMut(u16)) {
        let watermarks = self.watermarks.as_ref().expect("an index exists only with watermarks");
        watermarks.advance(index, shard, 0, wake);
        lock(&self.replica_indexes)[index].1 -= 1;
    }
}

/// Ignores poisoning: a panic in any of these threads ends the process.
fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// The atomics that the watermarks use. `tests/watermarks_model.rs` replaces them with loom's.
mod sync {
    pub use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering, fence};
}
