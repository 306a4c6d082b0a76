//! The memory that a worker grants to one call into a session.

use crate::limits::FORWARDED_BYTES_MAX;

/// What a session may use in addition to its output. The default is for a node with free memory.
#[derive(Clone, Copy, Debug)]
pub struct SessionRoom {
    /// The limit for replies that are requested or built while an earlier one is pending.
    pub ahead_bytes: usize,
    /// Memory for buffers is short, so a long list of keys is answered before its end arrives.
    pub is_short: bool,
    /// If the engine refuses the next large value, it is copied to a buffer of the connection.
    pub is_admitted: bool,
    /// Replies can no longer be sent, so plain reads are not executed.
    pub skips_reads: bool,
    /// Set by the session: the large value that the engine has refused.
    pub refused: Option<LargeValue>,
    /// The bytes that may still be stored, on this node or another. The last store may exceed them.
    pub store_bytes: usize,
    /// Set by the session: a store waits for more of them.
    pub delays_store: bool,
}

impl SessionRoom {
    /// Whether a store may begin.
    #[inline]
    pub(crate) fn admit_store(&mut self) -> bool {
        if self.store_bytes == 0 {
            self.delays_store = true;
        }
        self.store_bytes > 0
    }

    #[inline]
    pub(crate) fn count_store(&mut self, bytes: usize) {
        self.store_bytes = self.store_bytes.saturating_sub(bytes);
    }
}

/// A large value, with the length of its request or reply.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LargeValue {
    /// The client sends it.
    Request(usize),
    /// The client has asked for it.
    Reply(usize),
}

impl Default for SessionRoom {
    #[inline]
    fn default() -> Self {
        Self {
            ahead_bytes: FORWARDED_BYTES_MAX,
            is_short: false,
            is_admitted: false,
            skips_reads: false,
            refused: None,
            store_bytes: usize::MAX,
            delays_store: false,
        }
    }
}
