//! Splits the command lines of the text protocols into tokens.
//!
//! A line ends at `\n`, with an optional `\r` before it. Tokens are separated only by spaces, one
//! or more. A tab is part of a token, even of a key.

use memchr::memrchr;
use ringcache_engine::limits::KEY_BYTES_MAX;

use crate::wire::scan;

/// The reply to a known command with invalid arguments.
pub const BAD_FORMAT: &[u8] = b"CLIENT_ERROR bad command line format\r\n";

/// A complete command line in the input.
#[derive(Clone, Copy)]
pub struct CommandLine<'i> {
    /// The arguments after the verb, without the line's end.
    pub args: &'i [u8],
    /// The received input, starting at this line.
    pub input: &'i [u8],
    /// Length of the line including its end: the offset of a data block.
    pub line_bytes: usize,
}

/// Iterates over the tokens of a line or a part of it.
#[derive(Clone, Copy)]
pub struct Tokens<'i> {
    rest: &'i [u8],
}

impl<'i> Tokens<'i> {
    /// Creates an iterator over the tokens of `text`.
    #[inline]
    pub fn of(text: &'i [u8]) -> Self {
        Self { rest: skip_spaces(text) }
    }

    /// The rest of the text, starting at the next token. Empty if there are no more tokens.
    #[inline]
    pub fn rest(&self) -> &'i [u8] {
        self.rest
    }
}

impl<'i> Iterator for Tokens<'i> {
    type Item = &'i [u8];

    /// Returns the next token and skips the spaces after it, so that `rest` is empty after the last
    /// one.
    #[inline]
    fn next(&mut self) -> Option<&'i [u8]> {
        if self.rest.is_empty() {
            return None;
        }
        let (token, rest) = match scan::find(b' ', self.rest) {
            Some(end) => (&self.rest[..end], skip_spaces(&self.rest[end..])),
            None => (self.rest, &[][..]),
        };
        self.rest = rest;
        Some(token)
    }
}

/// Whether the last token of `args` is `noreply`.
#[inline]
pub fn is_noreply(args: &[u8]) -> bool {
    let mut args = args;
    while let [front @ .., b' '] = args {
        args = front;
    }
    match args.strip_suffix(b"noreply") {
        Some(front) => front.is_empty() || front.ends_with(b" "),
        None => false,
    }
}

/// Whether a token is short enough to be a key.
#[inline]
pub fn is_key(token: &[u8]) -> bool {
    token.len() <= KEY_BYTES_MAX
}

/// Whether every token of `text` is short enough to be a key. Usually checks only a few bytes of
/// every 250.
#[inline]
pub fn are_keys(text: &[u8]) -> bool {
    let mut rest = text;
    // A token that is too long leaves no space within the next 251 bytes.
    while rest.len() > KEY_BYTES_MAX {
        match memrchr(b' ', &rest[..=KEY_BYTES_MAX]) {
            Some(space) => rest = &rest[space + 1..],
            None => return false,
        }
    }
    true
}

/// Whether the line is an HTTP request, for example from a browser. memcached closes the connection
/// without a reply.
pub fn is_http(args: &[u8]) -> bool {
    Tokens::of(args).last().is_some_and(|token| token.starts_with(b"HTTP/"))
}

#[inline]
fn skip_spaces(mut text: &[u8]) -> &[u8] {
    while let [b' ', rest @ ..] = text {
        text = rest;
    }
    text
}

#[cfg(test)]
mod tests {
    use super::{Tokens, are_keys, is_key, is_noreply};

    #[test]
    fn only_spaces_separate_tokens() {
        let tokens: Vec<&[u8]> = Tokens::of(b"  a \t b\rc   d ").collect();
        assert_eq!(tokens, [&b"a"[..], b"\t", b"b\rc", b"d"]);
        assert_eq!(Tokens::of(b"   ").next(), None);
        assert_eq!(Tokens::of(b"").next(), None);
    }

    #[test]
    fn a_key_that_is_too_long_is_found_among_others() {
        for before in 0..600 {
            for length in [1, 249, 250, 251, 252, 600] {
                for behind in [0, 1, 251] {
                    let text = format!(
                        "{} {} {}",
                        "k".repeat(before % 251),
                        "l".repeat(length),
                        "m".repeat(behind)
                    );
                    let text = [" ".repeat(before / 3), text].concat();
                    let each = Tokens::of(text.as_bytes()).all(is_key);
                    assert_eq!(are_keys(text.as_bytes()), each, "{text}");
                }
            }
        }
    }

    #[test]
    fn noreply_is_the_whole_last_token() {
        assert!(is_noreply(b"k 0 0 1 noreply"));
        assert!(is_noreply(b"noreply  "));
        assert!(!is_noreply(b"k 0 0 1 noreply x"));
        assert!(!is_noreply(b"k xnoreply"));
        assert!(!is_noreply(b"k noreply\r"));
        assert!(!is_noreply(b""));
    }
}
