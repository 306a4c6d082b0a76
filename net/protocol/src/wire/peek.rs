//! Quickly extracts keys from unexecuted input. The results are good enough as hints for
//! prefetching and statistics, but not for executing commands.
//!
//! Only the plain form of common commands is recognized.

use ringcache_engine::limits::KEY_BYTES_MAX;

use crate::wire::frame::{BinaryHeader, HEADER_BYTES, Opcode, REQUEST};
use crate::wire::scan;

/// The key and length of a command that has been parsed in part.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PeekedCommand<'i> {
    /// Its key.
    pub key: &'i [u8],
    /// Length of the command including its data block: the offset of the next command.
    pub bytes: usize,
}

/// The first key of the command at the start of `input`.
#[inline]
pub fn first_key(input: &[u8]) -> Option<&[u8]> {
    let line = &input[..input.len().min(VERB_BYTES_MAX + KEY_BYTES_MAX)];
    if line.first() == Some(&REQUEST) {
        return parse_frame(input).map(|peeked| peeked.key);
    }
    let verb = scan::find(b' ', line)?;
    let rest = &line[verb + 1..];
    let args = &rest[..scan::find(b'\r', rest).unwrap_or(rest.len())];
    Some(scan::find(b' ', args).map_or(args, |end| &args[..end]))
}

/// The write at the start of `input`, if there is one.
#[inline]
pub fn write(input: &[u8]) -> Option<PeekedCommand<'_>> {
    if input.first() == Some(&REQUEST) {
        return parse_frame(input);
    }
    let end = scan::find(b'\n', input)?;
    let line = input[..end].strip_suffix(b"\r").unwrap_or(&input[..end]);
    let verb = scan::find(b' ', line)?;
    let args = &line[verb + 1..];
    let (key, tail) = args.split_at(scan::find(b' ', args).unwrap_or(args.len()));
    let data = match &line[..verb] {
        b"set" | b"add" | b"replace" | b"append" | b"prepend" => last_number(tail)?,
        b"cas" => last_number(&tail[..tail.iter().rposition(|&byte| byte == b' ')?])?,
        b"ms" => first_number(tail)?,
        b"delete" | b"incr" | b"decr" | b"touch" | b"md" | b"ma" => {
            return Some(PeekedCommand { key, bytes: end + 1 });
        }
        _ => return None,
    };
    (key.len() <= KEY_BYTES_MAX)
        .then_some(PeekedCommand { key, bytes: end + 1 + data + LINE_END_BYTES })
}

/// The groups of commands in latency statistics, independent of the protocol.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[expect(missing_docs, reason = "the names are those of the commands")]
pub enum CommandKind {
    Get,
    Set,
    Cas,
    Delete,
    Incr,
    Decr,
    Touch,
}

impl CommandKind {
    /// All kinds with their names.
    pub const ALL: [(Self, &str); 7] = [
        (Self::Get, "get"),
        (Self::Set, "set"),
        (Self::Cas, "cas"),
        (Self::Delete, "delete"),
        (Self::Incr, "incr"),
        (Self::Decr, "decr"),
        (Self::Touch, "touch"),
    ];
}

/// The kind of the command at the start of `input`. `None` for commands without a key, and for
/// writes whose client does not wait for a reply.
pub fn kind(input: &[u8]) -> Option<CommandKind> {
    if input.first() == Some(&REQUEST) {
        return kind_of_frame(&BinaryHeader::read(input)?);
    }
    if input.starts_with(b"get ") || input.starts_with(b"mg ") {
        return Some(CommandKind::Get);
    }
    let line = input[..scan::find(b'\n', input).unwrap_or(input.len())].trim_ascii_end();
    let mut words = line.split(|byte| *byte == b' ');
    let verb = words.next()?;
    let has = |start: &[u8]| words.clone().skip(1).any(|word| word.starts_with(start));
    Some(match verb {
        b"get" | b"gets" | b"mg" => CommandKind::Get,
        b"gat" | b"gats" => CommandKind::Touch,
        _ if has(b"noreply") || has(b"q") => return None,
        b"ms" if has(b"C") => CommandKind::Cas,
        b"set" | b"add" | b"replace" | b"append" | b"prepend" | b"ms" => CommandKind::Set,
        b"cas" => CommandKind::Cas,
        b"delete" | b"md" => CommandKind::Delete,
        b"ma" if has(b"MD") || has(b"M-") => CommandKind::Decr,
        b"incr" | b"ma" => CommandKind::Incr,
        b"decr" => CommandKind::Decr,
        b"touch" => CommandKind::Touch,
        _ => return None,
    })
}

