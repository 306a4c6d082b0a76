//! Restarts that keep the records, each with its expected outcome and with both control planes.

use ringcache_cluster::{
    ClusterId, DropReason, FormatRange, NoClaim, PlacementCommand, SettingsRequest, SlotRange,
    StopError, Time, Topology, WithoutMajority, settings,
};

use crate::machine::MS;
use crate::operations::{filled, versions};
use crate::programs::Program;
use crate::records::{KEYS, SLOTS_WITH_KEY, SavedLog};
use crate::saving::MemoryFile;
use crate::scenarios::{both, is_served, newest, options};
use crate::world::{World, WorldOptions};

/// Filled clusters whose nodes have memory files.
fn clusters(machines: usize, replicas: u8) -> impl Iterator<Item = World> {
    let options =
        WorldOptions { listed: machines, ..options(machines, replicas, WithoutMajority::Serve) };
    both(options).into_iter().map(|options| filled(3, options).0)
}

/// Suspends a node, and returns a copy of its file.
pub fn save(world: &mut World, at: usize) -> MemoryFile {
    world.suspend(at);
    world.run_until(2_100 * MS, |world| world.machines[at].process.is_none());
    world.machines[at].memory_file.clone().expect("it has saved")
}

pub fn set_restart_wait(world: &mut World, at: usize, seconds: &str) {
    let now = world.machines[at].clock(world.now);
    let node = &mut world.machines[at].process.as_mut().expect("it runs").node;
    let mut wanted = Topology::clone(node.topology().expect("it has joined"));
    settings::set(&mut wanted.settings, "restart-wait", seconds).expect("a valid value");
    node.request_settings(SettingsRequest::of(wanted), now).expect("the format has risen");
}

fn start_all_but(world: &mut World, missing: usize) {
    (0..world.machines.len()).filter(|at| *at != missing).for_each(|at| world.start(at));
}

/// The machines of the primary and of the replica that have the first key.
pub fn first_group(world: &World) -> [usize; 2] {
    let group = newest(world).owner(0).expect("the slot has a group").clone();
    let nodes = [group.primary, *group.in_sync.first().expect("it has a replica")];
    nodes.map(|node| world.machine_of(node).expect("it runs"))
}

pub fn fate(world: &World, at: usize) -> Option<Result<(), DropReason>> {
    world.machines[at].process.as_ref().expect("it runs").fate_of_records
}

pub fn assert_nothing_is_lost(world: &mut World) {
    world.await_healing();
    assert_eq!(versions(world), world.oracle.written);
    world.await_good_verdicts();
}

#[track_caller]
pub fn assert_problem(world: &World, at: usize, kind: &str, text: &str) {
    let verdict = world.verdict(at);
    let is_named = verdict.problems.iter().any(|it| it.kind == kind && it.text.contains(text));
    assert!(is_named && verdict.restart_waits_for.is_some(), "{verdict:?}");
}

#[test]
fn a_suspended_primary_is_awaited_and_may_load_for_longer_than_all_timers() {
    for mut world in clusters(3, 0) {
        let (owner, other) = (world.owners(0)[0], (world.owners(0)[0] + 1) % 3);
        set_restart_wait(&mut world, other, "8");
        let file = save(&mut world, owner);
        world.write_for(7_000);
        assert_problem(&world, other, "primary_restarts", "is suspended");
        world.machines[owner].memory_file = Some(MemoryFile { load_time: 25_000 * MS, ..file });
        world.start(owner);
        world.write_for(24_000);
        assert_problem(&world, other, "primary_restarts", "is loading");
        assert_problem(&world, owner, "restarting", "is loading");
        assert_nothing_is_lost(&mut world);
    }
}

