//! The `backup` and `restore` commands of an operator.
//!
//! - `parts`: backups that are sent to another program.
//! - `scope`: whether the node has all records that a backup should contain.

pub(super) mod parts;
pub(super) mod scope;

use std::path::PathBuf;
use std::time::Instant;

use ringcache_cluster::SlotRange;
use ringcache_engine::Slot;
use ringcache_engine::limits::SLOTS;
use ringcache_monitor::admin::{BackupResult, ProgressLine, RestoreResult};
use ringcache_worker::tasks::TaskSender;
use scope::{Scope, ScopeContext};

use super::{AdminError, ProgressSink};
use crate::backup::caveats::PastChanges;
use crate::backup::file::CheckMode;
use crate::backup::restore::{RestoreDurations, check_all, into_node, report};
use crate::backup::take::{BackupKind, BackupRequest, BackupSource};
use crate::backup::{BackupError, BackupProgress, take};
use crate::cluster::Holding;
use crate::limits::RESTORE_FILES_MAX;

impl From<BackupError> for AdminError {
    fn from(error: BackupError) -> Self {
        Self::new(error)
    }
}

/// Returns a function that reports the progress of a `phase` to the operator. It returns false if
/// the operator has disconnected.
fn progress_reporter(
    phase: &str,
    sink: &mut ProgressSink<'_>,
) -> impl FnMut(BackupProgress) -> bool + Send {
    move |progress| {
        let BackupProgress { done_bytes, total_bytes, records } = progress;
        let line = || ProgressLine {
            phase: phase.to_owned(),
            done_bytes,
            total_bytes,
            records,
            waits_for: None,
        };
        sink.report(line).is_ok()
    }
}

/// Converts the first and last slot of each range.
///
/// Errors: there is no range; they overlap, are out of order or exceed the slots.
fn slot_ranges(slots: &[(u16, u16)]) -> Result<Vec<SlotRange>, AdminError> {
    let is_ordered = !slots.is_empty() && slots.is_sorted_by(|one, next| one.1 < next.0);
    let range = |&(first, last): &(u16, u16)| SlotRange::between(first, last.checked_add(1)?);
    let ranges: Option<Vec<_>> = slots.iter().map(range).collect();
    ranges
        .filter(|_| is_ordered)
        .ok_or_else(|| AdminError::new(format!("slots are 0 to {}, in order", SLOTS - 1)))
}

pub(super) fn take(
    source: &BackupSource<'_>,
    context: ScopeContext<'_>,
    sink: &mut ProgressSink<'_>,
    path: PathBuf,
    slots: Option<(u16, u16)>,
    since: Option<PathBuf>,
    compresses: bool,
) -> Result<BackupResult, AdminError> {
    let kind = match (slots, since) {
        (None, None) => BackupKind::Whole,
        (None, Some(path)) => BackupKind::Since(path),
        (Some((first, last)), None) => BackupKind::Slots(Slot(first), Slot(last)),
        (Some(_), Some(_)) => {
            return Err(AdminError::new("slots cannot be combined with since"));
        }
    };
    let wanted = slot_ranges(&[slots.unwrap_or((0, SLOTS as u16 - 1))])?;
    let with_remedy = |error| match error {
        BackupError::Incomplete(_) if context.cluster.is_some() => {
            AdminError::new(format!("{error}. `ringcache-bridge backup` saves the whole cluster"))
        }
        other => other.into(),
    };
    let scope = Scope::begin(context, &wanted).map_err(with_remedy)?;
    if scope.slots.is_empty() {
        let reason = "this node's group has none of the slots".to_owned();
        return Err(with_remedy(BackupError::Incomplete(reason)));
    }
    let is_base = !scope.holding().is_some_and(Holding::was_receiving);
    let request = BackupRequest { path, kind, slots: scope.slots.clone(), is_base, compresses };
    let (mut report, mut doubt) = (progress_reporter("backup", sink), None);
    let on_progress = |progress| {
        scope.check()?;
        report(progress).then_some(()).ok_or(BackupError::Cancelled)
    };
    // A doubt is only a warning, because this is how records are saved from a broken cluster.
    let confirm = || scope.doubt().map(|found| doubt = found);
    let mut result = take::take(&request, source, on_progress, confirm).map_err(with_remedy)?;
    if scope.holding().is_some() {
        let slots = scope.slots.len() as usize;
        let part = (slots < SLOTS)
            .then(|| format!("this file is only a part of the cluster: {slots} of {SLOTS} slots"));
        result.cluster_slots = Some(slots as u16);
        result.warnings = Some(part.into_iter().chain(doubt.map(str::to_owned)).collect());
    }
    Ok(result)
}

pub(super) fn restore(
    tasks: &TaskSender,
    sink: &mut ProgressSink<'_>,
    paths: &[PathBuf],
    salvage: bool,
) -> Result<RestoreResult, AdminError> {
    if paths.is_empty() || paths.len() > RESTORE_FILES_MAX {
        return Err(AdminError::new(format!("a restore takes 1 to {RESTORE_FILES_MAX} files")));
    }
    let started = Instant::now();
    let mode = if salvage { CheckMode::Salvage } else { CheckMode::Strict };
    let mut on_progress = progress_reporter("check", sink);
    let files = check_all(paths, mode, move |done_bytes, total_bytes| {
        on_progress(BackupProgress { done_bytes, total_bytes, records: 0 })
    })?;
    let check = started.elapsed();
    let before = past_changes(tasks)?;
    before.check_flush(&files)?;
    let counts = into_node(&files, tasks, &mut progress_reporter("restore", sink))?;
    let took = RestoreDurations { check, install: started.elapsed() - check };
    let caveats = past_changes(tasks)?.caveats(before, &files, counts);
    Ok(report(&files, counts, caveats, took))
}

fn past_changes(tasks: &TaskSender) -> Result<PastChanges, BackupError> {
    (0..tasks.workers()).try_fold(PastChanges::default(), |changes, worker| {
        Ok(changes.merge(tasks.run_on(worker, |context| PastChanges::of(context.shard))?))
    })
}
