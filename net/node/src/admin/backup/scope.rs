//! Decides which records a node may back up, and notices when it no longer has all of them.

use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use ringcache_cluster::{ClusterNode, SlotRange};
use ringcache_engine::{Slot, SlotSet};
use ringcache_replication::role::Role;
use ringcache_worker::shared::WorkerShared;
use ringcache_worker::tasks::Stopped;

use crate::admin::replication::ReplicationCommands;
use crate::backup::BackupError;
use crate::cluster::{Cluster, Holding, NotHeld};

/// Longer than a fence lasts, and than the second between two reads from etcd.
const WAIT_MAX: Duration = Duration::from_secs(3);
const POLL_INTERVAL: Duration = Duration::from_millis(5);

const COPYING: &str = "this replica has no complete copy of its primary's records: wait until \
                       `ringctl status` shows it as following, or back up the primary";
const FENCED: &str = "this node has stopped serving the slots, to hand them over";
const UNCONFIRMED: &str = "no majority of the cluster confirms this node, so it may have been \
                           replaced and lack newer records: see `ringctl cluster status`";

/// The state that shows whether a node's records are complete.
#[derive(Clone, Copy)]
pub struct ScopeContext<'n> {
    pub shared: &'n WorkerShared,
    pub cluster: Option<&'n Arc<Cluster>>,
    pub replication: Option<&'n ReplicationCommands>,
}

/// The slots of one backup. Call [`Scope::check`] while and after their records are read, and
/// [`Scope::doubt`] before the backup is declared complete.
pub struct Scope<'n> {
    shared: &'n WorkerShared,
    /// The history that a full copy would end. `None` if the node has records of its own
    /// throughout.
    history: Option<u64>,
    in_cluster: Option<(&'n Cluster, Arc<Holding>)>,
    /// The wanted slots, without those that belong to other groups.
    pub slots: Arc<SlotSet>,
}

impl From<NotHeld> for BackupError {
    fn from(reason: NotHeld) -> Self {
        Self::Incomplete(reason.to_string())
    }
}

impl<'n> Scope<'n> {
    /// Errors: the node has no current records; it is stopping.
    pub fn begin(context: ScopeContext<'n>, wanted: &[SlotRange]) -> Result<Self, BackupError> {
        let shared = context.shared;
        let role = shared.replication.as_ref().map(|replication| replication.role());
        // Read first, so that a full copy that begins after the checks below changes it.
        let history = (role != Some(Role::Peer)).then_some(shared.backups.history());
        let Some(cluster) = context.cluster else {
            if context.replication.is_some_and(ReplicationCommands::lacks_full_copy) {
                return Err(BackupError::Incomplete(COPYING.to_owned()));
            }
            return Ok(Self { shared, history, in_cluster: None, slots: set_of(wanted) });
        };
        let (handle, wanted) = (Arc::clone(cluster), wanted.to_vec());
        let holding = cluster.call(move |node, now| handle.holdings.begin(node, &wanted, now));
        let holding = holding.map_err(|_| Stopped)??;
        // A primary also begins a new history when it clears other slots.
        let history = history.filter(|_| !holding.is_primary());
        let slots = set_of(&holding.slots);
        let scope = Self { shared, history, in_cluster: Some((cluster, holding)), slots };
        if scope.wait_until(Holding::is_served)? {
            Ok(scope)
        } else {
            Err(BackupError::Incomplete(FENCED.to_owned()))
        }
    }

    /// What the node has of its cluster; `None` outside a cluster.
    pub fn holding(&self) -> Option<&Holding> {
        self.in_cluster.as_ref().map(|(_, holding)| &**holding)
    }

    /// Errors: records may have been removed since the start. Takes no lock, so a background
    /// thread may call it.
    pub fn check(&self) -> Result<(), BackupError> {
        self.holding().map_or(Ok(()), Holding::check)?;
        if self.history.is_some_and(|history| history != self.shared.backups.history()) {
            let reason = "the primary has replaced or removed records of this replica";
            return Err(BackupError::Incomplete(reason.to_owned()));
        }
        Ok(())
    }

    /// Returns why another node may have had newer records at the start, if the cluster does not
    /// rule that out within a few seconds. Usually waits for one heartbeat at most.
    ///
    /// Errors: those of [`Scope::check`].
    pub fn doubt(&self) -> Result<Option<&'static str>, BackupError> {
        Ok(if !self.wait_until(Holding::is_confirmed)? {
            Some(UNCONFIRMED)
        } else if !self.wait_until(Holding::is_served)? {
            Some(FENCED)
        } else {
            None
        })
    }

    fn wait_until(&self, is_met: fn(&Holding, &ClusterNode) -> bool) -> Result<bool, BackupError> {
        let Some((cluster, holding)) = &self.in_cluster else { return self.check().map(|()| true) };
        let deadline = Instant::now() + WAIT_MAX;
        loop {
            let holding = Arc::clone(holding);
            let is_met =
                cluster.call(move |node, _| is_met(&holding, node)).map_err(|_| Stopped)?;
            self.check()?;
            if is_met || Instant::now() >= deadline {
                return Ok(is_met);
            }
            thread::sleep(POLL_INTERVAL);
        }
    }
}

fn set_of(ranges: &[SlotRange]) -> Arc<SlotSet> {
    let mut set = SlotSet::default();
    ranges.iter().flat_map(|range| range.slots()).for_each(|slot| set.insert(Slot(slot)));
    Arc::new(set)
}
