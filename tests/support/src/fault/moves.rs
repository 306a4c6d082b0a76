//! Simulates an operator who moves slots continuously, so that faults hit every step of a
//! hand-over.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use crate::admin::Admin;
use crate::cluster::Cluster;
use crate::error::KitError;
use crate::random::Random;
use crate::wait::await_condition;

/// The operator cancels a move after one of these times: at once, or when it has outlasted a
/// failover.
const TIMEOUT_MILLIS: [u64; 4] = [5, 2000, 2000, 2000];
/// Maximum number of moves per fault. Later ones would only run after the failover.
const MOVES_MAX: usize = 12;

/// Moves random slots to random nodes while `disturb` runs.
pub fn move_during<E: From<KitError>>(
    nodes: &mut Cluster,
    seed: u64,
    disturb: impl FnOnce(&mut Cluster) -> Result<(), E>,
) -> Result<(), E> {
    let admins: Vec<Admin> = nodes.nodes.iter().map(|node| node.admin.clone()).collect();
    let (addresses, is_done) = (
        Vec::from_iter((0..nodes.nodes.len()).map(|at| nodes.address(at))),
        AtomicBool::new(false),
    );
    let mut random = Random(seed);
    let delay = Duration::from_micros(10_000 + random.below(50_000));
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
    let [asked, target] = [(); 2].map(|()| random.index(admins.len()));
    let first = random.below(12) as u16 * 1024;
    let timeout = Duration::from_millis(*random.pick(&TIMEOUT_MILLIS));
    if admins[asked].move_slots(first..=first + 5119, &addresses[target], timeout).is_err() {
        // This fails too if the node is the disturbed one.
        let _ = admins[asked].cancel_moves();
    }
}
