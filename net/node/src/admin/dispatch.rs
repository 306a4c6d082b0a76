//! Passes each request to its command, with the parts of the node that this command needs.

use std::sync::atomic::Ordering;
use std::thread;
use std::time::Duration;

use ringcache_monitor::admin::{AdminReply, AdminRequest};
use ringcache_replication::role::Role;
use ringcache_uring::sys;
use serde_json::{Value, json};

use super::backup::parts::{self, PartRequest};
use super::backup::scope::ScopeContext;
use super::cluster::{self, ClusterContext};
use super::memory::MemorySurvey;
use super::replication::ReplicationCommands;
use super::{
    AdminContext, AdminError, KeyContext, Origin, ProgressSink, backup, hot, keys, locks, miss,
    status,
};
use crate::backup::take::BackupSource;
use crate::limits::ADMIN_PROGRESS_MILLIS;

/// Returns the reason for refusing a request from `origin`, or `None` if it is allowed.
fn refusal(request: &AdminRequest, origin: Origin, context: &AdminContext) -> Option<&'static str> {
    use AdminRequest::{Backup, Demote, Promote, Replicate, Restore};
    let is_in_cluster = context.cluster.is_some();
    let role = context.shared.replication.as_ref().map(|replication| replication.role());
    Some(match request {
        _ if origin == Origin::Member && !request.is_read_only() => {
            "other nodes may only send requests that change nothing"
        }
        Restore { .. } if is_in_cluster => {
            "a node of a cluster cannot restore a backup: it would also store records that belong \
             to other nodes. Run `ringcache-bridge restore BACKUP --to HOST:PORT`"
        }
        Backup { .. } | Restore { .. } if origin == Origin::Remote => {
            "backups are files on the node's machine: run ringctl there to write or restore one, \
             or use `ringcache-bridge backup` and `ringcache-bridge restore`"
        }
        Restore { .. } if role == Some(Role::Replica) => {
            "a replica cannot restore a backup, because it would differ from its primary: restore \
             into the primary, or promote this node first"
        }
        Promote { .. } | Demote { .. } | Replicate { .. } if is_in_cluster => {
            "the cluster decides the roles of its nodes: see `ringctl cluster status`"
        }
        _ => return None,
    })
}

/// Executes a request and returns its result.
pub(super) fn execute(
    request: AdminRequest,
    origin: Origin,
    context: &AdminContext,
    sink: &mut ProgressSink<'_>,
) -> Result<Value, AdminError> {
    use AdminRequest::*;
    if let Some(reason) = refusal(&request, origin, context) {
        return Err(AdminError(reason.to_owned()));
    }
    if matches!(request, Restore { .. }) {
        // Restores are long and not urgent. All other commands must respond quickly, especially on
        // an overloaded machine.
        sys::set_idle_priority();
    }
    let (shared, asks_others) = (&context.shared, origin != Origin::Member);
    match request {
        Status {} => Ok(context.status()),
        Promote { force, mode } => context.replication_commands()?.promote(force, mode.as_deref()),
        Demote { of } => context.replication_commands()?.demote(of.as_deref()),
        Replicate { of } => context.replication_commands()?.replicate(&of),
        Verify { with } => context.replication_commands()?.verify(with.as_deref(), sink),
        Backup { path, slots, since, compress } => {
            let source = context.backup_source();
            backup::take(&source, context.scope(), sink, path, slots, since, compress)
        }
        BackupLayout {} => {
            Ok(json!(parts::layout(&context.backup_source(), context.cluster.as_deref())?))
        }
        BackupPart { slots, piece, compress } => {
            let (part, source) =
                (PartRequest::new(&slots, piece, compress)?, context.backup_source());
            Ok(json!(context.parts.send(&part, &source, context.scope(), sink)?))
        }
        Restore { paths, salvage } => backup::restore(&context.tasks, sink, &paths, salvage),
        Watch { millis } => watch(context, sink, millis),
        Hot { limit } => Ok(hot::report(&shared.traffic, &context.tasks, limit)?.to_json()),
        Report { seconds, hot } => Ok(context.monitor.report(seconds, hot).encode().into()),
        Overview { charts } => Ok(context.monitor.overview(&charts).to_json()),
        Keys { prefix, limit } => {
            Ok(json!(keys::list(context.keys(), sink, &prefix, limit, asks_others)?))
        }
        Locks { limit } => {
            locks::list(context.cluster()?.cluster, context.keys(), sink, limit, asks_others)
        }
        ExplainMiss { key } => {
            Ok(miss::explain(context.keys(), shared.started, &key, asks_others)?.to_json())
        }
        Memory { query } => Ok(json!(context.memory_survey().answer(query, asks_others)?)),
        ClusterStatus {} => cluster::show(context.cluster()?),
        ClusterExplain { key } => cluster::explain(context.cluster()?, &key),
        ClusterSet { name, value } => cluster::set(context.cluster()?, sink, &name, &value),
        ClusterDrain { node, cancel, options } => {
            cluster::drain(context.cluster()?, sink, node.as_deref(), cancel, options)
        }
        ClusterMove { slots, node, options } => {
            cluster::move_slots(context.cluster()?, sink, &slots, &node, options)
        }
        ClusterUnpin { slots } => cluster::unpin(context.cluster()?, sink, &slots),
        ClusterCancel {} => cluster::cancel(context.cluster()?, sink),
        ClusterHot {} => cluster::hot(context.cluster()?.cluster, context.keys(), &shared.traffic),
        ClusterRecover {} => cluster::recover(context.cluster()?, sink),
        ClusterRepair {} => cluster::repair(context.cluster()?, sink),
        ClusterStop { force } => cluster::stop(context.cluster()?, sink, force),
        AwaitSave {} => cluster::await_save(context.cluster()?.cluster, sink),
    }
}

