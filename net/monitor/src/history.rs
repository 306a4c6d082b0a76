//! The time series of a node's last hour, from which the charts are drawn.

use std::collections::VecDeque;

use serde::{Deserialize, Serialize};

use crate::latency::BUCKETS;

/// A period that charts can show.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ChartPeriod {
    /// The last 5 minutes, by the second.
    #[default]
    Minutes,
    /// The last hour, in steps of 10 seconds.
    Hour,
}

impl ChartPeriod {
    const ALL: [Self; 2] = [Self::Minutes, Self::Hour];

    /// Its length in seconds.
    pub fn seconds(self) -> u32 {
        match self {
            Self::Minutes => 300,
            Self::Hour => 3600,
        }
    }

    /// Seconds between two samples.
    pub fn step(self) -> u32 {
        match self {
            Self::Minutes => 1,
            Self::Hour => 10,
        }
    }
}

/// The averages of one step. Counts are per second.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Sample {
    /// The end of the step, in Unix seconds.
    pub time: u32,
    pub hits: f32,
    pub misses: f32,
    #[serde(skip_serializing_if = "is_zero")]
    pub copy_reads: f32,
    #[serde(skip_serializing_if = "is_zero")]
    pub replica_reads: f32,
    #[serde(skip_serializing_if = "is_zero")]
    pub other_zone_reads: f32,
    #[serde(skip_serializing_if = "is_zero")]
    pub forwarded: f32,
    pub writes: f32,
    pub evictions: f32,
    pub errors: f32,
    pub cores: f32,
    pub memory_bytes: f32,
    pub limit_bytes: f32,
    /// The maximum, not the average.
    pub lag_millis: f32,
    pub latency: [f32; BUCKETS],
}

fn is_zero(rate: &f32) -> bool {
    *rate == 0.0
}

impl Sample {
    /// Adds a multiple of another sample.
    pub fn add(&mut self, other: &Sample, factor: f32) {
        self.hits += other.hits * factor;
        self.misses += other.misses * factor;
        self.copy_reads += other.copy_reads * factor;
        self.replica_reads += other.replica_reads * factor;
        self.forwarded += other.forwarded * factor;
        self.other_zone_reads += other.other_zone_reads * factor;
        self.writes += other.writes * factor;
        self.evictions += other.evictions * factor;
        self.errors += other.errors * factor;
        self.cores += other.cores * factor;
        self.memory_bytes += other.memory_bytes * factor;
        self.limit_bytes += other.limit_bytes * factor;
        self.lag_millis = self.lag_millis.max(other.lag_millis);
        for (sum, count) in self.latency.iter_mut().zip(other.latency) {
            *sum += count * factor;
        }
    }
}

/// The samples of each [`ChartPeriod`], oldest first: 128 KiB at most.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct SampleHistory([VecDeque<Sample>; 2]);

impl SampleHistory {
    pub fn of(&self, period: ChartPeriod) -> &VecDeque<Sample> {
        &self.0[period as usize]
    }

    /// The sample of the last second.
    pub fn latest(&self) -> Option<&Sample> {
        self.of(ChartPeriod::Minutes).back()
    }

    /// Adds the sample of a second.
    pub fn record(&mut self, sample: Sample) {
        let (time, step) = (sample.time, ChartPeriod::Hour.step());
        self.push(ChartPeriod::Minutes, sample);
        if time.is_multiple_of(step) {
            let seconds = self.of(ChartPeriod::Minutes).iter().rev().take(step as usize);
            let (mut average, share) =
                (Sample { time, ..Sample::default() }, 1.0 / seconds.len() as f32);
            seconds.for_each(|second| average.add(second, share));
            self.push(ChartPeriod::Hour, average);
        }
    }

    /// A copy of the samples after `time`.
    pub fn after(&self, time: u32) -> Self {
        Self(self.0.each_ref().map(|samples| {
            samples
                .range(samples.partition_point(|sample| sample.time <= time)..)
                .cloned()
                .collect()
        }))
    }

    /// Appends those samples that are new, after adding `shift` seconds to their times.
    pub fn append(&mut self, newer: Self, shift: i32) {
        for (period, samples) in ChartPeriod::ALL.into_iter().zip(newer.0) {
            for sample in samples {
                let time = sample.time.saturating_add_signed(shift);
                self.push(period, Sample { time: time - time % period.step(), ..sample });
            }
        }
    }

    fn push(&mut self, period: ChartPeriod, sample: Sample) {
        let samples = &mut self.0[period as usize];
        if samples.back().is_some_and(|last| last.time >= sample.time) {
            return;
        }
        while samples.front().is_some_and(|first| sample.time - first.time >= period.seconds()) {
            samples.pop_front();
        }
        samples.push_back(sample);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_hour_is_kept_with_averages_and_peaks_of_lag() {
        let mut history = SampleHistory::default();
        for time in 1..=10_000 {
            let peak = if time % 10 == 3 { 50.0 } else { 0.0 };
            history.record(Sample { time, hits: peak, lag_millis: peak, ..Sample::default() });
        }
        assert_eq!(ChartPeriod::ALL.map(|period| history.of(period).len()), [300, 360]);
        let oldest = &history.of(ChartPeriod::Hour)[0];
        assert_eq!((oldest.time, oldest.hits, oldest.lag_millis), (6410, 5.0, 50.0));
    }
}
