//! `ringctl keys` and `locks`: lists the keys of a node or of its whole cluster.
//!
//! Keys are sent in batches while the workers scan their shards in short steps, so memory does not
//! grow with the limit. A batch may be empty: it serves as a heartbeat, and sending it fails if the
//! operator has disconnected.

use std::sync::Arc;
use std::time::{Duration, Instant};

use ringcache_engine::limits::SLOTS;
use ringcache_engine::{Slot, SlotCursor};
use ringcache_monitor::admin::{AdminReply, AdminRequest, ListedKey, ListingEnd};
use ringcache_monitor::key_text::unescape;
use ringcache_worker::routes::{Destination, Routes};
use ringcache_worker::tasks::{ShardContext, TaskSender};

use super::{AdminError, KeyContext, ProgressSink};
use crate::limits::{ADMIN_PROGRESS_MILLIS, KEYS_STEP_RECORDS, MEMBER_SILENCE_MAX};

/// The records that a listing includes.
#[derive(Clone, Copy)]
pub(super) enum Selection<'p> {
    /// The keys with this escaped prefix.
    Prefix(&'p str),
    Locks,
}

/// Sends up to `limit` keys. In a cluster, these are the keys that this node serves, and with
/// `asks_others` those of all other primaries. Also returns why parts of the cluster are missing.
///
/// Errors: the operator has disconnected; this node is stopping.
pub(super) fn list_available(
    context: KeyContext<'_>,
    sink: &mut ProgressSink<'_>,
    selection: Selection<'_>,
    limit: u64,
    asks_others: bool,
) -> Result<(ListingEnd, Vec<String>), AdminError> {
    let routes = context.cluster.map(|cluster| cluster.routing.routes());
    let prefix = match selection {
        Selection::Prefix(prefix) => Some(unescape(prefix)),
        Selection::Locks => None,
    };
    let filter = Arc::new(Filter { prefix, routes: routes.clone() });
    let mut listing = Listing { context, sink, limit, end: ListingEnd::default() };
    if routes.as_ref().is_none_or(|routes| !routes.served.is_empty()) {
        let mut send = |keys| listing.send(keys).map(|()| !listing.end.has_more);
        (0..context.tasks.workers())
            .try_for_each(|shard| scan(context.tasks, shard, &filter, &mut send))?;
    }
    let mut gaps = Vec::new();
    let Some(routes) = routes else { return Ok((listing.end, gaps)) };
    for owner in routes.owners.iter().filter(|_| asks_others) {
        if let Err(reason) = listing.relay(&owner.address, selection) {
            gaps.push(format!("the list is incomplete: {}: {reason}", owner.address));
            // The failure may have been that of the operator's connection.
            listing.send(Vec::new())?;
        }
    }
    if !listing.end.has_more && !is_stable(context, &routes) {
        let reason =
            "the list may be incomplete, because slots have changed their node or have none";
        gaps.push(reason.to_owned());
    }
    Ok((listing.end, gaps))
}

/// Sends up to `limit` keys that start with `prefix`, as [`list_available`] does.
///
/// Errors: a part of the cluster cannot be listed; the operator has disconnected.
pub(super) fn list(
    context: KeyContext<'_>,
    sink: &mut ProgressSink<'_>,
    prefix: &str,
    limit: u64,
    asks_others: bool,
) -> Result<ListingEnd, AdminError> {
    let (end, gaps) = list_available(context, sink, Selection::Prefix(prefix), limit, asks_others)?;
    gaps.into_iter().next().map_or(Ok(end), |gap| Err(AdminError::new(gap)))
}

/// Whether each slot had a node in `before`, and still has the same one.
fn is_stable(context: KeyContext<'_>, before: &Routes) -> bool {
    let Some(cluster) = context.cluster else { return true };
    let after = cluster.routing.routes();
    (0..SLOTS as u16).map(Slot).all(|slot| {
        matches!(before.destination(slot), Destination::Here | Destination::Node(_))
            && before.destination(slot) == after.destination(slot)
    })
}

