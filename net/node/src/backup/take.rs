//! Takes a backup of a running node.
//!
//! A full backup, or one of a range of slots, walks over the index. Every key that exists during
//! the whole walk is therefore included exactly once, and the walk ends however many writes arrive.
//! Writes during the walk may or may not be included. The closing block contains the positions from
//! before the walk, so the next incremental backup, which reads the log from these positions,
//! includes them.
//!
//! A task on a shard's owner copies up to 64 KiB of records, which this thread checks and writes as
//! blocks. The complete file is synced and renamed. For `ringcache-bridge backup`, the node sends
//! such files to the operator's connection instead (`admin/backup/parts.rs`).

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use ringcache_engine::limits::SLOTS;
use ringcache_engine::{Engine, LogCursor, Slot, SlotCursor, SlotSet, Version};
use ringcache_monitor::admin::{BackupExtent, BackupResult};
use ringcache_uring::driver::IoInterface;
use ringcache_worker::backup_state::Backups;
use ringcache_worker::clock::Clock;
use ringcache_worker::identity;
use ringcache_worker::tasks::{ShardContext, TaskSender};
use serde_json::json;

use super::file::{Backup, CheckMode};
use super::format::{BackupFileKind, BackupHeader, Closing};
use super::walk::{self, Walk};
use super::{BackupError, BackupProgress, BackupSummary, BackupWriter, FileFault, replace};

/// The parts of a node that a backup needs.
pub struct BackupSource<'a> {
    /// Provides the total size of the records.
    pub engine: &'a Engine,
    /// Copies the records on the workers.
    pub tasks: &'a TaskSender,
    /// The state of earlier backups.
    pub backups: &'a Arc<Backups>,
    /// Provides the timestamps of the file.
    pub clock: &'a Clock,
    /// Whether the log has everything that an incremental backup needs.
    pub logs_changes: bool,
    /// Whether replicas read the log too.
    pub replicates: bool,
    /// With io_uring, the file is written with direct I/O.
    pub io: IoInterface,
}

impl BackupSource<'_> {
    /// Size of all records of the node.
    pub fn record_bytes(&self) -> u64 {
        self.engine.node_stats().bytes + self.engine.compression_stats().saved_bytes
    }
}

/// The request for a backup.
#[derive(Clone, Debug)]
pub struct BackupRequest {
    /// Path of the new file.
    pub path: PathBuf,
    /// Which records to include.
    pub kind: BackupKind,
    /// The slots that a full backup reads. A node of a cluster may have outdated records of others.
    pub slots: Arc<SlotSet>,
    /// Whether an incremental backup may continue this one. It would miss the records of slots
    /// that are moving here.
    pub is_base: bool,
    /// Whether to compress with LZ4 where that saves space.
    pub compresses: bool,
}

/// Which records a backup includes.
#[derive(Clone, Debug)]
pub enum BackupKind {
    /// All live records.
    Whole,
    /// The records of an inclusive range of slots.
    Slots(Slot, Slot),
    /// The changes since the backup in this file.
    Since(PathBuf),
}

/// Takes a backup. The result contains the path and totals. `on_progress` receives the progress,
/// and `confirm` is called before the file gets its name.
///
/// Errors: another backup is running; the file cannot be written; the log no longer contains all
/// changes since the earlier backup; the node is stopping; those of `on_progress` and `confirm`.
/// After an error, no file is left.
pub fn take(
    request: &BackupRequest,
    source: &BackupSource<'_>,
    mut on_progress: impl FnMut(BackupProgress) -> Result<(), BackupError> + Send,
    confirm: impl FnOnce() -> Result<(), BackupError>,
) -> Result<BackupResult, BackupError> {
    let (started, tasks) = (Instant::now(), source.tasks);
    let permit = source.backups.begin().ok_or(BackupError::Busy)?;
    let plan = Plan::make(request, source)?;
    let at = BackupError::at(&request.path);
    let output = replace::create(&request.path, plan.header.identity, source.io).map_err(&at)?;
    let mut writer = BackupWriter::new(output, &plan.header, request.compresses)
        .map_err(|error| at(error.into()))?;
    let walks = (0..tasks.workers()).map(|shard| plan.walk_of(shard, &request.slots)).collect();
    let written = walk::write_all(tasks, walks, &mut writer, |writer| {
        let (totals, total_bytes) = (writer.totals(), plan.expected_bytes);
        on_progress(BackupProgress {
            done_bytes: totals.bytes,
            total_bytes,
            records: totals.records,
        })
    });
    let positions = written.map_err(|error| match error {
        BackupError::Records(fault) => at(fault),
        other => other,
    })?;
    confirm()?;
    let now = source.clock.now().unix_millis;
    let (written, output) = writer.close(positions.clone(), now).map_err(&at)?;
    output.commit().map_err(|error| at(error.into()))?;
    if plan.header.kind != BackupFileKind::Slots {
        keep_log_since(source, &positions)?;
    }
    let result = report(request, &plan.header, written, started.elapsed());
    permit.note(&result);
    tracing::info!(result = %json!(result), "backup taken");
    Ok(result)
}

