//! This node as a member of a cluster (`--cluster`): the threads around
//! [`ClusterNode`], which decides everything.
//!
//! ```text
//! other nodes <--> connections --> events --> member --> mailboxes --> connections
//!                                    ^          |
//!                                    +-- voter thread (fdatasync), or etcd thread
//! ```
//!
//! The first line is one thread, the cluster thread.
//!
//! - `voter_disk`: the voter file.
//! - `etcd`: the topology in etcd, which replaces the voter files.
//! - `network`, `lookups`: the addresses of this machine, and those of the listed names.
//! - `own_address`: decides under which address other nodes know this one.
//! - `addressing`: follows changes of that address, and of a name that all nodes share.
//! - `location`: the zone and the machine of this node.
//! - `peers`: connections to other nodes.
//! - `trials`: tries whether new ones would succeed.
//! - `startup`: opens the storage, and starts the threads.
//! - `events`, `member`: its queue, and the task that runs the state machine.
//! - `health_log`: logs lasting changes of the verdict.
//! - `roles`: makes the node a primary or a replica.
//! - `rewind`: passes the last writes of a replaced primary to its successor.
//! - `refusal`: decides when the node refuses clients.
//! - `group`: executes the steps that keep replicas in sync and hand the role over.
//! - `moves`: executes the steps that receive slots from other nodes, and hand them over.
//! - `holding`: tells backups whether the node has kept their slots.
//! - `former_lag`: tells `cluster set` when a lower `read-lag` holds everywhere.
//! - `load`: measures how busy the node and its slots are.
//! - `node_list`: the list of nodes for clients.
//! - `claim`, `save_report`: the start and the stop of a node that keeps its records (`-e`).
//! - `latest`: passes the newest value to another thread.
//!
//! No worker waits for any of these threads.

mod addressing;
mod claim;
mod etcd;
mod event_log;
mod events;
mod former_lag;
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
mod refusal;
mod rewind;
mod roles;
mod save_report;
mod startup;
mod trials;
mod voter_disk;

use std::io;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError, mpsc};
use std::thread;
use std::time::{Duration, Instant};

use ringcache_cluster::limits::FOUNDERS_MAX;
use ringcache_cluster::{
    Address, Claim, ClusterNode, FormatRange, Intent, Settings, SharedName, StaleCause,
    SurveyScope, Time, timing,
};
use ringcache_monitor::admin::SaveOutcome;
use ringcache_worker::routing::Routing;
use ringcache_worker::tasks;
use tokio::runtime::Handle;

use crate::peer::PeerStream;
use crate::slot_rule;
pub use addressing::DialMember;
pub use claim::WrongClaim;
pub use etcd::{Etcd, EtcdCredentials, EtcdError, EtcdOptions, GatewayError};
use events::{Event, Events};
pub use former_lag::FormerLag;
pub use holding::{Holding, Holdings, NotHeld};
pub use location::NodeLocation;
pub use node_list::PORT_OFFSET;
pub use rewind::serve_rewind;
pub use save_report::{SaveReport, SaveWatch};
pub use startup::{JoinedCluster, OpenedCluster};
pub use voter_disk::VoterDiskError;

/// How long a node that is shutting down waits for its last message to be sent; also the poll
/// interval while it hands over its role and vote.
const SEND_DELAY: Duration = Duration::from_millis(20);
/// How long a stopping node waits for other nodes to stop forwarding commands to it.
const PROXIES_WAIT_MAX: Duration = Duration::from_secs(1);
/// How long a node stays ready to be stopped after `cluster leave`.
const STOP_EXPECTED_FOR: Duration = Duration::from_secs(30);

