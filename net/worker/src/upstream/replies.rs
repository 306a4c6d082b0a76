//! The requests to the upstream and its replies, in two variants of memcached's text protocol.
//!
//! ```text
//! Meta     mg <key> v f t k           VA <bytes> f<flags> t<seconds> k<key>      EN k<key>
//!                                     <data>
//! Classic  get <key>                  VALUE <key> <flags> <bytes>                END
//!                                     <data>
//!                                     END
//! ```
//!
//! If the upstream has stored the key as a binary one, its reply contains the flag `b` and the key
//! in base64. A line `SERVER_ERROR ...` is also a valid reply.
//!
//! Replies arrive in the order of the requests, and each value includes its key. If that is not the
//! expected one, the connection is closed, so that a key never receives another key's value.

use ringcache_engine::limits::ITEM_BYTES_MAX;
use ringcache_protocol::client::{MetaCode, MetaReply};
use ringcache_protocol::wire::line::Tokens;
use ringcache_protocol::wire::number::{parse_u32, parse_u64};
use ringcache_uring::limits::RECEIVE_BUFFER_BYTES;

use crate::limits::WARM_LINE_BYTES_MAX;

/// The protocol variant that an upstream supports.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Dialect {
    /// Meta commands, supported by memcached since 1.6. Replies contain the remaining lifetime of a
    /// value.
    Meta,
    /// The classic `get`, supported by all servers.
    Classic,
}

impl Dialect {
    /// Appends the request for a key.
    pub fn encode_request(self, key: &[u8], out: &mut Vec<u8>) {
        let (before, after): (&[u8], &[u8]) = match self {
            Dialect::Meta => (b"mg ", b" v f t k\r\n"),
            Dialect::Classic => (b"get ", b"\r\n"),
        };
        out.extend_from_slice(before);
        out.extend_from_slice(key);
        out.extend_from_slice(after);
    }
}

/// The remaining lifetime of a value from the upstream.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ValueExpiry {
    /// The value does not expire.
    Never,
    /// Seconds until the value expires.
    Seconds(u32),
    /// The protocol variant does not include the lifetime.
    Unknown,
}

/// A reply of the upstream.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum UpstreamReply<'a> {
    /// The server has no value.
    Miss,
    /// The server has only a stale value, or reported an error. A value of another server may then
    /// be outdated.
    Unusable,
    /// The value exceeds the size limit and is skipped.
    TooLarge,
    /// The value of the key.
    Value {
        /// Client flags.
        flags: u32,
        /// Remaining lifetime.
        ttl: ValueExpiry,
        /// The data.
        value: &'a [u8],
    },
}

/// The received bytes are not a valid reply.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("invalid reply from the upstream: {0}")]
pub struct InvalidReply(pub &'static str);

const WRONG_KEY: InvalidReply = InvalidReply("wrong key");

/// Parses replies from a stream of bytes. Buffers at most one incomplete value in addition to the
/// bytes just received.
pub struct ReplyReader {
    dialect: Dialect,
    value_bytes_max: u32,
    buffer: Vec<u8>,
    /// Bytes at the start of `buffer` that have been processed.
    consumed: usize,
    /// Remaining bytes of a value that is being skipped.
    skip: usize,
}

/// The first line of a reply.
enum Head {
    Miss,
    Value { flags: u32, ttl: ValueExpiry, bytes: u32, is_stale: bool },
}

impl ReplyReader {
    /// Creates a parser. Values larger than `value_bytes_max` are skipped.
    pub fn new(dialect: Dialect, value_bytes_max: u32) -> Self {
        Self { dialect, value_bytes_max, buffer: Vec::new(), consumed: 0, skip: 0 }
    }

    /// Returns the protocol variant.
    pub fn dialect(&self) -> Dialect {
        self.dialect
    }

    /// Accepts received bytes.
    pub fn push(&mut self, bytes: &[u8]) {
        let skipped = self.skip.min(bytes.len());
        self.skip -= skipped;
        if self.consumed == self.buffer.len() {
            self.buffer.clear();
            self.buffer.shrink_to(4 * RECEIVE_BUFFER_BYTES);
            self.consumed = 0;
        } else if self.consumed > self.buffer.len() / 2 {
            self.buffer.drain(..self.consumed);
            self.consumed = 0;
        }
        self.buffer.extend_from_slice(&bytes[skipped..]);
    }

    /// Whether all received bytes have been processed.
    pub fn is_empty(&self) -> bool {
        self.consumed == self.buffer.len()
    }

    /// Number of received bytes that have not been processed.
    pub fn waiting_bytes(&self) -> usize {
        self.buffer.len() - self.consumed
    }

    /// Returns the next reply, which must be for `key`, or `None` while it is incomplete.
    ///
    /// Errors: the reply is invalid. The start of the next reply is then unknown, so the connection
    /// must be closed.
    pub fn next(&mut self, key: &[u8]) -> Result<Option<UpstreamReply<'_>>, InvalidReply> {
        let waiting = &self.buffer[self.consumed..];
        let Some(end) = memchr::memchr(b'\n', waiting) else {
            let is_long = waiting.len() > WARM_LINE_BYTES_MAX;
            return if is_long { Err(InvalidReply("line too long")) } else { Ok(None) };
        };
        let line = waiting[..end].strip_suffix(b"\r").unwrap_or(&waiting[..end]);
        if line.starts_with(b"SERVER_ERROR ") {
            self.consumed += end + 1;
            return Ok(Some(UpstreamReply::Unusable));
        }
        let head = match self.dialect {
            Dialect::Meta => meta_head(line, key),
            Dialect::Classic => classic_head(line, key),
        }?;
        let Head::Value { flags, ttl, bytes, is_stale } = head else {
            self.consumed += end + 1;
            return Ok(Some(UpstreamReply::Miss));
        };
        if bytes > ITEM_BYTES_MAX {
            return Err(InvalidReply("value too large"));
        }
        let after: &[u8] = match self.dialect {
            Dialect::Meta => b"\r\n",
            Dialect::Classic => b"\r\nEND\r\n",
        };
        let (from, to) = (end + 1, end + 1 + bytes as usize);
        let whole = to + after.len();
        if bytes > self.value_bytes_max {
            let here = whole.min(waiting.len());
            self.skip = whole - here;
            self.consumed += here;
            return Ok(Some(UpstreamReply::TooLarge));
        }
        if waiting.len() < whole {
            return Ok(None);
        }
        if &waiting[to..whole] != after {
            return Err(InvalidReply("length mismatch"));
        }
        let at = self.consumed;
        self.consumed += whole;
        if is_stale {
            return Ok(Some(UpstreamReply::Unusable));
        }
        Ok(Some(UpstreamReply::Value { flags, ttl, value: &self.buffer[at + from..at + to] }))
    }
}

