//! Copies the records of all shards into a backup, in steps that workers run between requests.

use std::io::Write;
use std::ops::ControlFlow;
use std::{mem, panic, thread};

use ringcache_engine::{
    LargeRecord, LogCursor, LogStep, SlotCursor, Version, head_to_unix_time, records_to_unix_time,
};
use ringcache_uring::sys;
use ringcache_worker::tasks::{PendingResult, ShardContext, Stopped, TaskSender};

use super::{BackupError, BackupWriter, FileFault};
use crate::limits::BACKUP_STEP_BYTES;

/// Writes the records of `walks`, which has one entry for each shard. Returns the position of each
/// shard. An error of `after_step` ends the backup.
///
/// The work is long and not urgent, so it runs on a background thread. `after_step` must
/// therefore take no lock that a worker or the cluster thread needs.
pub fn write_all<W: Write + Send>(
    tasks: &TaskSender,
    walks: Vec<Walk>,
    writer: &mut BackupWriter<W>,
    mut after_step: impl FnMut(&mut BackupWriter<W>) -> Result<(), BackupError> + Send,
) -> Result<Vec<Version>, BackupError> {
    let run = || {
        sys::run_in_background();
        let mut backup = RunningBackup { tasks, writer, after_step: &mut after_step };
        let before = unreadable_on_flash(tasks)?;
        let walked = (0..).zip(walks).map(|(shard, walk)| backup.walk(shard, walk));
        let positions = walked.collect::<Result<_, _>>()?;
        match unreadable_on_flash(tasks)? - before {
            0 => Ok(positions),
            records => Err(BackupError::Unreadable(records)),
        }
    };
    thread::scope(|scope| {
        let thread = thread::Builder::new().name("backup".to_owned()).spawn_scoped(scope, run);
        let thread = thread.map_err(|error| BackupError::Records(error.into()))?;
        thread.join().unwrap_or_else(|cause| panic::resume_unwind(cause))
    })
}

fn unreadable_on_flash(tasks: &TaskSender) -> Result<u64, Stopped> {
    let of = |worker| tasks.run_on(worker, |context| context.shard.unreadable_on_flash());
    (0..tasks.workers()).map(of).sum()
}

/// How the records of a shard are read.
pub enum Walk {
    /// From the index. The version is the shard's position before the walk.
    Slots(SlotCursor, Version),
    /// From the log.
    Log(Box<LogCursor>),
}

/// One step of a walk. It is sent to the worker empty and returns with records.
struct WalkStep {
    walk: Walk,
    records: Vec<u8>,
    large: Vec<LargeRecord>,
    end: Option<WalkEnd>,
}

/// How a walk ended.
#[derive(Clone, Copy)]
enum WalkEnd {
    /// All changes up to this position were read.
    At(Version),
    /// The log no longer contains all requested changes.
    Lost,
}

impl WalkStep {
    fn run(mut self, context: &mut ShardContext<'_>) -> Self {
        self.read(context);
        let (flush, now) = (context.shard.pending_flush(), context.now);
        records_to_unix_time(&mut self.records, flush, now);
        self.large.iter_mut().for_each(|large| head_to_unix_time(&mut large.head, flush, now));
        self
    }

    fn read(&mut self, context: &mut ShardContext<'_>) {
        self.end = match &mut self.walk {
            Walk::Slots(cursor, start) => {
                cursor.read_pinned(
                    context.shard,
                    context.now,
                    BACKUP_STEP_BYTES,
                    &mut self.records,
                    &mut self.large,
                );
                cursor.is_done().then_some(WalkEnd::At(*start))
            }
            Walk::Log(cursor) if cursor.has_lost(context.shard) => Some(WalkEnd::Lost),
            Walk::Log(cursor) => {
                match cursor.read(context.shard, context.now, BACKUP_STEP_BYTES, &mut self.records)
                {
                    LogStep::Full => None,
                    LogStep::Large(record) => {
                        self.large.push(record);
                        None
                    }
                    LogStep::CaughtUp(position) => Some(WalkEnd::At(position)),
                }
            }
        };
    }
}

struct RunningBackup<'a, W> {
    tasks: &'a TaskSender,
    writer: &'a mut BackupWriter<W>,
    after_step: &'a mut dyn FnMut(&mut BackupWriter<W>) -> Result<(), BackupError>,
}

impl<W: Write> RunningBackup<'_, W> {
    /// Reads all records of one shard and returns its position. The worker prepares the next step
    /// while this thread writes the previous one.
    fn walk(&mut self, shard: u16, walk: Walk) -> Result<Version, BackupError> {
        let mut pending = self.start(shard, walk, Vec::new());
        let mut spare = Vec::new();
        loop {
            let WalkStep { walk, mut records, large, end } = pending.wait()?;
            let next = match end {
                None => ControlFlow::Continue(self.start(shard, walk, mem::take(&mut spare))),
                Some(WalkEnd::At(position)) => ControlFlow::Break(position),
                Some(WalkEnd::Lost) => {
                    return Err(BackupError::NotInLog("the log has lost changes since then"));
                }
            };
            self.write(shard, &records, &large)?;
            records.clear();
            spare = records;
            match next {
                ControlFlow::Continue(next) => pending = next,
                ControlFlow::Break(position) => return Ok(position),
            }
        }
    }

    fn start(&self, shard: u16, walk: Walk, records: Vec<u8>) -> PendingResult<WalkStep> {
        let step = WalkStep { walk, records, large: Vec::new(), end: None };
        self.tasks.start(shard, move |context| step.run(context))
    }

    fn write(
        &mut self,
        shard: u16,
        records: &[u8],
        large: &[LargeRecord],
    ) -> Result<(), BackupError> {
        if let Err(fault) = self.write_records(shard, records, large) {
            if let FileFault::Memory { key } = &fault {
                // Removes the corrupted record, so that the next attempt succeeds.
                let key = key.clone();
                self.tasks.run_on(shard, move |context| context.shard.verify_key(&key))?;
            }
            return Err(BackupError::Records(fault));
        }
        (self.after_step)(self.writer)
    }

    fn write_records(
        &mut self,
        shard: u16,
        records: &[u8],
        large: &[LargeRecord],
    ) -> Result<(), FileFault> {
        const PADDING: [u8; 8] = [0; 8];
        if !records.is_empty() {
            self.writer.records(shard, records)?;
        }
        for record in large {
            if !record.is_intact() {
                return Err(FileFault::Memory { key: record.key().into() });
            }
            let padding = &PADDING[..usize::from(record.padding)];
            self.writer.large_record(shard, &[&record.head, record.value.bytes(), padding])?;
        }
        Ok(())
    }
}
