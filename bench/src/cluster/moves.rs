//! The row for slots that move: a fourth node receives its share of the records and is drained
//! again, while clients measure how long their requests take.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::iter::once;
use std::ops::Range;
use std::time::{Duration, Instant};

use ringcache_test_support::cluster::Cluster;

use super::ClusterSetup;
use super::nodes::{ClusterPlan, start_cluster};
use super::timed_clients::{ClientResults, TimedClients, TimedRequest, keys};
use crate::client::BlockingClient;
use crate::compare::rounds::median;
use crate::compare::row::{Goal, Ratio, Row, RowOutcome, RowResult, Table};
use crate::error::BenchError;
use crate::faults::log::{NodeLog, ReceivedSlots};
use crate::load::{LoadPlan, preload};
use crate::progress::print_status;
use crate::values::Sizes;
use crate::workload::Workload;

/// The rows that this module measures.
pub const ROWS: &[Row<ClusterSetup>] = &[Row {
    name: "moves",
    title: "3 nodes, 240 MB, 2,000 requests/s: a fourth node gets its share and is drained again",
    measure,
}];

/// Slots that have moved to another node.
struct SlotMove {
    received: ReceivedSlots,
    /// Start and end of the move, in nanoseconds since the clients started.
    time: Range<u64>,
    /// Highest latency of a request to one of the slots.
    longest_ns: u64,
}

/// Sorted latencies in nanoseconds, by kind of request.
#[derive(Default)]
struct Latencies {
    /// Requests before the first move.
    before: Vec<u64>,
    /// Requests to slots that were moving.
    moving: Vec<u64>,
    /// Requests to other slots.
    other: Vec<u64>,
    /// The time windows of `WINDOW_NS` in which a request to a slot that was not moving got its
    /// reply.
    windows: BTreeSet<u64>,
}

fn measure(setup: &ClusterSetup) -> Result<RowOutcome, BenchError> {
    let mut nodes = start_cluster(setup, ClusterPlan::default())?;
    let sizes = Sizes::fixed(VALUE_BYTES);
    let workload = Workload { keys: UNCHANGED_KEYS, sizes, ..Workload::default() };
    preload(nodes.nodes[0].address(), &LoadPlan { workload, ..LoadPlan::default() })?;
    let slots = nodes.nodes[0].admin.slots(keys())?;
    let clients = TimedClients::start(&nodes.targets(), setup.seed)?;
    let started_at = clients.started_at;
    nodes.add()?;
    let added = &nodes.nodes[nodes.nodes.len() - 1].admin;
    for run in 1..=setup.runs {
        if run > 1 {
            added.cancel_drain()?;
        }
        nodes.await_shares()?;
        added.drain()?;
        print_status(&format!("{run} of {}: drained", setup.runs));
    }
    let mut results = clients.finish()?;
    check_records(&nodes, &mut results)?;
    let mut moves = logged_moves(&nodes, started_at);
    if moves.is_empty() {
        return Err(BenchError::Violation("no slots have moved".to_string()));
    }
    let latencies = Latencies::of(&results.requests, &slots, &mut moves);
    let mut row_result = row_result(&latencies, &results, &moves);
    row_result.notes.extend(slowest(&moves));
    row_result.notes.extend(failed_attempts(&nodes));
    results.violations.extend(nodes.failures()?);
    if !results.violations.is_empty() || row_result.missed_goals().next().is_some() {
        nodes.directory().save_logs(&setup.log_folder, &results.violations.join("\n"))?;
        results.violations.truncate(REPORTED_MAX);
        row_result.notes.extend(results.violations);
        row_result
            .notes
            .push(format!("the logs of the nodes are in {}", setup.log_folder.display()));
    }
    Ok(RowOutcome::Measured(row_result))
}

/// Compares the number of records on all nodes with the expected one. Waits until the nodes have
/// cleared the slots that they have handed over.
fn check_records(nodes: &Cluster, results: &mut ClientResults) -> Result<(), BenchError> {
    let (started, expected) = (Instant::now(), u64::from(UNCHANGED_KEYS) + results.records);
    loop {
        let mut records = 0;
        for target in nodes.targets() {
            records += BlockingClient::connect(&target)?.stat("curr_items")?;
        }
        if records == expected {
            return Ok(());
        }
        if started.elapsed() > CLEAR_TIME_MAX {
            results.lost += expected.saturating_sub(records);
            results.resurrected += records.saturating_sub(expected);
            results
                .violations
                .push(format!("the nodes have {records} records instead of {expected}"));
            return Ok(());
        }
        std::thread::sleep(POLL_INTERVAL);
    }
}

