//! Admission of clients' writes to a worker's shard: a write is refused, answered at once, or
//! answered when replicas have applied it.

use std::iter;
use std::sync::Arc;
use std::time::Duration;

use ringcache_engine::{
    Delete, Now, Op, Outcome, Shard, Status, Store, StoreMode, Version, Write, WriteRefusal,
};

use super::{LinkContext, LinkMessage, WorkerLinks, senders};
use crate::counters::SenderCounters;
use crate::guarantee::AckMode;
use crate::limits::LINK_BEHIND_TIME;
use crate::links::pending_acks::PendingAcks;
use crate::links::replicas::refusal;
use crate::links::unconfirmed::{UnconfirmedWrites, finds_value_gone};
use crate::log_sender::LogSender;
use crate::role::Role;
use crate::state::Replication;
use crate::state::cluster_rule::RuleView;
use crate::state::control::Control;
use crate::wire::liveness::Moment;

/// Decides whether clients may write to one shard, and delays replies for replicas.
/// [`WorkerLinks::poll`] updates it in every turn. `R` is the type of a delayed reply.
pub struct WriteAdmission<R> {
    refusal: Option<WriteRefusal>,
    /// With semi-synchronous replication: the replies that wait.
    pending: Option<Box<PendingAcks<R>>>,
    /// The node's number of depositions when the waiting writes were executed.
    depositions: u64,
    /// Whether a refused write evicts its key.
    evicts_refused: bool,
    /// The writes that a rewind may have to undo.
    pub unconfirmed: UnconfirmedWrites,
}

impl<R> Default for WriteAdmission<R> {
    /// Accepts all writes and answers them at once, as on a node without replication.
    fn default() -> Self {
        let unconfirmed = UnconfirmedWrites::default();
        Self { refusal: None, pending: None, depositions: 0, evicts_refused: false, unconfirmed }
    }
}

impl<R> WriteAdmission<R> {
    /// Creates the state before the first turn, which may execute writes before it polls the links.
    pub fn new(shard: &mut Shard, replication: &Replication, moment: Moment) -> Self {
        replication.announce_writers(shard, moment.now);
        let (mut writes, mut view) = (Self::default(), RuleView::default());
        let refusal = refusal(shard, iter::empty(), replication, &mut view, false, moment);
        writes.update(refusal, replication, &view);
        writes
    }

    /// Stores the reason for refusing writes. Also starts or stops delaying replies when the node's
    /// acknowledgement mode has changed, for example after a promotion.
    pub(super) fn update(
        &mut self,
        refusal: Option<WriteRefusal>,
        replication: &Replication,
        view: &RuleView,
    ) {
        self.refusal = refusal;
        self.evicts_refused = view.rule.refuses;
        let waits = match &replication.control {
            Control::Manual(manual) => manual.guarantee().ack_mode != AckMode::Async,
            Control::Cluster(_) => view.rule.waits,
        };
        if waits != self.pending.is_some()
            && self.pending.as_ref().is_none_or(|pending| pending.is_empty())
        {
            self.pending =
                waits.then(|| Box::new(PendingAcks::new(replication.options.sync_timeout)));
            self.depositions = view.depositions;
        }
        if let Some(pending) = &mut self.pending {
            let usual = replication.options.sync_timeout;
            pending.timeout = view.rule.wait_max.map_or(usual, |wait| wait.min(usual));
        } else if refusal.is_none() {
            self.unconfirmed.forget();
        }
    }

    /// Handles a write that is refused. Clients ignore such errors, so the primary of a cluster
    /// evicts the value that the write would have replaced.
    #[cold]
    pub fn refuse(&mut self, shard: &mut Shard, write: &Write<'_>, now: Now) {
        let unconditional = Delete { is_discard: true, ..Delete::default() };
        let discard = match write.op {
            _ if !self.evicts_refused || self.refusal != Some(WriteRefusal::TooFewReplicas) => {
                return;
            }
            Op::Store(Store {
                mode: StoreMode::Set | StoreMode::Replace, compare: None, ..
            }) => unconditional,
            Op::Delete(delete) if delete.is_discard => delete,
            Op::Delete(Delete { compare, .. }) => Delete { compare, ..unconditional },
            _ => return,
        };
        shard.apply(&Write { op: Op::Delete(discard), ..*write }, now);
        self.unconfirmed.add(shard.latest(), write.hash, &Op::Delete(discard));
    }

