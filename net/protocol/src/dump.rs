//! Dumps: commands that list all live records, in short steps.
//!
//! ```text
//! session  --- Step, shard 0 -->  worker of shard 0: writes lines for some records
//!          <-- Step, lines -----
//!          --- Step, shard 0 -->  ... until that shard is done, then the next one
//! ```
//!
//! Only a shard's own worker may scan its index, so each step is sent there. A dump has at most one
//! step in flight, and the next one starts after the client has received the lines. A key that
//! exists during the whole dump is listed exactly once, regardless of concurrent writes.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use ringcache_engine::limits::SLOTS;
use ringcache_engine::send_buffer::SendBuffer;
use ringcache_engine::{Now, RecordRef, Shard, ShardId, Slot, SlotCursor};

use crate::limits::{DUMP_STEP_BYTES, DUMP_STEP_RECORDS, SIZE_CLASS_BYTES};
use crate::wire::base64;
use crate::wire::number::push_u64;

/// The output format of a dump.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DumpFormat {
    /// `lru_crawler metadump`: one line of metadata per record.
    Metadata,
    /// `lru_crawler mgdump`: the `mg` command that reads the record.
    MetaGet,
    /// `stats cachedump`: key, size and expiry of records. memcached ends the reply for each size
    /// class after 2 MiB. Here one class has all records, so the reply has no such limit.
    Listing {
        /// Maximum number of records; 0: no limit.
        records_max: u32,
    },
    /// `stats sizes`: the number of records of each size.
    Sizes,
}

impl DumpFormat {
    /// The text before the first line.
    fn head(self) -> &'static [u8] {
        match self {
            DumpFormat::Metadata | DumpFormat::MetaGet => b"OK\r\n",
            _ => b"",
        }
    }

    /// The complete reply of an empty dump.
    pub fn empty_reply(self) -> &'static [u8] {
        match self {
            DumpFormat::Metadata => b"OK\r\nEND\r\n",
            DumpFormat::MetaGet => b"OK\r\nEN\r\n",
            DumpFormat::Listing { .. } | DumpFormat::Sizes => self.end(),
        }
    }

    fn end(self) -> &'static [u8] {
        match self {
            DumpFormat::MetaGet => b"EN\r\n",
            _ => b"END\r\n",
        }
    }
}

/// One step of a dump. It is sent to a shard's worker and returned with lines.
pub struct DumpStep {
    format: DumpFormat,
    /// Whether to show CAS values instead of zeros.
    cas: bool,
    cursor: SlotCursor,
    lines: Vec<u8>,
    /// Remaining records of a listing.
    records_left: u32,
    /// Number of records per size class, over all steps so far.
    sizes: BTreeMap<u64, u64>,
}

impl DumpStep {
    fn new(format: DumpFormat, cas: bool) -> Self {
        let records_left = match format {
            DumpFormat::Listing { records_max } if records_max > 0 => records_max,
            _ => u32::MAX,
        };
        Self {
            format,
            cas,
            cursor: whole_shard(),
            lines: Vec::new(),
            records_left,
            sizes: BTreeMap::new(),
        }
    }

    /// Appends lines for the next records of `shard`. Costs at most [`DUMP_STEP_RECORDS`] records
    /// and a few thousand empty buckets.
    pub fn run(&mut self, shard: &Shard, now: Now) {
        let mut cursor = self.cursor.clone();
        let mut records = 0;
        cursor.visit(shard, now, |record| {
            records += 1;
            self.show(&record, now);
            self.lines.len() < DUMP_STEP_BYTES && records < DUMP_STEP_RECORDS
        });
        self.cursor = cursor;
    }

    fn show(&mut self, record: &RecordRef<'_>, now: Now) {
        match self.format {
            DumpFormat::Metadata => push_metadata(record, self.cas, now, &mut self.lines),
            DumpFormat::MetaGet => push_meta_get(record.key(), &mut self.lines),
            DumpFormat::Listing { .. } => self.list(record, now),
            DumpFormat::Sizes => {
                let class = (record.footprint() as u64).div_ceil(SIZE_CLASS_BYTES);
                *self.sizes.entry(class).or_default() += 1;
            }
        }
    }

    fn list(&mut self, record: &RecordRef<'_>, now: Now) {
        if self.records_left > 0 && is_plain(record.key()) {
            push_listing(record, now, &mut self.lines);
            self.records_left -= 1;
        }
    }
}

/// A running dump. It belongs to the session that requested it.
pub struct Dump {
    /// The next step; `None` while it is in flight.
    step: Option<Box<DumpStep>>,
    shard: u16,
    shards: u16,
    is_done: bool,
    _crawl: Option<Crawl>,
}

impl Dump {
    /// Starts a dump over `shards` shards and writes its first line. Keeps `crawl` until the end.
    pub fn begin(
        format: DumpFormat,
        shards: u16,
        cas: bool,
        crawl: Option<Crawl>,
        output: &mut SendBuffer,
    ) -> Self {
        output.push(format.head());
        let step = Some(Box::new(DumpStep::new(format, cas)));
        Self { step, shard: 0, shards, is_done: false, _crawl: crawl }
    }

