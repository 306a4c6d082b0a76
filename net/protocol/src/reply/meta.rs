//! The replies of meta commands: to `mg`, and the flags that all of them return.
//!
//! Encoding a hit can also change the record, in any shard and without a lock: it marks the record
//! as used, and may take its win token (`W`), which tells one client to refresh the value.

use ringcache_engine::send_buffer::SendBuffer;
use ringcache_engine::{Expiry, Lookup, Now, RecordRef, Token};

use super::push_value;
use super::read_context::ReadContext;
use crate::wire::base64;
use crate::wire::exptime::expiry;
use crate::wire::flags::{Flags, Key};
use crate::wire::line::Tokens;
use crate::wire::number::push_u64;

/// An `mg` that only reads, as stored in the batch of reads.
#[derive(Clone, Copy)]
pub struct PlainGet<'i> {
    /// The validated flags, as the client sent them.
    text: &'i [u8],
    compare: Option<u64>,
    recache: Expiry,
    value: bool,
    /// Whether a miss has no reply.
    pub quiet: bool,
    /// Whether the read does not mark the record as used.
    pub keeps_access: bool,
}

/// The state of a record that the reply shows.
pub struct ShownRecord<'a, 'r> {
    /// `None` if `N` has just created the record, empty, for this client.
    pub record: Option<&'a RecordRef<'r>>,
    /// The expiry before `T` and `N`.
    pub expiry_before: Expiry,
    /// The expiry after `T`, which `t` shows only if it follows `T` on the line.
    pub expiry_touched: Expiry,
    /// The expiry after `N`, if `N` created the record.
    pub expiry_created: Option<Expiry>,
    /// The CAS unique, as clients see it.
    pub cas: u64,
}

impl<'i> PlainGet<'i> {
    /// The flags as the client sent them.
    pub fn text(&self) -> &'i [u8] {
        self.text
    }

    /// Whether the reply can include the value.
    pub fn has_value(&self) -> bool {
        self.value
    }

    /// Whether the reply may take the record's win token.
    pub fn may_win(&self, record: &RecordRef<'_>, now: Now) -> bool {
        let (Token { stale, taken }, expiry) = (record.token(), record.expiry());
        // With `T`, the flag `R` may refer to another expiry.
        let is_due = self.is_due(expiry, now)
            || self.recache != Expiry::NEVER && Tokens::of(self.text).any(|flag| flag[0] == b'T');
        !taken && (stale || is_due)
    }

    /// Whether `expiry` is before the time of the flag `R`. Either may be a Unix time.
    #[inline(never)]
    fn is_due(&self, expiry: Expiry, now: Now) -> bool {
        expiry.left(now).zip(self.recache.left(now)).is_some_and(|(left, wanted)| left < wanted)
    }

    /// Extracts the flags that the reply needs.
    pub fn of(flags: &Flags<'i>, read_context: ReadContext<'_>) -> Self {
        Self {
            text: flags.text(),
            compare: flags.compare,
            recache: flags
                .recache
                .map_or(Expiry::NEVER, |exptime| expiry(exptime, read_context.now)),
            value: flags.has(b'v'),
            quiet: flags.has(b'q'),
            keeps_access: flags.has(b'u'),
        }
    }
}

/// Updates the counters and encodes the reply to an `mg` that only reads.
#[inline(always)]
pub fn encode_plain_get(
    found: Lookup<'_>,
    plain: &PlainGet<'_>,
    key: &Key<'_>,
    read_context: ReadContext<'_>,
    output: &mut SendBuffer,
) {
    read_context.counters.cmd_get.add(1);
    match found {
        Lookup::Hit(record) => {
            read_context.counters.get_hits.add(1);
            push_record(&record, plain, key, [record.expiry(); 2], read_context, output);
        }
        Lookup::Miss(miss) => {
            read_context.counters.count_miss(miss);
            push_miss(plain, key, output);
        }
    }
}

/// Encodes a miss.
pub fn push_miss(plain: &PlainGet<'_>, key: &Key<'_>, output: &mut SendBuffer) {
    if plain.quiet {
        return;
    }
    output.push(b"EN");
    push_echoes(plain.text, key, output);
    output.push(b"\r\n");
}

