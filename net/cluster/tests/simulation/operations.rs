//! Ordinary operations on real networks: nodes that return, move, lose their directories or leave,
//! and links that break one at a time.

use ringcache_cluster::{PlacementCommand, SharedName, WaitReason, WithoutMajority};

use crate::machine::MS;
use crate::random::Random;
use crate::records::KEYS;
use crate::scenarios::{both, is_served, newest, options, started, voters};
use crate::world::{World, WorldOptions};

/// The layout of the manual: two nodes on each of three machines, with one replica.
pub fn three_machines() -> WorldOptions {
    WorldOptions { nodes_per_host: 2, listed: 6, ..options(6, 1, WithoutMajority::Serve) }
}

/// The version of each key at its primary.
pub fn versions(world: &World) -> Vec<u64> {
    let version = |key| {
        let process = world.machines[*world.owners(key).first()?].process.as_ref()?;
        Some(process.records.versions[key])
    };
    (0..KEYS).map(|key| version(key).unwrap_or(0)).collect()
}

/// A running cluster in which every key has a value that its replicas have too.
pub fn filled(seed: u64, options: WorldOptions) -> (World, Vec<u64>) {
    let mut world = started(seed, options);
    world.write_for(200);
    world.run_for(200 * MS);
    let written = versions(&world);
    assert!(!written.contains(&0));
    (world, written)
}

/// Goal: a primary is not marked as down because it had no majority while the only voter was away.
#[test]
fn a_primary_is_not_disturbed_by_the_return_of_its_replica() {
    for seed in 0..10 {
        let (mut world, written) = filled(seed, options(2, 1, WithoutMajority::Serve));
        let primary = world.owners(0)[0];
        let id = world.machines[primary].id().expect("it runs");
        let term = newest(&world).node(id).expect("a member").term;
        world.crash(1 - primary);
        world.run_for(seed * 300 * MS);
        world.start(1 - primary);
        world.await_healing();
        assert_eq!(versions(&world), written);
        assert_eq!(newest(&world).node(id).map(|node| node.term), Some(term));
    }
}

/// The replica dies just before it is promoted, and the primary was only cut off.
#[test]
fn a_failover_to_a_dead_replica_loses_nothing() {
    let (mut world, written) = filled(1, options(5, 1, WithoutMajority::Serve));
    let group = newest(&world).groups[0].clone();
    let [primary, replica] = [group.primary, *group.in_sync.first().expect("it has one")]
        .map(|node| world.machine_of(node).expect("it runs"));
    world.isolate(primary, 2_000 * MS, true, true);
    world.run_for(350 * MS);
    world.crash(replica);
    world.run_until(1_000 * MS, |world| newest(world).groups[0].primary != group.primary);
    world.run_for(10_000 * MS);
    assert_eq!(versions(&world), written);
}

/// Goal: whichever link breaks, writes are confirmed again, and no replica that lacks them stays in
/// sync.
#[test]
fn one_broken_link_stops_no_writes() {
    for (is_semi_sync, link) in
        [true, false].map(|it| [(it, [0, 1]), (it, [0, 2]), (it, [1, 2])]).concat()
    {
        let mut options = three_machines();
        options.settings.is_semi_sync = is_semi_sync;
        filled(2, options).0.keep_link_broken(link[0], link[1]);
    }
}

/// The machine with one voter then reaches only two of five, but the other side has a majority.
#[test]
fn a_broken_link_and_a_crash_lose_no_records() {
    for (options, victim) in
        both(three_machines()).into_iter().flat_map(|it| (0..6).map(move |at| (it.clone(), at)))
    {
        let (mut world, written) = filled(15, options);
        let host = world.host_of(victim);
        world.break_link((host + 1) % 3, (host + 2) % 3, 15_000 * MS);
        world.run_for(2_000 * MS);
        let topology = newest(&world);
        let led = world.machines[victim].id().and_then(|node| topology.led_by(node));
        assert!(led.is_none_or(|group| !group.in_sync.is_empty()));
        assert!(topology.groups.iter().any(|it| it.in_sync.is_empty()), "an idle replica stays");
        world.crash(victim);
        world.run_for(15_000 * MS);
        assert_eq!(versions(&world), written, "machine {victim} has crashed");
    }
}