/// The leader hears the new process at the old address before it has loaded anything, and has
/// missed the announcement.
#[test]
fn a_claim_holds_a_group_whose_address_is_reused() {
    for mut world in clusters(3, 0) {
        let owner = world.owners(0)[0];
        world.isolate(owner, 1_000 * MS, true, true);
        let file = save(&mut world, owner);
        world.machines[owner].memory_file = Some(MemoryFile { load_time: 3_000 * MS, ..file });
        world.start(owner);
        assert_nothing_is_lost(&mut world);
    }
    for mut world in clusters(3, 0) {
        let owner = world.owners(0)[0];
        let process = world.machines[owner].process.as_mut().expect("it runs");
        let claim = process.node.leave_claim().expect("the format has risen");
        assert!(!process.node.served_slots().contains(0), "it serves after it has saved");
        let file = MemoryFile {
            claim,
            log: Some(process.records.save(Time::ZERO)),
            load_time: 3_000 * MS,
        };
        world.crash(owner);
        world.machines[owner].memory_file = Some(file);
        world.start(owner);
        assert_nothing_is_lost(&mut world);
    }
}

#[test]
fn a_claim_after_the_wait_is_refused() {
    for mut world in clusters(3, 0) {
        let owner = world.owners(0)[0];
        save(&mut world, owner);
        set_restart_wait(&mut world, (owner + 1) % 3, "0");
        world.run_until(6_000 * MS, is_served);
        world.write_for(200);
        world.machines[owner].memory_file.iter_mut().for_each(|it| it.load_time = 2_000 * MS);
        world.start(owner);
        world.write_for(1_900);
        let id = world.machines[owner].id().expect("it runs");
        assert!(newest(&world).is_up(id) && newest(&world).group_of(id).is_none(), "it has a role");
        world.write_for(12_000);
        assert_eq!(fate(&world, owner), Some(Err(DropReason::Replaced)));
        assert_nothing_is_lost(&mut world);
    }
}

/// Without usable records, the successor ends the wait at once. With older ones it stays outside,
/// until the operator starts it without them.
#[test]
fn files_that_are_missing_truncated_foreign_or_older_are_not_served() {
    for mut world in clusters(3, 0) {
        for fault in 0..5 {
            let owner = world.owners(0)[0];
            let older = save(&mut world, owner);
            world.start(owner);
            assert_nothing_is_lost(&mut world);
            world.write_for(200);
            let mut file = save(&mut world, owner);
            match fault {
                1 => file.log = None,
                2 => (file.claim.cluster, file.log) = (ClusterId(7), Some(SavedLog::default())),
                3 => file = older,
                _ => file.load_time = 1_000 * MS,
            }
            world.machines[owner].memory_file = (fault > 0).then_some(file);
            world.start(owner);
            if fault == 3 {
                world.run_for(2_500 * MS);
                assert!(!is_served(&world) && fate(&world, owner).is_none());
                world.crash(owner);
                world.machines[owner].memory_file = None;
                world.start(owner);
            }
            if fault == 4 {
                world.run_for(500 * MS);
                world.crash(owner);
                world.start(owner);
            }
            world.run_until(if fault == 4 { 6_000 * MS } else { 2_500 * MS }, is_served);
            assert_eq!(versions(&world)[0], 0, "fault {fault}");
            world.write_for(200);
            world.await_healing();
        }
    }
}

#[test]
fn a_copied_file_is_accepted_once() {
    for (mut world, pause) in [0, 1_000].into_iter().flat_map(|it| clusters(5, 0).zip([it; 2])) {
        let owner = world.owners(0)[0];
        let file = save(&mut world, owner);
        let other = (owner + 1) % 5;
        world.crash(other);
        world.machines[other].memory_file = Some(file);
        world.start(owner);
        world.write_for(pause);
        world.start(other);
        world.write_for(3_000);
        let mut fates = [fate(&world, owner), fate(&world, other)];
        fates.sort_by_key(|fate| *fate != Some(Ok(())));
        assert_eq!(fates, [Some(Ok(())), Some(Err(DropReason::Replaced))]);
        assert_eq!(versions(&world)[0], world.oracle.written[0]);
    }
}

