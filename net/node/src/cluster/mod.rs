//! This node as a member of a cluster (`--cluster`): the threads around
//! [`ClusterNode`], which decides everything.
//!
//! ```text
//! other nodes --> accept threads --> events --> cluster thread --> mailboxes --> other nodes
//!                                      ^             |
//!                                      +-- voter thread (fdatasync), or etcd thread
//! ```
//!
//! - `voter_disk`: the voter file.
//! - `etcd`: the topology in etcd, which replaces the voter files.
//! - `network`, `lookups`: the addresses of this machine, and those of the listed names.
//! - `own_address`: decides under which address other nodes know this one.
//! - `addressing`: follows changes of that address, and of a name that all nodes share.
//! - `location`: the zone and the machine of this node.
//! - `peers`: connections to other nodes.
//! - `member`: the cluster thread.
//! - `health_log`: logs lasting changes of the verdict.
//! - `roles`: makes the node a primary or a replica.
//! - `group`: executes the steps that keep replicas in sync and hand the role over.
//! - `moves`: executes the steps that receive slots from other nodes, and hand them over.
//! - `holding`: tells backups whether the node has kept their slots.
//! - `load`: measures how busy the node and its slots are.
//! - `node_list`: the list of nodes for clients.
//! - `latest`: passes the newest value to another thread.
//!
//! No worker waits for any of these threads.

mod addressing;
mod etcd;
mod group;
mod health_log;
mod holding;
mod latest;
mod load;
mod location;
mod lookups;
mod member;
pub mod moves;
pub mod network;
mod node_list;
mod own_address;
pub mod peers;
mod roles;
mod voter_disk;

use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::mpsc::{self, SyncSender, TrySendError};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread;
use std::time::{Duration, Instant};

use ringcache_cluster::{
    Address, ClusterNode, Envelope, FormatRange, Intent, NodeId, NodeOptions, Settings, SharedName,
    StoreReply, StoreRequest, Time, VoterState, VoterWrite,
};
use ringcache_uring::sys;
use ringcache_worker::identity::random_word;
use ringcache_worker::routing::{DialForwarding, Routing};
use ringcache_worker::tasks;

use crate::peer::PeerStream;
use crate::threads;
use addressing::Addressing;
pub use addressing::DialMember;
pub use etcd::{Etcd, EtcdCredentials, EtcdError, EtcdOptions, GatewayError};
pub use holding::{Holding, Holdings, NotHeld};
use latest::Latest;
pub use location::NodeLocation;
use member::{Member, Outboxes};
use moves::MoveContext;
use node_list::IpAddresses;
pub use node_list::PORT_OFFSET;
use own_address::ListKind;
use peers::Peers;
use roles::RoleManager;
use voter_disk::VoterDisk;
pub use voter_disk::VoterDiskError;

/// Capacity of the cluster thread's event queue. If it is full, messages are dropped; other nodes
/// retransmit those that still matter.
const EVENTS_MAX: usize = 1024;
/// How long a node that is shutting down waits for a replica to take over.
const RETIRE_TIME_MAX: Duration = Duration::from_secs(2);
/// How long it waits for its last message to be sent; also the poll interval of that wait.
const SEND_DELAY: Duration = Duration::from_millis(20);

/// `--cluster` and the flags that need it.
#[derive(Clone, Debug, PartialEq)]
pub struct ClusterOptions {
    /// `--cluster`: the replication ports of some nodes. Empty with etcd.
    pub listed: Vec<Address>,
    /// Set if all of `listed` has one name that may cover several machines.
    pub shared_name: Option<SharedName>,
    /// `--cluster etcd://...`: etcd stores the topology.
    pub etcd: Option<EtcdOptions>,
    /// `--replicas`, `--replication-mode`, `--min-replicas` and `--without-majority`: used only if
    /// this node forms the cluster.
    pub settings: Settings,
    /// The formats of this program, without those above `--cluster-format`.
    pub formats: FormatRange,
    /// `--zone`, `--machine` and `--advertise-client`.
    pub location: NodeLocation,
    /// `--witness`: vote, but hold no data.
    pub is_witness: bool,
    /// `--cluster-dir`: the directory of the voter file.
    pub directory: PathBuf,
    /// `--advertise`: the address of this node for other nodes.
    pub advertise: Option<Address>,
    /// The replication port on the host that `-l` names, if it names one.
    pub bound: Option<Address>,
}

