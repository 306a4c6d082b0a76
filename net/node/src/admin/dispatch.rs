//! Passes each request to its command, with the parts of the node that this command needs.

use std::sync::atomic::Ordering;
use std::thread;
use std::time::Duration;

use ringcache_monitor::admin::{
    AdminReply, AdminRequest, FailureCode, HotReport, NodeStatus, WatchEnd,
};
use ringcache_monitor::key_text::printable;
use ringcache_replication::role::Role;
use ringcache_uring::sys;
use serde::Serialize;
use serde_json::{Value, json};

use super::backup::parts::{self, PartRequest};
use super::backup::scope::ScopeContext;
use super::cluster::{self, ClusterContext, leave};
use super::memory::MemorySurvey;
use super::records::OperatorSession;
use super::replication::ReplicationCommands;
use super::{
    AdminContext, AdminError, KeyContext, Origin, ProgressSink, backup, hot, keys, locks, miss,
    prefix, status,
};
use crate::backup::take::BackupSource;
use crate::limits::ADMIN_PROGRESS_MILLIS;
use crate::log::EVENTS;

/// Returns the reason for refusing a request from `origin`, or `None` if it is allowed.
fn refusal(request: &AdminRequest, origin: Origin, context: &AdminContext) -> Option<&'static str> {
    use AdminRequest::*;
    let is_in_cluster = context.cluster.is_some();
    let role = context.shared.replication.as_ref().map(|replication| replication.role());
    Some(match request {
        _ if origin == Origin::Member && !request.is_read_only() => {
            "other nodes may only send requests that change nothing"
        }
        Backup { .. }
        | BackupLayout {}
        | BackupPart { .. }
        | Restore { .. }
        | Keys { .. }
        | DeletePrefix { .. }
        | ExplainMiss { .. }
        | Memory { .. }
            if context.proxy.is_some() =>
        {
            "a proxy has no records: run this command on a node of its cluster"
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
    who: &str,
    context: &AdminContext,
    sink: &mut ProgressSink<'_>,
) -> Result<Value, AdminError> {
    if let Some(reason) = refusal(&request, origin, context) {
        return Err(AdminError::new(reason));
    }
    if !is_recorded(&request) {
        return run(request, origin, who, context, sink);
    }
    let (command, words) = describe(&request);
    // Other commands can run for hours.
    if !matches!(request, AdminRequest::Set { .. } | AdminRequest::Delete { .. }) {
        tracing::info!(target: EVENTS, event = "command_began", who, command, "{words}");
    }
    let outcome = run(request, origin, who, context, sink);
    let (result, reason) = match &outcome {
        Ok(_) => ("done", String::new()),
        Err(error) => ("failed", printable(&format!(": {error}"))),
    };
    tracing::info!(target: EVENTS, event = "command", who, command, result, "{words}{reason}");
    outcome
}

/// The name of a command, and that name with the arguments that are set.
fn describe(request: &AdminRequest) -> (String, String) {
    let Value::Object(mut fields) = json!(request) else { unreachable!("it has a tag") };
    let command = fields.remove("command").and_then(|it| it.as_str().map(str::to_owned));
    let command = command.unwrap_or_default();
    fields.retain(|_, value| !(value.is_null() || *value == false || *value == 0));
    let arguments = fields.iter().map(|(name, value)| format!(" {name}={value}"));
    let words = printable(&format!("{command}{}", String::from_iter(arguments)));
    (command, words)
}

/// Whether the log names the request and its sender. `cluster leave` repeats its request too often.
fn is_recorded(request: &AdminRequest) -> bool {
    use AdminRequest::*;
    match request {
        ClusterDrain { options, .. } | ClusterMove { options, .. } => !options.dry_run,
        DeletePrefix { dry_run, .. } => !dry_run,
        Get { .. }
        | Watch { .. }
        | Overview { .. }
        | Verify { .. }
        | ClusterExplain { .. }
        | ClusterHot {}
        | ClusterLeave { .. } => false,
        _ => !request.is_read_only() && !request.is_for_backup(),
    }
}

fn run(
    request: AdminRequest,
    origin: Origin,
    who: &str,
    context: &AdminContext,
    sink: &mut ProgressSink<'_>,
) -> Result<Value, AdminError> {
    use AdminRequest::*;
    if matches!(request, Restore { .. }) {
        // Restores are long and not urgent. Other commands must respond on an overloaded machine.
        sys::run_in_background();
    }
    let (shared, asks_others) = (&context.shared, origin != Origin::Member);
    let (replication, member) = (|| context.replication_commands(), || context.cluster(who));
    Ok(match request {
        Status {} => encode(context.status()),
        Promote { force, mode } => encode(replication()?.promote(force, mode.as_deref())?),
        Demote { of } => encode(replication()?.demote(of.as_deref())?),
        Replicate { of } => encode(replication()?.replicate(&of)?),
        Verify { with } => encode(replication()?.verify(with.as_deref(), sink)?),
        Backup { path, slots, since, compress } => {
            let source = context.backup_source();
            encode(backup::take(&source, context.scope(), sink, path, slots, since, compress)?)
        }
        BackupLayout {} => {
            encode(parts::layout(&context.backup_source(), context.cluster.as_deref())?)
        }
        BackupPart { slots, piece, compress } => {
            let part = PartRequest::new(&slots, piece, compress)?;
            encode(context.parts.send(&part, &context.backup_source(), context.scope(), sink)?)
        }
        Restore { paths, salvage } => {
            encode(backup::restore(&context.tasks, sink, &paths, salvage)?)
        }
        Watch { millis } => encode(watch(context, sink, millis)?),
        Hot { limit, depth } => encode(context.hot(limit, depth)?),
        Report { seconds, hot } => context.monitor.report(seconds, hot).encode().into(),
        Overview { charts } => context.monitor.overview(&charts).to_json(),
        Keys { prefix, limit } => {
            encode(keys::list(context.keys(), sink, &prefix, limit, asks_others)?)
        }
        Locks { limit } if asks_others => {
            encode(locks::list(member()?.cluster, context.keys(), sink, limit)?)
        }
        Locks { limit } => encode(locks::list_own(member()?.cluster, context.keys(), sink, limit)?),
        ExplainMiss { key } => {
            encode(miss::explain(context.keys(), shared.started, &key, asks_others)?)
        }
        Memory { query } => encode(context.memory_survey().answer(query, asks_others)?),
        Get { key } => encode(context.session()?.get(&key)?),
        Set { key, flags, ttl, value, .. } => context.session()?.set(&key, flags, ttl, &value)?,
        Delete { key } => encode(context.session()?.delete_one(&key)?),
        DeletePrefix { prefix, dry_run } => {
            encode(prefix::delete(context, sink, &prefix, dry_run)?)
        }
        HeldKeys { prefix } => encode(prefix::send_held(context.keys(), sink, &prefix)?),
        AwaitReplicas {} => encode(prefix::await_replicas(context.keys(), shared)?),
        _ => run_in_cluster(request, member()?, context, sink)?,
    })
}

fn run_in_cluster(
    request: AdminRequest,
    member: ClusterContext<'_>,
    context: &AdminContext,
    sink: &mut ProgressSink<'_>,
) -> Result<Value, AdminError> {
    use AdminRequest::*;
    Ok(match request {
        ClusterUpgrade {} => encode(cluster::upgrade(member, sink)?),
        ClusterStatus {} => encode(cluster::show(member)?),
        ClusterExplain { key } => encode(cluster::explain(member, key)?),
        ClusterSet { name, value, evict } => {
            encode(cluster::set(member, sink, &name, &value, evict)?)
        }
        ClusterDrain { node, cancel, options } => {
            encode(cluster::drain(member, sink, node.as_deref(), cancel, options)?)
        }
        ClusterMove { slots, node, options } => {
            encode(cluster::move_slots(member, sink, &slots, &node, options)?)
        }
        ClusterUnpin { slots } => encode(cluster::unpin(member, sink, &slots)?),
        ClusterCancel {} => encode(cluster::cancel(member, sink)?),
        ClusterHot {} => encode(cluster::hot(member, &|limit| context.hot(limit, None))?),
        ClusterRecover {} => encode(cluster::recover(member, sink)?),
        ClusterRepair {} => encode(cluster::repair(member, sink)?),
        ClusterLeave { stateful_set: set, evict } => encode(leave(member, sink, set, evict)?),
        ClusterStop { force } => encode(cluster::stop(member, sink, force)?),
        AwaitSave {} => encode(cluster::await_save(member.cluster, sink)?),
        _ => return Err(AdminError::new("this is no command of a cluster")),
    })
}

fn encode(result: impl Serialize) -> Value {
    json!(result)
}

impl AdminContext {
    fn replication_commands(&self) -> Result<&ReplicationCommands, AdminError> {
        let reason =
            "not a replicating node: it was started without --replication-port and --replica-of";
        self.replication_commands.as_deref().ok_or_else(|| AdminError::new(reason))
    }

    fn cluster<'n>(&'n self, who: &'n str) -> Result<ClusterContext<'n>, AdminError> {
        let (Some(cluster), Some(replication)) = (&self.cluster, &self.shared.replication) else {
            let reason = match self.proxy {
                Some(_) => "a proxy is no member of its cluster: run this command on a node",
                None => "this node belongs to no cluster: it was started without --cluster",
            };
            return Err(AdminError::with_code(FailureCode::NoCluster, reason));
        };
        Ok(ClusterContext {
            who,
            cluster,
            replication,
            members: &self.members,
            began: self.shared.began,
        })
    }

    fn status(&self) -> NodeStatus {
        let commands = self.replication_commands.as_deref();
        status::report(
            &self.shared,
            commands,
            self.proxy.as_deref(),
            self.logs_changes,
            &self.budget,
            self.credentials.secrets().fingerprints(),
            self.omissions.texts(),
        )
    }

    fn hot(&self, limit: usize, depth: Option<u8>) -> Result<HotReport, AdminError> {
        let report = hot::report(&self.shared.traffic, &self.tasks, limit, depth)?;
        Ok(HotReport { reads: self.monitor.read_origins(), ..report })
    }

    pub(super) fn session(&self) -> Result<OperatorSession, AdminError> {
        OperatorSession::open(&self.shared, &self.requests)
    }

    pub(super) fn keys(&self) -> KeyContext<'_> {
        KeyContext { tasks: &self.tasks, cluster: self.cluster.as_ref(), members: &self.members }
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
) -> Result<WatchEnd, AdminError> {
    let pause = Duration::from_millis(millis.max(ADMIN_PROGRESS_MILLIS));
    while !context.shared.stopping.load(Ordering::Relaxed) {
        sink.send(&AdminReply::Status { status: encode(context.status()) })?;
        thread::sleep(pause);
    }
    Ok(WatchEnd { stopping: true })
}
