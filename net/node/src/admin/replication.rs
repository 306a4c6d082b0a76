//! The replication commands of `ringctl`: `promote`, `demote`, `replicate` and `verify`, and the
//! replication part of `status`.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::io;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use ringcache_engine::limits::SLOTS;
use ringcache_engine::{Now, RecordDigest, Version};
use ringcache_monitor::admin::{
    ConnectionStatus, ExplainedKeys, KeyDifference, LagPercentiles, LinkStatus, ProgressLine,
    ReceivingStatus, ReplicaLinkStatus, ReplicationStatus, RoleChange, SendingStatus, SourceStatus,
    VerifyResult,
};
use ringcache_replication::counters::{SenderCounters, Totals};
use ringcache_replication::guarantee::{AckMode, Guarantee};
use ringcache_replication::history::{Cause, HistoryId, ReplicationState};
use ringcache_replication::limits::{LINK_PAUSE_MAX, LINK_PAUSE_MIN, LINK_PROMOTE_TIMEOUT};
use ringcache_replication::role::Role;
use ringcache_replication::roles::{RoleCommand, Roles};
use ringcache_replication::state::sources::{Source, SourceConnection};
use ringcache_replication::state::{LinkInfo, Replication};
use ringcache_replication::verify::remote::RemoteNode;
use ringcache_replication::verify::verdict::Difference;
use ringcache_replication::verify::{ComparedNode, Report, VerifyError, driver};
use ringcache_worker::tasks::Stopped;
use serde_json::json;

use super::local_node::LocalNode;
use super::node_names::{self, NamedNode};
use super::{AdminError, ProgressSink};
use crate::config::replication::is_address;
use crate::peer::PeerStream;
use crate::readings::shown_role;

/// Connects to the replication port of another node, to compare it with this one.
pub type DialForVerify = Box<dyn Fn(&str) -> io::Result<RemoteNode<PeerStream>> + Send + Sync>;

/// Executes the replication commands of `ringctl`.
pub struct ReplicationCommands {
    local: LocalNode,
    port: Option<u16>,
    encrypts_links: bool,
    dial: DialForVerify,
}

impl ReplicationCommands {
    /// Creates the commands for a node whose replication port is `port`.
    pub fn new(
        local: LocalNode,
        port: Option<u16>,
        encrypts_links: bool,
        dial: DialForVerify,
    ) -> Self {
        Self { local, port, encrypts_links, dial }
    }

    fn command(&self, command: RoleCommand) -> Result<RoleChange, AdminError> {
        let done = self
            .local
            .replication
            .roles
            .command(command)
            .ok_or(Stopped)?
            .map_err(AdminError::new)?;
        self.await_workers()?;
        Ok(RoleChange { done, ..RoleChange::default() })
    }

    /// Whether this node is a replica whose full copy is incomplete, or has not begun.
    pub(super) fn lacks_full_copy(&self) -> bool {
        self.local.replication.role() == Role::Replica && !self.state().is_complete()
    }

    /// How far this node has followed each shard of its primary, or of its last one. A position is
    /// zero if the full copy of the shard is incomplete. The history is [`HistoryId::NONE`] if the
    /// node follows none.
    fn state(&self) -> ReplicationState {
        let replication = &self.local.replication;
        // Read before `Roles` is asked: if a link ends in between, the
        // answer includes its last state.
        let entries = replication.links.all();
        if replication.role() != Role::Replica {
            return ReplicationState::default();
        }
        let mut state = replication.roles.query(Roles::state, LINK_PROMOTE_TIMEOUT);
        for entry in &entries {
            let LinkInfo::Receiver { shard, counters, .. } = entry else { continue };
            let position = Version(counters.position.load(Ordering::Relaxed));
            // Before the primary accepts the link, both are zero.
            let has_started =
                position != Version::ZERO || counters.copying.load(Ordering::Relaxed) != 0;
            if let Some(offset) = state.offsets.get_mut(usize::from(*shard)).filter(|_| has_started)
            {
                offset.position = position;
            }
        }
        state
    }

    /// Returns the configured address of the only followed node with this name. Its certificate and
    /// `--link-via` are matched against that address.
    fn followed_address(&self, name: &str) -> Option<String> {
        let sources = self.local.replication.sources.all();
        let addresses = sources.iter().map(|source| &*source.state.address);
        let nodes: Vec<_> =
            addresses.map(|address| NamedNode { address, client_port: None }).collect();
        match node_names::matches(name, &nodes)[..] {
            [address] => Some(address.to_owned()),
            _ => None,
        }
    }

