//! The interface between a [`LogReceiver`](super::LogReceiver) and the shards of its node.

use ringcache_engine::{
    CopyMark, InstallMode, InstallOutcome, KeyHash, ReadNote, RecordError, ShardId, SlotClear,
    SourceShard, UsageNotes, Version,
};

use crate::history::HistoryId;
use crate::log_receiver::shard_job::{JobId, NewCopy};
use crate::wire::message::RelayRequest;
use crate::wire::usage::Coverage;

/// The shards of this node, as the destination of received records.
pub trait Shards {
    /// Number of shards.
    fn count(&self) -> u16;

    /// The shard of the link's worker, which can be written directly.
    fn own(&self) -> ShardId;

    /// Whether more records may be installed in this turn.
    fn has_room(&self) -> bool;

    /// Whether this node's compression is behind, so that the sender's heavy writers should wait.
    fn delays_writers(&self) -> bool {
        false
    }

    /// Prefetches the index bucket of a key that will be installed soon.
    fn prefetch(&self, _hash: KeyHash) {}

    /// Installs the record at the front of `bytes` in the worker's own shard. Returns the result
    /// and the length of the record.
    fn install(
        &mut self,
        bytes: &[u8],
        mode: InstallMode,
    ) -> Result<(InstallOutcome, usize), RecordError>;

    /// Sends records to another shard. When it has installed them,
    /// [`LogReceiver::handle_done`](super::LogReceiver::handle_done) must be called with
    /// `id`.
    fn send_records(&mut self, shard: ShardId, records: Vec<u8>, mode: InstallMode, id: JobId);

    /// Prepares every shard for a full copy, including the worker's own.
    /// [`LogReceiver::handle_done`](super::LogReceiver::handle_done) must be called with `id` for
    /// each.
    fn begin_copy(&mut self, copy: NewCopy, id: JobId);

    /// Removes the keys of `part` that do not have `mark` from every shard, after a full copy that
    /// ended at `position`. [`LogReceiver::handle_done`](super::LogReceiver::handle_done) must be
    /// called with `id` for each.
    fn sweep(&mut self, part: SourceShard, mark: CopyMark, position: Version, id: JobId);

    /// Removes the keys of `part` in some slots from every shard, before any record that is
    /// installed later. [`LogReceiver::handle_done`](super::LogReceiver::handle_done) must be
    /// called with `id` for each shard.
    fn clear(&mut self, part: SourceShard, clear: SlotClear, id: JobId);

    /// Takes the primary's notes about one shard out of `notes`, and applies them before any record
    /// that is installed later. Returns the number of jobs for which
    /// [`LogReceiver::handle_done`](super::LogReceiver::handle_done) will be called.
    fn apply_usage(
        &mut self,
        _: ShardId,
        notes: &mut UsageNotes,
        _: JobId,
        _: &mut Coverage,
    ) -> u32 {
        *notes = UsageNotes::default();
        0
    }

    /// The memory limit of this node in bytes.
    fn memory_limit(&self) -> u64 {
        0
    }

    /// The reads that this node has answered since the last call on any link.
    fn take_reads(&self) -> Vec<ReadNote> {
        Vec::new()
    }

    /// Returns a mark that no recent full copy has used.
    fn next_mark(&mut self) -> CopyMark;

    /// Returns the number of the [`Authority`](ringcache_engine::Authority) for a history.
    fn authority(&mut self, history: HistoryId) -> u64;

    /// A link is about to install records of this history.
    fn note_history(&self, _: HistoryId) {}

    /// A received record is too large for this node.
    fn note_too_large(&self) {}

    /// The writes that this node requests from peers because it can't reach their origin.
    fn relay_request(&self) -> RelayRequest {
        RelayRequest::default()
    }

    /// Whether this node's cluster has been switched to `semi-sync`. The welcome of a link that was
    /// opened earlier still names the old mode.
    fn is_semi_sync(&self) -> bool {
        false
    }

    /// A peer has flushed everything up to `version`.
    fn observe_flushed(&mut self, version: Version);
}
