//! Decides where the prefix of a key ends, for the tables of memory and traffic.

use std::collections::HashMap;

/// A prefix with this share of a sample is split.
const DOMINANT_SHARE: f64 = 0.9;
/// A split must put half of a prefix into this number of rows. Otherwise its parts are IDs.
const ROWS_MAX: usize = 10;
/// A row with fewer keys may be an ID too.
const KEYS_MIN: u64 = 4;

/// Maps keys to prefixes.
#[derive(Clone, Debug)]
pub struct PrefixRule {
    delimiter: u8,
    depth: usize,
    /// The start of nearly all keys, such as `:1:` for Django.
    stem: Option<Vec<u8>>,
}

impl PrefixRule {
    /// A prefix ends with the key's `depth`-th `delimiter`, or its last.
    pub fn fixed(delimiter: u8, depth: u8) -> Self {
        Self { delimiter, depth: depth.into(), stem: None }
    }

    /// A prefix ends with the first `delimiter`. While one covers nearly all of the `sample` of
    /// keys and their weights, it is split at the next `delimiter`, dot or slash.
    pub fn fitted(delimiter: u8, sample: &[(impl AsRef<[u8]>, u64)]) -> Self {
        let total: u64 = sample.iter().map(|(_, weight)| weight).sum();
        let mut rule = Self::fixed(delimiter, 1);
        let mut rows = rule.rows(sample);
        while let Some(&(weight, stem)) = rows.first()
            && weight as f64 >= DOMINANT_SHARE * total as f64
        {
            let deeper = Self { stem: Some(stem.to_vec()), ..rule };
            rows = deeper.rows(sample);
            rows.retain(|(_, prefix)| prefix.starts_with(stem));
            let covered: u64 = rows.iter().take(ROWS_MAX).map(|(weight, _)| weight).sum();
            rows.retain(|(_, prefix)| prefix.len() > stem.len());
            if rows.is_empty() || covered < weight / 2 {
                break;
            }
            rule = deeper;
        }
        rule
    }

    /// The prefix, which is empty for a key without a delimiter.
    pub fn prefix_of<'k>(&self, key: &'k [u8]) -> &'k [u8] {
        let plain = self.fixed_prefix(key);
        let Some(stem) = self.stem.as_ref().filter(|it| self.fixed_prefix(it) == plain) else {
            return plain;
        };
        let shared = key.iter().zip(stem).take_while(|(one, other)| one == other).count();
        let is_end = |byte: &u8| [self.delimiter, b'.', b'/'].contains(byte);
        let next = key[shared..].iter().position(is_end).map(|at| shared + at);
        next.or_else(|| key.iter().rposition(is_end)).map_or(plain, |end| &key[..=end])
    }

    fn fixed_prefix<'k>(&self, key: &'k [u8]) -> &'k [u8] {
        let ends = (1..).zip(key).filter(|(_, byte)| **byte == self.delimiter);
        &key[..ends.take(self.depth).last().map_or(0, |(end, _)| end)]
    }

    /// The weights of the prefixes with enough keys, the highest first.
    fn rows<'k>(&self, sample: &'k [(impl AsRef<[u8]>, u64)]) -> Vec<(u64, &'k [u8])> {
        let mut sums = HashMap::<_, (u64, u64)>::new();
        for (key, weight) in sample {
            let (keys, sum) = sums.entry(self.prefix_of(key.as_ref())).or_default();
            (*keys, *sum) = (*keys + 1, *sum + weight);
        }
        sums.retain(|_, (keys, _)| *keys >= KEYS_MIN);
        let mut rows = Vec::from_iter(sums.into_iter().map(|(prefix, (_, sum))| (sum, prefix)));
        rows.sort_unstable_by(|one, other| other.cmp(one));
        rows
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// In each pattern, `|` marks the expected end of the prefix, and `#` is a number.
    #[test]
    fn a_prefix_that_covers_nearly_all_keys_is_split_but_not_into_ids() {
        let cases: [&[(&str, u64)]; 7] = [
            &[("user:|#", 1), ("page:|a:#", 1), ("|plain.#", 1)],
            &[("user:|#:profile", 1)],
            &[("user:|#@example.com", 1)],
            &[
                (":1:django.|contrib.sessions.cache#", 1),
                (":1:template.|cache.#", 1),
                (":1:user:|#", 1),
            ],
            &[("app:a.b.|#", 50), ("app:a.c.|#", 50), ("app:user:|#", 1), ("x.y:|#", 1)],
            &[("app:|#", 3), ("app:user:|#", 1)],
            &[("views/|#", 1), ("users/|#/name", 1)],
        ];
        for patterns in cases {
            let key =
                |pattern: &str, id: u32| pattern.replace('|', "").replace('#', &id.to_string());
            let keys = |id| patterns.iter().map(move |(it, weight)| (key(it, id), *weight));
            let rule = PrefixRule::fitted(b':', &Vec::from_iter((0..100).flat_map(keys)));
            for (pattern, _) in patterns {
                let end = rule.prefix_of(key(pattern, 7).as_bytes()).len();
                assert_eq!(Some(end), pattern.find('|'), "{pattern}");
            }
        }
    }
}
