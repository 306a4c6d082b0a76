//! Faults that last, and operations that take a while, each in a cluster that was whole before.

use std::time::Duration;

use ringcache_cluster::{Intent, limits};

use crate::machine::{MS, Machine, Micros};
use crate::records::KEYS;
use crate::world::World;

impl World {
    pub fn lasting_fault(&mut self) {
        let (at, other) = (self.any_machine(), self.any_machine());
        let kind = self.random.index(80);
        self.trace(format_args!("lasting fault {kind} at {at} with {other}"));
        match kind {
            0..10 => self.keep_link_broken(self.host_of(at), self.host_of(other)),
            10..22 => self.restart_hosts([self.host_of(at), self.host_of(other)]),
            22..28 => self.change_addresses(),
            28..34 => self.replace_one_by_one(),
            34..39 => self.block_workers(at),
            39..43 => self.scale_down(),
            43..46 => self.stop_changes(at),
            46..49 => self.lose_zone(at),
            49..56 => self.work_at_a_distance(at),
            56..62 => self.burst(),
            62..65 => self.fill_a_disk(),
            65..70 => self.drain_without_pauses(),
            70..75 => self.recover_at_once(),
            75..79 => self.lose_stored_key(at),
            _ => self.start_many_visitors(at),
        }
    }

    fn any_machine(&mut self) -> usize {
        self.random.index(self.machines.len())
    }

    /// Runs for some time, with a write every 20 ms.
    pub fn write_for(&mut self, millis: u64) {
        for key in (0..KEYS).cycle().take(millis as usize / 20) {
            self.use_key(key);
            self.run_for(20 * MS);
        }
    }

    /// The machines of the voters that run.
    pub fn live_voters(&self) -> Vec<usize> {
        let topology = self.oracle.newest().expect("the cluster is formed");
        let votes = |at: &usize| {
            let process = self.machines[*at].process.as_ref();
            process.is_some_and(|process| topology.voter(process.node.voter()).is_some())
        };
        (0..self.machines.len()).filter(votes).collect()
    }

    pub fn has_majority_without(&self, is_excluded: impl Fn(usize) -> bool) -> bool {
        let voters = self.oracle.newest().expect("the cluster is formed").voters.len();
        2 * self.live_voters().into_iter().filter(|at| !is_excluded(*at)).count() > voters
    }

    /// Checks that each key has a primary whose writes reach the replicas that can take over. It
    /// takes up to 100 ms, because a hand-over may just have paused some keys.
    fn check_service(&mut self) {
        for _ in 0..100 {
            if (0..KEYS).any(|key| self.owners(key).is_empty()) {
                self.run_for(MS);
            }
        }
        for key in 0..KEYS {
            let mut owners = self.owners(key).into_iter();
            let at = owners.find(|at| self.machines[*at].has_running_workers(self.now));
            let machine = &self.machines[at.unwrap_or_else(|| panic!("key {key} is not served"))];
            let oldest = machine.process.as_ref().and_then(|own| own.records.pending.first());
            let age = oldest.map(|write| machine.clock(self.now) - write.at);
            assert!(age < Some(Duration::from_millis(500)), "writes of key {key} stay in doubt");
        }
    }

    pub fn keep_link_broken(&mut self, first: usize, second: usize) {
        let is_tolerable = [first, second]
            .iter()
            .all(|host| self.has_majority_without(|at| self.host_of(at) == *host));
        self.break_link(first, second, 4_000 * MS);
        self.write_for(1_900);
        if is_tolerable {
            self.check_service();
            let names_link =
                |at| self.verdict(at).problems.iter().any(|it| it.kind == "broken_link");
            assert!(
                first == second || (0..self.machines.len()).all(names_link),
                "a link is not named"
            );
        }
    }

    fn restart_hosts(&mut self, hosts: [usize; 2]) {
        let count = 1 + self.random.index(2);
        for host in &hosts[..count] {
            self.on_host(*host).into_iter().for_each(|at| self.crash(at));
        }
        let millis = [0, 300, 2_000][self.random.index(3)];
        self.write_for(millis);
    }

