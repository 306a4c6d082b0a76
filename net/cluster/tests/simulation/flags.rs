//! Flags as declarations of the settings.

use ringcache_cluster::verdict::ClusterVerdict;
use ringcache_cluster::{
    Declarations, Settings, SettingsRequest, Topology, WithoutMajority, settings,
};

use crate::machine::MS;
use crate::scenarios::{is_served, newest, options};
use crate::world::World;

fn cluster() -> World {
    let mut world = World::new(1, options(3, 1, WithoutMajority::Stop));
    world.start_stopped();
    world.run_until(3_000 * MS, is_served);
    world.write_for(1_000);
    world
}

/// Restarts machines in turn with one flag, or with none for an empty value. Returns the setting.
fn restart(world: &mut World, machines: &[usize], name: &str, value: &str) -> String {
    let mut flags = Settings::default();
    let is_given = settings::set(&mut flags, name, value).is_ok();
    world.declared = Declarations::of(&flags, |it| is_given && it == name);
    for &at in machines {
        world.stop(at);
        world.start(at);
        world.write_for(3_000);
    }
    settings::describe(&newest(world).settings).get(name).unwrap()
}

fn set(world: &mut World, name: &str, value: &str) {
    let now = world.machines[0].clock(world.now);
    let node = &mut world.machines[0].process.as_mut().unwrap().node;
    let mut wanted = Topology::clone(node.topology().unwrap());
    settings::set(&mut wanted.settings, name, value).unwrap();
    node.request_settings(SettingsRequest::of(wanted), now).unwrap();
    world.write_for(1_000);
}

fn advice(world: &World) -> String {
    let machine = &world.machines[2];
    let verdict =
        ClusterVerdict::of(&machine.process.as_ref().unwrap().node, machine.clock(world.now));
    verdict
        .problems
        .into_iter()
        .filter(|it| it.kind == "flag_differs")
        .map(|it| it.advice)
        .collect()
}

#[test]
fn a_flag_counts_when_it_has_changed_on_all_nodes_and_never_undoes_a_command() {
    let world = &mut cluster();
    assert_eq!(restart(world, &[0, 1], "move-rate", "7"), "0");
    assert!(advice(world).contains("when all members have it"));
    assert_eq!(restart(world, &[2], "move-rate", "7"), "7");
    assert_eq!(advice(world), "");
    set(world, "move-rate", "8");
    assert_eq!(restart(world, &[1], "move-rate", ""), "8");
    assert_eq!(restart(world, &[0, 1, 2], "move-rate", "7"), "8");
    assert!(advice(world).contains("overruled"));
    for (flag, setting) in [("9", "9"), ("7", "7"), ("", "7")] {
        assert_eq!(restart(world, &[0, 1, 2], "move-rate", flag), setting);
    }
}

#[test]
fn a_flag_disturbs_no_locks_and_begins_no_warming() {
    let world = &mut cluster();
    assert_eq!(restart(world, &[0, 1, 2], "warm-from", "old:1"), "off");
    assert_eq!(restart(world, &[0, 1, 2], "lock-prefix", "a:"), "a:");
    assert_eq!(restart(world, &[0, 1, 2], "lock-prefix", "off"), "a:");
    assert!(advice(world).contains("locks"));
}
