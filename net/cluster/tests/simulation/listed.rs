//! Clusters that keep each key where its clients send it.

use ringcache_cluster::{SettingsRequest, SlotRule, Topology, WithoutMajority, settings};

use crate::cluster::random_options;
use crate::healing::require;
use crate::machine::MS;
use crate::random::Random;
use crate::records::KEYS;
use crate::restart_faults::RESTART_WAIT;
use crate::scenarios::{newest, options, started};
use crate::world::{World, WorldOptions};

pub fn entry(machine: usize) -> String {
    format!("cache:{}", machine + 1)
}

fn list(machines: impl IntoIterator<Item = usize>) -> String {
    Vec::from_iter(machines.into_iter().map(entry)).join(",")
}

/// Any machines in any order, if enough others remain as replicas.
fn random_list(options: &WorldOptions, random: &mut Random) -> String {
    let most = (options.machines / (usize::from(options.settings.replicas) + 1)).clamp(1, 4);
    let (mut rest, count) = (Vec::from_iter(0..options.machines), 1 + random.index(most));
    list((0..count).map(|_| rest.remove(random.index(rest.len()))))
}

impl World {
    fn change_list(&mut self, list: &str) {
        let now = self.machines[0].clock(self.now);
        let node = &mut self.machines[0].process.as_mut().unwrap().node;
        let mut wanted = Topology::clone(node.topology().unwrap());
        settings::set(&mut wanted.settings, "client-servers", list).unwrap();
        node.request_settings(SettingsRequest::of(wanted), now).unwrap();
    }

    /// Checks that gomemcache sends each key to its primary.
    pub fn check_listed(&self, topology: &Topology) -> Result<(), &'static str> {
        let fields = &topology.settings.fields;
        let Some((rule, list)) = fields.slot_rule().zip(fields.client_servers()) else {
            return Ok(());
        };
        let list = Vec::from_iter(list.split(','));
        require(topology.groups.len() == list.len(), "the groups are not those of the list")?;
        require(topology.handovers.is_empty(), "slots still move")?;
        let rule = SlotRule::parse(rule).unwrap();
        let is_direct = |key: [u8; 1]| {
            let owner = topology.owner(rule.slot(&key)).and_then(|it| self.machine_of(it.primary));
            let chosen = list[crc_fast::crc32_iso_hdlc(&key) as usize % list.len()];
            owner.is_some_and(|at| entry(at) == chosen)
        };
        require((0..=255).all(|key| is_direct([key])), "a key takes a hop")
    }
}

#[test]
fn keys_return_to_the_listed_nodes_after_random_faults() {
    crate::run_share_of_seeds(200, 2, |seed| {
        let mut random = Random(seed);
        let mut options = random_options(&mut random);
        let [first, second] = [(); 2].map(|()| random_list(&options, &mut random));
        settings::set_client_hashing(&mut options.settings, "gomemcache", &first).unwrap();
        settings::set(&mut options.settings, "restart-wait", RESTART_WAIT).unwrap();
        let options = if seed % 3 == 2 { crate::store::with_store(options) } else { options };
        let mut world = World::new(random.next(), options);
        world.trace(format_args!("{first}, then {second}; {:?}", world.options));
        world.start_in_any_order();
        world.await_healing();
        world.change_list(&second);
        world.storm(false, seed / 6 % 3 == 1);
        world.end_faults();
        world.await_healing();
        (world.options.loss, world.options.late) = (0, 0);
        (0..KEYS).for_each(|key| world.use_key(key));
        world.await_good_verdicts();
    });
}

/// Hosts with a listed node and another one, of which clients know the first `listed`.
fn pairs(hosts: usize, listed: usize) -> World {
    started(2, options_of_pairs(hosts, listed))
}

fn options_of_pairs(hosts: usize, listed: usize) -> WorldOptions {
    let plain = options(2 * hosts, 1, WithoutMajority::Serve);
    let mut options = WorldOptions { nodes_per_host: 2, listed: 2 * hosts, ..plain };
    let list = list((0..listed).map(|host| 2 * host));
    settings::set_client_hashing(&mut options.settings, "gomemcache", &list).unwrap();
    options
}

#[test]
fn a_host_that_flaps_gets_its_role_back_only_when_it_stays_and_no_slot_moves() {
    let mut world = pairs(3, 3);
    let slots = newest(&world).slots.clone();
    assert_eq!((world.check_whole(), world.oracle.moves), (Ok(()), 0));
    for _ in 0..4 {
        [2, 3].into_iter().for_each(|at| world.crash(at));
        world.write_for(2_000);
        [3, 2].into_iter().for_each(|at| world.start(at));
        world.write_for(5_000);
        assert!(newest(&world).led_by(world.machines[2].id().unwrap()).is_none());
    }
    world.await_healing();
    assert_eq!((&newest(&world).slots, newest(&world).last_loss().unwrap_or(0)), (&slots, 0));
}

#[test]
fn no_group_grows_beyond_its_former_share_while_a_server_is_added() {
    let mut world = pairs(5, 4);
    world.change_list(&list([0, 2, 4, 6, 8]));
    for _ in 0..5_000 {
        world.run_for(2 * MS);
        let topology = newest(&world);
        assert!(topology.groups.iter().all(|it| topology.slots.count(Some(it.id)) < 4_100));
    }
    world.await_healing();
    assert_eq!(newest(&world).groups.len(), 5);
}

#[test]
fn a_host_that_reboots_while_the_list_changes_returns_to_its_group() {
    let lists = [vec![0, 2, 4, 6], vec![2, 4, 0]];
    for (next, host) in lists.iter().flat_map(|next| (0..next.len()).map(move |at| (next, at))) {
        for order in [[0, 1], [1, 0]] {
            let mut options = options_of_pairs(next.len(), 3);
            options.settings.is_semi_sync = true;
            options.settings.min_replicas = 1;
            let mut world = started(2, options);
            let before = newest(&world).slots.clone();
            world.change_list(&list(next.iter().copied()));
            world.run_until(30_000 * MS, |world| newest(world).slots != before);
            let nodes = order.map(|offset| 2 * host + offset);
            nodes.into_iter().for_each(|at| world.crash(at));
            world.run_for(2_000 * MS);
            for at in nodes {
                world.start(at);
                world.run_for(1_000 * MS);
            }
            assert_eq!(newest(&world).groups.len(), next.len(), "host {host} of {next:?}");
            world.await_healing();
        }
    }
}
