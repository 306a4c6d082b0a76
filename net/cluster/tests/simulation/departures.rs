//! Nodes that a StatefulSet stops at the same moment, each after `ringctl cluster leave`.

use std::collections::BTreeMap;
use std::time::Duration;

use ringcache_cluster::verdict::NOTICE_TIME;
use ringcache_cluster::{Departure, Intent, SettingsRequest, Topology, WithoutMajority};

use crate::machine::{MS, Micros};
use crate::operations::versions;
use crate::random::Random;
use crate::scenarios::{is_served, newest, options};
use crate::world::{World, WorldOptions};

const STEP: Micros = 250 * MS;

fn stateful_set(seed: u64, size: usize, replicas: u8, min_replicas: u8) -> World {
    let mut options =
        WorldOptions { listed: size, ..options(size, replicas, WithoutMajority::Serve) };
    options.settings.min_replicas = min_replicas;
    let mut world = World::new(seed, options);
    for (at, machine) in world.machines.iter_mut().enumerate() {
        machine.address = format!("cache-{at}.nodes:{at}").into();
        machine.name = machine.address.clone();
    }
    world.start_in_any_order();
    world.run_until(10_000 * MS, is_served);
    world.run_for(12_000 * MS);
    world.write_for(200);
    world.run_for(200 * MS);
    world
}

impl World {
    /// One request of the hook. Returns whether the node has no obstacle.
    fn ask_to_leave(&mut self, at: usize, size: usize) -> bool {
        let now = self.machines[at].clock(self.now);
        let node = &mut self.machines[at].process.as_mut().expect("it runs").node;
        let stateful_set = Some(("cache".to_owned(), size as u16));
        let departure = Departure { node: node.id(), has_memory_file: false, stateful_set };
        let known = node.topology().expect("it has joined").clone();
        node.announce(departure.intent(&known), now);
        let mut wanted = Topology::clone(&known);
        departure.prepare(&mut wanted);
        if wanted == *known {
            return departure.obstacle(node, now).is_none();
        }
        node.request_settings(SettingsRequest::of(wanted), now).expect("no setting is new");
        false
    }

    /// Runs the hooks of these pods, stops each when its hook has ended, and starts those below
    /// `size` again.
    fn delete_pods(&mut self, pods: impl Iterator<Item = usize>, size: usize) {
        let mut calm_since: BTreeMap<usize, Micros> = pods.map(|at| (at, self.now)).collect();
        let (mut signalled, end) = (BTreeMap::new(), self.now + 120_000 * MS);
        while !calm_since.is_empty() || !signalled.is_empty() {
            assert!(self.now < end, "{calm_since:?} still wait: {:?}", newest(self));
            calm_since.retain(|at, since| {
                *since = if self.ask_to_leave(*at, size) { *since } else { self.now };
                let has_ended = Duration::from_micros(self.now - *since) >= NOTICE_TIME;
                signalled.extend(has_ended.then_some((*at, self.now)));
                !has_ended
            });
            signalled.retain(|at, since| {
                self.announce(*at, Intent::Restart);
                let (machine, waited) = (&self.machines[*at], self.now - *since);
                let node = &machine.process.as_ref().expect("it runs").node;
                if node
                    .is_needed_before_exit(Duration::from_micros(waited), machine.clock(self.now))
                {
                    return true;
                }
                self.crash(*at);
                (*at < size).then(|| self.start(*at));
                false
            });
            self.run_for(STEP);
        }
    }
}

/// Goal: whichever pods are removed or restarted together, no record is lost, and the remaining
/// nodes form complete groups.
#[test]
fn pods_that_stop_together_lose_no_record() {
    crate::run_share_of_seeds(200, 4, |seed| {
        let mut random = Random(seed);
        let (replicas, old_size) = (random.index(3), 3 + random.index(6));
        let size = if seed % 2 == 0 { old_size } else { 1 + random.index(old_size - 1) };
        let min_replicas = u8::from(replicas > 0 && size > 2 && random.percent(30));
        let mut world = stateful_set(seed, old_size, replicas as u8, min_replicas);
        let (written, percent) = (versions(&world), [0, 30, 100][random.index(3)]);
        assert!(!written.contains(&0));
        let restarted: Vec<usize> =
            (0..size).filter(|_| size > 1 && random.percent(percent)).collect();
        world.delete_pods(restarted.into_iter().chain(size..old_size), size);
        world.run_for(30_000 * MS);
        assert_eq!(versions(&world), written);
        let topology = newest(&world);
        assert_eq!(topology.groups.len(), (size / (replicas + 1)).max(1), "{topology:?}");
        assert!(topology.groups.iter().all(|it| it.in_sync.len() == replicas.min(size - 1)));
        assert!(topology.nodes.iter().all(|node| !node.is_up || !topology.is_drained(node.id)));
    });
}
