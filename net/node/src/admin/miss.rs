//! `ringctl explain-miss`: reports whether a key was evicted, has expired or was deleted, from the
//! history of the node that serves it.

use std::sync::Arc;
use std::time::{Duration, Instant};

use ringcache_engine::limits::KEY_BYTES_MAX;
use ringcache_engine::{HashRange, KeyHash, KeyTrace, Seconds, SlotCursor};
use ringcache_monitor::admin::{KeyState, ListedKey, MissExplanation, MissQuery, MissReason};
use ringcache_monitor::key_text::{escape, unescape};
use ringcache_worker::routes::Destination;
use ringcache_worker::tasks::ShardContext;

use super::{AdminError, KeyContext};
use crate::limits::MEMBER_SILENCE_MAX;

/// The time to wait for a record on flash.
const READ_TIME_MAX: Duration = Duration::from_secs(2);

/// Explains a key of this node, or with `asks_others` of any node of its cluster.
///
/// Errors: the key is invalid; no node serves it; its node or its disk does not answer.
pub(super) fn explain(
    context: KeyContext<'_>,
    started: Seconds,
    text: &str,
    asks_others: bool,
) -> Result<MissExplanation, AdminError> {
    let key = unescape(text);
    if !(1..=KEY_BYTES_MAX).contains(&key.len()) {
        return Err(AdminError::new(format!(
            "a key has 1 to {KEY_BYTES_MAX} bytes, not {}",
            key.len()
        )));
    }
    let hash = KeyHash::of(&key);
    let routes = context.cluster.map(|cluster| cluster.routing.routes());
    match routes.as_ref().map(|routes| routes.destination(hash.slot())) {
        None | Some(Destination::Here) => {}
        Some(Destination::Node(owner)) if asks_others => {
            let failed =
                |reason| AdminError::new(format!("the key's node is {}: {reason}", owner.address));
            return explain_remotely(context, &owner.address, text).map_err(failed);
        }
        Some(_) => {
            let reason = "no node serves this key at the moment: see `ringctl cluster status`";
            return Err(AdminError::new(reason));
        }
    }
    let slot = routes.map(|_| hash.slot().0);
    let (shard, key) = (hash.shard(context.tasks.workers()).0, Arc::<[u8]>::from(key));
    let began = Instant::now();
    while began.elapsed() < READ_TIME_MAX {
        let key = Arc::clone(&key);
        let step = move |worker: &mut ShardContext<'_>| {
            Some(MissExplanation {
                key: escape(&key),
                state: state(&key, worker)?,
                reason: worker
                    .shard
                    .removal_reason(&key, worker.now)
                    .and_then(MissReason::of)
                    .filter(|_| worker.shard.bytes_on_flash(&key).is_none()),
                slot,
                node: None,
                uptime_seconds: worker.now.seconds.0.saturating_sub(started.0),
            })
        };
        if let Some(explanation) = context.tasks.run_on(shard, step)? {
            return Ok(explanation);
        }
    }
    Err(AdminError::new(
        "the record is on flash, and its disk does not respond: reads of it are misses",
    ))
}

/// Returns `None` until a record on flash has been read.
fn state(key: &[u8], worker: &ShardContext<'_>) -> Option<KeyState> {
    let (shard, now) = (&*worker.shard, worker.now);
    if shard.bytes_on_flash(key).is_none() {
        return Some(KeyState::of(shard.history(key, now), now));
    }
    let KeyTrace { first, last, .. } = KeyTrace::of(KeyHash::of(key));
    let mut cursor = SlotCursor::within(HashRange { first, last });
    let mut state = KeyState::Expired { seconds_ago: None };
    cursor.visit(shard, now, |record| {
        state = KeyState::Present { record: ListedKey::of(&record, now) };
        true
    });
    cursor.is_done().then_some(state)
}

fn explain_remotely(
    context: KeyContext<'_>,
    address: &str,
    key: &str,
) -> Result<MissExplanation, AdminError> {
    let theirs = context.members.ask(address, &MissQuery(key), MEMBER_SILENCE_MAX)?;
    Ok(MissExplanation { node: Some(address.to_owned()), ..theirs })
}