/// Why this node cannot take part in a cluster.
#[derive(Debug, thiserror::Error)]
pub enum ClusterError {
    /// The voter file cannot be used.
    #[error(transparent)]
    VoterDisk(#[from] VoterDiskError),
    /// The address of this node is unknown.
    #[error(
        "etcd runs on this machine, so the address of this node for others is unknown: name it \
         with --advertise HOST:PORT, or with -l HOST"
    )]
    EtcdIsLocal,
    /// Several nodes would take an entry of the list for their own.
    #[error(
        "--cluster: {0} has the addresses of several machines, so each of them could form a \
         cluster: use only this name, with --cluster-size, or give each node a name of its own"
    )]
    AmbiguousName(Address),
    /// The node at this address has the same voter file.
    #[error(
        "this node and the one at {0} have copies of the same --cluster-dir: stop the node with \
         the copy, delete the files in its --cluster-dir, and start it again"
    )]
    SameDirectory(Address),
    /// The topology in etcd cannot be used.
    #[error(transparent)]
    Etcd(#[from] EtcdError),
    /// A thread could not be started.
    #[error("cannot start a thread: {0}")]
    Thread(#[from] io::Error),
    /// The node knows nodes of two clusters.
    #[error(
        "this node belongs to cluster {ours:016x}, but it also knows cluster {theirs:016x} \
         {place}: correct --cluster, or, to join the other cluster, stop this node, delete the \
         files in --cluster-dir, and start it again"
    )]
    TwoClusters {
        /// The cluster of this node.
        ours: u64,
        /// The other one.
        theirs: u64,
        /// Where the other cluster was found, as a phrase for the message.
        place: String,
    },
}

/// An event for the cluster thread.
enum Event {
    /// A message of another node.
    Received(Envelope),
    /// The write with this number is on disk.
    Persisted(u64),
    /// The outcome of a request to etcd.
    StoreReplied(StoreReply),
    /// A function that another thread runs on this one.
    Call(Call),
    /// The node has the role of the assignment with this number.
    RoleAssigned(u64),
    /// The IP addresses of the cluster's hosts.
    NamesResolved(IpAddresses),
}

type Call = Box<dyn FnOnce(&mut ClusterNode, Time) + Send>;

/// The cluster thread has ended, because the node is stopping.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the node is stopping")]
pub struct ClusterStopped;

impl From<tasks::Stopped> for ClusterStopped {
    fn from(_: tasks::Stopped) -> Self {
        Self
    }
}

/// The handle with which other threads reach the cluster thread.
pub struct Cluster {
    address: Mutex<Address>,
    events: SyncSender<Event>,
    /// The routes and the lease, which the cluster thread publishes for the workers.
    pub routing: Arc<Routing>,
    /// The slots that backups are reading.
    pub holdings: Holdings,
    /// Why the node must end.
    failure: Mutex<Option<ClusterError>>,
}

impl Cluster {
    fn new(address: Address, events: SyncSender<Event>) -> Self {
        let address = Mutex::new(address);
        Self {
            address,
            events,
            routing: Arc::default(),
            holdings: Holdings::default(),
            failure: Mutex::default(),
        }
    }

