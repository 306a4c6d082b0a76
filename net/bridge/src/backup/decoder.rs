//! Checks a part as it arrives, and yields its values. Bounds the memory of all threads together.

use ringcache_backup::format::BackupFileKind;
use ringcache_backup::{BackupDecoder, records};
use ringcache_engine::{Now, RecordContent, RecordHead};
use tokio::sync::{Semaphore, SemaphorePermit};

use crate::cache::SavedRecord;
use crate::error::{Error, Result};
use crate::manifest::PartContents;

/// Enough for the largest `-I`.
const BLOCK_BYTES_MAX: usize = (1 << 30) + (1 << 20);
const LARGE_BLOCK_BYTES: usize = 4 << 20;
/// A large record is one block. Only one thread at a time may hold such a block.
static LARGE_BLOCK: Semaphore = Semaphore::const_new(1);

/// After each [`push`](Self::push), call [`next_block`](Self::next_block) until it returns `None`.
pub(super) struct PartDecoder {
    decoder: BackupDecoder,
    bytes_since_block: usize,
    permit: Option<SemaphorePermit<'static>>,
}

/// Records whose checksums are verified.
pub(super) struct RecordBlock<'b> {
    bytes: &'b [u8],
    created_at: Now,
    /// If there are any, keys without one of these prefixes are left out.
    pub prefixes: &'b [String],
}

impl PartDecoder {
    pub fn new() -> Self {
        Self { decoder: BackupDecoder::new(BLOCK_BYTES_MAX), bytes_since_block: 0, permit: None }
    }

    pub async fn push(&mut self, bytes: &[u8]) {
        self.decoder.push(bytes);
        self.bytes_since_block += bytes.len();
        if self.bytes_since_block <= LARGE_BLOCK_BYTES {
            self.permit = None;
        } else if self.permit.is_none() {
            self.permit = LARGE_BLOCK.acquire().await.ok();
        }
    }

    pub fn next_block(&mut self) -> Result<Option<RecordBlock<'_>>> {
        self.decoder.decode_header().map_err(Error::fatal)?;
        let Some(header) = self.decoder.header() else { return Ok(None) };
        // It contains touches and delayed flushes, which only a node can apply.
        if header.kind == BackupFileKind::Changes {
            return Err(Error::fatal("incremental backups need `ringctl restore`"));
        }
        let created_at = Now::from_unix_millis(header.unix_millis);
        let block = self.decoder.next_block().map_err(Error::fatal)?;
        if block.is_some() {
            self.bytes_since_block = 0;
        }
        Ok(block.map(|bytes| RecordBlock { bytes, created_at, prefixes: &[] }))
    }

    /// Errors: the file has not ended with its closing block.
    pub fn finish(self) -> Result<PartContents> {
        let totals = self.decoder.finish().map_err(Error::fatal)?;
        let identity = self.decoder.header().map_or(0, |header| header.identity);
        let [identity, digest] = [identity, totals.digest].map(|word| format!("{word:016x}"));
        Ok(PartContents { identity, records: totals.records, digest })
    }
}

impl<'b> RecordBlock<'b> {
    /// Omits stale values and the placeholders of leases, whose copies would look valid.
    pub fn values(&self) -> impl Iterator<Item = SavedRecord<'b>> + use<'b> {
        let (created_at, prefixes, mut rest) = (self.created_at, self.prefixes, self.bytes);
        records(self.bytes).filter_map(move |(head, content)| {
            let unique = RecordHead::cas_unique(rest).expect("the block was checked");
            rest = &rest[head.total..];
            let RecordContent::Value { flags, value } = content else { return None };
            let has_prefix = |prefix: &String| head.key.starts_with(prefix.as_bytes());
            if !prefixes.is_empty() && !prefixes.iter().any(has_prefix) {
                return None;
            }
            let expires = head.expiry.unix_seconds(created_at);
            let memory_bytes = head.total as u64;
            Some(SavedRecord { key: head.key, value, flags, expires, unique, memory_bytes })
        })
    }
}
