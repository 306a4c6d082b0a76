//! Values that resemble each other as those of an application do: a short one hardly shrinks alone,
//! and to about a third with a dictionary.

use super::random::Random;

/// The value with this `number`, of exactly `bytes`. Values of another `kind` have other words.
pub fn document(kind: u64, number: u64, bytes: usize) -> Vec<u8> {
    let (mut random, mut text) = (Random(number + 1), Vec::with_capacity(bytes + 64));
    while text.len() < bytes {
        let mut word = Random(1 + kind * 100 + random.below(40));
        text.extend_from_slice(
            format!("\"{:x}{:x}\":{},", word.next(), word.next(), random.below(1 << 30)).as_bytes(),
        );
    }
    text.truncate(bytes);
    text
}
