//! Restores the records of backups on nodes with any number of workers.
//!
//! One thread reads the blocks, determines the shard of each record and distributes batches to the
//! shards' owners. At a start, the owners are dedicated threads; in a running node, they are the
//! workers. If a key exists already, the newer version wins, so a running node keeps later writes.

use std::fs::File;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::mpsc::{self, Receiver, RecvTimeoutError, SyncSender};
use std::thread;
use std::time::{Duration, Instant};

use ringcache_engine::limits::TURN_BUDGET_LOW;
use ringcache_engine::{
    BackupTimes, Expiry, InstallOutcome, Now, RecordHead, RecordKind, Seconds, Shard,
};
use ringcache_monitor::admin::RestoreResult;
use ringcache_replication::limits::IMPORT_WAIT_TIME_MAX;
use ringcache_uring::driver::execute_file_io;
use ringcache_worker::clock::Clock;
use ringcache_worker::tasks::{PendingResult, Stopped, TaskSender};
use serde_json::json;

use super::file::{Backup, Block, CheckMode, CheckedBackup};
use super::format::{BackupFileKind, Codec};
use super::{BackupError, BackupProgress, FileFault};
use crate::limits::{RESTORE_BATCHES_AHEAD, RESTORE_PAUSE, RESTORE_STEP_BYTES};

/// Counts the records of a restore by outcome.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RestoreCounts {
    /// Stored, deleted, touched or flushed.
    pub applied: u64,
    /// Skipped, because the node has the same or a newer version.
    pub older: u64,
    /// Skipped, because they have expired.
    pub expired: u64,
    /// Not stored for lack of memory.
    pub no_memory: u64,
    /// Refused although the file was checked: the clock was set back, or the file is being
    /// modified.
    pub refused: u64,
}

impl RestoreCounts {
    fn add(&mut self, other: &RestoreCounts) {
        self.applied += other.applied;
        self.older += other.older;
        self.expired += other.expired;
        self.no_memory += other.no_memory;
        self.refused += other.refused;
    }

    fn count(&mut self, installed: InstallOutcome) {
        match installed {
            InstallOutcome::Applied => self.applied += 1,
            InstallOutcome::Older => self.older += 1,
            InstallOutcome::Expired => self.expired += 1,
            InstallOutcome::NoMemory | InstallOutcome::TryAgain => self.no_memory += 1,
            InstallOutcome::WrongShard(shard) => panic!("misrouted a record of shard {}", shard.0),
        }
    }
}

/// Opens and checks backups that are to be restored in this order: a full backup or one of a range
/// of slots, followed by the incremental ones that continue it. `on_progress` works as in
/// [`Backup::check`], with the bytes of all files.
///
/// Errors: the first problem with any of the files. Then none of them may be restored.
pub fn check_all(
    paths: &[PathBuf],
    mode: CheckMode,
    mut on_progress: impl FnMut(u64, u64) -> bool,
) -> Result<Vec<CheckedBackup>, BackupError> {
    let files = paths.iter().map(|path| Backup::open(path, mode)).collect::<Result<Vec<_>, _>>()?;
    let mut before = None;
    for file in &files {
        let Some(header) = file.header() else { continue };
        if mode == CheckMode::Strict
            && header.kind == BackupFileKind::Changes
            && before != Some(header.base)
        {
            return Err(BackupError::at(file.path())(FileFault::Base { base: header.base }));
        }
        before = Some(header.identity);
    }
    let total = files.iter().map(Backup::bytes).sum();
    let mut done = 0;
    let mut checked = Vec::new();
    for file in files {
        let bytes = file.bytes();
        checked.push(file.check(mode, |bytes| on_progress(done + bytes, total))?);
        done += bytes;
    }
    Ok(checked)
}

/// Returns the total size of the records in all files.
pub fn record_bytes(files: &[CheckedBackup]) -> u64 {
    files.iter().map(|file| file.totals.bytes).sum()
}

/// Estimates how many keys each of `shards` shards receives from the files.
fn keys_per_shard(files: &[CheckedBackup], shards: u16) -> u64 {
    let records =
        files.iter().flat_map(|file| &file.blocks).map(|block| u64::from(block.head.records));
    records.sum::<u64>() / u64::from(shards)
}

/// Durations of the two phases of a restore.
#[derive(Clone, Copy, Debug)]
pub struct RestoreDurations {
    /// Time to check all files.
    pub check: Duration,
    /// Time to install all records.
    pub install: Duration,
}

