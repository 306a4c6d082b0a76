//! Measures the load of this node and of its busiest slots, for the leader and for operators.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::atomic::Ordering;
use std::thread;
use std::time::{Duration, Instant};

use ringcache_cluster::limits::HOT_SLOTS_MAX;
use ringcache_cluster::{
    ClusterNode, FollowerReport, NodeId, NodeLoad, RequestRate, TierReport, timing,
};
use ringcache_engine::{Slot, SlotSet};
use ringcache_protocol::sampler::Volume;
use ringcache_replication::state::LinkInfo;
use ringcache_uring::sys;

use super::moves::MoveContext;

/// A replica that would keep less of the hits is reported.
const WARM_PERCENT: u64 = 97;
/// How often the load is reported.
const REPORT_INTERVAL: Duration = Duration::from_millis(250);
/// How long an eviction is reported that compression would have avoided.
const OVERRUN_TIME: Duration = Duration::from_secs(60);

/// Reports the load until the node stops. Workers are not involved.
pub(super) fn report_load(context: &MoveContext) {
    let MoveContext { cluster, host, tasks, .. } = context;
    let (mut meter, mut cpu_percent) = (SlotMeter::default(), 0);
    let (mut began, mut cpu_before) = (Instant::now(), cpu_time());
    let (mut tiers, mut overrun) = (TierReport::default(), (0, began));
    let (mut commands, mut rates, mut last) = ([0; 2], [0; 2], None);
    loop {
        let window = began.elapsed();
        if window >= timing::LOAD_WINDOW {
            let totals = host.slot_volumes();
            meter.skip_others(&totals, &cluster.routing.routes().served);
            meter.end_window(totals, window);
            let before = std::mem::replace(&mut commands, host.forwarded_and_executed());
            rates = [0, 1].map(|at| commands[at].saturating_sub(before[at]) / window.as_secs());
            let used = cpu_time().saturating_sub(cpu_before);
            cpu_percent = (100.0 * used.div_duration_f64(window * tasks.workers().into())) as u8;
            (began, cpu_before) = (began + window, cpu_before + used);
        }
        let (record_bytes, memory_bytes) = (host.record_bytes(), host.memory_bytes());
        let load =
            NodeLoad { rate: meter.sustained.total, cpu_percent, record_bytes, memory_bytes };
        let hot = meter.sustained.hot.clone();
        let ((flash_bytes, short_bytes), followers) =
            (host.flash_and_short_bytes(), followers_behind(context));
        tiers.flash_bytes = flash_bytes;
        // A few records say little about those that will fill the node.
        let counted = record_bytes.max(memory_bytes.saturating_sub(tiers.flash_bytes) / 16);
        tiers.note_short(1000 * short_bytes / counted.max(1));
        let compression = host.compression();
        tiers.compresses = compression.is_on;
        let counted = compression.stored_bytes.max(memory_bytes.saturating_sub(flash_bytes) / 2);
        let is_telling = compression.is_on && compression.stored_bytes > counted / 8;
        let reachable = if is_telling { compression.reachable_ratio() - 1.0 } else { 0.0 };
        tiers.note_gains([
            1000 * compression.saved_bytes / counted.max(1),
            (1000.0 * reachable) as u64,
        ]);
        if overrun.0 != compression.avoidable_evictions {
            overrun = (compression.avoidable_evictions, Instant::now() + OVERRUN_TIME);
        }
        tiers.is_overrun = Instant::now() < overrun.1;
        let all = Some((load, hot.clone(), tiers, followers.clone(), rates));
        let report = move |node: &mut ClusterNode, _| {
            node.report().set_load(load, &hot);
            node.report().set_room(tiers, &followers);
            node.report().set_forwarding(rates);
        };
        if std::mem::replace(&mut last, all) != last && cluster.call(report).is_err() {
            return;
        }
        thread::sleep(cluster.pace(REPORT_INTERVAL));
    }
}

/// The followers that cannot keep up, or that would lose hits in a failover.
fn followers_behind(context: &MoveContext) -> Vec<(NodeId, FollowerReport)> {
    let (mut reports, mut hits) = (BTreeMap::new(), BTreeMap::<u128, Vec<u64>>::new());
    for link in context.replication.links.all() {
        let LinkInfo::Sender { node, counters, .. } = link else { continue };
        hits.entry(node).or_default().extend(counters.hits_percent());
        if counters.evicts_alone.load(Ordering::Relaxed) && context.host.lost_records() > 0 {
            reports.insert(node, FollowerReport::EvictsAlone);
        }
    }
    for (node, shards) in hits {
        let mean = shards.iter().sum::<u64>().checked_div(shards.len() as u64);
        reports.extend(
            mean.filter(|it| *it < WARM_PERCENT).map(|it| (node, FollowerReport::Cold(it))),
        );
    }
    for (node, rates) in context.replication.slow_links.all(context.began.elapsed()) {
        reports.insert(node, FollowerReport::Slow { writes: rates.writes, link: rates.link });
    }
    reports.into_iter().map(|(node, report)| (NodeId(node as u64), report)).collect()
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
