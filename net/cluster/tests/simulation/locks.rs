//! Locks under random faults and changes of their settings.
//!
//! `clients` send requests, `workers` execute them on `records`, and the `oracle` checks the
//! answers. `scenarios` has single faults.

pub mod clients;
pub mod oracle;
pub mod records;
mod scenarios;
pub mod workers;

use std::sync::Mutex;

use ringcache_cluster::locks::{FLOOR_MAX, LockRules};
use ringcache_cluster::{SettingsRequest, Topology, settings};

use crate::cluster::random_options;
use crate::machine::{MS, Micros};
use crate::random::Random;
use crate::records::KEYS;
use crate::restart_faults::RESTART_WAIT;
use crate::scenarios::newest;
use crate::store::with_store;
use crate::world::{World, WorldOptions};

/// The name of all simulated locks, which differ in their slots.
const KEY: &[u8] = b"lock:job";
/// This test runs one seed for this number of seeds of the others.
const SEED_DIVISOR: u64 = 5;
/// The highest `lock-ttl-max`. With longer locks, most slots would be quiet for a whole run.
const TTL_MAX: u64 = 4;
/// After a cluster has healed, every lock is granted within this time.
const GRANT_TIME: Micros = 30_000 * MS;

/// Goal: no lock has two owners, tokens grow, no slot is quiet needlessly, and all locks are
/// granted after the last fault. `RINGCACHE_CLUSTER_SEEDS=100000` runs 20,000 seeds.
#[test]
fn locks_hold_under_random_faults() {
    let totals = Mutex::new([0; 5]);
    crate::run_share_of_seeds(200, SEED_DIVISOR, |seed| {
        let mut random = Random(!seed);
        let options = options_with_locks(&mut random);
        let options = if seed % 3 == 2 { with_store(options) } else { options };
        let mut world = World::new(random.next(), options);
        world.trace(format_args!("{:?}", world.options));
        world.start_lock_clients();
        world.start_in_any_order();
        world.await_healing();
        world.disturb_locks();
        world.end_faults();
        world.await_healing();
        (world.options.loss, world.options.late) = (0, 0);
        world.await_grants();
        world.disturb_all_locks();
        world.end_faults();
        world.await_healing();
        world.await_grants();
        world.await_good_verdicts();
        let (locks, oracle) = (&world.lock_oracle, &world.oracle);
        let grants = locks.grants.iter().sum();
        let counts = [grants, locks.renewals, locks.quiet_periods, oracle.failovers, oracle.moves];
        let mut totals = totals.lock().expect("no panic with the lock");
        totals.iter_mut().zip(counts).for_each(|(total, count)| *total += count);
    });
    let [grants, renewals, quiet, primaries, moves] =
        totals.into_inner().expect("no panic with the lock");
    println!("{grants} grants, {renewals} renewals, {quiet} quiet periods");
    println!("{primaries} new primaries, {moves} completed moves");
}

fn options_with_locks(random: &mut Random) -> WorldOptions {
    let mut options = random_options(random);
    let ttl_max = (1 + random.below(TTL_MAX)).to_string();
    for (name, value) in
        [("lock-prefix", "lock:"), ("lock-ttl-max", &ttl_max), ("restart-wait", RESTART_WAIT)]
    {
        settings::set(&mut options.settings, name, value).expect("valid");
    }
    settings::seed_lock_floor(&mut options.settings, *random.pick(&[0, 1_800_000_000, u64::MAX]));
    options
}

impl World {
    /// Runs `ringctl cluster set` at a machine. The request may be lost.
    fn request_setting(&mut self, at: usize, name: &str, value: &str) {
        self.trace(format_args!("set {name} {value} at {at}"));
        let now = self.machines[at].clock(self.now);
        let Some(process) = &mut self.machines[at].process else { return };
        let Some(known) = process.node.topology() else { return };
        let mut wanted = Topology::clone(known);
        settings::set(&mut wanted.settings, name, value).expect("valid");
        process.node.request_settings(SettingsRequest::of(wanted), now).expect("no format is new");
    }

