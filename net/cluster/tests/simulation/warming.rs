//! Clients delete keys that the old servers still have, and nodes fetch the keys that they may
//! warm. A fetch that ends is a write for the `oracle`, so a hand-over must not lose it.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicUsize, Ordering};

use ringcache_cluster::{
    Intent, NodeId, PlacementCommand, SlotRange, WarmingReport, WithoutMajority,
};

use crate::cluster::random_options;
use crate::machine::{MS, Micros};
use crate::random::Random;
use crate::records::{KEYS, SLOTS_WITH_KEY};
use crate::scenarios::{both, newest, options, started};
use crate::world::World;

/// A cluster with its clients.
struct Warming {
    world: World,
    /// By key: the processes that have executed a delete, and so never fetch it.
    deleted_at: [BTreeSet<NodeId>; KEYS],
    fetches: usize,
}

impl Warming {
    fn new(world: World) -> Self {
        Self { world, deleted_at: Default::default(), fetches: 0 }
    }

    fn delete(&mut self, key: usize) {
        let world = &mut self.world;
        for at in world.owners(key) {
            let process = world.machines[at].process.as_ref().expect("an owner is alive");
            let (id, epoch) = (process.id, process.epoch());
            if world.machines[at].has_running_workers(world.now) && world.guarantees_apply(epoch) {
                let process = world.machines[at].process.as_mut().expect("an owner is alive");
                process.node.report_warming(WarmingReport { has_writes: true, ..<_>::default() });
                self.deleted_at[key].insert(id);
                world.read_and_write(at, key, epoch);
            }
        }
    }

    /// The machines at which a fetch of the key would store its value now.
    fn warmers(&self, key: usize) -> Vec<usize> {
        let (machines, now) = (&self.world.machines, self.world.now);
        let warms = |at: &usize| {
            let machine = &machines[*at];
            machine.process.as_ref().is_some_and(|process| {
                machine.has_running_workers(now)
                    && process.has_lease(machine.clock(now))
                    && process
                        .node
                        .warmable_slots()
                        .is_some_and(|it| it.contains(SLOTS_WITH_KEY[key]))
                    && !self.deleted_at[key].contains(&process.id)
            })
        };
        (0..machines.len()).filter(warms).collect()
    }

    /// The reply of the old servers arrives at every node, because each may have served the key
    /// when it asked.
    fn end_fetches(&mut self, key: usize) {
        for at in self.warmers(key) {
            let epoch = self.world.machines[at].process.as_ref().expect("it runs").epoch();
            let has_returned =
                self.world.guarantees_apply(epoch) && !self.deleted_at[key].is_empty();
            assert!(!has_returned, "machine {at} has fetched the deleted key {key}");
            self.world.read_and_write(at, key, epoch);
            self.fetches += 1;
        }
    }

    /// Ends a fetch of key 0 every 2 ms. The simulated links could not carry many more.
    fn fetch_for(&mut self, time: Micros) {
        for _ in 0..time.div_ceil(2 * MS) {
            self.end_fetches(0);
            self.world.run_for(2 * MS);
        }
    }

    /// Moves the slot of key 0 to the group that has the other key, while fetches end.
    fn move_first_key(&mut self, other: usize) {
        let target = self.world.owners(other)[0];
        let slots = SlotRange { first: 0, count: 1 };
        self.world.command(target, |node| PlacementCommand::Move(slots, node));
        let deadline = self.world.now + 15_000 * MS;
        while self.world.owners(0) != [target] {
            assert!(self.world.now < deadline, "the slot has not moved to machine {target}");
            self.fetch_for(MS);
        }
        self.fetch_for(50 * MS);
    }
}

/// Goal: slots stay warmed when they move before the first write, and no fetch ends after a fence.
#[test]
fn warming_follows_hand_overs_until_the_first_write() {
    for options in both(options(4, 1, WithoutMajority::Serve)) {
        let mut warming = Warming::new(started(1, options));
        warming.move_first_key(KEYS - 1);
        assert_eq!(warming.warmers(0), warming.world.owners(0));
        let primary = warming.world.owners(0)[0];
        warming.world.announce(primary, Intent::Restart);
        warming.fetch_for(700 * MS);
        assert_ne!(warming.world.owners(0), [primary]);
        assert_eq!(warming.warmers(0), warming.world.owners(0));
        warming.world.announce(primary, Intent::Stay);
        warming.delete(0);
        warming.move_first_key(1);
        warming.move_first_key(KEYS - 1);
        assert!((1..KEYS).all(|key| warming.warmers(key).len() == 1), "the others have stayed");
    }
}

#[test]
fn warming_ends_with_a_failover() {
    for options in both(options(4, 1, WithoutMajority::Stop)) {
        let mut warming = Warming::new(started(2, options));
        let (primary, group) = (warming.world.owners(0)[0], newest(&warming.world).groups[0].id);
        warming.delete(0);
        warming.world.crash(primary);
        warming.fetch_for(2_000 * MS);
        assert_eq!(newest(&warming.world).slots.owner(0), Some(group));
        assert_eq!((warming.world.owners(1).len(), warming.warmers(1).len()), (1, 0));
        assert_eq!(warming.warmers(KEYS - 1).len(), 1);
    }
}

#[test]
fn warming_restores_no_deleted_key_under_random_faults() {
    let fetches = AtomicUsize::new(0);
    crate::run_seeds(24, |seed| {
        let mut random = Random(seed);
        let options = random_options(&mut random);
        let options = if seed % 3 == 2 { crate::store::with_store(options) } else { options };
        let mut warming = Warming::new(World::new(random.next(), options));
        warming.world.start_in_any_order();
        warming.world.await_healing();
        for _ in 0..600 {
            let world = &mut warming.world;
            let at = random.index(world.machines.len());
            match random.index(100) {
                0 => world.inject_fault(at),
                1..=3 => world.move_slots(),
                4..=5 => world.start_if_stopped(at),
                6 => warming.delete(random.index(KEYS)),
                _ => {}
            }
            warming.world.run_for(random.next() % (20 * MS));
            (0..KEYS).for_each(|key| warming.end_fetches(key));
        }
        warming.world.end_faults();
        warming.world.await_healing();
        (0..KEYS).for_each(|key| warming.end_fetches(key));
        (0..KEYS).for_each(|key| warming.world.use_key(key));
        fetches.fetch_add(warming.fetches, Ordering::Relaxed);
    });
    assert!(fetches.into_inner() > 0);
}
