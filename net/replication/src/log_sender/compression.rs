//! LZ4 compression of batches, which pauses while the records are incompressible.

/// Compresses batches with LZ4 as long as that pays off. After a batch that shrinks by less than 10
/// %, the next `PAUSE_BATCHES` batches are sent uncompressed.
#[derive(Default)]
pub(super) struct AdaptiveCompression {
    pause: u32,
    buffer: Vec<u8>,
}

/// Batches that are sent uncompressed after one that did not shrink.
const PAUSE_BATCHES: u32 = 32;
/// Shorter batches are not compressed.
const COMPRESS_BYTES_MIN: usize = 512;

impl AdaptiveCompression {
    /// Returns the compressed records, or `None` to send them uncompressed.
    pub(super) fn compress(&mut self, records: &[u8]) -> Option<&[u8]> {
        if records.len() < COMPRESS_BYTES_MIN {
            return None;
        }
        if self.pause > 0 {
            self.pause -= 1;
            return None;
        }
        self.buffer.resize(lz4_flex::block::get_maximum_output_size(records.len()), 0);
        let bytes = lz4_flex::block::compress_into(records, &mut self.buffer)
            .expect("the buffer has the size that the library requires");
        if bytes + records.len() / 10 > records.len() {
            self.pause = PAUSE_BATCHES;
            return None;
        }
        Some(&self.buffer[..bytes])
    }
}

#[cfg(test)]
mod tests {
    use super::{AdaptiveCompression, PAUSE_BATCHES};

    #[test]
    fn compression_pauses_after_incompressible_batches() {
        let mut compression = AdaptiveCompression::default();
        let plain = vec![7; 4096];
        let mut seed = 1u64;
        let mut next = || {
            seed = seed
                .wrapping_mul(6_364_136_223_846_793_005)
                .wrapping_add(1_442_695_040_888_963_407);
            (seed >> 56) as u8
        };
        let noise: Vec<u8> = (0..4096).map(|_| next()).collect();
        let small = compression.compress(&plain).expect("shrinks").to_vec();
        assert_eq!(lz4_flex::block::decompress(&small, 4096).expect("whole"), plain);
        assert!(compression.compress(&noise).is_none());
        for _ in 0..PAUSE_BATCHES {
            assert!(compression.compress(&plain).is_none(), "compression is paused");
        }
        assert!(compression.compress(&plain).is_some());
        assert!(compression.compress(&plain[..100]).is_none(), "too short to be worth it");
    }
}
