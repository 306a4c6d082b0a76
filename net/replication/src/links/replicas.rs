//! Tracks the replicas of one shard. Decides where each of them resumes, whether writes are
//! accepted, when they are acknowledged, and how much of the log is kept for disconnected replicas.

use std::sync::Arc;
use std::time::Duration;

use ringcache_engine::send_buffer::SendBuffer;
use ringcache_engine::{
    FollowerNeeds, GroupRole, OncePerSecond, Seconds, Shard, UsageCursor, Version, WriteRefusal,
};

use crate::counters::SenderCounters;
use crate::guarantee::AckMode;
use crate::history::{Cause, HistoryStart, ShardSnapshot};
use crate::limits::{LINK_RETENTION_TIME, REPLICAS_MAX, SUSPENDED_COPIES_MAX};
use crate::links::unanimous::UnanimousReplicas;
use crate::log_sender::suspended::SuspendedCopy;
use crate::log_sender::{Follower, LogSender};
use crate::role::Role;
use crate::state::Replication;
use crate::state::cluster_rule::{ClusterRule, RuleView};
use crate::state::control::{Control, ManualControl};
use crate::wire::liveness::Moment;
use crate::wire::message::{FollowRequest, Refuse};

/// The disconnected replicas of one shard, at most `REPLICAS_MAX`. Each connected one has a
/// [`LogSender`], which the caller owns and passes in.
#[derive(Default)]
pub struct Replicas {
    /// Interrupted full copies, and the time until which they are kept.
    suspended: Vec<(SuspendedCopy, Duration)>,
    disconnected: Vec<DisconnectedReplica>,
    outage: Option<Outage>,
    positions: Vec<Version>,
    marks: Vec<u64>,
    unanimous: UnanimousReplicas,
    recent: Option<RecentPositions>,
    refusals: OncePerSecond,
    /// How far the reads of this shard were passed on to its primary.
    reported: UsageCursor,
    /// See [`ShardSnapshot::forgotten_as_replica`].
    forgotten_as_replica: Version,
    /// The time of the last turn.
    now: Seconds,
}

/// A replica that has disconnected.
struct DisconnectedReplica {
    node: u128,
    position: Version,
    /// The log is kept for the replica until this time.
    until: Duration,
    /// The replica was shut down or is a subscriber, so writes do not wait for it.
    has_left: bool,
    needs_values: bool,
}

/// The link whose failure has left the shard without a replica.
struct Outage {
    /// [`Shard::changes`] up to which the replica had confirmed them.
    applied: u64,
    counters: Arc<SenderCounters>,
}

/// Two earlier positions of the log, recorded at least half of `LINK_RETENTION_TIME` apart.
#[derive(Clone, Copy)]
struct RecentPositions {
    older: Version,
    newer: Version,
    since: Duration,
}

impl Replicas {
    /// Decides how the replica `peer` continues after its first frame, and writes the reply.
    /// `senders` is the number of links to replicas, including this one.
    #[expect(clippy::too_many_arguments, reason = "called once, with all parts of a link")]
    pub fn welcome(
        &mut self,
        sender: &mut LogSender,
        follow_request: &FollowRequest,
        peer: u128,
        senders: usize,
        replication: &Replication,
        shard: &mut Shard,
        out: &mut SendBuffer,
    ) {
        let role = replication.role();
        let refuse = match role {
            Role::Replica => Some(Refuse::NotPrimary),
            _ if (role == Role::Peer) != follow_request.is_peer => Some(Refuse::Roles),
            _ if senders > REPLICAS_MAX => Some(Refuse::TooMany),
            _ => None,
        };
        if let Some(why) = refuse {
            self.log_refusal(peer, why);
            return sender.refuse(why, out);
        }
        self.disconnected.retain(|disconnected| disconnected.node != peer);
        sender.replica_index =
            replication.control.manual().and_then(|manual| manual.acquire_replica_index(peer));
        let histories = replication.histories().clone();
        if let Some(suspended) = self.take_suspended(follow_request.copy)
            && !suspended.has_lost(shard)
        {
            return sender.resume(suspended, follow_request, histories.current, shard, out);
        }
        let snapshot = self.snapshot_for(follow_request, shard);
        let start = histories.start(&follow_request.state, snapshot);
        let is_from_before =
            follow_request.state.reached().unix_millis() < replication.emptied_at();
        if follow_request.refuse_empty
            && (histories.began_empty || is_from_before)
            && start == HistoryStart::Copy(Cause::Foreign)
        {
            self.log_refusal(peer, Refuse::Empty);
            return sender.refuse(Refuse::Empty, out);
        }
        let ShardSnapshot { shard: number, position, forgotten, .. } = snapshot;
        let has_writes = position.unix_millis() > Version::ZERO.unix_millis();
        if let Control::Cluster(cluster) = &replication.control
            && has_writes
            && histories.has_diverged(&follow_request.state, start)
            && !cluster.admit_diverged(peer)
        {
            self.log_refusal(peer, Refuse::InSync);
            return sender.refuse(Refuse::InSync, out);
        }
        let had =
            follow_request.state.offsets.get(usize::from(number)).map(|offset| offset.position.0);
        tracing::info!(
            shard = number,
            had,
            position = position.0,
            forgotten = forgotten.0,
            "replica connected: {start:?}"
        );
        sender.start(
            start,
            follow_request,
            histories.current,
            replication.copy_ids.next_id(),
            shard,
            out,
        );
    }

