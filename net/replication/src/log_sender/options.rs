//! The settings of a link's sending end.

use crate::guarantee::Guarantee;

/// Settings of a [`LogSender`](super::LogSender).
#[derive(Clone, Copy, Debug)]
pub struct SenderOptions {
    /// Maximum number of unacknowledged bytes in flight. A single record may be larger.
    pub window_bytes: usize,
    /// Compress batches if that makes them smaller.
    pub compress: bool,
    /// Sent to the replica, which uses it when it is promoted.
    pub guarantee: Guarantee,
    /// This node's number. A peer receives only the writes of this node.
    pub own_node: u8,
}
