//! The replication state that all threads of a node share. Its locks are taken when links open and
//! close, never for a client's request.

pub mod absent_peers;
pub mod import;
pub mod in_sync;
mod registry;
pub mod sources;
pub mod watermarks;

use std::collections::HashMap;
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, mpsc};
use std::time::Duration;

use ringcache_engine::{CopyMark, Version};

pub use self::registry::LinkInfo;
use crate::counters::Totals;
use crate::guarantee::{AckMode, Guarantee};
use crate::history::Progress;
use crate::history::{Histories, HistoryId, OnNewHistory, ReplicationState};
use crate::limits::{LINK_PROMOTE_TIMEOUT, REPLICAS_MAX};
use crate::log_sender::SenderOptions;
use crate::role::{Role, SourceId};
use crate::roles::requests::RoleRequest;
use crate::roles::{CommandResult, RoleCommand, RoleEvent, Roles};
use crate::state::absent_peers::{AbsentPeers, exchanged_with};
use crate::state::import::Import;
use crate::state::in_sync::InSyncReplicas;
use crate::state::sources::Sources;
use crate::state::watermarks::Watermarks;

/// The settings of replication.
#[derive(Clone, Debug, PartialEq)]
pub struct ReplicationOptions {
    /// The primary of this node: HOST:PORT of its replication port.
    pub replica_of: Option<String>,
    /// Other nodes that accept writes too. Empty for a primary or a replica.
    pub peers: Vec<String>,
    /// How many replicas must have a write before its client gets a reply. This setting and the
    /// next two take precedence over what a promoted node has received from its former primary.
    pub ack_mode: Option<AckMode>,
    /// Writes are refused while fewer replicas are connected.
    pub min_replicas: Option<u16>,
    /// Replicas with a longer lag do not count for `min_replicas`.
    pub max_lag: Option<Duration>,
    /// How long a reply waits for replicas before the write is in doubt.
    pub sync_timeout: Duration,
    /// A link is closed after this time without data.
    pub timeout: Duration,
    /// Maximum of unacknowledged bytes on a link.
    pub window_bytes: usize,
    /// Compress batches of records.
    pub compress: bool,
    /// `--link-via`: the address of the tunnel for links to a node, by the address of that node.
    pub tunnels: HashMap<String, String>,
    /// What a replica does if its primary restarted empty.
    pub on_new_history: OnNewHistory,
    /// 0 to 63. It is part of each version that this node assigns.
    pub node_number: u8,
    /// A cluster decides about the role, the guarantee and the in-sync replicas of this node.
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
    /// What this node guarantees after it has taken over from a primary that guaranteed `former`.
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

/// The end of a link on this node.
pub enum LinkEnd {
    /// This node sends one of its shards to a replica or peer.
    Sender,
    /// This node receives a shard from a primary or peer.
    Receiver {
        /// The node that sends.
        source: SourceId,
        /// Its shard.
        shard: u16,
        /// How far this node has followed the history of the source.
        state: ReplicationState,
        /// The same for this shard.
        progress: Progress,
        /// Both ends accept writes.
        is_peer: bool,
        /// Keep the records of this node if the source restarted empty.
        refuse_empty: bool,
    },
    /// This node copies slots from another primary.
    Import {
        /// The copy.
        import: Arc<Import>,
        /// The shard of the other primary.
        shard: u16,
    },
}

/// The replication state of this node.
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
    histories: Mutex<Histories>,
    refuses_empty: AtomicBool,
    floor: AtomicU64,
    exchanged: AtomicU64,
    copy_names: AtomicU64,
    marks: Mutex<CopyMark>,
    /// The history of the latest full copies, and its
    /// [`Authority::number`](ringcache_engine::Authority).
    authority: Mutex<(HistoryId, u64)>,
    /// Readers clone the `Arc` and copy the list after they have released the lock. Otherwise a
    /// thread with a low priority could block workers.
    entries: Mutex<Arc<Vec<(u64, LinkInfo)>>>,
    /// `None` if the node has one shard.
    watermarks: Option<Watermarks>,
    /// By index in the watermarks: the ID of the replica and the number of its links.
    seats: Mutex<Vec<(u128, u32)>>,
    /// Totals of the links that are closed.
    closed: Mutex<Totals>,
    last_entry: AtomicU64,
    role_requests: Mutex<Option<mpsc::Sender<RoleRequest>>>,
}