struct Filter {
    /// `None` selects the locks.
    prefix: Option<Vec<u8>>,
    /// A node of a cluster also has records that it does not serve: as a replica, and during moves.
    routes: Option<Arc<Routes>>,
}

impl Filter {
    /// Returns the matches among the next [`KEYS_STEP_RECORDS`] records; `None` if the shard has
    /// no matches at all.
    fn step(&self, cursor: &mut SlotCursor, worker: &ShardContext<'_>) -> Option<Vec<ListedKey>> {
        let (mut keys, mut visited) = (Vec::new(), 0);
        if self.prefix.is_none() && worker.shard.lock_usage().count == 0 {
            return None;
        }
        cursor.visit(worker.shard, worker.now, |record| {
            let is_served =
                || self.routes.as_ref().is_none_or(|routes| routes.served.has(record.slot()));
            match &self.prefix {
                Some(prefix) if record.key().starts_with(prefix) && is_served() => {
                    keys.push(ListedKey::of(&record, worker.now));
                }
                Some(_) => {}
                None => {
                    keys.extend(ListedKey::of_lock(&record, worker.now).filter(|_| is_served()))
                }
            }
            visited += 1;
            visited < KEYS_STEP_RECORDS
        });
        Some(keys)
    }
}

/// Passes the matches in a shard to `take`, until that returns false.
fn scan(
    tasks: &TaskSender,
    shard: u16,
    filter: &Arc<Filter>,
    mut take: impl FnMut(Vec<ListedKey>) -> Result<bool, AdminError>,
) -> Result<(), AdminError> {
    let (mut cursor, mut sent_at) = (SlotCursor::all(), Instant::now());
    if filter.prefix.is_none() {
        cursor = cursor.in_memory();
    }
    while !cursor.is_done() {
        let filter = Arc::clone(filter);
        let step = move |worker: &mut ShardContext<'_>| (filter.step(&mut cursor, worker), cursor);
        let keys;
        (keys, cursor) = tasks.run_on(shard, step)?;
        let Some(keys) = keys else { break };
        if sent_at.elapsed() >= Duration::from_millis(ADMIN_PROGRESS_MILLIS) || !keys.is_empty() {
            if !take(keys)? {
                break;
            }
            sent_at = Instant::now();
        }
    }
    Ok(())
}

/// Passes all keys of this node with an escaped prefix to `take`, also those that it does not
/// serve.
pub(super) fn scan_own(
    tasks: &TaskSender,
    prefix: &str,
    mut take: impl FnMut(Vec<ListedKey>) -> Result<(), AdminError>,
) -> Result<(), AdminError> {
    let filter = Arc::new(Filter { prefix: Some(unescape(prefix)), routes: None });
    (0..tasks.workers())
        .try_for_each(|shard| scan(tasks, shard, &filter, |keys| take(keys).map(|()| true)))
}

struct Listing<'a, 's> {
    context: KeyContext<'a>,
    sink: &'a mut ProgressSink<'s>,
    limit: u64,
    end: ListingEnd,
}

impl Listing<'_, '_> {
    fn relay(&mut self, address: &str, selection: Selection<'_>) -> Result<(), AdminError> {
        if self.end.has_more {
            return Ok(());
        }
        // One more than fits, to learn whether there are more.
        let limit = (self.limit - self.end.listed).saturating_add(1);
        let request = match selection {
            Selection::Prefix(prefix) => AdminRequest::Keys { prefix: prefix.to_owned(), limit },
            Selection::Locks => AdminRequest::Locks { limit },
        };
        let mut connection = self.context.members.connect(address, MEMBER_SILENCE_MAX)?;
        let forward = |reply| match reply {
            AdminReply::Keys { keys } => self.send(keys),
            _ => Ok(()),
        };
        connection.execute(&request, forward).map(drop)
    }

    fn send(&mut self, mut keys: Vec<ListedKey>) -> Result<(), AdminError> {
        let remaining = (self.limit - self.end.listed) as usize;
        self.end.has_more |= keys.len() > remaining;
        keys.truncate(remaining);
        self.end.listed += keys.len() as u64;
        Ok(self.sink.send(&AdminReply::Keys { keys })?)
    }
}