    /// The part of the log from which this follower could resume.
    fn snapshot_for(&self, request: &FollowRequest, shard: &mut Shard) -> ShardSnapshot {
        let forgotten_as_replica = self.forgotten_as_replica;
        let mut snapshot = ShardSnapshot { forgotten_as_replica, ..ShardSnapshot::of(shard) };
        if !request.accepts_abridged {
            snapshot.forgotten = snapshot.forgotten.max(shard.abridged());
        }
        snapshot
    }

    /// Removes and returns the interrupted full copy with this ID.
    fn take_suspended(&mut self, copy_id: u64) -> Option<SuspendedCopy> {
        let index = self.suspended.iter().position(|(copy, _)| copy.copy_id == copy_id)?;
        Some(self.suspended.remove(index).0)
    }

    /// Without a secret anyone can cause this warning, so it is logged at most once per second.
    fn log_refusal(&self, peer: u128, why: Refuse) {
        if let Some(unlogged) = self.refusals.admit(self.now) {
            tracing::warn!(
                replica = format_args!("{peer:032x}"),
                unlogged,
                "replica refused: {why}"
            );
        }
    }

    /// Saves the state that the replica needs to resume, after the link that sent `shard` has
    /// ended. `wake` is used as in
    /// [`Watermarks::advance`](crate::state::watermarks::Watermarks::advance).
    pub fn handle_disconnected(
        &mut self,
        peer: u128,
        sender: LogSender,
        shard: u16,
        replication: &Replication,
        moment: Moment,
        wake: impl FnMut(u16),
    ) {
        if let (Some(replica_index), Some(manual)) =
            (sender.replica_index, replication.control.manual())
        {
            manual.release_replica_index(replica_index, shard, wake);
        }
        let until = moment.at + replication.options.timeout.max(LINK_RETENTION_TIME);
        if sender.is_following() && !sender.follower.is_import() {
            let has_left = sender.is_leaving || sender.follower.is_subscriber();
            self.add_disconnected(DisconnectedReplica {
                node: peer,
                position: sender.position(),
                until,
                has_left,
                needs_values: sender.follower.needs_values(),
            });
            if let Some((applied, _)) = sender.applied.filter(|_| !has_left) {
                let counters = Arc::clone(&sender.counters);
                replication.links.add_failed(&counters);
                self.outage = Some(Outage { applied, counters });
            }
        }
        if !sender.follower.is_subscriber()
            && let Some(suspended) = sender.suspend()
        {
            if self.suspended.len() >= SUSPENDED_COPIES_MAX {
                // Most copies of slots are complete when their link ends.
                let export = self.suspended.iter().position(|(copy, _)| copy.is_export);
                self.suspended.remove(export.unwrap_or(0));
            }
            self.suspended.push((suspended, until));
        }
    }