impl Replication {
    /// Creates the state of a node with `shards` shards and no links. `names` must be random: the
    /// IDs of its history and of its full copies are made from it.
    pub fn new(
        options: ReplicationOptions,
        shards: u16,
        node: u128,
        incarnation: u64,
        names: u128,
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
            seats: Mutex::default(),
            options,
            node,
            incarnation,
            shards,
            role: AtomicU8::new(role as u8),
            histories: Mutex::new(Histories {
                current: HistoryId(names | 1),
                former: None,
                began_empty: true,
            }),
            refuses_empty: AtomicBool::new(false),
            floor: AtomicU64::new(0),
            exchanged: AtomicU64::new(0),
            copy_names: AtomicU64::new((names >> 64) as u64 | 1),
            marks: Mutex::new(CopyMark::FIRST),
            authority: Mutex::default(),
            entries: Mutex::default(),
            closed: Mutex::default(),
            last_entry: AtomicU64::new(0),
            role_requests: Mutex::default(),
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
        lock(&self.authority).0 = HistoryId::NONE;
        self.role.store(role as u8, Ordering::Release);
    }

    /// What this node guarantees about writes as a primary. Cost: one load.
    #[inline]
    pub fn guarantee(&self) -> Guarantee {
        Guarantee::from_bits(self.guarantee.load(Ordering::Relaxed))
    }

    /// Changes what this node guarantees.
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

