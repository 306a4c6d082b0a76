//! Splits text into lines that end with LF, CRLF or CR, in bounded memory.

use std::io::{self, BufRead};

use super::settings::RowLimit;

const BYTE_ORDER_MARK: &str = "\u{feff}";

pub(super) struct Lines<R> {
    input: R,
    limit: RowLimit,
    line: Vec<u8>,
    is_too_long: bool,
    /// The number of the current line, starting at 1.
    pub(super) number: u64,
}

impl<R: BufRead> Lines<R> {
    pub(super) fn new(input: R, limit: RowLimit) -> Self {
        Self { input, limit, line: Vec::new(), is_too_long: false, number: 0 }
    }

    /// Moves to the next line that is not blank. Returns whether there is one.
    pub(super) fn advance(&mut self) -> io::Result<bool> {
        while !self.input.fill_buf()?.is_empty() {
            self.read_line()?;
            if self.is_too_long || !self.unmarked().trim_ascii().is_empty() {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// The current line without its end. Errors: it exceeds the limit.
    pub(super) fn text(&self) -> Result<&[u8], String> {
        match self.is_too_long {
            true => Err(self.limit.exceeded("the line")),
            false => Ok(self.unmarked()),
        }
    }

    fn unmarked(&self) -> &[u8] {
        // Concatenated files have byte order marks in the middle.
        self.line.strip_prefix(BYTE_ORDER_MARK.as_bytes()).unwrap_or(&self.line)
    }

    fn read_line(&mut self) -> io::Result<()> {
        self.line.clear();
        self.is_too_long = false;
        self.number += 1;
        loop {
            let bytes = self.input.fill_buf()?;
            let length = memchr::memchr2(b'\n', b'\r', bytes).unwrap_or(bytes.len());
            self.is_too_long |= self.line.len() + length > self.limit.bytes();
            if !self.is_too_long {
                self.line.extend_from_slice(&bytes[..length]);
            }
            let (end, is_last) = (bytes.get(length).copied(), bytes.is_empty());
            self.input.consume(length + usize::from(end.is_some()));
            if end == Some(b'\r') {
                skip_byte(&mut self.input, b'\n')?;
            }
            if end.is_some() || is_last {
                return Ok(());
            }
        }
    }
}

/// Consumes the next byte if it is `expected`, and returns whether it was.
pub(super) fn skip_byte(input: &mut impl BufRead, expected: u8) -> io::Result<bool> {
    let is_next = input.fill_buf()?.first() == Some(&expected);
    input.consume(usize::from(is_next));
    Ok(is_next)
}