    /// Adds a replica that has disconnected. If there are too many, forgets one that was shut down,
    /// or else the first one: a node in a restart loop may have a new ID each time.
    fn add_disconnected(&mut self, disconnected: DisconnectedReplica) {
        self.disconnected.retain(|other| other.node != disconnected.node);
        self.disconnected.push(disconnected);
        if self.disconnected.len() > REPLICAS_MAX {
            let forgotten = self
                .disconnected
                .iter()
                .position(|disconnected| disconnected.has_left)
                .unwrap_or(0);
            self.disconnected.remove(forgotten);
        }
    }

    /// Removes replicas that have been disconnected for too long. One that the cluster's `rule`
    /// still counts may have taken over, so the log stays for a rewind.
    pub fn remove_expired(&mut self, rule: &ClusterRule, moment: Moment) {
        self.now = moment.now.seconds;
        for counted in self.disconnected.iter_mut().filter(|replica| rule.counts(replica.node)) {
            counted.until = counted.until.max(moment.at + LINK_RETENTION_TIME);
        }
        self.suspended.retain(|(_, until)| *until > moment.at);
        self.disconnected.retain(|DisconnectedReplica { node, until, has_left, .. }| {
            if *until <= moment.at && !has_left {
                tracing::warn!(
                    replica = format_args!("{node:032x}"),
                    "replica disconnected for too long"
                );
            }
            *until > moment.at
        });
    }

    /// Records the position of the log, so that the log keeps the changes of the last 30 to 60
    /// seconds. Replicas that are new to this node need them, such as the other replicas of the
    /// former primary after a promotion.
    pub fn note_position(&mut self, position: Version, moment: Moment) {
        let first = RecentPositions { older: position, newer: position, since: moment.at };
        let recent = self.recent.get_or_insert(first);
        if moment.at.saturating_sub(recent.since) >= LINK_RETENTION_TIME / 2 {
            *recent = RecentPositions { older: recent.newer, newer: position, since: moment.at };
        }
    }