    /// Checks whether this node can follow the one at `address`, before anything changes.
    fn check_primary(&self, address: &str) -> Result<(), AdminError> {
        check_address(address)?;
        if self.local.replication.role() == Role::Peer {
            return Err(AdminError::new(
                "this node is a peer and can only follow the nodes of --peer",
            ));
        }
        let failed = |error: &dyn Display| {
            AdminError::new(format!(
                "cannot follow {address}: {error}. Name the --replication-port of a running primary"
            ))
        };
        let mut remote = (self.dial)(address).map_err(|error| failed(&error))?;
        let position = remote.position().map_err(|error| failed(&error))?;
        let (records, _) = record_totals(&self.local);
        match position.role {
            Role::Replica => {
                Err(failed(&"it is a replica itself: promote it first, or follow its primary"))
            }
            Role::Peer => Err(failed(&"it is a peer and accepts no replicas")),
            Role::Primary
                if position.records == 0
                    && records > 0
                    && !self.local.replication.refuses_empty() =>
            {
                let reason = format!(
                    "it is empty, and the {records} records here would be lost. If intended, store \
                     one there"
                );
                Err(failed(&reason))
            }
            Role::Primary => Ok(()),
        }
    }

    /// Waits until every worker uses the new role.
    fn await_workers(&self) -> Result<(), AdminError> {
        // After the second pass every worker has finished the turn in which it saw the new role.
        for _ in 0..2 {
            self.local.tasks.run_on_all(|_| ())?;
        }
        Ok(())
    }
}

impl ReplicationCommands {
    /// Returns role, peers, lag in records, bytes and milliseconds, mode and history.
    pub fn status(&self) -> ReplicationStatus {
        let replication = &*self.local.replication;
        let histories = replication.histories().clone();
        let at = self.local.shared.began.elapsed();
        let now = self.local.shared.clock.now();
        let links = replication
            .links
            .all()
            .iter()
            .map(|entry| describe_link(entry, replication, at, now))
            .collect();
        let state = self.state();
        let positions: Vec<Version> = state.offsets.iter().map(|offset| offset.position).collect();
        let followed = (state.history != HistoryId::NONE).then(|| state.history.to_string());
        // This node has every write up to this position, whatever the shard.
        let position =
            positions.iter().min().copied().filter(|position| *position != Version::ZERO);
        ReplicationStatus {
            role: shown_role(replication.role()),
            node: format!("{:032x}", replication.node),
            incarnation: replication.incarnation,
            node_number: replication.options.node_number,
            port: self.port,
            mode: replication.control.mode(),
            follows: replication.sources.all().iter().map(describe_source).collect(),
            link_via: replication.options.tunnels.clone().into_iter().collect(),
            tls: self.encrypts_links,
            history: histories.current.to_string(),
            followed_history: followed,
            former_history: histories.former.map(|former| former.history.to_string()),
            position: position.map(|position| position.0.to_string()),
            position_age_ms: position.and_then(|position| age_millis(position, now)),
            positions: positions.iter().map(|position| position.0.to_string()).collect(),
            refuses_empty_primary: replication.refuses_empty(),
            links,
        }
    }

    /// Makes a replica the primary; with `force`, even if its full copy is incomplete. It keeps the
    /// replication mode of its former primary unless `mode` or its own flags set another one.
    ///
    /// Errors: the node is the primary already; its copy is incomplete; the mode is unknown.
    pub fn promote(&self, force: bool, mode: Option<&str>) -> Result<RoleChange, AdminError> {
        let replication = &self.local.replication;
        let invalid = |()| AdminError::new("--mode takes async, semi-sync, semi-sync:K or all");
        let requested_mode =
            mode.map(|text| text.parse::<AckMode>().map_err(invalid)).transpose()?;
        let former = replication
            .sources
            .all()
            .into_iter()
            .find(|source| source.connection == SourceConnection::Up);
        let guarantee =
            requested_mode.map(|ack_mode| Guarantee { ack_mode, ..Guarantee::default() });
        let change = self.command(RoleCommand::Promote { force, guarantee })?;
        let warning = former.map(|former| {
            format!(
                "{} was connected until now and still accepts writes, which will be lost: \
                 demote it with `ringctl demote --of` and this node's replication port",
                former.state.address
            )
        });
        Ok(RoleChange { mode: Some(replication.control.mode()), warning, ..change })
    }

    /// Makes a primary a replica of `of`.
    ///
    /// Errors: the node is not a primary; no address is given; those of
    /// [`ReplicationCommands::replicate`].
    pub fn demote(&self, of: Option<&str>) -> Result<RoleChange, AdminError> {
        let role = self.local.replication.role();
        if role != Role::Primary {
            let reason = format!(
                "this node is not a primary but a {}: a replica changes its primary with `ringctl \
                 replicate`",
                role.name()
            );
            return Err(AdminError::new(reason));
        }
        let of = of.ok_or_else(|| {
            AdminError::new("name the new primary with --of HOST:PORT, its --replication-port")
        })?;
        self.replicate(of)
    }