    /// Whether the keys of the clients are locks.
    fn has_locks(&self) -> bool {
        LockRules::of(&newest(self).settings).is_some_and(|rules| rules.covers(KEY))
    }

    fn request_random_setting(&mut self, at: usize) {
        let (name, value) = match self.random.index(10) {
            0..3 => ("replication-mode", self.random.pick(&["async", "semi-sync"]).to_string()),
            3..6 => ("lock-ttl-max", (1 + self.random.below(TTL_MAX)).to_string()),
            6 => ("lock-floor", self.random.below(FLOOR_MAX).to_string()),
            _ => ("lock-prefix", self.random.pick(&["off", "b:", "lock:,b:", "lo,c:"]).to_string()),
        };
        self.request_setting(at, name, &value);
    }

    /// Runs for ten seconds, with few faults or with many that overlap.
    fn disturb_locks(&mut self) {
        let fault_share = *self.random.pick(&[15, 30, 100]);
        for _ in 0..1_000 {
            let pause = self.random.below(20 * MS);
            self.run_for(pause);
            if let Some(victim) = self.choose_victim().filter(|_| self.random.percent(fault_share))
            {
                match self.random.percent(20) {
                    true => self.inject_restart(victim),
                    false => self.inject_fault(victim),
                }
            }
            let at = self.random.index(self.machines.len());
            match self.random.index(1_000) {
                0 => self.request_random_setting(at),
                1..20 => self.move_slots(),
                20..40 => self.start_if_stopped(at),
                40..50 if !self.has_locks() => {
                    self.request_setting(at, "lock-prefix", "lock:");
                }
                _ => {}
            }
        }
    }

    /// One event that affects a whole cluster in which locks are held.
    fn disturb_all_locks(&mut self) {
        let (at, kind) = (self.random.index(self.machines.len()), self.random.index(6));
        self.trace(format_args!("cluster fault {kind} at {at}"));
        match kind {
            0 => (0..self.machines.len()).for_each(|at| self.crash(at)),
            1 => self.stop_cluster(at),
            2 => self.recover_outdated(at),
            _ => {
                self.request_random_setting(at);
                let pause = self.random.below(3_000 * MS);
                self.run_for(pause);
                self.owners(0).into_iter().for_each(|at| self.inject_fault(at));
                self.run_for(1_000 * MS);
            }
        }
    }

    /// A node misses moves and failovers. Then the other voters are lost, or the store's key, and
    /// an operator recovers the cluster at that node.
    fn recover_outdated(&mut self, survivor: usize) {
        let mut voters = self.live_voters();
        self.isolate(survivor, 60_000 * MS, true, true);
        self.move_slots();
        let pause = self.random.below(4_000 * MS);
        self.run_for(pause);
        if self.options.listed == 0 {
            self.store.put(None);
            self.cuts.clear();
        } else {
            // Nodes without a voter file must find the survivor, or they form another cluster.
            self.options.listed = self.machines.len();
            voters.extend(self.live_voters());
            for at in voters.into_iter().filter(|at| *at != survivor) {
                self.crash(at);
                self.machines[at].disk = None;
            }
        }
        self.run_for(600 * MS);
        let result = self.recover(survivor);
        self.trace(format_args!("recover at {survivor}: {result:?}"));
        self.run_for(50 * MS);
    }

    /// Waits until locks are on, and each has been granted again.
    fn await_grants(&mut self) {
        let (before, end) = (self.lock_oracle.grants, self.now + GRANT_TIME);
        while let Some(key) = (0..KEYS).find(|key| self.lock_oracle.grants[*key] == before[*key]) {
            assert!(self.now < end, "lock {key} is not granted");
            if !self.has_locks() {
                self.request_setting(0, "lock-prefix", "lock:");
            }
            self.start_exited();
            self.run_for(100 * MS);
        }
    }
}
