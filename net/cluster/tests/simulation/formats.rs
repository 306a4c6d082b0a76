//! Upgrades and rollbacks across a change of the format, with both control planes. The oracle
//! checks the guarantees of section 2 all the time.

use std::sync::atomic::{AtomicUsize, Ordering};

use ringcache_cluster::{
    FormatRange, FormatTooOld, SettingFields, SettingsRequest, Topology, VOTER_FILE_BYTES,
    WithoutMajority,
};

use crate::cluster::random_options;
use crate::machine::MS;
use crate::programs::Program;
use crate::random::Random;
use crate::records::SLOTS_WITH_KEY;
use crate::scenarios::{both, is_served, newest, options, voters};
use crate::store::with_store;
use crate::world::{World, WorldOptions};

/// The formats of a program, and its `--cluster-format`.
type Version = (FormatRange, Option<u16>);

const OLD: Version = (FormatRange { oldest: 2, newest: 2 }, None);
const NEW: Version = (FormatRange { oldest: 2, newest: 3 }, None);
const HELD: Version = (NEW.0, Some(2));
/// A version that has dropped format 2.
const LATER: Version = (FormatRange { oldest: 3, newest: 3 }, None);

/// Five voters, and a node that does not vote.
const MACHINES: usize = 6;

impl World {
    fn of_versions(seed: u64, options: WorldOptions, version: impl Fn(usize) -> Version) -> Self {
        let mut world = Self::new(seed, options);
        (0..world.machines.len()).for_each(|at| world.install(at, version(at)));
        world
    }

    /// Chooses the program for the next start of a machine.
    fn install(&mut self, at: usize, (formats, limit): Version) {
        let program = self.machines[at].program.get_or_insert_with(|| Program::new(formats));
        (program.formats, program.format_limit) = (formats, limit);
    }

    /// Runs for some time. A rise lasts only milliseconds, so random faults would rarely hit it:
    /// this crashes some of the machines that are replacing their voter files.
    fn crash_during_rise(&mut self, millis: u64) {
        for _ in 0..millis / 2 {
            self.run_for(2 * MS);
            for at in 0..self.machines.len() {
                let has_old_file = self.program(at).file.len() == VOTER_FILE_BYTES;
                if has_old_file && self.is_writing_format(at, 3) && self.random.percent(25) {
                    self.crash(at);
                }
            }
        }
    }

    fn start_as(&mut self, at: usize, version: Version) {
        self.install(at, version);
        self.start(at);
        self.write_for(1_500);
        assert!(is_served(self));
    }

    fn restart_as(&mut self, at: usize, version: Version) {
        self.stop(at);
        self.start_as(at, version);
    }

    fn program(&self, at: usize) -> &Program {
        self.machines[at].program.as_ref().expect("each machine has one")
    }

    fn refusals(&self) -> usize {
        (0..self.machines.len()).map(|at| self.program(at).refusals).sum()
    }

    fn all_write(&self, format: u16) -> bool {
        let mut nodes = self.machines.iter().map(|machine| machine.process.as_ref());
        nodes.all(|process| process.is_some_and(|process| process.node.format() == format))
    }

    /// An operator requests a setting that needs format 3.
    fn request_new_setting(&mut self, at: usize) -> Result<(), FormatTooOld> {
        let now = self.machines[at].clock(self.now);
        let node = &mut self.machines[at].process.as_mut().expect("it runs").node;
        let mut wanted = Topology::clone(node.topology().expect("it has a cluster"));
        wanted.settings.fields = new_setting();
        node.request_settings(SettingsRequest::of(wanted), now)
    }
}

fn new_setting() -> SettingFields {
    SettingFields::default().with(7, b"lock:").expect("it is short")
}

/// A running cluster with replicas for each control plane.
fn clusters(seed: u64, version: impl Fn(usize) -> Version) -> [World; 2] {
    let options = WorldOptions { listed: MACHINES, ..options(MACHINES, 1, WithoutMajority::Stop) };
    both(options).map(|options| {
        let mut world = World::of_versions(seed, options, &version);
        world.start_stopped();
        world.run_until(3_000 * MS, is_served);
        world.write_for(2_000);
        world
    })
}

