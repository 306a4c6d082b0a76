//! The state of a large value that is received directly into its record instead of the input
//! buffer. `session/upload.rs` drives it.

use ringcache_engine::IncomingRecord;

/// The location of the value of a session's next command.
#[derive(Default)]
pub enum Upload {
    /// The value is small and stays in the input.
    #[default]
    None,
    /// A record has been allocated, but the first bytes of the value are still in the input.
    Allocated {
        /// The memory for the value.
        record: Box<IncomingRecord>,
        /// Length of the command up to the value.
        head_bytes: usize,
    },
    /// The value is in its record, and further bytes are appended there.
    Receiving(Box<IncomingRecord>),
    /// The worker has borrowed the record, so that the kernel can write into it. The number is
    /// the length of the value.
    Lent(usize),
}

impl Upload {
    /// Copies received bytes into the value and returns the bytes that follow it.
    #[inline]
    pub(crate) fn fill<'i>(&mut self, input: &'i [u8]) -> &'i [u8] {
        match self {
            Upload::Receiving(record) => record.fill(input),
            _ => input,
        }
    }

    /// Whether the value is incomplete.
    #[inline]
    pub(crate) fn is_pending(&self) -> bool {
        match self {
            Upload::None => false,
            Upload::Receiving(record) => record.missing() > 0,
            Upload::Allocated { .. } | Upload::Lent(_) => true,
        }
    }

    /// Removes and returns the record. Call it only when the value is complete.
    #[inline]
    pub(crate) fn take_complete(&mut self) -> Option<Box<IncomingRecord>> {
        match std::mem::take(self) {
            Upload::Receiving(record) => Some(record),
            _ => None,
        }
    }

    /// Frees the memory. If the worker has borrowed the record, it is freed on return.
    pub(crate) fn cancel(&mut self) {
        if !matches!(self, Upload::Lent(_)) {
            *self = Upload::None;
        }
    }
}