/// How often, and how many times, a command looks for the survey that it has asked for.
const SURVEY_POLL_INTERVAL: Duration = Duration::from_millis(10);
const SURVEY_POLLS_MAX: u32 = 100;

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
    /// Those of them that have flags.
    pub declared: ringcache_cluster::Declarations,
    /// Whether the start has found that an earlier process has used `--warm-from`.
    pub has_warmed: bool,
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
    /// The records of the memory file must not be used in this cluster.
    #[error(transparent)]
    Claim(#[from] WrongClaim),
    /// The flags contradict the cluster.
    #[error(transparent)]
    Hashing(#[from] ringcache_cluster::HashingConflict),
    /// The rule of the cluster cannot be used.
    #[error("{0}")]
    SlotRule(String),
    /// The topology in etcd cannot be used.
    #[error(transparent)]
    Etcd(#[from] EtcdError),
    /// The node cannot have a connection to each other one.
    #[error(
        "the cluster has {nodes} nodes, but the limit of open files allows this node connections \
         to only {room}: raise the limit (ulimit -n, LimitNOFILE=, --ulimit nofile=)"
    )]
    OpenFiles {
        /// The nodes that are up.
        nodes: usize,
        /// The size that the limit allows.
        room: usize,
    },
    /// A thread could not be started.
    #[error("cannot start a thread: {0}")]
    Thread(#[from] io::Error),
    /// The node knows nodes of two clusters.
    #[error(
        "this node belongs to cluster {ours:016x}, but it has also found cluster {theirs:016x} \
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
    events: Events,
    /// The runtime of the cluster thread.
    peers: Handle,
    readable: FormatRange,
    /// The routes and the lease, which the cluster thread publishes for the workers.
    pub routing: Arc<Routing>,
    /// The slots that backups are reading.
    pub holdings: Holdings,
    /// The changes that this node has seen.
    pub event_log: event_log::EventLog,
    /// A `read-lag` that was lowered.
    pub former_lag: FormerLag,
    /// What has become of the records at the stop.
    pub saves: Arc<SaveReport>,
    /// Stores each new [`ClusterNode::crash_claim`], on the cluster thread.
    pub on_claim: OnceLock<Box<dyn Fn(Option<Claim>) + Send + Sync>>,
    /// Called when the node has begun or ceased to write its own history.
    pub on_role: OnceLock<Box<dyn Fn() + Send + Sync>>,
    /// Counts the iterations of the cluster thread, which has at least one per tick.
    turns: AtomicU64,
    /// The number of entries in the topology.
    size: AtomicUsize,
    /// Since when that thread is stuck.
    stuck_since: Mutex<Option<Instant>>,
    has_memory_file: AtomicBool,
    /// Until when a stop is expected, in seconds since the boot.
    stop_expected_until: AtomicU64,
    is_retiring: AtomicBool,
    has_missed_hand_over: AtomicBool,
    /// Why the node must end.
    failure: Mutex<Option<ClusterError>>,
}

impl Cluster {
    fn new(address: Address, events: Events, peers: Handle, readable: FormatRange) -> Self {
        let address = Mutex::new(address);
        Self {
            address,
            events,
            peers,
            readable,
            routing: Arc::default(),
            holdings: Holdings::default(),
            event_log: event_log::EventLog::default(),
            former_lag: FormerLag::default(),
            saves: Arc::default(),
            on_claim: OnceLock::new(),
            on_role: OnceLock::new(),
            turns: AtomicU64::new(0),
            size: AtomicUsize::new(0),
            stuck_since: Mutex::default(),
            has_memory_file: AtomicBool::new(false),
            stop_expected_until: AtomicU64::new(0),
            is_retiring: AtomicBool::new(false),
            has_missed_hand_over: AtomicBool::new(false),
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
        self.events.send(Event::Call(Box::new(call)))?;
        result.recv().map_err(|_| ClusterStopped)
    }

    /// Like [`Cluster::call`], when the node has recent heartbeats of all others. In a large
    /// cluster it first asks a voter for them. If none answers, the function runs without them.
    pub fn call_surveyed<R: Send + 'static>(
        &self,
        mut run: impl FnOnce(&mut ClusterNode, Time) -> R + Send + 'static,
    ) -> Result<R, ClusterStopped> {
        let mut poll = 0;
        loop {
            let step = move |node: &mut ClusterNode, now| {
                let waits = poll < SURVEY_POLLS_MAX
                    && !node.has_surveyed(SurveyScope::All, now)
                    && (poll % 20 != 0 || node.request_survey(SurveyScope::All, now));
                if waits { Err(run) } else { Ok(run(node, now)) }
            };
            match self.call(step)? {
                Ok(result) => return Ok(result),
                Err(unused) => run = unused,
            }
            poll += 1;
            thread::sleep(SURVEY_POLL_INTERVAL);
        }
    }

    /// The number of nodes in the topology, also of those that are down.
    pub fn size(&self) -> usize {
        self.size.load(Ordering::Relaxed)
    }

    /// The interval of a periodic task that may run less often in a large cluster.
    pub fn pace(&self, interval: Duration) -> Duration {
        if self.size() > FOUNDERS_MAX { interval.max(Duration::from_secs(1)) } else { interval }
    }

    /// Tells the cluster whether a worker is blocked, without waiting. Returns false if the queue
    /// of the cluster thread is full.
    pub fn report_blocked(&self, is_blocked: bool) -> bool {
        let call = move |node: &mut ClusterNode, now| node.set_blocked(is_blocked, now);
        self.events.try_send(Event::Call(Box::new(call)))
    }

    /// A number that grows at least every 100 ms, unless the cluster thread is stuck.
    pub fn turns(&self) -> u64 {
        self.turns.load(Ordering::Relaxed)
    }

    /// Records whether the cluster thread is stuck, and returns whether that is news.
    pub fn set_stuck(&self, is_stuck: bool) -> bool {
        let mut since = self.stuck_since.lock().unwrap_or_else(PoisonError::into_inner);
        let is_news = since.is_some() != is_stuck;
        *since = is_stuck.then(|| since.unwrap_or_else(Instant::now));
        is_news
    }

    /// For how long the cluster thread has been stuck, if it is.
    pub fn stuck_for(&self) -> Option<Duration> {
        self.stuck_since.lock().unwrap_or_else(PoisonError::into_inner).map(|it| it.elapsed())
    }

    /// Returns when the effects of earlier calls have been executed. Each worker sees new routes in
    /// its next turn.
    fn await_effects(&self) -> Result<(), ClusterStopped> {
        self.call(|_, _| ())
    }

    /// Hands the role and the vote of this node over, as far as others can take them, and tells
    /// them that the node is about to exit. If it `keeps_records` in a memory file, the cluster
    /// then waits for its return. Takes 3 s at most, unless a replica is behind. `waits` is called
    /// repeatedly while that replica catches up.
    pub fn retire(&self, keeps_records: bool, waits: impl Fn()) {
        self.is_retiring.store(true, Ordering::Relaxed);
        let returns = keeps_records && self.has_memory_file();
        let intent = if returns { Intent::Suspend } else { Intent::Restart };
        let began = Instant::now();
        // If the cluster thread has ended, nobody has to be told.
        let _ = self.call(move |node, now| node.announce(intent, now));
        while self.call(move |node, now| node.is_needed_before_exit(began.elapsed(), now))
            == Ok(true)
        {
            (began.elapsed() > timing::ROLE_RETURN_MAX).then(&waits);
            thread::sleep(SEND_DELAY);
        }
        let has_waited = began.elapsed() >= timing::ROLE_RETURN_MAX;
        let has_slots = !self.routing.routes().served.is_empty();
        self.has_missed_hand_over.store(has_waited && has_slots, Ordering::Relaxed);
        self.await_proxies();
        let _ = self.call(|node, now| node.announce(Intent::Exit, now));
        thread::sleep(SEND_DELAY);
    }

    /// If this node has handed its slots over, waits until the others have closed their connections
    /// to it. They do so when they have the new routes and all replies. If it exited sooner,
    /// their last writes would be in doubt.
    fn await_proxies(&self) {
        if self.await_effects().is_err() || !self.routing.routes().served.is_empty() {
            return;
        }
        let began = Instant::now();
        while self.routing.proxy_links.load(Ordering::Relaxed) > 0 {
            if began.elapsed() >= PROXIES_WAIT_MAX {
                return tracing::info!("stopping although another node may still forward commands");
            }
            thread::sleep(SEND_DELAY);
        }
    }

    /// While a stop is expected, the node hands its role and its vote over, and refuses new ones.
    /// That ends 30 s after the last call.
    pub fn expect_stop(&self, is_expected: bool) {
        let end = ringcache_uring::sys::boot_time() + STOP_EXPECTED_FOR;
        self.stop_expected_until
            .store(if is_expected { end.as_secs() } else { 0 }, Ordering::Relaxed);
    }

    /// Whether the node can save its records when it stops.
    pub fn has_memory_file(&self) -> bool {
        self.has_memory_file.load(Ordering::Relaxed)
    }

    /// Whether [`Cluster::retire`] has been called.
    pub fn is_retiring(&self) -> bool {
        self.is_retiring.load(Ordering::Relaxed)
    }

    /// Whether [`Cluster::retire`] has waited for a replica that did not take over.
    pub fn has_missed_hand_over(&self) -> bool {
        self.has_missed_hand_over.load(Ordering::Relaxed)
    }

    /// Returns the claim to save with the records, after the workers have ended.
    ///
    /// Errors: the reason why the next start could not use the records.
    pub fn leave_claim(&self) -> Result<Claim, SaveOutcome> {
        let claim = self.call(|node, _| claim::leave(node));
        claim.map_err(|stopped| SaveOutcome::Failed { reason: stopped.to_string() })?
    }

    /// Whether the cluster is known to keep replicas.
    pub fn has_replicas(&self) -> bool {
        self.call(|node, _| node.topology().is_some_and(|it| it.settings.replicas > 0)) == Ok(true)
    }

    /// Checks the claim of saved records. Returns `None` until the node has a topology.
    pub fn check_claim(&self, saved: Claim) -> Option<Result<(), WrongClaim>> {
        self.call(move |node, _| claim::check(node, saved)).ok().flatten()
    }

    /// Lets this process hash keys as its cluster does, or else as its flags say.
    pub fn adopt_slot_rule(&self) -> Result<(), ClusterError> {
        let end = Instant::now() + slot_rule::WAIT_MAX;
        let is_alone = || self.call(|node, _| node.topology().is_none()) == Ok(true);
        while is_alone() && !self.has_failed() && Instant::now() < end {
            thread::sleep(timing::TICK);
        }
        let rule = self.call(|node, _| node.fix_slot_rule().map(str::to_owned));
        self.take_failure().map_or(Ok(()), Err)?;
        rule.iter().flatten().try_for_each(|it| slot_rule::set(it)).map_err(ClusterError::SlotRule)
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

    /// Begins to receive the messages of another node. `on_end` must not block. It gets an error if
    /// the connection has broken, or if the other node has sent something else.
    pub fn receive(
        &self,
        stream: PeerStream,
        on_end: impl FnOnce(io::Result<()>) + Send + 'static,
    ) {
        let events = self.events.clone();
        let deliver = move |envelope| events.clone().deliver(envelope);
        let receiving = peers::receive(stream, self.readable, deliver);
        self.peers.spawn(async { on_end(receiving.await) });
    }
}
