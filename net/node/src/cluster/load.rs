//! Measures the load of this node and of its busiest slots, for the leader and for operators.

use std::cmp::Reverse;
use std::thread;
use std::time::{Duration, Instant};

use ringcache_cluster::limits::HOT_SLOTS_MAX;
use ringcache_cluster::{NodeLoad, RequestRate, timing};
use ringcache_engine::{Slot, SlotSet};
use ringcache_protocol::sampler::Volume;
use ringcache_uring::sys;

use super::moves::MoveContext;

/// How often the load is reported.
const REPORT_INTERVAL: Duration = Duration::from_millis(250);

/// Reports the load until the node stops. Workers are not involved.
pub(super) fn report_load(context: &MoveContext) {
    let MoveContext { cluster, host, tasks, .. } = context;
    let (mut meter, mut cpu_percent) = (SlotMeter::default(), 0);
    let (mut began, mut cpu_before) = (Instant::now(), cpu_time());
    loop {
        let window = began.elapsed();
        if window >= timing::LOAD_WINDOW {
            let totals = host.slot_volumes();
            meter.skip_others(&totals, &cluster.routing.routes().served);
            meter.end_window(totals, window);
            let used = cpu_time().saturating_sub(cpu_before);
            cpu_percent = (100.0 * used.div_duration_f64(window * tasks.workers().into())) as u8;
            (began, cpu_before) = (began + window, cpu_before + used);
        }
        let (record_bytes, memory_bytes) = (host.record_bytes(), host.memory_bytes());
        let load =
            NodeLoad { rate: meter.sustained.total, cpu_percent, record_bytes, memory_bytes };
        let hot = meter.sustained.hot.clone();
        if cluster.call(move |node, _| node.report_load(load, &hot)).is_err() {
            return;
        }
        thread::sleep(cluster.pace(REPORT_INTERVAL));
    }
}

fn cpu_time() -> Duration {
    let (user, system) = sys::cpu_times();
    user + system
}

/// Turns the totals of all slots into rates.
#[derive(Default)]
struct SlotMeter {
    /// The total of each slot at the end of the last window.
    totals: Vec<Volume>,
    last: Rates,
    /// The lower rates of the last two windows, so that a short burst moves no slot.
    sustained: Rates,
}

#[derive(Debug, Default, PartialEq)]
struct Rates {
    total: RequestRate,
    /// Busiest first.
    hot: Vec<(u16, RequestRate)>,
}

impl SlotMeter {
    /// Leaves out the reads from copies and as a replica, which no move of a slot changes.
    fn skip_others(&mut self, totals: &[Volume], served: &SlotSet) {
        self.totals.resize(totals.len(), Volume::default());
        for (slot, (known, total)) in (0..).map(Slot).zip(self.totals.iter_mut().zip(totals)) {
            if !served.has(slot) {
                *known = *total;
            }
        }
    }

    fn end_window(&mut self, totals: Vec<Volume>, window: Duration) {
        self.totals.resize(totals.len(), Volume::default());
        let newest = Rates::between(&self.totals, &totals, window);
        let lower = |a, b| std::cmp::min_by_key(a, b, |rate: &RequestRate| rate.cost());
        let hot = newest.hot.iter().filter_map(|&(slot, rate)| {
            let (_, before) = self.last.hot.iter().find(|(other, _)| *other == slot)?;
            Some((slot, lower(rate, *before)))
        });
        self.sustained = Rates { total: lower(newest.total, self.last.total), hot: hot.collect() };
        (self.totals, self.last) = (totals, newest);
    }
}

impl Rates {
    fn between(before: &[Volume], after: &[Volume], window: Duration) -> Self {
        let per_second = |count: u64| (count as f64 / window.as_secs_f64()) as u64;
        let rate = |volume: Volume| RequestRate {
            requests: per_second(volume.requests),
            bytes: per_second(volume.bytes),
        };
        let (mut total, mut hot) = (Volume::default(), Vec::new());
        for (slot, (before, after)) in (0..).zip(before.iter().zip(after)) {
            if before != after {
                let volume = Volume {
                    requests: after.requests - before.requests,
                    bytes: after.bytes - before.bytes,
                };
                total += volume;
                hot.push((slot, rate(volume)));
            }
        }
        hot.sort_unstable_by_key(|(_, rate)| Reverse(rate.cost()));
        // More than are reported, because the order of similar slots changes between windows.
        hot.truncate(4 * HOT_SLOTS_MAX);
        Self { total: rate(total), hot }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_burst_is_no_load() {
        let mut meter = SlotMeter::default();
        for totals in [[0, 200, 600], [9000, 400, 1400]] {
            let totals = totals.map(|requests| Volume { requests, bytes: 10 * requests });
            meter.end_window(totals.into(), Duration::from_secs(2));
        }
        let rate = |requests| RequestRate { requests, bytes: 10 * requests };
        assert_eq!(
            meter.sustained,
            Rates { total: rate(400), hot: vec![(2, rate(300)), (1, rate(100))] }
        );
    }
}
