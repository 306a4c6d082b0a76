//! Copies a plain record to a link or a file.

use super::{
    CRC_AT, ExportClocks, HEADER_BYTES, RecordView, TOKEN_ON_WIRE, VALUE_LEN_AT, stored_access,
};

impl RecordView<'_> {
    /// Appends the record in wire format, with the current values of the mutable words.
    pub(crate) fn copy_to(self, clocks: ExportClocks, out: &mut Vec<u8>) {
        self.copy_part_to(self.total(), clocks, out);
    }

    /// Appends the bytes before the value in wire format.
    pub(crate) fn copy_head_to(self, clocks: ExportClocks, out: &mut Vec<u8>) {
        let shape = self.shape();
        self.copy_part_to(shape.key_at() + shape.key_len, clocks, out);
    }

    /// Number of zero bytes after the value.
    pub(crate) fn padding(self) -> u8 {
        let shape = self.shape();
        (shape.total() - shape.end()) as u8
    }

    fn copy_part_to(self, len: usize, clocks: ExportClocks, out: &mut Vec<u8>) {
        debug_assert!(!self.is_packed(), "packed records stay on their node");
        let (access, age) = self.exported_access(clocks);
        out.reserve(len);
        out.extend_from_slice(&self.version().0.to_le_bytes());
        out.extend_from_slice(&self.expiry().to_bits().to_le_bytes());
        out.extend_from_slice(&access.to_le_bytes());
        out.extend_from_slice(&self.load32(VALUE_LEN_AT).to_le_bytes());
        out.extend_from_slice(&self.load32(CRC_AT).to_le_bytes());
        out.extend_from_slice(&self.key_len_and_kind());
        out.extend_from_slice(&[self.token() & TOKEN_ON_WIRE, age]);
        out.extend_from_slice(self.bytes(HEADER_BYTES, len - HEADER_BYTES));
    }

    #[inline(always)]
    pub(super) fn exported_access(self, clocks: ExportClocks) -> (u32, u8) {
        clocks.export(if self.is_dead() { stored_access(clocks.now) } else { self.access() })
    }
}
