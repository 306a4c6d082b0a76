//! Quiet periods: after a change that may have lost a lock, its slots grant nothing until every
//! earlier owner has given up.

use std::time::Duration;

use crate::fields::QuietPeriod;
use crate::timing;
use crate::topology::{SlotRange, Topology};

/// The quiet slots, in ascending order.
pub(crate) fn slots(topology: &Topology) -> Vec<SlotRange> {
    let bounds = topology.fields.quiet_period().into_iter().flat_map(|period| period.bounds);
    bounds.filter_map(|[first, end]| SlotRange::between(first, end)).collect()
}

/// Makes more slots quiet, and begins the period again for all of them. `ttl_max` is the longest
/// time to live that their locks may have.
pub(crate) fn begin(next: &mut Topology, added: Vec<SlotRange>, ttl_max: u32) {
    let mut ranges = slots(next);
    ranges.extend(added);
    ranges.sort_by_key(|range| range.first);
    let mut bounds: Vec<[u16; 2]> = vec![];
    for range in ranges {
        match bounds.last_mut() {
            Some([_, end]) if *end >= range.first => *end = range.end().max(*end),
            _ => bounds.push([range.first, range.end()]),
        }
    }
    // The running period may wait for longer locks than the settings allow by now.
    let running = next.fields.quiet_period().map_or(Duration::ZERO, |period| period.duration);
    let duration = timing::quiet_time(ttl_max).max(running);
    next.fields.set_quiet_period(Some(&QuietPeriod { term: next.epoch, duration, bounds }));
}
