//! Makes this node a primary or a replica, as the topology assigns it.
//!
//! This runs on its own thread, because a role change waits until links are closed and until every
//! worker has seen it.

use std::time::Duration;

use ringcache_cluster::{Assignment, SlotRange};
use ringcache_replication::history::{Histories, ReplicationState};
use ringcache_replication::role::Role;
use ringcache_replication::roles::RoleCommand;
use ringcache_worker::tasks::Stopped;

use super::latest::Latest;
use super::moves::{self, MoveContext};
use super::{ClusterStopped, Event};

/// Pause before a failed change is tried again.
const RETRY_PAUSE: Duration = Duration::from_millis(50);

/// Work for a [`RoleManager`]. A newer task replaces one that has not been completed.
pub enum RoleTask {
    /// Take a role. The number increases with each assignment.
    Assume(u64, Assignment),
    /// Remove the records of an earlier process. The first assignment waits for this.
    DropRecords,
}

/// The state of the thread that applies assignments.
pub struct RoleManager {
    context: MoveContext,
    current: Option<Assignment>,
    /// The replication state of an earlier process, while its records are unchanged.
    loaded: Option<ReplicationState>,
}

impl RoleManager {
    /// Creates the state of a node that has no assignment yet.
    pub fn new(context: MoveContext, loaded: Option<ReplicationState>) -> Self {
        Self { context, current: None, loaded }
    }

    /// Executes the newest task and reports it to the cluster thread, until the node stops.
    pub fn run(mut self, tasks: &Latest<RoleTask>) -> Result<(), ClusterStopped> {
        let mut task = tasks.take();
        loop {
            match &task {
                RoleTask::DropRecords => self.drop_records()?,
                RoleTask::Assume(number, assignment) => {
                    if let Err(error) = self.apply(assignment) {
                        tracing::warn!("cannot change the role of this node: {error}");
                        task = tasks.take_within(RETRY_PAUSE).unwrap_or(task);
                        continue;
                    }
                    let done = Event::RoleAssigned(*number);
                    self.context.cluster.events.send(done)?;
                }
            }
            task = tasks.take();
        }
    }

    fn drop_records(&mut self) -> Result<(), ClusterStopped> {
        // Records that could not be loaded have been reported as dropped already.
        if self.loaded.take().is_none() {
            return Ok(());
        }
        let MoveContext { cluster, replication, .. } = &self.context;
        let current = replication.histories().current;
        replication.set_histories(Histories { current, former: None, began_empty: true });
        moves::clear(SlotRange::ALL, &self.context)?;
        cluster.call(|node, now| node.records_dropped(now))
    }

    fn apply(&mut self, assignment: &Assignment) -> Result<(), String> {
        if self.current.as_ref() == Some(assignment) {
            return Ok(());
        }
        match assignment {
            Assignment::Primary if self.context.replication.role() == Role::Replica => {
                self.execute(RoleCommand::TakeOver)?;
            }
            Assignment::Primary => {}
            Assignment::Replica(_, address) => {
                if self.context.replication.role() == Role::Primary {
                    // Writes must stop before `written` is read, or it would not include all of
                    // them.
                    self.context.replication.set_role(Role::Replica);
                    self.await_workers().map_err(|error| error.to_string())?;
                }
                let address = address.to_string();
                let command = match self.loaded.take() {
                    Some(saved) => RoleCommand::Resume { address, saved },
                    None => {
                        let written = self.context.tasks.run_on_all(|it| it.shard.latest());
                        let written = written.map_err(|error| error.to_string())?;
                        RoleCommand::Replicate { address, written }
                    }
                };
                self.execute(command)?;
            }
        }
        self.loaded = None;
        self.current = Some(assignment.clone());
        // Needed even if the role is unchanged: the workers must see which replicas acknowledge
        // writes.
        self.await_workers().map_err(|error| error.to_string())
    }

    fn execute(&self, command: RoleCommand) -> Result<(), String> {
        let role = self
            .context
            .replication
            .roles
            .command(command)
            .ok_or_else(|| Stopped.to_string())??;
        tracing::info!("this node is now {role}");
        Ok(())
    }

    /// Waits until every worker has finished the turn in which it saw the new role.
    fn await_workers(&self) -> Result<(), Stopped> {
        (0..2).try_for_each(|_| self.context.tasks.run_on_all(|_| ()).map(drop))
    }
}
