//! Computes the CRC32C of two concatenated parts from the checksum of each, so that a value can be
//! checksummed before its header is known.
//!
//! A CRC is a remainder modulo a polynomial over GF(2). Each byte that follows multiplies the
//! remainder of the preceding bytes by x^8. The checksum of both parts is therefore `first * x^(8 *
//! length of the second) + second`.

/// The polynomial of CRC32C. The highest bit of a word is the coefficient of x^0.
const POLYNOMIAL: u32 = 0x82f6_3b78;
const ONE: u32 = 1 << 31;

/// `x^(8 * digit * 256^place)` for each byte of a length.
static POWERS: [[u32; 256]; 4] = [powers(1), powers(1 << 8), powers(1 << 16), powers(1 << 24)];

/// `x^(8 * step_bytes * index)` for each index. `step_bytes` is a power of two.
pub(super) const fn powers<const N: usize>(mut step_bytes: usize) -> [u32; N] {
    let (mut powers, mut base, mut index) = ([ONE; N], ONE >> 8, 1);
    while step_bytes > 1 {
        (base, step_bytes) = (multiply(base, base), step_bytes / 2);
    }
    while index < N {
        powers[index] = multiply(powers[index - 1], base);
        index += 1;
    }
    powers
}

/// CRC32C of `first` followed by `second`, which is `second_bytes` long. Cost: a few hundred
/// instructions.
pub(super) fn combine(first: u32, second: u32, second_bytes: u32) -> u32 {
    powers_of(second_bytes).fold(first, multiply) ^ second
}

/// The factors of `x^(8 * bytes)`.
#[inline]
pub(super) fn powers_of(bytes: u32) -> impl Iterator<Item = u32> {
    let digits = bytes.to_le_bytes().into_iter().zip(&POWERS).filter(|(digit, _)| *digit != 0);
    digits.map(|(digit, powers)| powers[usize::from(digit)])
}

/// The product of two polynomials modulo [`POLYNOMIAL`].
const fn multiply(left: u32, mut right: u32) -> u32 {
    let (mut product, mut bit) = (0, 32);
    while bit > 0 {
        bit -= 1;
        // Branch-free, because each branch would be mispredicted half of the time.
        product ^= right & (left >> bit & 1).wrapping_neg();
        right = right >> 1 ^ POLYNOMIAL & (right & 1).wrapping_neg();
    }
    product
}

#[cfg(test)]
mod tests {
    use super::combine;

    #[test]
    fn parts_have_the_checksum_of_the_whole() {
        let bytes: Vec<u8> = (0..70_000_u32).map(|number| ((number * 7) >> 3) as u8).collect();
        for cut in [0, 1, 3, 14, 255, 4096, 65_537, bytes.len()] {
            let (first, second) = bytes.split_at(cut);
            let combined =
                combine(crc32c::crc32c(first), crc32c::crc32c(second), second.len() as u32);
            assert_eq!(combined, crc32c::crc32c(&bytes), "cut at {cut}");
            let length = second.len() as u32;
            assert_eq!(crate::checksum::combine(7, 9, length), combine(7, 9, length));
        }
        let long = vec![0; 17 << 20];
        let combined = combine(7, crc32c::crc32c(&long), long.len() as u32);
        assert_eq!(combined, crc32c::crc32c_append(7, &long));
    }
}