    /// Starts replicating the primary at `of`.
    ///
    /// Errors: the address is invalid; no node answers there, or it cannot be replicated; this
    /// node's records would be lost without a replacement.
    pub fn replicate(&self, of: &str) -> Result<RoleChange, AdminError> {
        // A complete address is kept as it is, because it is looked up again for each link.
        let completed = if is_address(of) { None } else { self.followed_address(of) };
        let of = completed.as_deref().unwrap_or(of);
        self.check_primary(of)?;
        let replication = &self.local.replication;
        let former = replication.role();
        if former == Role::Primary {
            // Writes must stop before `written` is read, or it would not include all of them.
            replication.set_role(Role::Replica);
            self.await_workers()?;
        }
        let written = self.local.tasks.run_on_all(|context| context.shard.latest())?;
        let result = self.command(RoleCommand::Replicate { address: of.to_owned(), written });
        if result.is_err() && former == Role::Primary {
            replication.set_role(former);
            self.await_workers()?;
        }
        result
    }

    /// Compares this node with the one at `with`, by default its primary. One of the two must
    /// replicate the other. `sink` receives the number of records compared. Differences are part of
    /// the result, not an error.
    ///
    /// Errors: no node answers there; neither node replicates the other; the replica does not catch
    /// up.
    pub fn verify(
        &self,
        with: Option<&str>,
        sink: &mut ProgressSink<'_>,
    ) -> Result<VerifyResult, AdminError> {
        let unknown = || {
            let reason = "this node follows no other: name the replication port of a node with \
                --with HOST:PORT";
            AdminError::new(reason)
        };
        let followed = with.and_then(|name| self.followed_address(name));
        let with = followed.as_deref().or(with);
        with.map_or(Ok(()), check_address)?;
        let address = with
            .map(str::to_owned)
            .or_else(|| source_address(&self.local.replication))
            .ok_or_else(unknown)?;
        let failure = |error: VerifyError| AdminError::new(error.to_string());
        let started = Instant::now();
        let mut remote = (self.dial)(&address).map_err(|error| failure(error.into()))?;
        let mut local = self.local.clone();
        let (records, bytes) = record_totals(&self.local);
        let mut done = 0;
        let mut on_progress = |summed: u64| {
            done = summed.max(done);
            let done_bytes =
                (u128::from(bytes) * u128::from(done) / u128::from(records.max(1))) as u64;
            let phase = "verify".to_owned();
            let progress = || ProgressLine {
                phase,
                done_bytes,
                total_bytes: bytes,
                records: done,
                waits_for: None,
            };
            sink.report(progress).map_err(|_| VerifyError::Gone)
        };
        let report = loop {
            match driver::compare(&mut local, &mut remote, &mut on_progress) {
                // A replica that is reconnecting has no link, so it appears unrelated.
                Err(VerifyError::Unrelated) if started.elapsed() < 2 * LINK_PAUSE_MAX => {
                    std::thread::sleep(LINK_PAUSE_MIN)
                }
                result => break result.map_err(failure)?,
            }
        };
        let result = describe_report(&report, address, started.elapsed());
        tracing::info!(result = %json!(result), "verification finished");
        Ok(result)
    }
}

fn check_address(address: &str) -> Result<(), AdminError> {
    let invalid = || {
        AdminError::new(format!("{address} is not the HOST:PORT of a node's --replication-port"))
    };
    is_address(address).then_some(()).ok_or_else(invalid)
}

/// Describes a node that this one follows. The reason is included until the connection is complete.
fn describe_source(source: &Source) -> SourceStatus {
    SourceStatus {
        address: source.state.address.clone(),
        connection: match source.connection {
            SourceConnection::Up => ConnectionStatus::Up,
            SourceConnection::Copying => ConnectionStatus::Copying,
            SourceConnection::Down => ConnectionStatus::Down,
        },
        for_seconds: source.since.elapsed().as_secs(),
        lag_ms: source.lag().as_millis() as u64,
        reason: source.state.failure.clone().filter(|_| source.connection != SourceConnection::Up),
    }
}

/// The number of records of a node, and their size in bytes.
fn record_totals(local: &LocalNode) -> (u64, u64) {
    let stats = local.shared.engine.node_stats();
    (stats.items, stats.bytes + local.flash_bytes())
}

/// The address of a node that this one follows, if possible a connected one.
fn source_address(replication: &Replication) -> Option<String> {
    let connected = replication.links.all().into_iter().find_map(|entry| match entry {
        LinkInfo::Receiver { address, .. } => Some(address),
        LinkInfo::Sender { .. } | LinkInfo::Subscriber { .. } => None,
    });
    connected.or_else(|| Some(replication.sources.all().into_iter().next()?.state.address))
}