#[test]
fn the_format_rises_after_the_last_upgrade() {
    for is_leader_first in [true, false] {
        for mut world in clusters(1, |_| OLD) {
            let leader = voters(&world)[0];
            let mut order: Vec<usize> = (0..MACHINES).collect();
            order.sort_by_key(|at| (*at == leader) != is_leader_first);
            for at in order {
                assert!(world.all_write(2));
                world.restart_as(at, NEW);
            }
            assert!(world.all_write(3) && world.refusals() == 0);
            let has_files = world.options.listed > 0;
            assert!(
                (0..MACHINES)
                    .all(|at| (world.program(at).file.len() > VOTER_FILE_BYTES) == has_files)
            );
        }
    }
}

#[test]
fn an_upgrade_keeps_its_way_back_until_the_delay_ends_or_an_operator_does() {
    for (mut world, is_ordered) in clusters(1, |_| OLD).into_iter().zip([true, false]) {
        world.rise_delay = std::time::Duration::from_secs(20);
        (0..MACHINES).for_each(|at| world.restart_as(at, NEW));
        world.write_for(15_000);
        assert!(world.all_write(2));
        world.machines[5].process.as_mut().expect("it runs").node.report().order_rise(is_ordered);
        world.write_for(if is_ordered { 1_000 } else { 6_000 });
        assert!(world.all_write(3) && world.refusals() == 0);
    }
}

/// The node may return with any program, whatever it ran before.
#[test]
fn a_node_that_is_down_holds_the_format_back() {
    for (down, before) in (0..MACHINES).zip([OLD, NEW].into_iter().cycle()) {
        let other = (down + 1) % MACHINES;
        let version = |at| {
            if at == down {
                before
            } else if at == other {
                HELD
            } else {
                NEW
            }
        };
        for mut world in clusters(2, version) {
            world.crash(down);
            world.write_for(2_000);
            world.stop(other);
            world.install(other, NEW);
            world.start(other);
            world.write_for(8_000);
            assert_eq!(newest(&world).format, 2);
            let voter = voters(&world).into_iter().find(|at| *at != down).expect("there are five");
            let refusal = world.request_new_setting(voter).expect_err("it needs format 3");
            let holder = format!("held back by {} (down):", world.machines[down].address);
            assert!(refusal.to_string().contains(&holder), "{refusal}");
            world.start_as(down, OLD);
            assert!(world.all_write(2));
            world.restart_as(down, NEW);
            assert!(world.all_write(3) && world.refusals() == 0);
        }
    }
}

#[test]
fn one_flag_keeps_a_rollback_possible() {
    for holder in [0, MACHINES - 1] {
        for mut world in clusters(3, |_| OLD) {
            let others = || (0..MACHINES).filter(|at| *at != holder);
            world.restart_as(holder, HELD);
            others().for_each(|at| world.restart_as(at, NEW));
            world.restart_as(holder, HELD);
            assert!(world.all_write(2));
            others().chain([holder]).for_each(|at| world.restart_as(at, OLD));
            assert!(world.all_write(2) && world.refusals() == 0);
        }
    }
}

#[test]
fn a_new_setting_waits_for_its_format() {
    for mut world in clusters(4, |at| [OLD, HELD].get(at).copied().unwrap_or(NEW)) {
        let [old, held] = [0, 1].map(|at| world.machines[at].address.clone());
        for at in 2..MACHINES {
            let refusal = world.request_new_setting(at).expect_err("it needs format 3");
            let text = match voters(&world).contains(&at) {
                true => format!("held back by {old} (format 2), {held} (format 2):"),
                false => "on a voter".to_owned(),
            };
            assert!(refusal.to_string().contains(&text), "{refusal}");
        }
        (0..2).for_each(|at| world.restart_as(at, NEW));
        assert_eq!(newest(&world).settings.fields, SettingFields::default());
        assert_eq!(world.request_new_setting(MACHINES - 1), Ok(()));
        world.write_for(500);
        // No node knows the field, and none of those that have seen it first remains.
        (0..MACHINES).for_each(|at| world.restart_as(at, LATER));
        assert_eq!(newest(&world).settings.fields, new_setting());
    }
}