/// The hand-overs in the logs of the nodes. `started_at` is the start of the clients, in Unix
/// milliseconds.
fn logged_moves(nodes: &Cluster, started_at: u64) -> Vec<SlotMove> {
    let received = nodes.nodes.iter().flat_map(|node| NodeLog::of(node).received_slots());
    let moves = received.map(|received| {
        // The run may span midnight.
        let ended = (received.ended - started_at as f64 / 1000.0).rem_euclid(DAY_SECONDS);
        let [start, end] = [ended - received.seconds, ended].map(|at| (at * 1e9) as u64);
        SlotMove { received, time: start..end, longest_ns: 0 }
    });
    moves.collect()
}

/// Describes the hand-overs with the highest latencies, with their times in the logs.
fn slowest(moves: &[SlotMove]) -> Vec<String> {
    let mut slowest: Vec<&SlotMove> = moves.iter().collect();
    slowest.sort_by_key(|slot_move| Reverse(slot_move.longest_ns));
    let describe = slowest.iter().take(REPORTED_MAX).map(|slot_move| {
        let ReceivedSlots { slots, ended, .. } = &slot_move.received;
        let (wait, minutes) = (slot_move.longest_ns as f64 / 1e6, *ended as u64 / 60);
        let (hours, minutes, seconds) = (minutes / 60, minutes % 60, ended % 60.0);
        let (first, last) = (slots.start(), slots.end());
        let time = format!("{hours:02}:{minutes:02}:{seconds:06.3}");
        format!("{wait:.1} ms: slots {first} to {last}, received at {time}")
    });
    describe.collect()
}

/// One note for each cause that made a node restart a move.
pub fn failed_attempts(nodes: &Cluster) -> Vec<String> {
    let mut causes = BTreeMap::<String, u64>::new();
    for (cause, count) in
        nodes.nodes.iter().flat_map(|node| NodeLog::of(node).failed_move_attempts())
    {
        *causes.entry(cause).or_default() += count;
    }
    let describe =
        |(cause, count): (String, u64)| format!("restarted moves: {count}, because {cause}");
    causes.into_iter().map(describe).collect()
}

impl SlotMove {
    /// Whether `slot` was moving while a client waited for the reply.
    fn concerns(&self, slot: u16, request: &TimedRequest) -> bool {
        self.received.slots.contains(&slot)
            && request.due_ns < self.time.end + LEARNING_NS
            && request.replied_ns > self.time.start
    }
}

impl Latencies {
    /// Classifies the requests, and stores the highest latency of each move in `moves`. `slots` has
    /// the slot of each key.
    fn of(requests: &[TimedRequest], slots: &[u16], moves: &mut [SlotMove]) -> Latencies {
        let mut latencies = Latencies::default();
        let first = moves.iter().map(|slot_move| slot_move.time.start).min().unwrap_or(u64::MAX);
        for request in requests {
            let (slot, wait) = (slots[request.key as usize], request.replied_ns - request.due_ns);
            let mut is_moving = false;
            for slot_move in moves.iter_mut().filter(|of| of.concerns(slot, request)) {
                slot_move.longest_ns = slot_move.longest_ns.max(wait);
                is_moving = true;
            }
            if is_moving {
                latencies.moving.push(wait);
                continue;
            }
            latencies.windows.insert(request.replied_ns / WINDOW_NS);
            let kind = if request.replied_ns < first {
                &mut latencies.before
            } else {
                &mut latencies.other
            };
            kind.push(wait);
        }
        for kind in [&mut latencies.before, &mut latencies.moving, &mut latencies.other] {
            kind.sort_unstable();
        }
        latencies
    }

    /// The percentage of windows within `times` that have a reply.
    fn answered(&self, times: impl Iterator<Item = Range<u64>>) -> f64 {
        let whole = |time: Range<u64>| time.start.div_ceil(WINDOW_NS)..time.end / WINDOW_NS;
        let all: BTreeSet<u64> = times.flat_map(whole).collect();
        100.0 * all.intersection(&self.windows).count() as f64 / all.len() as f64
    }
}

