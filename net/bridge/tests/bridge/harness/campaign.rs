//! Fault injection: kills the processes of a scenario at random moments.
//!
//! `RINGCACHE_BRIDGE_KILLS` sets the number of runs. By default, each process is killed once.
//! `RINGCACHE_BRIDGE_SPARE` lists processes that are never killed, separated by commas.

use std::hash::{BuildHasher, RandomState};
use std::time::Duration;

/// A set of processes that changes flow through. Each run calls `produce`, `kill` and `verify`.
pub trait Scenario {
    /// The names of the processes that can be killed.
    const VICTIMS: &[&str];
    /// The maximum delay between `produce` and `kill`. Each run picks a random one.
    const WINDOW: Duration = Duration::from_millis(100);

    /// Starts the changes of a run, counted from 1. They should be in flight during the window.
    fn produce(&mut self, run: u64);

    /// Kills a process with SIGKILL, and starts it again.
    fn kill(&mut self, victim: &str);

    /// Waits until the target has all changes, and panics if one is lost or a value regressed.
    fn verify(&mut self, run: u64);
}

/// The configured number of runs.
fn kills() -> Option<u64> {
    std::env::var("RINGCACHE_BRIDGE_KILLS").ok().map(|runs| runs.parse().expect("a number"))
}

pub fn campaign<S: Scenario>(scenario: &mut S) {
    let spared = std::env::var("RINGCACHE_BRIDGE_SPARE").unwrap_or_default();
    let victims: Vec<_> =
        S::VICTIMS.iter().filter(|victim| spared.split(',').all(|name| name != **victim)).collect();
    for run in 1..=kills().unwrap_or(victims.len() as u64) {
        let random = |bound: usize| RandomState::new().hash_one(run) as usize % bound;
        let victim = victims.get(run as usize - 1).unwrap_or(&victims[random(victims.len())]);
        let delay = S::WINDOW * random(1000) as u32 / 1000;
        println!("run {run}: killing the {victim} after {delay:?}");
        scenario.produce(run);
        std::thread::sleep(delay);
        scenario.kill(victim);
        scenario.verify(run);
    }
}
