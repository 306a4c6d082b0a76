//! Splits a JSON array into its elements, in bounded memory. serde_json can do that only inside of
//! one call, which cannot wait for the target. It checks each element afterwards.

use std::io::{self, BufRead};

use super::settings::RowLimit;
use super::sink::Place;

/// The elements of one array, each without the spaces between its tokens.
pub(super) struct ArrayElements<R> {
    input: R,
    limit: RowLimit,
    element: Vec<u8>,
    has_ended: bool,
    previous: u8,
    /// The line of the next byte.
    pub(super) line: u64,
    /// Where the current element begins.
    pub(super) place: Place,
}

impl<R: BufRead> ArrayElements<R> {
    pub(super) fn new(input: R, limit: RowLimit) -> Self {
        let (element, place) = (Vec::new(), Place::default());
        Self { input, limit, element, has_ended: false, previous: 0, line: 1, place }
    }

    /// Skips blank lines, and enters the array if one follows. Returns whether it does.
    pub(super) fn enter(&mut self) -> io::Result<bool> {
        Ok(self.skip_spaces()? == Some(b'[') && self.next_byte()? == b'[')
    }

    /// Moves to the next element. Returns whether there is one.
    ///
    /// Errors: the array has no end, or other text follows it.
    pub(super) fn advance(&mut self) -> io::Result<bool> {
        if !self.has_ended && self.skip_spaces()? == Some(b']') {
            self.has_ended = self.next_byte()? == b']';
        }
        if self.has_ended {
            let rest = self.skip_spaces()?;
            return rest.map_or(Ok(false), |_| Err(self.invalid("text follows the array")));
        }
        self.place = Place { number: self.place.number + 1, line: self.line };
        self.element.clear();
        let (mut depth, mut is_quoted, mut is_escaped) = (0_u64, false, false);
        loop {
            let byte = self.next_byte()?;
            match byte {
                b'"' if !is_escaped => is_quoted = !is_quoted,
                _ if is_quoted => {}
                b',' | b']' if depth == 0 => {
                    self.has_ended = byte == b']';
                    return Ok(true);
                }
                b'{' | b'[' => depth += 1,
                b'}' | b']' => depth = depth.saturating_sub(1),
                // A space stays where its removal would turn `1 2` into valid JSON.
                b' ' | b'\t' | b'\r' | b'\n' => {
                    let sides = [self.element.last().copied(), self.skip_spaces()?];
                    if sides.iter().flatten().any(|side| b"{}[],:".contains(side)) {
                        continue;
                    }
                }
                _ => {}
            }
            is_escaped = byte == b'\\' && !is_escaped;
            if self.element.len() <= self.limit.bytes() {
                self.element.push(byte);
            }
        }
    }

    /// The current element. Errors: it exceeds the limit.
    pub(super) fn text(&self) -> Result<&[u8], String> {
        match self.element.first() {
            _ if self.element.len() > self.limit.bytes() => Err(self.limit.exceeded("the object")),
            Some(b'{') => Ok(&self.element),
            _ => Err("each element of the array must be an object".into()),
        }
    }

    /// Returns the byte after the spaces, without consuming it.
    fn skip_spaces(&mut self) -> io::Result<Option<u8>> {
        loop {
            match self.input.fill_buf()?.first().copied() {
                Some(byte) if byte.is_ascii_whitespace() => _ = self.next_byte()?,
                next => return Ok(next),
            }
        }
    }

    fn next_byte(&mut self) -> io::Result<u8> {
        let byte = self.input.fill_buf()?.first().copied();
        let byte = byte.ok_or_else(|| self.invalid("the file ends inside the array"))?;
        self.input.consume(1);
        self.line += u64::from(byte == b'\r' || byte == b'\n' && self.previous != b'\r');
        self.previous = byte;
        Ok(byte)
    }

    fn invalid(&self, cause: &str) -> io::Error {
        io::Error::other(format!("invalid JSON in line {}: {cause}", self.line))
    }
}