fn row_result(latencies: &Latencies, results: &ClientResults, moves: &[SlotMove]) -> RowResult {
    let times = || moves.iter().map(|slot_move| slot_move.time.clone());
    let first = times().map(|time| time.start).min().unwrap_or(0);
    let longest = moves.iter().map(|slot_move| slot_move.longest_ns as f64 / 1e6).collect();
    let bytes: u64 = moves.iter().map(|slot_move| slot_move.received.bytes).sum();
    let seconds: f64 = moves.iter().map(|slot_move| slot_move.received.seconds).sum();
    let most = |most| Some(Goal::AtMost(most));
    let ratios = [
        ("p99 of requests to moving slots, ms", percentile(&latencies.moving, 99.0), most(5.0)),
        ("longest of them, ms", percentile(&latencies.moving, 100.0), most(50.0)),
        (
            "10 ms windows with replies of other slots, %",
            latencies.answered(times()),
            Some(Goal::AtLeast(99.9)),
        ),
        ("lost writes", results.lost as f64, most(0.0)),
        ("deleted keys that returned", results.resurrected as f64, most(0.0)),
        ("error replies", results.errors as f64, most(0.0)),
        ("such windows before the first move, %", latencies.answered(once(0..first)), None),
        ("moves", moves.len() as f64, None),
        ("longest wait of each move, median ms", median(longest), None),
        ("MB/s of a move", bytes as f64 / seconds / 1e6, None),
    ];
    let lines = [
        ("before", &latencies.before),
        ("moving slots", &latencies.moving),
        ("other slots", &latencies.other),
    ];
    let figures = |latencies: &Vec<u64>| {
        let percentiles = [50.0, 99.0, 99.9, 100.0].map(|of| percentile(latencies, of));
        once(latencies.len() as f64).chain(percentiles).collect()
    };
    RowResult {
        table: Table {
            columns: vec!["requests", "p50 ms", "p99 ms", "p99.9 ms", "max ms"],
            lines: Vec::from(lines.map(|(name, latencies)| (name.to_string(), figures(latencies)))),
        },
        ratios: Vec::from(ratios.map(Ratio::from)),
        ..RowResult::default()
    }
}

/// A percentile of sorted times, in milliseconds.
pub fn percentile(sorted_ns: &[u64], percentile: f64) -> f64 {
    let rank = (sorted_ns.len() as f64 * percentile / 100.0).ceil() as usize;
    sorted_ns.get(rank.max(1) - 1).map_or(f64::NAN, |time| *time as f64 / 1e6)
}

/// Number of records that no client changes during the measurement.
const UNCHANGED_KEYS: u32 = 240_000;
const VALUE_BYTES: usize = 1000;
const WINDOW_NS: u64 = 10_000_000;
/// After a hand-over, other nodes may still forward requests to the old owner for this time.
const LEARNING_NS: u64 = 20_000_000;
const DAY_SECONDS: f64 = 86_400.0;
const CLEAR_TIME_MAX: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Maximum number of violations, and of slow hand-overs, in a report.
const REPORTED_MAX: usize = 5;

#[cfg(test)]
mod tests {
    use super::*;

    const MS: u64 = 1_000_000;

    #[test]
    fn only_requests_to_moving_slots_count_as_such() {
        let received = ReceivedSlots { slots: 5..=9, bytes: 1, seconds: 0.1, ended: 3723.5 };
        let mut moves = [SlotMove { received, time: 100 * MS..200 * MS, longest_ns: 0 }];
        let request =
            |key, due, replied| TimedRequest { key, due_ns: due * MS, replied_ns: replied * MS };
        // The keys are in slots 4, 5 and 9.
        let requests = [
            request(1, 50, 52),
            request(0, 105, 108),
            request(1, 95, 130),
            request(2, 199, 240),
            request(2, 300, 304),
        ];
        let latencies = Latencies::of(&requests, &[4, 5, 9], &mut moves);
        assert_eq!(latencies.before, [2 * MS]);
        assert_eq!(latencies.moving, [35 * MS, 41 * MS]);
        assert_eq!(latencies.other, [3 * MS, 4 * MS]);
        assert_eq!(slowest(&moves), ["41.0 ms: slots 5 to 9, received at 01:02:03.500"]);
        assert_eq!(latencies.answered(once(100 * MS..200 * MS)), 10.0);
        assert_eq!(percentile(&latencies.moving, 50.0), 35.0);
        assert_eq!(percentile(&latencies.moving, 99.0), 41.0);
    }
}