/// Encodes a record and marks it as used. The two expiries are those before and after a touch.
#[inline]
pub fn push_record(
    record: &RecordRef<'_>,
    plain: &PlainGet<'_>,
    key: &Key<'_>,
    [expiry_before, expiry_touched]: [Expiry; 2],
    read_context: ReadContext<'_>,
    output: &mut SendBuffer,
) {
    let cas = read_context.visible_cas(record.cas());
    let shown = ShownRecord {
        record: Some(record),
        expiry_before,
        expiry_touched,
        expiry_created: None,
        cas,
    };
    push_shown(&shown, plain, key, read_context, output);
    if !plain.keeps_access {
        record.mark_access(read_context.now.seconds);
    }
}

/// Encodes a hit: the requested flags, and the value if it was requested.
#[inline]
pub fn push_shown(
    shown: &ShownRecord<'_, '_>,
    plain: &PlainGet<'_>,
    key: &Key<'_>,
    read_context: ReadContext<'_>,
    output: &mut SendBuffer,
) {
    let value_bytes = shown.record.map_or(0, |record| record.value_bytes() as u64);
    let value = plain.value && plain.compare != Some(shown.cas);
    if value {
        output.push(b"VA ");
        push_u64(&mut output.bytes, value_bytes);
    } else {
        output.push(b"HD");
    }
    let mut expiry = shown.expiry_before;
    let mut needs_recache = false;
    for token in Tokens::of(plain.text) {
        match token[0] {
            b's' => push_number(b's', value_bytes, output),
            b't' => push_ttl(expiry.left(read_context.now), output),
            b'T' => expiry = shown.expiry_touched,
            b'N' => expiry = shown.expiry_created.unwrap_or(expiry),
            b'R' => needs_recache = plain.is_due(expiry, read_context.now),
            b'c' => push_number(b'c', shown.cas, output),
            b'f' => push_number(
                b'f',
                shown.record.map_or(0, |record| u64::from(record.flags())),
                output,
            ),
            b'l' => {
                let idle =
                    shown.record.map_or(0, |record| record.idle_seconds(read_context.now.seconds));
                push_number(b'l', u64::from(idle), output);
            }
            b'h' => output.push(if shown.record.is_some_and(RecordRef::fetched) {
                b" h1"
            } else {
                b" h0"
            }),
            b'O' => push_token(token, output),
            b'k' => push_key(key, output),
            _ => {}
        }
    }
    push_token_state(shown, needs_recache, output);
    output.push(b"\r\n");
    if !value {
        return;
    }
    match shown.record {
        Some(record) => push_value(record, record.value(), output),
        None => output.push(b"\r\n"),
    }
}

/// Appends `Z`, `X` and `W`. Takes the record's token, so that exactly one client receives `W`.
/// `needs_recache` is set if the record's remaining lifetime, at the position of `R` on the line,
/// is below the threshold of `R`.
#[inline]
fn push_token_state(shown: &ShownRecord<'_, '_>, needs_recache: bool, output: &mut SendBuffer) {
    let Some(record) = shown.record else {
        output.push(b" W");
        return;
    };
    let Token { stale, taken } = record.token();
    let wants = !taken && (stale || needs_recache);
    let has_won = wants && record.take_token();
    if taken || wants && !has_won {
        output.push(b" Z");
    }
    if stale {
        output.push(b" X");
    }
    if has_won {
        output.push(b" W");
    }
}

/// Appends the opaque (`O`) and the key (`k`), which every reply may repeat, in the order
/// requested.
pub fn push_echoes(flags: &[u8], key: &Key<'_>, output: &mut SendBuffer) {
    for token in Tokens::of(flags) {
        match token[0] {
            b'O' => push_token(token, output),
            b'k' => push_key(key, output),
            _ => {}
        }
    }
}

/// Appends a token unchanged.
#[inline]
pub fn push_token(token: &[u8], output: &mut SendBuffer) {
    output.bytes.push(b' ');
    output.push(token);
}

/// Appends a return flag with a number.
#[inline]
pub fn push_number(letter: u8, number: u64, output: &mut SendBuffer) {
    output.push(&[b' ', letter]);
    push_u64(&mut output.bytes, number);
}

/// Appends the remaining seconds until expiry, or -1 if the record never expires.
pub fn push_ttl(left: Option<u32>, output: &mut SendBuffer) {
    match left {
        Some(seconds) => push_number(b't', u64::from(seconds), output),
        None => output.push(b" t-1"),
    }
}

/// Appends the key in the client's encoding. A binary key is followed by `b`.
pub fn push_key(key: &Key<'_>, output: &mut SendBuffer) {
    output.push(b" k");
    if key.is_binary {
        base64::encode(key.bytes, &mut output.bytes);
        output.push(b" b");
    } else {
        output.push(key.bytes);
    }
}
