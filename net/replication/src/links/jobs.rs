//! Runs the jobs that links create for shards. A job for this worker's shard is queued here and may
//! take several turns. A job for another shard is sent to the worker that owns it.

use std::collections::VecDeque;

use ringcache_engine::{
    ClearCursor, CopyMark, InstallMode, InstallOutcome, KeyHash, ReadNote, RecordError, ShardId,
    SlotClear, SlotSpan, SourceShard, SweepCursor, UsageNotes, Version,
};

use super::{Endpoint, LinkContext, LinkMessage, WorkerLinks};
use crate::history::HistoryId;
use crate::log_receiver::Shards;
use crate::log_receiver::shard_job::{self, JobId, LinkId, NewCopy, ShardJob, ShardWork};
use crate::state::Replication;
use crate::wire::message::RelayRequest;
use crate::wire::usage::Coverage;

/// Gives a link access to all shards of the node.
pub(super) struct LinkShards<'a, 'c> {
    pub link: LinkId,
    pub jobs: &'a mut VecDeque<(u16, Box<ShardJob>)>,
    pub replication: &'a Replication,
    pub is_semi_sync: bool,
    pub context: &'a mut LinkContext<'c>,
}

impl Shards for LinkShards<'_, '_> {
    fn count(&self) -> u16 {
        self.context.reader.shards()
    }

    fn own(&self) -> ShardId {
        self.context.shard.id()
    }

    fn has_room(&self) -> bool {
        // Jobs from other links come first.
        self.jobs.is_empty() && shard_job::has_room(self.context.shard)
    }

    fn delays_writers(&self) -> bool {
        self.context.shard.delays_writers()
    }

    fn prefetch(&self, hash: KeyHash) {
        self.context.reader.prefetch_for_insert(hash);
    }

    fn install(
        &mut self,
        bytes: &[u8],
        mode: InstallMode,
    ) -> Result<(InstallOutcome, usize), RecordError> {
        self.context.shard.install_in_mode(bytes, mode, self.context.moment.now)
    }

    fn send_records(&mut self, shard: ShardId, records: Vec<u8>, mode: InstallMode, id: JobId) {
        let job = ShardJob::new(self.link, id, ShardWork::Install { records, at: 0, mode });
        self.context.host.send(shard.0, LinkMessage::RunJob(job));
    }

    fn begin_copy(&mut self, copy: NewCopy, id: JobId) {
        self.context.host.note_full_copy();
        self.run_on_all(id, || ShardWork::BeginCopy { copy, cursor: SweepCursor::default() });
    }

    fn sweep(&mut self, part: SourceShard, mark: CopyMark, position: Version, id: JobId) {
        self.run_on_all(id, || ShardWork::Sweep {
            part,
            mark,
            position,
            cursor: SweepCursor::default(),
        });
    }

    fn clear(&mut self, part: SourceShard, clear: SlotClear, id: JobId) {
        self.context.host.note_full_copy();
        let mut cursor = ClearCursor::following(clear, part);
        // The primary may be evicting its own slots. Locks of slots that have left expire soon.
        if clear.slots == SlotSpan::ALL {
            cursor = cursor.keeping_locks();
        }
        self.run_on_all(id, || ShardWork::Clear(cursor.clone()));
    }

    fn apply_usage(
        &mut self,
        shard: ShardId,
        notes: &mut UsageNotes,
        id: JobId,
        coverage: &mut Coverage,
    ) -> u32 {
        if shard != self.own() {
            let job = ShardJob::new(self.link, id, ShardWork::Usage(std::mem::take(notes)));
            self.context.host.send(shard.0, LinkMessage::RunJob(job));
            return 1;
        }
        let now = self.context.moment.now;
        self.context.shard.apply_usage(notes, now, |note, is_found| coverage.count(note, is_found));
        notes.evicted.clear();
        notes.read.clear();
        0
    }

    fn memory_limit(&self) -> u64 {
        self.context.shard.memory_limit()
    }

    fn take_reads(&self) -> Vec<ReadNote> {
        self.replication.replica_reads.take()
    }

    fn next_mark(&mut self) -> CopyMark {
        self.replication.copy_ids.next_mark()
    }

    fn authority(&mut self, history: HistoryId) -> u64 {
        self.replication.copy_ids.authority(history)
    }

    fn note_history(&self, history: HistoryId) {
        self.replication.losses.note_history(history, &self.context.shard.node_stats());
    }

    fn note_too_large(&self) {
        self.replication.losses.note_too_large();
    }

    fn relay_request(&self) -> RelayRequest {
        self.replication.absent_peers.relay_request(self.replication.options.node_number)
    }

    fn is_semi_sync(&self) -> bool {
        self.is_semi_sync
    }

    fn observe_flushed(&mut self, version: Version) {
        self.context.shard.observe_flushed(version);
    }
}

impl LinkShards<'_, '_> {
    fn run_on_all(&mut self, id: JobId, work: impl Fn() -> ShardWork) {
        for shard in 0..self.count() {
            let job = ShardJob::new(self.link, id, work());
            if shard == self.own().0 {
                self.jobs.push_back((shard, job));
            } else {
                self.context.host.send(shard, LinkMessage::RunJob(job));
            }
        }
    }
}

impl WorkerLinks {
    /// Handles a message from the links of another worker.
    pub fn handle_message(
        &mut self,
        worker: u16,
        message: LinkMessage,
        context: &mut LinkContext<'_>,
    ) {
        match message {
            LinkMessage::RunJob(job) => self.jobs.push_back((worker, job)),
            LinkMessage::JobDone(job) => self.handle_job_done(&job, context),
            // Links are polled in every turn, so waking the worker was all that this message had to
            // do.
            LinkMessage::Wake => {}
        }
    }

    /// Runs the jobs for this shard, as far as this turn allows.
    pub(super) fn run_jobs(&mut self, context: &mut LinkContext<'_>) {
        while let Some((worker, mut job)) = self.jobs.pop_front() {
            if !job.run(context.shard, context.moment.now) {
                return self.jobs.push_front((worker, job));
            }
            if worker == context.number() {
                self.handle_job_done(&job, context);
            } else {
                context.host.send(worker, LinkMessage::JobDone(job));
            }
        }
    }

    fn handle_job_done(&mut self, job: &ShardJob, context: &mut LinkContext<'_>) {
        let Self { table, jobs, replication, view, .. } = self;
        let is_semi_sync = view.rule.waits;
        let entry = &mut table[job.link.index as usize];
        // The link may have closed in the meantime.
        if entry.generation != job.link.generation {
            return;
        }
        if let Some(Endpoint::Receiver { receiver, .. }) =
            entry.link.as_deref_mut().map(|link| &mut link.end)
        {
            receiver.note_job(job);
            receiver.handle_done(
                job.id,
                &mut LinkShards { link: job.link, jobs, replication, is_semi_sync, context },
            );
        }
    }
}
