//! Single faults, and the guarantees of section 2 for each. Times are those of the simulated
//! clocks.

use std::sync::Arc;

use ringcache_cluster::{
    ClusterMessage, Effect, Intent, PlacementCommand, RecoveryError, Settings, SlotRange, Topology,
    WaitReason, WithoutMajority, host,
};

use crate::machine::{MS, Micros};
use crate::records::KEYS;
use crate::world::{World, WorldOptions};

pub fn options(machines: usize, replicas: u8, without_majority: WithoutMajority) -> WorldOptions {
    let settings = Settings { replicas, without_majority, ..Settings::default() };
    WorldOptions {
        machines,
        keeps_always: false,
        nodes_per_host: 1,
        zones: 0,
        shared_name: None,
        listed: machines.min(3),
        settings,
        loss: 0,
        late: 0,
    }
}

pub fn is_served(world: &World) -> bool {
    (0..KEYS).all(|key| world.owners(key).len() == 1)
}

/// The same cluster with either control plane.
pub fn both(options: WorldOptions) -> [WorldOptions; 2] {
    [options.clone(), crate::store::with_store(options)]
}

/// A cluster that has run for long enough to have its final shape.
pub fn started(seed: u64, options: WorldOptions) -> World {
    let mut world = World::new(seed, options);
    (0..world.machines.len()).for_each(|at| world.start(at));
    world.run_until(2_000 * MS, is_served);
    world.run_for(15_000 * MS);
    assert!(is_served(&world));
    world
}

pub fn newest(world: &World) -> Arc<Topology> {
    world.oracle.newest().expect("the cluster is formed").clone()
}

/// Machines of the voters, the leader's first.
pub fn voters(world: &World) -> Vec<usize> {
    let topology = newest(world);
    let mut voters = topology.voters.clone();
    voters.sort_by_key(|voter| voter.id != topology.leader);
    let machine = |address| world.machines.iter().position(|machine| machine.address == address);
    voters.into_iter().filter_map(|voter| machine(voter.address)).collect()
}

/// Goal: rules never undo each other's changes.
#[test]
fn healthy_cluster_is_quiet() {
    for (machines, replicas) in
        (1..=7).flat_map(|machines| (0..3).map(move |replicas| (machines, replicas)))
    {
        let options = WorldOptions {
            nodes_per_host: 2,
            ..options(machines, replicas, WithoutMajority::Stop)
        };
        for options in both(options) {
            let mut world = started(13, options);
            world.run_for(20_000 * MS);
            let epoch = newest(&world).epoch;
            world.run_for(20_000 * MS);
            assert_eq!(newest(&world).epoch, epoch, "{machines} machines with {replicas} replicas");
        }
    }
}

/// Longest time without an owner of the key after its primary has crashed, over 60 runs.
fn slowest_failover(without_majority: WithoutMajority, with_leader: bool) -> Micros {
    let failover = |(seed, options)| {
        let mut world = started(seed, options);
        let owner = world.owners(0)[0];
        if with_leader {
            world.crash(voters(&world)[0]);
        }
        world.crash(owner);
        world.run_until(3_000 * MS, |world| world.owners(0).len() == 1)
    };
    let options = both(options(5, 1, without_majority));
    let runs = (0..30).flat_map(|seed| options.clone().map(|options| (seed, options)));
    runs.map(failover).max().unwrap_or_default()
}

#[test]
fn failed_primary_is_replaced_within_its_time() {
    let serve = slowest_failover(WithoutMajority::Serve, false);
    let stop = slowest_failover(WithoutMajority::Stop, false);
    let stop_with_leader = slowest_failover(WithoutMajority::Stop, true);
    println!("serve: {serve} us, stop: {stop} us, stop, with the leader: {stop_with_leader} us");
    assert!(serve < 700 * MS && stop < 1_200 * MS && stop_with_leader < 1_300 * MS);
}

