//! `ringctl delete --prefix`: lists the keys of each group, and deletes them as a client would.
//!
//! A slot is done when the primary and the replicas in sync have held it throughout their listings,
//! and the replicas have confirmed the deletes, all in one term of the group. A replica is listed
//! too, because it may have a key that its primary has evicted. After a move or a failover, the
//! slots that are not done are tried again at their new owner.

mod held;

use std::collections::BTreeSet;
use std::thread::sleep;
use std::time::{Duration, Instant};

use ringcache_cluster::limits::SLOTS;
use ringcache_cluster::reads::ReadRules;
use ringcache_cluster::{NodeId, Topology, status};
use ringcache_monitor::admin::{
    AdminReply, AdminRequest, Deletion, FailureCode, HeldSlots, ListedKey, ProgressLine,
};
use ringcache_monitor::key_text::unescape;
use ringcache_monitor::layout::ShownRole;

pub(super) use self::held::{await_replicas, send_held};
use super::records::OperatorSession;
use super::{AdminContext, AdminError, ProgressSink};
use crate::cluster::Cluster;
use crate::readings;

/// Keys in one round trip. Clients wait while a worker deletes them.
const BATCH_KEYS: usize = 32;
/// The command fails when no slot could be completed for this time.
const PATIENCE: Duration = Duration::from_secs(60);
const RETRY_PAUSE: Duration = Duration::from_millis(200);
const OTHER_SITES: &str = "the bridge passes these deletes on, but other sites may have keys that \
    this one lacked: run the command with --this-site at each site";

/// Deletes all keys with an escaped prefix that were stored before the call.
pub(super) fn delete(
    context: &AdminContext,
    sink: &mut ProgressSink<'_>,
    prefix: &str,
    is_dry: bool,
) -> Result<Deletion, AdminError> {
    let topology = context.cluster.as_ref().and_then(|it| it.routing.routes().topology.clone());
    if let Some(reason) = refusal(context, topology.as_deref(), &unescape(prefix)) {
        return Err(AdminError::new(reason));
    }
    let mut sweep = Sweep { context, sink, prefix, is_dry, session: None, batch: vec![], keys: 0 };
    match &context.cluster {
        Some(cluster) => sweep.all_groups(cluster)?,
        None => {
            sweep.holders(&[None])?;
            if let Some(doubt) = doubt_about_replicas(context).filter(|_| !is_dry) {
                return Err(AdminError::new(format!(
                    "{} keys are deleted, but {doubt}. Run `ringctl keys --prefix` on each \
                     replica, and delete what it lists here",
                    sweep.keys
                )));
            }
        }
    }
    if let Some(rules) = topology.as_deref().and_then(ReadRules::of).filter(|_| !is_dry) {
        // Copies are read without a check for this long.
        sleep(rules.lag);
    }
    let site = topology.and_then(|topology| topology.settings.fields.site());
    Ok(Deletion { keys: sweep.keys, warning: site.map(|_| OTHER_SITES.to_owned()) })
}

fn refusal(context: &AdminContext, topology: Option<&Topology>, prefix: &[u8]) -> Option<String> {
    let (options, settings) =
        (&context.shared.sessions.options, topology.map(|it| &it.settings.fields));
    let overlaps =
        |lock: &String| lock.as_bytes().starts_with(prefix) || prefix.starts_with(lock.as_bytes());
    let lock = settings.and_then(|it| it.lock_prefixes().into_iter().find(overlaps));
    Some(match lock {
        _ if prefix.is_empty() => "the prefix is empty: to delete all keys, send flush_all".into(),
        _ if !options.flush_enabled => "-F or --disable-admin forbids this on this node".into(),
        Some(lock) => format!("the prefix covers locks ({lock}), which only their owners release"),
        _ if context.cluster.is_some() && topology.is_none() => {
            "the cluster is not formed yet".into()
        }
        _ if readings::role(&context.shared) == ShownRole::Replica => {
            "this node is a replica: run the command on its primary".into()
        }
        _ if settings.map_or(options.has_upstream, |it| !it.warm_from().is_empty()) => {
            "warm-from would fetch other keys with this prefix: end the warming first".into()
        }
        _ => return None,
    })
}

/// Outside a cluster, a node cannot list the keys of its replicas or peers.
fn doubt_about_replicas(context: &AdminContext) -> Option<&'static str> {
    match context.shared.replication.as_ref()?.links.followers() {
        (_, 0) => None,
        (now, most) if now < most => Some("a replica is not connected"),
        _ => (context.shared.engine.node_stats().lost() > 0)
            .then_some("a larger replica may have others, which this node has evicted"),
    }
}

