//! A node that returns with its group's records is preferred to a spare, and to waiting.

use ringcache_cluster::{PlacementCommand, WithoutMajority};

use crate::machine::MS;
use crate::operations::{filled, versions};
use crate::restarts::{
    assert_nothing_is_lost, assert_problem, fate, first_group, save, set_restart_wait,
};
use crate::scenarios::{both, is_served, newest, options};
use crate::world::{World, WorldOptions};

/// Filled clusters with `--replicas 1 --keep always`.
fn clusters(machines: usize, is_semi_sync: bool, min_replicas: u8) -> impl Iterator<Item = World> {
    let usual = options(machines, 1, WithoutMajority::Serve);
    let mut options = WorldOptions { listed: machines, keeps_always: true, ..usual };
    (options.settings.is_semi_sync, options.settings.min_replicas) = (is_semi_sync, min_replicas);
    both(options).into_iter().map(|options| filled(3, options).0)
}

/// The running machines without a role.
fn spares(world: &World) -> Vec<usize> {
    let is_spare = |at: &usize| {
        world.machines[*at].id().is_some_and(|it| newest(world).group_of(it).is_none())
    };
    (0..world.machines.len()).filter(is_spare).collect()
}

#[test]
fn a_rolling_restart_gives_the_spare_no_role() {
    for mut world in clusters(3, false, 0).chain(clusters(5, true, 0)) {
        let spare = spares(&world)[0];
        for at in (0..world.machines.len()).filter(|at| *at != spare) {
            save(&mut world, at);
            world.write_for(8_000);
            assert_eq!(spares(&world), [spare]);
            world.start(at);
            assert_nothing_is_lost(&mut world);
            assert_eq!((spares(&world), fate(&world, at)), (vec![spare], Some(Ok(()))));
        }
    }
}

#[test]
fn a_spare_replaces_a_stopped_replica_that_is_late_or_drained_or_needed_for_writes() {
    for cause in ["late", "drained", "needed"] {
        for mut world in clusters(3, true, u8::from(cause == "needed")) {
            let ([primary, replica], spare) = (first_group(&world), spares(&world)[0]);
            let id = world.machines[replica].id().expect("it runs");
            save(&mut world, replica);
            world.run_for(1_000 * MS);
            match cause {
                "late" => set_restart_wait(&mut world, primary, "2"),
                "drained" => world.command(primary, |_| PlacementCommand::Drain(id)),
                _ => {}
            }
            world.run_for(4_000 * MS);
            assert_eq!(first_group(&world), [primary, spare], "{cause}");
            assert!(newest(&world).group_of(id).is_none(), "{cause}");
        }
    }
}

#[test]
fn after_a_crash_a_spare_begins_to_copy_and_gives_way() {
    for mut world in clusters(3, true, 0).chain(clusters(5, false, 0)) {
        let ([primary, replica], spare) = (first_group(&world), spares(&world)[0]);
        world.write_for(2_000);
        world.run_for(200 * MS);
        world.links.entry_time = Some(500 * MS);
        world.kill_and_keep(replica);
        world.run_until(4_000 * MS, |world| spares(world).is_empty());
        world.start(replica);
        world.run_until(2_000 * MS, |world| spares(world) == [spare]);
        world.links.entry_time = None;
        assert_nothing_is_lost(&mut world);
        assert_eq!(
            (first_group(&world), fate(&world, replica)),
            ([primary, replica], Some(Ok(())))
        );
    }
}

#[test]
fn a_returned_replica_takes_over_only_if_it_has_every_acknowledged_write() {
    for mut world in clusters(6, true, 0).chain(clusters(6, false, 0)) {
        let [primary, replica] = first_group(&world);
        [primary, replica].into_iter().for_each(|at| world.kill_and_keep(at));
        world.run_for(2_000 * MS);
        world.start(replica);
        world.run_for(3_000 * MS);
        if world.options.settings.is_semi_sync {
            assert_eq!(world.owners(0), [replica]);
            assert_eq!(versions(&world), world.oracle.written);
        } else {
            assert!(!is_served(&world));
            let voter = crate::scenarios::voters(&world)[0];
            let address = &*world.machines[replica].address;
            assert_problem(&world, voter, "primary_restarts", &format!("{address} waits"));
            let mut problems = world.verdict(voter).problems.into_iter();
            assert!(!problems.any(|it| it.kind == "node_down" && it.text.contains(address)));
        }
        world.start(primary);
        assert_nothing_is_lost(&mut world);
    }
}
