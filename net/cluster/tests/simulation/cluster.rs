//! Whole clusters under random faults: a storm of short ones, then some that last.

use std::sync::Mutex;
use std::time::Duration;

use ringcache_cluster::{Settings, WithoutMajority, settings};

use crate::machine::MS;
use crate::network::Links;
use crate::random::Random;
use crate::records::KEYS;
use crate::restart_faults::RESTART_WAIT;
use crate::world::{World, WorldOptions};

pub fn random_options(random: &mut Random) -> WorldOptions {
    let machines = 1 + random.index(7);
    let mut settings = Settings {
        replicas: random.index(3) as u8,
        is_semi_sync: random.percent(50),
        without_majority: [WithoutMajority::Serve, WithoutMajority::Stop][random.index(2)],
        copy_timeout: Duration::from_secs(2),
        settling_time: Duration::from_millis(500),
        ..Settings::default()
    };
    // Short timeouts reach more states. The default ones show whether healing depends on them.
    if random.percent(50) {
        settings.voter_timeout = Duration::from_secs(2);
        settings.removal_timeout = Duration::from_secs(4);
    }
    WorldOptions {
        machines,
        keeps_always: false,
        nodes_per_host: 1 + random.index(2),
        zones: [0, 0, 2, 3][random.index(4)],
        listed: 1 + random.index(machines.min(3)),
        shared_name: None,
        settings,
        loss: [0, 1, 5][random.index(3)],
        late: [0, 2, 25][random.index(3)],
    }
}

/// Goal: no guarantee of section 2 breaks, no records are lost needlessly, the status tells the
/// truth, and the cluster heals without an operator. One seed in three uses an external store, and
/// one in three restarts nodes with their records.
#[test]
fn clusters_survive_random_faults() {
    let totals = Mutex::new([0; 4]);
    crate::run_seeds(200, |seed| {
        let mut random = Random(seed);
        let mut options = random_options(&mut random);
        let has_restarts = seed / 6 % 3 == 1;
        if has_restarts {
            options.keeps_always = seed / 18 % 2 == 1;
            settings::set(&mut options.settings, "restart-wait", RESTART_WAIT).expect("valid");
        }
        let options = if seed % 3 == 2 { crate::store::with_store(options) } else { options };
        let mut world = World::new(random.next(), options);
        world.trace(format_args!("{:?}", world.options));
        world.confuse_names();
        world.start_in_any_order();
        world.await_healing();
        if seed % 7 == 3 {
            world.links =
                Links { distance: world.random.next() % (200 * MS), entry_time: Some(MS) };
        }
        world.storm(seed % 2 == 1, has_restarts);
        world.end_faults();
        world.await_healing();
        (world.options.loss, world.options.late) = (0, 0);
        if has_restarts {
            world.restart_without_loss();
        } else {
            world.lasting_fault();
        }
        world.end_faults();
        world.await_healing();
        (0..KEYS).for_each(|key| world.use_key(key));
        world.await_good_verdicts();
        assert!(world.machines.iter().all(|machine| machine.twin.is_none()));
        let oracle = &world.oracle;
        let counts = [oracle.failovers, oracle.moves, oracle.cancelled_moves, oracle.resumed];
        let mut totals = totals.lock().expect("no panic with the lock");
        totals.iter_mut().zip(counts).for_each(|(total, count)| *total += count);
    });
    let [primaries, moves, cancelled, resumed] =
        totals.into_inner().expect("no panic with the lock");
    println!("{primaries} new primaries, {moves} completed moves, {cancelled} cancelled moves");
    println!("{resumed} accepted claims");
}

/// Goal: no write is confirmed with fewer copies than `min-replicas`, also not one that waits
/// while the in-sync set shrinks.
#[test]
fn writes_have_min_replicas_despite_random_faults() {
    for seed in 0..12 {
        let mut random = Random(seed);
        let mut options =
            WorldOptions { machines: 3 + random.index(3), ..random_options(&mut random) };
        let settings = &mut options.settings;
        (settings.replicas, settings.is_semi_sync) = (1 + random.index(2) as u8, true);
        settings.min_replicas = settings.replicas;
        let mut world = World::new(random.next(), options);
        world.start_in_any_order();
        world.await_healing();
        world.storm(false, false);
        assert!(world.oracle.writes > 0, "seed {seed}");
    }
}

impl World {
    /// Some nodes announce an address instead of their listed name, which may resolve late.
    fn confuse_names(&mut self) {
        for at in 0..self.machines.len() {
            if self.random.percent(20) {
                self.move_away(at);
                self.machines[at].nameless_until = self.random.next() % (1_000 * MS);
            }
        }
    }

    /// Runs for ten seconds, with about 30 faults that overlap.
    pub fn storm(&mut self, with_moves: bool, has_restarts: bool) {
        for _ in 0..1_000 {
            let pause = self.random.next() % (20 * MS);
            self.run_for(pause);
            let key = self.random.index(KEYS);
            self.use_key(key);
            if let Some(victim) = self.choose_victim() {
                match has_restarts && self.random.percent(50) {
                    true => self.inject_restart(victim),
                    false => self.inject_fault(victim),
                }
            }
            if with_moves && self.random.percent(3) {
                self.move_slots();
            }
            if self.random.percent(2) {
                let at = self.random.index(self.machines.len());
                self.start_if_stopped(at);
            }
        }
    }

    /// Any machine, or one that takes part in a hand-over: hand-overs last only milliseconds, so
    /// random faults would rarely hit one.
    pub fn choose_victim(&mut self) -> Option<usize> {
        let is_moving = self.oracle.newest().is_some_and(|topology| !topology.handovers.is_empty());
        if !self.random.percent(if is_moving { 6 } else { 2 }) {
            return None;
        }
        let owners: Vec<usize> = (0..KEYS).flat_map(|key| self.owners(key)).collect();
        let is_targeted = self.random.percent(50) && !owners.is_empty();
        Some(if is_targeted {
            owners[self.random.index(owners.len())]
        } else {
            self.random.index(self.machines.len())
        })
    }
}
