//! Installs the records of one frame in the shards.
//!
//! Records are installed directly from the receive buffer. The frame stays at the front of the
//! reader until its last record is installed. Only compressed records need a separate buffer.
//! Almost every index lookup misses the CPU cache, so the index buckets of the next few records are
//! prefetched.

use bytes::Buf;
use ringcache_engine::{
    InstallMode, InstallOutcome, Now, RecordError, RecordHead, Version, tombstone_of,
};

use crate::counters::ReceiverCounters;
use crate::limits::{INSTALL_PREFETCH_RECORDS, LINK_PAYLOAD_BYTES_MAX};
use crate::log_receiver::Shards;
use crate::wire::frame::{
    FLAG_IN_PART, FLAG_LZ4, Frame, FrameError, FrameKind, FrameReader, HEADER_BYTES,
    LARGE_RECORD_AT,
};
use crate::wire::message::Fields;

/// The records of one frame while they are being installed.
pub(super) struct Batch {
    frame_bytes: usize,
    unpacked: Option<Vec<u8>>,
    /// Offset of the first record in the payload, or in `unpacked`.
    from: usize,
    /// Offset of the next record, relative to `from`.
    at: usize,
    is_large: bool,
    /// The highest version so far, including that of changes in place.
    reached: Version,
}

/// The result of [`Batch::install`].
pub(super) enum BatchProgress {
    /// All records are installed.
    Complete,
    /// The rest must wait for the next turn.
    Partial,
    /// A record was damaged on the link.
    Damaged,
}

impl Batch {
    /// Creates the batch of an undamaged frame. Also returns the position that the replica has
    /// reached after the batch, or zero if more records follow. A record that is too large is
    /// replaced by a tombstone.
    pub fn open(frame: &Frame<'_>, now: Now) -> Result<(Self, Version), FrameError> {
        let is_large = frame.header.kind == FrameKind::Large;
        let (position, from, unpacked) = match is_large {
            true if frame.is_too_large() => {
                let tombstone = tombstone_of(&frame.payload[LARGE_RECORD_AT..], now);
                let malformed = |_| FrameError::Malformed("a large record without a key");
                ((&mut &*frame.payload).version()?, 0, Some(tombstone.map_err(malformed)?))
            }
            true => ((&mut &*frame.payload).version()?, LARGE_RECORD_AT, None),
            false => unpack(frame)?,
        };
        let reached = position;
        let is_in_part = is_large || frame.header.flags & FLAG_IN_PART != 0;
        let position = if is_in_part { Version::ZERO } else { position };
        let frame_bytes = frame.header.frame_bytes();
        Ok((Self { frame_bytes, unpacked, from, at: 0, is_large, reached }, position))
    }

    /// Length of the frame, to advance the reader when the batch is done.
    pub fn frame_bytes(&self) -> usize {
        self.frame_bytes
    }

    /// The highest version of the records so far.
    pub fn reached(&self) -> Version {
        self.reached
    }

    /// Installs the next records of the frame at the front of `reader`. Records of other shards are
    /// appended to their entry in `for_others`. A record that can't be installed is counted and
    /// logged. It is not requested again, because it arrived as it was sent.
    pub fn install(
        &mut self,
        reader: &FrameReader,
        mode: InstallMode,
        shards: &mut impl Shards,
        counters: &ReceiverCounters,
        for_others: &mut [Vec<u8>],
        now: Now,
    ) -> BatchProgress {
        let received = || &reader.waiting()[HEADER_BYTES + self.from..self.frame_bytes];
        let records = self.unpacked.as_deref().unwrap_or_else(received);
        let mut prefetched = self.at;
        let mut reached = self.reached;
        (0..INSTALL_PREFETCH_RECORDS)
            .for_each(|_| prefetch_next(records, &mut prefetched, &mut reached, shards));
        while self.at < records.len() {
            if !shards.has_room() {
                return BatchProgress::Partial;
            }
            prefetch_next(records, &mut prefetched, &mut reached, shards);
            self.reached = reached;
            let rest = &records[self.at..];
            match shards.install(rest, mode) {
                Ok((InstallOutcome::TryAgain, _)) => return BatchProgress::Partial,
                Ok((installed, total)) => {
                    note_installed(installed, &rest[..total], counters, for_others);
                    self.at += total;
                }
                // The value of a large record is not covered by the frame's checksum, so it may
                // have been damaged on the link.
                Err(RecordError::Checksum) if self.is_large => return BatchProgress::Damaged,
                Err(error) => {
                    match error {
                        // It was already corrupted in the memory of the primary, whose scrubber
                        // will find it.
                        RecordError::Checksum => counters.damaged.add(1),
                        error => counters.note_refused(now, &error),
                    }
                    self.at += ringcache_engine::record_bytes(rest).unwrap_or(rest.len());
                }
            }
        }
        BatchProgress::Complete
    }
}

