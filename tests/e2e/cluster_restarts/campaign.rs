//! Restarts of one node or of all, while a client writes, deletes and reads.
//! `RINGCACHE_RESTART_ROUNDS` sets their number for each test, and `RINGCACHE_RESTART_SEED` their
//! order.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use ringcache_test_support::random::Random;

use super::WarmNodes;
use super::ledger::Ledger;
use crate::server::{Address, Connection};
use crate::wait::await_that;

/// Keeps the client from using up the processors.
const BATCH_PAUSE: Duration = Duration::from_millis(2);

#[derive(Default)]
struct ClientState {
    /// The node to use after the connection has ended. No stopped node is named here, because
    /// another test may get its port.
    address: Mutex<Option<Address>>,
    acknowledged: AtomicU64,
    is_finished: AtomicBool,
}

/// A thread that runs a ledger's commands.
struct LedgerClient {
    state: Arc<ClientState>,
    thread: JoinHandle<Ledger>,
}

impl LedgerClient {
    fn start(mut ledger: Ledger, address: Address) -> Self {
        let state = Arc::new(ClientState { address: Some(address).into(), ..Default::default() });
        let shared = Arc::clone(&state);
        let thread = thread::spawn(move || {
            let connect =
                || Connection::open(shared.address.lock().expect("no panic").as_ref()?).ok();
            let mut connection = None;
            // The test drops its handle when it fails.
            while !shared.is_finished.load(Ordering::Relaxed) && Arc::strong_count(&shared) > 1 {
                connection = connection.or_else(connect);
                connection.take_if(|connection| ledger.run_batch(connection).is_err());
                shared.acknowledged.store(ledger.acknowledged, Ordering::Relaxed);
                thread::sleep(BATCH_PAUSE);
            }
            ledger
        });
        Self { state, thread }
    }

    fn use_next(&self, address: Option<&Address>) {
        *self.state.address.lock().expect("no panic") = address.cloned();
    }

    fn await_changes(&self) {
        let acknowledged = || self.state.acknowledged.load(Ordering::Relaxed);
        let wanted = acknowledged() + 300;
        await_that("changes are acknowledged", || {
            assert!(!self.thread.is_finished(), "the client has found a wrong value");
            acknowledged() >= wanted
        });
    }

    fn finish(self) -> Ledger {
        self.state.is_finished.store(true, Ordering::Relaxed);
        self.thread.join().expect("the client has found no wrong value")
    }
}

struct RestartCampaign {
    warm: WarmNodes,
    has_replicas: bool,
    random: Random,
}

impl RestartCampaign {
    fn run(count: usize, flags: &[&str]) {
        let variable = |name: &str, default: u64| {
            std::env::var(name).map_or(default, |text| text.parse().expect("a number"))
        };
        let seed = variable("RINGCACHE_RESTART_SEED", 1);
        let (warm, has_replicas) = (WarmNodes::formed(count, flags), flags.contains(&"--replicas"));
        let mut campaign = Self { warm, has_replicas, random: Random(seed) };
        let mut ledger = Ledger::new(seed);
        campaign.warm.change(0, &mut ledger);
        for round in 0..variable("RINGCACHE_RESTART_ROUNDS", 3) {
            ledger = campaign.round(round % 3 == 1, ledger);
            let lost = campaign.warm.count_lost(campaign.random.index(count), &ledger);
            assert_eq!(lost, 0, "round {round} of seed {seed}");
        }
        eprintln!("{} changes were acknowledged; none was lost or undone", ledger.acknowledged);
    }

    fn round(&mut self, stops_all: bool, ledger: Ledger) -> Ledger {
        let count = self.warm.count();
        let (victim, first) = (self.random.index(count), self.random.index(count));
        let other = (victim + 1) % count;
        let client = LedgerClient::start(ledger, self.address(first).clone());
        client.await_changes();
        self.move_slots(other);
        if stops_all {
            client.use_next(None);
            self.warm.stop_all(victim);
            (first..first + count).for_each(|at| self.start(at % count));
            client.use_next(Some(self.address(other)));
        } else {
            client.use_next(Some(self.address(other)));
            self.warm.suspend(victim);
            if self.has_replicas {
                client.await_changes();
                self.move_slots(other);
            }
            self.start(victim);
        }
        self.warm.await_settled();
        client.await_changes();
        client.finish()
    }

    fn address(&self, at: usize) -> &Address {
        self.warm.nodes.node(at).server.address()
    }

    fn start(&mut self, at: usize) {
        let workers = if self.random.one_in(4) { "1" } else { "2" };
        self.warm.start_with(at, &["-t", workers]);
    }

    /// Sometimes moves slots, so that a node saves records that it no longer owns. Few ranges take
    /// part, so they also return to their former nodes.
    fn move_slots(&mut self, to: usize) {
        if self.random.one_in(3) {
            let slots = *self.random.pick(&["0-999", "9000-9999", "15000-15999"]);
            self.warm.ringctl(to, &["cluster", "move", slots, &self.warm.nodes.address(to)]);
        }
    }
}

#[test]
fn restarts_without_replicas_lose_and_undo_nothing() {
    RestartCampaign::run(3, &[]);
}

#[test]
fn restarts_with_replicas_lose_and_undo_nothing() {
    RestartCampaign::run(4, &["--replicas", "1"]);
}
