//! Three machines with two nodes each that reboot, and lose their memory files.

use ringcache_cluster::{PlacementCommand, SettingsRequest, Topology, WithoutMajority, settings};

use crate::machine::MS;
use crate::operations::{filled, versions};
use crate::scenarios::{is_served, newest, options};
use crate::world::{World, WorldOptions};

const ORDERS: [[usize; 3]; 6] = [[0, 1, 2], [0, 2, 1], [1, 0, 2], [1, 2, 0], [2, 0, 1], [2, 1, 0]];

fn recommended(seed: u64) -> World {
    let usual = options(6, 1, WithoutMajority::Serve);
    filled(seed, WorldOptions { nodes_per_host: 2, keeps_always: true, listed: 6, ..usual }).0
}

fn cut_power(world: &mut World, host: usize) {
    for at in world.on_host(host) {
        world.crash(at);
        world.machines[at].memory_file = None;
    }
}

fn shut_down(world: &mut World, host: usize) {
    let nodes = world.on_host(host);
    nodes.iter().for_each(|at| world.suspend(*at));
    world.run_until(25_000 * MS, |world| {
        nodes.iter().all(|at| world.machines[*at].process.is_none())
    });
    cut_power(world, host);
}

fn assert_others_serve(world: &mut World, missing: usize) {
    let others = (0..6).filter(|at| at / 2 != missing);
    others.for_each(|at| world.start(at));
    world.run_until(12_000 * MS, is_served);
}

#[test]
fn any_two_machines_serve_after_a_shutdown_in_any_order() {
    // The longest pause exceeds the time after which a node is forgotten.
    for (order, seconds) in ORDERS.into_iter().zip([0, 1, 3, 15, 30, 650]) {
        for missing in 0..3 {
            let mut world = recommended(missing as u64);
            shut_down(&mut world, order[0]);
            world.run_for(seconds * 1_000 * MS);
            for host in &order[1..] {
                shut_down(&mut world, *host);
                world.run_for(seconds.min(30) * 1_000 * MS);
            }
            assert_others_serve(&mut world, missing);
        }
    }
}

#[test]
fn any_two_machines_serve_after_a_power_cut() {
    for seed in 0..6 {
        let mut world = recommended(seed);
        (0..3).for_each(|host| cut_power(&mut world, host));
        assert_others_serve(&mut world, seed as usize % 3);
    }
}

#[test]
fn saved_records_are_awaited_if_other_nodes_return_with_theirs() {
    let mut world = recommended(1);
    let written = versions(&world);
    (0..6).for_each(|at| world.kill_and_keep(at));
    (0..4).for_each(|at| world.start(at));
    world.run_for(30_000 * MS);
    world.start_stopped();
    world.await_healing();
    assert_eq!(versions(&world), written);
}

#[test]
fn a_machine_that_is_down_is_named_and_keeps_one_vote_until_it_is_drained() {
    let mut world = recommended(1);
    cut_power(&mut world, 2);
    world.run_for(700_000 * MS);
    let verdict = world.verdict(0);
    let text = "machine host2 is down, so 2 groups lack a replica, and 1 of 5 voters is missing";
    assert_eq!(verdict.grouped_problems()[0].text, text);
    assert_eq!(verdict.restart_waits_for.as_deref(), Some(text));
    let topology = newest(&world);
    for node in topology.nodes.iter().filter(|node| !node.is_up) {
        world.command(0, |_| PlacementCommand::Drain(node.id));
        world.run_for(2_000 * MS);
    }
    assert_eq!(newest(&world).voters.len(), 3);
}

#[test]
fn a_machine_without_a_quorum_suspects_its_own_network_too() {
    let mut world = recommended(1);
    for (host, is_suspected) in [(2, false), (1, true)] {
        cut_power(&mut world, host);
        world.run_for(5_000 * MS);
        let verdict = world.verdict(0);
        let advice = &verdict.grouped_problems()[0].advice;
        assert_eq!(advice.contains("this machine's network"), is_suspected, "{advice}");
    }
}

#[test]
fn a_retired_machine_is_forgotten_and_gets_no_role_when_it_returns() {
    let mut world = recommended(1);
    cut_power(&mut world, 2);
    world.run_for(2_000 * MS);
    let now = world.machines[0].clock(world.now);
    let node = &mut world.machines[0].process.as_mut().unwrap().node;
    let mut wanted = Topology::clone(node.topology().unwrap());
    settings::set(&mut wanted.settings, "retired-machines", "other,host2").unwrap();
    node.request_settings(SettingsRequest::of(wanted), now).unwrap();
    world.run_for(700_000 * MS);
    assert_eq!(newest(&world).nodes.len(), 4);
    world.start_stopped();
    world.run_for(30_000 * MS);
    let topology = newest(&world);
    for node in [4, 5].map(|at| world.machines[at].id().unwrap()) {
        assert!(topology.is_drained(node) && topology.group_of(node).is_none());
    }
}