/// Without replicas, the records are lost with the process that has resumed.
#[test]
fn a_file_is_not_used_again_after_a_crash() {
    for mut world in clusters(3, 0) {
        let owner = world.owners(0)[0];
        let file = save(&mut world, owner);
        world.start(owner);
        world.write_for(2_000);
        world.crash(owner);
        world.machines[owner].memory_file = Some(file);
        world.start(owner);
        world.run_until(3_000 * MS, is_served);
        assert_eq!(
            (fate(&world, owner), versions(&world)[0]),
            (Some(Err(DropReason::Replaced)), 0)
        );
    }
}

#[test]
fn a_replica_returns_to_its_group_but_never_serves_what_it_has_missed() {
    for mut world in clusters(6, 1) {
        let [primary, replica] = first_group(&world);
        save(&mut world, replica);
        world.write_for(500);
        world.start(replica);
        assert_nothing_is_lost(&mut world);
        assert_eq!(
            (first_group(&world), fate(&world, replica)),
            ([primary, replica], Some(Ok(())))
        );

        save(&mut world, replica);
        world.write_for(500);
        world.crash(primary);
        world.run_for(1_000 * MS);
        world.start(replica);
        world.run_until(7_000 * MS, is_served);
        assert_eq!(versions(&world)[0], 0);
    }
}

/// The move is committed after its source has saved.
#[test]
fn slots_that_moved_during_the_restart_are_neither_served_nor_kept() {
    for mut world in clusters(5, 0) {
        let leader = crate::scenarios::voters(&world)[0];
        let key = (0..KEYS).find(|key| world.owners(*key) != [leader]).expect("another owner");
        let (source, slot) = (world.owners(key)[0], SLOTS_WITH_KEY[key]);
        let slots = SlotRange::between(slot, slot + 1).expect("one slot");
        world.command(leader, |node| PlacementCommand::Move(slots, node));
        world.run_until(1_000 * MS, |world| world.owners(key).is_empty());
        world.machines[source].late_news_until = world.now + 500 * MS;
        world.machines[source].late_requests_until = world.now + 500 * MS;
        world.run_until(400 * MS, |world| world.owners(key) == [leader]);
        let process = world.machines[source].process.as_mut().expect("it runs");
        let claim = process.node.leave_claim().expect("the format has risen");
        assert_ne!(process.records.versions[key], 0);
        let file = MemoryFile { claim, log: Some(process.records.save(Time::ZERO)), load_time: 0 };
        world.crash(source);
        world.machines[source].memory_file = Some(file);
        world.write_for(600);
        world.start(source);
        assert_nothing_is_lost(&mut world);
        assert_eq!((world.owners(key), fate(&world, source)), (vec![leader], Some(Ok(()))));
    }
}

/// The first node waits for a majority for longer than `restart-wait`, and the last one starts
/// late. All have each other's addresses.
#[test]
fn a_stopped_cluster_returns_as_it_was() {
    for mut world in clusters(1, 0).chain(clusters(3, 0)).chain(clusters(6, 1)) {
        let (before, count) = (newest(&world), world.machines.len());
        set_restart_wait(&mut world, 0, "15");
        world.run_for(100 * MS);
        world.stop_cluster(0);
        let mut saved: Vec<_> =
            world.machines.iter_mut().map(|it| (it.disk.take(), it.memory_file.take())).collect();
        saved.rotate_left(1);
        for (machine, saved) in world.machines.iter_mut().zip(saved) {
            (machine.disk, machine.memory_file) = saved;
        }
        world.start(0);
        world.run_for(if world.options.listed > 0 { 20_000 * MS } else { 2_000 * MS });
        (1..count - 1).for_each(|at| world.start(at));
        world.run_for(8_000 * MS);
        world.start_stopped();
        assert_nothing_is_lost(&mut world);
        assert!((0..count).all(|at| fate(&world, at) == Some(Ok(()))));
        assert_eq!(newest(&world).slots, before.slots);
    }
}