    /// Sets the histories at the start. `left` is the state that an earlier process has saved with
    /// its records; `is_empty` tells that there are no records.
    pub fn begin(&self, left: ReplicationState, is_empty: bool) {
        let (current, is_whole) = (self.histories().current, left.is_complete());
        let former = match self.role() {
            Role::Replica => Some(left).filter(|left| left.history != HistoryId::NONE),
            Role::Primary => Some(left).filter(|_| is_whole),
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

    /// Sets what [`Replication::refuses_empty`] returns.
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
        let entries = lock(&self.entries);
        self.absent_peers.update(at, &self.options.peers, &entries);
        let exchanged =
            self.options.peers.iter().map(|peer| exchanged_with(peer, self.shards, &entries)).min();
        self.exchanged.fetch_max(exchanged.unwrap_or_default().0, Ordering::Relaxed);
    }

    /// Whether a peer follows this node, but this node does not follow it and so lacks its writes.
    pub fn has_unlisted_peer(&self) -> bool {
        let entries = lock(&self.entries);
        let is_followed = |asked: &u128| {
            entries
                .iter()
                .any(|(_, entry)| matches!(entry, LinkInfo::Receiver { node, .. } if node == asked))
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

    /// Returns an ID that no other full copy from this node has.
    pub fn next_copy_name(&self) -> u64 {
        self.copy_names.fetch_add(2, Ordering::Relaxed) | 1
    }

    /// Returns a mark that no recent full copy to this node has used.
    pub fn next_mark(&self) -> CopyMark {
        let mut last = lock(&self.marks);
        *last = last.next();
        *last
    }

    /// The number of the [`Authority`](ringcache_engine::Authority) for full copies of `history`.
    /// It changes with the history and with the role of this node.
    pub fn authority(&self, history: HistoryId) -> u64 {
        let mut last = lock(&self.authority);
        if last.0 != history {
            *last = (history, last.1 + 1);
        }
        last.1
    }

    /// The watermarks, if replies depend on them. Those to [`AckMode::InSync`] don't: whichever
    /// replica is promoted, it has confirmed every write of every shard.
    pub fn watermarks(&self) -> Option<&Watermarks> {
        let needs_them = |mode| !matches!(mode, AckMode::Async | AckMode::InSync);
        self.watermarks.as_ref().filter(|_| needs_them(self.guarantee().ack_mode))
    }

    /// Assigns an index in the watermarks to one more link of a replica. `None` if all are taken.
    /// Also in asynchronous mode, because `ringctl promote --mode` can change the mode later.
    pub fn take_seat(&self, replica: u128) -> Option<usize> {
        let watermarks = self.watermarks.as_ref()?;
        let mut seats = lock(&self.seats);
        let of_replica = seats.iter().position(|(taken, links)| *taken == replica && *links > 0);
        let seat = of_replica.or_else(|| seats.iter().position(|(_, links)| *links == 0));
        let seat = seat.unwrap_or(seats.len());
        if seat >= REPLICAS_MAX {
            return None;
        }
        let links = of_replica.map_or(0, |seat| seats[seat].1);
        if seat == seats.len() {
            seats.push((0, 0));
        }
        seats[seat] = (replica, links + 1);
        watermarks.take(seat);
        Some(seat)
    }

    /// Releases the index for one link that sent `shard`. `wake` as in [`Watermarks::advance`].
    pub fn leave_seat(&self, seat: usize, shard: u16, wake: impl FnMut(u16)) {
        let watermarks = self.watermarks.as_ref().expect("seats exist only with watermarks");
        watermarks.advance(seat, shard, 0, wake);
        lock(&self.seats)[seat].1 -= 1;
    }

    /// Adds a link to the list for `ringctl status`. Returns its number for
    /// [`Replication::remove`].
    pub fn enter(&self, entry: LinkInfo) -> u64 {
        let number = self.last_entry.fetch_add(1, Ordering::Relaxed) + 1;
        Arc::make_mut(&mut lock(&self.entries)).push((number, entry));
        number
    }

    /// Removes a closed link from the list and adds its counters to the totals.
    pub fn remove(&self, number: u64) {
        let mut entries = lock(&self.entries);
        if let Some(place) = entries.iter().position(|(entered, _)| *entered == number) {
            let (_, entry) = Arc::make_mut(&mut entries).remove(place);
            entry.add_to(&mut lock(&self.closed));
        }
    }

    /// The totals of all links since the start.
    pub fn totals(&self) -> Totals {
        // The same order as in `remove`, so that each link is counted exactly once.
        let entries = lock(&self.entries);
        let mut totals = lock(&self.closed).clone();
        entries.iter().for_each(|(_, entry)| entry.add_to(&mut totals));
        totals
    }

    /// All open links.
    pub fn entries(&self) -> Vec<LinkInfo> {
        let entries = Arc::clone(&lock(&self.entries));
        entries.iter().map(|(_, entry)| entry.clone()).collect()
    }

    /// Sets the channel to the thread that runs [`Roles`].
    pub fn listen(&self, requests: mpsc::Sender<RoleRequest>) {
        *lock(&self.role_requests) = Some(requests);
    }

    /// Sends an event to [`Roles`], if a thread runs it.
    pub fn tell(&self, event: RoleEvent) {
        self.request(RoleRequest::Event(event));
    }

    /// Changes the role and waits for the result. Returns `None` if the node is stopping.
    pub fn command(&self, command: RoleCommand) -> Option<CommandResult> {
        let (reply, result) = mpsc::channel();
        self.request(RoleRequest::Command(command, reply));
        result.recv_timeout(2 * LINK_PROMOTE_TIMEOUT).ok()
    }

    /// Runs `query` on the thread of [`Roles`]. Returns the default state after the timeout.
    pub fn query(
        &self,
        query: fn(&Roles) -> ReplicationState,
        timeout: Duration,
    ) -> ReplicationState {
        let (reply, state) = mpsc::channel();
        self.request(RoleRequest::Query(query, reply));
        state.recv_timeout(timeout).unwrap_or_default()
    }

    fn request(&self, request: RoleRequest) {
        if let Some(requests) = &*lock(&self.role_requests) {
            let _ = requests.send(request);
        }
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
