//! Scales the results of the local nodes to the whole fleet, or says why that is impossible. No
//! I/O.

use ringcache_monitor::units::{count, percent};

use super::hits::{Differences, Lookups};

/// With fewer, chance alone moves a forecast by more than about two points.
const SAMPLED_READS_MIN: f64 = 2000.0;
const RECORDS_MIN: u64 = 100;
const DROPPED_SHARE_MAX: f64 = 0.03;
/// A cache whose bytes grow by more than this part during the window is not warm.
const GROWTH_MAX: f64 = 0.1;
/// Today's hits count as kept if the further misses are at most this part of the reads, and this
/// part of today's misses.
const READS_TOLERANCE: f64 = 0.002;
const MISSES_TOLERANCE: f64 = 0.05;
/// A node begins to evict before its records fill it, and the keys are not spread quite evenly.
const HEADROOM: f64 = 1.05;
/// The number of failed lookups from which their sampled part says more than the share of keys.
const PRIOR_LOOKUPS: f64 = 1000.0;
const SNAPSHOTS_MAX: usize = 4096;

macro_rules! fleet_counts {
    ($($name:ident,)*) => {
        /// The counters of one server, or of all.
        #[derive(Clone, Default)]
        pub(super) struct FleetCounts {
            $(pub $name: f64,)*
        }

        impl FleetCounts {
            pub fn plus(&self, other: &Self) -> Self {
                Self { $($name: self.$name + other.$name,)* }
            }

            pub fn since(&self, earlier: &Self) -> Self {
                Self { $($name: self.$name - earlier.$name,)* }
            }
        }
    };
}

fleet_counts! {
    hits, misses, stores, touches, touch_hits, counter_hits, counter_misses, delete_hits,
    hidden_deletes, evictions, bytes, records, cpu_seconds,
    events, dropped_events, failed_lookups, sampled_failed_lookups, sampled_reads, overflows,
    skipped_steps,
}

impl FleetCounts {
    pub fn reads(&self) -> f64 {
        Lookups::of(self).reads()
    }

    pub fn dropped_share(&self) -> f64 {
        self.dropped_events / self.events.max(1.0)
    }

    /// Errors: the local nodes have fallen so far behind that events were dropped.
    pub fn check_pace(&self) -> Result<(), String> {
        if self.overflows > DROPPED_SHARE_MAX * self.sampled_reads {
            return Err("this machine was too slow, and has dropped events: lower --share".into());
        }
        Ok(())
    }
}

/// The counters of a local node.
#[derive(Clone, Copy)]
pub(super) struct SizeCounts {
    /// The part of the servers' memory that it represents.
    pub size: f64,
    /// The part of the servers' memory that its records take.
    pub held: f64,
    pub differences: Differences,
    pub records: u64,
    pub is_full: bool,
}

pub(super) struct Snapshot {
    pub fleet: FleetCounts,
    pub sizes: Vec<SizeCounts>,
}

/// Snapshots of the whole trial. They grow further apart as it lasts.
#[derive(Default)]
pub(super) struct History {
    kept: Vec<Snapshot>,
    last: Option<Snapshot>,
    offered: u64,
    halvings: u32,
}

/// The second half of the reads. In the first, the nodes learn which keys are popular.
pub(super) struct TrialWindow {
    pub fleet: FleetCounts,
    sizes: Vec<SizeCounts>,
    /// The counters at its end.
    last: FleetCounts,
    /// The part of the servers' memory that holds all records, if the largest node has them all.
    size_for_all: Option<f64>,
}

pub(super) struct Forecast {
    pub share: f64,
    pub hit_ratio_today: f64,
    /// The same for all reads, if some touches are reads too.
    pub range_today: [f64; 2],
    /// The least size for the records: 0 if the servers evict too, `None` if no node is enough.
    records_need: Option<f64>,
    /// One for each node, the largest first.
    pub points: Vec<CurvePoint>,
}

/// The hits with one copy of each record in a part of the servers' memory.
#[derive(Clone, Copy)]
pub(super) struct CurvePoint {
    pub size: f64,
    /// The least hit ratio of those reads that [`Forecast::hit_ratio_today`] counts.
    pub hit_ratio: f64,
    /// The least and the greatest hit ratio of all reads.
    pub range: [f64; 2],
    /// Its records, relative to those of the servers.
    pub records: f64,
    /// Whether the ratio is a lower bound, because the node had room for more.
    pub is_filling: bool,
}

impl History {
    pub fn add(&mut self, snapshot: Snapshot) {
        let Some(previous) = self.last.replace(snapshot) else { return };
        if self.offered.is_multiple_of(1 << self.halvings) {
            self.kept.push(previous);
        }
        self.offered += 1;
        if self.kept.len() == SNAPSHOTS_MAX {
            self.kept = self.kept.drain(..).step_by(2).collect();
            self.halvings += 1;
        }
    }

