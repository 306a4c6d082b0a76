//! The answers to `backup` and `restore`.

use std::path::Path;

use ringcache_monitor::admin::{BackupExtent, BackupResult, RestoreResult};
use ringcache_monitor::units::{self, counted, duration};

use super::{Answer, Background, bytes, quoted, records, sentence};

/// More places of damage are only counted.
const DAMAGE_LINES_MAX: usize = 3;

pub(super) fn backup(
    result: &BackupResult,
    since: Option<&Path>,
    background: &Background,
) -> Answer {
    let path = &result.path;
    let what = match (since, result.kind) {
        (Some(since), _) => {
            format!("{} since {}", counted(result.records, "change"), since.display())
        }
        (None, BackupExtent::Slots) => format!("{} of these slots", records(result.records)),
        (None, _) => records(result.records),
    };
    let (size, time) = (bytes(result.file_bytes), duration(result.seconds));
    let mut answer = Answer::new(format!("Backed up {what} to {path} ({size} in {time})."));
    for warning in result.warnings.iter().flatten() {
        answer.line(format!("Warning: {}", sentence(warning)));
    }
    if background.cluster.is_some() {
        answer.next_step(
            "`ringcache-bridge backup` saves the whole cluster; this file has only the records of \
             one node",
        );
    } else if since.is_some() {
        answer.next_step("keep the earlier backups: a restore needs all of them, in order");
    } else {
        let restore = format!("`ringcached --restore {}`", quoted(path));
        answer.next_step(format!("copy it to another machine; {restore} starts a node from it"));
    }
    answer
}

pub(super) fn restore(result: &RestoreResult, background: &Background) -> Answer {
    let files = match &result.files[..] {
        [file] => file.clone(),
        files => counted(files.len() as u64, "file"),
    };
    let (all, time) = (records(result.records), duration(result.seconds));
    let amount = match result.applied == result.records {
        true => all,
        false => format!("{} of {all}", units::count(result.applied as f64)),
    };
    let lacks_memory = result.lacks_memory();
    let has_losses = lacks_memory || result.refused > 0 || result.damaged_places > 0;
    let verb = if has_losses { "Incomplete: restored" } else { "Restored" };
    let mut answer = Answer::new(format!("{verb} {amount} from {files} in {time}."));
    for (count, label, reason) in [
        (result.no_memory, "lost", "for lack of memory"),
        (result.refused, "lost", "because the clock was set back or the file has changed"),
        (result.older, "skipped", "of which the node has the same or a newer version"),
        (result.expired, "skipped", "past the expiry time"),
    ] {
        if count > 0 {
            answer.row(label, format!("{} {reason}", records(count)));
        }
    }
    if result.damaged_places > 0 {
        let places = counted(result.damaged_places, "damaged place");
        answer.row("lost", format!("{} in {places}", bytes(result.damaged_bytes)));
        let shown = result.damage.iter().take(DAMAGE_LINES_MAX);
        shown.for_each(|damage| answer.row("", damage));
    }
    for warning in result.warnings() {
        answer.line(format!("Warning: {}", sentence(warning)));
    }
    if lacks_memory {
        answer.next_step("restore again into a node with a larger -m");
    } else if result.refused > 0 {
        answer.next_step("check the clock and the file, and restore again");
    } else if result.damaged_places > 0 {
        answer.next_step("restore an intact copy too, if there is one; newer records are kept");
    } else {
        answer.next_step(format!("{} shows the records and memory", background.command("status")));
    }
    answer
}
