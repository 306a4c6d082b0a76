//! Scales the results of the local nodes to the whole fleet, or says why that is impossible. No
//! I/O.

use ringcache_monitor::units::{count, percent};

/// With fewer, chance alone moves a forecast by more than about two points.
const SAMPLED_READS_MIN: f64 = 2000.0;
const RECORDS_MIN: u64 = 100;
const DROPPED_SHARE_MAX: f64 = 0.03;
/// A cache whose bytes grow by more than this part during the window is not warm.
const GROWTH_MAX: f64 = 0.1;
/// Hit ratios that differ by less count as equal.
pub(super) const HIT_RATIO_TOLERANCE: f64 = 0.002;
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
    hits, misses, stores, touches, counter_updates, hidden_deletes, evictions, bytes,
    touch_hits, cpu_seconds,
    events, dropped_events, failed_lookups, sampled_failed_lookups, sampled_reads, overflows,
}

impl FleetCounts {
    pub fn reads(&self) -> f64 {
        self.hits + self.misses + if self.reads_by_touching() { self.touches } else { 0.0 }
    }

    fn hit_ratio(&self) -> f64 {
        (self.hits + if self.reads_by_touching() { self.touch_hits } else { 0.0 }) / self.reads()
    }

    /// memcached counts `gat` as `touch`. With far more of these than gets, they are the reads.
    fn reads_by_touching(&self) -> bool {
        self.touches > 2.0 * (self.hits + self.misses)
    }

    pub fn dropped_share(&self) -> f64 {
        self.dropped_events / self.events.max(1.0)
    }
}

/// The counters of a local node.
#[derive(Clone, Copy)]
pub(super) struct SizeCounts {
    /// The part of the servers' memory that it represents.
    pub size: f64,
    pub extra_hits: i64,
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
    final_bytes: f64,
}

pub(super) struct Forecast {
    pub share: f64,
    pub hit_ratio_today: f64,
    /// One for each node, the largest first.
    pub points: Vec<CurvePoint>,
}

/// The hits with one copy of each record in a part of the servers' memory.
#[derive(Clone, Copy)]
pub(super) struct CurvePoint {
    pub size: f64,
    pub hit_ratio: f64,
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
            extra_hits: end.extra_hits - start.extra_hits,
            is_full: start.is_full,
            size: start.size.midpoint(end.size),
            ..*end
        });
        let fleet = end.fleet.since(&start.fleet);
        Some(TrialWindow { fleet, sizes: sizes.collect(), final_bytes: end.fleet.bytes })
    }
}

impl TrialWindow {
    /// Errors: the reason why a forecast would mislead, with advice.
    pub fn forecast(&self, share: f64) -> Result<Forecast, String> {
        self.check()?;
        let fleet = &self.fleet;
        let today = fleet.hit_ratio();
        // A few hot keys have many of the hits, and are in the sample by chance. So only the
        // differences are scaled, by the sample's part of the misses.
        let scale = (fleet.failed_lookups + PRIOR_LOOKUPS / share)
            / (fleet.sampled_failed_lookups + PRIOR_LOOKUPS);
        let scale = scale.clamp(0.8 / share, 1.25 / share) / fleet.reads();
        let point = |node: &SizeCounts| CurvePoint {
            size: node.size,
            hit_ratio: (today + node.extra_hits as f64 * scale).clamp(0.0, 1.0),
            is_filling: !node.is_full && fleet.evictions > 0.0,
        };
        Ok(Forecast {
            share,
            hit_ratio_today: today,
            points: self.sizes.iter().map(point).collect(),
        })
    }

    fn check(&self) -> Result<(), String> {
        let Self { fleet, sizes, final_bytes } = self;
        let sampled_reads = fleet.sampled_reads.min(fleet.reads());
        Err(if fleet.dropped_share() > DROPPED_SHARE_MAX {
            format!(
                "the servers have dropped {} of their events: watch fewer of them from one \
                 machine, choose a quieter hour, or start them with \
                 -o worker_logbuf_size=4096,watcher_logbuf_size=16384",
                percent(fleet.dropped_share())
            )
        } else if fleet.overflows > DROPPED_SHARE_MAX * fleet.sampled_reads {
            "this machine was too slow, and has dropped events: lower --share".to_owned()
        } else if sampled_reads < SAMPLED_READS_MIN {
            format!(
                "too little traffic: {sampled_reads} of {SAMPLED_READS_MIN} sampled reads in the \
                 second half: raise --duration or --share"
            )
        } else if fleet.bytes > GROWTH_MAX * final_bytes {
            format!(
                "the cache is not warm yet: {} of its bytes came in the second half; try again \
                 when it has stopped growing",
                percent(fleet.bytes / final_bytes)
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
                percent(forecast.hit_ratio_today),
                percent(forecast.hit_ratio_at(0.5)),
                count(self.fleet.reads())
            ),
            Err(reason) => format!("so far, {reason}"),
        }
    }
}

impl Forecast {
    /// The hits with one copy of each record in this part of the servers' memory.
    pub fn hit_ratio_at(&self, size: f64) -> f64 {
        let below =
            self.points.partition_point(|it| it.size >= size).clamp(1, self.points.len() - 1);
        let (large, small) = (self.points[below - 1], self.points[below]);
        let part = (size / small.size).log(large.size / small.size).min(1.0);
        (small.hit_ratio + part * (large.hit_ratio - small.hit_ratio)).max(0.0)
    }

    /// The least part of the servers' memory with which one copy of each record has today's hits.
    /// It is never below that of the smallest node.
    pub fn least_share(&self) -> Option<f64> {
        let goal = self.hit_ratio_today - HIT_RATIO_TOLERANCE;
        let last =
            self.points.iter().take_while(|it| it.hit_ratio >= goal).count().checked_sub(1)?;
        let CurvePoint { size, hit_ratio, .. } = self.points[last];
        let between = |small: &CurvePoint| {
            size * (small.size / size).powf((hit_ratio - goal) / (hit_ratio - small.hit_ratio))
        };
        Some(self.points.get(last + 1).map_or(size, between))
    }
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
            sampled_reads: 10.0,
            ..<_>::default()
        };
        change(&mut step);
        let (mut history, mut fleet) = (History::default(), FleetCounts::default());
        for time in -8000..=8000_i64 {
            let size = |(size, gain)| SizeCounts {
                size,
                extra_hits: gain * time.max(0),
                records: 999,
                is_full: true,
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
        let ratios = [1.0, 0.707, 0.5, 0.25].map(|size| percent(sound.hit_ratio_at(size)));
        assert_eq!(ratios, ["100.0 %", "95.0 %", "90.0 %", "70.0 %"]);
        assert!((0.35..0.36).contains(&sound.least_share().unwrap()));
        let reason = |change| forecast(change).err().unwrap();
        assert!(reason(|it| it.dropped_events = 5.0).contains("dropped 5.0 %"));
        assert!(reason(|it| it.overflows = 1.0).contains("too slow"));
        assert!(reason(|it| it.sampled_reads = 0.125).contains("too little traffic"));
        assert!(reason(|it| it.bytes = 1.0).contains("not warm"));
    }
}