    /// Why writes are refused, if they are.
    #[inline]
    pub fn refusal(&self) -> Option<WriteRefusal> {
        self.refusal
    }

    /// Whether all writes are accepted and answered at once.
    #[inline]
    pub fn is_free(&self) -> bool {
        self.refusal.is_none() && self.pending.is_none()
    }

    /// Executes a write that is not refused. Returns its outcome, or `None` if `reply` was called
    /// to make a reply that waits for replicas.
    pub fn apply(
        &mut self,
        shard: &mut Shard,
        write: &Write<'_>,
        moment: Moment,
        reply: impl FnOnce(Outcome) -> R,
    ) -> Option<Outcome> {
        let Some(pending) = &mut self.pending else { return Some(shard.apply(write, moment.now)) };
        let before = shard.latest();
        let outcome = shard.apply(write, moment.now);
        if outcome.status != Status::TryAgain && shard.latest() != before {
            self.unconfirmed.add(shard.latest(), write.hash, &write.op);
        } else if self.unconfirmed.is_empty() || !finds_value_gone(&write.op, outcome.status) {
            return Some(outcome);
        }
        pending.hold(shard.latest(), reply(outcome), moment.at);
        None
    }

    /// Returns the reply to a batch of writes if it can be sent at once, and queues it otherwise.
    /// Replies are sent in order, so even a reply that relies on no change waits for earlier
    /// replies.
    pub fn admit_reply(
        &mut self,
        shard: &Shard,
        relies_on_changes: bool,
        reply: R,
        at: Duration,
    ) -> Option<R> {
        match &mut self.pending {
            Some(pending) if relies_on_changes || !pending.is_empty() => {
                pending.hold(shard.latest(), reply, at);
                None
            }
            _ => Some(reply),
        }
    }

    /// Whether replies wait for replicas.
    #[inline]
    pub fn has_waiting(&self) -> bool {
        self.pending.as_ref().is_some_and(|pending| !pending.is_empty())
    }

    /// The time until the oldest delayed reply times out.
    pub fn next_timeout(&self, at: Duration) -> Option<Duration> {
        self.pending.as_ref()?.next_timeout(at)
    }
}

/// Progress of the calls of [`WorkerLinks::next_reply`] in a turn.
#[derive(Default)]
pub(super) struct ReleaseProgress {
    /// While replies are being released: the version up to which replicas have everything, and the
    /// version of the newest waiting reply at that time.
    current: Option<(Version, Version)>,
    /// The replicas' position in the previous round of this turn.
    previous: Version,
}

impl WorkerLinks {
    /// Whether clients that write much should wait for the compression of a follower.
    pub fn delays_writers(&self, at: Duration) -> bool {
        self.senders().any(|(_, it)| it.behind_at.is_some_and(|told| at < told + LINK_BEHIND_TIME))
    }

    /// Whether other threads may write to the shard while its worker sleeps. They may if no write
    /// depends on replicas. A writer must wake the worker if there are [idle
    /// links](WorkerLinks::idle_links), and after
    /// [`LINK_EARLY_BYTES`](crate::limits::LINK_EARLY_BYTES) of long records.
    pub fn allows_lending<R>(&self, writes: &WriteAdmission<R>, shard: &Shard) -> bool {
        let manual = self.replication.control.manual();
        writes.is_free()
            && manual.is_none_or(|manual| manual.guarantee().min_replicas == 0)
            && self.replication.role() == Role::Primary
            && shard.site().is_none()
            && !self.is_stopping
            && !self.replicas.has_outage()
    }

