//! Asks an operator at a terminal before a setting ends the running locks.

use ringcache_cluster::locks::LockPause;
use ringcache_cluster::settings::{self, SettingValues};
use ringcache_cluster::status::ClusterStatus;
use ringcache_cluster::{Settings, timing};
use ringcache_monitor::admin::AdminRequest;
use serde::Deserialize;

use crate::connection::NodeConnection;
use crate::error::RequestError;
use crate::printer::Printer;

/// Returns at once unless a person reads the output and can answer.
///
/// Errors: the operator has declined, or the node does not answer.
pub fn ask(
    (name, value): (&str, &str),
    connect: impl FnOnce() -> Result<NodeConnection, RequestError>,
    printer: &Printer,
) -> Result<(), RequestError> {
    if !printer.can_ask() {
        return Ok(());
    }
    let status = connect()?.execute(&AdminRequest::ClusterStatus {}, printer)?;
    let present = ClusterStatus::deserialize(&status)?.into_formed().map(|it| it.settings);
    let Some(seconds) = present.and_then(|it| pause_of_all(&it, name, value)) else {
        return Ok(());
    };
    let question = format!("This ends all locks, and grants none for {seconds} s. Continue?");
    match printer.confirm(&question)? {
        true => Ok(()),
        false => {
            Err(RequestError::Failed(format!("{name} is unchanged; --yes skips the question")))
        }
    }
}

/// The seconds for which a change pauses locks that exist. The node reports an invalid value.
fn pause_of_all(present: &SettingValues, name: &str, value: &str) -> Option<u64> {
    let mut before = Settings::default();
    for (name, value) in present.iter() {
        // A setting of a newer version is unknown here.
        _ = settings::set(&mut before, name, &value);
    }
    let mut after = before.clone();
    settings::set(&mut after, name, value).ok()?;
    let (pause, ttl_max) = LockPause::of_change(&before, &after)?;
    let ends_locks = pause == LockPause::All && before.fields.has_locks();
    ends_locks.then(|| timing::quiet_time(ttl_max).as_secs() + 1)
}