fn report(
    request: &BackupRequest,
    header: &BackupHeader,
    written: BackupSummary,
    took: Duration,
) -> BackupResult {
    let kind = match header.kind {
        BackupFileKind::Whole => BackupExtent::Whole,
        BackupFileKind::Slots => BackupExtent::Slots,
        BackupFileKind::Changes => BackupExtent::Changes,
    };
    let seconds = took.as_secs_f64();
    BackupResult {
        path: request.path.display().to_string(),
        kind,
        identity: format!("{:016x}", header.identity),
        records: written.totals.records,
        record_bytes: written.totals.bytes,
        file_bytes: written.file_bytes,
        digest: format!("{:016x}", written.totals.digest),
        seconds,
        bytes_per_second: (written.file_bytes as f64 / seconds) as u64,
        cluster_slots: None,
        warnings: None,
    }
}

/// Makes the log keep the changes for the next incremental backup, within its size limits.
fn keep_log_since(source: &BackupSource<'_>, positions: &[Version]) -> Result<(), BackupError> {
    (0..).zip(positions).for_each(|(shard, position)| source.backups.follow(shard, *position));
    let (backups, replicates) = (Arc::clone(source.backups), source.replicates);
    source.tasks.run_on_all(move |context| follow(&backups, replicates, context))?;
    Ok(())
}

/// Makes a shard keep the log for the next incremental backup. Replicating nodes do this elsewhere,
/// because their replicas may need more of the log.
fn follow(backups: &Backups, replicates: bool, context: &mut ShardContext<'_>) {
    if !replicates {
        context.shard.set_followed(backups.followed(context.number));
    }
}

/// Everything that is decided before the first record is read.
struct Plan {
    header: BackupHeader,
    /// The position of each shard before the walk.
    start_positions: Vec<Version>,
    /// Expected size of the records; 0 if unknown.
    expected_bytes: u64,
}

impl Plan {
    fn make(request: &BackupRequest, source: &BackupSource<'_>) -> Result<Self, BackupError> {
        let earlier = match &request.kind {
            BackupKind::Since(path) => Some(earlier(path, source)?),
            _ => None,
        };
        let (backups, replicates) = (Arc::clone(source.backups), source.replicates);
        let start_positions = source.tasks.run_on_all(move |context| {
            let position = context.shard.position();
            if backups.followed(context.number).is_none() {
                backups.follow(context.number, position);
            }
            follow(&backups, replicates, context);
            position
        })?;
        let last = Slot(SLOTS as u16 - 1);
        let (kind, first, last) = match request.kind {
            BackupKind::Whole => (BackupFileKind::Whole, Slot(0), last),
            BackupKind::Slots(first, last) => (BackupFileKind::Slots, first, last),
            BackupKind::Since(_) => (BackupFileKind::Changes, Slot(0), last),
        };
        let live_bytes = source.record_bytes();
        let expected_bytes = match kind {
            BackupFileKind::Whole => live_bytes,
            BackupFileKind::Slots => {
                (u128::from(live_bytes) * u128::from(last.0 - first.0 + 1) / SLOTS as u128) as u64
            }
            BackupFileKind::Changes => 0,
        };
        let (base, since) =
            earlier.unwrap_or_else(|| (0, vec![Version::ZERO; start_positions.len()]));
        let header = BackupHeader {
            kind,
            identity: identity::random_word(),
            base,
            history: if request.is_base {
                source.backups.history()
            } else {
                identity::random_word()
            },
            unix_millis: source.clock.now().unix_millis,
            first,
            last,
            since,
        };
        Ok(Self { header, start_positions, expected_bytes })
    }

    fn walk_of(&self, shard: u16, slots: &Arc<SlotSet>) -> Walk {
        let (start, since) =
            (self.start_positions[usize::from(shard)], self.header.since[usize::from(shard)]);
        match self.header.kind {
            BackupFileKind::Changes => Walk::Log(Box::new(LogCursor::new(since).without_locks())),
            _ => Walk::Slots(SlotCursor::all().only(Arc::clone(slots)), start),
        }
    }
}

/// Returns the identity and the positions of the backup that is to be continued.
fn earlier(path: &Path, source: &BackupSource<'_>) -> Result<(u64, Vec<Version>), BackupError> {
    if !source.logs_changes {
        return Err(BackupError::NotInLog("this node does not log changes (--log-changes)"));
    }
    let file = Backup::open(path, CheckMode::Strict)?;
    let Closing { positions, .. } = file.closing()?;
    let header = file.header().expect("only salvage opens files without one");
    let fault = if header.kind == BackupFileKind::Slots {
        FileFault::Slots
    } else if header.history != source.backups.history()
        || positions.len() != usize::from(source.tasks.workers())
    {
        FileFault::History
    } else {
        return Ok((header.identity, positions));
    };
    Err(BackupError::at(path)(fault))
}