/// Without a majority, nothing changes. In `serve` mode the others continue, in `stop` mode
/// everything stops.
#[test]
fn lost_majority_stops_nodes_only_in_stop_mode() {
    for mode in [WithoutMajority::Serve, WithoutMajority::Stop] {
        let mut world = started(1, options(6, 1, mode));
        let epoch = newest(&world).epoch;
        voters(&world)[..3].iter().for_each(|at| world.crash(*at));
        let survivors: Vec<Vec<usize>> = (0..KEYS).map(|key| world.owners(key)).collect();
        world.run_for(600 * MS);
        let owners: Vec<Vec<usize>> = (0..KEYS).map(|key| world.owners(key)).collect();
        match mode {
            WithoutMajority::Serve => assert_eq!(owners, survivors),
            WithoutMajority::Stop => assert!(owners.iter().all(Vec::is_empty), "{owners:?}"),
        }
        world.run_for(10_000 * MS);
        assert_eq!(newest(&world).epoch, epoch);
    }
}

/// An operator gives up a majority that will never return. The cluster keeps its data and can
/// change again.
#[test]
fn lost_majority_is_recovered() {
    for mode in [WithoutMajority::Serve, WithoutMajority::Stop] {
        let mut world = started(14, options(6, 1, mode));
        // One of the listed nodes survives. Otherwise the others would form a second cluster.
        let survivor = voters(&world)[0];
        assert_eq!(world.recover(survivor), Err(RecoveryError::HasMajority));
        for at in voters(&world)[1..4].to_vec() {
            world.crash(at);
            world.machines[at].disk = None;
        }
        world.run_for(2_000 * MS);
        let cluster = newest(&world).cluster;
        assert_eq!(world.recover(survivor), Ok(()));
        world.run_until(10_000 * MS, is_served);
        (0..world.machines.len())
            .filter(|at| world.machines[*at].process.is_none())
            .collect::<Vec<_>>()
            .into_iter()
            .for_each(|at| world.start(at));
        world.run_until(10_000 * MS, |world| newest(world).voters.len() == 5 && is_served(world));
        assert_eq!(newest(&world).cluster, cluster);
    }
}

#[test]
fn isolated_primary_stops_before_it_is_replaced() {
    let modes = [WithoutMajority::Serve, WithoutMajority::Stop].map(|mode| options(5, 1, mode));
    for options in modes.into_iter().flat_map(both) {
        let mode = options.settings.without_majority;
        let mut world = started(2, options);
        let primary = world.owners(0)[0];
        world.isolate(primary, 3_000 * MS, true, true);
        world.run_for(550 * MS);
        assert_eq!(world.owners(0).is_empty(), mode == WithoutMajority::Stop);
        world.run_for(1_000 * MS);
        let successors = world.owners(0).into_iter().filter(|at| *at != primary).count();
        assert_eq!(successors, 1, "it was not replaced");
        world.run_for(2_000 * MS);
        assert!(!world.owners(0).contains(&primary), "it has returned and still serves");
    }
}

/// A node that is heard but hears nobody has no lease, so it must be replaced like a silent one. It
/// may return.
#[test]
fn deaf_primary_is_replaced() {
    let options = both(options(5, 1, WithoutMajority::Stop));
    for (seed, options) in (0..20).zip(options.into_iter().cycle()) {
        let mut world = started(seed, options);
        let primary = world.owners(0)[0];
        world.isolate(primary, 4_000 * MS, true, false);
        world.run_until(600 * MS, |world| world.owners(0).is_empty());
        world.run_until(1_000 * MS, |world| world.owners(0).len() == 1);
        assert_ne!(world.owners(0), [primary]);
        world.run_for(5_000 * MS);
        assert!(newest(&world).nodes.iter().all(|node| node.is_up), "it was not accepted again");
    }
}

