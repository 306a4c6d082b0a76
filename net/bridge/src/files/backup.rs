//! Imports a file written by `ringctl backup`, one block at a time.

use std::io::{self, Cursor, Read};

use bytes::Bytes;
use ringcache_backup::format::{
    BACKUP_LZ4_BYTES_MAX, BackupFileKind, BackupHeader, BackupTotals, BlockHead, BlockKind,
    Closing, HEAD_BYTES,
};
use ringcache_backup::{Damage, FileFault};
use ringcache_engine::{Now, RecordContent, RecordHead};

use super::settings::RowLimit;
use super::sink::{FileSink, Place};
use crate::change::{Action, Change, Condition};
use crate::error::{Error, ErrorContext, Result};

/// The size of the first read. It covers the header even with the maximum number of shards.
const START_BYTES: usize = 64 << 10;

/// Checks all checksums, and that no block is missing.
pub(super) fn check(input: impl Read, limit: RowLimit) -> Result<(), FileFault> {
    let (mut blocks, mut totals) = (Blocks::open(input, limit)?, BackupTotals::default());
    loop {
        let (at, (kind, payload)) = (blocks.offset, blocks.next()?);
        if kind == BlockKind::Closing {
            let closing = Closing::decode(&payload, blocks.header.since.len());
            return closing
                .filter(|stated| stated.totals == totals)
                .map(drop)
                .ok_or(Damage::Sums.at(at));
        }
        let mut rest = &payload[..];
        while !rest.is_empty() {
            let head = RecordHead::verify(rest).map_err(|error| Damage::Record(error).at(at))?;
            totals.count_head(&head);
            rest = &rest[head.total..];
        }
    }
}

/// Passes the values of a backup that has passed [`check`] to `sink`.
pub(super) async fn read(input: impl Read, limit: RowLimit, sink: &mut FileSink<'_>) -> Result<()> {
    let mut blocks = Blocks::open(input, limit).or_stop("cannot read")?;
    // An incremental backup contains touches and delayed flushes, which no target can apply.
    if blocks.header.kind == BackupFileKind::Changes {
        return Err(Error::fatal("incremental backups need `ringctl restore`"));
    }
    let (created_at, mut number) = (Now::from_unix_millis(blocks.header.unix_millis), 0);
    while let (BlockKind::Records, payload) = blocks.next().or_stop("cannot read")? {
        let mut rest = &payload[..];
        while !rest.is_empty() {
            let (head, content) = RecordContent::read(rest).or_stop("cannot read")?;
            (rest, number) = (&rest[head.total..], number + 1);
            let RecordContent::Value { flags, value } = content else { continue };
            // Copy them, so that a few selected records do not keep whole blocks in memory.
            let [key, value] = [head.key, value].map(Bytes::copy_from_slice);
            let set = Action::Set { value, flags, expires: head.expiry.unix_seconds(created_at) };
            let change = Change::new(key, set, Condition::Version(head.version.0));
            sink.add(Place::line(number), || Ok(change)).await?;
        }
    }
    Ok(())
}

struct Blocks<R> {
    input: io::Chain<Cursor<Vec<u8>>, R>,
    header: BackupHeader,
    /// The file offset of the next block.
    offset: u64,
    limit: RowLimit,
}

impl<R: Read> Blocks<R> {
    fn open(mut input: R, limit: RowLimit) -> Result<Self, FileFault> {
        let mut start = read_up_to(&mut input, START_BYTES)?;
        let (header, bytes) = BackupHeader::decode(&start)?;
        let input = Cursor::new(start.split_off(bytes)).chain(input);
        Ok(Self { input, header, offset: bytes as u64, limit })
    }

    /// Returns the next block's payload, verified and decompressed.
    fn next(&mut self) -> Result<(BlockKind, Vec<u8>), FileFault> {
        let at = self.offset;
        let head = BlockHead::decode(&self.read_exactly(HEAD_BYTES)?).ok_or(Damage::Head.at(at))?;
        if head.stored_bytes as usize > self.limit.bytes().max(BACKUP_LZ4_BYTES_MAX as usize) {
            let reason = self.limit.exceeded(&format!("the block at byte {at}"));
            return Err(io::Error::other(reason).into());
        }
        let payload = self.read_exactly(head.stored_bytes as usize)?;
        let raw = head.verify(&payload).and_then(|()| head.unpack(&payload));
        Ok((head.kind, raw.map_err(|damage| damage.at(at))?.into_owned()))
    }

    fn read_exactly(&mut self, count: usize) -> Result<Vec<u8>, FileFault> {
        let bytes = read_up_to(&mut self.input, count)?;
        self.offset += bytes.len() as u64;
        (bytes.len() == count).then_some(bytes).ok_or(Damage::Short.at(self.offset))
    }
}

fn read_up_to(input: impl Read, count: usize) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    input.take(count as u64).read_to_end(&mut bytes).map(|_| bytes)
}
