//! A loom model of a reader against an owner that moves a key between memory and flash. It runs the
//! shipped `moves.rs`; each tier is one word, with the orderings of the indexes.

mod sync {
    pub use loom::sync::atomic::{AtomicU64, Ordering};
}

#[path = "../src/flash/moves.rs"]
mod moves;

use loom::sync::Arc;
use loom::sync::atomic::{AtomicU64, Ordering};

/// The version of the key in each tier; 0 if it is not there.
#[derive(Default)]
struct Tiers {
    memory: AtomicU64,
    flash: AtomicU64,
    moves: moves::Moves,
}

impl Tiers {
    fn demote(&self, version: u64) {
        self.flash.store(version, Ordering::Release);
        self.memory.store(0, Ordering::Release);
    }

    fn replace_in_memory(&self, version: u64, counts: bool) {
        self.memory.store(version, Ordering::Release);
        if counts {
            self.moves.count();
        }
        self.flash.store(0, Ordering::Release);
    }

    fn find(&self) -> Option<u64> {
        let search = |tier: &AtomicU64| Some(tier.load(Ordering::Acquire)).filter(|it| *it != 0);
        self.moves.search(|| search(&self.memory).or_else(|| search(&self.flash)))
    }
}

fn explore(counts: bool) {
    loom::model(move || {
        let tiers = Arc::new(Tiers::default());
        tiers.demote(1);
        let shared = Arc::clone(&tiers);
        let owner = loom::thread::spawn(move || {
            shared.replace_in_memory(2, counts);
            shared.demote(2);
        });
        let first = tiers.find().expect("the key is in a tier");
        assert!(tiers.find().expect("the key is in a tier") >= first, "an older version returns");
        owner.join().expect("the owner does not panic");
    });
}

#[test]
fn a_reader_finds_a_key_that_moves_in_either_direction() {
    explore(true);
}

#[test]
#[should_panic(expected = "the key is in a tier")]
fn without_the_count_a_reader_misses_it() {
    explore(false);
}