    pub fn window(&self) -> Option<TrialWindow> {
        let end = self.last.as_ref()?;
        let lookups = |it: &Snapshot| it.fleet.hits + it.fleet.misses + it.fleet.touches;
        let half = lookups(self.kept.first()?).midpoint(lookups(end));
        let start = self.kept.iter().rfind(|it| lookups(it) <= half)?;
        let sizes = start.sizes.iter().zip(&end.sizes).map(|(start, end)| SizeCounts {
            differences: Differences {
                gained: end.differences.gained - start.differences.gained,
                lost: end.differences.lost - start.differences.lost,
            },
            is_full: start.is_full,
            size: start.size.midpoint(end.size),
            ..*end
        });
        let fleet = end.fleet.since(&start.fleet);
        let whole = end.sizes.first().filter(|largest| !largest.is_full);
        let size_for_all = whole.map(|largest| (HEADROOM * largest.held).min(1.0));
        Some(TrialWindow { fleet, sizes: sizes.collect(), last: end.fleet.clone(), size_for_all })
    }
}

impl TrialWindow {
    /// Errors: the reason why a forecast would mislead, with advice.
    pub fn forecast(&self, share: f64) -> Result<Forecast, String> {
        self.check()?;
        let fleet = &self.fleet;
        let lookups = Lookups::of(fleet);
        // A few hot keys have many of the hits, and are in the sample by chance. So only the
        // differences are scaled, by the sample's part of the misses.
        let scale = (fleet.failed_lookups + PRIOR_LOOKUPS / share)
            / (fleet.sampled_failed_lookups + PRIOR_LOOKUPS);
        let scale = scale.clamp(0.8 / share, 1.25 / share);
        let point = |node: &SizeCounts| {
            let Differences { gained, lost } = node.differences;
            let scaled = Differences { gained: gained * scale, lost: lost * scale };
            CurvePoint {
                size: node.size,
                hit_ratio: lookups.sure_ratio(scaled),
                range: lookups.range(scaled),
                records: node.records as f64 / (share * self.last.records).max(1.0),
                is_filling: !node.is_full && fleet.evictions > 0.0,
            }
        };
        Ok(Forecast {
            share,
            hit_ratio_today: lookups.sure_ratio(Differences::default()),
            range_today: lookups.range(Differences::default()),
            // Records that nobody reads during the trial, such as sessions, may be needed later.
            records_need: if fleet.evictions > 0.0 { Some(0.0) } else { self.size_for_all },
            points: self.sizes.iter().map(point).collect(),
        })
    }

    fn check(&self) -> Result<(), String> {
        let Self { fleet, sizes, last, .. } = self;
        let sampled_reads = fleet.sampled_reads.min(fleet.reads());
        Err(if fleet.dropped_share() > DROPPED_SHARE_MAX {
            format!(
                "the servers have dropped {} of their events: watch fewer servers from one \
                 machine, choose a quieter hour, or start them with -o \
                 worker_logbuf_size=4096,watcher_logbuf_size=16384",
                percent(fleet.dropped_share())
            )
        } else if let Err(reason) = fleet.check_pace() {
            reason
        } else if fleet.skipped_steps > DROPPED_SHARE_MAX * fleet.sampled_reads {
            format!(
                "{} sampled requests cannot be replayed, because their keys are longer than 186 \
                 bytes and contain spaces or line breaks",
                fleet.skipped_steps
            )
        } else if sampled_reads < SAMPLED_READS_MIN {
            format!(
                "too little traffic: {sampled_reads} of {SAMPLED_READS_MIN} sampled reads in the \
                 second half of the trial: raise --duration or --share"
            )
        } else if fleet.bytes > GROWTH_MAX * last.bytes {
            format!(
                "the cache is not warm yet: {} of its bytes came in the second half of the trial; \
                 try again when it has stopped growing",
                percent(fleet.bytes / last.bytes)
            )
        } else if sizes[0].records < RECORDS_MIN {
            format!("the sample has only {} records: raise --share", sizes[0].records)
        } else {
            return Ok(());
        })
    }

    pub fn progress(&self, share: f64) -> String {
        match self.forecast(share) {
            Ok(forecast) => format!(
                "{} hits today, {} in a cluster with replicas ({} reads)",
                describe_range(forecast.range_today),
                describe_range(forecast.range_at(0.5)),
                count(self.fleet.reads())
            ),
            Err(reason) => format!("so far, {reason}"),
        }
    }
}

impl Forecast {
    /// The hits with one copy of each record in this part of the servers' memory.
    pub fn range_at(&self, size: f64) -> [f64; 2] {
        [0, 1].map(|end| self.interpolate(size, |point| point.range[end]))
    }

