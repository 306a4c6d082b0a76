//! CRC32C, the checksum of records, frames and files. It uses carry-less multiplication if the
//! processor has it.

use crc_fast::{CrcAlgorithm, Digest};

/// The CRC32C of `bytes`.
#[inline]
pub fn crc32c(bytes: &[u8]) -> u32 {
    crc_fast::crc32_iscsi(bytes)
}

/// The CRC32C of earlier bytes, whose checksum is `crc`, followed by `bytes`.
#[inline]
pub fn crc32c_append(crc: u32, bytes: &[u8]) -> u32 {
    let mut digest = Digest::new_with_init_state(CrcAlgorithm::Crc32Iscsi, u64::from(!crc));
    digest.update(bytes);
    digest.finalize() as u32
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Goal: stored checksums stay valid. Method: compares with the library of earlier releases, at
    /// the lengths and alignments where the algorithm changes.
    #[test]
    fn every_length_and_cut_has_the_standard_checksum() {
        assert_eq!(crc32c(b"123456789"), 0xe306_9283);
        let all: Vec<u8> =
            (0..70_000_u32).map(|at| (at.wrapping_mul(2_654_435_761) >> 24) as u8).collect();
        for length in (0..1100).chain([4095, 4096, 4200, 65_537]) {
            let bytes = &all[length % 64..][..length];
            let expected = ::crc32c::crc32c(bytes);
            assert_eq!(crc32c(bytes), expected, "{length}");
            let (first, rest) = bytes.split_at(length % 23);
            assert_eq!(crc32c_append(crc32c(first), rest), expected, "{length}");
        }
    }
}
