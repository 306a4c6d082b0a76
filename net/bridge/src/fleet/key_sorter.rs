//! Sorts any number of keys in bounded memory. SQLite does that in temporary files, on a thread.

use std::sync::Arc;

use bytes::{Buf, BufMut, Bytes};
use rusqlite::Connection;
use tokio::sync::mpsc::{Receiver, Sender, channel};

use super::PAGE_KEYS;
use crate::error::{Error, ErrorContext, Result};
use crate::pipeline::spawn_thread;

pub(crate) const TEMPORARY_FILE: &str = "cannot use a temporary file (set TMPDIR)";
const QUEUED_PAGES: usize = 16;
/// Idle times that differ by less than 1/512 count as equal.
const AGE_BITS: u32 = 10;

/// A key as a server lists it.
#[derive(Clone, Default)]
pub(crate) struct ListedKey {
    pub key: Bytes,
    pub server: u16,
    /// The CAS unique, or 0 if the server has none.
    pub unique: u64,
    /// A Unix time by the server's clock, or 0.
    pub expires: u32,
    pub idle_seconds: u32,
    pub was_read: bool,
    /// The memory that the record takes.
    pub bytes: u32,
}

impl ListedKey {
    /// Lower for a key that is more likely in use. memcached does not note the time of a first
    /// read, so that is assumed to lie in the middle of the idle time.
    pub fn age(&self) -> i64 {
        let age = (i64::from(self.idle_seconds) + 1) << u8::from(!self.was_read);
        let dropped = (age.ilog2() + 1).saturating_sub(AGE_BITS);
        age >> dropped << dropped
    }

    fn encode_details(&self, out: &mut Vec<u8>) {
        out.clear();
        out.put_u16(self.server);
        out.put_u64(self.unique);
        [self.expires, self.idle_seconds, self.bytes].into_iter().for_each(|it| out.put_u32(it));
        out.put_u8(self.was_read.into());
    }

    fn decode(key: &[u8], mut details: &[u8]) -> Self {
        Self {
            key: Bytes::copy_from_slice(key),
            server: details.get_u16(),
            unique: details.get_u64(),
            expires: details.get_u32(),
            idle_seconds: details.get_u32(),
            bytes: details.get_u32(),
            was_read: details.get_u8() != 0,
        }
    }
}

#[derive(Clone, Copy)]
pub(crate) enum KeyOrder {
    Alphabetical,
    OldestFirst,
    YoungestFirst,
}

/// Collects keys. [`Self::sorted`] yields them once all sinks have been dropped.
pub(crate) struct KeySorter {
    input: Sender<Vec<ListedKey>>,
    output: SortedKeys,
}

pub(crate) type KeyFilter = Arc<dyn Fn(&[u8]) -> bool + Send + Sync>;

/// Adds the keys of one server to a sorter, from any task.
pub(crate) struct KeySink {
    input: Sender<Vec<ListedKey>>,
    server: u16,
    selects: KeyFilter,
}

pub(crate) struct SortedKeys(Receiver<Result<Option<Vec<ListedKey>>>>);

impl KeySorter {
    pub fn new(order: KeyOrder) -> Result<Self> {
        let ((input, pages), (sorted, output)) = (channel(QUEUED_PAGES), channel(QUEUED_PAGES));
        spawn_thread("sorter", move || {
            let result = sort(pages, order, |page| sorted.blocking_send(Ok(Some(page))).is_ok());
            _ = sorted.blocking_send(result.or_stop(TEMPORARY_FILE).map(|()| None));
        })?;
        Ok(Self { input, output: SortedKeys(output) })
    }

    pub fn sink(&self, server: u16, selects: KeyFilter) -> KeySink {
        KeySink { input: self.input.clone(), server, selects }
    }

    /// If the sorter has failed, its first page reports that.
    pub async fn add(&self, keys: Vec<ListedKey>) {
        _ = self.input.send(keys).await;
    }

    pub fn sorted(self) -> SortedKeys {
        self.output
    }
}

impl KeySink {
    pub fn selects(&self, key: &[u8]) -> bool {
        (self.selects)(key)
    }

    /// Adds keys that [`Self::selects`] has accepted.
    pub async fn add(&self, mut keys: Vec<ListedKey>) {
        keys.iter_mut().for_each(|listed| listed.server = self.server);
        _ = self.input.send(keys).await;
    }
}

impl SortedKeys {
    /// Returns about [`PAGE_KEYS`] entries, or `None` once, at the end. Adjacent entries of one key
    /// are in the same page. Cancel-safe.
    pub async fn next_page(&mut self) -> Result<Option<Vec<ListedKey>>> {
        self.0.recv().await.unwrap_or_else(|| Err(Error::fatal("sorting the keys has failed")))
    }
}

/// Opens a database with this `schema`. Its file has no name, so it disappears even in a crash.
pub(crate) fn scratch_database(schema: &str) -> rusqlite::Result<Connection> {
    let database = Connection::open("")?;
    let settings = "PRAGMA journal_mode = OFF; PRAGMA temp_store = FILE; PRAGMA threads = 1";
    database.execute_batch(&format!("{settings}; {schema}; BEGIN"))?;
    Ok(database)
}

/// Passes the sorted pages to `emit` until that returns false.
fn sort(
    mut pages: Receiver<Vec<ListedKey>>,
    order: KeyOrder,
    emit: impl Fn(Vec<ListedKey>) -> bool,
) -> rusqlite::Result<()> {
    let database = scratch_database("CREATE TABLE listed (age, key, details)")?;
    // Texts have the order of their bytes too, and are sorted faster.
    let mut insert = database.prepare("INSERT INTO listed VALUES (?, CAST(? AS TEXT), ?)")?;
    let mut details = Vec::new();
    for listed in std::iter::from_fn(|| pages.blocking_recv()).flatten() {
        listed.encode_details(&mut details);
        insert.execute((listed.age(), &listed.key[..], &details))?;
    }
    let order = match order {
        KeyOrder::Alphabetical => "key",
        KeyOrder::OldestFirst => "age DESC",
        KeyOrder::YoungestFirst => "age",
    };
    let mut select =
        database.prepare(&format!("SELECT key, details FROM listed ORDER BY {order}"))?;
    let (mut rows, mut page) = (select.query([])?, Vec::<ListedKey>::new());
    while let Some(row) = rows.next()? {
        let listed = ListedKey::decode(row.get_ref(0)?.as_bytes()?, row.get_ref(1)?.as_blob()?);
        let is_full = page.len() >= PAGE_KEYS && page[page.len() - 1].key != listed.key;
        if is_full && !emit(std::mem::take(&mut page)) {
            return Ok(());
        }
        page.push(listed);
    }
    if !page.is_empty() {
        emit(page);
    }
    Ok(())
}
