//! Answers the reads of another node's keys from a copy, or from this node's records as a replica.
//!
//! Both answer only hits on plain records, and only reads that show nothing but the record: the
//! primary alone knows when a key was last read, and who has won a stale one.

use ringcache_engine::limits::KEY_BYTES_MAX;
use ringcache_engine::send_buffer::SendBuffer;
use ringcache_engine::small_cas;
use ringcache_engine::{KeyHash, Lookup, PinnedValue, RecordRef, Token};

use super::SessionContext;
use super::read_batch::{BatchedRead, ReadReply, encode_read};
use crate::forward::PrimaryNeed;
use crate::forward::RecordCopy;
use crate::limits::PINNED_VALUE_BYTES_MIN;
use crate::observe::events::FetchResult;
use crate::reply::meta::{PlainGet, push_key, push_number, push_token, push_ttl};
use crate::reply::text::END;
use crate::reply::{ReadContext, push_short};
use crate::wire::flags::{Flags, Key};
use crate::wire::frame::{BinaryHeader, HEADER_BYTES, Opcode, REQUEST, Response};
use crate::wire::line::Tokens;
use crate::wire::number::push_u64;

/// Who may answer a read. A client that asks for the CAS unique needs the newest value.
pub fn need_of(reply: &ReadReply<'_>) -> PrimaryNeed {
    match reply {
        ReadReply::Value { cas: true, .. } => PrimaryNeed::Confirmation,
        ReadReply::Value { .. } | ReadReply::Binary(_) => PrimaryNeed::Nothing,
        ReadReply::Meta(plain) if !plain.has_value() => PrimaryNeed::Execution,
        ReadReply::Meta(plain) => {
            Tokens::of(plain.text()).fold(PrimaryNeed::Nothing, |need, flag| match flag[0] {
                b'v' | b'k' | b'f' | b's' | b't' | b'O' | b'q' => need,
                b'c' if need == PrimaryNeed::Nothing => PrimaryNeed::Confirmation,
                _ => PrimaryNeed::Execution,
            })
        }
    }
}

/// The key and the form of the reply of a forwarded read that a copy can answer.
#[inline]
pub fn parse_read<'c>(
    command: &'c [u8],
    read_context: ReadContext<'_>,
) -> Option<(&'c [u8], ReadReply<'c>)> {
    if command.first() == Some(&REQUEST) {
        let tag = BinaryHeader::read(command)?.tag;
        let is_get = matches!(tag.opcode, Opcode::Get | Opcode::GetKey);
        return is_get.then(|| (&command[HEADER_BYTES..], ReadReply::Binary(tag)));
    }
    let mut tokens = Tokens::of(command.strip_suffix(b"\r\n")?);
    let (verb, key) = (tokens.next()?, tokens.next()?);
    let reply = match verb {
        b"get" | b"gets" if tokens.rest().is_empty() => {
            ReadReply::Value { cas: verb == b"gets", last: true }
        }
        b"mg" => {
            let mut key_buffer = [0; KEY_BYTES_MAX];
            let (_, flags) = Flags::parse(key, tokens.rest(), 2, &mut key_buffer).ok()?;
            ReadReply::Meta(PlainGet::of(&flags, read_context))
        }
        _ => return None,
    };
    (need_of(&reply) != PrimaryNeed::Execution).then_some((key, reply))
}

impl<'a> SessionContext<'a> {
    /// The record of a key, with the seconds for which it will neither expire nor be flushed.
    /// `None` unless it is a plain one in memory, and its value can be sent now.
    #[inline]
    pub fn plain_record(&self, hash: KeyHash, key: &[u8]) -> Option<(RecordRef<'a>, u32)> {
        let found = match self.reader.has_unpacked_enough() {
            true => self.reader.get_plain(hash, key, self.now),
            false => self.reader.get(hash, key, self.now),
        };
        let Lookup::Hit(record) = found else { return None };
        let Token { stale, taken } = record.token();
        let must_wait =
            record.value().len() >= PINNED_VALUE_BYTES_MIN && record.is_pin_limit_reached();
        let ends = [Some(record.expiry()), self.shard.pending_flush()];
        let left = ends.into_iter().filter_map(|end| end?.left(self.now)).min();
        // The present second may be almost over.
        let lasts = left.unwrap_or(u32::MAX).saturating_sub(1);
        let is_plain = !(stale || taken || record.is_lock() || self.is_lock(key));
        (is_plain && !must_wait).then_some((record, lasts))
    }

