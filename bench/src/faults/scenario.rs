//! One run: starts nodes, writes to them, injects faults, repairs them, and checks their records.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::{Duration, Instant};

use super::client::{NodeConnection, append, unix_millis};
use super::group::{Cluster, PATIENCE, SYNC_MILLIS};
use super::ledger::{ClientOperation, Outcome, Reply};
use super::plan::{Kind, Mode, Plan};
use super::writers::{Count, Judgement, Writers};
use crate::error::BenchError;
use crate::proxy::Proxy;
use crate::random::Random;

/// The results of a run.
#[derive(Clone, Debug, Default)]
pub struct Findings {
    /// Operations by outcome.
    pub count: Count,
    /// Acknowledged operations that were lost with an asynchronous primary.
    pub lost: u64,
    /// Time between the acknowledgement of the oldest lost operation and the kill, in milliseconds.
    pub lost_millis: u64,
    /// The highest lag that the promoted replica reported, in milliseconds.
    pub lag_millis: u64,
    /// A description of each violation or error.
    pub wrong: Vec<String>,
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
pub fn run(plan: &Plan, ringcached: &Path, folder: &Path) -> Findings {
    let mut found = Findings::default();
    match Cluster::start(plan, ringcached, folder, None) {
        Err(error) => found.wrong.push(format!("cannot start the nodes: {error}")),
        Ok(mut cluster) => {
            let played = Scenario::begin(plan, &mut cluster, &mut found).and_then(Scenario::play);
            found.wrong.extend(played.err().map(|error| error.to_string()));
            found.look_back(plan, &mut cluster);
        }
    }
    found
}

impl Findings {
    /// Evaluates the logs and the status of all nodes at the end.
    fn look_back(&mut self, plan: &Plan, cluster: &mut Cluster) {
        for (place, node) in cluster.nodes.iter_mut().enumerate() {
            if node.has_failed() {
                self.wrong.push(format!("node{place} ended unexpectedly"));
            }
            self.wrong.extend(node.log().panic().map(|panic| format!("node{place}: {panic}")));
            let status = if node.is_awake() { node.replication().ok() } else { None };
            self.statuses.push(format!("node{place}: {:#}", status.unwrap_or_default()));
        }
        (self.full_copies, self.resumes) = cluster.log_findings();
        self.nacks = cluster.nacks();
        // Each link starts with a full copy, and each fault may cause another one on each link.
        let shards = plan.workers.iter().map(|workers| u64::from(*workers)).max().unwrap_or(1);
        let links = shards * (plan.workers.len() as u64 - 1);
        let copies: u64 = self.full_copies.values().sum();
        if copies > links * (1 + 2 * self.faults) + self.disturbed {
            self.wrong.push(format!("{copies} full copies for {} faults", self.faults));
        }
    }
}

struct Scenario<'r> {
    plan: &'r Plan,
    cluster: &'r mut Cluster,
    found: &'r mut Findings,
    writers: Writers,
    keys: u32,
    random: Random,
}