/// Clients see a pause of some milliseconds when a primary shuts down cleanly.
#[test]
fn stopped_primary_hands_over_its_role() {
    for options in both(options(4, 1, WithoutMajority::Stop)) {
        let mut world = started(3, options);
        let primary = world.owners(0)[0];
        world.announce(primary, Intent::Restart);
        world.run_until(100 * MS, |world| !world.owners(0).contains(&primary));
        let pause = world.run_until(100 * MS, |world| world.owners(0).len() == 1);
        assert!(pause < 50 * MS, "nobody served for {pause} us");
    }
}

#[test]
fn drained_node_loses_all_roles() {
    let options = [0, 1].map(|replicas| options(4, replicas, WithoutMajority::Serve));
    for options in options.into_iter().flat_map(both) {
        let mut world = started(4, options);
        let node = world.machines[1].process.as_ref().expect("it runs").id;
        world.command(1, PlacementCommand::Drain);
        let is_free = |world: &World| {
            let topology = newest(world);
            let address = &world.machines[1].address;
            topology.group_of(node).is_none()
                && topology.voters.iter().all(|voter| voter.address != *address)
        };
        world.run_until(5_000 * MS, is_free);
        assert!(is_served(&world));
    }
}

/// A node without replicas that is restarted is not waited for: its slots are empty, but served.
#[test]
fn restarted_nodes_serve_again() {
    for options in both(options(3, 0, WithoutMajority::Stop)) {
        let mut world = started(5, options);
        world.crash(1);
        world.run_for(100 * MS);
        world.start(1);
        let time = world.run_until(2_000 * MS, is_served);
        assert!(time < 1_500 * MS, "{time} us");
        (0..3).for_each(|at| world.crash(at));
        (0..3).for_each(|at| world.start(at));
        world.run_until(10_000 * MS, is_served);
    }
}

/// In a pair with a replica, the only voter is on the replica, so either node may fail.
#[test]
fn pair_survives_either_node() {
    let options = both(options(2, 1, WithoutMajority::Serve));
    for (victim, options) in (0..2).flat_map(|at| options.clone().map(|options| (at, options))) {
        let mut world = started(6, options);
        assert_ne!(world.owners(0), voters(&world), "the voter is on the primary");
        world.crash(victim);
        world.run_until(1_000 * MS, |world| world.owners(0) == [1 - victim]);
    }
}

/// A leader that was suspended must not mistake the heartbeats that it missed for failures.
#[test]
fn suspended_leader_marks_nobody_down() {
    let options = both(options(5, 1, WithoutMajority::Serve));
    for (seed, options) in (0..20).zip(options.into_iter().cycle()) {
        let mut world = started(seed, options);
        let leader = voters(&world)[0];
        world.machines[leader].suspended_until = world.now + 2_000 * MS;
        world.run_for(3_000 * MS);
        let topology = newest(&world);
        assert!(topology.nodes.iter().all(|node| node.is_up), "{:?}", topology.nodes);
        let others =
            topology.nodes.iter().filter(|node| node.address != world.machines[leader].address);
        assert!(others.into_iter().all(|node| node.term < 20), "a healthy node was marked as down");
    }
}

/// The first listed node forms the cluster only when all others have answered. One that has lost
/// its disk joins again.
#[test]
fn cluster_is_formed_once() {
    let mut world = World::new(7, options(3, 0, WithoutMajority::Serve));
    (0..2).for_each(|at| world.start(at));
    world.run_for(2_000 * MS);
    assert!(world.oracle.newest().is_none(), "the third node was not asked");
    let now = world.machines[0].clock(world.now);
    let reason =
        world.machines[0].process.as_ref().and_then(|process| process.node.wait_reason(now));
    assert_eq!(reason, Some(WaitReason::Silent(world.machines[2].address.clone())));
    world.start(2);
    world.run_until(1_000 * MS, is_served);
    let cluster = newest(&world).cluster;
    world.crash(0);
    world.machines[0].disk = None;
    world.start(0);
    world.run_for(10_000 * MS);
    assert_eq!(newest(&world).cluster, cluster);
    assert!(is_served(&world));
}