#[test]
fn all_nodes_return_at_new_addresses() {
    let mut world = started(3, WorldOptions { listed: 1, ..options(7, 1, WithoutMajority::Stop) });
    // The only listed node does not vote, so it must introduce the voters to each other.
    world.stop(0);
    world.start(0);
    world.await_healing();
    assert!(!voters(&world).contains(&0));
    (0..7).for_each(|at| world.move_away(at));
    world.start_stopped();
    world.await_healing();
}

#[test]
fn running_nodes_keep_their_roles_at_new_addresses() {
    let (mut world, written) = filled(4, options(3, 0, WithoutMajority::Stop));
    let before = newest(&world);
    for at in 0..3 {
        let (machine, now) = (&mut world.machines[at], world.now);
        machine.address = format!("dhcp:{at}").into();
        let (address, now) = (machine.address.clone(), machine.clock(now));
        machine.process.as_mut().expect("it runs").node.set_address(address, now);
        world.run_for(100 * MS);
        world.await_healing();
    }
    assert!(newest(&world).nodes.iter().all(|node| node.address.starts_with("dhcp")));
    assert_eq!((versions(&world), &newest(&world).groups), (written, &before.groups));
}

/// Goal: the next node can be replaced at once, without a wait for the old voter.
#[test]
fn a_node_without_its_directory_replaces_its_voter() {
    let mut world = started(5, options(4, 1, WithoutMajority::Serve));
    for at in voters(&world) {
        world.crash(at);
        world.machines[at].disk = None;
        world.start(at);
        world.run_for(1_500 * MS);
        assert_eq!((world.live_voters().len(), newest(&world).voters.len()), (3, 3));
    }
}

#[test]
fn a_quick_restart_of_a_machine_leaves_complete_groups() {
    for host in 0..3 {
        let (mut world, written) = filled(6, three_machines());
        world.on_host(host).into_iter().for_each(|at| world.crash(at));
        world.start_stopped();
        world.await_healing();
        assert_eq!((versions(&world), newest(&world).groups.len()), (written, 3));
    }
}

#[test]
fn stopped_nodes_make_room_for_a_restarted_one() {
    let mut world = started(7, options(3, 0, WithoutMajority::Serve));
    world.start_many_visitors(2);
    world.start(2);
    world.await_healing();
}

#[test]
fn a_drained_voter_leaves_while_another_node_is_down() {
    let mut world = started(8, options(4, 0, WithoutMajority::Serve));
    let down = (0..4).find(|at| !voters(&world).contains(at)).expect("one does not vote");
    let drained = voters(&world)[2];
    world.crash(down);
    world.run_for(7_000 * MS);
    world.command(drained, PlacementCommand::Drain);
    world.run_until(2_000 * MS, |world| !voters(world).contains(&drained));
}

#[test]
fn a_cluster_shrinks_to_one_node_without_a_drain() {
    let mut world = started(9, options(5, 0, WithoutMajority::Stop));
    (1..5).for_each(|at| world.stop(at));
    world.run_until(7_000 * MS, is_served);
}

#[test]
fn the_only_voter_waits_for_the_slow_disk_of_its_successor() {
    let mut world = started(9, options(2, 0, WithoutMajority::Serve));
    let voter = voters(&world)[0];
    let other = 1 - voter;
    world.crash(other);
    world.machines[other].last_sync = world.now + 2_000 * MS;
    world.start(other);
    world.run_for(1_500 * MS);
    world.stop(voter);
    assert_eq!(voters(&world), [other]);
}

/// The replicas of a blocked primary fall silent first, but they must stay in sync.
#[test]
fn a_replica_takes_over_from_blocked_workers() {
    let (mut world, written) = filled(10, three_machines());
    let primary = world.owners(0)[0];
    world.machines[primary].blocked_until = world.now + 10_000 * MS;
    world.run_for(2_000 * MS);
    assert_ne!(world.owners(0), [primary]);
    assert_eq!(versions(&world), written);
    world.await_healing();
}