/// How a node may differ from its backup after a restore.
#[derive(Clone, Debug)]
pub struct RestoreCaveats {
    /// Records that it has evicted during the restore.
    pub evicted: u64,
    /// All differences, as clauses for the operator.
    pub warnings: Vec<String>,
}

/// Returns the result of a restore, and logs it.
pub fn report(
    files: &[CheckedBackup],
    counts: RestoreCounts,
    RestoreCaveats { evicted, warnings }: RestoreCaveats,
    took: RestoreDurations,
) -> RestoreResult {
    let bytes = record_bytes(files);
    let seconds = (took.check + took.install).as_secs_f64();
    let result = RestoreResult {
        files: files.iter().map(|file| file.backup.path().display().to_string()).collect(),
        records: files.iter().map(|file| file.totals.records).sum(),
        record_bytes: bytes,
        applied: counts.applied,
        older: counts.older,
        expired: counts.expired,
        no_memory: counts.no_memory,
        refused: counts.refused,
        evicted: Some(evicted),
        damaged_places: files.iter().map(|file| file.losses.regions).sum(),
        damaged_bytes: files.iter().map(|file| file.losses.bytes).sum(),
        damage: files.iter().flat_map(|file| &file.losses.shown).cloned().collect(),
        check_seconds: took.check.as_secs_f64(),
        seconds,
        bytes_per_second: (bytes as f64 / seconds) as u64,
        warnings: Some(warnings),
    };
    tracing::info!(result = %json!(result), "backup restored");
    result.warnings().iter().for_each(|warning| tracing::warn!("restore: {warning}"));
    result
}

/// Installs checked files in shards that have no worker yet, with one thread per shard.
///
/// Errors: a file has changed since it was checked; records installed before that remain.
pub fn into_shards(
    files: &[CheckedBackup],
    shards: &mut [Shard],
    clock: &Clock,
    flash_files: &[File],
) -> Result<RestoreCounts, BackupError> {
    let count = shards.len() as u16;
    let keys = keys_per_shard(files, count);
    let maintain = |shard: &mut Shard| maintain_alone(shard, flash_files, clock.now());
    thread::scope(|scope| {
        let (senders, owners): (Vec<_>, Vec<_>) = shards
            .iter_mut()
            .map(|shard| {
                let (sender, batches) = mpsc::sync_channel::<Batch>(RESTORE_BATCHES_AHEAD);
                let thread = thread::Builder::new().name(format!("restore-{}", shard.id().0));
                let own = move || {
                    let mut counts = RestoreCounts::default();
                    let now = clock.now();
                    shard.fill(keys, now, |shard| {
                        while let Some(mut batch) = next_batch(&batches, shard, &maintain) {
                            batch.install_all(shard, clock, &maintain, &mut counts);
                        }
                    });
                    shard.mark_idle();
                    counts
                };
                let started = thread.spawn_scoped(scope, own);
                (sender, started.expect("a thread can be started before the first connection"))
            })
            .unzip();
        let mut threads = RestoreThreads(senders);
        let flush = pending_flush(files);
        let distributed =
            files.iter().try_for_each(|file| distribute(file, flush, count, &mut threads));
        drop(threads);
        let mut counts = RestoreCounts::default();
        owners
            .into_iter()
            .for_each(|owner| counts.add(&owner.join().expect("a panic ends the process")));
        distributed.map(|()| counts)
    })
}

/// Waits for the next batch of a shard; returns `None` after the last one. Other shards may need
/// memory that this shard holds, and its next batch may only follow after all of theirs, so it
/// evicts for them while it waits.
fn next_batch(
    batches: &Receiver<Batch>,
    shard: &mut Shard,
    maintain: &impl Fn(&mut Shard) -> bool,
) -> Option<Batch> {
    let mut pause = Duration::ZERO;
    loop {
        match batches.recv_timeout(pause) {
            Ok(batch) => return Some(batch),
            Err(RecvTimeoutError::Disconnected) => return None,
            Err(RecvTimeoutError::Timeout) => {
                let has_more = maintain(shard);
                pause = if has_more { Duration::ZERO } else { RESTORE_PAUSE };
            }
        }
    }
}

