//! CRC32C, the checksum of records, frames and files. It uses carry-less multiplication if the
//! processor has it.

mod combine;
#[cfg(target_arch = "x86_64")]
mod x86;

use crc_fast::{CrcAlgorithm, Digest};

use crate::memory::{LINE_BYTES, prefetch};

/// Starting at this length, the library is faster on processors with wide vectors.
#[cfg(target_arch = "x86_64")]
const LIBRARY_BYTES_MIN: usize = 2048;

/// The CRC32C of `bytes`.
#[inline]
pub fn crc32c(bytes: &[u8]) -> u32 {
    #[cfg(target_arch = "x86_64")]
    if let Some(crc) = x86::of_short(bytes) {
        return crc;
    }
    crc_fast::crc32_iscsi(bytes)
}

/// The CRC32C of earlier bytes, whose checksum is `crc`, followed by `bytes`.
#[inline]
pub fn crc32c_append(crc: u32, bytes: &[u8]) -> u32 {
    #[cfg(target_arch = "x86_64")]
    if bytes.len() < LIBRARY_BYTES_MIN
        && let Some(crc) = x86::append(crc, bytes)
    {
        return crc;
    }
    let mut digest = Digest::new_with_init_state(CrcAlgorithm::Crc32Iscsi, u64::from(!crc));
    digest.update(bytes);
    digest.finalize() as u32
}

/// The CRC32C of a short `head` followed by `rest`. Prefetches `upcoming` meanwhile.
#[inline]
pub(crate) fn crc32c_of_parts<const N: usize>(head: &[u8; N], rest: &[u8], upcoming: &[u8]) -> u32 {
    #[cfg(target_arch = "x86_64")]
    if rest.len() < LIBRARY_BYTES_MIN
        && let Some(crc) = x86::of_parts(head, rest, upcoming)
    {
        return crc;
    }
    prefetch_all(upcoming);
    crc32c_append(crc32c_append(0, head), rest)
}

#[inline]
fn prefetch_all(bytes: &[u8]) {
    bytes.iter().step_by(LINE_BYTES as usize).chain(bytes.last()).for_each(|byte| prefetch(byte));
}

/// The CRC32C of two parts, from the checksum of each. Cost: a few multiplications.
#[inline]
pub(crate) fn combine(first: u32, second: u32, second_bytes: u32) -> u32 {
    #[cfg(target_arch = "x86_64")]
    if let Some(shifted) = x86::shift(first, second_bytes) {
        return shifted ^ second;
    }
    combine::combine(first, second, second_bytes)
}

/// Copies `source` to `target`, which has the same length. Returns the CRC32C of earlier bytes,
/// whose checksum is `crc`, followed by `source`.
#[inline]
pub(crate) fn copy_with_crc32c(crc: u32, target: &mut [u8], source: &[u8]) -> u32 {
    #[cfg(target_arch = "x86_64")]
    if let Some(crc) = x86::copy(crc, target, source) {
        return crc;
    }
    target.copy_from_slice(source);
    crc32c_append(crc, source)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_length_is_copied_with_the_standard_checksum() {
        let all: Vec<u8> =
            (0..70_000_u32).map(|at| (at.wrapping_mul(2_654_435_761) >> 24) as u8).collect();
        for length in (0..1100).chain([12_287, 12_288, 12_289, 24_700, 65_537]) {
            let (before, source) = all[..length % 67 + length].split_at(length % 67);
            let mut target = vec![0; length];
            let crc = copy_with_crc32c(crc32c::crc32c(before), &mut target, source);
            assert_eq!(crc, crc32c::crc32c(&all[..before.len() + length]), "{length}");
            assert_eq!(target, source);
        }
    }

    /// Goal: stored checksums stay valid. Method: compares with the library of earlier releases, at
    /// the lengths and alignments where the algorithm changes.
    #[test]
    fn every_length_and_cut_has_the_standard_checksum() {
        assert_eq!(crc32c(b"123456789"), 0xe306_9283);
        let all: Vec<u8> =
            (0..70_000_u32).map(|at| (at.wrapping_mul(2_654_435_761) >> 24) as u8).collect();
        for length in (0..1100).chain([2047, 2061, 2062, 4095, 4096, 4200, 65_537]) {
            let bytes = &all[length % 64..][..length];
            let expected = ::crc32c::crc32c(bytes);
            assert_eq!(crc32c(bytes), expected, "{length}");
            let (first, rest) = bytes.split_at(length % 23);
            assert_eq!(crc32c_append(crc32c(first), rest), expected, "{length}");
            if let Some((head, rest)) = bytes.split_first_chunk::<14>() {
                assert_eq!(
                    crc32c_of_parts(head, rest, &all[..length % 7 * 200]),
                    expected,
                    "{length}"
                );
            }
        }
    }
}
