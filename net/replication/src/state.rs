//! The replication state that all threads of a node share: role, control, histories and open
//! links. Its locks are taken when links open and close, never for a client's request.

pub mod absent_peers;
pub mod cluster_rule;
pub mod control;
mod copy_ids;
pub mod import;
pub mod losses;
mod options;
mod registry;
mod replica_reads;
pub mod sources;
pub mod watermarks;

use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU64, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use ringcache_engine::{Now, Shard, Version};

pub use self::options::ReplicationOptions;
pub use self::registry::{LinkInfo, LinkRegistry};
use crate::guarantee::Guarantee;
use crate::history::{Histories, HistoryId, ReplicationState};
use crate::log_sender::SenderOptions;
use crate::log_sender::slow_links::SlowLinks;
use crate::role::Role;
use crate::roles::requests::RoleChannel;
use crate::state::absent_peers::{AbsentPeers, exchanged_with};
use crate::state::control::Control;
use crate::state::copy_ids::CopyIds;
use crate::state::losses::LossOrigins;
use crate::state::sources::Sources;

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
    /// Who decides when writes are accepted and acknowledged.
    pub control: Control,
    /// The nodes that this one follows.
    pub sources: Sources,
    /// Peers that are not connected.
    pub absent_peers: AbsentPeers,
    /// The open links of all workers.
    pub links: LinkRegistry,
    /// The comparisons of slots that have moved to this node.
    pub comparisons: import::ComparisonCounters,
    /// The origin of lost records, for comparisons.
    pub losses: LossOrigins,
    /// The followers that cannot keep up with the writes.
    pub slow_links: SlowLinks,
    pub(crate) replica_reads: replica_reads::ReplicaReads,
    /// The channel to the thread that decides the role.
    pub roles: RoleChannel,
    pub(crate) copy_ids: CopyIds,
    histories: Mutex<Histories>,
    refuses_empty: AtomicBool,
    emptied_at: AtomicU64,
    floor: AtomicU64,
    exchanged: AtomicU64,
    /// Zero without a site.
    site: AtomicU8,
    /// The time of the site's last loss of records, as a version.
    site_loss: AtomicU64,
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
            control: Control::new(&options, shards),
            sources: Sources::default(),
            absent_peers: AbsentPeers::default(),
            links: LinkRegistry::default(),
            comparisons: import::ComparisonCounters::default(),
            losses: LossOrigins::default(),
            slow_links: SlowLinks::default(),
            replica_reads: replica_reads::ReplicaReads::default(),
            roles: RoleChannel::default(),
            copy_ids: CopyIds::new((random >> 64) as u64),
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
            emptied_at: AtomicU64::new(0),
            floor: AtomicU64::new(0),
            exchanged: AtomicU64::new(0),
            site: AtomicU8::new(0),
            site_loss: AtomicU64::new(0),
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

    /// Changes the guarantee, unless a cluster decides it.
    pub fn set_guarantee(&self, guarantee: Guarantee) {
        if let Control::Manual(manual) = &self.control {
            manual.set_guarantee(guarantee);
        }
    }

    /// Adopts the guarantee of the primary, except for the values that this node's own flags set.
    /// Does nothing unless this node is a replica.
    pub fn adopt_guarantee(&self, of_primary: Guarantee) {
        if self.role() == Role::Replica {
            self.set_guarantee(self.options.guarantee(of_primary));
        }
    }

    /// Sets the histories. Must be called before the role changes.
    pub fn set_histories(&self, histories: Histories) {
        let highest = histories.former.as_ref().map(ReplicationState::highest).unwrap_or_default();
        self.floor.fetch_max(highest.0, Ordering::Relaxed);
        *self.histories() = histories;
        self.set_emptied_at(0);
    }

    /// The Unix time in milliseconds at which this node last started without its records. It
    /// survives warm restarts. 0 after a change of role, or after a start from a backup.
    pub fn emptied_at(&self) -> u64 {
        self.emptied_at.load(Ordering::Relaxed)
    }

    /// Sets [`Replication::emptied_at`]. Call this after setting the histories, which resets it.
    pub fn set_emptied_at(&self, unix_millis: u64) {
        self.emptied_at.store(unix_millis, Ordering::Relaxed);
    }

    /// Sets the histories at the start. `saved` is the state that an earlier process has saved with
    /// its records; `is_empty` is true if there are no records.
    pub fn begin(&self, saved: ReplicationState, is_empty: bool) {
        let (current, is_complete) = (self.histories().current, saved.is_complete());
        let former = match self.role() {
            Role::Replica => Some(saved).filter(|saved| saved.history != HistoryId::NONE),
            Role::Primary => is_complete.then_some(saved),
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

    /// Makes this node part of a site. Workers see that at the end of their turn.
    pub fn set_site(&self, number: u8) {
        self.site.store(number, Ordering::Relaxed);
    }

    /// Records that slots of the site have lost their records. See [`Shard::note_site_loss`].
    pub fn note_site_loss(&self, unix_millis: u64) {
        self.site_loss.fetch_max(Version::last_of(unix_millis).0, Ordering::Relaxed);
    }

    /// Tells a shard which other nodes accept writes: peers, or other sites.
    pub fn announce_writers(&self, shard: &mut Shard, now: Now) {
        match self.site.load(Ordering::Relaxed) {
            0 => shard.set_exchanged(self.exchanged()),
            number => {
                shard.set_site(number, now);
                shard.note_site_loss(Version(self.site_loss.load(Ordering::Relaxed)));
            }
        }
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
            guarantee: self.control.announced(),
            own_node: self.options.node_number,
        }
    }

    /// Locks the histories.
    pub fn histories(&self) -> MutexGuard<'_, Histories> {
        lock(&self.histories)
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
