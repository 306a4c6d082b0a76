//! The send buffer of a connection, which tracks partial sends.

use ringcache_engine::send_buffer::{PinnedSegment, SendBuffer};

use crate::limits::OUTPUT_BYTES_KEPT;

/// Replies and the number of bytes already sent. A session fills it, the driver owns it while the
/// kernel reads it, and then it is reused.
#[derive(Default)]
pub struct Outgoing {
    /// The encoded replies.
    pub output: SendBuffer,
    sent: usize,
}

impl Outgoing {
    /// Number of unsent bytes.
    #[inline]
    pub fn unsent_bytes(&self) -> usize {
        self.output.len() - self.sent
    }

    /// Counts `bytes` as sent.
    #[inline]
    pub fn advance(&mut self, bytes: usize) {
        assert!(
            bytes <= self.unsent_bytes(),
            "the kernel cannot send more bytes than were submitted"
        );
        self.sent += bytes;
    }

    /// Empties the buffer, and shrinks it if long replies have enlarged it.
    #[inline]
    pub fn clear(&mut self) {
        self.output.clear();
        self.output.bytes.shrink_to(OUTPUT_BYTES_KEPT);
        self.sent = 0;
    }

    /// Frees everything but the unsent bytes. Cost: a copy of those that are not pinned.
    pub fn compact(&mut self) {
        let Self { output: SendBuffer { bytes, pinned, .. }, mut sent } = std::mem::take(self);
        let mut from = 0;
        for PinnedSegment { at, value } in pinned {
            self.output.push(&bytes[at.min(from + sent)..at]);
            (sent, from) = (sent.saturating_sub(at - from), at);
            if let Some(rest) = sent.checked_sub(value.bytes().len()) {
                sent = rest;
            } else {
                self.sent += std::mem::take(&mut sent);
                self.output.push_pinned(value);
            }
        }
        self.output.push(&bytes[from + sent..]);
        self.output.bytes.shrink_to_fit();
    }

    /// Empties the buffer but keeps its whole capacity.
    pub fn reuse(&mut self) {
        self.output.clear();
        self.sent = 0;
    }

    /// The unsent bytes, if they are in one piece because no value is pinned.
    #[inline]
    pub fn contiguous(&self) -> Option<&[u8]> {
        self.output.pinned.is_empty().then(|| &self.output.bytes[self.sent..])
    }

    /// The unsent pieces in order: encoded bytes and pinned values.
    pub fn pieces(&self) -> impl Iterator<Item = &[u8]> {
        let mut skip = self.sent;
        self.output.pieces().filter_map(move |piece| {
            let skipped = skip.min(piece.len());
            skip -= skipped;
            (skipped < piece.len()).then(|| &piece[skipped..])
        })
    }
}

#[cfg(test)]
mod tests {
    use super::Outgoing;

    #[test]
    fn sent_bytes_are_not_sent_again() {
        let mut outgoing = Outgoing::default();
        outgoing.output.push(b"0123456789");
        outgoing.advance(3);
        assert_eq!(outgoing.unsent_bytes(), 7);
        assert_eq!(outgoing.pieces().collect::<Vec<_>>(), [b"3456789"]);
        outgoing.advance(7);
        assert_eq!(outgoing.unsent_bytes(), 0);
        assert_eq!(outgoing.pieces().count(), 0);
        outgoing.clear();
        outgoing.output.push(b"ab");
        assert_eq!(outgoing.pieces().collect::<Vec<_>>(), [b"ab"]);
    }
}
