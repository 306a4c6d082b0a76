//! The commands of `ringctl cluster`.

mod formats;
mod hot;
mod leave;
mod placement;
mod repair;
mod stop;
mod warming;

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use ringcache_cluster::status::{ClusterStatus, KeyOwner, SettingsChange};
use ringcache_cluster::verdict::ClusterVerdict;
use ringcache_cluster::{
    NodeId, Observations, SettingsRequest, Topology, move_plan, settings, status, timing,
};
use ringcache_engine::KeyHash;
use ringcache_monitor::admin::FailureCode;
use ringcache_monitor::key_text::unescape;
use ringcache_replication::role::Role;
use ringcache_replication::state::{LinkInfo, Replication};
use ringcache_uring::sys;

use super::members::MemberDialler;
use super::{AdminError, ProgressSink};
use crate::cluster::{Cluster, ClusterStopped};
pub(super) use formats::upgrade;
pub(super) use hot::hot;
pub(super) use leave::leave;
pub(super) use placement::{cancel, drain, move_slots, unpin};
pub(super) use repair::repair;
pub(super) use stop::{await_save, stop};

/// How long a change of the topology may take before the operator is told that it has failed.
const CHANGE_TIME_MAX: Duration = Duration::from_secs(5);
/// How often a command that waits looks at the cluster.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

impl From<ClusterStopped> for AdminError {
    fn from(stopped: ClusterStopped) -> Self {
        Self::with_code(FailureCode::Stopping, stopped)
    }
}

/// The parts of a node that the cluster commands use.
#[derive(Clone, Copy)]
pub(super) struct ClusterContext<'n> {
    pub cluster: &'n Cluster,
    pub replication: &'n Replication,
    pub members: &'n MemberDialler,
    /// The zero point of the times in `replication`.
    pub began: Instant,
    /// The user or the address of the operator.
    pub who: &'n str,
}

/// Describes the cluster as this node sees it.
pub(super) fn show(context: ClusterContext<'_>) -> Result<ClusterStatus, AdminError> {
    let (replicas, own) = lags(context);
    Ok(context.cluster.call_surveyed(move |node, now| {
        let mut lags = replicas;
        lags.extend(own.map(|lag| (node.id(), lag)));
        status::describe(node, &lags, now)
    })?)
}

/// Returns the lag of each replica of this node, and this node's own lag if it is a replica, in
/// milliseconds.
fn lags(context: ClusterContext<'_>) -> (BTreeMap<NodeId, u64>, Option<u64>) {
    let ClusterContext { replication, began, .. } = context;
    let (mut replicas, at) = (BTreeMap::new(), began.elapsed());
    for link in replication.links.all() {
        let LinkInfo::Sender { node, counters, .. } = link else { continue };
        // Each shard has a link. The slowest one counts.
        if let Some(lag) = counters.lag_millis(at) {
            let slowest = replicas.entry(NodeId(node as u64)).or_insert(lag);
            *slowest = lag.max(*slowest);
        }
    }
    let is_replica = replication.role() == Role::Replica;
    (replicas, is_replica.then(|| replication.sources.lag().as_millis() as u64))
}

/// Describes which node serves a key, which may be escaped.
pub(super) fn explain(context: ClusterContext<'_>, key: String) -> Result<KeyOwner, AdminError> {
    let slot = KeyHash::of(&unescape(&key)).slot().0;
    Ok(context.cluster.call(move |node, now| status::explain(node, key, slot, now))?)
}

/// Changes a setting of the whole cluster, and waits until the change is committed.
pub(super) fn set(
    context: ClusterContext<'_>,
    sink: &mut ProgressSink<'_>,
    name: &str,
    value: &str,
    evict: bool,
) -> Result<SettingsChange, AdminError> {
    if name == "warm-from" {
        return warming::set_warm_from(context, sink, value);
    }
    let unix_seconds = sys::unix_millis() / 1000;
    let edit = |wanted: &mut Topology, observations: &Observations| {
        settings::set(&mut wanted.settings, name, value).map_err(AdminError::new)?;
        settings::seed_lock_floor(&mut wanted.settings, unix_seconds);
        move_plan::admit_list(wanted, observations, evict).map_err(AdminError::new)?;
        settings::check(&wanted.settings).map_err(AdminError::new)
    };
    let is_refused = |(mut known, heard)| edit(&mut known, &heard).is_err();
    if name == "client-servers" && is_refused(snapshot(context.cluster)?) {
        // A node that was just started may be about to join.
        std::thread::sleep(timing::RETURN_TIME);
    }
    let topology = change(context, sink, edit)?;
    while name == "read-lag" && context.cluster.former_lag.is_in_use() {
        sink.wait_for("copies that were checked under the former read-lag may still be in use")?;
        std::thread::sleep(POLL_INTERVAL);
    }
    effect_of(context, &topology)
}

/// The settings of a changed `topology`, with their present effect on warming and on locks.
fn effect_of(
    context: ClusterContext<'_>,
    topology: &Topology,
) -> Result<SettingsChange, AdminError> {
    let status = show(context)?.into_formed().unwrap_or_default();
    let settings = settings::describe(&topology.settings);
    Ok(SettingsChange { settings, warming: status.warming, locks: status.locks })
}

