//! Finds the end of a token or line. It is nearly always within a few bytes, so the first 32 bytes
//! are searched inline, eight bytes per step, which is faster than a call. The rest is left to
//! `memchr`.

use memchr::memchr;

/// Bytes that are searched before `memchr` is called.
const NEAR_BYTES: usize = 32;
const WORD_BYTES: usize = size_of::<u64>();
/// The value 1 in each byte.
const ONES: u64 = u64::MAX / 0xff;

/// The position of the first `byte` in `text`.
#[inline]
pub fn find(byte: u8, text: &[u8]) -> Option<usize> {
    let mut at = 0;
    while let Some(word) = text.get(at..).and_then(<[u8]>::first_chunk) {
        if at == NEAR_BYTES {
            return memchr(byte, &text[at..]).map(|further| at + further);
        }
        if let Some(offset) = find_in(byte, *word) {
            return Some(at + offset);
        }
        at += WORD_BYTES;
    }
    match text.last_chunk() {
        // Overlaps earlier bytes, which do not contain `byte`.
        Some(word) => find_in(byte, *word).map(|offset| text.len() - WORD_BYTES + offset),
        None => text.iter().position(|other| *other == byte),
    }
}

/// The position of the first space or control character. It may miss one in the last seven bytes.
#[inline]
pub fn find_separator(text: &[u8]) -> Option<usize> {
    text.as_chunks().0.iter().enumerate().find_map(|(number, word)| {
        Some(number * WORD_BYTES + first_below(b' ' + 1, u64::from_le_bytes(*word))?)
    })
}

/// As [`find`], in one word.
#[inline]
fn find_in(byte: u8, word: [u8; WORD_BYTES]) -> Option<usize> {
    first_below(1, u64::from_le_bytes(word) ^ (ONES * u64::from(byte)))
}

/// The position of the first byte below `limit`, which is at most 128. Uses Mycroft's test, where
/// only the lowest match is reliable.
#[inline]
fn first_below(limit: u8, word: u64) -> Option<usize> {
    let found = word.wrapping_sub(ONES * u64::from(limit)) & !word & (ONES << 7);
    (found != 0).then_some(found.trailing_zeros() as usize / 8)
}

#[cfg(test)]
mod tests {
    use super::find;

    #[test]
    fn the_first_match_is_found_at_every_offset() {
        for length in 0..100 {
            for offset in 0..length {
                let mut text = vec![b'!'; length];
                text[offset..].fill(b' ');
                assert_eq!(find(b' ', &text), Some(offset), "of {length}");
                assert_eq!(find(b'\n', &text), None);
                text[offset] = 0xa0;
                assert_eq!(
                    find(b' ', &text),
                    (offset + 1 < length).then_some(offset + 1),
                    "of {length}"
                );
            }
        }
    }
}
