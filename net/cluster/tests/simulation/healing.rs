//! Checks that a cluster is whole again some time after the last fault, without an operator. It
//! looks at the machines as they are, not at what the nodes believe.

use std::collections::BTreeSet;

use ringcache_cluster::{Group, Topology, VoterEntry};

use crate::machine::{MS, Micros};
use crate::records::{KEYS, SLOTS_WITH_KEY};
use crate::world::World;

const HEALING_TIME: Micros = 30_000 * MS;
/// Messages are still lost and late for this time after the other faults.
const NOISE_TIME: Micros = 5_000 * MS;

impl World {
    pub fn await_healing(&mut self) {
        let (began, noise) = (self.now, (self.options.loss, self.options.late));
        while let Err(damage) = self.check_whole() {
            if self.now >= began + HEALING_TIME {
                for at in (0..self.machines.len()).filter(|at| self.machines[*at].id().is_some()) {
                    let records = self.machines[at].process.as_ref().map(|it| it.records.versions);
                    let problems = self.verdict(at).problems;
                    self.trace(format_args!("{at} has {records:?}, and reports {problems:?}"));
                }
                panic!("the cluster does not heal: {damage}");
            }
            if self.now > began + NOISE_TIME {
                (self.options.loss, self.options.late) = (0, 0);
            }
            self.revoke_orders();
            self.start_exited();
            self.run_for(100 * MS);
        }
        (self.options.loss, self.options.late) = noise;
        self.trace(format_args!("healed"));
    }

    /// The zone and the host of a machine. Without zones, each host is its own.
    pub fn domains(&self, at: usize) -> [usize; 2] {
        let host = self.host_of(at);
        [self.zone_of(at).unwrap_or(host), host]
    }

    pub fn check_whole(&self) -> Result<(), &'static str> {
        let topology = self.oracle.newest().ok_or("it is not formed")?;
        for machine in &self.machines {
            let process = machine.process.as_ref().ok_or("a machine is stopped")?;
            require(process.epoch() == topology.epoch, "a node has an old topology")?;
            require(topology.is_up(process.id), "a node is not up")?;
            require(process.file_work.is_done(), "a node is loading, or is about to exit")?;
            let group = topology.group_of(process.id).map(|group| group.id);
            let is_foreign = |key: &usize| topology.slots.owner(SLOTS_WITH_KEY[*key]) != group;
            let is_clean =
                (0..KEYS).filter(is_foreign).all(|key| process.records.versions[key] == 0);
            require(is_clean, "a node keeps records of another group")?;
            require(machine.has_running_workers(self.now), "a node does not run")?;
            require(machine.last_sync < self.now + 50 * MS, "a disk hangs")?;
        }
        let up = topology.nodes.iter().filter(|node| node.is_up).count();
        require(up == self.machines.len(), "a dead node counts as up")?;
        require(topology.placement.drained.iter().all(|it| !topology.is_up(*it)), "a drain lasts")?;
        require(topology.settings.balance == self.options.settings.balance, "a cancel lasts")?;
        require((0..KEYS).all(|key| self.owners(key).len() == 1), "a key is not served")?;
        require(topology.slots.count(None) == 0, "a slot has no group")?;
        self.check_groups(topology)?;
        self.check_listed(topology)?;
        self.check_voters(topology)
    }

    fn check_groups(&self, topology: &Topology) -> Result<(), &'static str> {
        let wanted = usize::from(topology.settings.replicas).min(self.machines.len() - 1);
        let machines = |group: &Group| {
            let members = group.in_sync.iter().chain([&group.primary]);
            members.filter_map(|node| self.machine_of(*node)).collect::<Vec<usize>>()
        };
        let groups: Vec<Vec<usize>> = topology.groups.iter().map(machines).collect();
        require(groups.iter().all(|group| group.len() == wanted + 1), "a group lacks a replica")?;
        let is_spare = |at: &usize| !groups.iter().flatten().any(|member| member == at);
        let spares: Vec<usize> = (0..self.machines.len()).filter(is_spare).collect();
        for (group, level) in groups.iter().flat_map(|group| [(group, 0), (group, 1)]) {
            let is_outside =
                |at: &&usize| self.domains(**at)[level] != self.domains(group[0])[level];
            let outside = |machines: &Vec<usize>| machines.iter().filter(is_outside).count();
            let can_improve = outside(&spares) > 0 || groups.iter().any(|it| outside(it) > 1);
            let is_confined = wanted > 0 && outside(group) == 0 && topology.format > 2;
            require(!is_confined || !can_improve, "a group stays in one zone or on one host")?;
        }
        Ok(())
    }

    fn check_voters(&self, topology: &Topology) -> Result<(), &'static str> {
        let voters = self.live_voters();
        let announces =
            |voter: &VoterEntry| self.machines.iter().position(|it| it.address == voter.address);
        let reached: BTreeSet<_> = topology.voters.iter().filter_map(announces).collect();
        require(voters.len() == topology.voters.len(), "a voter is dead")?;
        require(reached.iter().eq(&voters), "a voter has another address")?;
        let wanted = [1, 1, 3, 3].get(self.machines.len() - 1).unwrap_or(&5);
        require(voters.len() == *wanted, "the number of voters is wrong")?;
        let leads =
            |at: &usize| self.machines[*at].id().is_some_and(|it| topology.led_by(it).is_some());
        let is_exposed = voters.len() == 1 && leads(&voters[0]);
        require(!is_exposed || (0..self.machines.len()).all(|at| leads(&at)), "a primary votes")?;
        let neighbours = |at: usize, without: usize| {
            let others = || voters.iter().filter(|other| **other != without);
            let shares = |level: usize| {
                others().filter(|it| self.domains(**it)[level] == self.domains(at)[level]).count()
            };
            [shares(0), shares(1)]
        };
        let mut others = (0..self.machines.len()).filter(|at| !voters.contains(at));
        let is_better = |at| voters.iter().any(|it| neighbours(at, *it) < neighbours(*it, *it));
        require(topology.format == 2 || !others.any(is_better), "the voters could be spread better")
    }
}

pub fn require(holds: bool, damage: &'static str) -> Result<(), &'static str> {
    if holds { Ok(()) } else { Err(damage) }
}
