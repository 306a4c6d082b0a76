//! CRC32C by the instruction of x86-64, for two cases that libraries don't cover.
//!
//! - A copy into a record waits for memory, and a checksum for the processor. So the checksum is
//!   computed from the source first, while the destination is prefetched. Both together then take
//!   less time than a plain copy. The prefetches must be spread evenly over the loop.
//! - The checksum of a short record takes the library longer to set up than to compute.
#![allow(unsafe_code)]

use std::arch::x86_64::{
    _mm_clmulepi64_si128, _mm_crc32_u8, _mm_crc32_u32, _mm_crc32_u64, _mm_cvtsi64_si128,
    _mm_cvtsi128_si64,
};

use super::combine::{powers, powers_of};
use super::prefetch_all;
use crate::memory::prefetch;

const LINE_BYTES: usize = 64;
/// Up to this length, the library uses a single stream too.
const SHORT_BYTES_MAX: usize = 256;
/// The instruction takes three cycles, and a new one can start in each.
const STREAMS: usize = 3;
/// For fewer bytes, combining the streams costs more than they save.
const STREAMS_BYTES_MIN: usize = 2 * STREAMS * LINE_BYTES;
/// Bytes that are prefetched before they are copied. They must fit into the cache twice.
const BLOCK_BYTES: usize = STREAMS * 4096;
/// The factors that shift a stream over the lines of the later ones.
static LINE_POWERS: [u32; BLOCK_BYTES / LINE_BYTES] = powers(LINE_BYTES);

#[inline]
fn is_supported() -> bool {
    is_x86_feature_detected!("sse4.2") && is_x86_feature_detected!("pclmulqdq")
}

/// Like [`crc32c`](super::crc32c); `None` without the instructions, or if the library is faster.
#[inline]
pub(super) fn of_short(bytes: &[u8]) -> Option<u32> {
    // SAFETY: the processor has the feature.
    (bytes.len() <= SHORT_BYTES_MAX && is_supported()).then(|| !unsafe { add_short(!0, bytes) })
}

/// Like [`crc32c_append`](super::crc32c_append); `None` if the processor lacks the instructions.
#[inline]
pub(super) fn append(crc: u32, bytes: &[u8]) -> Option<u32> {
    // SAFETY: the processor has both features.
    is_supported().then(|| !unsafe { add_block(!crc, bytes, bytes) })
}

/// Like [`crc32c_of_parts`](super::crc32c_of_parts); `None` without the instructions.
#[inline]
pub(super) fn of_parts<const N: usize>(
    head: &[u8; N],
    rest: &[u8],
    upcoming: &[u8],
) -> Option<u32> {
    // SAFETY: the processor has both features.
    is_supported().then(|| !unsafe { add_parts(head, rest, upcoming) })
}

/// Like [`copy_with_crc32c`](super::copy_with_crc32c); `None` if it has done nothing.
#[inline]
pub(super) fn copy(crc: u32, target: &mut [u8], source: &[u8]) -> Option<u32> {
    // SAFETY: the processor has both features.
    is_supported().then(|| unsafe { copy_blocks(crc, target, source) })
}

/// What `crc` adds to a checksum if `bytes` follow; `None` if the processor lacks the instructions.
#[inline]
pub(super) fn shift(crc: u32, bytes: u32) -> Option<u32> {
    // SAFETY: the processor has both features.
    is_supported().then(|| unsafe { shift_by(crc, bytes) })
}

#[inline]
#[target_feature(enable = "sse4.2,pclmulqdq")]
fn shift_by(mut crc: u32, bytes: u32) -> u32 {
    for power in powers_of(bytes) {
        crc = multiply(crc, power);
    }
    crc
}

#[target_feature(enable = "sse4.2,pclmulqdq")]
fn copy_blocks(crc: u32, target: &mut [u8], source: &[u8]) -> u32 {
    assert_eq!(target.len(), source.len());
    let mut state = !crc;
    for (target, source) in target.chunks_mut(BLOCK_BYTES).zip(source.chunks(BLOCK_BYTES)) {
        state = add_block(state, target, source);
        target.copy_from_slice(source);
    }
    !state
}

#[target_feature(enable = "sse4.2,pclmulqdq")]
fn add_parts<const N: usize>(head: &[u8; N], rest: &[u8], upcoming: &[u8]) -> u32 {
    prefetch_all(upcoming.get(bytes_in_streams(rest)..).unwrap_or_default());
    add_block(add_short(!0, head), if upcoming.is_empty() { rest } else { upcoming }, rest)
}

/// Adds `source`, of at most [`BLOCK_BYTES`], to the state of a checksum, and prefetches as many
/// bytes of `target`.
#[inline]
#[target_feature(enable = "sse4.2,pclmulqdq")]
fn add_block(state: u32, target: &[u8], source: &[u8]) -> u32 {
    let (streams, rest) = source.split_at(bytes_in_streams(source));
    let state = if streams.is_empty() { state } else { add_streams(state, target, streams) };
    add_short(state, rest)
}

#[inline]
fn bytes_in_streams(source: &[u8]) -> usize {
    match source.len() {
        ..STREAMS_BYTES_MIN => 0,
        bytes => bytes - bytes % (STREAMS * LINE_BYTES),
    }
}

#[inline]
#[target_feature(enable = "sse4.2")]
fn add_short(state: u32, bytes: &[u8]) -> u32 {
    let mut state = add_words(u64::from(state), bytes) as u32;
    let (halves, rest) = bytes.as_chunks::<8>().1.as_chunks::<4>();
    for half in halves {
        state = _mm_crc32_u32(state, u32::from_le_bytes(*half));
    }
    for byte in rest {
        state = _mm_crc32_u8(state, *byte);
    }
    state
}

#[target_feature(enable = "sse4.2,pclmulqdq")]
fn add_streams(state: u32, target: &[u8], source: &[u8]) -> u32 {
    let (lines, _) = source.as_chunks::<LINE_BYTES>();
    let count = lines.len() / STREAMS;
    let (first, second, third) = (&lines[..count], &lines[count..], &lines[2 * count..]);
    let mut prefetched = target.as_ptr();
    let mut states = [u64::from(state), 0, 0];
    for ((first, second), third) in first.iter().zip(second).zip(third) {
        for (state, line) in states.iter_mut().zip([first, second, third]) {
            prefetch(prefetched);
            prefetched = prefetched.wrapping_add(LINE_BYTES);
            *state = add_words(*state, line);
        }
    }
    let [first, second, third] = states.map(|state| state as u32);
    multiply(first, LINE_POWERS[2 * count]) ^ multiply(second, LINE_POWERS[count]) ^ third
}

#[inline]
#[target_feature(enable = "sse4.2")]
fn add_words(mut state: u64, bytes: &[u8]) -> u64 {
    for word in bytes.as_chunks::<8>().0 {
        state = _mm_crc32_u64(state, u64::from_le_bytes(*word));
    }
    state
}

/// Like the function of `combine.rs`. The half with the higher powers is reduced.
#[inline]
#[target_feature(enable = "sse4.2,pclmulqdq")]
fn multiply(left: u32, right: u32) -> u32 {
    let [left, right] = [_mm_cvtsi64_si128(left.into()), _mm_cvtsi64_si128(right.into())];
    let product = _mm_cvtsi128_si64(_mm_clmulepi64_si128::<0>(left, right)) << 1;
    _mm_crc32_u32(0, product as u32) ^ (product >> 32) as u32
}