fn meta_head(line: &[u8], key: &[u8]) -> Result<Head, InvalidReply> {
    let reply = MetaReply::parse(line);
    let bytes = match (reply.code, reply.is_about(key)) {
        // Some servers also include the key in a miss.
        (MetaCode::Miss, None | Some(true)) => return Ok(Head::Miss),
        (MetaCode::Value(bytes), Some(true)) => bytes,
        (MetaCode::Miss | MetaCode::Value(_), _) => return Err(WRONG_KEY),
        _ if line.starts_with(b"VA") => return Err(InvalidReply("a VA without a length")),
        _ => return Err(InvalidReply("neither VA nor EN")),
    };
    let flags = reply.number(b'f').ok_or(InvalidReply("a VA without client flags"))?;
    let ttl =
        reply.flag(b't').and_then(parse_ttl).ok_or(InvalidReply("a VA without a time to live"))?;
    // X: stale. Z: another client is about to replace the value, which may be only a placeholder.
    let is_stale = reply.flag(b'X').or(reply.flag(b'Z')).is_some();
    Ok(Head::Value { flags, is_stale: is_stale || ttl == ValueExpiry::Seconds(0), ttl, bytes })
}

fn parse_ttl(text: &[u8]) -> Option<ValueExpiry> {
    if text == b"-1" {
        return Some(ValueExpiry::Never);
    }
    parse_u64(text).map(|seconds| ValueExpiry::Seconds(u32::try_from(seconds).unwrap_or(u32::MAX)))
}

fn classic_head(line: &[u8], key: &[u8]) -> Result<Head, InvalidReply> {
    if line == b"END" {
        return Ok(Head::Miss);
    }
    let mut tokens = Tokens::of(line);
    if tokens.next() != Some(b"VALUE") {
        return Err(InvalidReply("neither VALUE nor END"));
    }
    if tokens.next() != Some(key) {
        return Err(WRONG_KEY);
    }
    let flags =
        tokens.next().and_then(parse_u32).ok_or(InvalidReply("a VALUE without client flags"))?;
    let bytes =
        tokens.next().and_then(parse_u32).ok_or(InvalidReply("a VALUE without a length"))?;
    Ok(Head::Value { flags, ttl: ValueExpiry::Unknown, bytes, is_stale: false })
}

#[cfg(test)]
mod tests {
    use super::{Dialect, InvalidReply, ReplyReader, UpstreamReply};

    /// Parses all replies to requests for `keys`, and asserts that the result does not depend on
    /// how the bytes are split.
    fn read(dialect: Dialect, bytes: &[u8], keys: &[&str]) -> Result<Vec<String>, InvalidReply> {
        let mut first = None;
        for piece in [usize::MAX, 7, 2, 1] {
            let mut reader = ReplyReader::new(dialect, 10);
            let mut replies = Vec::new();
            let read: Result<(), InvalidReply> =
                bytes.chunks(piece.min(bytes.len())).try_for_each(|piece| {
                    reader.push(piece);
                    while let Some(key) = keys.get(replies.len())
                        && let Some(reply) = reader.next(key.as_bytes())?
                    {
                        replies.push(match reply {
                            UpstreamReply::Value { flags, ttl, value } => {
                                format!("{} {flags} {ttl:?}", String::from_utf8_lossy(value))
                            }
                            other => format!("{other:?}"),
                        });
                    }
                    Ok(())
                });
            let result = read.map(|()| replies);
            assert_eq!(
                *first.get_or_insert_with(|| result.clone()),
                result,
                "in pieces of {piece}"
            );
        }
        first.expect("some piece was tried")
    }

