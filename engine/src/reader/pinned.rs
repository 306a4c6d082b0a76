//! Values that stay valid after the turn in which they were found.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use crate::checksum::crc32c_append;
use crate::flash::FlashBuffer;
use crate::record::{Draft, Location, RECORD_ALIGN, RecordView};
use crate::shared::Shared;

/// A value whose memory is not reused until this is dropped. Independent of turns and threads.
pub struct PinnedValue(PinnedMemory);

enum PinnedMemory {
    Extent {
        shared: Arc<Shared>,
        location: Location,
    },
    /// A medium record in a batch of a log cursor. The link bounds their number.
    Medium {
        shared: Arc<Shared>,
        location: Location,
    },
    /// The copy of a record that is packed or on flash. No record is at the offset zero.
    Copy(Box<FlashBuffer>),
    /// A value from flash or from another node, which counts as pinned.
    Value(Arc<Shared>, Arc<[u8]>),
}

impl PinnedValue {
    /// Pins a large record.
    pub(super) fn of_extent(shared: &Arc<Shared>, view: RecordView<'_>) -> Self {
        if shared.pins_at(view.location().offset()).fetch_add(1, Ordering::AcqRel) == 0 {
            shared.pinned.fetch_add(view.total() as u64, Ordering::Relaxed);
        }
        Self(PinnedMemory::Extent { shared: Arc::clone(shared), location: view.location() })
    }

    /// Pins a medium record in an extent. Only the owner of its shard may do that.
    pub(crate) fn of_medium(shared: &Arc<Shared>, view: RecordView<'_>) -> Self {
        shared.medium_pins_at(view.location().offset()).fetch_add(1, Ordering::Relaxed);
        Self(PinnedMemory::Medium { shared: Arc::clone(shared), location: view.location() })
    }

    pub(super) fn of_value(shared: &Arc<Shared>, value: Arc<[u8]>) -> Self {
        shared.pinned.fetch_add(value.len() as u64, Ordering::Relaxed);
        shared.pinned_copies.fetch_add(value.len() as u64, Ordering::Relaxed);
        Self(PinnedMemory::Value(Arc::clone(shared), value))
    }

    /// Copies a record; `None` if the kernel has no memory.
    pub(crate) fn copy_of(record: &Draft<'_>) -> Option<Self> {
        let mut buffer = FlashBuffer::new(RECORD_ALIGN + record.shape().total())?;
        record.fill(&mut buffer.bytes_mut()[RECORD_ALIGN..]);
        Some(Self(PinnedMemory::Copy(Box::new(buffer))))
    }

    /// The value.
    pub fn bytes(&self) -> &[u8] {
        match &self.0 {
            PinnedMemory::Value(_, value) => value,
            _ => self.view().value(),
        }
    }

    /// The CRC32C of earlier bytes, whose checksum is `crc`, followed by the value.
    pub(crate) fn crc32c_after(&self, crc: u32) -> u32 {
        match &self.0 {
            PinnedMemory::Value(_, value) => crc32c_append(crc, value),
            _ => self.view().value_crc32c_after(crc),
        }
    }

    /// The record that contains the value.
    pub(crate) fn view(&self) -> RecordView<'_> {
        match &self.0 {
            PinnedMemory::Extent { shared, location }
            | PinnedMemory::Medium { shared, location } => RecordView::at(&shared.arena, *location),
            PinnedMemory::Copy(buffer) => buffer.record(RECORD_ALIGN),
            PinnedMemory::Value(..) => unreachable!("only replies have no record"),
        }
    }
}

impl Drop for PinnedValue {
    fn drop(&mut self) {
        let (shared, location) = match &self.0 {
            PinnedMemory::Extent { shared, location } => (shared, location),
            PinnedMemory::Medium { shared, location } => {
                shared.medium_pins_at(location.offset()).fetch_sub(1, Ordering::Release);
                return;
            }
            PinnedMemory::Copy(_) => return,
            PinnedMemory::Value(shared, value) => {
                shared.pinned.fetch_sub(value.len() as u64, Ordering::Relaxed);
                shared.pinned_copies.fetch_sub(value.len() as u64, Ordering::Relaxed);
                return;
            }
        };
        let bytes = self.view().total() as u64;
        let before = shared.pins_at(location.offset()).fetch_sub(1, Ordering::AcqRel);
        assert!(before > 0, "a pinned value was released twice");
        if before == 1 {
            shared.pinned.fetch_sub(bytes, Ordering::Relaxed);
        }
    }
}
