//! Quiet periods: after a change that may have lost a lock, its slots grant nothing until every
//! earlier owner has given up.

use std::time::Duration;

use crate::fields::{QuietPeriod, SparedLocks};
use crate::timing;
use crate::topology::{SlotRange, Topology};

/// The quiet slots, in ascending order.
pub(crate) fn slots(topology: &Topology) -> Vec<SlotRange> {
    ranges(&topology.fields.quiet_period().map_or(vec![], |period| period.bounds))
}

/// The prefixes for which fewer slots are quiet, and these slots.
pub(crate) fn spared(topology: &Topology) -> (Vec<String>, Vec<SlotRange>) {
    let spared = topology.fields.quiet_period().and_then(|period| period.spared);
    spared.map(|spared| (spared.prefixes, ranges(&spared.bounds))).unwrap_or_default()
}

/// The prefixes for which no slot is quiet, although some are for others.
pub(crate) fn wholly_spared(topology: &Topology) -> Vec<String> {
    let (prefixes, slots) = spared(topology);
    if slots.is_empty() { prefixes } else { vec![] }
}

/// Makes more slots quiet, and begins the period again for all of them. `ttl_max` is the longest
/// time to live that their locks may have. Without slots, this only makes a later period as long.
pub(crate) fn begin(next: &mut Topology, added: &[SlotRange], ttl_max: u32) {
    let running = next.fields.quiet_period();
    // The running period may wait for longer locks than the settings allow by now.
    let (least, bounds, spared) =
        running.map_or((Duration::ZERO, vec![], None), |it| (it.duration, it.bounds, it.spared));
    let duration = timing::quiet_time(ttl_max).max(least);
    let spared = spared.map(|it| SparedLocks { bounds: unite(&it.bounds, added), ..it });
    let period = QuietPeriod { term: next.epoch, duration, bounds: unite(&bounds, added), spared };
    next.fields.set_quiet_period(Some(&period));
}

/// Like [`begin`] for all slots, but not for the keys that have been locks all along.
pub(crate) fn begin_except(next: &mut Topology, mut prefixes: Vec<String>, ttl_max: u32) {
    let bounds = match next.fields.quiet_period() {
        Some(QuietPeriod { spared: Some(spared), .. }) => {
            prefixes.retain(|prefix| spared.prefixes.contains(prefix));
            spared.bounds
        }
        running => running.map_or(vec![], |period| period.bounds),
    };
    begin(next, &[SlotRange::ALL], ttl_max);
    let spared = (!prefixes.is_empty()).then_some(SparedLocks { prefixes, bounds });
    let period = next.fields.quiet_period().map(|period| QuietPeriod { spared, ..period });
    next.fields.set_quiet_period(period.as_ref());
}

fn ranges(bounds: &[[u16; 2]]) -> Vec<SlotRange> {
    bounds.iter().filter_map(|[first, end]| SlotRange::between(*first, *end)).collect()
}

fn unite(bounds: &[[u16; 2]], added: &[SlotRange]) -> Vec<[u16; 2]> {
    let mut all = [&ranges(bounds), added].concat();
    all.sort_by_key(|range| range.first);
    let mut bounds: Vec<[u16; 2]> = vec![];
    for range in all {
        match bounds.last_mut() {
            Some([_, end]) if *end >= range.first => *end = range.end().max(*end),
            _ => bounds.push([range.first, range.end()]),
        }
    }
    bounds
}
