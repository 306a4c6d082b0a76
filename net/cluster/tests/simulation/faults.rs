//! Short faults, and what operators do to a machine.

use ringcache_cluster::{Intent, PlacementCommand, SettingsRequest, SlotRange, Topology};

use crate::machine::{MS, Micros};
use crate::network::Links;
use crate::records::{KEYS, SLOTS_WITH_KEY};
use crate::world::World;

impl World {
    /// Injects a random fault at a machine. Most last about as long as it takes to mark a node as
    /// down, and a few as long as it takes to give up a group.
    pub fn inject_fault(&mut self, at: usize) {
        let time = match self.random.index(20) {
            0 => 3_000 * MS + self.random.next() % (4_000 * MS),
            1..7 => self.random.next() % (2_000 * MS),
            _ => 450 * MS + self.random.next() % (350 * MS),
        };
        if self.options.listed == 0 && self.random.percent(25) {
            return self.inject_store_fault(at, time);
        }
        let (other, end) = (self.random.index(self.machines.len()), self.now + time);
        let kind = self.random.index(21);
        self.trace(format_args!("fault {kind} at {at} with {other} for {} ms", time / MS));
        match kind {
            0..4 => self.crash(at),
            // Its events have been postponed, so a suspension cannot be shortened.
            4 => self.machines[at].suspended_until = end.max(self.machines[at].suspended_until),
            5 => self.isolate(at, time, true, true),
            6 => self.isolate_unnoticed(at),
            7 => self.isolate(at, time, true, false),
            8 => self.isolate(at, time, false, true),
            9 => self.cut(at, other, time),
            10 => self.announce(at, Intent::Restart),
            11 => self.announce(at, Intent::Exit),
            12 => self.command(at, PlacementCommand::Drain),
            13 => self.cancel_drain(at),
            14 => self.lose_disk_among_five(at),
            15 => self.break_link(self.host_of(at), self.host_of(other), time),
            16 => self.machines[at].blocked_until = end + time,
            17 => self.machines[at].last_sync = end,
            18 => self.machines[at].nameless_until = end,
            19 => self.move_away(at),
            _ => self.on_host(self.host_of(at)).into_iter().for_each(|at| self.crash(at)),
        }
    }

    pub fn on_host(&self, host: usize) -> Vec<usize> {
        (0..self.machines.len()).filter(|at| self.host_of(*at) == host).collect()
    }

    /// Cuts the link between two hosts in both directions.
    pub fn break_link(&mut self, first: usize, second: usize, time: Micros) {
        for a in self.on_host(first).into_iter().filter(|_| first != second) {
            for b in self.on_host(second) {
                self.cut(a, b, time);
                self.cut(b, a, time);
            }
        }
    }

    /// Ends the process of a machine. The next one has another address.
    pub fn move_away(&mut self, at: usize) {
        self.crash(at);
        self.machines[at].address = format!("ip{}:{at}", self.new_id()).into();
    }

    fn cancel_drain(&mut self, at: usize) {
        self.announce(at, Intent::Stay);
        self.command(at, PlacementCommand::CancelDrain);
    }

    /// An operator moves some keys to a random node, or changes their mind.
    pub fn move_slots(&mut self) {
        let [a, b] = [(); 2].map(|()| SLOTS_WITH_KEY[self.random.index(KEYS)]);
        let slots = SlotRange::between(a.min(b), a.max(b) + 1).expect("slots of keys");
        let (at, kind) = (self.random.index(self.machines.len()), self.random.index(6));
        self.command(at, |node| match kind {
            0 => PlacementCommand::Cancel,
            1 => PlacementCommand::Unpin(slots),
            _ => PlacementCommand::Move(slots, node),
        });
    }

    /// Cuts off a node until it is marked as down or replaced. When it returns, it or all nodes
    /// learn of this late.
    fn isolate_unnoticed(&mut self, at: usize) {
        let time = [500 * MS, 1_000 * MS][self.random.index(2)] + self.random.next() % (200 * MS);
        self.isolate(at, time, true, true);
        let end = self.now + time + 300 * MS;
        if self.random.percent(50) {
            self.machines.iter_mut().for_each(|machine| machine.late_news_until = end);
        } else {
            (self.machines[at].late_news_until, self.machines[at].late_requests_until) = (end, end);
        }
    }

    /// Loses a voter file, once per run and only while four other voters have theirs: a cluster
    /// that has lost the files of a majority needs an operator.
    fn lose_disk_among_five(&mut self, at: usize) {
        if !self.has_lost_disk
            && self.options.listed > 1
            && self.oracle.newest().is_some_and(|topology| topology.voters.len() == 5)
        {
            self.crash(at);
            self.machines[at].disk = None;
            self.has_lost_disk = true;
        }
    }

    pub fn start_if_stopped(&mut self, at: usize) {
        if self.machines[at].process.is_none() {
            self.trace(format_args!("start {at} at {}", self.machines[at].address));
            self.start(at);
        }
    }

    pub fn start_stopped(&mut self) {
        (0..self.machines.len()).for_each(|at| self.start_if_stopped(at));
    }

    /// Starts the stopped machines in a random order, at once or up to a second apart.
    pub fn start_in_any_order(&mut self) {
        let pause_max = [1, 50 * MS, 1_000 * MS][self.random.index(3)];
        let is_stopped = |at: &usize| self.machines[*at].process.is_none();
        let mut stopped: Vec<usize> = (0..self.machines.len()).filter(is_stopped).collect();
        while !stopped.is_empty() {
            let at = stopped.swap_remove(self.random.index(stopped.len()));
            self.start_if_stopped(at);
            let pause = self.random.next() % pause_max;
            self.run_for(pause);
        }
    }

    /// Ends all faults, and starts the stopped machines.
    pub fn end_faults(&mut self) {
        self.trace(format_args!("the faults end"));
        self.cuts.clear();
        self.links = Links::default();
        (self.store.down_until, self.store.read_only_until) = (0, 0);
        for machine in &mut self.machines {
            (machine.blocked_until, machine.nameless_until, machine.reachable_bytes) = (0, 0, None);
            machine.process.iter_mut().for_each(|process| process.node.withdraw_stop());
        }
        self.start_in_any_order();
        (0..self.machines.len()).for_each(|at| self.announce(at, Intent::Stay));
    }

    /// Ends drains, and switches balancing on again after a `cancel`. Only one request is granted
    /// per term, so the operator repeats them, as `ringctl` does.
    pub fn revoke_orders(&mut self) {
        let now = self.machines[0].clock(self.now);
        let node = self.machines[0].process.as_mut().map(|process| &mut process.node);
        if let Some(node) = node
            && let Some(mut wanted) = node.topology().map(|known| Topology::clone(known))
            && wanted.settings.balance != self.options.settings.balance
        {
            wanted.settings.balance = self.options.settings.balance;
            node.request_settings(SettingsRequest::of(wanted), now).expect("no setting is new");
        }
        let drained = self.oracle.newest().map(|topology| topology.placement.drained.clone());
        for node in drained.unwrap_or_default() {
            self.machine_of(node).into_iter().for_each(|at| self.cancel_drain(at));
        }
    }
}
