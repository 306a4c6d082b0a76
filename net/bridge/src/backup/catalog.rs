//! `list` and `prune`: the backups in one folder or S3 path, and the dates in their names.

use std::io::Write;
use std::num::{NonZeroU32, NonZeroUsize};
use std::time::Duration;

use chrono::DateTime;

use super::destination;
use super::options::StoreOptions;
use super::store::{FileStore, Location};
use super::transfer::mebibytes;
use crate::change::unix_time;
use crate::error::{Error, ErrorContext, Result};
use crate::manifest::{BackupPlan, MANIFEST, Manifest, UNFINISHED, decode_versioned};

#[derive(clap::Args)]
pub(crate) struct PlaceOptions {
    /// The directory or s3://BUCKET/PATH that contains the backups
    place: String,
    /// Timeout of one request to the object store
    #[arg(long, value_name = "SECONDS", default_value = "30")]
    timeout: NonZeroU32,
    #[command(flatten)]
    store: StoreOptions,
}

#[derive(clap::Args)]
pub(crate) struct PruneOptions {
    /// The number of complete backups to keep of each cluster
    #[arg(long, value_name = "COUNT")]
    keep: NonZeroUsize,
    /// Only print what would be deleted
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    place: PlaceOptions,
}

#[derive(Clone, Copy, PartialEq)]
enum BackupState {
    Complete,
    /// The cache lost records or was flushed meanwhile.
    Incomplete,
    /// Parts are missing or have the wrong size.
    Damaged,
    Unfinished,
}

struct ListedBackup {
    name: String,
    plan: BackupPlan,
    state: BackupState,
    records: u64,
    bytes: u64,
}

/// Replaces `{date}` and `{time}` in the name of a backup. `now` is a Unix time.
pub(super) fn with_time(name: &str, now: Duration) -> String {
    let [date, time] = ["%Y-%m-%d", "%H%M%S"].map(|format| utc(now.as_secs(), format));
    name.replace("{date}", &date).replace("{time}", &time)
}

fn utc(unix_seconds: u64, format: &str) -> String {
    let time = i64::try_from(unix_seconds).ok().and_then(|it| DateTime::from_timestamp(it, 0));
    time.unwrap_or_default().format(format).to_string()
}

/// Prints one line for each backup, the oldest first.
pub(crate) async fn list(options: &PlaceOptions) -> Result<()> {
    let mut out = std::io::stdout().lock();
    for ListedBackup { name, plan, state, records, bytes } in options.read().await? {
        let state = match state {
            BackupState::Complete => "complete",
            BackupState::Incomplete => "incomplete",
            BackupState::Damaged => "damaged",
            BackupState::Unfinished => "unfinished",
        };
        let (started, size) = (utc(plan.started_unix_seconds, "%FT%TZ"), mebibytes(bytes));
        let name = name.escape_debug();
        writeln!(out, "{started}  {state:<10} {records:>11} records {size:>13}  {name}")
            .or_stop("cannot print the list")?;
    }
    Ok(())
}

pub(crate) async fn prune(PruneOptions { keep, dry_run, place }: &PruneOptions) -> Result<()> {
    let backups = place.read().await?;
    let outdated = outdated(&backups, keep.get(), unix_time().as_secs());
    for ListedBackup { name, .. } in &outdated {
        if !dry_run {
            let removed = destination::remove(&*place.connect(Some(name))?).await;
            removed.map_err(|error| error.context(format!("cannot delete {name:?}")))?;
        }
        tracing::info!("{name:?} {} deleted", if *dry_run { "would be" } else { "is" });
    }
    tracing::info!("{} backups are kept", backups.len() - outdated.len());
    Ok(())
}

/// Those of `backups` that began before `keep` complete ones of their cluster. An unfinished one
/// stays while it can be resumed.
fn outdated(backups: &[ListedBackup], keep: usize, now: u64) -> Vec<&ListedBackup> {
    let started = |backup: &ListedBackup| backup.plan.started_unix_seconds;
    // An empty backup, or one from a machine with a wrong clock, must not displace useful ones.
    let counts = |it: &&ListedBackup| {
        it.state == BackupState::Complete && it.records > 0 && started(it) <= now
    };
    let is_outdated = |backup: &&ListedBackup| {
        let is_newer = |it: &&ListedBackup| {
            it.plan.cluster == backup.plan.cluster && started(it) > started(backup)
        };
        let may_resume = backup.state == BackupState::Unfinished
            && now.saturating_sub(started(backup)) <= RESUME_WITHIN_DEFAULT;
        !may_resume && backups.iter().filter(counts).filter(is_newer).count() >= keep
    };
    backups.iter().filter(is_outdated).collect()
}

