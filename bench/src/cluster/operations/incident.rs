//! The disturbances of the row `operations`, and the losses that each one may cause.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use clap::ValueEnum;

use crate::cluster::site::ClusterSite;
use crate::cluster::site::healing::{SiteRoles, await_whole};
use crate::cluster::site::holds::ThreadHold;
use crate::cluster::site::key_ledger::AllowedLosses;
use crate::cluster::site::plan::{Naming, SitePlan};
use crate::error::BenchError;
use crate::random::Random;

/// A disturbance of a whole cluster. All of its faults have ended when it ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum IncidentKind {
    /// Break the link between two machines for up to 6 seconds
    Link,
    /// Break the link between a primary and its replica, and kill the primary 3 seconds later
    LinkCrash,
    /// Kill machines, and start them again in another order
    Machines,
    /// Kill voters, and start them again in another order
    Voters,
    /// Restart one machine or all of them at new IP addresses, with their directories
    NewAddress,
    /// Restart two nodes without their directories, one by one
    NoDirectory,
    /// Restart a machine at a new IP address, and let its name resolve up to 6 seconds later
    LateName,
    /// Block the worker of a node for up to 5 seconds (needs strace)
    Blocked,
    /// Make the disks of voters hang, and kill a primary meanwhile (needs strace)
    HangingDisks,
    /// Stop up to three nodes with SIGTERM, one by one, and start them again
    ScaleDown,
}

impl IncidentKind {
    /// Name on the command line.
    pub fn name(self) -> String {
        self.to_possible_value().expect("no kind is hidden").get_name().to_string()
    }

    /// Whether it blocks threads.
    pub fn needs_tracer(self) -> bool {
        matches!(self, Self::Blocked | Self::HangingDisks)
    }

    /// This kind, or the nearest one that such a cluster can have.
    pub fn possible_in(self, plan: SitePlan) -> Self {
        let lacks_names = self == Self::LateName && plan.naming == Naming::Addresses;
        if lacks_names { Self::NewAddress } else { self }
    }
}

/// One disturbance in progress.
pub struct Incident<'a> {
    site: &'a mut ClusterSite,
    /// The roles before the first fault.
    roles: SiteRoles,
    random: &'a mut Random,
    /// Nodes that have lost their records, or have missed writes.
    failed: BTreeSet<usize>,
    allowed: AllowedLosses,
}

impl<'a> Incident<'a> {
    /// Prepares a disturbance of a whole cluster with these roles.
    pub fn new(site: &'a mut ClusterSite, roles: SiteRoles, random: &'a mut Random) -> Self {
        Self { site, roles, random, failed: BTreeSet::new(), allowed: AllowedLosses::default() }
    }

    /// Injects the faults, and ends them.
    pub fn cause(mut self, kind: IncidentKind) -> Result<AllowedLosses, BenchError> {
        let plan = self.site.plan;
        let machines = self.random.shuffled(0..plan.machines);
        match kind {
            IncidentKind::Link => self.break_link([machines[0], machines[1]]),
            IncidentKind::LinkCrash => self.crash_behind_broken_link(),
            IncidentKind::Machines => {
                let count = self.random.pick(&[1, 1, 2, 2, plan.machines]);
                self.crash(machines[..count].iter().map(|it| plan.nodes_on(*it)).collect())
            }
            IncidentKind::Voters => {
                let voters = self.some_voters(None);
                self.crash(voters.into_iter().map(|voter| vec![voter]).collect())
            }
            IncidentKind::NewAddress => {
                let count = self.random.pick(&[1, 1, plan.machines]);
                self.move_away(&machines[..count])
            }
            IncidentKind::NoDirectory => self.replace_one_by_one(),
            IncidentKind::LateName => self.resolve_late(machines[0]),
            IncidentKind::Blocked => self.block_worker(),
            IncidentKind::HangingDisks => self.hang_disks(),
            IncidentKind::ScaleDown => self.scale_down(),
        }?;
        self.allow_lost_groups();
        Ok(self.allowed)
    }

    fn break_link(&mut self, machines: [usize; 2]) -> Result<(), BenchError> {
        let started = Instant::now();
        self.site.set_link(machines, false)?;
        self.pause(&[300, 1_000, 3_000, 6_000]);
        self.repair_link(machines, started)
    }

    fn repair_link(&mut self, machines: [usize; 2], broken: Instant) -> Result<(), BenchError> {
        self.site.set_link(machines, true)?;
        // The only link of a pair: this is a partition, and the replaced primary serves on.
        if self.site.plan.machines == 2 {
            self.allow_undoing_since(broken);
        }
        Ok(())
    }

    /// The replica has missed deletes, so it must not take over.
    fn crash_behind_broken_link(&mut self) -> Result<(), BenchError> {
        let [primary, replica] = self.any_group();
        let machines = [primary, replica].map(|node| self.site.plan.machine_of(node));
        let started = Instant::now();
        self.site.set_link(machines, false)?;
        self.pause(&[3_000]);
        // In a pair, the replica has taken over by now.
        self.failed.extend((self.site.plan.machines > 2).then_some(replica));
        self.kill(&[primary])?;
        self.pause(&[0, 1_500]);
        self.repair_link(machines, started)?;
        self.site.start(primary)
    }

