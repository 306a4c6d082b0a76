//! The answers to `backup` and `restore`.

use std::path::Path;

use ringcache_monitor::units::{self, counted};
use serde_json::Value;

use super::{Answer, Background, bytes, duration, items, number, quoted, records, sentence, text};

/// More places of damage are only counted.
const DAMAGE_LINES_MAX: usize = 3;

pub(super) fn backup(result: &Value, since: Option<&Path>, background: &Background) -> Answer {
    let path = text(&result["path"]);
    let what = match (since, text(&result["kind"])) {
        (Some(since), _) => {
            format!("{} since {}", counted(number(&result["records"]), "change"), since.display())
        }
        (None, "slots") => format!("{} of these slots", records(&result["records"])),
        (None, _) => records(&result["records"]),
    };
    let (size, time) = (bytes(&result["file_bytes"]), duration(&result["seconds"]));
    let mut answer = Answer::new(format!("Backed up {what} to {path} ({size} in {time})."));
    for warning in items(&result["warnings"]) {
        answer.line(format!("Warning: {}", sentence(text(warning))));
    }
    if !background.cluster.is_null() {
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

pub(super) fn restore(result: &Value, background: &Background) -> Answer {
    let has = |name: &str| number(&result[name]) > 0;
    let files = match items(&result["files"]) {
        [file] => text(file).to_owned(),
        files => counted(files.len() as u64, "file"),
    };
    let (all, time) = (records(&result["records"]), duration(&result["seconds"]));
    let amount = match result["applied"] == result["records"] {
        true => all,
        false => format!("{} of {all}", units::count(number(&result["applied"]) as f64)),
    };
    // The node reports evictions only in a warning.
    let warnings = items(&result["warnings"]);
    let lacks_memory = has("no_memory") || warnings.iter().any(|it| text(it).ends_with("raise -m"));
    let has_losses = lacks_memory || has("refused") || has("damaged_places");
    let verb = if has_losses { "Incomplete: restored" } else { "Restored" };
    let mut answer = Answer::new(format!("{verb} {amount} from {files} in {time}."));
    for (name, label, reason) in [
        ("no_memory", "lost", "for lack of memory"),
        ("refused", "lost", "because the clock was set back or the file has changed"),
        ("older", "skipped", "of which the node has the same or a newer version"),
        ("expired", "skipped", "past the expiry time"),
    ] {
        if has(name) {
            answer.row(label, format!("{} {reason}", records(&result[name])));
        }
    }
    if has("damaged_places") {
        let places = counted(number(&result["damaged_places"]), "damaged place");
        answer.row("lost", format!("{} in {places}", bytes(&result["damaged_bytes"])));
        let shown = items(&result["damage"]).iter().take(DAMAGE_LINES_MAX);
        shown.for_each(|damage| answer.row("", text(damage)));
    }
    for warning in warnings {
        answer.line(format!("Warning: {}", sentence(text(warning))));
    }
    if lacks_memory {
        answer.next_step("restore again into a node with a larger -m");
    } else if has("refused") {
        answer.next_step("check the clock and the file, and restore again");
    } else if has("damaged_places") {
        answer.next_step("restore an intact copy too, if there is one; newer records are kept");
    } else {
        answer.next_step(format!("{} shows the records and memory", background.command("status")));
    }
    answer
}
