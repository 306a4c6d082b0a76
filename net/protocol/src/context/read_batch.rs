//! Executes the reads of consecutive commands as a batch.
//!
//! A read accesses memory three times: the bucket, the record's header and the rest of the
//! record. Each is prefetched several lookups before it is used. The cache misses of up to
//! [`LOOKUP_BATCH`] keys therefore overlap with each other and with the parsing and encoding of
//! neighbouring keys:
//!
//! ```text
//! added ---------------> probed ---------------> prefetched ---------------> answered
//! prefetch bucket        prefetch header         prefetch value
//! ```

use ringcache_engine::send_buffer::SendBuffer;
use ringcache_engine::{Candidate, KeyHash, Lookup, PrefetchedBucket, Reader};

use crate::limits::{LOOKUP_BATCH, LOOKUP_DISTANCE, PINNED_VALUE_BYTES_MIN};
use crate::reply::meta::PlainGet;
use crate::reply::{self, ReadContext, Verb};
use crate::wire::flags::Key;
use crate::wire::frame::{RequestTag, TAG_BYTES};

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

/// The reason why a read could not be answered yet.
pub enum ReplyDelay<'i> {
    /// The output is full. The rest of the batch has been discarded.
    OutputFull(BatchedRead<'i>),
    /// The value is large, and too many other large values are being sent. The rest of the batch
    /// has been discarded.
    PinLimit(BatchedRead<'i>),
    /// The key is missing here, but the upstream may have it. The later reads remain in the batch.
    NeedsFetch(BatchedRead<'i>),
}

/// Storage for the reads of a batch. It stays on the stack during one call into a session and is
/// never moved: creating it writes one word per read, but moving it would copy every read in full.
pub type ReadSlots<'i, 'r> = [Option<PendingRead<'i, 'r>>; LOOKUP_BATCH];

/// A read of the batch.
pub struct PendingRead<'i, 'r> {
    read: BatchedRead<'i>,
    stage: ReadStage<'r>,
}

/// The last stage that a read has completed.
#[derive(Clone, Copy)]
enum ReadStage<'r> {
    BucketPrefetched(PrefetchedBucket<'r>),
    Probed(Candidate<'r>),
}

impl<'r> ReadStage<'r> {
    #[inline]
    fn candidate(self, read: &BatchedRead<'_>, reader: &'r Reader) -> Candidate<'r> {
        match self {
            ReadStage::BucketPrefetched(bucket) => reader.probe(bucket, read.hash),
            ReadStage::Probed(candidate) => candidate,
        }
    }
}

/// The pending reads, in the order of their commands. Each counter is the number of reads that have
/// completed its stage during this call into the session. No counter exceeds the one declared
/// before it.
pub struct ReadBatch<'e, 'i, 'r> {
    /// Read `n` is in slot `n % LOOKUP_BATCH`.
    slots: &'e mut ReadSlots<'i, 'r>,
    added: usize,
    probed: usize,
    prefetched: usize,
    answered: usize,
}

impl<'e, 'i, 'r> ReadBatch<'e, 'i, 'r> {
    /// Creates an empty batch.
    #[inline]
    pub fn new(slots: &'e mut ReadSlots<'i, 'r>) -> Self {
        Self { slots, added: 0, probed: 0, prefetched: 0, answered: 0 }
    }

    /// Adds a read, prefetches its bucket and advances earlier reads. `Err` holds the first read
    /// that could not be answered; the new read has not been added then.
    #[inline]
    pub fn add(
        &mut self,
        read: BatchedRead<'i>,
        read_context: &ReadContext<'r>,
        output: &mut SendBuffer,
    ) -> Result<(), ReplyDelay<'i>> {
        if self.added - self.answered == LOOKUP_BATCH {
            self.answer_next(read_context, output)?;
        }
        let stage = ReadStage::BucketPrefetched(read_context.reader.prefetch_bucket(read.hash));
        self.slots[self.added % LOOKUP_BATCH] = Some(PendingRead { read, stage });
        self.added += 1;
        if self.added - self.probed > LOOKUP_DISTANCE {
            self.probe_next_record(read_context.reader);
        }
        if self.probed - self.prefetched > LOOKUP_DISTANCE {
            self.prefetch_next_record(read_context.reader);
        }
        Ok(())
    }

    /// Answers all pending reads. Errors: as for [`ReadBatch::add`].
    #[inline]
    pub fn finish_reads(
        &mut self,
        read_context: &ReadContext<'r>,
        output: &mut SendBuffer,
    ) -> Result<(), ReplyDelay<'i>> {
        while self.probed < self.added {
            self.probe_next_record(read_context.reader);
        }
        while self.prefetched < self.added {
            self.prefetch_next_record(read_context.reader);
        }
        while self.answered < self.added {
            self.answer_next(read_context, output)?;
        }
        Ok(())
    }

    /// Discards all pending reads.
    pub fn discard_pending(&mut self) {
        (self.probed, self.prefetched, self.answered) = (self.added, self.added, self.added);
    }

    #[inline]
    fn probe_next_record(&mut self, reader: &'r Reader) {
        if let Some(PendingRead { read, stage }) = &mut self.slots[self.probed % LOOKUP_BATCH] {
            *stage = ReadStage::Probed(stage.candidate(read, reader));
        }
        self.probed += 1;
    }

    #[inline]
    fn prefetch_next_record(&mut self, reader: &'r Reader) {
        if let Some(PendingRead { stage: ReadStage::Probed(candidate), .. }) =
            &self.slots[self.prefetched % LOOKUP_BATCH]
        {
            reader.prefetch_record(*candidate);
        }
        self.prefetched += 1;
    }

    #[inline]
    fn answer_next(
        &mut self,
        read_context: &ReadContext<'r>,
        output: &mut SendBuffer,
    ) -> Result<(), ReplyDelay<'i>> {
        let index = self.answered % LOOKUP_BATCH;
        if let Some(PendingRead { read, stage }) = &self.slots[index] {
            if output.is_full() {
                let read = *read;
                self.discard_pending();
                return Err(ReplyDelay::OutputFull(read));
            }
            let candidate = stage.candidate(read, read_context.reader);
            let found =
                read_context.reader.compare(candidate, read.hash, read.key, read_context.now);
            if matches!(found, Lookup::Miss(_)) && read_context.should_fetch(read.hash, read.key) {
                self.answered += 1;
                return Err(ReplyDelay::NeedsFetch(*read));
            }
            if let Lookup::Hit(record) = &found
                && record.value().len() >= PINNED_VALUE_BYTES_MIN
                && read_context.may_wait
                && read.reply.has_value()
                && record.is_pin_limit_reached()
            {
                let read = *read;
                self.discard_pending();
                return Err(ReplyDelay::PinLimit(read));
            }
            encode_read(read, found, read_context, output);
        }
        self.answered += 1;
        Ok(())
    }
}

#[inline]
fn encode_read(
    read: &BatchedRead<'_>,
    found: Lookup<'_>,
    read_context: &ReadContext<'_>,
    output: &mut SendBuffer,
) {
    read_context.report_read(read.key, &found);
    match &read.reply {
        &ReadReply::Value { cas, last } => {
            reply::text::encode_reply(found, cas, *read_context, output);
            if last {
                output.push(reply::text::END);
            }
        }
        ReadReply::Meta(plain) => {
            let key = Key { bytes: read.key, is_binary: false };
            reply::meta::encode_plain_get(found, plain, &key, *read_context, output);
        }
        &ReadReply::Binary(tag) => {
            reply::binary::encode_reply(found, read.key, tag, *read_context, output)
        }
    }
}