    /// The known replicas need all changes after this version.
    fn needs_after<'f>(&self, senders: impl Iterator<Item = &'f LogSender>) -> Option<Version> {
        let needed = senders.filter_map(LogSender::needs_after);
        let suspended = self.suspended.iter().map(|(suspended, _)| suspended.needs_after());
        let disconnected = self.disconnected.iter().map(|disconnected| disconnected.position);
        needed.chain(suspended).chain(disconnected).min()
    }

    /// Makes the log keep the changes that known replicas lack, those after the last `backup`, and
    /// the recent ones for unknown replicas. It is abridged if all known followers accept that.
    ///
    /// A full cache trims its log: it evicts only old records, which few followers lack. So does a
    /// primary that has lost a recent change, because replicas of the former one need a copy
    /// anyway.
    pub fn retain_log<'f>(
        &self,
        shard: &mut Shard,
        mut senders: impl Iterator<Item = &'f LogSender> + Clone,
        backup: Option<Version>,
        replication: &Replication,
    ) {
        let replicated = self.needs_after(senders.clone());
        let has_replicas = senders
            .clone()
            .any(|it| matches!(it.follower, Follower::Replica { .. }) && it.has_started())
            || self.disconnected.iter().any(|disconnected| !disconnected.needs_values);
        let needs_values = senders.any(|sender| sender.follower.needs_values())
            || self.disconnected.iter().any(|disconnected| disconnected.needs_values)
            || backup.is_some_and(|backup| shard.forgotten() <= backup);
        let mut followers = FollowerNeeds::default();
        followers.abridges_after = replicated.filter(|_| !needs_values);
        let needed = replicated.into_iter().chain(backup).min();
        let recent = self.recent.map(|recent| recent.older);
        followers.followed = needed.into_iter().chain(recent).min();
        let role = replication.role();
        followers.role = match role {
            Role::Primary if has_replicas => GroupRole::Primary,
            Role::Replica => GroupRole::Replica,
            Role::Primary | Role::Peer => GroupRole::Alone,
        };
        let has_overflowed = role == Role::Primary
            && recent.is_some_and(|recent| shard.forgotten() > recent.max(replication.floor()));
        if role != Role::Peer && shard.site().is_none() && (has_overflowed || shard.lost() > 0) {
            followers.trimmed = needed.unwrap_or(Version(u64::MAX));
        }
        shard.set_followers(followers);
    }

    /// Passes the reads of a replica's shard on to the links to its primary, and notes the state of
    /// its log for a promotion.
    pub fn observe_replica(&mut self, shard: &Shard, replication: &Replication) {
        match replication.role() {
            Role::Replica => {
                replication.replica_reads.collect(shard, &mut self.reported);
                self.forgotten_as_replica = shard.forgotten();
            }
            Role::Primary | Role::Peer => self.reported = shard.usage_end(),
        }
    }

    /// Keeps the lag of the last failed link up to date, until a replica has caught up, or none is
    /// expected any more. Otherwise a primary would show no lag while no replica has its writes.
    pub fn update_outage<'f>(
        &mut self,
        shard: &Shard,
        senders: impl Iterator<Item = &'f LogSender> + Clone,
        replication: &Replication,
    ) {
        let Some(Outage { applied, counters }) = &self.outage else { return };
        counters.note_lag(shard.changes() - applied);
        let mut replicas =
            senders.filter(|it| !it.follower.is_subscriber() && !it.follower.is_import());
        let is_expected = replicas.clone().next().is_some()
            || self.disconnected.iter().any(|disconnected| !disconnected.has_left)
            || self.suspended.iter().any(|(copy, _)| !copy.is_export);
        let has_caught_up = replicas.any(|sender| sender.counters.lag_records().is_some());
        if has_caught_up || !is_expected || replication.role() == Role::Replica {
            self.outage = None;
        }
    }

    /// Must be called before the links are polled. Raises the shard's clock if other workers wait
    /// for that, so that the replicas get a new position. Also updates what the shard knows
    /// of peers or of its site.
    pub fn prepare_turn(shard: &mut Shard, replication: &Replication, moment: Moment) {
        replication.announce_writers(shard, moment.now);
        let role = replication.role();
        shard.set_replica(role == Role::Replica);
        let is_only_writer = role == Role::Primary && shard.site().is_none();
        shard.set_foreign_positions_max(is_only_writer.then(|| replication.floor()));
        if let Some(watermarks) = replication.control.manual().and_then(ManualControl::watermarks) {
            shard.rise_above(Version(watermarks.requested()));
            watermarks.note_latest(shard.id().0, shard.latest().0);
        }
    }

    /// Must be called after the links are polled. Updates the watermarks with the positions of the
    /// replicas. `wake` is called for workers that wait for them.
    pub fn update_watermarks<'f>(
        &mut self,
        senders: impl Iterator<Item = &'f LogSender>,
        shard: &Shard,
        replication: &Replication,
        mut wake: impl FnMut(u16),
    ) {
        let Some(manual) = replication.control.manual() else { return };
        if let Some(watermarks) = manual.watermarks() {
            for sender in senders {
                let position = if sender.is_following() { sender.position().0 } else { 0 };
                if let Some(replica_index) = sender.replica_index {
                    watermarks.advance(replica_index, shard.id().0, position, &mut wake);
                }
            }
        }
        self.unanimous.update(manual, shard.latest(), &mut self.marks);
    }

    /// Whether all replicas follow all shards and confirm each write.
    pub fn are_unanimous(&self) -> bool {
        self.unanimous.holds()
    }

    /// Whether the failure of a link has left the shard without a replica.
    pub fn has_outage(&self) -> bool {
        self.outage.is_some()
    }

    /// Requests that the watermarks reach `version`, the version of the newest waiting reply of
    /// `shard`. Returns true if they already have, so that more replies can be sent. Otherwise this
    /// worker is woken later. `wake` is called for workers whose clocks are below `version`.
    pub fn request(
        &mut self,
        shard: u16,
        version: Version,
        manual: &ManualControl,
        wake: impl FnMut(u16),
    ) -> bool {
        let watermarks = manual.watermarks().filter(|_| !self.are_unanimous());
        let Some(watermarks) = watermarks else { return false };
        let replicas = manual.guarantee().ack_mode.replicas_required();
        // Only one request is in flight at a time. The next one covers all later versions.
        let is_in_flight =
            watermarks.requested_by(shard) > watermarks.reached(replicas, &mut self.marks);
        !is_in_flight && watermarks.request(shard, version.0, replicas, &mut self.marks, wake)
    }

    /// The version up to which writes may be acknowledged.
    pub fn acknowledged_version<'f>(
        &mut self,
        senders: impl Iterator<Item = &'f LogSender>,
        manual: &ManualControl,
    ) -> Version {
        let ack_mode = manual.guarantee().ack_mode;
        let watermarks = manual.watermarks().filter(|_| !self.are_unanimous());
        let watermark = watermarks.map_or(Version(u64::MAX), |watermarks| {
            Version(watermarks.reached(ack_mode.replicas_required(), &mut self.marks))
        });
        self.positions.clear();
        self.positions
            .extend(senders.filter(|sender| sender.confirms_writes()).map(LogSender::position));
        if ack_mode == AckMode::All {
            // A lost replica counts until it has been disconnected for too long.
            let disconnected =
                self.disconnected.iter().filter(|disconnected| !disconnected.has_left);
            self.positions.extend(disconnected.map(|disconnected| disconnected.position));
        }
        ack_mode.position(&mut self.positions).min(watermark)
    }
}