    /// The counters of the links that do not collect writes until an acknowledgement wakes the
    /// worker anyway.
    pub fn idle_links(&self, shard: &Shard) -> impl Iterator<Item = &Arc<SenderCounters>> {
        let idle = senders(&self.table).filter(|sender| !sender.can_ignore_writes(shard));
        idle.map(|sender| &sender.counters)
    }

    /// Whether each of these links holds back fills, so that another need not wake the worker.
    pub fn holds_fills(&self, shard: &Shard) -> bool {
        senders(&self.table).all(|it| it.fills_due.is_some() || it.can_ignore_writes(shard))
    }

    /// Returns the next reply that replicas have acknowledged or that has timed out. The flag is
    /// true if it has timed out, so the write is in doubt. Before it returns `None`, it asks
    /// replicas for the acknowledgements that the other replies wait for.
    pub fn next_reply<R>(
        &mut self,
        writes: &mut WriteAdmission<R>,
        context: &mut LinkContext<'_>,
    ) -> Option<(R, bool)> {
        let pending = writes.pending.as_mut()?;
        if let Some(cluster) = self.replication.control.cluster() {
            let depositions = self.view.refresh(cluster).depositions;
            if depositions != writes.depositions || self.replication.role() == Role::Replica {
                // This node has become a replica or a spare. If the replies waited until it leads a
                // group again, its new replicas would wrongly confirm these writes.
                if pending.is_empty() {
                    writes.depositions = depositions;
                }
                return pending.give_up().map(|reply| (reply, true));
            }
        }
        loop {
            let Some((position, last)) = self.release.current else {
                let Some(last) = pending.last() else { break };
                let position = self.acknowledged_version();
                writes.unconfirmed.confirm(position.min(last));
                self.release.current = Some((position, last));
                continue;
            };
            if let Some(released) = pending.release(position, context.moment) {
                return Some(released);
            }
            self.release.current = None;
            // Sessions that received a reply have resumed, and their new writes have not been sent
            // yet.
            self.has_more |= pending.last() > Some(last);
            if position >= last || position == self.release.previous || !self.request(last, context)
            {
                break;
            }
            self.release.previous = position;
        }
        self.release = ReleaseProgress::default();
        None
    }

    /// The version up to which writes to this shard may be acknowledged. In a cluster, every
    /// in-sync replica must have them.
    fn acknowledged_version(&mut self) -> Version {
        let Self { replicas, table, replication, view, .. } = self;
        match &replication.control {
            Control::Manual(manual) => replicas.acknowledged_version(senders(table), manual),
            Control::Cluster(_) if view.rule.refuses => Version::ZERO,
            // The mode has changed while replies were waiting.
            Control::Cluster(_) if !view.rule.waits => Version(u64::MAX),
            Control::Cluster(_) => self.replicated_version(),
        }
    }

    /// The version up to which every in-sync replica of a cluster has this shard.
    pub(super) fn replicated_version(&self) -> Version {
        let Self { table, replication, view, .. } = self;
        if replication.control.cluster().is_none() {
            return Version(u64::MAX);
        }
        let Some(replicas) = &view.rule.replicas else { return Version::ZERO };
        let position = |replica: &u128| {
            let links = table.iter().filter_map(|entry| entry.link.as_deref());
            let senders =
                links.filter(|link| link.peer == *replica).filter_map(|link| link.end.sender());
            senders.filter(|sender| sender.confirms_writes()).map(LogSender::position).max()
        };
        let positions = replicas.iter().map(|replica| position(replica).unwrap_or(Version::ZERO));
        positions.min().unwrap_or(Version(u64::MAX))
    }

    /// Asks the replicas to acknowledge this shard up to `version`. Returns true if more replies
    /// can be sent already.
    fn request(&mut self, version: Version, context: &mut LinkContext<'_>) -> bool {
        let Some(manual) = self.replication.control.manual() else { return false };
        let number = context.number();
        let wake = |worker| context.host.send(worker, LinkMessage::Wake);
        self.replicas.request(number, version, manual, wake)
    }
}
