//! Imports a file written by `ringctl backup`, one block at a time.

use std::io::{self, Read};

use bytes::Bytes;
use ringcache_backup::format::BackupFileKind;
use ringcache_backup::{BackupReader, FileFault, records};
use ringcache_engine::{Now, RecordContent};

use super::settings::RowLimit;
use super::sink::{FileSink, Place};
use crate::change::{Action, Change, Condition};
use crate::error::{Error, ErrorContext, Result};

/// Checks all checksums, and that no block is missing.
pub(super) fn check(input: impl Read, limit: RowLimit) -> Result<(), FileFault> {
    let with_remedy = |fault| match fault {
        FileFault::LargeBlock { offset, .. } => {
            io::Error::other(limit.exceeded(&format!("the block at byte {offset}"))).into()
        }
        other => other,
    };
    let mut reader = BackupReader::open(input, limit.bytes())?;
    while reader.next_block().map_err(with_remedy)?.is_some() {}
    Ok(())
}

/// Passes the values of a backup that has passed [`check`] to `sink`.
pub(super) async fn read(input: impl Read, limit: RowLimit, sink: &mut FileSink<'_>) -> Result<()> {
    let mut blocks = BackupReader::open(input, limit.bytes()).or_stop("cannot read")?;
    // An incremental backup contains touches and delayed flushes, which no target can apply.
    if blocks.header().kind == BackupFileKind::Changes {
        return Err(Error::fatal("incremental backups need `ringctl restore`"));
    }
    let (created_at, mut number) = (Now::from_unix_millis(blocks.header().unix_millis), 0);
    while let Some(block) = blocks.next_block().or_stop("cannot read")? {
        for (head, content) in records(block) {
            number += 1;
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
