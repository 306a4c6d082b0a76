//! Replication in a deterministic simulator. It runs real shards and the server's own links in
//! virtual time, on a network that delays, disconnects and corrupts, with nodes that stop, lose
//! their memory and are replaced. At any moment:
//!
//! - A replica shows what its primary showed at the replica's position, or something later. Evicted
//!   and expired keys may be missing, and flushed ones never return.
//! - A replica with an incomplete copy is promoted only with `--force`.
//!
//! When the faults have stopped, every write that the mode promises exists. All nodes have the same
//! records, unless memory or clocks explain the difference. No replica needed two full copies for
//! one reason, no link exceeded its window, and graceful restarts need no full copy.
//!
//! `RINGCACHE_SIMULATION_SEEDS` sets the number of seeds, `RINGCACHE_SIMULATION_FROM` the first
//! one, and `RINGCACHE_SIMULATION_STORY=1` prints all events. A failed seed is reported with its
//! last events and the command that repeats it. It fails in the same way every time.

mod clients;
mod cluster_rules;
mod event_counts;
mod faults;
mod full_cache;
mod log;
mod memory;
mod network;
mod node;
mod oracle;
mod peers;
#[path = "../support/src/random.rs"]
mod random;
mod sites;
mod verify;
mod worker;
mod world;
mod write_history;

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread;

use event_counts::EventCounts;

/// Default number of seeds.
const SEEDS: u64 = 200;
/// With this number of seeds, every event must occur at least once.
const SEEDS_FOR_ALL_EVENTS: u64 = 2_000;
/// Number of events that are printed for a failed seed.
const PRINTED_EVENTS: usize = 60;
/// Maximum number of failed seeds that are shown.
const FAILURES_MAX: usize = 20;

fn number_from_env(name: &str) -> Option<u64> {
    std::env::var(name).ok().map(|text| text.parse().expect("a number of seeds"))
}

/// Goal: whatever faults occur, acknowledged writes remain, and copies become equal after the last
/// fault.
#[test]
fn replicas_are_equal_after_any_faults() {
    let sum = Mutex::new(EventCounts::default());
    let Run { first, count, failed } = run_seeds(1, |seed| {
        let report = world::run(seed, None);
        sum.lock().expect("no thread has panicked").add(&report.counts);
    });
    println!("{count} seeds from {first}: {}", sum.lock().expect("no thread has panicked"));
    failed.iter().for_each(|seed| print_events(*seed, PRINTED_EVENTS));
    if std::env::var_os("RINGCACHE_SIMULATION_STORY").is_some() {
        print_events(first, usize::MAX);
    }
    assert!(failed.is_empty(), "these seeds failed: {failed:?}");
    if count >= SEEDS_FOR_ALL_EVENTS {
        sum.into_inner().expect("no thread has panicked").assert_all();
    }
}

/// Goal: nodes that all accept writes end with the same records, and with the last write to each
/// key.
#[test]
fn peers_converge_after_any_faults() {
    let Run { failed, .. } = run_seeds(4, peers::run);
    assert!(failed.is_empty(), "these seeds failed: {failed:?}");
}

/// Goal: if a peer is lost whose last writes have only reached one of the others, the remaining
/// nodes end with the same records.
#[test]
fn peers_converge_without_a_lost_one() {
    let Run { failed, .. } = run_seeds(4, peers::run_and_lose_one);
    assert!(failed.is_empty(), "these seeds failed: {failed:?}");
}

/// Goal: sites end with each key's newest version or a miss, and without deleted keys. Nothing
/// circulates among them.
#[test]
fn sites_converge_after_any_faults() {
    let Run { failed, .. } = run_seeds(4, sites::run);
    assert!(failed.is_empty(), "these seeds failed: {failed:?}");
}

/// The results of many seeds.
struct Run {
    first: u64,
    count: u64,
    failed: Vec<u64>,
}

/// Runs the requested number of seeds divided by `divisor`, on all CPUs.
fn run_seeds(divisor: u64, run: impl Fn(u64) + Sync) -> Run {
    let first = number_from_env("RINGCACHE_SIMULATION_FROM").unwrap_or(0);
    let count = number_from_env("RINGCACHE_SIMULATION_SEEDS").unwrap_or(SEEDS).div_ceil(divisor);
    let (next, failed) = (AtomicU64::new(first), Mutex::new(Vec::new()));
    let run_some = || {
        loop {
            let seed = next.fetch_add(1, Ordering::Relaxed);
            let failures = failed.lock().expect("no thread has panicked").len();
            if seed >= first + count || failures >= FAILURES_MAX {
                return;
            }
            if catch_unwind(AssertUnwindSafe(|| run(seed))).is_err() {
                failed.lock().expect("no thread has panicked").push(seed);
            }
        }
    };
    thread::scope(|scope| {
        (0..thread::available_parallelism().map_or(1, usize::from))
            .for_each(|_| drop(scope.spawn(run_some)));
    });
    Run { first, count, failed: failed.into_inner().expect("no thread has panicked") }
}

/// Goal: a seed determines a run completely. Method: compare a hash of everything that was sent and
/// answered.
#[test]
fn a_seed_determines_the_whole_run() {
    for seed in 0..100 {
        assert_eq!(world::run(seed, None).trace, world::run(seed, None).trace, "seed {seed}");
    }
}

/// Runs a seed again, and prints its last `lines` events.
fn print_events(seed: u64, lines: usize) {
    let mut event_log = Vec::new();
    let outcome = catch_unwind(AssertUnwindSafe(|| world::run(seed, Some(&mut event_log))));
    println!("seed {seed} {}", if outcome.is_ok() { "passes" } else { "fails" });
    event_log[event_log.len().saturating_sub(lines)..].iter().for_each(|line| println!("{line}"));
    println!(
        "to repeat it: RINGCACHE_SIMULATION_FROM={seed} RINGCACHE_SIMULATION_SEEDS=1 \
         RINGCACHE_SIMULATION_STORY=1 \
         cargo test -p ringcache-replication --test simulation replicas_are_equal -- --nocapture"
    );
}