impl PlaceOptions {
    fn connect(&self, folder: Option<&str>) -> Result<Box<dyn FileStore>> {
        let place = Location::parse(&self.place, &self.store)?;
        let timeout = Duration::from_secs(self.timeout.get().into());
        folder.into_iter().try_fold(place, Location::join)?.connect(timeout)
    }

    /// Returns the backups in the order of their start. Errors: there is none.
    async fn read(&self) -> Result<Vec<ListedBackup>> {
        let mut backups = Vec::new();
        for name in self.connect(None)?.folders().await? {
            match describe(&*self.connect(Some(&name))?, &name).await {
                Ok(backup) => backups.extend(backup),
                Err(error) if error.is_transient() => return Err(error),
                Err(error) => tracing::warn!("{name:?} is left out: {error}"),
            }
        }
        backups.sort_by_key(|backup| backup.plan.started_unix_seconds);
        match backups.is_empty() {
            true => Err(Error::fatal(format!(
                "{} has no backups: name the place that has their folders directly below it",
                self.place
            ))),
            false => Ok(backups),
        }
    }
}

/// Returns `None` if the folder has no backup.
async fn describe(store: &dyn FileStore, name: &str) -> Result<Option<ListedBackup>> {
    let name = name.to_owned();
    if let Some(text) = store.read(MANIFEST).await? {
        let (manifest, listing) = (Manifest::decode(&text)?, store.list().await?);
        let state = match manifest.check_files(|file| listing.get(file).copied()) {
            Ok(()) if manifest.flaw().is_none() => BackupState::Complete,
            Ok(()) => BackupState::Incomplete,
            Err(_) => BackupState::Damaged,
        };
        let (records, bytes) = (manifest.records(), manifest.file_bytes());
        return Ok(Some(ListedBackup { name, plan: manifest.plan, state, records, bytes }));
    }
    let Some(text) = store.read(UNFINISHED).await? else { return Ok(None) };
    let (plan, bytes) = (decode_versioned(UNFINISHED, &text)?, store.list().await?.values().sum());
    Ok(Some(ListedBackup { name, plan, state: BackupState::Unfinished, records: 0, bytes }))
}

/// A nightly job must not complete the backup of the night before.
pub(crate) const RESUME_WITHIN_DEFAULT: u64 = 6 * 3600;

#[cfg(test)]
mod tests {
    use super::BackupState::{Complete, Damaged, Incomplete, Unfinished};
    use super::*;

    #[test]
    fn names_get_the_date_and_the_time() {
        let now = Duration::from_secs(1_709_251_199);
        assert_eq!(with_time("a/{date}-{time}{x}", now), "a/2024-02-29-235959{x}");
    }

    #[test]
    fn only_complete_backups_of_the_same_cluster_outdate_others() {
        let now = RESUME_WITHIN_DEFAULT + 2;
        let all = [
            (0, "a", Unfinished, 0),
            (1, "b", Complete, 1),
            (2, "a", Complete, 1),
            (3, "a", Unfinished, 0),
            (4, "a", Complete, 1),
            (4, "a", Complete, 1),
            (5, "a", Incomplete, 1),
            (6, "a", Damaged, 1),
            (7, "a", Complete, 0),
            (now + 1, "a", Complete, 1),
        ];
        let backups = all.map(|(time, cluster, state, records)| {
            let plan = serde_json::json!({ "format": 1, "id": "", "started_unix_seconds": time,
                "cluster": cluster, "seed": "", "pieces": 1 });
            let plan = serde_json::from_value(plan).unwrap();
            ListedBackup { name: format!("{time}"), plan, state, records, bytes: 0 }
        });
        let names =
            |keep| String::from_iter(outdated(&backups, keep, now).iter().map(|it| &*it.name));
        assert_eq!([1, 2, 3, 4].map(names), ["02", "02", "0", ""]);
    }
}