/// Describes the result of a comparison.
fn describe_report(report: &Report, with: String, took: Duration) -> VerifyResult {
    let version = |record: &Option<RecordDigest>| record.map(|record| record.version.0.to_string());
    let shown = report.shown.iter().map(|(fault, hash, seen)| KeyDifference {
        what: fault.name().to_owned(),
        slot: hash.slot().0,
        key_hash: format!("{:016x}", hash.0),
        primary_version: version(&seen.primary),
        replica_version: version(&seen.replica),
    });
    let faults = Difference::ALL.iter().zip(report.faults).filter(|(_, count)| *count > 0);
    let Report { evicted, expired, changing, .. } = *report;
    VerifyResult {
        with,
        equal: report.is_equal(),
        seconds: took.as_secs_f64(),
        slots_checked: SLOTS as u64,
        primary_records: report.records[0],
        replica_records: report.records[1],
        differences: report.faults.iter().sum::<u64>() + u64::from(report.flushes_differ),
        by_kind: faults.map(|(fault, count)| (fault.name().to_owned(), count)).collect(),
        flushes_differ: report.flushes_differ,
        slots_listed: report.slots_listed,
        keys_looked_at: report.keys_looked_at,
        explained: ExplainedKeys { evicted, expired, changing },
        shown: shown.collect(),
    }
}

/// The time since the write at `position`, if there was one. It compares the wall clocks of two
/// nodes, and grows while the primary has no writes, so it does not measure lag.
fn age_millis(position: Version, now: Now) -> Option<u64> {
    let written = position.unix_millis();
    (written > Version::ZERO.unix_millis()).then(|| now.unix_millis.saturating_sub(written))
}

fn describe_link(
    entry: &LinkInfo,
    replication: &Replication,
    at: Duration,
    now: Now,
) -> LinkStatus {
    let sending = |address: &str, shard, counters: &SenderCounters| SendingStatus {
        address: address.to_owned(),
        shard,
        position: counters.position.load(Ordering::Relaxed).to_string(),
        following: counters.following.load(Ordering::Relaxed) != 0,
        lag_ms: counters.lag_millis(at),
        lag_records: counters.lag_records(),
        sent_bytes: counters.sent_bytes.value(),
        hits_kept_percent: counters.hits_percent(),
        evicts_alone: counters.evicts_alone.load(Ordering::Relaxed),
        outrun: None,
    };
    match entry {
        LinkInfo::Sender { node, address, shard, counters } => {
            let outrun = replication.slow_links.all(at).get(node).map(|it| [it.writes, it.link]);
            LinkStatus::Replica(ReplicaLinkStatus {
                node: format!("{node:032x}"),
                sending: SendingStatus { outrun, ..sending(address, *shard, counters) },
                lag_bytes: counters.unacknowledged_bytes.load(Ordering::Relaxed),
                round_trip_us: counters.round_trip_us.load(Ordering::Relaxed),
                record_bytes: counters.record_bytes.value(),
                damaged_batches: counters.nacks.value(),
                resumes: counters.resumes.value(),
                full_copies: copies(counters),
                lag_percentiles_ms: percentiles(counters),
            })
        }
        LinkInfo::Subscriber { address, shard, counters } => {
            LinkStatus::Subscriber(sending(address, *shard, counters))
        }
        LinkInfo::Receiver { node, address, shard, counters, .. } => {
            let position = Version(counters.position.load(Ordering::Relaxed));
            LinkStatus::Primary(ReceivingStatus {
                node: format!("{node:032x}"),
                address: address.clone(),
                shard: *shard,
                position: position.0.to_string(),
                position_age_ms: age_millis(position, now),
                copying: counters.copying.load(Ordering::Relaxed) != 0,
                applied: counters.applied.value(),
                no_memory: counters.no_memory.value(),
                damaged_records: counters.damaged.value(),
                refused_records: counters.refused(),
                damaged_batches: counters.nacks.value(),
                received_bytes: counters.received_bytes.value(),
                copies: counters.copies.value(),
            })
        }
    }
}

/// Full copies by cause, without those that never happened.
fn copies(counters: &SenderCounters) -> BTreeMap<String, u64> {
    let happened = Cause::ALL.iter().zip(&counters.copies).filter(|(_, count)| count.value() > 0);
    happened.map(|(cause, count)| (cause.name().to_owned(), count.value())).collect()
}

/// Percentiles of the lag of acknowledgements.
fn percentiles(counters: &SenderCounters) -> LagPercentiles {
    let mut link = Totals::default();
    link.add_sender(counters);
    let [p50, p99, max] = [500, 990, 1000].map(|permille| link.lag_millis(permille));
    LagPercentiles { p50, p99, max }
}