    /// The nodes of each unit fail together, and return together.
    fn crash(&mut self, units: Vec<Vec<usize>>) -> Result<(), BenchError> {
        for unit in &units {
            self.kill(unit)?;
            self.pause(&[0, 0, 300, 1_000]);
        }
        self.pause(&[0, 300, 2_000, 6_000]);
        for (index, unit) in self.random.shuffled(units).into_iter().enumerate() {
            self.pause(if index == 0 { &[0] } else { &[0, 0, 300, 1_500] });
            unit.into_iter().try_for_each(|node| self.site.start(node))?;
        }
        Ok(())
    }

    fn move_away(&mut self, machines: &[usize]) -> Result<(), BenchError> {
        let nodes: Vec<usize> =
            machines.iter().flat_map(|it| self.site.plan.nodes_on(*it)).collect();
        self.kill(&nodes)?;
        machines.iter().try_for_each(|machine| self.site.change_address(*machine))?;
        self.pause(&[0, 2_000]);
        nodes.into_iter().try_for_each(|node| self.site.start(node))
    }

    fn resolve_late(&mut self, machine: usize) -> Result<(), BenchError> {
        self.site.set_nameless(Some(machine))?;
        self.move_away(&[machine])?;
        self.pause(&[1_000, 3_000, 6_000]);
        self.site.set_nameless(None)
    }

    fn replace_one_by_one(&mut self) -> Result<(), BenchError> {
        for (index, node) in self.random.shuffled(self.site.plan.nodes())[..2].iter().enumerate() {
            if index > 0 {
                self.roles = await_whole(self.site)?;
            }
            // Only an operator can recover from the crash of the only voter with its disk.
            if self.roles.voters == [*node] || self.random.below(2) == 0 {
                self.site.terminate(*node)?;
            } else {
                self.kill(&[*node])?;
            }
            self.site.remove_directory(*node)?;
            self.site.start(*node)?;
            // Each node has a whole cluster around it, so no record may be lost.
            self.failed.clear();
        }
        Ok(())
    }

    fn block_worker(&mut self) -> Result<(), BenchError> {
        let [primary, replica] = self.any_group();
        let (node, started) = (self.random.pick(&[primary, primary, replica]), Instant::now());
        self.site.note(&format!("the worker of node{node} is blocked"));
        let hold = ThreadHold::worker(self.site.nodes[node].pid())?;
        self.pause(&[1_000, 3_000, 5_000]);
        drop(hold);
        self.site.note("the worker runs again");
        if node == primary {
            self.allow_undoing_since(started);
        }
        Ok(())
    }

    fn hang_disks(&mut self) -> Result<(), BenchError> {
        let [primary, _] = self.any_group();
        let voters = self.some_voters(Some(primary));
        self.site.note(&format!("the disks of nodes {voters:?} hang"));
        let holds = voters.iter().map(|voter| ThreadHold::disk(self.site.nodes[*voter].pid()));
        let holds = holds.collect::<Result<Vec<_>, _>>()?;
        self.kill(&[primary])?;
        self.pause(&[1_000, 3_000]);
        self.site.start(primary)?;
        self.pause(&[0, 3_000]);
        drop(holds);
        self.site.note("the disks work again");
        Ok(())
    }

    fn scale_down(&mut self) -> Result<(), BenchError> {
        let mut nodes = self.random.shuffled(self.site.plan.nodes());
        nodes.truncate((nodes.len() - 1).min(3));
        for node in &nodes {
            self.site.terminate(*node)?;
            self.failed.insert(*node);
            self.pause(&[300, 1_500]);
        }
        self.random.shuffled(nodes).into_iter().try_for_each(|node| self.site.start(node))
    }

    fn kill(&mut self, nodes: &[usize]) -> Result<(), BenchError> {
        let started = Instant::now();
        self.site.kill(nodes)?;
        self.failed.extend(nodes);
        self.allow_undoing_since(started);
        Ok(())
    }

    /// In `async` mode, a primary that fails takes its newest writes with it.
    fn allow_undoing_since(&mut self, started: Instant) {
        if !self.site.plan.is_semi_sync {
            self.allowed.times.push(started - LAG_MAX..Instant::now() + LAG_MAX);
        }
    }

    fn allow_lost_groups(&mut self) {
        let groups = &self.roles.groups;
        let sizes =
            groups.iter().map(|it| it.ranges.iter().map(|range| range.len()).sum::<usize>());
        let is_even = sizes.clone().max() <= sizes.min().map(|least| least + 1);
        for group in groups.iter().filter(|it| it.members.iter().all(|it| self.failed.contains(it)))
        {
            // Until the shares are even, any slot may have moved to this group before it failed.
            match is_even {
                true => self.allowed.slots.extend_from_slice(&group.ranges),
                false => self.allowed.slots.push(0..=16383),
            }
        }
    }

    /// The primary and the replica of a random group.
    fn any_group(&mut self) -> [usize; 2] {
        let group = &self.roles.groups[self.random.below(self.roles.groups.len() as u32) as usize];
        [group.members[0], group.members[1]]
    }

    /// One to three voters: of five, a minority or the majority.
    fn some_voters(&mut self, except: Option<usize>) -> Vec<usize> {
        let mut voters = self.random.shuffled(self.roles.voters.clone());
        voters.retain(|voter| Some(*voter) != except);
        voters.truncate(self.random.pick(&[1, 2, 3, 3]));
        voters
    }

    /// Waits for one of these times.
    fn pause(&mut self, millis: &[u64]) {
        std::thread::sleep(Duration::from_millis(self.random.pick(millis)));
    }
}

/// A replica that lags more leaves the in-sync set, and a replaced primary learns of it sooner.
const LAG_MAX: Duration = Duration::from_millis(500);
