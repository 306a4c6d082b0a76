//! The lengths of the values of a CPU row.

/// How the lengths of values are distributed, in bytes.
#[derive(Clone, Copy, Debug)]
pub enum ValueSizes {
    /// All values have this length.
    Fixed(usize),
    /// All lengths from the first to the second are equally likely.
    Range(usize, usize),
    /// Lengths with their weights.
    Weighted(&'static [(usize, usize)]),
}

impl ValueSizes {
    /// The option that makes memtier_benchmark write these lengths.
    pub fn memtier_option(self) -> String {
        match self {
            ValueSizes::Fixed(bytes) => format!("-d {bytes}"),
            ValueSizes::Range(least, most) => format!("--data-size-range {least}-{most}"),
            ValueSizes::Weighted(list) => {
                let pairs = list.iter().map(|(bytes, weight)| format!("{bytes}:{weight}"));
                format!("--data-size-list {}", pairs.collect::<Vec<_>>().join(","))
            }
        }
    }

    /// The greatest length.
    pub fn largest(self) -> usize {
        match self {
            ValueSizes::Fixed(most) | ValueSizes::Range(_, most) => most,
            ValueSizes::Weighted(list) => list.iter().map(|(bytes, _)| *bytes).max().unwrap_or(0),
        }
    }

    /// A list of lengths with this distribution, for the floor.
    pub fn sample(self) -> String {
        let lengths: Vec<usize> = match self {
            ValueSizes::Fixed(bytes) => vec![bytes],
            ValueSizes::Range(least, most) => {
                (0..=8).map(|at| least + (most - least) * (at * 4 % 9) / 8).collect()
            }
            ValueSizes::Weighted(list) => list
                .iter()
                .flat_map(|&(bytes, weight)| std::iter::repeat_n(bytes, weight))
                .collect(),
        };
        Vec::from_iter(lengths.iter().map(usize::to_string)).join(",")
    }

    /// The length of the first value of key `number`. It is the same for every server.
    pub fn of_key(self, number: u64) -> usize {
        let scattered = (number.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 32) as usize;
        match self {
            ValueSizes::Fixed(bytes) => bytes,
            ValueSizes::Range(least, most) => least + scattered % (most - least + 1),
            ValueSizes::Weighted(list) => {
                let total: usize = list.iter().map(|(_, weight)| weight).sum();
                let mut lengths =
                    list.iter().flat_map(|&(bytes, weight)| std::iter::repeat_n(bytes, weight));
                lengths.nth(scattered % total).expect("the weights add up to the total")
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn first_values_follow_the_distribution_of_the_load() {
        let mean =
            |sizes: ValueSizes| (0..10_000).map(|key| sizes.of_key(key)).sum::<usize>() / 10_000;
        let weighted = ValueSizes::Weighted(&[(100, 9), (10_100, 1)]);
        assert!((1_000..1_200).contains(&mean(weighted)));
        assert!((4_900..5_100).contains(&mean(ValueSizes::Range(1_000, 9_000))));
        assert_eq!(weighted.memtier_option(), "--data-size-list 100:9,10100:1");
        assert_eq!(weighted.largest(), 10_100);
    }
}
