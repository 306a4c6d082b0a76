//! `ringctl locks`: the locks of a cluster as a table or as JSON.

use std::collections::BTreeMap;
use std::process::ExitCode;

use ringcache_cluster::status::{LockListing, QuietSlots};
use ringcache_monitor::admin::{AdminRequest, FailureCode, ListedKey};
use ringcache_monitor::key_text::printable;
use ringcache_monitor::units;
use serde_json::{Value, json};

use crate::cluster::columns;
use crate::connection::NodeConnection;
use crate::error::RequestError;
use crate::printer::Printer;
use crate::result::{TypedResult, amend};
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
        let request = AdminRequest::Locks { limit };
        let mut result = connection.execute_listing(&request, printer, collect).map_err(explain)?;
        let TypedResult::Locks(Some(listing)) = TypedResult::decode(&request, &result)? else {
            return Err(RequestError::Failed(LOCKS_ARE_OFF.to_owned()));
        };
        let listing = LockListing { listed: locks.len() as u64, ..listing };
        if json {
            let all: Vec<_> = locks.values().filter_map(to_json).collect();
            amend(&mut result, json!({ "listed": listing.listed, "locks": all }));
            printer.result(&result);
        } else {
            let table =
                columns(["KEY", "OWNER", "TOKEN", "SECONDS LEFT"], locks.values().filter_map(row));
            let end = if table.is_empty() { "" } else { "\n" };
            printer.answer(&(table + end)).map_err(RequestError::Output)?;
            // Scripts must not mistake a remark for a lock.
            remarks(&listing).iter().for_each(|remark| eprintln!("{}", printable(remark)));
        }
        Ok(ExitCode::from(if listing.errors.is_empty() { 0 } else { EXIT_FAILED }))
    }
}

fn explain(error: RequestError) -> RequestError {
    RequestError::Failed(match error.code() {
        Some(FailureCode::UnknownRequest) => {
            "this node's version has no locks: upgrade all nodes".to_owned()
        }
        Some(FailureCode::NoCluster) => {
            format!("{error}, which locks need. One node can be a cluster")
        }
        _ => return error,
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

fn remarks(listing: &LockListing) -> Vec<String> {
    let mut remarks: Vec<_> = listing.errors.iter().map(|it| format!("ringctl: {it}")).collect();
    if listing.has_more {
        remarks.push("There are more locks: raise --limit.".to_owned());
    } else if listing.listed == 0 && remarks.is_empty() {
        remarks.push("No lock is held.".to_owned());
    }
    remarks.extend(quiet_slots(&listing.quiet));
    remarks
}

/// Describes the quiet slots, if there are any.
pub fn quiet_slots(locks: &QuietSlots) -> Option<String> {
    let slots = Some(locks.quiet_slots).filter(|slots| *slots > 0)?;
    let seconds = locks.quiet_seconds as u64 + 1;
    if !locks.spared_prefixes.is_empty() {
        let spared = printable(&locks.spared_prefixes.join(", ")).to_string();
        return Some(format!(
            "Locks with a new prefix begin in about {seconds} s. Those with {spared} work."
        ));
    }
    let mut ranges: Vec<_> = locks.quiet_ranges.iter().map(String::as_str).collect();
    if ranges.len() > SHOWN_RANGES_MAX {
        ranges.splice(SHOWN_RANGES_MAX.., ["..."]);
    }
    Some(format!(
        "Locks pause for about {seconds} s: none is granted or renewed in {} ({}).",
        units::slots(slots),
        ranges.join(", ")
    ))
}