    /// The part of the servers' number of records that fits into this part of their memory.
    pub fn records_at(&self, size: f64) -> f64 {
        if self.records_need.is_some_and(|need| need > 0.0 && size >= need) {
            return 1.0;
        }
        self.interpolate(size, |point| point.records).min(1.0)
    }

    fn interpolate(&self, size: f64, value: impl Fn(&CurvePoint) -> f64) -> f64 {
        let below =
            self.points.partition_point(|it| it.size >= size).clamp(1, self.points.len() - 1);
        let (large, small) = (self.points[below - 1], self.points[below]);
        let part = (size / small.size).log(large.size / small.size).min(1.0);
        (value(&small) + part * (value(&large) - value(&small))).max(0.0)
    }

    /// The least part of the servers' memory with which one copy of each record has today's hits.
    /// If the servers evict nothing, it also holds all their records.
    pub fn least_share(&self) -> Option<f64> {
        Some(self.least_share_for_hits()?.max(self.records_need?))
    }

    /// It is never below the size of the smallest node.
    fn least_share_for_hits(&self) -> Option<f64> {
        let misses = 1.0 - self.hit_ratio_today;
        let goal = self.hit_ratio_today - READS_TOLERANCE.min(MISSES_TOLERANCE * misses);
        let last =
            self.points.iter().take_while(|it| it.hit_ratio >= goal).count().checked_sub(1)?;
        let CurvePoint { size, hit_ratio, .. } = self.points[last];
        let between = |small: &CurvePoint| {
            size * (small.size / size).powf((hit_ratio - goal) / (hit_ratio - small.hit_ratio))
        };
        Some(self.points.get(last + 1).map_or(size, between))
    }
}

/// Whether the ends of a range of hit ratios differ by more than the error of a forecast.
pub(super) fn is_wide([least, most]: [f64; 2]) -> bool {
    most - least > 0.02
}

/// A narrow range is shown as its lower end.
pub(super) fn describe_range(range: [f64; 2]) -> String {
    let [least, most] = range.map(percent);
    if is_wide(range) { format!("{least} to {most}") } else { least }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A long trial. The nodes gain only in its second half.
    fn forecast(change: fn(&mut FleetCounts)) -> Result<Forecast, String> {
        let mut step = FleetCounts {
            hits: 80.0,
            misses: 20.0,
            events: 100.0,
            evictions: 1.0,
            sampled_reads: 10.0,
            ..<_>::default()
        };
        change(&mut step);
        let (mut history, mut fleet) = (History::default(), FleetCounts::default());
        for time in -8000..=8000_i64 {
            let size = |(size, gain): (f64, i64)| SizeCounts {
                size,
                held: 0.8 * size,
                differences: Differences {
                    gained: (gain.max(0) * time.max(0)) as f64,
                    lost: (-gain.min(0) * time.max(0)) as f64,
                },
                records: 999,
                is_full: size < 1.0,
            };
            history.add(Snapshot {
                fleet: fleet.clone(),
                sizes: [(1.0, 2), (0.5, 1), (0.25, -1)].map(size).into(),
            });
            fleet = fleet.plus(&step);
        }
        assert!(history.kept.len() < SNAPSHOTS_MAX);
        history.window().unwrap().forecast(0.1)
    }

    #[test]
    fn differences_are_scaled_and_doubts_give_no_verdict() {
        let sound = forecast(|_| {}).unwrap();
        let ratios = [1.0, 0.707, 0.5, 0.25].map(|size| describe_range(sound.range_at(size)));
        assert_eq!(ratios, ["100.0 %", "95.0 %", "90.0 %", "70.0 %"]);
        assert!((0.35..0.36).contains(&sound.least_share().unwrap()));
        let reason = |change| forecast(change).err().unwrap();
        assert!(reason(|it| it.dropped_events = 5.0).contains("dropped 5.0 %"));
        assert!(reason(|it| it.overflows = 1.0).contains("too slow"));
        assert!(reason(|it| it.sampled_reads = 0.125).contains("too little traffic"));
        assert!(reason(|it| it.bytes = 1.0).contains("not warm"));
        assert!(reason(|counts| counts.skipped_steps = 1.0).contains("cannot be replayed"));
    }

    #[test]
    fn few_misses_and_records_that_were_never_evicted_need_more_memory() {
        let nearly_perfect = forecast(|counts| {
            counts.hits = 1e6;
            counts.sampled_reads = 1e5;
        });
        assert!(nearly_perfect.unwrap().least_share().unwrap() > 0.33);
        let roomy = forecast(|counts| counts.evictions = 0.0).unwrap();
        assert_eq!(roomy.least_share(), Some(0.8 * HEADROOM));
    }
}
