//! States in a hello which worker a connection for forwarded commands belongs to.
//!
//! The tag replaces the first 10 of the nonce's 32 random bytes. Nodes that do not know it accept
//! any nonce, and the proof covers it. They would compute the proof without the reserved bytes.

use super::{Hello, Purpose};

const MARK: &[u8; 8] = b"RCWORKER";

impl Hello {
    /// Tags the hello. A dialer names its worker. An acceptor uses zero, to state that it keeps the
    /// commands of each such worker in order across connections.
    #[must_use]
    pub fn with_worker(mut self, worker: u16) -> Self {
        self.nonce[..8].copy_from_slice(MARK);
        self.nonce[8..10].copy_from_slice(&worker.to_le_bytes());
        self
    }

    /// Tags the hello of a follower that knows the slots of a cluster with `--client-hashing`.
    #[must_use]
    pub fn knowing_slot_rule(self) -> Self {
        self.with_worker(0)
    }

    /// Whether the dialer would derive the slots of this node's keys from the seed.
    pub fn needs_seeded_slots(&self) -> bool {
        matches!(self.purpose, Purpose::Link | Purpose::Comparison | Purpose::Subscription)
            && self.worker().is_none()
    }

    /// The number from [`Hello::with_worker`], or `None` if the hello has no tag.
    pub fn worker(&self) -> Option<u16> {
        self.nonce.strip_prefix(MARK)?.first_chunk().copied().map(u16::from_le_bytes)
    }
}