/// Why clients' writes to `shard` are refused, or `None` if they are accepted. Must be called in
/// every turn, and before the first write after a promotion. `is_complete`: enough replicas are
/// known to follow all shards.
pub fn refusal<'f>(
    shard: &mut Shard,
    senders: impl Iterator<Item = &'f LogSender> + Clone,
    replication: &Replication,
    view: &mut RuleView,
    is_complete: bool,
    moment: Moment,
) -> Option<WriteRefusal> {
    if replication.role() == Role::Replica {
        return Some(WriteRefusal::Replica);
    }
    shard.rise_above(replication.floor());
    let manual = match &replication.control {
        Control::Manual(manual) => manual,
        // The rule of a promoted node is set before its role, so it is read after it.
        Control::Cluster(cluster) => {
            return view.refresh(cluster).rule.refuses.then_some(WriteRefusal::TooFewReplicas);
        }
    };
    let guarantee = manual.guarantee();
    let required = guarantee.ack_mode.replicas_required().max(usize::from(guarantee.min_replicas));
    if required == 0 {
        return None;
    }
    let is_within_max_lag = |sender: &&LogSender| {
        let is_in_time = |max_lag: Duration| {
            sender.is_up_to_date() || sender.lag(moment).is_some_and(|lag| lag <= max_lag)
        };
        guarantee.max_lag.is_none_or(is_in_time)
    };
    if manual
        .watermarks()
        .filter(|_| !is_complete)
        .is_some_and(|watermarks| watermarks.complete() < guarantee.ack_mode.replicas_required())
    {
        return Some(WriteRefusal::TooFewReplicas);
    }
    let following = senders.filter(|sender| sender.confirms_writes());
    if following.clone().filter(is_within_max_lag).count() >= required {
        None
    } else if following.count() < required {
        Some(WriteRefusal::TooFewReplicas)
    } else {
        Some(WriteRefusal::ReplicasLag)
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use ringcache_engine::Version;

    use super::{DisconnectedReplica, Replicas};
    use crate::limits::REPLICAS_MAX;

    /// Goal: replicas that come and go use a bounded amount of memory, and do not displace one
    /// whose connection has failed.
    #[test]
    fn disconnected_replicas_are_limited() {
        let mut followers = Replicas::default();
        let disconnected = |node, has_left| DisconnectedReplica {
            node,
            position: Version(1),
            until: Duration::MAX,
            has_left,
            needs_values: false,
        };
        followers.add_disconnected(disconnected(0, false));
        (1..1000).for_each(|node| followers.add_disconnected(disconnected(node, true)));
        assert_eq!(
            (followers.disconnected.len(), followers.disconnected[0].node),
            (REPLICAS_MAX, 0)
        );
        (1000..2000).for_each(|node| followers.add_disconnected(disconnected(node, false)));
        assert_eq!(
            (followers.disconnected.len(), followers.disconnected[0].node),
            (REPLICAS_MAX, 2000 - REPLICAS_MAX as u128)
        );
    }
}
