//! Simulates an operator who moves slots continuously (`--moves`), so that disturbances hit every
//! step of a hand-over.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use ringcache_test_support::admin::Admin;
use ringcache_test_support::cluster::Cluster;
use ringcache_test_support::wait::await_condition;

use crate::error::BenchError;
use crate::random::Random;

/// The operator cancels a move after one of these times: at once, or when it has outlasted a
/// failover.
const TIMEOUT_MILLIS: [u64; 4] = [5, 2000, 2000, 2000];
/// Maximum number of moves per disturbance. Later ones would only run after the failover.
const MOVES_MAX: usize = 12;

/// Moves random slots to random nodes while `disturb` runs.
pub fn move_during(
    nodes: &mut Cluster,
    seed: u64,
    disturb: impl FnOnce(&mut Cluster) -> Result<(), BenchError>,
) -> Result<(), BenchError> {
    let admins: Vec<Admin> = nodes.nodes.iter().map(|node| node.admin.clone()).collect();
    let (addresses, is_done) = (
        Vec::from_iter((0..nodes.nodes.len()).map(|at| nodes.address(at))),
        AtomicBool::new(false),
    );
    let mut random = Random::new(seed);
    let delay = Duration::from_micros(10_000 + u64::from(random.below(50_000)));
    std::thread::scope(|scope| {
        scope.spawn(|| {
            for _ in (0..MOVES_MAX).take_while(|_| !is_done.load(Ordering::Relaxed)) {
                move_once(&admins, &addresses, &mut random);
            }
        });
        std::thread::sleep(delay);
        let result = disturb(nodes);
        is_done.store(true, Ordering::Relaxed);
        result
    })?;
    Ok(await_condition(|| admins[0].unpin().err().map(|error| error.to_string()))?)
}

fn move_once(admins: &[Admin], addresses: &[String], random: &mut Random) {
    let [asked, target] = [(); 2].map(|()| random.below(admins.len() as u32) as usize);
    let first = random.below(12) as u16 * 1024;
    let timeout = Duration::from_millis(TIMEOUT_MILLIS[random.below(4) as usize]);
    if admins[asked].move_slots(first..=first + 5119, &addresses[target], timeout).is_err() {
        // This fails too if the node is the disturbed one.
        let _ = admins[asked].cancel_moves();
    }
}