/// Does the background work and the I/O of a shard without a worker. Returns whether work is left.
pub fn maintain_alone(shard: &mut Shard, flash_files: &[File], now: Now) -> bool {
    let has_more = shard.maintain(now) | shard.pack_alone(now) | shard.poll_flash(now);
    while let Some(io) = shard.next_flash_io() {
        let (io, result) = execute_file_io(flash_files, io);
        shard.finish_flash_io(io, &result, now);
    }
    shard.poll_flash(now) | shard.take_flash_progress() || has_more
}

/// Installs checked files in a running node. `on_progress` receives the progress, and returns false
/// to cancel the restore.
///
/// Errors: the node is stopping, or `on_progress` has returned false; records installed before that
/// remain.
pub fn into_node(
    files: &[CheckedBackup],
    tasks: &TaskSender,
    on_progress: &mut dyn FnMut(BackupProgress) -> bool,
) -> Result<RestoreCounts, BackupError> {
    let workers = tasks.workers();
    let keys = keys_per_shard(files, workers);
    for worker in 0..workers {
        while !tasks.run_on(worker, move |context| context.shard.reserve(keys, context.now))? {}
    }
    let mut owners = Workers {
        tasks,
        pending: (0..workers).map(|_| None).collect(),
        counts: RestoreCounts::default(),
        done_bytes: 0,
        total_bytes: record_bytes(files),
        on_progress,
    };
    let flush = pending_flush(files);
    files.iter().try_for_each(|file| distribute(file, flush, workers, &mut owners))?;
    owners.finish()
}

/// Installs batches in their shards.
trait BatchSink {
    fn send(&mut self, shard: u16, batch: Batch) -> Result<(), BackupError>;
}

/// The delayed flush that was pending at the end of the last backup. It also applies to the records
/// of earlier backups, which were taken before the flush was requested.
fn pending_flush(files: &[CheckedBackup]) -> Option<Expiry> {
    files.last()?.flush
}

/// Reads the blocks of a file and distributes their records.
fn distribute(
    file: &CheckedBackup,
    flush: Option<Expiry>,
    shards: u16,
    sink: &mut impl BatchSink,
) -> Result<(), BackupError> {
    let taken = file.backup.header().map_or(0, |header| header.unix_millis / 1000);
    let times = BackupTimes { taken: Seconds(u32::try_from(taken).unwrap_or(u32::MAX)), flush };
    for block in &file.blocks {
        // Verified again, because another process can change the mapped file, and records are
        // installed without checking their checksums.
        file.backup.verify(block).map_err(BackupError::at(file.backup.path()))?;
        let bytes = BlockBytes::of(&file.backup, block)?;
        let mut offsets: Vec<Vec<u32>> = vec![Vec::new(); usize::from(shards)];
        let mut at = 0;
        let records = bytes.get();
        while at < records.len() {
            let head = RecordHead::read(&records[at..]).expect("it was checked");
            // A flush has no key, and any shard can apply it.
            let shard =
                if head.kind == RecordKind::Flush { 0 } else { head.hash().shard(shards).0 };
            offsets[usize::from(shard)].push(at as u32);
            at += head.total;
        }
        for (shard, offsets) in (0..).zip(offsets).filter(|(_, offsets)| !offsets.is_empty()) {
            sink.send(shard, Batch { bytes: bytes.clone(), times, offsets, next: 0 })?;
        }
    }
    Ok(())
}

/// The records of a block: mapped, or decompressed.
#[derive(Clone)]
enum BlockBytes {
    Mapped(Arc<Backup>, Block),
    Decompressed(Arc<[u8]>),
}

impl BlockBytes {
    fn of(backup: &Arc<Backup>, block: &Block) -> Result<Self, BackupError> {
        if block.head.codec == Codec::None {
            return Ok(Self::Mapped(Arc::clone(backup), *block));
        }
        let records = backup.records(block).map_err(BackupError::at(backup.path()))?;
        Ok(Self::Decompressed(records.into_owned().into()))
    }

    fn get(&self) -> &[u8] {
        match self {
            BlockBytes::Mapped(backup, block) => backup.payload(block),
            BlockBytes::Decompressed(bytes) => bytes,
        }
    }
}

/// Records of one shard, and how many of them are installed.
struct Batch {
    bytes: BlockBytes,
    times: BackupTimes,
    offsets: Vec<u32>,
    next: usize,
}

