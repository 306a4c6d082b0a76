//! Parses a `set` in one pass, if it has the form that client libraries send: single spaces, short
//! unsigned numbers, and `\r\n`. Every other form is left to the general parser.

use crate::wire::line::is_key;
use crate::wire::scan;

/// A complete `set` with its value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PlainSet<'i> {
    /// The key.
    pub key: &'i [u8],
    /// The value.
    pub value: &'i [u8],
    /// The client's flags.
    pub flags: u32,
    /// The expiry as the client has sent it.
    pub exptime: u32,
    /// Length of the command line, including its end.
    pub line_bytes: u32,
    /// Whether the line ends with `noreply`.
    pub silent: bool,
}

impl<'i> PlainSet<'i> {
    /// The command at the start of `input`. `None` if it is incomplete or has another form.
    #[inline(always)]
    pub fn parse(input: &'i [u8]) -> Option<Self> {
        let rest = input.strip_prefix(b"set ")?;
        let (key, rest) = rest.split_at(scan::find_separator(rest)?);
        let (flags, rest) = argument(rest)?;
        let (exptime, rest) = argument(rest)?;
        let (bytes, rest) = argument(rest)?;
        let (silent, data) = match rest.strip_prefix(b"\r\n") {
            Some(data) => (false, data),
            None => (true, rest.strip_prefix(b" noreply\r\n")?),
        };
        let (value, end) = data.split_at_checked(bytes as usize)?;
        let line_bytes = (input.len() - data.len()) as u32;
        let is_valid = !key.is_empty() && is_key(key) && end.starts_with(b"\r\n");
        is_valid.then_some(Self { key, value, flags, exptime, line_bytes, silent })
    }

    /// Length of the whole command.
    #[inline]
    pub fn bytes(&self) -> usize {
        self.line_bytes as usize + self.value.len() + b"\r\n".len()
    }
}

/// Reads a space and up to nine digits, which cannot overflow. Also returns the rest of `text`.
#[inline(always)]
fn argument(text: &[u8]) -> Option<(u32, &[u8])> {
    let [b' ', first @ b'0'..=b'9', rest @ ..] = text else { return None };
    let (mut number, mut rest) = (u32::from(first - b'0'), rest);
    for _ in 1..9 {
        let [digit @ b'0'..=b'9', after @ ..] = rest else { break };
        (number, rest) = (number * 10 + u32::from(digit - b'0'), after);
    }
    Some((number, rest))
}
