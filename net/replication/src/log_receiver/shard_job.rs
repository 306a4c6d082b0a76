//! Jobs that a link sends to the shards of its node.

use ringcache_engine::limits::TURN_BUDGET_LOW;
use ringcache_engine::{
    Authority, ClearCursor, CopyMark, InstallMode, InstallOutcome, Now, Shard, SourceShard,
    SweepCursor, UsageNotes, Version,
};

use crate::wire::usage::Coverage;

/// Identifies a link of a worker. The generation distinguishes links that used the same index in
/// the worker's table.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LinkId {
    /// Index in the table.
    pub index: u32,
    /// Number of links that have used this index.
    pub generation: u32,
}

/// The step of a link that a job belongs to. A step may have one job for each shard.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum JobId {
    /// Applying the frame with this sequence number.
    Frame(u64),
    /// Preparing for a full copy.
    BeginCopy,
    /// The sweep after a full copy.
    Sweep,
}

/// A job for the owner of a shard. The box is sent to that worker, and comes back when the job is
/// done.
pub struct ShardJob {
    /// The link that receives the result.
    pub link: LinkId,
    /// Identifies the job within its link.
    pub id: JobId,
    task: ShardWork,
    /// Records that were not installed for lack of memory.
    pub no_memory: u64,
    /// Records that were already corrupted when they were sent.
    pub damaged: u64,
    /// What the shard has found for the reads of the primary.
    pub coverage: Coverage,
}

/// Announces a full copy of one shard of the primary. Every shard of this node must process this
/// before the first record of the copy arrives.
#[derive(Clone, Copy, Debug)]
pub struct NewCopy {
    /// The keys that the copy covers.
    pub part: SourceShard,
    /// The mark for its records.
    pub mark: CopyMark,
    /// The source whose flushes apply from now on.
    pub authority: Authority,
    /// Approximate number of keys in each shard of this node when the copies of all parts are
    /// complete.
    pub keys: u64,
}

/// The work of a [`ShardJob`].
pub enum ShardWork {
    /// Install records.
    Install {
        /// The records, one after the other.
        records: Vec<u8>,
        /// Offset of the next one.
        at: usize,
        /// Which version of a key wins.
        mode: InstallMode,
    },
    /// Prepare for a full copy.
    BeginCopy {
        /// The full copy.
        copy: NewCopy,
        /// Progress in clearing old uses of its mark.
        cursor: SweepCursor,
    },
    /// Remove the records that a full copy did not include.
    Sweep {
        /// The keys that the copy covers.
        part: SourceShard,
        /// The mark of its records.
        mark: CopyMark,
        /// The position of the copy.
        position: Version,
        /// Progress of the sweep.
        cursor: SweepCursor,
    },
    /// Remove the records of some slots.
    Clear(ClearCursor),
    /// Follow the evictions and reads of the primary.
    Usage(UsageNotes),
}

impl ShardJob {
    /// Creates a job of `link`.
    pub fn new(link: LinkId, id: JobId, task: ShardWork) -> Box<Self> {
        Box::new(Self { link, id, task, no_memory: 0, damaged: 0, coverage: Coverage::default() })
    }

    /// Works as long as this turn allows. Returns true when the job is done.
    pub fn run(&mut self, shard: &mut Shard, now: Now) -> bool {
        match &mut self.task {
            ShardWork::BeginCopy { copy, cursor } => {
                let is_free = shard.free_mark(cursor, copy.mark);
                if is_free {
                    shard.begin_copy(copy.mark, copy.authority);
                    shard.prepare_copy(copy.part, copy.mark, copy.keys);
                }
                is_free
            }
            ShardWork::Sweep { part, mark, position, cursor } => {
                // The sweep's removals are not logged, so it invalidates all positions up to the
                // shard's clock. The clock is raised first, so that this includes the positions up
                // to that of the copy.
                shard.rise_above(*position);
                shard.sweep_unmarked(cursor, *mark, *part)
            }
            ShardWork::Usage(notes) => {
                shard.apply_usage(notes, now, |note, is_found| self.coverage.count(note, is_found));
                true
            }
            ShardWork::Clear(cursor) => shard.clear_slots(cursor),
            ShardWork::Install { records, at, mode } => {
                while *at < records.len() {
                    if !has_room(shard) {
                        return false;
                    }
                    match shard.install_in_mode(&records[*at..], *mode, now) {
                        Ok((InstallOutcome::TryAgain, _)) => return false,
                        Ok((installed, total)) => {
                            self.no_memory += u64::from(installed == InstallOutcome::NoMemory);
                            *at += total;
                        }
                        // The link's worker has checked the length of each record.
                        Err(_) => {
                            self.damaged += 1;
                            *at += ringcache_engine::record_bytes(&records[*at..])
                                .expect("whole records were sent");
                        }
                    }
                }
                true
            }
        }
    }
}

/// Whether this turn allows more records to be installed.
pub fn has_room(shard: &Shard) -> bool {
    shard.turn_budget() >= TURN_BUDGET_LOW
}
