//! Moves whose target loses a record of the copy. The oracle checks that no client notices.

use ringcache_cluster::verdict::ClusterVerdict;
use ringcache_cluster::{
    MoveDifference, PlacementCommand, SettingsRequest, SlotRange, Topology, WithoutMajority,
    settings,
};

use crate::machine::{MS, Process};
use crate::operations::{filled, versions};
use crate::records::KEYS;
use crate::scenarios::{newest, options};
use crate::world::World;

const MOVED: SlotRange = SlotRange { first: 0, count: 1 };

fn process(world: &mut World, at: usize) -> &mut Process {
    world.machines[at].process.as_mut().expect("it runs")
}

/// Moves the first key to a target whose next copies are faulty. Returns the target, and the
/// versions of all keys.
fn begin_move(seed: u64, faulty_copies: u32) -> (World, usize, Vec<u64>) {
    let (mut world, written) = filled(seed, options(6, 1, WithoutMajority::Serve));
    let target = world.owners(KEYS - 1)[0];
    process(&mut world, target).threads.faulty_copies = faulty_copies;
    world.command(target, |node| PlacementCommand::Move(MOVED, node));
    (world, target, written)
}

/// The number of nodes whose status names a difference.
fn reporting(world: &World) -> usize {
    let reports = world.machines.iter().filter(|machine| {
        let node = &machine.process.as_ref().expect("it runs").node;
        let verdict = ClusterVerdict::of(node, machine.clock(world.now));
        verdict.problems.iter().any(|problem| problem.kind == "move_differs")
    });
    reports.count()
}

#[test]
fn a_copy_that_differs_is_cancelled_and_repeated() {
    for seed in 0..3 {
        let (mut world, target, written) = begin_move(seed, 1);
        let source = world.owners(0);
        for _ in 0..1_000 {
            world.run_for(MS);
            assert_eq!(world.owners(0), source, "the slot is neither fenced nor moved");
        }
        assert!(newest(&world).handovers.is_empty());
        assert_eq!(reporting(&world), 6);
        world.run_until(15_000 * MS, |world| world.owners(0) == [target]);
        world.run_for(500 * MS);
        assert_eq!((versions(&world), reporting(&world)), (written, 0));
    }
}

#[test]
fn copies_end_after_three_differences_until_an_operator_acts() {
    let (mut world, target, written) = begin_move(3, u32::MAX);
    // The fourth hand-over begins after 70 s.
    world.run_for(75_000 * MS);
    let failures = u32::from(MoveDifference::FAILURES_MAX);
    assert_eq!(process(&mut world, target).threads.differences, failures);
    assert_eq!((versions(&world), reporting(&world)), (written, 6));
    assert!(newest(&world).handovers.is_empty());

    let mut wanted = Topology::clone(&newest(&world));
    settings::set(&mut wanted.settings, "verify-moves", "off").expect("a valid value");
    let now = world.machines[target].clock(world.now);
    let Process { node, threads, .. } = process(&mut world, target);
    threads.faulty_copies = 0;
    node.request_settings(SettingsRequest::of(wanted), now).expect("the format is new enough");
    world.run_until(2_000 * MS, |world| world.owners(0) == [target]);
    assert_eq!(reporting(&world), 0);
}
