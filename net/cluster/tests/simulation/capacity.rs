//! Lasting faults of links that are long or slow, and of memory that shrinks.

use ringcache_cluster::move_plan::MovePlan;
use ringcache_cluster::{Intent, PlacementCommand, SlotRange, Topology};

use crate::machine::{MS, Micros};
use crate::network::Links;
use crate::records::{KEYS, SLOTS_WITH_KEY};
use crate::scenarios::newest;
use crate::world::World;

/// A slow link carries 200 entries in a second.
const SLOW_ENTRY_TIME: Micros = 5 * MS;

impl World {
    /// Writes every key every 20 ms, so that distant nodes always lag, until the condition holds.
    fn write_until(&mut self, what: &str, condition: impl Fn(&Self) -> bool) {
        let end = self.now + 60_000 * MS;
        while !condition(self) {
            assert!(self.now < end, "{what} at {:?}", self.links);
            (0..KEYS).for_each(|key| self.use_key(key));
            self.run_for(20 * MS);
        }
    }

    /// A node restarts empty, and a key moves, while half of the hosts are up to 200 ms away.
    pub fn work_at_a_distance(&mut self, at: usize) {
        let distance = MS + self.random.next() % (199 * MS);
        self.links = Links { distance, entry_time: Some(MS / 10) };
        self.write_for(500);
        if self.has_majority_without(|it| it == at) {
            self.crash(at);
            self.start(at);
        }
        self.write_until("the cluster does not heal", |world| {
            world.check_whole().is_ok() && newest(world).handovers.is_empty()
        });
        let (topology, slot) = (newest(self), SLOTS_WITH_KEY[self.random.index(KEYS)]);
        let is_target = |it: &&_| Some(*it) != topology.owner(slot) && !topology.is_leaving(it);
        let Some(group) = topology.groups.iter().find(is_target) else { return };
        let target = self.machine_of(group.primary).expect("the cluster is whole");
        self.command(target, |it| PlacementCommand::Move(SlotRange { first: slot, count: 1 }, it));
        self.write_for(1_500);
        self.write_until("a move does not end", |world| newest(world).misplaced().count() == 0);
    }

    /// A primary gets what its links carry in up to 30 s, and then crashes or is stopped.
    pub fn burst(&mut self) {
        self.write_until("a move does not end", |world| {
            world.check_whole().is_ok() && newest(world).handovers.is_empty()
        });
        let (key, topology) = (self.random.index(KEYS), newest(self));
        let (at, group) =
            (self.owners(key)[0], topology.owner(SLOTS_WITH_KEY[key]).expect("whole"));
        if group.in_sync.is_empty() || !self.has_majority_without(|it| it == at) {
            return;
        }
        self.links.entry_time = Some(SLOW_ENTRY_TIME);
        let seconds = [2, 10, 30][self.random.index(3)];
        for _ in 0..seconds * 1_000 * MS / SLOW_ENTRY_TIME {
            self.read_and_write(at, key, topology.epoch);
        }
        let (written, pause) = (self.oracle.written[key], self.random.next() % (5_000 * MS));
        self.run_for(pause);
        let is_stopped = self.random.percent(50);
        if is_stopped && self.random.percent(50) {
            self.announce(at, Intent::Restart);
            self.run_for(2_000 * MS);
            // A full link also loses heartbeats.
            let replicas = group.replicas.iter().filter_map(|it| self.machine_of(*it));
            let replicas: Vec<usize> = replicas.filter(|_| seconds > 10).collect();
            let is_tolerable = self.has_majority_without(|it| replicas.contains(&it));
            for replica in replicas.into_iter().filter(|_| is_tolerable) {
                self.isolate(replica, 2_500 * MS, true, true);
            }
        }
        if is_stopped {
            self.stop(at)
        } else {
            self.crash(at)
        }
        self.run_until(10_000 * MS, |world| !world.owners(key).is_empty());
        let heir = self.machines[self.owners(key)[0]].process.as_ref().expect("it serves");
        let kept = heir.records.versions[key];
        assert!(kept > 0, "the records from before a burst are lost");
        assert!(kept >= written || !is_stopped, "a stop has lost the writes of a burst");
    }

    /// Other files fill the file system of a primary, and an operator moves all slots to it unless
    /// `ringctl` would refuse.
    pub fn fill_a_disk(&mut self) {
        let key = self.random.index(KEYS);
        self.run_until(1_000 * MS, |world| !world.owners(key).is_empty());
        let at = self.owners(key)[0];
        let bytes = |world: &Self| world.machines[at].process.as_ref().map(|it| it.record_bytes());
        let reachable = bytes(self).map(|bytes| bytes + self.random.next() % (512 << 20));
        self.machines[at].reachable_bytes = reachable;
        self.write_for(500);
        let process = self.machines[at].process.as_ref().expect("it runs");
        let (observations, mut wanted) =
            (process.node.observations(), Topology::clone(&newest(self)));
        let command = |node| PlacementCommand::Move(SlotRange::ALL, node);
        if command(process.id).apply(&mut wanted, observations).is_ok()
            && MovePlan::of(&wanted, observations).shortage().is_none()
        {
            self.command(at, command);
            self.write_for(3_000);
            assert!(bytes(self) <= reachable, "a move has evicted records");
        }
    }
}
