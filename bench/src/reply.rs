//! Parses replies of memcached's text and meta protocols (protocol.txt, "Retrieval command" and
//! "Meta commands") and of Redis, one part at a time, from input that may end anywhere.

mod binary;

/// One value, or one line that is not followed by a value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReplyPart<'a> {
    /// `VALUE key flags bytes` or `VA bytes flags*` with its data.
    Value {
        /// The key of a `VALUE` line, or the `k` flag of a `VA` line. Empty if the reply has no
        /// key.
        key: &'a [u8],
        /// The value without the closing `\r\n`.
        data: &'a [u8],
    },
    /// Any other line, without its `\r\n`.
    Line(&'a [u8]),
}

/// The protocol of the replies.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Syntax {
    /// Text and meta protocol.
    #[default]
    Memcached,
    /// memcached's binary protocol.
    Binary,
    /// Redis's protocol, version 2: each bulk string is a value, everything else is a line.
    Resp,
}

/// The bytes can't be the beginning of a reply.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MalformedReply;

/// The first part of `bytes` and its length; `None` if it is incomplete. Allocates nothing, and
/// scans only the line, not the data.
pub fn parse_part(
    syntax: Syntax,
    bytes: &[u8],
) -> Result<Option<(ReplyPart<'_>, usize)>, MalformedReply> {
    if syntax == Syntax::Binary {
        return binary::parse_reply(bytes);
    }
    let Some(end) = memchr::memchr(b'\n', bytes) else {
        return if bytes.len() > LINE_BYTES_MAX { Err(MalformedReply) } else { Ok(None) };
    };
    if end == 0 || bytes[end - 1] != b'\r' {
        return Err(MalformedReply);
    }
    let line = &bytes[..end - 1];
    let (key, data_bytes) = match (syntax, line) {
        (Syntax::Memcached, [b'V', b'A', b'L', b'U', b'E', b' ', rest @ ..]) => value_header(rest)?,
        (Syntax::Memcached, [b'V', b'A', b' ', rest @ ..]) => meta_header(rest)?,
        (Syntax::Resp, [b'$', rest @ ..]) if rest != b"-1" => (Default::default(), number(rest)?),
        _ => return Ok(Some((ReplyPart::Line(line), end + 1))),
    };
    let start = end + 1;
    let Some(data) = bytes.get(start..start + data_bytes + 2) else { return Ok(None) };
    let Some(data) = data.strip_suffix(b"\r\n") else { return Err(MalformedReply) };
    Ok(Some((ReplyPart::Value { key, data }, start + data_bytes + 2)))
}

/// `key flags bytes [cas]`.
fn value_header(rest: &[u8]) -> Result<(&[u8], usize), MalformedReply> {
    let mut words = rest.split(|byte| *byte == b' ');
    let key = words.next().ok_or(MalformedReply)?;
    let bytes = words.nth(1).ok_or(MalformedReply)?;
    Ok((key, number(bytes)?))
}

/// `bytes flags*`.
fn meta_header(rest: &[u8]) -> Result<(&[u8], usize), MalformedReply> {
    let mut words = rest.split(|byte| *byte == b' ');
    let bytes = number(words.next().ok_or(MalformedReply)?)?;
    let key = words.find_map(|word| word.strip_prefix(b"k")).unwrap_or_default();
    Ok((key, bytes))
}

fn number(digits: &[u8]) -> Result<usize, MalformedReply> {
    if digits.is_empty() || digits.len() > 10 {
        return Err(MalformedReply);
    }
    digits.iter().try_fold(0, |number, digit| match digit {
        b'0'..=b'9' => Ok(number * 10 + usize::from(digit - b'0')),
        _ => Err(MalformedReply),
    })
}

/// Assembles parts from fragments. An incomplete part is kept until the next fragment arrives.
#[derive(Debug, Default)]
pub struct ReplyAssembler {
    /// The beginning of an incomplete part; empty most of the time.
    rest: Vec<u8>,
    syntax: Syntax,
}

impl ReplyAssembler {
    /// A reader that has not received anything yet.
    pub fn new(syntax: Syntax) -> ReplyAssembler {
        ReplyAssembler { rest: Vec::new(), syntax }
    }