#[test]
fn two_clusters_are_reported() {
    let first = started(8, options(1, 0, WithoutMajority::Serve));
    let mut second = started(9, options(1, 0, WithoutMajority::Serve));
    let (ours, theirs) = (newest(&second).cluster, newest(&first).cluster);
    let now = second.machines[0].clock(second.now);
    let node = &mut second.machines[0].process.as_mut().expect("it runs").node;
    node.receive(&"elsewhere:1".into(), ClusterMessage::Topology(newest(&first)), now);
    assert_eq!(node.take_effects(), [Effect::ForeignCluster { ours, theirs }]);
}

/// The largest cluster finds its shape, and its record stays within the limit.
#[test]
fn largest_cluster_forms() {
    let mut world =
        World::new(10, WorldOptions { nodes_per_host: 4, ..options(64, 1, WithoutMajority::Stop) });
    (0..64).for_each(|at| world.start(at));
    world.run_until(5_000 * MS, |world| {
        world.oracle.newest().is_some_and(|topology| topology.groups.len() == 32)
    });
    assert!(newest(&world).encode().len() < 8 * 1024);
}

/// A hand-over between two nodes that cannot reach each other neither stops the slots nor blocks
/// others.
#[test]
fn stuck_handover_is_cancelled() {
    for (to_source, to_target) in [(true, true), (false, true)] {
        let mut world = World::new(12, options(3, 0, WithoutMajority::Stop));
        world.options.listed = 2;
        (0..2).for_each(|at| world.start(at));
        world.run_until(2_000 * MS, is_served);
        let source = 1 - voters(&world)[0];
        if to_source {
            world.cuts.insert((2, source), Micros::MAX);
        }
        if to_target {
            world.cuts.insert((source, 2), Micros::MAX);
        }
        world.start(2);
        for _ in 0..600 {
            world.run_for(100 * MS);
            world.run_until(1_000 * MS, is_served);
        }
        assert!(
            (0..KEYS).any(|key| world.owners(key) == [2]),
            "the new node has received no slots"
        );
    }
}

/// Goal: a node that was drained and stopped does not count for the number of voters any more.
#[test]
fn nodes_are_drained_one_after_the_other() {
    for last_intent in [Intent::Stay, Intent::Exit] {
        let mut world = started(14, options(5, 0, WithoutMajority::Serve));
        for at in (1..5).rev() {
            world.command(at, PlacementCommand::Drain);
            world.run_for(3_000 * MS);
            assert!(!voters(&world).contains(&at) && newest(&world).groups.len() == at);
            world.announce(at, last_intent);
            world.run_for(20 * MS);
            world.crash(at);
            // A request that coincides with another change is void, and `ringctl` repeats it.
            world.run_for(20 * MS);
        }
        assert!(is_served(&world));
    }
}

/// Goal: the two nodes of a new machine do not replicate each other, and no slot is without a
/// replica while they are separated.
#[test]
fn a_new_machine_shares_its_groups() {
    let options =
        WorldOptions { nodes_per_host: 2, listed: 6, ..options(8, 1, WithoutMajority::Serve) };
    let mut world = World::new(15, options);
    (0..6).for_each(|at| world.start(at));
    world.run_until(2_000 * MS, is_served);
    (6..8).for_each(|at| world.start(at));
    for _ in 0..20_000 {
        world.run_for(MS);
        let topology = newest(&world);
        let host_of = |node| host(&topology.node(node).expect("a member").address);
        for group in topology.groups.iter().filter(|group| topology.slots.count(Some(group.id)) > 0)
        {
            assert!(group.in_sync.iter().any(|node| host_of(*node) != host_of(group.primary)));
        }
    }
    let topology = newest(&world);
    assert!(topology.groups.iter().all(|group| topology.slots.count(Some(group.id)) == 4096));
}