impl Batch {
    /// Installs records until `bytes_max` bytes are reached or the turn's memory budget is low.
    /// Returns the number of bytes installed.
    fn install_some(
        &mut self,
        shard: &mut Shard,
        now: Now,
        bytes_max: usize,
        counts: &mut RestoreCounts,
    ) -> usize {
        let bytes = self.bytes.get();
        let mut done = 0;
        while let Some(&offset) = self.offsets.get(self.next) {
            if done >= bytes_max || shard.turn_budget() < TURN_BUDGET_LOW {
                break;
            }
            let installed = shard.restore(&bytes[offset as usize..], self.times, now);
            if let Ok((InstallOutcome::TryAgain, _)) = installed {
                break;
            }
            self.next += 1;
            match installed {
                Ok((installed, total)) => {
                    counts.count(installed);
                    done += total;
                }
                Err(error) => {
                    counts.refused += 1;
                    tracing::error!(%error, "cannot restore a record from a verified backup");
                }
            }
        }
        done
    }

    fn is_done(&self) -> bool {
        self.next == self.offsets.len()
    }

    /// Installs the whole batch in a shard that has no readers yet.
    fn install_all(
        &mut self,
        shard: &mut Shard,
        clock: &Clock,
        maintain: &impl Fn(&mut Shard) -> bool,
        counts: &mut RestoreCounts,
    ) {
        while !self.is_done() {
            self.install_some(shard, clock.now(), usize::MAX, counts);
            maintain(shard);
        }
    }
}

/// The dedicated threads that own the shards during a restore at the start.
struct RestoreThreads(Vec<SyncSender<Batch>>);

impl BatchSink for RestoreThreads {
    fn send(&mut self, shard: u16, batch: Batch) -> Result<(), BackupError> {
        self.0[usize::from(shard)].send(batch).map_err(|_| BackupError::Stopped(Stopped))
    }
}

/// The workers of a running node. Each one has at most one batch at a time, so that a touch is
/// applied after the value that it refers to. Meanwhile the next batch is prepared.
struct Workers<'a> {
    tasks: &'a TaskSender,
    pending: Vec<Option<PendingResult<StepResult>>>,
    counts: RestoreCounts,
    done_bytes: u64,
    total_bytes: u64,
    on_progress: &'a mut dyn FnMut(BackupProgress) -> bool,
}

/// The result of a task. It returns the batch if records remain to be installed.
struct StepResult {
    batch: Option<Batch>,
    bytes: usize,
    counts: RestoreCounts,
    awaits_replicas: bool,
}

impl Workers<'_> {
    fn start(&mut self, shard: u16, mut batch: Batch) {
        let pending = self.tasks.start(shard, move |context| {
            let mut counts = RestoreCounts::default();
            let bytes =
                batch.install_some(context.shard, context.now, RESTORE_STEP_BYTES, &mut counts);
            let batch = Some(batch).filter(|batch| !batch.is_done());
            StepResult { batch, bytes, counts, awaits_replicas: context.delays_restore }
        });
        self.pending[usize::from(shard)] = Some(pending);
    }

    /// Waits for the replicas of a shard, but only briefly, so that none can stop a restore.
    fn await_replicas(&self, shard: u16) -> Result<(), Stopped> {
        let started = Instant::now();
        while started.elapsed() < IMPORT_WAIT_TIME_MAX
            && self.tasks.run_on(shard, |context| context.delays_restore)?
        {
            thread::sleep(RESTORE_PAUSE);
        }
        Ok(())
    }

    /// Waits until a shard has installed all records that were sent to it.
    fn await_batch(&mut self, shard: u16) -> Result<(), BackupError> {
        while let Some(pending) = self.pending[usize::from(shard)].take() {
            let StepResult { batch, bytes, counts, awaits_replicas } = pending.wait()?;
            self.counts.add(&counts);
            self.done_bytes += bytes as u64;
            if awaits_replicas {
                self.await_replicas(shard)?;
            }
            if let Some(batch) = batch {
                self.start(shard, batch);
            }
        }
        let progress = BackupProgress {
            done_bytes: self.done_bytes,
            total_bytes: self.total_bytes,
            records: self.counts.applied,
        };
        if (self.on_progress)(progress) { Ok(()) } else { Err(BackupError::Cancelled) }
    }

    fn finish(mut self) -> Result<RestoreCounts, BackupError> {
        for shard in 0..self.tasks.workers() {
            self.await_batch(shard)?;
        }
        Ok(self.counts)
    }
}

impl BatchSink for Workers<'_> {
    fn send(&mut self, shard: u16, batch: Batch) -> Result<(), BackupError> {
        self.await_batch(shard)?;
        self.start(shard, batch);
        Ok(())
    }
}