#[test]
fn nodes_that_are_suspended_together_keep_their_records() {
    for mut world in clusters(3, 0).chain(clusters(4, 1)) {
        (0..world.machines.len()).for_each(|at| world.suspend(at));
        world.write_for(2_100);
        start_all_but(&mut world, 0);
        world.run_for(20_000 * MS);
        world.start(0);
        assert_nothing_is_lost(&mut world);
    }
}

/// The replica waits for the primary, which may have more, and takes over when that cannot return.
#[test]
fn a_stopped_replica_replaces_a_primary_that_is_lost() {
    for (mut world, returns) in [false, true].into_iter().flat_map(|it| clusters(6, 1).zip([it; 2]))
    {
        let [primary, replica] = first_group(&world);
        set_restart_wait(&mut world, 0, "10");
        world.run_for(100 * MS);
        world.stop_cluster(0);
        start_all_but(&mut world, primary);
        world.run_for(9_000 * MS);
        assert_eq!((world.owners(0), fate(&world, replica)), (vec![], None));
        let first = world.verdict(replica).problems.remove(0);
        assert!(
            first.kind == "cluster_stopped"
                && first.text.contains(&*world.machines[primary].address)
        );
        if returns {
            world.machines[primary].memory_file = None;
            world.start(primary);
        }
        world.run_until(if returns { 1_000 * MS } else { 5_000 * MS }, is_served);
        assert_eq!(world.owners(0), [replica]);
        assert_ne!(versions(&world)[0], 0);
        world.write_for(200);
        world.start_stopped();
        assert_nothing_is_lost(&mut world);
    }
}

/// A primary misses the order and keeps serving. It stops when it hears the others again.
#[test]
fn a_stop_that_misses_a_node_loses_nothing() {
    for mut world in clusters(6, 1) {
        let leader = crate::scenarios::voters(&world)[0];
        let missed = (0..KEYS).map(|key| world.owners(key)[0]).find(|at| *at != leader);
        let missed = missed.expect("another owner");
        world.isolate(missed, 8_000 * MS, true, true);
        assert_eq!(world.request_stop(leader, false), Ok(()));
        world.write_for(3_000);
        start_all_but(&mut world, missed);
        world.write_for(7_000);
        assert!(world.machines[missed].process.is_none(), "it has not stopped");
        assert_nothing_is_lost(&mut world);
    }
}

#[test]
fn a_stop_is_refused_if_it_would_lose_records() {
    for mut world in clusters(3, 0) {
        world.machines[1].process.as_mut().expect("it runs").node.set_memory_file(false);
        world.run_for(400 * MS);
        let address = world.machines[1].address.clone();
        assert_eq!(
            world.request_stop(0, false),
            Err(StopError::NoMemoryFile(vec![address.clone()]))
        );
        let file = save(&mut world, 1);
        world.machines[1].memory_file = Some(MemoryFile { load_time: 9_000 * MS, ..file.clone() });
        world.start(1);
        world.run_for(1_500 * MS);
        assert_eq!(world.request_stop(0, false), Err(StopError::Unsettled(vec![address])));
        assert_eq!(world.request_stop(1, true), Err(StopError::NoMajority));
        // It has not been decided, so the claim is passed on.
        assert_eq!(save(&mut world, 1).claim, file.claim);
        assert_nothing_is_lost(&mut world);
    }
}

#[test]
fn format_2_has_no_claims() {
    let mut world = World::new(1, options(3, 0, WithoutMajority::Serve));
    let mut program = Program::new(FormatRange::RELEASED);
    program.format_limit = Some(2);
    world.machines[2].program = Some(program);
    world.start_stopped();
    world.run_until(2_000 * MS, is_served);
    world.run_for(1_000 * MS);
    let refusal = world.request_stop(0, true).expect_err("the format is too old").to_string();
    assert!(refusal.contains("needs cluster format 3") && refusal.contains("host2:2"), "{refusal}");
    let node = &mut world.machines[0].process.as_mut().expect("it runs").node;
    assert_eq!(node.leave_claim(), Err(NoClaim::Format(2)));
}