/// Goal: the other slots of the source are served during the whole hand-over.
#[test]
fn a_fence_stops_only_the_moving_slots() {
    let mut world = started(16, options(3, 0, WithoutMajority::Serve));
    let target = world.owners(KEYS - 1)[0];
    world.command(target, |node| PlacementCommand::Move(SlotRange { first: 0, count: 1 }, node));
    world.run_until(1_000 * MS, |world| {
        assert!((1..KEYS).all(|key| world.owners(key).len() == 1));
        world.owners(0) == [target]
    });
}

/// Goal: a primary that was suspended and replaced executes no request that it accepted before.
#[test]
fn a_request_does_not_outlive_the_lease() {
    let mut world = started(17, options(5, 1, WithoutMajority::Stop));
    let old = world.owners(0)[0];
    world.use_key(0);
    world.machines[old].suspended_until = world.now + 3_000 * MS;
    world.isolate(old, 4_000 * MS, true, true);
    world.run_for(2_000 * MS);
    assert!(world.owners(0).iter().any(|owner| *owner != old));
    world.use_key(0);
    world.run_for(2_000 * MS);
}

/// The stale reads in `serve` mode after a fault has hit the primary of a key for this time.
fn stale_reads(
    seed: u64,
    options: WorldOptions,
    fault: impl Fn(&mut World, usize, Micros),
) -> usize {
    let mut world = started(seed, options);
    let (old, time) = (world.owners(0)[0], (600 + seed * 100) * MS);
    fault(&mut world, old, time);
    for _ in 0..(time + 2_000 * MS) / MS {
        world.use_key(0);
        world.run_for(MS);
    }
    world.oracle.stale_reads
}

/// Goal: only a partition lets a replaced primary answer, and a pause does not.
#[test]
fn a_woken_primary_serves_no_stale_read() {
    let mut when_cut_off = 0;
    for seed in 0..12 {
        for options in both(options(5, 1, WithoutMajority::Serve)) {
            let suspend = |world: &mut World, at: usize, time| {
                world.machines[at].suspended_until = world.now + time;
            };
            assert_eq!(stale_reads(seed, options.clone(), suspend), 0, "seed {seed}");
            let cut_off = |world: &mut World, at, time| world.isolate(at, time, true, true);
            when_cut_off += stale_reads(seed, options, cut_off);
        }
    }
    assert!(when_cut_off > 0, "the oracle must see stale reads");
}

/// Goal: a pause does not turn the loss of a majority into an outage.
#[test]
fn a_woken_primary_continues_if_the_voters_stay_silent() {
    let mut world = started(3, options(5, 1, WithoutMajority::Serve));
    let owner = world.owners(0)[0];
    world.machines[owner].suspended_until = world.now + 2_000 * MS;
    (0..5).filter(|at| *at != owner).for_each(|at| world.crash(at));
    world.run_for(2_500 * MS);
    assert!(world.owners(0).is_empty());
    world.run_for(1_000 * MS);
    assert_eq!(world.owners(0), [owner]);
}

/// Goal: while the survivors notice the silence one after the other, none blames the network.
#[test]
fn a_dead_majority_never_looks_like_broken_links() {
    for (seed, machines) in (0..12).zip([4, 5, 7].into_iter().cycle()) {
        let mut world = started(seed, options(machines, 0, WithoutMajority::Serve));
        let dead = voters(&world).split_off(voters(&world).len() / 2);
        world.run_for(seed * 23 * MS);
        dead.iter().for_each(|at| world.crash(*at));
        for step in 0..=150 {
            for at in (0..machines).filter(|at| !dead.contains(at)) {
                let verdict = world.verdict(at);
                let down = verdict.nodes.iter().filter(|node| !node.is_working).count();
                let blames_link = verdict.problems.iter().any(|it| it.kind == "broken_link");
                assert!(!blames_link, "seed {seed}, step {step}: {verdict:?}");
                assert!(step < 150 || down == dead.len(), "seed {seed}: {verdict:?}");
            }
            world.run_for(10 * MS);
        }
    }
}
