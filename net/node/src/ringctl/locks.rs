//! `ringctl locks`: the locks of a cluster as a table or as JSON.

use std::collections::BTreeMap;
use std::process::ExitCode;

use ringcache_monitor::admin::{AdminRequest, ListedKey};
use ringcache_monitor::key_text::printable;
use ringcache_monitor::units;
use serde_json::{Value, json};

use crate::cluster::columns;
use crate::connection::{NodeConnection, RequestError};
use crate::printer::Printer;
use crate::{EXIT_FAILED, keys};

/// The error for a cluster without lock prefixes.
pub const LOCKS_ARE_OFF: &str =
    "locks are off in this cluster: switch them on with `ringctl cluster set lock-prefix lock:`";
/// More ranges of quiet slots are only in the JSON.
const SHOWN_RANGES_MAX: usize = 8;

/// The arguments of `ringctl locks`.
#[derive(Clone, Copy, clap::Args)]
pub struct LocksArgs {
    /// Stop after this many locks; 0 lists all
    #[arg(long, default_value_t = 1000, value_name = "N")]
    limit: u64,
}

impl LocksArgs {
    /// Prints the locks in the order of their keys.
    pub fn run(
        self,
        connection: &mut NodeConnection,
        json: bool,
        printer: &Printer,
    ) -> Result<ExitCode, RequestError> {
        let limit = if self.limit == 0 { u64::MAX } else { self.limit };
        // A lock whose slot moves can be listed by two nodes.
        let mut locks = BTreeMap::new();
        let collect = |keys: Vec<ListedKey>| {
            locks.extend(keys.into_iter().map(|listed| (listed.key.clone(), listed)));
            Ok(())
        };
        let result = connection.execute_listing(&AdminRequest::Locks { limit }, printer, collect);
        let mut result = result.map_err(explain)?;
        if !result.is_object() {
            return Err(RequestError::Failed(LOCKS_ARE_OFF.to_owned()));
        }
        result["listed"] = locks.len().into();
        if json {
            result["locks"] = locks.values().filter_map(to_json).collect();
            printer.result(&result);
        } else {
            let table =
                columns(["KEY", "OWNER", "TOKEN", "SECONDS LEFT"], locks.values().filter_map(row));
            let end = if table.is_empty() { "" } else { "\n" };
            printer.answer(&(table + end)).map_err(RequestError::Output)?;
            // Scripts must not mistake a remark for a lock.
            remarks(&result).iter().for_each(|remark| eprintln!("{}", printable(remark)));
        }
        Ok(ExitCode::from(if result["errors"][0].is_string() { EXIT_FAILED } else { 0 }))
    }
}

fn explain(error: RequestError) -> RequestError {
    RequestError::Failed(match error {
        RequestError::Failed(reason) if reason.starts_with("not a request") => {
            "this node's version has no locks: upgrade all nodes".to_owned()
        }
        RequestError::Failed(reason) if reason.contains("belongs to no cluster") => {
            format!("{reason}, which locks need. One node can be a cluster")
        }
        other => return other,
    })
}

fn to_json(listed: &ListedKey) -> Option<Value> {
    let (lock, key, seconds) = (listed.lock.as_ref()?, &listed.key, listed.ttl_seconds);
    Some(json!({ "key": key, "owner": lock.owner, "token": lock.token, "ttl_seconds": seconds }))
}

fn row(listed: &ListedKey) -> Option<[String; 4]> {
    let lock = listed.lock.as_ref()?;
    let owner = if lock.owner.is_empty() { "-".to_owned() } else { keys::shown(&lock.owner) };
    let seconds = listed.ttl_seconds.unwrap_or_default();
    Some([keys::shown(&listed.key), owner, lock.token.to_string(), seconds.to_string()])
}

fn remarks(result: &Value) -> Vec<String> {
    let errors = result["errors"].as_array().into_iter().flatten().filter_map(Value::as_str);
    let mut remarks: Vec<_> = errors.map(|error| format!("ringctl: {error}")).collect();
    if result["has_more"] == true {
        remarks.push("There are more locks: raise --limit.".to_owned());
    } else if result["listed"] == 0 && remarks.is_empty() {
        remarks.push("No lock is held.".to_owned());
    }
    remarks.extend(quiet_slots(result));
    remarks
}

/// Describes the field `locks` of a cluster's status, if slots are quiet.
pub fn quiet_slots(locks: &Value) -> Option<String> {
    let slots = locks["quiet_slots"].as_u64().filter(|slots| *slots > 0)?;
    let mut ranges: Vec<_> =
        locks["quiet_ranges"].as_array()?.iter().flat_map(Value::as_str).collect();
    if ranges.len() > SHOWN_RANGES_MAX {
        ranges.splice(SHOWN_RANGES_MAX.., ["..."]);
    }
    Some(format!(
        "Locks pause for about {} s: none is granted or renewed in {} ({}).",
        locks["quiet_seconds"].as_f64()? as u64 + 1,
        units::slots(slots as u16),
        ranges.join(", ")
    ))
}
