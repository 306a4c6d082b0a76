//! The flush_all operation: removes all records of the node, now or at a later time.
//!
//! A flush is a version: records up to it are hidden. A delayed flush gets that version when it is
//! due, because it also hides what is written until then. Before that it is identified by the
//! version of its request, and a flush up to a later version cancels it. A replica stores the
//! request but receives the flush itself from its primary. It executes the flush only if it is
//! promoted first.

use std::sync::atomic::Ordering;

use crate::catalog::Field;
use crate::shard::Shard;
use crate::shard::shard_log::ShardLog;
use crate::shared::Shared;
use crate::time::{Expiry, Now, Seconds};
use crate::version::Version;
use crate::write::{Outcome, Status};

impl Shard {
    /// Sets whether this node is a replica. A replica leaves a delayed flush to its primary: a
    /// version issued here could hide later writes of the primary.
    pub fn set_replica(&mut self, is_replica: bool) {
        self.owner.storage.log.flushes.is_replica = is_replica;
    }

    /// Makes the next flush of this shard delete everything up to exactly `version`, as agreed with
    /// other nodes. A record that later moves between these nodes is then flushed if and only if it
    /// was written before the flush.
    ///
    /// Errors: this node has a version above `version`. The error is its latest version.
    pub fn agree_on_flush(&mut self, version: Version) -> Result<(), Version> {
        self.owner.storage.log.observe_all(&self.shared);
        let latest = self.owner.storage.log.clock.latest();
        self.owner.storage.log.flushes.agreed = (latest <= version).then_some(version);
        self.owner.storage.log.flushes.agreed.map(drop).ok_or(latest)
    }

    /// The time of the pending flush, if there is one.
    pub fn pending_flush(&self) -> Option<Expiry> {
        self.shared.pending_flush.get().map(|(_, at)| at)
    }
}

impl ShardLog {
    /// Flushes every write that any shard has answered before this call returns, because its
    /// version is published by then. Writes after this call are not flushed, on any shard (see
    /// [`ShardLog::observe_flush`]).
    pub(super) fn flush(&mut self, shared: &Shared, at: Option<Seconds>, now: Now) -> Outcome {
        self.observe_all(shared);
        let agreed = self.flushes.agreed.take().filter(|agreed| *agreed >= self.clock.latest());
        let version = agreed.unwrap_or_else(|| self.clock.next(now.unix_millis));
        self.clock.observe(version);
        match at {
            Some(at) => shared.pending_flush.request(version, Expiry::at(at)),
            None => _ = self.raise_flushed(shared, version),
        }
        self.flush_if_due(shared, now);
        Outcome::bare(Status::Flushed)
    }

    fn observe_all(&mut self, shared: &Shared) {
        for part in &shared.shards {
            self.clock.observe(Version(part.latest.load(Ordering::Acquire)));
        }
    }

    /// Executes a pending flush for all shards if it is due. The first shard that notices it does
    /// so before its next write.
    #[inline]
    pub(super) fn flush_if_due(&mut self, shared: &Shared, now: Now) {
        if shared.pending_flush.is_due(now) && !self.flushes.is_replica {
            self.flush_pending(shared, now);
        }
    }

    /// Flushes everything written so far.
    #[cold]
    fn flush_pending(&mut self, shared: &Shared, now: Now) {
        shared.pending_flush.execute(now, || {
            self.observe_all(shared);
            self.raise_all(shared, self.clock.latest());
        });
    }

    /// Advances this shard's clock beyond a flush by another shard, so that the flush does not hide
    /// later writes.
    #[inline]
    pub(super) fn observe_flush(&mut self, shared: &Shared, now: Now) {
        self.flush_if_due(shared, now);
        let flushed = self.flushed(shared);
        if flushed > self.clock.latest() {
            self.clock.observe(flushed);
        }
    }

    /// Hides all records up to a version, in all shards at once, because followers of one shard's
    /// log may distribute the keys differently. Returns false if they were already hidden.
    pub(crate) fn raise_flushed(&mut self, shared: &Shared, version: Version) -> bool {
        if version <= self.flushed(shared) {
            return false;
        }
        self.raise_all(shared, version);
        shared.pending_flush.cancel(version);
        true
    }

    fn raise_all(&self, shared: &Shared, version: Version) {
        for (number, part) in shared.shards.iter().enumerate() {
            shared.pool.catalog.iter().for_each(|it| it.raise(number, Field::Flushed, version.0));
            part.flushed.fetch_max(version.0, Ordering::AcqRel);
        }
    }
}