    /// The record with which this node may answer a read as a replica. Its expiry can be up to a
    /// second later than at the primary.
    #[inline]
    pub fn replicated_record(&self, hash: KeyHash, key: &[u8]) -> Option<RecordRef<'a>> {
        self.plain_record(hash, key).filter(|(_, lasts)| *lasts > 1).map(|(record, _)| record)
    }
}

/// Counts and encodes a hit on a record of [`SessionContext::plain_record`].
#[inline]
pub fn encode_plain(
    record: RecordRef<'_>,
    (hash, key, reply): (KeyHash, &[u8], ReadReply<'_>),
    read_context: &ReadContext<'_>,
    output: &mut SendBuffer,
) {
    let read = BatchedRead { hash, key, input_at: 0, reply };
    encode_read(&read, Lookup::Hit(record), read_context, output);
}

/// Counts a hit on a copy.
#[inline]
pub fn count_copy_read(copy: &RecordCopy, key: &[u8], read_context: &ReadContext<'_>) {
    let (counters, value_bytes) = (read_context.counters, copy.value.len());
    [&counters.cmd_get, &counters.get_hits, &counters.copy_reads].iter().for_each(|it| it.add(1));
    read_context.sampler.count(key, value_bytes, false);
    if let Some(observer) = read_context.observer {
        observer.observe_read(key, FetchResult::Found { value_bytes }, true);
    }
}

/// Encodes a hit on a copy, for a read that a copy can answer. `pinned` replaces the value.
#[inline]
pub fn encode_copy(
    (copy, pinned): (&RecordCopy, Option<PinnedValue>),
    (key, reply): (&[u8], &ReadReply<'_>),
    read_context: &ReadContext<'_>,
    output: &mut SendBuffer,
) {
    let (value_bytes, unique) = (copy.value.len(), unique_of(copy, read_context));
    let push_value = |output: &mut SendBuffer| match pinned {
        Some(pinned) => output.push_pinned(pinned),
        None => output.push(&copy.value),
    };
    match *reply {
        ReadReply::Value { cas, .. } => {
            output.push(b"VALUE ");
            push_short(&mut output.bytes, key);
            let numbers = [copy.flags.into(), value_bytes as u64, unique];
            for number in &numbers[..2 + usize::from(cas)] {
                output.bytes.push(b' ');
                push_u64(&mut output.bytes, *number);
            }
        }
        ReadReply::Meta(plain) => push_meta_line(copy, key, &plain, read_context, output),
        ReadReply::Binary(tag) => {
            let key = if tag.opcode == Opcode::GetKey { key } else { &[] };
            let extras = &copy.flags.to_be_bytes();
            Response { cas: unique, extras, key, value_bytes, ..Response::SUCCESS }
                .push(tag, output);
            return push_value(output);
        }
    }
    output.push(b"\r\n");
    push_value(output);
    output.push(b"\r\n");
    if let ReadReply::Value { last: true, .. } = reply {
        output.push(END);
    }
}

fn unique_of(copy: &RecordCopy, read_context: &ReadContext<'_>) -> u64 {
    if read_context.small_cas { small_cas(copy.cas) } else { copy.cas }
}

fn push_meta_line(
    copy: &RecordCopy,
    key: &[u8],
    plain: &PlainGet<'_>,
    read_context: &ReadContext<'_>,
    output: &mut SendBuffer,
) {
    output.push(b"VA ");
    push_u64(&mut output.bytes, copy.value.len() as u64);
    let age = read_context.now.seconds.0.saturating_sub(copy.checked_at.0);
    for token in Tokens::of(plain.text()) {
        match token[0] {
            b's' => push_number(b's', copy.value.len() as u64, output),
            b't' => push_ttl(copy.ttl.map(|ttl| ttl.saturating_sub(age).max(1)), output),
            b'c' => push_number(b'c', unique_of(copy, read_context), output),
            b'f' => push_number(b'f', copy.flags.into(), output),
            b'O' => push_token(token, output),
            b'k' => push_key(&Key { bytes: key, is_binary: false }, output),
            _ => {}
        }
    }
}
