//! One run: starts nodes, writes to them, injects faults, repairs them, and checks their records.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::{Duration, Instant};

use ringcache_test_support::server::Directory;
use ringcache_test_support::writers::client::{OperationClient, unix_millis};
use ringcache_test_support::writers::ledger::{ClientOperation, OperationOutcome, Reply};
use ringcache_test_support::writers::{Discrepancies, OutcomeCounts, WriterReport, Writers};

use super::group::{LINK_TIMEOUT, ReplicationGroup, SYNC_MILLIS};
use super::plan::{FaultKind, FaultPlan, WriteMode};
use crate::error::BenchError;
use crate::random::Random;

/// The results of a run.
#[derive(Clone, Debug, Default)]
pub struct ScenarioResult {
    /// Operations by outcome.
    pub count: OutcomeCounts,
    /// Acknowledged operations that were lost with an asynchronous primary.
    pub lost: u64,
    /// Time between the acknowledgement of the oldest lost operation and the kill, in milliseconds.
    pub lost_millis: u64,
    /// The highest lag that the promoted replica reported, in milliseconds.
    pub lag_millis: u64,
    /// A description of each violation or error.
    pub violations: Vec<String>,
    /// 1 if the nodes did not become equal, else 0.
    pub unequal: u64,
    /// Full copies by cause.
    pub full_copies: BTreeMap<String, u64>,
    /// Links that were resumed.
    pub resumes: u64,
    /// Corrupted batches that the replicas have reported.
    pub nacks: u64,
    /// Chunks of data that the proxies disturbed.
    pub disturbed: u64,
    /// Number of injected faults.
    pub faults: u64,
    /// The status of each node at the end.
    pub statuses: Vec<String>,
}

/// Runs `plan`, with the files in `folder`. If a node fails, that is a result, not an error.
pub fn run(plan: &FaultPlan, ringcached: &Path, folder: &Directory) -> ScenarioResult {
    let mut result = ScenarioResult::default();
    match ReplicationGroup::start(plan, ringcached, folder, None) {
        Err(error) => result.violations.push(format!("cannot start the nodes: {error}")),
        Ok(mut group) => {
            let finished = Scenario::begin(plan, &mut group, &mut result).and_then(Scenario::run);
            result.violations.extend(finished.err().map(|error| error.to_string()));
            result.inspect_nodes(plan, &mut group);
        }
    }
    result
}

impl ScenarioResult {
    /// Evaluates the logs and the status of all nodes at the end.
    fn inspect_nodes(&mut self, plan: &FaultPlan, group: &mut ReplicationGroup) {
        for (index, node) in group.nodes.iter_mut().enumerate() {
            if node.has_failed() {
                self.violations.push(format!("node{index} ended unexpectedly"));
            }
            self.violations.extend(node.panic().map(|panic| format!("node{index}: {panic}")));
            let status = if node.can_reply() { node.admin.replication().ok() } else { None };
            self.statuses.push(format!("node{index}: {:#}", status.unwrap_or_default()));
        }
        (self.full_copies, self.resumes) = group.copies_and_resumes();
        self.nacks = group.nacks();
        // Each link starts with a full copy, and each fault may cause another one on each link.
        let shards = plan.workers.iter().map(|workers| u64::from(*workers)).max().unwrap_or(1);
        let links = shards * (plan.workers.len() as u64 - 1);
        let copies: u64 = self.full_copies.values().sum();
        if copies > links * (1 + 2 * self.faults) + self.disturbed {
            self.violations.push(format!("{copies} full copies for {} faults", self.faults));
        }
    }
}

struct Scenario<'r> {
    plan: &'r FaultPlan,
    group: &'r mut ReplicationGroup,
    result: &'r mut ScenarioResult,
    writers: Writers,
    keys: u32,
    random: Random,
}