impl<'r> Scenario<'r> {
    fn begin(
        plan: &'r Plan,
        cluster: &'r mut Cluster,
        found: &'r mut Findings,
    ) -> Result<Scenario<'r>, BenchError> {
        cluster.await_followed()?;
        let writers = Writers::start(plan.writers, cluster.primary().target(), plan.seed);
        let keys = writers.keys().end;
        Ok(Scenario { plan, cluster, found, writers, keys, random: plan.random() })
    }

    fn play(mut self) -> Result<(), BenchError> {
        self.linger(100, 400)?;
        for _ in 0..self.plan.faults {
            let before = self.cluster.proxies().map(|proxy| proxy.disturbed()).sum::<u64>();
            self.break_something(self.plan.kind)?;
            self.found.disturbed +=
                self.cluster.proxies().map(|proxy| proxy.disturbed()).sum::<u64>() - before;
            self.found.faults += 1;
            if self.random.below(3) == 0 {
                self.flush()?;
            }
            self.linger(50, 300)?;
            self.cluster.await_followed()?;
        }
        self.judge()
    }

    fn break_something(&mut self, kind: Kind) -> Result<(), BenchError> {
        match kind {
            Kind::KillPrimary => self.kill_primary(),
            Kind::KillReplica => self.kill_replica(),
            Kind::Stop => self.stop(),
            Kind::Depose => self.depose(),
            Kind::Cut => self.cut(),
            Kind::Namespace => self.disconnect_network(),
            Kind::Delay | Kind::Reorder | Kind::Duplicate | Kind::Truncate | Kind::Flip => {
                self.start_disturbance(kind);
                self.linger(300, 1_200)?;
                self.end_disturbance();
                Ok(())
            }
            Kind::Mixed => {
                if self.random.below(2) == 0 {
                    let kinds =
                        [Kind::Delay, Kind::Reorder, Kind::Duplicate, Kind::Truncate, Kind::Flip];
                    let kind = kinds[self.random.below(5) as usize];
                    self.start_disturbance(kind);
                    self.linger(50, 300)?;
                }
                let kinds =
                    [Kind::KillPrimary, Kind::KillReplica, Kind::Stop, Kind::Depose, Kind::Cut];
                let mut kind = kinds[self.random.below(5) as usize];
                if kind == Kind::Depose && !self.plan.may_depose() {
                    kind = Kind::Stop;
                }
                self.break_something(kind)?;
                self.end_disturbance();
                Ok(())
            }
        }
    }

    fn kill_primary(&mut self) -> Result<(), BenchError> {
        let former = self.cluster.primary;
        if self.random.below(2) == 0 {
            // Writes that are acknowledged while no replica is connected can be lost.
            self.cluster.proxies().for_each(Proxy::cut);
            self.linger(0, 150)?;
        }
        self.cluster.nodes[former].kill();
        let killed = unix_millis();
        self.cluster.proxies().for_each(Proxy::reconnect);
        let (best, since) = self.cluster.most_advanced()?;
        self.found.lag_millis = self.found.lag_millis.max(killed.saturating_sub(since));
        self.cluster.promote(best)?;
        self.take_over(best, Some(since))?;
        self.linger(0, 300)?;
        let address = self.cluster.primary().address()?;
        self.cluster.nodes[former].restart(Some(&address))
    }

    /// Checks the records of the promoted node at `best`, directs the clients to it, and makes the
    /// others replicate it. `lag` is the time up to which an asynchronous primary guarantees its
    /// writes. In the other modes, all acknowledged writes are guaranteed.
    fn take_over(&mut self, best: usize, lag: Option<u64>) -> Result<(), BenchError> {
        let killed = unix_millis();
        let mut paused = self.writers.pause();
        let shown = self.cluster.read(best, 0..self.keys)?;
        let mut judgement = paused.judge(&shown);
        paused.aim(self.cluster.primary().target());
        drop(paused);
        if let (Mode::Async, Some(since)) = (self.plan.mode, lag) {
            let first = judgement.lost.iter().copied().min().unwrap_or(killed);
            self.found.lost += judgement.lost.len() as u64;
            self.found.lost_millis = self.found.lost_millis.max(killed.saturating_sub(first));
            if first + CLOCK_MILLIS >= since {
                judgement.lost.clear();
                judgement.stories.clear();
            }
        }
        self.note(judgement, &format!("after node{best} was promoted (its lag: {lag:?})"));
        let address = self.cluster.primary().address()?;
        for place in self.cluster.replicas() {
            if self.cluster.nodes[place].is_awake() {
                self.cluster.nodes[place].follow(&address)?;
            }
        }
        Ok(())
    }

    fn kill_replica(&mut self) -> Result<(), BenchError> {
        let place = self.cluster.any_replica();
        self.cluster.nodes[place].kill();
        self.linger(0, 600)?;
        let address = self.cluster.primary().address()?;
        self.cluster.nodes[place].restart(Some(&address))
    }

    fn stop(&mut self) -> Result<(), BenchError> {
        let place = match self.random.below(2) {
            0 => self.cluster.primary,
            _ => self.cluster.any_replica(),
        };
        self.cluster.nodes[place].stop()?;
        let patience = PATIENCE.as_millis() as u32;
        self.linger(patience, 4 * patience)?;
        self.cluster.nodes[place].resume()
    }

    fn depose(&mut self) -> Result<(), BenchError> {
        let former = self.cluster.primary;
        self.cluster.nodes[former].stop()?;
        self.linger(0, 2 * PATIENCE.as_millis() as u32)?;
        let (best, _) = self.cluster.most_advanced()?;
        self.cluster.promote(best)?;
        // The former primary and its clients do not know about the promotion. Writes that it
        // acknowledges now must still not be lost.
        self.cluster.nodes[former].resume()?;
        self.linger(0, 2 * SYNC_MILLIS as u32)?;
        self.take_over(best, None)
    }

    fn cut(&mut self) -> Result<(), BenchError> {
        for _ in 0..1 + self.random.below(3) {
            let place = self.cluster.any_replica();
            let set_cut = |cluster: &Cluster, is_cut: bool| match &cluster.nodes[place].proxy {
                Some(proxy) if is_cut => proxy.cut(),
                Some(proxy) => proxy.reconnect(),
                None => {}
            };
            set_cut(self.cluster, true);
            self.linger(10, 700)?;
            set_cut(self.cluster, false);
            self.linger(0, 300)?;
        }
        Ok(())
    }

    fn disconnect_network(&mut self) -> Result<(), BenchError> {
        let connect = |cluster: &Cluster, is_connected| match &cluster.network {
            Some(network) => network.set_connected(1, is_connected),
            None => Ok(()),
        };
        connect(self.cluster, false)?;
        self.linger(50, 1_500)?;
        connect(self.cluster, true)
    }

    fn start_disturbance(&mut self, kind: Kind) {
        let one_in = 5 + self.random.below(40);
        self.cluster
            .proxies()
            .for_each(|proxy| proxy.disturb(kind.disturbance().map(|kind| (kind, one_in))));
    }

    fn end_disturbance(&mut self) {
        self.cluster.proxies().for_each(|proxy| proxy.disturb(None));
    }

    fn flush(&mut self) -> Result<(), BenchError> {
        let mut paused = self.writers.pause();
        let mut talk = NodeConnection::connect(&self.cluster.primary().target(), FLUSH_TIME_MAX)?;
        let mut request = Vec::new();
        append(&mut request, 0, ClientOperation::Flush);
        let asked = Instant::now();
        let answer = talk.send(&request).and_then(|()| talk.receive(0, ClientOperation::Flush));
        let answer = answer.map_err(|source| BenchError::Died { source: Some(source) })?;
        let mut outcome = answer.map_err(BenchError::Violated)?;
        // A flush is acknowledged even if the replicas did not confirm it in time.
        let is_late = asked.elapsed() >= Duration::from_millis(SYNC_MILLIS / 2);
        if self.plan.mode != Mode::Async
            && is_late
            && matches!(outcome, Outcome::Acked(Reply::Done, _))
        {
            outcome = Outcome::Doubt;
        }
        paused.note_flush(outcome);
        Ok(())
    }

    /// Waits for a random time of `least` to `most` milliseconds.
    fn linger(&mut self, least: u32, most: u32) -> Result<(), BenchError> {
        let millis = least + self.random.below(most - least + 1);
        self.cluster.linger(
            Duration::from_millis(u64::from(millis)),
            self.keys,
            &mut self.found.wrong,
        )
    }

    fn judge(mut self) -> Result<(), BenchError> {
        self.writers.stop();
        let difference = self.cluster.await_equal(self.keys)?;
        self.found.unequal += u64::from(difference.is_some());
        // The nodes' own comparison must have the same result.
        let verdict = if difference.is_none() { self.cluster.verify()? } else { None };
        self.found.wrong.extend(difference.into_iter().chain(verdict));
        let shown = self.cluster.read(self.cluster.primary, 0..self.keys)?;
        let mut paused = self.writers.pause();
        let judgement = paused.judge(&shown);
        let (count, wrong) = paused.take();
        drop(paused);
        self.found.count = count;
        self.found.wrong.extend(wrong);
        self.note(judgement, "at the end");
        for (place, node) in self.cluster.nodes.iter().enumerate() {
            let evictions =
                NodeConnection::connect(&node.target(), FLUSH_TIME_MAX)?.stat("evictions");
            if evictions.map_err(|source| BenchError::Died { source: Some(source) })? > 0 {
                self.found
                    .wrong
                    .push(format!("node{place} has evicted records, so this run proves nothing"));
            }
        }
        Ok(())
    }

    fn note(&mut self, judgement: Judgement, when: &str) {
        let Judgement { lost, stories, wrong } = judgement;
        if !lost.is_empty() {
            self.found
                .wrong
                .push(format!("{} acknowledged operations are lost {when}", lost.len()));
            self.found.wrong.extend(stories.into_iter().take(STORIES_TOLD));
        }
        self.found
            .wrong
            .extend(wrong.into_iter().take(STORIES_TOLD).map(|wrong| format!("{when}: {wrong}")));
    }
}

const STORIES_TOLD: usize = 5;
const FLUSH_TIME_MAX: Duration = Duration::from_secs(8);
/// Tolerance for two clock readings on the same machine.
const CLOCK_MILLIS: u64 = 2;
