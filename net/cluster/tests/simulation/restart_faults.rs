//! Random restarts with memory files: among other faults, where only the guarantees must hold, and
//! in a whole cluster, where no write may be lost.

use ringcache_cluster::{ClusterId, SurveyScope};

use crate::machine::MS;
use crate::operations::versions;
use crate::records::{KEYS, SavedLog};
use crate::world::World;

/// `restart-wait` of random runs. A node that never returns must not outlast the time to heal.
pub const RESTART_WAIT: &str = "12";

impl World {
    /// Suspends a node or all of them, or does to a memory file what an operator or a disk might.
    pub fn inject_restart(&mut self, at: usize) {
        match self.random.index(12) {
            0 => _ = self.request_stop(at, true),
            1 => self.on_host(self.host_of(at)).into_iter().for_each(|at| self.suspend(at)),
            2..5 => self.suspend(at),
            5..8 => self.kill_and_keep(at),
            _ => (0..self.machines.len()).for_each(|at| self.disturb_file(at)),
        }
    }

    fn disturb_file(&mut self, at: usize) {
        let Some(mut file) = self.machines[at].memory_file.clone() else { return };
        let (kind, other) = (self.random.index(8), self.random.index(self.machines.len()));
        self.trace(format_args!("file fault {kind} at {at} with {other}"));
        match kind {
            0 => file.log = None,
            1 => {
                file.claim.cluster = ClusterId(7);
                file.log = Some(SavedLog::default());
            }
            // The copy is used at the next start, which may be much later.
            2..5 => self.machines[other].memory_file = Some(file.clone()),
            5 => self.move_away(at),
            _ => file.load_time = self.random.next() % (3_000 * MS),
        }
        self.machines[at].memory_file = Some(file);
    }

    /// Restarts one node or all of a whole cluster, while clients write and slots move.
    pub fn restart_without_loss(&mut self) {
        // Late messages of the time before must not cause a failover.
        self.run_for(800 * MS);
        self.await_healing();
        let (at, kind) = (self.random.index(self.machines.len()), self.random.index(5));
        self.trace(format_args!("restart {kind} at {at}"));
        (0..KEYS).for_each(|key| self.use_key(key));
        self.move_slots();
        let millis = [0, 20, 40, 120][self.random.index(4)];
        self.write_for(millis);
        match kind {
            0..2 => self.suspend(at),
            _ => self.stop_cluster(at),
        }
        while self.machines[at].process.is_some() {
            self.write_for(20);
        }
        self.delay_return(at);
        self.end_faults();
        self.await_healing();
        assert_eq!(versions(self), self.oracle.written, "a restart has lost writes");
    }

    /// Runs `ringctl cluster stop`, which asks again after another change of the settings, and
    /// waits until all nodes have exited.
    pub fn stop_cluster(&mut self, at: usize) {
        for _ in 0..150 {
            if self.machines.iter().all(|machine| machine.process.is_none()) {
                return;
            }
            let now = self.machines[at].clock(self.now);
            let process = self.machines[at].process.as_mut();
            process.into_iter().for_each(|it| _ = it.node.request_survey(SurveyScope::All, now));
            _ = self.request_stop(at, false);
            self.write_for(20);
        }
        panic!("the cluster does not stop");
    }

    /// The node may return at another address, or after the time in which a crashed one must.
    fn delay_return(&mut self, late: usize) {
        let kind = self.random.index(8);
        self.trace(format_args!("return {kind}"));
        for at in 0..self.machines.len() {
            if kind % 2 == 1 && self.machines[at].process.is_none() {
                self.move_away(at);
            }
        }
        if kind == 2 {
            self.machines[late].memory_file.iter_mut().for_each(|it| it.load_time = 6_500 * MS);
        }
        if kind < 2 {
            (0..self.machines.len())
                .filter(|at| *at != late)
                .for_each(|at| self.start_if_stopped(at));
            self.write_for(6_500);
        }
    }
}