fn kind_of_frame(header: &BinaryHeader) -> Option<CommandKind> {
    Some(match header.tag.opcode {
        Opcode::Get | Opcode::GetKey => CommandKind::Get,
        Opcode::Touch | Opcode::GetAndTouch | Opcode::GetKeyAndTouch => CommandKind::Touch,
        _ if header.tag.quiet => return None,
        Opcode::Set | Opcode::Replace if header.cas != 0 => CommandKind::Cas,
        Opcode::Set | Opcode::Add | Opcode::Replace | Opcode::Append | Opcode::Prepend => {
            CommandKind::Set
        }
        Opcode::Delete => CommandKind::Delete,
        Opcode::Increment => CommandKind::Incr,
        Opcode::Decrement => CommandKind::Decr,
        _ => return None,
    })
}

/// The number at the end of `text`, before an optional `noreply`.
#[inline]
fn last_number(text: &[u8]) -> Option<usize> {
    let text = text.strip_suffix(b" noreply").unwrap_or(text);
    let digits = text.iter().rev().take_while(|byte| byte.is_ascii_digit()).count();
    number(&text[text.len() - digits..])
}

/// The number after the space at the start of `text`.
#[inline]
fn first_number(text: &[u8]) -> Option<usize> {
    let text = text.get(1..)?;
    let digits = text.iter().take_while(|byte| byte.is_ascii_digit()).count();
    number(&text[..digits])
}

#[inline]
fn number(digits: &[u8]) -> Option<usize> {
    let is_plain = (1..=DIGITS_MAX).contains(&digits.len());
    is_plain.then(|| digits.iter().fold(0, |number, digit| number * 10 + usize::from(digit - b'0')))
}

/// Reads a frame of the binary protocol.
#[inline]
fn parse_frame(input: &[u8]) -> Option<PeekedCommand<'_>> {
    let header = BinaryHeader::read(input)?;
    let key_at = HEADER_BYTES + header.extras_bytes;
    let key = input.get(key_at..key_at + header.key_bytes)?;
    let is_key = (1..=KEY_BYTES_MAX).contains(&key.len());
    is_key.then_some(PeekedCommand { key, bytes: HEADER_BYTES + header.body_bytes })
}

/// Length of the longest verbs including the space: `replace `, `prepend `.
const VERB_BYTES_MAX: usize = 8;
/// Maximum number of digits in the length of a data block.
const DIGITS_MAX: usize = 9;
/// Length of the `\r\n` after a data block.
const LINE_END_BYTES: usize = 2;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn commands_with_a_reply_have_a_kind() {
        assert_eq!(kind(b"get a queue"), Some(CommandKind::Get));
        assert_eq!(kind(b"set queue 0 0 2\r\n q\r\n"), Some(CommandKind::Set));
        assert_eq!(kind(b"ms k 1 C7\r\n"), Some(CommandKind::Cas));
        for other in [&b""[..], b"\x80", b"stats\r\n", b"md k q\r\n", b"incr k 1 noreply\r\n"] {
            assert_eq!(kind(other), None);
        }
    }

    #[test]
    fn plain_writes_are_recognized_with_their_length() {
        let seen =
            |input: &'static str| write(input.as_bytes()).map(|peeked| (peeked.key, peeked.bytes));
        assert_eq!(seen("set k 0 0 3\r\nabc\r\nset "), Some((&b"k"[..], 18)));
        assert_eq!(seen("cas key 0 0 3 77\nabc\r\n"), Some((&b"key"[..], 22)));
        assert_eq!(seen("ms key 2 T9\r\nab\r\n"), Some((&b"key"[..], 17)));
        assert_eq!(seen("incr n 5\r\n"), Some((&b"n"[..], 10)));
        for unseen in [
            "",
            "set k 0 0 3",
            "set k\r\n",
            "set k 0 0 x\r\n",
            "get k\r\n",
            "set k 0 0 99999999999\r\n",
        ] {
            assert_eq!(seen(unseen), None, "{unseen}");
        }
    }

    #[test]
    fn the_first_key_is_found_in_every_protocol() {
        assert_eq!(first_key(b"get one two\r\n"), Some(&b"one"[..]));
        assert_eq!(first_key(b"mg one\r\n"), Some(&b"one"[..]));
        assert_eq!(first_key(b"set one 0 0 1\r\na\r\n"), Some(&b"one"[..]));
        let mut frame = [0_u8; HEADER_BYTES + 3];
        frame[0] = REQUEST;
        frame[3] = 3;
        frame[11] = 3;
        frame[HEADER_BYTES..].copy_from_slice(b"one");
        assert_eq!(first_key(&frame), Some(&b"one"[..]));
        assert_eq!(first_key(&frame[..20]), None);
        for unseen in [&b""[..], b"version\r\n", b"get", b"\x80"] {
            assert_eq!(first_key(unseen), None);
        }
    }
}
