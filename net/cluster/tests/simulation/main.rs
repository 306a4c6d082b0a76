//! Whole clusters in one thread: one seed is one run, and a run that fails can be repeated.
//!
//! - `register`: the Paxos register alone, with messages in any order and disks that lose unsynced
//!   writes.
//! - `scenarios`: single faults, each with its expected outcome.
//! - `operations` and `zones`: the same for restarts, addresses, links, placement and the status.
//! - `restarts`: the same for nodes that keep their records, which `saving` models.
//! - `reboots`: the same for machines that lose these records.
//! - `listed`: clusters with `--client-hashing`, whose list changes during random faults.
//! - `races`: faults at moments that random runs rarely hit.
//! - `validation`: moves whose copies lose a record.
//! - `warming`: fetches from old servers, while keys are deleted, slots move and nodes fail.
//! - `reads`: the age of reads from copies and replicas, at nodes and at proxies.
//! - `locks`: owners and tokens of locks, under single faults and under random ones.
//! - `store`: clusters with an external store instead of the register.
//! - `large`: up to 1,024 nodes, whose `traffic` is counted and limited.
//! - `formats`: upgrades and rollbacks, with the `programs` of different versions.
//! - `cluster`: whole nodes under random faults: short `faults`, then `lasting` ones, and
//!   `restart_faults` among both. The lasting ones include limits of `capacity`, and operators who
//!   act on `old_news`. `oracle` checks the guarantees, `losses` that no records are given up
//!   needlessly, `truth` the status, and `healing` that the cluster is whole afterwards.
//!
//! A `world` has machines and a `network`. On each `machine`, `threads` execute the steps of the
//! shipped state machines on a model of the `records`. No workers run, so tests with real nodes
//! catch the mistakes in those.
//!
//! The properties in addition to the guarantees:
//!
//! - **No needless loss.** No group is given up while a node with its records was reachable for
//!   1.5 s.
//! - **Healing.** Within 30 s of the last fault, all slots are served, all replicas and voters
//!   exist, and they are spread as well as the machines allow.
//! - **Truth.** When the requests of a node's clients have failed for 2 s, its status says so.
//!
//! `RINGCACHE_CLUSTER_SEEDS` is the number of seeds of each test; `locks` runs a fifth of them.
//! `RINGCACHE_CLUSTER_SEED` runs a single one and prints each change of the topology (with
//! `--nocapture`).
//! `RINGCACHE_CLUSTER_FAILURES` is the number of failed seeds after which a test ends.
//! `RINGCACHE_CLUSTER_PROBES` is the number of members that a node probes in turn. By default it is
//! 1 in half of the worlds, so that small clusters take the paths of large ones.

use std::panic::RefUnwindSafe;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};

mod capacity;
mod cluster;
mod departures;
mod faults;
mod flags;
mod formats;
mod healing;
mod large;
mod lasting;
mod listed;
mod locks;
mod losses;
mod machine;
mod network;
mod old_news;
mod operations;
mod oracle;
mod programs;
mod races;
#[path = "../../../../tests/support/src/random.rs"]
mod random;
mod reads;
mod reboots;
mod records;
mod register;
mod restart_faults;
mod restarts;
mod saving;
mod scenarios;
mod spares;
mod store;
mod threads;
mod trace;
mod traffic;
mod truth;
mod validation;
mod warming;
mod world;
mod zones;

/// Variable with the only seed to run.
const SINGLE_SEED: &str = "RINGCACHE_CLUSTER_SEED";
/// Variable with the number of members that a node probes in turn.
const PROBES: &str = "RINGCACHE_CLUSTER_PROBES";

fn number(variable: &str) -> Option<u64> {
    std::env::var(variable).ok().map(|text| text.parse().expect("a number"))
}

/// Runs a function once per seed, on all cores, and names the first seeds that fail.
fn run_seeds(default: u64, run: impl Fn(u64) + Sync + RefUnwindSafe) {
    run_share_of_seeds(default, 1, run);
}

/// As [`run_seeds`], with the number of seeds divided by `divisor`.
fn run_share_of_seeds(default: u64, divisor: u64, run: impl Fn(u64) + Sync + RefUnwindSafe) {
    if let Some(seed) = number(SINGLE_SEED) {
        return run(seed);
    }
    let seeds = number("RINGCACHE_CLUSTER_SEEDS").unwrap_or(default).div_ceil(divisor);
    let failures_max = number("RINGCACHE_CLUSTER_FAILURES").unwrap_or(1);
    let (next, failed) = (AtomicU64::new(0), Mutex::new(vec![]));
    let work = || {
        while let Some(seed) =
            Some(next.fetch_add(1, Ordering::Relaxed)).filter(|seed| *seed < seeds)
        {
            if let Err(panic) = std::panic::catch_unwind(|| run(seed)) {
                let text = panic.downcast_ref::<String>().map(String::as_str);
                println!("seed {seed}: {}", text.or(panic.downcast_ref().copied()).unwrap_or(""));
                let mut failed = failed.lock().expect("no panic with the lock");
                failed.push(seed);
                if failed.len() as u64 >= failures_max {
                    next.store(seeds, Ordering::Relaxed);
                }
            }
        }
    };
    let threads = std::thread::available_parallelism().map_or(1, usize::from);
    std::thread::scope(|scope| (0..threads).for_each(|_| _ = scope.spawn(work)));
    let failed = failed.into_inner().expect("no panic with the lock");
    assert!(failed.is_empty(), "these seeds failed: {failed:?}");
}
