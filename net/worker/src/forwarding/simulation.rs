//! A proxy in the zone of a replica, with the router, the frames and the sequences that ship.
//!
//! Goal: commands keep their order under all faults, values stay off the network, a pipeline takes
//! few round trips, and a deadline holds. Time is simulated, in steps of a millisecond.

mod node;
mod world;

use ringcache_protocol::forward::ForwardError;
use ringcache_protocol::forward::PrimaryNeed::{Confirmation, Execution, Nothing};

use node::ROUND_TRIP;
use world::World;

#[test]
fn a_hot_key_that_changes_and_expires_rarely_leaves_its_node() {
    for (lag, zone) in ["0", "100ms", "2s"].map(|lag| [(lag, None), (lag, Some("far"))]).concat() {
        for need in [Nothing, Confirmation, Execution] {
            let mut world = World::new(1, zone, &[("read-lag", lag)]);
            for round in 1..5 {
                world.store(0, Some((round, 100_000)));
                for step in 0..100 {
                    if step == 97 && round % 2 == 1 {
                        world.store(0, None);
                    }
                    world.read(0, need);
                    world.run(30);
                }
            }
            let share = (world.nodes[0].sent_bytes + world.nodes[1].sent_bytes) / 400_000;
            assert!(share < 5, "{share} % for {need:?} with a lag of {lag} in {zone:?}");
        }
    }
}

#[test]
fn the_newest_values_come_from_the_own_zone_unless_its_replica_is_behind() {
    for (lag, need) in
        [("0", Nothing), ("0", Confirmation), ("1s", Confirmation), ("1s", Execution)]
    {
        let mut world = World::new(1, Some("near"), &[("read-lag", lag)]);
        for (version, key) in (1..4).flat_map(|version| (0..100).map(move |key| (version, key))) {
            world.store(key, Some((version, 10_000)));
            if key == 7 {
                world.nodes[1].records.insert(key, (version - 1, 10_000));
            }
            world.read(key, need);
            world.finish();
            assert_eq!(world.commands.last().unwrap().outcome, Some(Ok(version)));
        }
        let share = world.nodes[0].sent_bytes / 30_000;
        assert!(share < 5, "{share} % for {need:?} with a lag of {lag}");
    }
}

#[test]
fn a_pipeline_takes_at_most_three_round_trips() {
    for (keys, writes) in [1, 3, 100].map(|keys| [0, 50, 100].map(|writes| (keys, writes))).concat()
    {
        let mut world = World::new(1, None, &[]);
        (0..50).for_each(|_| world.any_command(keys, writes, 10));
        world.run(1);
        (0..50).for_each(|_| world.any_command(keys, writes, 10));
        assert!(world.finish() <= 3 * ROUND_TRIP, "{keys} keys, {writes} % writes");
        assert_eq!(world.assert_order(), 100);
    }
}

#[test]
fn pipelines_keep_their_order_under_random_faults() {
    for seed in 0..60 {
        let zone = [None, Some("near"), Some("far")][seed as usize % 3];
        let wait = ["1500ms", "30ms"][seed as usize % 2];
        let mut world = World::new(seed, zone, &[("read-wait", wait)]);
        world.has_faults = true;
        for _ in 0..100 {
            let (writes, bytes) =
                (world.random.below(3) * 30, [10, 2000, 40_000][world.random.below(3) as usize]);
            (0..world.random.below(12)).for_each(|_| world.any_command(2, writes, bytes));
            match world.random.below(20) {
                0 => world.swap_roles(),
                1 => world.lose_link(),
                _ => {}
            }
            let pause = world.random.below(8 * ROUND_TRIP);
            world.run(pause);
        }
        world.finish();
        assert!(world.assert_order() > 100, "seed {seed}");
    }
}

#[test]
fn a_proxy_answers_within_twice_its_deadline() {
    for is_silent in [true, false] {
        let mut world = World::new(1, Some("near"), &[("read-wait", "100ms")]);
        (world.nodes[0].hangs, world.nodes[0].serves) = (is_silent, is_silent);
        for _ in 0..400 {
            (0..5).for_each(|_| world.any_command(4, 50, 10));
            world.run(7);
        }
        world.finish();
        assert!(world.commands.iter().all(|it| it.ended_at <= it.began_at + 200));
        world.nodes[0].hangs = false;
        world.run(ROUND_TRIP);
        assert_eq!(world.assert_order(), 0);
        assert!(
            !is_silent
                || world.commands.iter().any(|it| it.outcome == Some(Err(ForwardError::InDoubt)))
        );
    }
}

#[test]
fn keys_that_miss_once_leave_nothing() {
    let mut world = World::new(1, Some("near"), &[]);
    for first in (0..20_000).step_by(200) {
        (first..first + 200).for_each(|key| world.read(key, Confirmation));
        world.finish();
    }
    assert_eq!(world.router.copy_bytes(), 0);
}
