//! `stats replication`: role, history, lag of the replicas, cost of the links, and errors.

use std::collections::BTreeSet;
use std::sync::atomic::Ordering;
use std::time::Duration;

use ringcache_replication::history::Cause;
use ringcache_replication::state::{LinkInfo, Replication};
use ringcache_worker::counters::Baseline;
use ringcache_worker::shared::WorkerShared;

use super::Lines;

/// Writes the statistics. For a node that does not replicate, this is a single line.
pub(super) fn write(shared: &WorkerShared, lines: &mut Lines<'_>) {
    let Some(replication) = &shared.replication else {
        return lines.line("role", "standalone");
    };
    let histories = replication.histories().clone();
    lines.line("role", replication.role().name());
    lines.line("node", format_args!("{:032x}", replication.node));
    lines.line("mode", replication.control.mode());
    lines.line("history", histories.current);
    lines.line("refuses_empty_primary", u8::from(replication.refuses_empty()));
    write_links(replication, shared.began.elapsed(), lines);
    let counters = Baseline::take(&shared.workers, &shared.engine).counters;
    write_totals(replication, counters.zero_copy_bytes, lines);
    lines.line("writes_refused", counters.commands.writes_refused);
    lines.line("writes_in_doubt", counters.writes_in_doubt);
}

/// Returns the lag of the slowest link from or to this node. `at` is the node's uptime.
pub fn lag_millis(replication: &Replication, at: Duration) -> u64 {
    let links = replication.links.to_replicas();
    let of_replicas = links.iter().filter_map(|counters| counters.lag_millis(at));
    of_replicas.fold(replication.sources.lag().as_millis() as u64, u64::max)
}

/// Writes the current state of the links. The lag is that of the slowest link.
fn write_links(replication: &Replication, at: Duration, lines: &mut Lines<'_>) {
    let (mut replicas, mut following, mut sources) = (BTreeSet::new(), 0, BTreeSet::new());
    let lag_records =
        replication.links.to_replicas().iter().filter_map(|it| it.lag_records()).max();
    let mut lag_bytes = 0;
    for entry in replication.links.all() {
        match entry {
            LinkInfo::Sender { node, counters, .. } => {
                replicas.insert(node);
                following += counters.following.load(Ordering::Relaxed);
                lag_bytes = lag_bytes.max(counters.unacknowledged_bytes.load(Ordering::Relaxed));
            }
            LinkInfo::Receiver { node, .. } => drop(sources.insert(node)),
            LinkInfo::Subscriber { .. } => {}
        }
    }
    lines.line("replicas", replicas.len());
    lines.line("links_following", following);
    lines.line("sources", sources.len());
    lines.line("lag_ms", lag_millis(replication, at));
    lines.line("lag_records", lag_records.unwrap_or(0));
    lines.line("lag_bytes", lag_bytes);
}

/// Writes the totals of all links since the start.
fn write_totals(replication: &Replication, zero_copy_bytes: u64, lines: &mut Lines<'_>) {
    let totals = replication.links.totals();
    lines.line("lag_p50_ms", totals.lag_millis(500));
    lines.line("lag_p99_ms", totals.lag_millis(990));
    lines.line("lag_max_ms", totals.lag_millis(1000));
    lines.line("sent_bytes", totals.sent_bytes);
    lines.line("record_bytes", totals.record_bytes);
    let amplification = totals.sent_bytes as f64 / totals.record_bytes.max(1) as f64;
    lines.line("amplification", format_args!("{amplification:.3}"));
    lines.line("zero_copy_bytes", zero_copy_bytes);
    let saved_percent = zero_copy_bytes.saturating_mul(100) / totals.sent_bytes.max(1);
    lines.line("copied_percent", 100 - saved_percent.min(100));
    lines.line("resumes", totals.resumes);
    for (cause, count) in Cause::ALL.iter().zip(totals.copies) {
        lines.line(&format!("full_copies_{}", cause.name()), count);
    }
    lines.line("damaged_batches_sent", totals.nacks);
    lines.line("received_bytes", totals.received_bytes);
    lines.line("applied_records", totals.applied);
    lines.line("full_copies_received", totals.copies_received);
    lines.line("damaged_batches", totals.damaged_batches);
    lines.line("damaged_records", totals.damaged_records);
    lines.line("no_memory_records", totals.no_memory);
    lines.line("refused_records", totals.refused_records);
}