    /// The address under which other nodes know this one. It can change while the node runs.
    pub fn address(&self) -> Address {
        self.address.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    fn set_address(&self, address: Address) {
        *self.address.lock().unwrap_or_else(PoisonError::into_inner) = address;
    }

    /// Runs a function on the cluster thread and waits for its result, usually for less than a
    /// millisecond.
    pub fn call<R: Send + 'static>(
        &self,
        run: impl FnOnce(&mut ClusterNode, Time) -> R + Send + 'static,
    ) -> Result<R, ClusterStopped> {
        let (reply, result) = mpsc::sync_channel(1);
        // Fails only if the caller has ended.
        let call = move |node: &mut ClusterNode, now| drop(reply.send(run(node, now)));
        self.events.send(Event::Call(Box::new(call))).map_err(|_| ClusterStopped)?;
        result.recv().map_err(|_| ClusterStopped)
    }

    /// Returns when the effects of earlier calls have been executed. Each worker sees new routes in
    /// its next turn.
    fn await_effects(&self) -> Result<(), ClusterStopped> {
        self.call(|_, _| ())
    }

    /// Hands the role and the vote of this node over, as far as others can take them, and tells
    /// them that the node is about to exit. Waits for 2 seconds at most.
    pub fn retire(&self) {
        let deadline = Instant::now() + RETIRE_TIME_MAX;
        // If the cluster thread has ended, nobody has to be told.
        let _ = self.call(|node, now| node.announce(Intent::Restart, now));
        while Instant::now() < deadline
            && self.call(|node, now| node.is_needed_before_exit(now)) == Ok(true)
        {
            thread::sleep(SEND_DELAY);
        }
        let _ = self.call(|node, now| node.announce(Intent::Exit, now));
        thread::sleep(SEND_DELAY);
    }

    /// Ends the node with an error.
    fn fail(&self, error: ClusterError) {
        self.lock_failure().get_or_insert(error);
    }

    /// Whether the node must end.
    pub fn has_failed(&self) -> bool {
        self.lock_failure().is_some()
    }

    /// Removes the reason why the node had to end.
    pub fn take_failure(&self) -> Option<ClusterError> {
        self.lock_failure().take()
    }

    fn lock_failure(&self) -> MutexGuard<'_, Option<ClusterError>> {
        self.failure.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Receives the messages of another node until it closes the connection.
    ///
    /// Errors: the connection breaks, or the other node sends something else.
    pub fn receive(&self, mut stream: PeerStream) -> io::Result<()> {
        peers::receive(&mut stream, FormatRange::RELEASED, |envelope| {
            match self.events.try_send(Event::Received(envelope)) {
                Ok(()) | Err(TrySendError::Full(_)) => true,
                Err(TrySendError::Disconnected(_)) => false,
            }
        })
    }
}

/// The resources of a cluster member that are opened before the process becomes a daemon, so that
/// errors are reported. [`OpenedCluster::start`] starts the threads.
pub struct OpenedCluster {
    /// The handle for other threads.
    pub cluster: Arc<Cluster>,
    options: NodeOptions,
    addressing: Addressing,
    saved: Option<VoterState>,
    storage: Storage,
    received_events: mpsc::Receiver<Event>,
}

/// The storage that keeps the topology while this node is not running.
enum Storage {
    Disk(VoterDisk),
    Etcd(Box<Etcd>),
}

impl OpenedCluster {
    /// Opens the voter file unless etcd stores the topology. `node` is the random ID of this node,
    /// `listening` has the addresses of its replication port, and `client_port` is the port for
    /// clients or 0.
    ///
    /// Errors: the file is damaged, belongs to another user or is in use; no address is known.
    pub fn open(
        cluster: &ClusterOptions,
        node: NodeId,
        listening: &[SocketAddr],
        client_port: u16,
    ) -> Result<Self, ClusterError> {
        let (storage, saved) = match &cluster.etcd {
            Some(options) => (Storage::Etcd(Box::new(Etcd::new(options))), None),
            None => {
                let (disk, saved) = VoterDisk::open(&cluster.directory, FormatRange::RELEASED)?;
                (Storage::Disk(disk), saved)
            }
        };
        let addressing = Addressing::new(cluster, listening, saved.as_ref())?;
        let (address, rules) = (addressing.address.clone(), &addressing.rules);
        let options = NodeOptions {
            node,
            client_port: node_list::mapped_client_port(client_port, rules.port, &address),
            address,
            is_witness: cluster.is_witness,
            profile: cluster.location.profile(),
            listed: cluster.listed.clone(),
            shared_name: cluster.shared_name.filter(|_| rules.kind == ListKind::SharedName),
            settings: cluster.settings.clone(),
            formats: cluster.formats,
            seed: random_word(),
        };
        let (events, received_events) = mpsc::sync_channel(EVENTS_MAX);
        let cluster = Arc::new(Cluster::new(options.address.clone(), events));
        Ok(Self { cluster, options, addressing, saved, storage, received_events })
    }

