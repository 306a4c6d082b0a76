//! `ringctl hot`: the sampled traffic of this node, with the memory of its busiest slots.

use std::time::{Duration, Instant};

use ringcache_engine::{Slot, SlotCursor};
use ringcache_monitor::admin::{HotRanking, HotReport};
use ringcache_worker::tasks::{Stopped, TaskSender};
use ringcache_worker::traffic::Traffic;

/// Less than the time that other nodes wait for the report.
const SCAN_TIME_MAX: Duration = Duration::from_secs(2);

/// Returns up to `limit` entries in each list. Cost: a scan of the index in short steps.
pub(super) fn report(
    traffic: &Traffic,
    tasks: &TaskSender,
    limit: usize,
    depth: Option<u8>,
) -> Result<HotReport, Stopped> {
    let mut report = traffic.hottest(limit, depth);
    let HotRanking { by_requests, by_bytes } = &mut report.slots;
    let mut slots: Vec<_> =
        by_requests.iter().chain(&*by_bytes).filter_map(|entry| entry.slot).collect();
    slots.sort_unstable();
    slots.dedup();
    let Some(sizes) = measure(tasks, slots.iter().copied().map(Slot).collect())? else {
        return Ok(report);
    };
    for entry in by_requests.iter_mut().chain(by_bytes) {
        entry.memory_bytes =
            entry.slot.and_then(|slot| Some(sizes[slots.binary_search(&slot).ok()?]));
    }
    Ok(report)
}

/// The bytes of the records in each of the sorted `slots`, or `None` if that takes too long.
fn measure(tasks: &TaskSender, mut slots: Vec<Slot>) -> Result<Option<Vec<u64>>, Stopped> {
    let (mut sizes, began) = (vec![0; slots.len()], Instant::now());
    for worker in 0..tasks.workers() {
        let mut cursor = SlotCursor::all();
        while !slots.is_empty() && !cursor.is_done() {
            if began.elapsed() > SCAN_TIME_MAX {
                return Ok(None);
            }
            (cursor, slots, sizes) = tasks.run_on(worker, move |context| {
                cursor.measure(context.shard, &slots, &mut sizes);
                (cursor, slots, sizes)
            })?;
        }
    }
    Ok(Some(sizes))
}