    /// The next step and its shard; `None` while a step is in flight, and at the end.
    pub fn next_step(&mut self) -> Option<(ShardId, Box<DumpStep>)> {
        if self.is_done {
            return None;
        }
        self.step.take().map(|step| (ShardId(self.shard), step))
    }

    /// Accepts a completed step and writes its lines, followed by the end of the reply after the
    /// last step.
    pub fn finish_step(&mut self, mut step: Box<DumpStep>, output: &mut SendBuffer) {
        output.push(&step.lines);
        step.lines.clear();
        if step.records_left == 0 || (step.cursor.is_done() && self.shard + 1 == self.shards) {
            for (class, count) in &step.sizes {
                output.push(format!("STAT {} {count}\r\n", class * SIZE_CLASS_BYTES).as_bytes());
            }
            output.push(step.format.end());
            self.is_done = true;
            return;
        }
        if step.cursor.is_done() {
            self.shard += 1;
            step.cursor = whole_shard();
        }
        self.step = Some(step);
    }

    /// Whether the complete reply has been written.
    pub fn is_done(&self) -> bool {
        self.is_done
    }

    /// Whether a step is in flight.
    pub fn is_in_flight(&self) -> bool {
        !self.is_done && self.step.is_none()
    }
}

fn whole_shard() -> SlotCursor {
    SlotCursor::new(Slot(0), Slot(SLOTS as u16 - 1))
}

/// Allows one `lru_crawler` command at a time, and counts the crawls.
#[derive(Default)]
pub struct Crawls {
    running: Arc<AtomicBool>,
    starts: AtomicU64,
}

/// The permission to crawl, which is released when this is dropped. A node has only one.
pub struct Crawl(Arc<AtomicBool>);

impl Crawls {
    /// Starts a crawl unless one is running.
    pub fn begin(&self) -> Option<Crawl> {
        if self.running.swap(true, Ordering::Acquire) {
            return None;
        }
        self.starts.fetch_add(1, Ordering::Relaxed);
        Some(Crawl(Arc::clone(&self.running)))
    }

    /// Whether a crawl is running.
    pub fn is_running(&self) -> bool {
        self.running.load(Ordering::Relaxed)
    }

    /// Number of crawls started.
    pub fn starts(&self) -> u64 {
        self.starts.load(Ordering::Relaxed)
    }
}

impl Drop for Crawl {
    fn drop(&mut self) {
        self.0.store(false, Ordering::Release);
    }
}

fn push_metadata(record: &RecordRef<'_>, cas: bool, now: Now, lines: &mut Vec<u8>) {
    let number = |lines: &mut Vec<u8>, name: &[u8], number: u64| {
        lines.extend_from_slice(name);
        push_u64(lines, number);
    };
    lines.extend_from_slice(b"key=");
    push_encoded(record.key(), lines);
    match record.expiry().left(now) {
        None => lines.extend_from_slice(b" exp=-1"),
        Some(_) => number(lines, b" exp=", u64::from(record.expiry().unix_seconds(now))),
    }
    let accessed = now.wall.0.saturating_sub(record.idle_seconds(now.seconds));
    number(lines, b" la=", u64::from(accessed));
    number(lines, b" cas=", if cas { record.cas() } else { 0 });
    lines.extend_from_slice(if record.fetched() {
        b" fetch=yes cls=1"
    } else {
        b" fetch=no cls=1"
    });
    number(lines, b" size=", record.footprint() as u64);
    number(lines, b" flags=", u64::from(record.flags()));
    // As in memcached, the line ends with a space and has no carriage return.
    lines.extend_from_slice(b" \n");
}

/// Shows a key in base64 if it contains bytes that a text line cannot.
fn push_meta_get(key: &[u8], lines: &mut Vec<u8>) {
    lines.extend_from_slice(b"mg ");
    if is_plain(key) {
        lines.extend_from_slice(key);
    } else {
        base64::encode(key, lines);
        lines.extend_from_slice(b" b");
    }
    lines.extend_from_slice(b"\r\n");
}

fn push_listing(record: &RecordRef<'_>, now: Now, lines: &mut Vec<u8>) {
    lines.extend_from_slice(b"ITEM ");
    lines.extend_from_slice(record.key());
    lines.extend_from_slice(b" [");
    push_u64(lines, record.value().len() as u64);
    lines.extend_from_slice(b" b; ");
    push_u64(lines, u64::from(record.expiry().unix_seconds(now)));
    lines.extend_from_slice(b" s]\r\n");
}

fn is_plain(key: &[u8]) -> bool {
    !key.iter().any(|byte| matches!(byte, b' ' | b'\r' | b'\n' | 0))
}

/// Appends `key` with every byte except the unreserved ones of RFC 3986 as `%XX`.
pub fn push_encoded(key: &[u8], out: &mut Vec<u8>) {
    const DIGITS: &[u8; 16] = b"0123456789ABCDEF";
    for &byte in key {
        if byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'.' | b'_' | b'~') {
            out.push(byte);
        } else {
            out.extend_from_slice(&[
                b'%',
                DIGITS[usize::from(byte >> 4)],
                DIGITS[usize::from(byte & 15)],
            ]);
        }
    }
}
