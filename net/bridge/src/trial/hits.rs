//! The hit ratios that are compatible with what a trial has seen. No I/O.
//!
//! memcached reports the lookup of a `delete`, `incr`, `decr` or `touch` like a read, and counts a
//! `gat` as a `touch`. Only its totals say how many of the lookups were no reads. So the hits that
//! a node gains or loses may belong to those commands.

use super::forecast::FleetCounts;

/// With fewer gets for each touch, the touches must be the application's reads.
const GETS_PER_TOUCH_MIN: f64 = 0.02;

/// The hits and misses of some commands.
#[derive(Clone, Copy, Default)]
struct Outcomes {
    hits: f64,
    misses: f64,
}

/// All lookups at the servers.
#[derive(Clone, Copy)]
pub(super) struct Lookups {
    reads: Outcomes,
    /// Each may be a `gat`.
    touches: Outcomes,
    others: Outcomes,
}

/// The lookups that a node answers differently, scaled to all keys.
#[derive(Clone, Copy, Default)]
pub(super) struct Differences {
    pub gained: f64,
    pub lost: f64,
}

impl Lookups {
    pub fn of(counts: &FleetCounts) -> Self {
        let mut reads = Outcomes { hits: counts.hits, misses: counts.misses };
        let mut touches =
            Outcomes { hits: counts.touch_hits, misses: counts.touches - counts.touch_hits };
        if reads.hits + reads.misses < GETS_PER_TOUCH_MIN * counts.touches {
            reads.hits += touches.hits;
            reads.misses += touches.misses;
            touches = Outcomes::default();
        }
        let others = Outcomes {
            hits: counts.counter_hits + counts.delete_hits,
            misses: counts.counter_misses + counts.hidden_deletes,
        };
        Self { reads, touches, others }
    }

    /// The number of those that are reads for certain.
    pub fn reads(&self) -> f64 {
        self.reads.hits + self.reads.misses
    }

    /// The least hit ratio of the certain reads.
    pub fn sure_ratio(&self, node: Differences) -> f64 {
        self.least_ratio(node, 0.0)
    }

    /// The least and the greatest hit ratio of the application's reads.
    pub fn range(&self, node: Differences) -> [f64; 2] {
        let Self { reads, touches, others } = self;
        // The ratio is monotonic in the number of missed `gat`s, except where the gains begin.
        let without_gain =
            (touches.misses + others.misses - node.gained).clamp(0.0, touches.misses);
        let least = [0.0, without_gain, touches.misses].map(|gats| self.least_ratio(node, gats));
        let missed_gats = (node.gained - reads.misses).clamp(0.0, touches.misses);
        let gained = node.gained.min(reads.misses + missed_gats);
        let lost = (node.lost - touches.hits - others.hits).max(0.0);
        let most = (reads.hits + touches.hits + gained - lost)
            / (self.reads() + touches.hits + missed_gats);
        [least.into_iter().fold(1.0, f64::min), most.clamp(0.0, 1.0)]
    }

    /// The worst case, if this many of the touches that missed were reads.
    fn least_ratio(&self, node: Differences, missed_gats: f64) -> f64 {
        let no_reads = self.others.misses + self.touches.misses - missed_gats;
        let gained = (node.gained - no_reads).clamp(0.0, self.reads.misses + missed_gats);
        ((self.reads.hits + gained - node.lost) / (self.reads() + missed_gats)).clamp(0.0, 1.0)
    }
}

#[cfg(test)]
mod tests {
    use ringcache_test_support::random::Random;

    use super::*;

    /// Each kind of command has hits and misses at the server, of which a node turns some.
    #[test]
    fn the_range_contains_the_ratio_of_the_reads() {
        for seed in 0..2000 {
            let mut random = Random(seed);
            let [gets, gats, touches, deletes] = [1000, 0, 0, 0].map(|least| {
                let [hits, misses] =
                    [least, 0].map(|least| least + random.below(1000) * random.below(2));
                [hits, misses, random.below(misses + 1), random.below(hits / 4 + 1)]
                    .map(|count| count as f64)
            });
            let counts = FleetCounts {
                hits: gets[0],
                misses: gets[1],
                touch_hits: gats[0] + touches[0],
                touches: gats[0] + gats[1] + touches[0] + touches[1],
                delete_hits: deletes[0],
                hidden_deletes: deletes[1],
                ..FleetCounts::default()
            };
            let sum = |at: usize| gets[at] + gats[at] + touches[at] + deletes[at];
            let [least, most] =
                Lookups::of(&counts).range(Differences { gained: sum(2), lost: sum(3) });
            let [hits, misses, gained, lost] = [0, 1, 2, 3].map(|at| gets[at] + gats[at]);
            let real = (hits + gained - lost) / (hits + misses);
            assert!(
                least - 1e-9 <= real && real <= most + 1e-9,
                "seed {seed}: {least} {real} {most}"
            );
        }
    }

    #[test]
    fn gets_alone_or_gats_alone_have_one_figure() {
        let gets = FleetCounts { hits: 50.0, misses: 50.0, ..FleetCounts::default() };
        let gats = FleetCounts { touch_hits: 50.0, touches: 100.0, ..FleetCounts::default() };
        for counts in [gets, gats] {
            assert_eq!(
                Lookups::of(&counts).range(Differences { gained: 30.0, lost: 5.0 }),
                [0.75; 2]
            );
        }
    }
}
