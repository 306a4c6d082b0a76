//! Executes the reads of consecutive commands as a batch.
//!
//! A read accesses memory three times: the bucket, the record's header and the rest of the record.
//! The bucket is prefetched when the read is added. The other two are prefetched for groups of
//! `GROUP` reads, while earlier groups are answered:
//!
//! ```text
//! step n:   prefetch the values of group n + 1,   the headers of group n + 2,   answer group n
//! ```

use arrayvec::ArrayVec;
use ringcache_engine::send_buffer::SendBuffer;
use ringcache_engine::{Candidate, KeyHash, Lookup, PrefetchedBucket, Reader, UnreadRecord};

use crate::limits::{LOOKUP_BATCH, PINNED_VALUE_BYTES_MIN};
use crate::reply::meta::PlainGet;
use crate::reply::{self, ReadContext, Verb};
use crate::wire::flags::Key;
use crate::wire::frame::{RequestTag, TAG_BYTES};

/// Number of reads whose prefetches directly follow each other. A prefetch instruction waits for
/// its address translation, and these waits overlap only within a group. Larger groups were slower
/// (docs/decisions/0006-hit-path.md).
const GROUP: usize = 4;

/// One read and how to encode its reply.
#[derive(Clone, Copy)]
pub struct BatchedRead<'i> {
    /// The key's hash.
    pub hash: KeyHash,
    /// The key, borrowed from the input.
    pub key: &'i [u8],
    /// Offset of the read in the input. Parsing resumes there if the read has to wait.
    pub input_at: usize,
    /// How to reply.
    pub reply: ReadReply<'i>,
}

/// The command that a read belongs to, which determines the form of its reply.
#[derive(Clone, Copy)]
pub enum ReadReply<'i> {
    /// A key of get or gets.
    Value {
        /// Whether the command is gets.
        cas: bool,
        /// Whether this is the last key of its line.
        last: bool,
    },
    /// An mg that only reads.
    Meta(PlainGet<'i>),
    /// A get of the binary protocol.
    Binary(RequestTag),
}

impl<'i> ReadReply<'i> {
    /// Whether the reply can include the value, which may have to wait until other large values
    /// have been sent.
    #[inline]
    pub fn has_value(&self) -> bool {
        match self {
            ReadReply::Value { .. } | ReadReply::Binary(_) => true,
            ReadReply::Meta(plain) => plain.has_value(),
        }
    }

    /// Returns the verb and the text to store while the reply is pending. `tag_buffer` is a buffer
    /// for the request data of the binary protocol.
    pub fn to_stored<'k>(
        &self,
        key: &'k [u8],
        tag_buffer: &'k mut [u8; TAG_BYTES],
    ) -> (Verb, [&'k [u8]; 3])
    where
        'i: 'k,
    {
        match *self {
            ReadReply::Value { cas, last } => (Verb::Get { cas, last }, [key, b"", b""]),
            ReadReply::Meta(plain) => (Verb::MetaRead, [key, b" ", plain.text()]),
            ReadReply::Binary(tag) => {
                *tag_buffer = tag.to_bytes();
                (Verb::BinaryGet, [tag_buffer, key, b""])
            }
        }
    }
}

/// The reason why a read could not be answered yet. The later reads remain in the batch.
pub enum ReplyDelay<'i> {
    /// The output is full.
    OutputFull(BatchedRead<'i>),
    /// The value is large, and too many other large values are being sent.
    PinLimit(BatchedRead<'i>),
    /// The key is missing here, but the upstream may have it.
    NeedsFetch(BatchedRead<'i>),
    /// The record has to be read from flash, or unpacked in a later turn.
    NeedsFlash(BatchedRead<'i>, UnreadRecord),
}

/// Storage for the reads of a batch. It stays on the stack during one call into a session and is
/// never moved: creating it writes one word, but moving it would copy every slot.
pub type ReadSlots<'i, 'r> = ArrayVec<PendingRead<'i, 'r>, LOOKUP_BATCH>;

/// A read of the batch.
pub struct PendingRead<'i, 'r> {
    read: BatchedRead<'i>,
    bucket: PrefetchedBucket<'r>,
    /// Set when the bucket is probed.
    candidate: Candidate<'r>,
}

/// The pending reads, in the order of their commands.
pub struct ReadBatch<'e, 'i, 'r> {
    slots: &'e mut ReadSlots<'i, 'r>,
    /// Number of reads that were answered or returned in a [`ReplyDelay`].
    answered: usize,
}

impl<'e, 'i, 'r> ReadBatch<'e, 'i, 'r> {
    /// Creates an empty batch.
    #[inline]
    pub fn new(slots: &'e mut ReadSlots<'i, 'r>) -> Self {
        Self { slots, answered: 0 }
    }

    /// Whether no read is pending.
    #[inline]
    pub fn is_empty(&self) -> bool {
        self.slots.is_empty()
    }

    /// Whether [`ReadBatch::finish_reads`] must be called before another read is added.
    #[inline]
    pub fn is_full(&self) -> bool {
        self.slots.is_full()
    }

    /// Adds a read and prefetches its bucket. Panics if the batch is full.
    #[inline]
    pub fn add(&mut self, read: BatchedRead<'i>, reader: &'r Reader) {
        debug_assert_eq!(self.answered, 0, "a delayed batch is finished or discarded first");
        let bucket = reader.prefetch_bucket(read.hash);
        self.slots.push(PendingRead { read, bucket, candidate: Candidate::default() });
    }

    /// Answers all pending reads. `Err` holds the first read that could not be answered, which is
    /// removed from the batch. The caller must either fetch its key from the upstream and call this
    /// again, or call [`ReadBatch::discard_pending`].
    #[inline]
    pub fn finish_reads(
        &mut self,
        read_context: &ReadContext<'r>,
        output: &mut SendBuffer,
    ) -> Result<(), ReplyDelay<'i>> {
        let reader = read_context.reader;
        probe(self.pending(0, 2 * GROUP), reader);
        prefetch_values(self.pending(0, GROUP), reader);
        while self.answered < self.slots.len() {
            let end = self.slots.len().min(self.answered + GROUP);
            if end < self.slots.len() {
                prefetch_values(self.pending(GROUP, GROUP), reader);
                probe(self.pending(2 * GROUP, GROUP), reader);
            }
            for pending in &self.slots[self.answered..end] {
                self.answered += 1;
                answer(pending, read_context, output)?;
            }
        }
        self.discard_pending();
        Ok(())
    }

    /// The hashes of the reads that have not been answered.
    pub fn hashes(&self) -> impl Iterator<Item = KeyHash> {
        self.slots[self.answered..].iter().map(|pending| pending.read.hash)
    }

    /// Discards all pending reads.
    #[inline]
    pub fn discard_pending(&mut self) {
        self.slots.clear();
        self.answered = 0;
    }

    /// Up to `count` pending reads, after the first `skipped` ones.
    #[inline]
    fn pending(&mut self, skipped: usize, count: usize) -> &mut [PendingRead<'i, 'r>] {
        let start = self.answered + skipped;
        let end = self.slots.len().min(start + count);
        self.slots.get_mut(start..end).unwrap_or_default()
    }
}

#[inline]
fn probe<'r>(reads: &mut [PendingRead<'_, 'r>], reader: &'r Reader) {
    for pending in reads {
        pending.candidate = reader.probe(pending.bucket, pending.read.hash);
    }
}

#[inline]
fn prefetch_values(reads: &[PendingRead<'_, '_>], reader: &Reader) {
    reads.iter().for_each(|pending| reader.prefetch_record(pending.candidate));
}

#[inline]
fn answer<'i, 'r>(
    PendingRead { read, candidate, .. }: &PendingRead<'i, 'r>,
    read_context: &ReadContext<'r>,
    output: &mut SendBuffer,
) -> Result<(), ReplyDelay<'i>> {
    if output.is_full() {
        return Err(ReplyDelay::OutputFull(*read));
    }
    let found = read_context.reader.compare(*candidate, read.hash, read.key, read_context.now);
    if let Lookup::Miss(miss) = found
        && (read_context.reader.needs_second_look() || read_context.fetchable.is_some())
    {
        return answer_miss(read, Lookup::Miss(miss), read_context, output);
    }
    if let Lookup::Hit(record) = &found
        && record.value().len() >= PINNED_VALUE_BYTES_MIN
        && read_context.may_wait
        && read.reply.has_value()
        && record.is_pin_limit_reached()
    {
        return Err(ReplyDelay::PinLimit(*read));
    }
    encode_read(read, found, read_context, output);
    Ok(())
}