#[test]
fn a_node_with_a_copied_directory_never_votes() {
    let mut world = World::new(11, options(4, 0, WithoutMajority::Serve));
    (0..3).for_each(|at| world.start(at));
    world.run_for(2_000 * MS);
    let before = newest(&world);
    world.machines[3].disk = world.machines[1].disk.clone();
    world.start(3);
    world.run_for(3_000 * MS);
    assert_eq!(world.machines[3].twin.as_ref(), Some(&world.machines[1].address));
    assert_eq!(newest(&world), before);
    world.crash(1);
    world.run_for(3_000 * MS);
    assert!(newest(&world).voters.iter().all(|voter| voter.address != world.machines[3].address));
}

#[test]
fn a_cluster_forms_when_the_names_of_its_nodes_resolve() {
    let mut world = World::new(12, options(3, 0, WithoutMajority::Serve));
    for at in 0..3 {
        world.move_away(at);
        world.machines[at].nameless_until = 8_000 * MS;
        world.start(at);
    }
    world.run_for(8_000 * MS);
    assert!(world.oracle.newest().is_none());
    world.run_until(1_000 * MS, is_served);
}

/// Nodes start one after the other, and each sees the addresses of their shared name late. With a
/// size, each may even see only itself for a long time.
#[test]
fn one_name_for_all_nodes_forms_one_cluster() {
    crate::run_seeds(40, |seed| {
        let mut random = Random(seed);
        let (count, has_size) = (2 + random.index(4), seed % 2 == 0);
        let shared_name = Some(SharedName { size: has_size.then_some(count) });
        let options = WorldOptions { shared_name, ..options(count, 0, WithoutMajority::Serve) };
        let mut world = World::new(seed, options);
        let mut draw = |limit| (0..count).map(|_| random.index(limit)).collect::<Vec<_>>();
        let (starts, delays) = (draw(80), draw(if has_size { 80 } else { 15 }));
        for step in 0..170 {
            for at in (0..count).filter(|at| starts[*at] <= step) {
                world.start_if_stopped(at);
                let is_seen = |other: &usize| *other == at || starts[*other] + delays[at] <= step;
                let seen = (0..count).filter(is_seen).map(|it| world.machines[it].address.clone());
                let (seen, now) = (seen.collect(), world.machines[at].clock(world.now));
                world.machines[at].process.as_mut().expect("it runs").node.set_resolved(seen, now);
            }
            world.run_for(100 * MS);
        }
        world.await_healing();
    });
}

#[test]
fn a_shared_name_with_too_few_addresses_says_so() {
    let shared_name = Some(SharedName { size: Some(3) });
    let options = WorldOptions { shared_name, ..options(1, 0, WithoutMajority::Serve) };
    let mut world = World::new(13, options);
    world.start(0);
    let (own, now) = (world.machines[0].address.clone(), world.machines[0].clock(0));
    let node = &mut world.machines[0].process.as_mut().expect("it runs").node;
    assert_eq!(node.wait_reason(now), Some(WaitReason::NoAddress));
    node.set_resolved(vec!["proxy:1".into()], now);
    assert_eq!(node.wait_reason(now), Some(WaitReason::NotIncluded(vec!["proxy:1".into()])));
    node.set_resolved(vec![own], now);
    assert_eq!(node.wait_reason(now), Some(WaitReason::TooFew(1, 3)));
}

/// Goal: a plan that waited for a majority is not committed after its reason has passed.
#[test]
fn a_group_is_not_given_up_for_the_time_without_a_majority() {
    for seed in 0..5 {
        let (mut world, written) = filled(seed, options(4, 0, WithoutMajority::Serve));
        let away = (0..4).find(|at| !voters(&world).contains(at)).expect("one does not vote");
        world.isolate(away, 9_000 * MS, true, true);
        world.run_for(2_000 * MS);
        voters(&world).into_iter().for_each(|at| world.isolate(at, 6_800 * MS, true, true));
        world.run_for(10_000 * MS);
        assert_eq!(versions(&world), written);
    }
}

#[test]
fn the_last_node_keeps_its_records_while_it_is_blocked() {
    let (mut world, written) = filled(14, options(1, 0, WithoutMajority::Serve));
    world.machines[0].blocked_until = world.now + 10_000 * MS;
    world.run_for(11_000 * MS);
    assert_eq!(versions(&world), written);
}