    #[test]
    fn replies_are_parsed_in_order_in_both_dialects() {
        let meta = b"VA 3 f7 t60 ka\r\nx\r\n\r\nEN\r\nVA 0 kc t-1 f0\r\n\r\n\
                     VA 12 f0 t5 kd\r\n0123456789ab\r\nEN ke\r\n";
        let expected = ["x\r\n 7 Seconds(60)", "Miss", " 0 Never", "TooLarge", "Miss"];
        assert_eq!(read(Dialect::Meta, meta, &["a", "b", "c", "d", "e"]).unwrap(), expected);
        let classic = b"VALUE a 7 3\r\nEND\r\nEND\r\nEND\r\n\
                        VALUE c 0 11\r\n0123456789a\r\nEND\r\nVALUE d 1 0 9\r\n\r\nEND\r\n";
        let expected = ["END 7 Unknown", "Miss", "TooLarge", " 1 Unknown"];
        assert_eq!(read(Dialect::Classic, classic, &["a", "b", "c", "d"]).unwrap(), expected);
    }

    #[test]
    fn a_stale_record_of_the_upstream_is_unusable() {
        let stale = b"VA 1 f0 t9 ka W X\r\nx\r\nVA 1 f0 t0 kb\r\ny\r\nVA 0 f0 t9 kc Z\r\n\r\n";
        assert_eq!(read(Dialect::Meta, stale, &["a", "b", "c"]).unwrap(), ["Unusable"; 3]);
    }

    #[test]
    fn keys_in_base64_are_recognized() {
        let encoded = b"VA 3 f0 t-1 kZm9v b\r\nbar\r\nVA 1 b kZm9v f0 t-1\r\nx\r\nEN kZm9v b\r\n";
        let expected = ["bar 0 Never", "x 0 Never", "Miss"];
        assert_eq!(read(Dialect::Meta, encoded, &["foo", "foo", "foo"]).unwrap(), expected);
        for bytes in [
            &b"VA 3 f0 t-1 kZm9v\r\nbar\r\n"[..],
            b"VA 3 f0 t-1 kYmFy b\r\nbar\r\n",
            b"EN kfoo b\r\n",
        ] {
            assert_eq!(read(Dialect::Meta, bytes, &["foo"]), Err(InvalidReply("wrong key")));
        }
    }

    #[test]
    fn a_server_error_is_an_unusable_reply() {
        let error = "SERVER_ERROR out of memory writing get response\r\n";
        let meta = format!("{error}VA 1 f0 t-1 kb\r\nx\r\n");
        assert_eq!(
            read(Dialect::Meta, meta.as_bytes(), &["a", "b"]).unwrap(),
            ["Unusable", "x 0 Never"]
        );
        let classic = format!("{error}VALUE b 0 1\r\nx\r\nEND\r\n");
        assert_eq!(
            read(Dialect::Classic, classic.as_bytes(), &["a", "b"]).unwrap(),
            ["Unusable", "x 0 Unknown"]
        );
    }

    #[test]
    fn replies_with_another_key_or_format_are_invalid() {
        for (bytes, wrong) in [
            (&b"VA 1 f0 t9 kb\r\nx\r\n"[..], "wrong key"),
            (b"VA 1 f0 t9\r\nx\r\n", "wrong key"),
            (b"EN kb\r\n", "wrong key"),
            (b"VA 1 f0 t9 ka\r\nxyz\r\n", "length mismatch"),
            (b"VA 4000000000 f0 t9 ka\r\n", "value too large"),
            (b"VA -1 f0 t9 ka\r\n", "a VA without a length"),
            (b"VA 1 t9 ka\r\nx\r\n", "a VA without client flags"),
            (b"VA 1 f0 ka\r\nx\r\n", "a VA without a time to live"),
            (b"HTTP/1.1 400 Bad Request\r\n", "neither VA nor EN"),
            (b"\r\n", "neither VA nor EN"),
        ] {
            assert_eq!(read(Dialect::Meta, bytes, &["a"]), Err(InvalidReply(wrong)));
        }
        assert_eq!(read(Dialect::Meta, &[b'x'; 3000], &["a"]), Err(InvalidReply("line too long")));
        let other = read(Dialect::Classic, b"VALUE b 0 1\r\nx\r\nEND\r\n", &["a"]);
        assert_eq!(other, Err(InvalidReply("wrong key")));
    }
}