/// Answers a read whose key may be packed, on flash or at the upstream.
#[inline(never)]
fn answer_miss<'i, 'r>(
    read: &BatchedRead<'i>,
    mut found: Lookup<'r>,
    read_context: &ReadContext<'r>,
    output: &mut SendBuffer,
) -> Result<(), ReplyDelay<'i>> {
    if read_context.reader.needs_second_look() {
        let plain = if let ReadReply::Meta(plain) = &read.reply { Some(plain) } else { None };
        let may_wait = read_context.may_wait && read.reply.has_value();
        if may_wait
            && read_context.reader.lacks_room_to_unpack(read.hash, read.key, read_context.now)
        {
            return Err(ReplyDelay::PinLimit(*read));
        }
        found = match read_context.read_flash(read.hash, read.key, plain) {
            Err(unread) if may_wait && read_context.reader.is_pin_limit_near(unread) => {
                return Err(ReplyDelay::PinLimit(*read));
            }
            Err(unread) => return Err(ReplyDelay::NeedsFlash(*read, unread)),
            Ok(Lookup::Hit(record)) if may_wait && record.is_pin_limit_reached() => {
                return Err(ReplyDelay::PinLimit(*read));
            }
            Ok(found) => found,
        };
    }
    if matches!(found, Lookup::Miss(_)) && read_context.should_fetch(read.hash, read.key) {
        return Err(ReplyDelay::NeedsFetch(*read));
    }
    encode_read(read, found, read_context, output);
    Ok(())
}

#[inline(always)]
pub(super) fn encode_read(
    read: &BatchedRead<'_>,
    found: Lookup<'_>,
    read_context: &ReadContext<'_>,
    output: &mut SendBuffer,
) {
    match &read.reply {
        &ReadReply::Value { cas, last } => {
            read_context.report_read(read.hash, read.key, &found);
            reply::text::encode_reply(found, cas, *read_context, output);
            if last {
                output.push(reply::text::END);
            }
        }
        ReadReply::Meta(plain) => {
            let key = Key { bytes: read.key, is_binary: false };
            read_context.report_meta_read(read.hash, read.key, &found, plain);
            reply::meta::encode_plain_get(found, plain, &key, *read_context, output);
        }
        &ReadReply::Binary(tag) => {
            read_context.report_read(read.hash, read.key, &found);
            reply::binary::encode_reply(found, read.key, tag, *read_context, output)
        }
    }
}