    /// Passes every complete part to `handle`, in order. Copies only parts that span fragments.
    pub fn handle_bytes<E: From<MalformedReply>>(
        &mut self,
        bytes: &[u8],
        mut handle: impl FnMut(ReplyPart<'_>) -> Result<(), E>,
    ) -> Result<(), E> {
        if self.rest.is_empty() {
            let consumed = parse_parts(self.syntax, bytes, &mut handle)?;
            self.rest.extend_from_slice(&bytes[consumed..]);
        } else {
            self.rest.extend_from_slice(bytes);
            let consumed = parse_parts(self.syntax, &self.rest, &mut handle)?;
            self.rest.drain(..consumed);
        }
        Ok(())
    }
}

fn parse_parts<E: From<MalformedReply>>(
    syntax: Syntax,
    bytes: &[u8],
    handle: &mut impl FnMut(ReplyPart<'_>) -> Result<(), E>,
) -> Result<usize, E> {
    let mut consumed = 0;
    while let Some((part, length)) = parse_part(syntax, &bytes[consumed..])? {
        handle(part)?;
        consumed += length;
    }
    Ok(consumed)
}

/// Longer than any reply line, including a key of 250 bytes with flags, or an error text.
const LINE_BYTES_MAX: usize = 2048;

#[cfg(test)]
mod tests {
    use super::*;

    const TRANSCRIPT: &[u8] = b"VALUE a 0 3\r\nx\r\n\r\nEND\r\nSTORED\r\n\
        VALUE bb 5 0 77\r\n\r\nVALUE c 0 2\r\n\r\n\r\nEND\r\n\
        VA 4 kkey t-1\r\nVA 2\r\nVA 1\r\nz\r\nHD\r\nEN\r\nSERVER_ERROR out of memory\r\n";

    fn parts(syntax: Syntax, bytes: &[u8], fragment: usize) -> Result<Vec<String>, MalformedReply> {
        let mut reader = ReplyAssembler::new(syntax);
        let mut seen = Vec::new();
        for part in bytes.chunks(fragment) {
            reader.handle_bytes(part, |part| {
                seen.push(match part {
                    ReplyPart::Value { key, data } => {
                        format!("{}={}", key.escape_ascii(), data.escape_ascii())
                    }
                    ReplyPart::Line(line) => line.escape_ascii().to_string(),
                });
                Ok::<(), MalformedReply>(())
            })?;
        }
        assert!(reader.rest.is_empty(), "no incomplete part remains");
        Ok(seen)
    }

    #[test]
    fn fragments_of_every_size_give_the_same_parts() {
        let whole = parts(Syntax::Memcached, TRANSCRIPT, TRANSCRIPT.len()).unwrap();
        let expected = [
            r"a=x\r\n",
            "END",
            "STORED",
            "bb=",
            r"c=\r\n",
            "END",
            "key=VA 2",
            "=z",
            "HD",
            "EN",
            "SERVER_ERROR out of memory",
        ];
        assert_eq!(whole, expected);
        for fragment in 1..TRANSCRIPT.len() {
            assert_eq!(
                parts(Syntax::Memcached, TRANSCRIPT, fragment).unwrap(),
                whole,
                "fragments of {fragment}"
            );
        }
    }

    #[test]
    fn redis_is_read_from_fragments_of_every_size() {
        let transcript = b"*2\r\n$3\r\nx\r\n\r\n$-1\r\n+OK\r\n:12\r\n-ERR no\r\n$0\r\n\r\n";
        for fragment in 1..=transcript.len() {
            let seen = parts(Syntax::Resp, transcript, fragment).unwrap();
            assert_eq!(
                seen,
                ["*2", r"=x\r\n", "$-1", "+OK", ":12", "-ERR no", "="],
                "fragments of {fragment}"
            );
        }
        assert_eq!(parse_part(Syntax::Resp, b"$x\r\n"), Err(MalformedReply));
        assert_eq!(parse_part(Syntax::Resp, b"$1\r\nxyz"), Err(MalformedReply));
    }

    #[test]
    fn invalid_replies_are_refused() {
        for wrong in [
            &b"STORED\n"[..],
            b"\n",
            b"VALUE a 0\r\n",
            b"VALUE a 0 x\r\n",
            b"VALUE a 0 99999999999\r\n",
            b"VALUE a 0 1\r\nxyz",
            b"VA \r\n",
            b"VA 1\r\nx\rx",
        ] {
            assert_eq!(
                parse_part(Syntax::Memcached, wrong),
                Err(MalformedReply),
                "{}",
                wrong.escape_ascii()
            );
        }
        assert_eq!(parse_part(Syntax::Memcached, &[b'x'; LINE_BYTES_MAX + 1]), Err(MalformedReply));
        assert_eq!(parse_part(Syntax::Memcached, b"VALUE a 0 1\r\nx\r"), Ok(None));
    }
}
