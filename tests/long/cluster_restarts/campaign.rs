//! Restarts of one node or of all, while a client writes, deletes and reads.
//! `RINGCACHE_RESTART_ROUNDS` sets their number for each test, and `RINGCACHE_RESTART_SEED` their
//! order.

use std::thread::sleep;
use std::time::Duration;

use ringcache_test_support::random::Random;
use ringcache_test_support::writers::Writers;

use super::WarmNodes;
use crate::server::ServerAddress;

/// Changes that must be acknowledged between two steps.
const CHANGES: u64 = 300;
const MOVED_SLOTS: [&str; 3] = ["0-999", "9000-9999", "15000-15999"];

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
        let writers = campaign.warm.fill();
        for round in 0..variable("RINGCACHE_RESTART_ROUNDS", 3) {
            campaign.round(round % 3 == 1, &writers);
            let lost = campaign.warm.count_lost(campaign.random.index(count), &writers);
            assert_eq!(lost, 0, "round {round} of seed {seed}");
        }
        eprintln!("{} changes were acknowledged; none was lost or undone", writers.changes());
    }

    fn round(&mut self, stops_all: bool, writers: &Writers) {
        let count = self.warm.count();
        let (victim, first) = (self.random.index(count), self.random.index(count));
        let other = (victim + 1) % count;
        writers.redirect(self.addresses(&[first, other]));
        writers.await_changes(CHANGES);
        self.move_slots(other);
        let kills = self.warm.flags.iter().any(|flag| flag == "--keep");
        if stops_all {
            if kills {
                self.warm.nodes.running().for_each(|node| node.signal("STOP"));
                (0..count).for_each(|at| self.warm.nodes.kill(at));
            } else {
                self.warm.stop_all(victim);
            }
            (first..first + count).for_each(|at| self.start(at % count));
            writers.redirect(self.addresses(&[other]));
        } else {
            if kills {
                self.kill_during_move(victim, other);
            } else {
                self.warm.suspend(victim);
            }
            if self.has_replicas && !kills {
                writers.await_changes(CHANGES);
                self.move_slots(other);
            }
            self.start(victim);
            if self.has_replicas && kills {
                // It is now copying its primary.
                sleep(Duration::from_millis(self.random.below(300)));
                self.warm.nodes.kill(victim);
                self.start(victim);
            }
        }
        self.warm.await_settled();
        writers.await_changes(CHANGES);
        // Crashes in quick succession would make a node start empty.
        if kills && stops_all {
            self.warm.stop_all(first);
            (0..count).for_each(|at| self.start(at));
            self.warm.await_settled();
        }
        writers.redirect(Vec::new());
    }

    fn addresses(&self, nodes: &[usize]) -> Vec<ServerAddress> {
        nodes.iter().map(|at| self.warm.nodes.node(*at).address().clone()).collect()
    }

    fn start(&mut self, at: usize) {
        let workers = if self.random.one_in(4) { "1" } else { "2" };
        self.warm.start_with(at, &["-t", workers]);
    }

    /// Kills the source or the target of a move, or another node, at some step of that move.
    fn kill_during_move(&mut self, victim: usize, other: usize) {
        let (nodes, slots) = (&self.warm.nodes, *self.random.pick(&MOVED_SLOTS));
        let target = nodes.address(*self.random.pick(&[victim, other]));
        std::thread::scope(|scope| {
            // The command ends with its node, but the move continues.
            scope.spawn(|| nodes.node(victim).ringctl(&["cluster", "move", slots, &target]));
            sleep(Duration::from_millis(self.random.below(200)));
            nodes.node(victim).signal("KILL");
        });
        self.warm.nodes.kill(victim);
    }

    /// Sometimes moves slots, so that a node saves records that it no longer owns. Few ranges take
    /// part, so they also return to their former nodes.
    fn move_slots(&mut self, to: usize) {
        if self.random.one_in(3) {
            let slots = *self.random.pick(&MOVED_SLOTS);
            self.warm.nodes.node(to).control(&[
                "cluster",
                "move",
                slots,
                &self.warm.nodes.address(to),
            ]);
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

#[test]
fn kills_without_replicas_lose_and_undo_nothing() {
    RestartCampaign::run(3, &["--keep", "always"]);
}

#[test]
fn kills_with_replicas_lose_and_undo_nothing() {
    RestartCampaign::run(
        4,
        &["--keep", "always", "--replicas", "1", "--replication-mode", "semi-sync"],
    );
}

#[test]
fn a_killed_node_is_awaited_and_keeps_its_locks() {
    let mut warm = WarmNodes::formed(3, &["--keep", "always", "--lock-prefix", "lock:"]);
    warm.nodes.set("crash-wait", "1");
    let (_, lock) = warm.nodes.first_key_of(0, (0..).map(|it| format!("lock:{it}"))).unwrap();
    let (writers, take) = (warm.fill(), format!("add {lock} 0 30 1\r\nx"));
    crate::wait::await_that("the lock is granted", || warm.nodes.node(1).ask(&take) == "STORED");
    warm.nodes.kill(0);
    sleep(Duration::from_secs(3));
    warm.start(0);
    warm.await_settled();
    assert_eq!(warm.nodes.node(1).ask(&take), "NOT_STORED");
    assert_eq!(warm.nodes.node(1).connect().get(&lock).as_deref(), Some("x"));
    assert_eq!(warm.count_lost(1, &writers), 0);
}
