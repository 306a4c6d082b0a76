//! Lasting faults after which heartbeats or the store are outdated, with operators who give the
//! next command at once.

use ringcache_cluster::{PlacementCommand, Topology};

use crate::machine::MS;
use crate::scenarios::newest;
use crate::world::World;

impl World {
    /// Checks that no node is added again after it has left.
    pub fn check_returns(&self, last: &Topology, next: &Topology) {
        for node in next.nodes.iter().filter(|node| last.node(node.id).is_none()) {
            let former = self.oracle.history().rev().find(|it| it.node(node.id).is_some());
            let has_left = former.is_some_and(|it| it.is_drained(node.id));
            assert!(
                !has_left || self.machine_of(node.id).is_some(),
                "a node that has left is back"
            );
        }
    }

    /// A script drains and stops one node after the other, until one is left.
    pub fn drain_without_pauses(&mut self) {
        for at in (1..self.machines.len()).rev() {
            let (id, end) = (self.machines[at].id().expect("it runs"), self.now + 30_000 * MS);
            let is_drained = |world: &Self| {
                let node = &world.machines[at].process.as_ref().expect("it runs").node;
                let known = node.topology().expect("it is a member");
                let is_idle = known.group_of(id).is_none() && known.voter(node.voter()).is_none();
                known.is_drained(id) && is_idle
            };
            while !is_drained(self) {
                assert!(self.now < end, "the drain of machine {at} does not end");
                if !newest(self).is_drained(id) {
                    self.command(at, PlacementCommand::Drain);
                }
                self.write_for(20);
            }
            self.stop(at);
        }
        self.write_for(1_000);
        assert!(self.has_majority_without(|_| false), "the majority is gone");
    }

    /// All nodes but the first are lost for good, and a script repeats `cluster recover` there.
    pub fn recover_at_once(&mut self) {
        if self.has_majority_without(|at| at != 0) {
            return;
        }
        for at in 1..self.machines.len() {
            self.crash(at);
            (self.machines[at].disk, self.machines[at].memory_file) = (None, None);
        }
        self.repeat_recovery(0);
        self.write_for(2_000);
        assert!(self.has_majority_without(|_| false), "a recovery has left no majority");
    }

    /// The store loses its key or returns to an older value, and a node restarts before an operator
    /// recovers the cluster at another one.
    pub fn lose_stored_key(&mut self, at: usize) {
        let count = self.machines.len();
        if self.options.listed > 0 || count == 1 {
            return;
        }
        let older = self.oracle.history().rev().nth(1 + self.random.index(3)).cloned();
        self.store.put(older.filter(|_| self.random.percent(50)));
        let millis = self.random.next() % 3_000;
        self.write_for(millis);
        self.crash(at);
        self.start(at);
        self.write_for(4_000);
        self.repeat_recovery((at + 1) % count);
    }

    fn repeat_recovery(&mut self, at: usize) {
        let (end, term) = (self.now + 5_000 * MS, newest(self).voters_term);
        while newest(self).voters_term == term {
            assert!(self.now < end, "there is nothing to recover");
            _ = self.recover(at);
            self.run_for(30 * MS);
        }
    }
}