    /// Starts the threads. They run until the process ends. `dial` opens connections for cluster
    /// messages, and `dial_forwarding` those on which workers forward commands.
    ///
    /// Errors: a thread cannot be started; a name of the list covers several machines.
    pub fn start(
        self,
        dial: DialMember,
        dial_forwarding: DialForwarding,
        moves: MoveContext,
    ) -> Result<(), ClusterError> {
        let Self { cluster, mut options, mut addressing, saved, storage, received_events } = self;
        addressing.resolve()?;
        options.address = addressing.address.clone();
        cluster.set_address(addressing.address.clone());
        let (rules, watched) = (Arc::clone(&addressing.rules), Arc::clone(&cluster));
        threads::spawn("addresses", move || _ = addressing.watch(&watched))?;
        let dial = addressing::reporting(dial, Arc::clone(&rules), Arc::clone(&cluster));
        let MoveContext { replication, tasks, .. } = moves.clone();
        cluster.routing.set_dial(dial_forwarding);
        let (writes, requests) = storage.start(&cluster)?;
        let assignments = Arc::new(Latest::default());
        let roles = RoleManager::new(Arc::clone(&replication), tasks.clone());
        let (events, wanted) = (cluster.events.clone(), Arc::clone(&assignments));
        threads::spawn("roles", move || {
            roles.run(&wanted, |number| events.send(Event::RoleAssigned(number)).is_ok())
        })?;
        let host_names = Arc::new(Latest::default());
        let (events, names) = (cluster.events.clone(), Arc::clone(&host_names));
        let report = move |addresses| events.send(Event::NamesResolved(addresses)).is_ok();
        threads::spawn("names", move || node_list::watch(&names, &rules, report))?;
        // Both return only when the node stops.
        let kept = moves.clone();
        threads::spawn("group", move || _ = group::keep(&kept))?;
        let measured = moves.clone();
        threads::spawn("load", move || load::report_load(&measured))?;
        threads::spawn("moves", move || _ = moves::import(&moves))?;
        let peers = Peers::new(dial);
        let node = ClusterNode::new(options, saved, sys::boot_time());
        let outboxes = Outboxes { writes, requests, assignments, host_names };
        let member = Member::new(node, cluster, replication, tasks, peers, outboxes);
        threads::spawn("cluster", move || member.run(&received_events))?;
        Ok(())
    }
}

impl Storage {
    /// Starts the thread that writes to the disk or sends requests to etcd, and returns the inboxes
    /// of both. The state machine uses only one of them.
    fn start(self, cluster: &Arc<Cluster>) -> io::Result<StorageInboxes> {
        let events = cluster.events.clone();
        match self {
            Self::Disk(disk) => {
                let writes =
                    disk.start(move |number| events.send(Event::Persisted(number)).is_ok());
                Ok((writes?, Arc::default()))
            }
            Self::Etcd(etcd) => {
                let failed = Arc::clone(cluster);
                let on_reply = move |reply| events.send(Event::StoreReplied(reply)).is_ok();
                let requests = etcd.start(on_reply, move |error| failed.fail(error.into()))?;
                Ok((Arc::default(), requests))
            }
        }
    }
}

type StorageInboxes = (Arc<Latest<VoterWrite>>, Arc<Latest<StoreRequest>>);