    /// Some or all nodes return at other addresses, with their directories.
    fn change_addresses(&mut self) {
        let share = [40, 100][self.random.index(2)];
        for at in 0..self.machines.len() {
            if self.random.percent(share) {
                self.move_away(at);
            }
        }
    }

    /// Stops a node as SIGTERM does.
    pub fn stop(&mut self, at: usize) {
        self.announce(at, Intent::Restart);
        let since = self.now;
        let is_needed = |world: &Self| {
            let (machine, now) = (&world.machines[at], world.now);
            let waited = std::time::Duration::from_micros(now - since);
            machine
                .process
                .as_ref()
                .is_some_and(|it| it.node.is_needed_before_exit(waited, machine.clock(now)))
        };
        loop {
            self.write_for(20);
            if !is_needed(self) {
                break;
            }
        }
        self.announce(at, Intent::Exit);
        self.write_for(20);
        self.crash(at);
    }

    /// Nodes return without their directories, and the operator waits for the cluster in between.
    fn replace_one_by_one(&mut self) {
        for _ in 0..2 {
            let at = self.any_machine();
            // The only listed node would form another cluster.
            if self.options.listed == 1 && at == 0 || !self.has_majority_without(|it| it == at) {
                continue;
            }
            match self.random.index(3) {
                0 => self.stop(at),
                1 => self.crash(at),
                _ => self.move_away(at),
            }
            self.machines[at].disk = None;
            self.start_if_stopped(at);
            self.await_healing();
        }
    }

    fn block_workers(&mut self, at: usize) {
        let topology = self.oracle.newest().expect("the cluster is formed");
        let led = self.machines[at].id().and_then(|node| topology.led_by(node));
        let has_successor = led.is_none_or(|group| !group.in_sync.is_empty());
        self.machines[at].blocked_until = Micros::MAX;
        self.write_for(4_000);
        if has_successor {
            self.check_service();
        }
    }

    /// Nodes are stopped one after the other, without a drain.
    fn scale_down(&mut self) {
        for at in (1..self.machines.len()).rev().take(3) {
            self.stop(at);
            self.write_for(300);
            // A drain that was ordered just before leaves nobody to take the vote.
            let is_drained =
                self.oracle.newest().is_some_and(|it| !it.placement.drained.is_empty());
            assert!(is_drained || self.has_majority_without(|_| false), "the majority is gone");
        }
    }

    /// The disks hang, or the store refuses writes, and then a node fails.
    fn stop_changes(&mut self, at: usize) {
        let end = self.now + 4_000 * MS;
        self.store.read_only_until = end;
        self.machines.iter_mut().for_each(|machine| machine.last_sync = end);
        self.crash(at);
        self.write_for(3_000);
    }

    fn lose_zone(&mut self, at: usize) {
        let topology = self.oracle.newest().expect("the cluster is formed").clone();
        let is_lost = |other: usize| self.domains(other)[0] == self.domains(at)[0];
        let survives = |node: &_| self.machine_of(*node).is_some_and(|at| !is_lost(at));
        let is_tolerable = self.has_majority_without(is_lost)
            && topology
                .groups
                .iter()
                .all(|it| it.in_sync.iter().chain([&it.primary]).any(survives));
        let lost: Vec<usize> = (0..self.machines.len()).filter(|at| is_lost(*at)).collect();
        lost.into_iter().for_each(|at| self.crash(at));
        self.write_for(1_400);
        if is_tolerable {
            self.check_service();
        }
    }

    /// Short-lived witnesses fill a topology of format 3, and then a node restarts.
    pub fn start_many_visitors(&mut self, at: usize) {
        let visitor = self.machines.len();
        let machine = Machine::new(format!("visitor:{visitor}").into(), &mut self.random);
        self.machines.push(machine);
        self.machines[visitor].is_witness = true;
        for _ in visitor..limits::FOUNDERS_MAX {
            self.machines[visitor].disk = None;
            // It never votes, because its disk is too slow.
            self.machines[visitor].last_sync = self.now + 100 * MS;
            self.start(visitor);
            self.run_for(30 * MS);
            self.announce(visitor, Intent::Exit);
            self.run_for(15 * MS);
            self.move_away(visitor);
        }
        self.machines.pop();
        self.crash(at);
    }
}
