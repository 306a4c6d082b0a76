//! Checks that a node says so while the requests of its clients fail.

use ringcache_cluster::verdict::{ClusterHealth, ClusterVerdict};

use crate::machine::{MS, Micros, Process};
use crate::records::{KEYS, SLOTS_WITH_KEY};
use crate::world::World;

/// A failure must show after this time. Late messages delay the news, and get twice as long.
const NOTICE_TIME: Micros = 2_000 * MS;

impl World {
    pub fn verdict(&self, at: usize) -> ClusterVerdict {
        let machine = &self.machines[at];
        let process = machine.process.as_ref().expect("an operator reaches it");
        ClusterVerdict::of(&process.node, machine.clock(self.now))
    }

    /// The status must not raise a false alarm either about a cluster that is whole.
    pub fn await_good_verdicts(&mut self) {
        let has_replicas = usize::from(self.options.settings.replicas) < self.machines.len();
        let worst = if has_replicas { ClusterHealth::Exposed } else { ClusterHealth::Degraded };
        let end = self.now + NOTICE_TIME;
        while let Some(at) = (0..self.machines.len()).find(|at| self.verdict(*at).health > worst) {
            assert!(self.now < end, "machine {at} reports {:?}", self.verdict(at));
            self.run_for(100 * MS);
        }
    }

    /// Call this in each tick of a machine.
    pub fn check_truth(&mut self, at: usize) {
        let machine = &self.machines[at];
        let process = machine.process.as_ref().expect("it has a tick");
        let is_informed = self.machines.iter().all(|it| it.late_news_until < self.now);
        // A failure of another kind, or with another topology, is a new one.
        let failure = (0..KEYS).find_map(|key| Some((key, self.failure(at, process, key)?)));
        let failure = failure.filter(|_| is_informed).map(|it| (it, process.epoch()));
        let (since, ticked_at) = match process.failure {
            Some((known, since, ticked_at)) if Some(known) == failure => (since, ticked_at),
            _ => (self.now, self.now),
        };
        let since = if self.now > ticked_at + 50 * MS { self.now } else { since };
        let is_calm = self.options.late == 0 && self.options.loss == 0;
        if let Some(((key, cause), _)) = failure
            && self.now > since + if is_calm { NOTICE_TIME } else { 2 * NOTICE_TIME }
            && (self.now / (10 * MS)).is_multiple_of(20)
        {
            let verdict = self.verdict(at);
            assert!(
                verdict.health == ClusterHealth::Failing
                    && verdict.failing_slots_here > 0
                    && verdict.problems.iter().any(|it| it.health >= ClusterHealth::Degraded),
                "key {key} fails at machine {at} because {cause}, but it reports {verdict:?}"
            );
        }
        let process = self.machines[at].process.as_mut().expect("it has a tick");
        // As its workers do.
        let waiting = failure.filter(|_| self.now >= since + 250 * MS).and_then(|((key, _), _)| {
            Some(process.node.topology()?.owner(SLOTS_WITH_KEY[key])?.primary)
        });
        waiting.into_iter().for_each(|owner| process.node.report_suspect(owner));
        process.failure = failure.map(|failure| (failure, since, self.now));
    }

    /// Why a write of a client of this machine fails, if it does.
    fn failure(&self, at: usize, process: &Process, key: usize) -> Option<&'static str> {
        let is_linked = |a: usize, b: usize| a == b || !self.is_cut(a, b) && !self.is_cut(b, a);
        let Some(topology) = process.node.topology() else { return Some("it has no cluster") };
        let Some(group) = topology.owner(SLOTS_WITH_KEY[key]) else { return Some("it is free") };
        let runs = |node| {
            self.machine_of(node).filter(|it| self.machines[*it].has_running_workers(self.now))
        };
        let Some(owner) = runs(group.primary) else {
            let is_gone = self.machine_of(group.primary).is_none();
            return Some(if is_gone { "its primary is gone" } else { "its primary hangs" });
        };
        let confirms = |replica: &_| runs(*replica).is_some_and(|it| is_linked(owner, it));
        if self.machines[at].blocked_until > self.now {
            Some("its workers are blocked")
        } else if !is_linked(at, owner) {
            Some("a link is broken")
        } else if !self.machines[owner].serves(key, self.now) {
            Some("its primary does not serve it")
        } else if topology.settings.is_semi_sync && !group.in_sync.iter().all(confirms) {
            Some("a replica does not confirm")
        } else {
            None
        }
    }
}
