//! A record that is sent from where it is stored.

use crate::reader::{PinnedValue, RecordRef};
use crate::record::{Draft, ExportClocks, RecordView};

/// A large record, whose value is not copied.
pub struct LargeRecord {
    /// The record's bytes before its value: header, optional fields, key.
    pub head: Vec<u8>,
    /// The value. Its memory is not reused until this is dropped.
    pub value: PinnedValue,
    /// Number of zero bytes after the value.
    pub padding: u8,
}

impl LargeRecord {
    /// The key.
    pub fn key(&self) -> &[u8] {
        self.value.view().key()
    }

    /// Whether the record matches its checksum. Cost: one pass over the value.
    pub fn is_intact(&self) -> bool {
        self.value.view().is_intact()
    }

    /// Pins the record, or copies it if it is on flash; `None` if it is not large.
    pub(crate) fn pin(
        record: RecordRef<'_>,
        view: RecordView<'_>,
        clocks: ExportClocks,
    ) -> Option<Self> {
        let value = record.pin_or_copy()?;
        let mut head = Vec::new();
        view.copy_head_to(clocks, &mut head);
        Some(Self { head, value, padding: view.padding() })
    }

    /// Copies a record in wire format; `None` if the kernel has no memory.
    pub(crate) fn copy_of(record: &Draft<'_>) -> Option<Self> {
        let value = PinnedValue::copy_of(record)?;
        Some(Self { head: record.head(value.view().crc()), padding: value.view().padding(), value })
    }
}