impl<'r> Scenario<'r> {
    fn begin(
        plan: &'r FaultPlan,
        group: &'r mut ReplicationGroup,
        result: &'r mut ScenarioResult,
    ) -> Result<Scenario<'r>, BenchError> {
        group.await_followed()?;
        let writers = group.start_writers(plan);
        let keys = writers.keys().end;
        Ok(Scenario { plan, group, result, writers, keys, random: plan.random() })
    }

    fn run(mut self) -> Result<(), BenchError> {
        self.wait_and_sample(100, 400)?;
        for _ in 0..self.plan.faults {
            let before = self.group.proxies.iter().map(|proxy| proxy.disturbed()).sum::<u64>();
            self.inject(self.plan.kind)?;
            self.result.disturbed +=
                self.group.proxies.iter().map(|proxy| proxy.disturbed()).sum::<u64>() - before;
            self.result.faults += 1;
            if self.random.below(3) == 0 {
                self.flush()?;
            }
            self.wait_and_sample(50, 300)?;
            self.group.await_followed()?;
        }
        self.check_final_state()
    }

    fn inject(&mut self, kind: FaultKind) -> Result<(), BenchError> {
        match kind {
            FaultKind::KillPrimary => self.kill_primary(),
            FaultKind::KillReplica => self.kill_replica(),
            FaultKind::Stop => self.stop(),
            FaultKind::Depose => self.depose(),
            FaultKind::Cut => self.cut(),
            FaultKind::Namespace => self.disconnect_network(),
            FaultKind::Delay
            | FaultKind::Reorder
            | FaultKind::Duplicate
            | FaultKind::Truncate
            | FaultKind::Flip => {
                self.start_disturbance(kind);
                self.wait_and_sample(300, 1_200)?;
                self.end_disturbance();
                Ok(())
            }
            FaultKind::Mixed => {
                if self.random.below(2) == 0 {
                    let kinds = [
                        FaultKind::Delay,
                        FaultKind::Reorder,
                        FaultKind::Duplicate,
                        FaultKind::Truncate,
                        FaultKind::Flip,
                    ];
                    let kind = kinds[self.random.below(5) as usize];
                    self.start_disturbance(kind);
                    self.wait_and_sample(50, 300)?;
                }
                let kinds = [
                    FaultKind::KillPrimary,
                    FaultKind::KillReplica,
                    FaultKind::Stop,
                    FaultKind::Depose,
                    FaultKind::Cut,
                ];
                let mut kind = kinds[self.random.below(5) as usize];
                if kind == FaultKind::Depose && !self.plan.may_depose() {
                    kind = FaultKind::Stop;
                }
                self.inject(kind)?;
                self.end_disturbance();
                Ok(())
            }
        }
    }

    fn kill_primary(&mut self) -> Result<(), BenchError> {
        let former = self.group.primary;
        if self.random.below(2) == 0 {
            // Writes that are acknowledged while no replica is connected can be lost.
            self.group.proxies.iter().for_each(|proxy| proxy.set_blocked(true));
            self.wait_and_sample(0, 150)?;
        }
        self.group.nodes[former].kill();
        let killed = unix_millis();
        self.group.proxies.iter().for_each(|proxy| proxy.set_blocked(false));
        let (best, since) = self.group.most_advanced()?;
        self.result.lag_millis = self.result.lag_millis.max(killed.saturating_sub(since));
        self.group.promote(best)?;
        self.take_over(best, Some(since))?;
        self.wait_and_sample(0, 300)?;
        self.group.restart(former)
    }

    /// Checks the records of the promoted node at `best`, directs the clients to it, and makes the
    /// others replicate it. `lag` is the time up to which an asynchronous primary guarantees its
    /// writes. In the other modes, all acknowledged writes are guaranteed.
    fn take_over(&mut self, best: usize, lag: Option<u64>) -> Result<(), BenchError> {
        let killed = unix_millis();
        let mut paused = self.writers.pause();
        let observed = self.group.read(best, 0..self.keys)?;
        let mut discrepancies = paused.check_records(&observed);
        paused.redirect(vec![self.group.primary().address().clone()]);
        drop(paused);
        if let (WriteMode::Async, Some(since)) = (self.plan.mode, lag) {
            let first = discrepancies.lost.iter().copied().min().unwrap_or(killed);
            self.result.lost += discrepancies.lost.len() as u64;
            self.result.lost_millis = self.result.lost_millis.max(killed.saturating_sub(first));
            if first + CLOCK_MILLIS >= since {
                discrepancies.lost.clear();
                discrepancies.gone.clear();
                discrepancies.old.clear();
            }
        }
        self.report(discrepancies, &format!("after node{best} was promoted (its lag: {lag:?})"));
        for index in self.group.replicas() {
            if self.group.nodes[index].can_reply() {
                self.group.follow(index)?;
            }
        }
        Ok(())
    }

    fn kill_replica(&mut self) -> Result<(), BenchError> {
        let index = self.group.any_replica();
        self.group.nodes[index].kill();
        self.wait_and_sample(0, 600)?;
        self.group.restart(index)
    }

    fn stop(&mut self) -> Result<(), BenchError> {
        let index = match self.random.below(2) {
            0 => self.group.primary,
            _ => self.group.any_replica(),
        };
        self.group.nodes[index].set_suspended(true);
        let timeout = LINK_TIMEOUT.as_millis() as u32;
        self.wait_and_sample(timeout, 4 * timeout)?;
        self.group.nodes[index].set_suspended(false);
        Ok(())
    }

    fn depose(&mut self) -> Result<(), BenchError> {
        let former = self.group.primary;
        self.group.nodes[former].set_suspended(true);
        self.wait_and_sample(0, 2 * LINK_TIMEOUT.as_millis() as u32)?;
        let (best, _) = self.group.most_advanced()?;
        self.group.promote(best)?;
        // The former primary and its clients do not know about the promotion. Writes that it
        // acknowledges now must still not be lost.
        self.group.nodes[former].set_suspended(false);
        self.wait_and_sample(0, 2 * SYNC_MILLIS as u32)?;
        self.take_over(best, None)
    }

    fn cut(&mut self) -> Result<(), BenchError> {
        for _ in 0..1 + self.random.below(3) {
            let index = self.group.any_replica();
            let set_cut = |group: &ReplicationGroup, is_cut: bool| {
                group.proxies.get(index).inspect(|proxy| proxy.set_blocked(is_cut));
            };
            set_cut(self.group, true);
            self.wait_and_sample(10, 700)?;
            set_cut(self.group, false);
            self.wait_and_sample(0, 300)?;
        }
        Ok(())
    }

    fn disconnect_network(&mut self) -> Result<(), BenchError> {
        let connect = |group: &ReplicationGroup, is_connected| match &group.network {
            Some(network) => network.set_connected(1, is_connected),
            None => Ok(()),
        };
        connect(self.group, false)?;
        self.wait_and_sample(50, 1_500)?;
        Ok(connect(self.group, true)?)
    }

    fn start_disturbance(&mut self, kind: FaultKind) {
        let one_in = 5 + self.random.below(40);
        self.group
            .proxies
            .iter()
            .for_each(|proxy| proxy.disturb(kind.disturbance().map(|kind| (kind, one_in))));
    }

    fn end_disturbance(&mut self) {
        self.group.proxies.iter().for_each(|proxy| proxy.disturb(None));
    }

    fn flush(&mut self) -> Result<(), BenchError> {
        let mut paused = self.writers.pause();
        let mut connection = OperationClient::connect(self.group.primary().address())?;
        let asked = Instant::now();
        let mut outcome = connection.exchange(0, ClientOperation::Flush)?;
        // A flush is acknowledged even if the replicas did not confirm it in time.
        let is_late = asked.elapsed() >= Duration::from_millis(SYNC_MILLIS / 2);
        if self.plan.mode != WriteMode::Async
            && is_late
            && matches!(outcome, OperationOutcome::Acked(Reply::Done, _))
        {
            outcome = OperationOutcome::InDoubt;
        }
        paused.record_flush(outcome);
        Ok(())
    }

    /// Waits for a random time of `least` to `most` milliseconds.
    fn wait_and_sample(&mut self, least: u32, most: u32) -> Result<(), BenchError> {
        let millis = least + self.random.below(most - least + 1);
        self.group.wait_and_sample(
            Duration::from_millis(u64::from(millis)),
            self.keys,
            &mut self.result.violations,
        )
    }

    fn check_final_state(mut self) -> Result<(), BenchError> {
        self.writers.stop();
        let difference = self.group.await_equal(self.keys)?;
        self.result.unequal += u64::from(difference.is_some());
        // The nodes' own comparison must have the same result.
        let verdict = if difference.is_none() { self.group.verify()? } else { None };
        self.result.violations.extend(difference.into_iter().chain(verdict));
        let observed = self.group.read(self.group.primary, 0..self.keys)?;
        let mut paused = self.writers.pause();
        let discrepancies = paused.check_records(&observed);
        let WriterReport { count, violations, .. } = paused.take();
        drop(paused);
        self.result.count = count;
        self.result.violations.extend(violations);
        self.report(discrepancies, "at the end");
        for (index, node) in self.group.nodes.iter().enumerate() {
            if OperationClient::connect(node.address())?.stat("evictions")? > 0 {
                self.result
                    .violations
                    .push(format!("node{index} has evicted records, so this run proves nothing"));
            }
        }
        Ok(())
    }

    fn report(&mut self, discrepancies: Discrepancies, when: &str) {
        let Discrepancies { lost, gone, old, violations, .. } = discrepancies;
        if !lost.is_empty() {
            self.result
                .violations
                .push(format!("{} acknowledged operations are lost {when}", lost.len()));
            self.result.violations.extend(old.into_iter().chain(gone).take(REPORTED_MAX));
        }
        self.result.violations.extend(
            violations
                .into_iter()
                .take(REPORTED_MAX)
                .map(|violation| format!("{when}: {violation}")),
        );
    }
}

const REPORTED_MAX: usize = 5;
/// Tolerance for two clock readings on the same machine.
const CLOCK_MILLIS: u64 = 2;
