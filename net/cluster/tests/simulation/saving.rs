//! The memory file of a machine: how a process saves its records and exits, and how the next one
//! loads them.

use std::time::Duration;

use ringcache_cluster::{Claim, Intent, StopError};

use crate::machine::{MS, Micros};
use crate::records::SavedLog;
use crate::world::World;

/// From this announcement until the workers have ended.
const EXIT_TIME: Micros = 20 * MS;
const DROP_TIME: Micros = 50 * MS;

#[derive(Clone)]
pub struct MemoryFile {
    pub claim: Claim,
    /// `None`: the file is truncated, which shows only at the end of loading.
    pub log: Option<SavedLog>,
    pub load_time: Micros,
}

/// What a process is doing with its memory file, and until when; for `retiring`, since when.
#[derive(Default)]
pub struct FileWork {
    loading: Option<(Micros, Option<SavedLog>)>,
    dropping: Option<Micros>,
    retiring: Option<Micros>,
    exiting: Option<Micros>,
}

impl FileWork {
    pub fn load(file: MemoryFile, now: Micros) -> Self {
        Self { loading: Some((now + file.load_time, file.log)), ..Self::default() }
    }

    pub fn drop_records(&mut self, now: Micros) {
        self.dropping = Some(now + DROP_TIME);
    }

    /// Takes effect in the next tick.
    pub fn suspend(&mut self, now: Micros) {
        if !self.is_leaving() {
            self.retiring = Some(now);
        }
    }

    pub fn is_done(&self) -> bool {
        self.loading.is_none() && self.dropping.is_none() && !self.is_leaving()
    }

    pub fn is_leaving(&self) -> bool {
        self.retiring.or(self.exiting).is_some()
    }
}

impl World {
    /// Sends SIGUSR1 to the process of a machine.
    pub fn suspend(&mut self, at: usize) {
        self.trace(format_args!("suspend {at}"));
        if let Some(process) = &mut self.machines[at].process {
            process.file_work.suspend(self.now);
        }
    }

    /// Runs `ringctl cluster stop` at a machine.
    pub fn request_stop(&mut self, at: usize, is_forced: bool) -> Result<(), StopError> {
        self.trace(format_args!("stop the cluster at {at}"));
        let now = self.machines[at].clock(self.now);
        let process = self.machines[at].process.as_mut().ok_or(StopError::NoMajority)?;
        process.node.request_stop(is_forced, now)
    }

    /// Call this last in each tick of a machine. It may end the process.
    pub fn work_on_file(&mut self, at: usize) {
        let (now, real) = (self.machines[at].clock(self.now), self.now);
        let process = self.machines[at].process.as_mut().expect("it has a tick");
        let (node, work) = (&mut process.node, &mut process.file_work);
        match work.loading.take_if(|(end, _)| *end <= real) {
            Some((_, Some(log))) => {
                node.records_loaded(!log.lacks_locks, now);
                process.records.load(log, now);
            }
            Some((_, None)) => work.dropping = Some(real),
            None => {}
        }
        if work.loading.is_none() && work.dropping.take_if(|end| *end <= real).is_some() {
            process.records.load(SavedLog::default(), now);
            node.records_dropped(now);
        }
        if let Some(since) = work.retiring {
            node.announce(Intent::Suspend, now);
            if !node.is_needed_before_exit(Duration::from_micros(real - since), now) {
                node.announce(Intent::Exit, now);
                (work.retiring, work.exiting) = (None, Some(real + EXIT_TIME));
                process.has_left = true;
            }
        }
        if work.exiting.is_some_and(|end| end <= real) {
            self.save_and_exit(at);
        }
    }

    fn save_and_exit(&mut self, at: usize) {
        self.execute_queued(at);
        let machine = &mut self.machines[at];
        let now = machine.clock(self.now);
        let process = machine.process.as_mut().expect("it has a tick");
        let loading = process.file_work.loading.take();
        let log = loading.map_or_else(|| Some(process.records.save(now)), |(_, log)| log);
        let claim = process.node.leave_claim().ok();
        machine.memory_file = claim.map(|claim| MemoryFile { claim, log, load_time: 30 * MS });
        machine.has_exited = true;
        self.trace(format_args!("{at} exits with {claim:?}"));
        self.crash(at);
    }

    /// Sends SIGKILL to a process with `--keep always`.
    pub fn kill_and_keep(&mut self, at: usize) {
        let machine = &mut self.machines[at];
        let now = machine.clock(self.now);
        let Some(process) = &machine.process else { return };
        let (claim, log) = (process.node.crash_claim(), Some(process.records.save(now)));
        machine.memory_file = claim.map(|claim| MemoryFile { claim, log, load_time: 30 * MS });
        self.trace(format_args!("{at} is killed with {claim:?}"));
        self.crash(at);
    }

    /// Starts the machines whose process has saved and exited, perhaps late.
    pub fn start_exited(&mut self) {
        for at in 0..self.machines.len() {
            if self.machines[at].has_exited {
                self.start_if_stopped(at);
            }
        }
    }
}
