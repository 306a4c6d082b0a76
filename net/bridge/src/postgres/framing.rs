//! Splits the input of a replication connection into messages of bounded size. No I/O.
//!
//! A changed row can have 1 GB, but keys only need its small cells. So the large cells of a large
//! message are discarded as they arrive.

use bytes::{Buf, Bytes, BytesMut};

use super::wire::{Fields, malformed};
use crate::error::Result;

/// Replaces the kind, length and content of a discarded cell.
pub(super) const DISCARDED_CELL: u8 = b'x';

/// The type and the length of a message.
const HEADER_BYTES: usize = 5;
/// The part of a row change before its rows: the envelope, the kind of change, and the table.
const CHANGE_HEADER_BYTES: usize = 30;
/// A row change above this size loses its cells above [`CELL_BYTES_MAX`].
const WHOLE_CHANGE_BYTES_MAX: usize = 64 << 10;
const CELL_BYTES_MAX: usize = 4 << 10;
/// The limit for other messages, and for the rest of a row change: two rows of 1,600 cells.
const MESSAGE_BYTES_MAX: usize = 16 << 20;

#[derive(Default)]
pub(super) struct WalFramer {
    large: Option<LargeChange>,
}

/// A large row change, of which a part has arrived.
struct LargeChange {
    kept: BytesMut,
    unread_bytes: usize,
    /// The rest of a discarded cell.
    discard_bytes: usize,
    /// The cells of the current row that have not begun.
    cells: u16,
}

impl WalFramer {
    /// Consumes `input` up to the end of the next message, and returns its type and content.
    /// Returns `None` if more input is needed.
    pub(super) fn next(&mut self, input: &mut BytesMut) -> Result<Option<(u8, Bytes)>> {
        if let Some(large) = &mut self.large {
            while large.unread_bytes > 0 {
                let Some(bytes) = large.read_part(input) else { return Ok(None) };
                large.unread_bytes = large.unread_bytes.checked_sub(bytes).ok_or_else(malformed)?;
                input.advance(bytes);
                if large.kept.len() > MESSAGE_BYTES_MAX {
                    return Err(malformed());
                }
            }
            return Ok(self.large.take().map(|large| (b'd', large.kept.freeze())));
        }
        let Some(length) = input.get(1..HEADER_BYTES) else { return Ok(None) };
        let bytes = (Fields(length).u32()? as usize).checked_sub(4).ok_or_else(malformed)?;
        let (kind, content) = (input[0], &input[HEADER_BYTES..]);
        if kind == b'd' && bytes > WHOLE_CHANGE_BYTES_MAX {
            let Some(header) = content.get(..CHANGE_HEADER_BYTES) else { return Ok(None) };
            if let [b'w', .., b'I' | b'U' | b'D', _, _, _, _] = header {
                let (kept, unread_bytes) = (header.into(), bytes - CHANGE_HEADER_BYTES);
                self.large = Some(LargeChange { kept, unread_bytes, discard_bytes: 0, cells: 0 });
                input.advance(HEADER_BYTES + CHANGE_HEADER_BYTES);
                return self.next(input);
            }
        }
        if bytes > MESSAGE_BYTES_MAX {
            return Err(malformed());
        }
        if content.len() < bytes {
            return Ok(None);
        }
        input.advance(HEADER_BYTES);
        Ok(Some((kind, input.split_to(bytes).freeze())))
    }
}

impl LargeChange {
    /// Reads the header of a row, a cell, or a piece of a discarded cell. Returns its size, or
    /// `None` if more input is needed.
    fn read_part(&mut self, input: &[u8]) -> Option<usize> {
        let kind = *input.first()?;
        if self.discard_bytes > 0 {
            let bytes = self.discard_bytes.min(input.len());
            self.discard_bytes -= bytes;
            return Some(bytes);
        }
        let mut fields = Fields(&input[1..]);
        if self.cells == 0 {
            self.cells = fields.u16().ok()?;
            self.kept.extend_from_slice(&input[..3]);
            return Some(3);
        }
        let bytes = match kind {
            b't' => 5 + fields.u32().ok()? as usize,
            _ => 1,
        };
        if bytes > CELL_BYTES_MAX {
            self.kept.extend_from_slice(&[DISCARDED_CELL]);
            (self.cells, self.discard_bytes) = (self.cells - 1, bytes);
            return Some(0);
        }
        self.kept.extend_from_slice(input.get(..bytes)?);
        self.cells -= 1;
        Some(bytes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn large_cells_are_discarded_wherever_the_input_is_split() {
        let header = [&b"w"[..], &[0; 24], b"U\0\0\0\x07"].concat();
        let large = [&b"t"[..], &70_000_u32.to_be_bytes(), &[b't'; 70_000]].concat();
        let change = |cell: &[u8]| {
            [&header, &b"O\0\x03n"[..], cell, b"t\0\0\0\x01aN\0\x03ut\0\0\0\0", cell].concat()
        };
        let length = (change(&large).len() as u32 + 4).to_be_bytes();
        let bytes = [&b"d"[..], &length, &change(&large), b"N\0\0\0\x05!"].concat();
        for piece_bytes in [1, 2, 3, 7, 4096, usize::MAX] {
            let (mut framer, mut input) = (WalFramer::default(), BytesMut::new());
            let mut messages = Vec::new();
            for piece in bytes.chunks(piece_bytes) {
                input.extend_from_slice(piece);
                messages.extend(std::iter::from_fn(|| framer.next(&mut input).unwrap()));
                assert!(input.len() < HEADER_BYTES + CHANGE_HEADER_BYTES);
            }
            assert_eq!(messages, [(b'd', change(b"x").into()), (b'N', Bytes::from("!"))]);
        }
    }
}