struct Sweep<'a, 's> {
    context: &'a AdminContext,
    sink: &'a mut ProgressSink<'s>,
    prefix: &'a str,
    is_dry: bool,
    session: Option<OperatorSession>,
    batch: Vec<String>,
    keys: u64,
}

impl Sweep<'_, '_> {
    fn all_groups(&mut self, cluster: &Cluster) -> Result<(), AdminError> {
        let (mut open, mut failing_since) = (BTreeSet::from_iter(0..SLOTS), None);
        while let Some(&slot) = open.first() {
            let (me, topology) = cluster.call(|node, _| (node.id(), node.topology().cloned()))?;
            let counted = self.keys;
            let error = match self.group_of(slot, &topology.expect("the cluster is formed"), me) {
                Ok(done) => {
                    open.retain(|slot| !done.contains(slot));
                    failing_since = None;
                    continue;
                }
                Err(error) if error.0.code == FailureCode::UnknownRequest => {
                    return Err(AdminError::new(
                        "keys may remain: upgrade all nodes to this release",
                    ));
                }
                Err(error) => error,
            };
            if failing_since.get_or_insert_with(Instant::now).elapsed() > PATIENCE {
                return Err(AdminError::new(format!(
                    "keys may remain in {} slots: {error}. Repeat the command",
                    open.len()
                )));
            }
            if self.is_dry {
                self.keys = counted;
            }
            self.sink.wait_for(&error.to_string())?;
            sleep(RETRY_PAUSE);
        }
        Ok(())
    }

    /// Sweeps the group that has `slot`. Returns the slots that are done, which include this one.
    fn group_of(
        &mut self,
        slot: u16,
        topology: &Topology,
        me: NodeId,
    ) -> Result<BTreeSet<u16>, AdminError> {
        let group = topology.owner(slot).ok_or_else(|| AdminError::new("slots have no node"))?;
        let nodes =
            [&group.primary].into_iter().chain(group.in_sync.iter().filter(|_| !self.is_dry));
        let nodes: Vec<_> =
            nodes.map(|id| status::address(topology, *id).filter(|_| *id != me)).collect();
        let answers = self.holders(&nodes)?;
        let has = |held: &HeldSlots, slot| {
            held.term == group.term
                && held.ranges.iter().any(|(first, end)| (*first..*end).contains(&slot))
        };
        let done =
            BTreeSet::from_iter((0..SLOTS).filter(|slot| answers.iter().all(|it| has(it, *slot))));
        done.contains(&slot)
            .then_some(done)
            .ok_or_else(|| AdminError::new("slots or roles have moved"))
    }

    /// Sweeps a primary and then its replicas. `None` is this node.
    fn holders(&mut self, nodes: &[Option<&str>]) -> Result<Vec<HeldSlots>, AdminError> {
        let (context, prefix, mut answers) = (self.context, self.prefix, vec![]);
        for node in nodes {
            answers.push(match node {
                Some(address) => {
                    self.ask(address, &AdminRequest::HeldKeys { prefix: prefix.into() })?
                }
                None => held::list_held(context.keys(), prefix, |keys| self.take(keys))?,
            });
            self.take(vec![])?;
            answers.push(match nodes[0] {
                Some(address) => self.ask(address, &AdminRequest::AwaitReplicas {})?,
                None => await_replicas(context.keys(), &context.shared)?,
            });
        }
        Ok(answers)
    }

    fn ask(&mut self, address: &str, request: &AdminRequest) -> Result<HeldSlots, AdminError> {
        let connection = self.context.members.connect(address, 2 * held::WAIT_MAX);
        let take = |reply| match reply {
            AdminReply::Keys { keys } => self.take(keys),
            _ => Ok(()),
        };
        let result = connection.and_then(|mut it| it.execute(request, take));
        let result = result
            .map_err(|error| AdminError::with_code(error.0.code, format!("{address}: {error}")))?;
        serde_json::from_value(result).map_err(AdminError::new)
    }

    /// Deletes the keys in full batches. An empty list completes the last batch.
    fn take(&mut self, keys: Vec<ListedKey>) -> Result<(), AdminError> {
        let least = if keys.is_empty() { 1 } else { BATCH_KEYS };
        match self.is_dry {
            true => self.keys += keys.len() as u64,
            false => self.batch.extend(keys.into_iter().map(|listed| listed.key)),
        }
        while self.batch.len() >= least {
            let batch = self.batch.split_off(self.batch.len().saturating_sub(BATCH_KEYS));
            let mut session = self.session.take().map_or_else(|| self.context.session(), Ok)?;
            self.keys += session.delete(&batch)?;
            self.session = Some(session);
        }
        let phase = if self.is_dry { "counting" } else { "deleting" };
        Ok(self.sink.report(|| ProgressLine {
            phase: phase.into(),
            records: self.keys,
            ..ProgressLine::default()
        })?)
    }
}