#[test]
fn an_old_program_stays_outside_after_the_rise() {
    for mut world in clusters(5, |_| NEW) {
        assert!(world.all_write(3));
        world.stop(2);
        let file = world.program(2).file.clone();
        world.start_as(2, OLD);
        assert!(world.program(2).refusals > 0 && world.program(2).file == file);
        world.crash(2);
        // The flag comes too late, so the node follows the cluster.
        world.start_as(2, HELD);
        let node = &world.machines[2].process.as_ref().expect("it runs").node;
        assert!(node.is_past_format_limit() && newest(&world).is_up(node.id()));
    }
}

/// Its heartbeats can be read, but it could not read the topology that gives it a role.
#[test]
fn an_old_program_with_an_old_voter_file_is_not_added() {
    let [mut world, _] = clusters(6, |at| if at == 0 { HELD } else { NEW });
    let (disk, file) = (world.machines[5].disk.clone(), world.program(5).file.clone());
    world.restart_as(0, NEW);
    world.stop(5);
    world.machines[5].disk = disk;
    world.machines[5].program.as_mut().expect("it has one").file = file;
    world.start_as(5, OLD);
    let id = world.machines[5].process.as_ref().expect("it can read its file").id;
    assert!(newest(&world).node(id).is_none() && world.program(5).refusals > 0);
}

#[test]
fn a_cluster_forms_in_the_format_that_its_nodes_need() {
    for (version, fields) in [(NEW, new_setting()), (LATER, SettingFields::default())] {
        for mut options in both(options(3, 1, WithoutMajority::Serve)) {
            options.settings.fields = fields.clone();
            let mut world = World::of_versions(7, options, |_| version);
            world.start_stopped();
            world.run_until(3_000 * MS, |world| world.oracle.newest().is_some());
            let first = newest(&world);
            assert_eq!((first.epoch, first.format, &first.settings.fields), (1, 3, &fields));
        }
    }
}

/// Goal: while nodes crash and return with any program, the format rises only if every member
/// accepts it, and afterwards the cluster serves all slots in the new format.
#[test]
fn upgrades_survive_random_faults() {
    let (rises, runs) = (AtomicUsize::new(0), AtomicUsize::new(0));
    crate::run_seeds(100, |seed| {
        let mut random = Random(seed);
        let mut options = random_options(&mut random);
        // A node that has left its address holds the format back until it is removed.
        options.settings.removal_timeout = std::time::Duration::from_secs(4);
        let options = if seed % 2 == 0 { options } else { with_store(options) };
        let mut world = World::of_versions(random.next(), options, |_| OLD);
        world.start_stopped();
        world.await_healing();
        for step in 0..1_000 {
            world.use_key(step % SLOTS_WITH_KEY.len());
            world.crash_during_rise(20);
            let at = world.random.index(world.machines.len());
            if world.random.percent(2) {
                world.inject_fault(at);
            } else if world.program(at).accepted().newest == 2 && world.random.percent(3) {
                world.crash(at);
            }
            if world.machines[at].process.is_none() && world.random.percent(20) {
                let is_late = step > 300 && world.random.percent(90);
                let version = if is_late { NEW } else { [OLD, HELD, NEW][world.random.index(3)] };
                world.install(at, version);
                world.start(at);
            }
        }
        rises.fetch_add((newest(&world).format == 3).into(), Ordering::Relaxed);
        runs.fetch_add(1, Ordering::Relaxed);
        for at in 0..world.machines.len() {
            if world.program(at).accepted().newest == 2 {
                world.crash(at);
                world.install(at, NEW);
            }
        }
        world.end_faults();
        world.await_healing();
        world.run_until(10_000 * MS, |world| world.all_write(3));
        (0..SLOTS_WITH_KEY.len()).for_each(|key| world.use_key(key));
    });
    let (rises, runs) = (rises.into_inner(), runs.into_inner());
    println!("the format has risen during the faults in {rises} of {runs} runs");
    assert!(rises >= runs / 4, "the faults rarely meet a rise");
}