/// Copies the topology and this node's observations, so that long calculations do not delay the
/// cluster thread.
fn snapshot(cluster: &Cluster) -> Result<(Topology, Observations), AdminError> {
    let known = cluster.call_surveyed(|node, _| {
        Some((Topology::clone(node.topology()?), node.observations().clone()))
    })?;
    known.ok_or_else(|| AdminError::new("the cluster is not formed yet"))
}

/// Why the topology cannot change. `None` if it can.
fn missing_majority(cluster: &Cluster) -> Result<Option<String>, AdminError> {
    let verdict = cluster.call(|node, now| ClusterVerdict::of(node, now))?;
    Ok(verdict.main_problem().filter(|_| !verdict.has_majority).map(|it| it.text.clone()))
}

/// Changes the settings or the placement, and returns the first topology that shows the change.
/// `edit` must be idempotent: it is repeated until it changes nothing, because another operator may
/// change the topology concurrently.
fn change(
    context: ClusterContext<'_>,
    sink: &mut ProgressSink<'_>,
    edit: impl Fn(&mut Topology, &Observations) -> Result<(), AdminError>,
) -> Result<Topology, AdminError> {
    let cluster = context.cluster;
    let (mut known, observations) = snapshot(cluster)?;
    if edit(&mut known, &observations).is_err() {
        // The operator may have sent the previous command to a node whose topology is newer. Give
        // this node time to catch up.
        std::thread::sleep(timing::HEARTBEAT_INTERVAL);
    }
    let (mut requested, mut orders_rise) = (None, false);
    let changed = await_topology(cluster, sink, || {
        let (topology, observations) = snapshot(cluster)?;
        let mut wanted = topology.clone();
        edit(&mut wanted, &observations)?;
        if wanted == topology {
            return Ok(Some(topology));
        }
        if requested.replace(topology.settings_term) != Some(topology.settings_term) {
            if wanted.format >= ringcache_cluster::FIELDS_FORMAT
                && wanted.settings != topology.settings
            {
                let author = format!("{} at {}", context.who, cluster.address());
                wanted.settings.fields.set_author(topology.settings_term, &author);
            }
            let request = SettingsRequest::of(wanted);
            let sent = cluster.call(|node, now| node.request_settings(request, now))?;
            match sent.map_err(|refusal| formats::explain(refusal, &topology, context.members)) {
                Ok(()) => {}
                // A new cluster begins in the oldest format.
                Err(refusal) if refusal.is_about_to_rise() => requested = None,
                // Earlier releases could not run with this setting, so it ends the way back.
                Err(refusal) if refusal.is_accepted_by_all() => {
                    cluster.call(|node, _| node.report().order_rise(true))?;
                    (requested, orders_rise) = (None, true);
                }
                Err(refusal) => return Err(AdminError::new(refusal.to_string())),
            }
        }
        Ok(None)
    });
    if orders_rise {
        cluster.call(|node, _| node.report().order_rise(false))?;
    }
    if changed.is_err() && requested.is_some() {
        // A command that has failed must not take effect hours later, when the voters return.
        cluster.call(|node, now| node.withdraw_settings(now))?;
    }
    changed
}

/// Makes this node the only voter, after a majority of voters was lost permanently.
pub(super) fn recover(
    context: ClusterContext<'_>,
    sink: &mut ProgressSink<'_>,
) -> Result<ClusterStatus, AdminError> {
    let cluster = context.cluster;
    let terms = || cluster.call(|node, _| node.topology().map(|it| (it.epoch, it.voters_term)));
    let request = || cluster.call(|node, now| node.recover(now))?.map_err(AdminError::new);
    let mut tried = terms()?.unwrap_or_default();
    request()?;
    await_topology(cluster, sink, || {
        let present = terms()?.unwrap_or_default();
        let before = std::mem::replace(&mut tried, present);
        // In etcd, a last change of the lost leader can take the place of the recovery.
        if present.0 > before.0 && present.1 == before.1 {
            request()?;
        }
        Ok((present.1 > before.1).then_some(()))
    })?;
    // The failovers that have waited for a majority follow at once.
    let is_served = || cluster.call(|node, now| ClusterVerdict::of(node, now).failing_slots == 0);
    _ = await_topology(cluster, sink, || Ok(is_served()?.then_some(())));
    show(context)
}

/// Calls `check` for each new topology until it returns a value.
fn await_topology<T>(
    cluster: &Cluster,
    sink: &mut ProgressSink<'_>,
    mut check: impl FnMut() -> Result<Option<T>, AdminError>,
) -> Result<T, AdminError> {
    let deadline = Instant::now() + CHANGE_TIME_MAX;
    let mut version = cluster.routing.await_change(0, Duration::ZERO);
    loop {
        if let Some(value) = check()? {
            return Ok(value);
        }
        let cause = missing_majority(cluster)?;
        if Instant::now() >= deadline {
            let cause = cause.as_deref().unwrap_or("see `ringctl cluster status`");
            let reason = format!("the cluster has not agreed on the change in time: {cause}");
            return Err(AdminError::new(reason));
        }
        sink.wait_for(cause.as_deref().unwrap_or("the voters have yet to agree on the change"))?;
        version = cluster.routing.await_change(version, POLL_INTERVAL);
    }
}
