//! Makes this node a primary or a replica, as the topology assigns it.
//!
//! This runs on its own thread, because a role change waits until links are closed and until every
//! worker has seen it.

use std::time::{Duration, Instant};

use ringcache_cluster::{Assignment, SlotRange};
use ringcache_replication::history::{Histories, ReplicationState};
use ringcache_replication::role::Role;
use ringcache_replication::roles::RoleCommand;
use ringcache_worker::tasks::Stopped;

use super::latest::Latest;
use super::moves::{self, MoveContext};
use super::rewind::{self, FormerRecords, Rewind};
use super::{ClusterStopped, Event};

/// Pause before a failed change is tried again.
const RETRY_PAUSE: Duration = Duration::from_millis(50);
/// A rewind is given up after it has failed for this time. The log keeps its changes for longer.
const REWIND_TIME_MAX: Duration = Duration::from_secs(30);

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
    /// The replication state of an earlier process, while its records are unchanged, and whether
    /// all of them were loaded.
    loaded: Option<(ReplicationState, bool)>,
    /// Since when the rewind fails.
    failing_since: Option<Instant>,
}

impl RoleManager {
    /// Creates the state of a node that has no assignment yet.
    pub fn new(context: MoveContext, loaded: Option<(ReplicationState, bool)>) -> Self {
        Self { context, current: None, loaded, failing_since: None }
    }

    /// Executes the newest task and reports it to the cluster thread, until the node stops.
    pub fn run(mut self, tasks: &Latest<RoleTask>) -> Result<(), ClusterStopped> {
        let mut task = tasks.take();
        loop {
            match &task {
                RoleTask::DropRecords => self.drop_records()?,
                RoleTask::Assume(number, assignment) => {
                    if let Err(error) = self.apply(assignment) {
                        tracing::info!("cannot change the role of this node yet: {error}");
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
        let rewound = self.rewind(assignment)?;
        if self.current.as_ref() == Some(assignment) {
            return Ok(());
        }
        match assignment {
            Assignment::Primary if self.context.replication.role() == Role::Replica => {
                self.execute(RoleCommand::TakeOver)?;
                self.note_role();
            }
            Assignment::Primary => {}
            Assignment::Replica(_, address) => {
                if self.context.replication.role() == Role::Primary {
                    // Writes must stop before `written` is read, or it would not include all of
                    // them.
                    self.context.replication.set_role(Role::Replica);
                    self.await_workers().map_err(|error| error.to_string())?;
                    self.note_role();
                }
                let address = address.to_string();
                let command = match rewound.or(self.loaded.take().map(|(state, _)| state)) {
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

    /// Passes on the writes that this node has as a former primary. Returns the state with which it
    /// can follow its successor. It stays a primary without slots meanwhile, in case it must take
    /// over again.
    fn rewind(&mut self, assignment: &Assignment) -> Result<Option<ReplicationState>, String> {
        let successor = match assignment {
            Assignment::Replica(node, _) => Some(*node),
            Assignment::Primary => None,
        };
        let deposition = self.context.cluster.call(|node, _| node.deposition().cloned());
        let records = match (deposition.map_err(|error| error.to_string())?, &self.loaded) {
            _ if self.context.replication.role() != Role::Primary => return Ok(None),
            (Some(deposition), _) => FormerRecords::Own(deposition),
            (None, Some((state, is_whole))) if successor.is_some() => {
                FormerRecords::Loaded { state: state.clone(), is_whole: *is_whole }
            }
            (None, _) => return Ok(None),
        };
        self.context.cluster.await_effects().map_err(|error| error.to_string())?;
        let result = Rewind::new(&self.context, successor).run(&records);
        let failing_since = self.failing_since.take().unwrap_or_else(Instant::now);
        result.or_else(|failure| {
            // After a graceful stop, a replica has nearly always taken over with all writes.
            if matches!(&records, FormerRecords::Loaded { state, .. } if !state.has_crashed()) {
                return Ok(None);
            }
            if failing_since.elapsed() < REWIND_TIME_MAX {
                self.failing_since = Some(failing_since);
                return Err(failure.to_string());
            }
            rewind::report_failure(&failure, &self.context);
            Ok(None)
        })
    }

    fn note_role(&self) {
        self.context.cluster.on_role.get().into_iter().for_each(|on_role| on_role());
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
