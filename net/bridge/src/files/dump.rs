//! Imports the output of `lru_crawler mgdump`.

use std::time::Duration;

use bytes::Bytes;
use ringcache_protocol::client::MetaRequest;

use super::input::Input;
use super::lines::Lines;
use super::settings::RowLimit;
use super::sink::{FileSink, Place};
use crate::cache::{CacheConfig, INVALID_KEY, dumped_key};
use crate::change::{Change, Condition};
use crate::error::{ErrorContext, Result, with_timeout};

/// The maximum number of keys whose values are fetched in one round trip.
const FETCHED_KEYS_MAX: usize = 256;
/// The size of the values at which a round trip is full. The last value may exceed it.
const FETCHED_BYTES_MAX: usize = 1 << 20;

/// A line's number, and its key or the reason why it has none.
type DumpedKey = (u64, Result<Bytes, String>);

/// Fetches the values of the dumped keys from `server`. Its CAS uniques are not comparable with
/// those of another cache, so a value is stored only if its key is absent. Locks are left out.
pub(super) async fn read(
    input: Input,
    server: &CacheConfig,
    timeout: Duration,
    limit: RowLimit,
    sink: &mut FileSink<'_>,
) -> Result<()> {
    let connecting = async { server.connect().await?.with_lock_prefixes().await };
    let mut connection = with_timeout(timeout, "`values_from`", connecting).await?;
    let mut lines = Lines::new(input, limit);
    loop {
        let entries = next_keys(&mut lines, sink)?;
        if entries.is_empty() {
            return Ok(());
        }
        let keys = keys_of(&entries);
        let sizes = connection.uniques_and_sizes(&keys);
        let sizes = with_timeout(timeout, "`values_from`", sizes).await?;
        for page in into_pages(entries, sizes, limit) {
            let records =
                with_timeout(timeout, "`values_from`", connection.fetch(&keys_of(&page))).await?;
            for ((line, key), record) in page.into_iter().zip(records) {
                let entry = match (key, record) {
                    (Err(reason), _) => Err(reason),
                    (Ok(key), _) if connection.locks.cover(&key) => continue,
                    (_, Some(record)) => Ok(Change { condition: Condition::IfAbsent, ..record }),
                    (_, None) => continue,
                };
                sink.add(Place::line(line), || entry).await?;
            }
        }
    }
}

/// An entry without a key has an empty one, which no cache contains.
fn keys_of(entries: &[DumpedKey]) -> Vec<Bytes> {
    entries.iter().map(|(_, key)| key.clone().unwrap_or_default()).collect()
}

/// Groups entries by the sizes of their values, and refuses those above `limit`.
fn into_pages(
    entries: Vec<DumpedKey>,
    records: Vec<Option<(u64, usize)>>,
    limit: RowLimit,
) -> Vec<Vec<DumpedKey>> {
    let (mut pages, mut page, mut bytes) = (Vec::new(), Vec::new(), 0);
    for ((line, key), record) in entries.into_iter().zip(records) {
        let size = record.map_or(0, |(_, size)| size);
        if size > limit.bytes() {
            page.push((line, Err(limit.exceeded("the value"))));
            continue;
        }
        page.push((line, key));
        bytes += size;
        if bytes >= FETCHED_BYTES_MAX {
            pages.push(std::mem::take(&mut page));
            bytes = 0;
        }
    }
    pages.extend((!page.is_empty()).then_some(page));
    pages
}

fn next_keys(lines: &mut Lines<Input>, sink: &FileSink<'_>) -> Result<Vec<DumpedKey>> {
    let mut entries = Vec::new();
    while entries.len() < FETCHED_KEYS_MAX && lines.advance().or_stop("cannot read")? {
        let key = match lines.text() {
            Ok(b"OK" | b"EN" | b"END") => continue,
            line => line.and_then(|line| dumped_key(line).ok_or("expected `mg KEY`".to_owned())),
        };
        if !sink.is_done(lines.number) && key.as_ref().map_or(true, |key| sink.selects(key)) {
            let valid = |key: Bytes| {
                MetaRequest::is_valid_key(&key).then_some(key).ok_or(INVALID_KEY.to_owned())
            };
            entries.push((lines.number, key.and_then(valid)));
        }
    }
    Ok(entries)
}