fn note_installed(
    installed: InstallOutcome,
    record: &[u8],
    counters: &ReceiverCounters,
    for_others: &mut [Vec<u8>],
) {
    match installed {
        InstallOutcome::WrongShard(shard) => {
            for_others[usize::from(shard.0)].extend_from_slice(record)
        }
        InstallOutcome::Applied => counters.applied.add(1),
        InstallOutcome::Older | InstallOutcome::Expired => counters.older.add(1),
        InstallOutcome::NoMemory | InstallOutcome::TryAgain => counters.no_memory.add(1),
    }
}

/// Prefetches the index bucket of the record at `at`, and advances to the next record.
fn prefetch_next(records: &[u8], at: &mut usize, reached: &mut Version, shards: &impl Shards) {
    if let Ok(head) = RecordHead::read(&records[*at..]) {
        shards.prefetch(head.hash());
        *reached = head.version.max(*reached);
        *at += head.total;
    }
}

/// Returns the version at the start of the payload, the offset of the records, and the decompressed
/// records if they were compressed.
pub(crate) fn unpack(frame: &Frame<'_>) -> Result<(Version, usize, Option<Vec<u8>>), FrameError> {
    let mut fields = frame.payload;
    let position = fields.version()?;
    if frame.header.flags & FLAG_LZ4 == 0 {
        return Ok((position, frame.payload.len() - fields.len(), None));
    }
    let raw_bytes = fields.try_get_u32_le()?;
    if raw_bytes > LINK_PAYLOAD_BYTES_MAX {
        return Err(FrameError::Long(raw_bytes));
    }
    let records = lz4_flex::block::decompress(fields, raw_bytes as usize)
        .map_err(|_| FrameError::Malformed("records that can't be decompressed"))?;
    Ok((position, 0, Some(records)))
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use ringcache_engine::{
        CopyMark, Engine, EngineOptions, Expiry, InstallMode, InstallOutcome, KeyHash, LogCursor,
        LogStep, Now, Op, RecordError, RecordHead, ShardId, SlotClear, SourceShard, Status, Store,
        Version, Write,
    };

    use super::{Batch, BatchProgress};
    use crate::counters::ReceiverCounters;
    use crate::history::HistoryId;
    use crate::log_receiver::Shards;
    use crate::log_receiver::shard_job::{JobId, NewCopy};
    use crate::wire::frame::{self, FLAG_LZ4, FrameKind, FrameReader};

    const RECORDS: usize = 100;

    /// The calls that a node with two shards has received; shard 0 is the local one. `room` is the
    /// number of records that a turn accepts.
    #[derive(Default)]
    struct Calls {
        room: usize,
        prefetched: Vec<KeyHash>,
        installed: Vec<KeyHash>,
    }

    struct RecordingShards(std::cell::RefCell<Calls>);

    impl Shards for RecordingShards {
        fn count(&self) -> u16 {
            2
        }

        fn own(&self) -> ShardId {
            ShardId(0)
        }

        fn has_room(&self) -> bool {
            self.0.borrow().room > 0
        }

        fn prefetch(&self, hash: KeyHash) {
            self.0.borrow_mut().prefetched.push(hash);
        }

        fn install(
            &mut self,
            bytes: &[u8],
            _: InstallMode,
        ) -> Result<(InstallOutcome, usize), RecordError> {
            let head = RecordHead::verify(bytes)?;
            let calls = self.0.get_mut();
            assert!(calls.prefetched.contains(&head.hash()), "a record that was not prefetched");
            calls.room -= 1;
            calls.installed.push(head.hash());
            let shard = head.hash().shard(2);
            let installed = if shard == ShardId(0) {
                InstallOutcome::Applied
            } else {
                InstallOutcome::WrongShard(shard)
            };
            Ok((installed, head.total))
        }

        fn send_records(&mut self, _: ShardId, _: Vec<u8>, _: InstallMode, _: JobId) {
            unreachable!("a batch sends nothing");
        }

        fn begin_copy(&mut self, _: NewCopy, _: JobId) {
            unreachable!("a batch begins no copy");
        }

        fn sweep(&mut self, _: SourceShard, _: CopyMark, _: Version, _: JobId) {
            unreachable!("a batch sweeps nothing");
        }

        fn clear(&mut self, _: SourceShard, _: SlotClear, _: JobId) {
            unreachable!("a batch clears no slots");
        }

        fn next_mark(&mut self) -> CopyMark {
            CopyMark::FIRST
        }

        fn observe_flushed(&mut self, _: Version) {}

        fn authority(&mut self, _: HistoryId) -> u64 {
            1
        }
    }

    /// The records of a log.
    fn records() -> Vec<u8> {
        let options = EngineOptions { memory_bytes: 8 << 20, ..EngineOptions::default() };
        let (_engine, mut shards) = Engine::open(&options, 1).expect("8 MiB are available");
        let now = Now::from_unix_millis(1_700_000_000_000);
        for number in 0..RECORDS {
            let key = format!("key-{number}");
            let write = Write {
                hash: KeyHash::of(key.as_bytes()),
                key: key.as_bytes(),
                op: Op::Store(Store::set(b"value", 0, Expiry::NEVER)),
            };
            assert_eq!(shards[0].apply(&write, now).status, Status::Stored);
        }
        let mut records = Vec::new();
        let step = LogCursor::new(Version::ZERO).read(&mut shards[0], now, 1 << 20, &mut records);
        assert!(matches!(step, LogStep::CaughtUp(_)));
        records
    }

    /// Installs the frame in as many turns as necessary. Returns the hashes in order, the records
    /// of the other shard, and the counters.
    fn install(flags: u8, parts: &[&[u8]]) -> (Vec<KeyHash>, Vec<u8>, Arc<ReceiverCounters>) {
        let mut bytes = Vec::new();
        frame::push_parts(&mut bytes, FrameKind::Records, flags, 1, parts);
        let mut reader = FrameReader::default();
        reader.push(&bytes);
        let whole = reader.front(1 << 20).expect("intact").expect("whole");
        let now = Now::from_unix_millis(1_700_000_000_000);
        let (mut batch, position) = Batch::open(&whole, now).expect("a batch");
        assert_eq!(position, Version(77));
        let (counters, mut for_others) =
            (Arc::new(ReceiverCounters::default()), vec![Vec::new(); 2]);
        let mut shards = RecordingShards(std::cell::RefCell::default());
        loop {
            shards.0.get_mut().room = 3;
            match batch.install(
                &reader,
                InstallMode::default(),
                &mut shards,
                &counters,
                &mut for_others,
                now,
            ) {
                // Data that arrives meanwhile is stored after the frame.
                BatchProgress::Partial => reader.push(&[1; 100]),
                BatchProgress::Complete => break,
                BatchProgress::Damaged => panic!("nothing was damaged"),
            }
        }
        reader.advance(batch.frame_bytes());
        (shards.0.into_inner().installed, for_others.remove(1), counters)
    }

    #[test]
    fn a_frame_is_installed_over_several_turns() {
        let records = records();
        let position = 77u64.to_le_bytes();
        let (hashes, elsewhere, counters) = install(0, &[&position, &records]);
        assert_eq!(hashes.len(), RECORDS);
        let own = hashes.iter().filter(|hash| hash.shard(2) == ShardId(0)).count();
        assert_eq!(counters.applied.value(), own as u64);
        assert!(!elsewhere.is_empty() && elsewhere.len() < records.len());

        let packed = lz4_flex::block::compress(&records);
        let length = (records.len() as u32).to_le_bytes();
        let again = install(FLAG_LZ4, &[&position, &length, &packed]);
        assert_eq!((again.0, again.1), (hashes, elsewhere));
    }
}