impl AdminContext {
    fn replication_commands(&self) -> Result<&ReplicationCommands, AdminError> {
        let reason =
            "not a replicating node: it was started without --replication-port and --replica-of";
        self.replication_commands.as_deref().ok_or_else(|| AdminError(reason.to_owned()))
    }

    fn cluster(&self) -> Result<ClusterContext<'_>, AdminError> {
        let (Some(cluster), Some(replication)) = (&self.cluster, &self.shared.replication) else {
            let reason = "this node belongs to no cluster: it was started without --cluster";
            return Err(AdminError(reason.to_owned()));
        };
        Ok(ClusterContext {
            cluster,
            replication,
            members: &self.members,
            began: self.shared.began,
        })
    }

    fn status(&self) -> Value {
        status::report(&self.shared, self.replication_commands.as_deref(), self.logs_changes)
    }

    fn keys(&self) -> KeyContext<'_> {
        KeyContext { tasks: &self.tasks, cluster: self.cluster.as_deref(), members: &self.members }
    }

    pub(super) fn memory_survey(&self) -> MemorySurvey {
        let Self { shared, tasks, members, .. } = self.clone();
        MemorySurvey { shared, tasks, members, shows_keys: self.monitor.shows_keys() }
    }

    fn scope(&self) -> ScopeContext<'_> {
        let (cluster, replication) = (self.cluster.as_ref(), self.replication_commands.as_deref());
        ScopeContext { shared: &self.shared, cluster, replication }
    }

    fn backup_source(&self) -> BackupSource<'_> {
        let shared = &self.shared;
        BackupSource {
            engine: &shared.engine,
            tasks: &self.tasks,
            backups: &shared.backups,
            clock: &shared.clock,
            logs_changes: self.logs_changes,
            io: self.io,
            replicates: shared.replication.is_some(),
        }
    }
}

/// Sends the status every `millis` milliseconds until the operator disconnects or the node stops.
fn watch(
    context: &AdminContext,
    sink: &mut ProgressSink<'_>,
    millis: u64,
) -> Result<Value, AdminError> {
    let pause = Duration::from_millis(millis.max(ADMIN_PROGRESS_MILLIS));
    while !context.shared.stopping.load(Ordering::Relaxed) {
        sink.send(&AdminReply::Status { status: context.status() })?;
        thread::sleep(pause);
    }
    Ok(json!({ "stopping": true }))
}
