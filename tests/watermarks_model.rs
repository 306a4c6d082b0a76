//! A loom model of `Watermarks`, on the server's own source file. It explores every interleaving of
//! a worker whose replies wait for replicas and the workers that receive acknowledgements.
//!
//! A lost wake-up appears as a deadlock. To see the model fail, remove the fence from
//! `Watermarks::request` or `Watermarks::advance`.

#[path = "../net/replication/src/state/watermarks.rs"]
#[expect(dead_code, reason = "the model asks only once")]
mod watermarks;

/// Loom's replacements for the types that `net/replication/src/state.rs` provides to the file.
mod sync {
    pub use loom::sync::atomic::{AtomicU64, AtomicUsize, Ordering, fence};
}

use loom::sync::{Arc, Notify};
use loom::thread;

use watermarks::Watermarks;

/// The version for which the worker of shard 0 waits.
const VERSION: u64 = 7;

/// Goal: a waiting worker is woken, or sees that it must not sleep. Method: two other workers
/// receive acknowledgements of one replica, first for a position before the write, and then for one
/// after it.
#[test]
fn no_worker_sleeps_through_an_acknowledgement() {
    let mut model = loom::model::Builder::new();
    model.preemption_bound = Some(3);
    model.check(|| {
        let watermarks = Arc::new(Watermarks::new(3, 1));
        watermarks.register(0);
        (0..3).for_each(|shard| watermarks.advance(0, shard, 5, |_| ()));
        watermarks.advance(0, 0, 9, |_| ());
        let woken = Arc::new(Notify::new());
        let hear = |shard| {
            let (watermarks, woken) = (Arc::clone(&watermarks), Arc::clone(&woken));
            thread::spawn(move || watermarks.advance(0, shard, 9, |_| woken.notify()))
        };
        let threads = [hear(1), hear(2)];
        let mut room = Vec::new();
        if !watermarks.request(0, VERSION, 1, &mut room, |_| ()) {
            while watermarks.reached(1, &mut room) < VERSION {
                woken.wait();
            }
        }
        threads.into_iter().for_each(|thread| thread.join().expect("the thread does not panic"));
    });
}

/// Goal: the watermark is the position that the required number of replicas have reached in all
/// shards.
#[test]
fn a_watermark_is_the_lowest_position_of_a_replica() {
    loom::model(|| {
        let watermarks = Watermarks::new(2, 3);
        let mut room = Vec::new();
        for (replica, positions) in [[5, 9], [7, 6], [8, 0]].iter().enumerate() {
            watermarks.register(replica);
            (0..).zip(positions).for_each(|(shard, position)| {
                watermarks.advance(replica, shard, *position, |_| ())
            });
        }
        let reached = [1, 2, 3, 4].map(|replicas| watermarks.reached(replicas, &mut room));
        assert_eq!((reached, watermarks.complete()), ([6, 5, 0, 0], 2));
        let mut behind = Vec::new();
        watermarks.note_latest(0, 20);
        assert!(!watermarks.request(0, 20, 1, &mut room, |worker| behind.push(worker)));
        assert_eq!((behind, watermarks.requested()), (vec![1], 20));
    });
}
