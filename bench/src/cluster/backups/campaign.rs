//! Backs up a cluster while a client writes, slots move and a primary is killed. Then restores it
//! into a new cluster, and compares every key with the client's ledger.
//!
//! In half of the runs each primary has a replica, so that only the key of a failed write may be
//! missing. In the others the records of the killed node are lost, and only those that the source
//! still has must be there.

use std::thread;
use std::time::Duration;

use ringcache_test_support::cluster::Cluster;
use ringcache_test_support::fault::move_during;
use ringcache_test_support::wait::await_condition;
use ringcache_test_support::writers::client::OperationClient;
use ringcache_test_support::writers::ledger::ClientOperation;

use super::ledger::{BackupLedger, Comparison};
use super::tool::BackupTool;
use crate::client::BlockingClient;
use crate::cluster::ClusterSetup;
use crate::cluster::nodes::{ClusterPlan, read_keys, start_cluster};
use crate::compare::row::{Goal, RowOutcome, RowResult, Table};
use crate::error::BenchError;
use crate::faults::log::NodeLog;
use crate::progress::print_status;
use crate::random::Random;

const KEYS: u32 = 12_000;
const TARGET_NODES: usize = 5;
/// The primary is killed at most this long after the start of the backup.
const KILL_MILLIS_MAX: u32 = 150;
const REPORTED_MAX: usize = 5;

/// One source cluster and its backups.
struct Campaign<'a> {
    setup: &'a ClusterSetup,
    tool: &'a BackupTool,
    has_replicas: bool,
    ledger: BackupLedger,
    random: Random,
    /// Kills that happened before the backup had ended.
    kills: u32,
    /// Backups whose process was killed too, and started again.
    resumed: u32,
    total: Comparison,
}

pub(super) fn measure(setup: &ClusterSetup) -> Result<RowOutcome, BenchError> {
    BackupTool::with(setup, |tool| {
        let columns = vec!["runs", "kills in time", "resumed", "moves", "equal", "wrong"];
        let (mut lines, mut notes) = (Vec::new(), Vec::new());
        for (name, has_replicas, runs) in [
            ("with replicas", true, setup.runs.div_ceil(2)),
            ("without replicas", false, setup.runs / 2),
        ] {
            let mut campaign = Campaign {
                setup,
                tool,
                has_replicas,
                ledger: BackupLedger::new(KEYS),
                random: Random::new(setup.seed << 1 | u64::from(has_replicas)),
                kills: 0,
                resumed: 0,
                total: Comparison::default(),
            };
            let moves = campaign.run(runs)? as f64;
            let Campaign { kills, resumed, total, .. } = campaign;
            let (equal, wrong) = (total.equal as f64, total.wrong.len() as f64);
            let figures = vec![runs.into(), kills.into(), resumed.into(), moves, equal, wrong];
            lines.push((name.to_string(), figures));
            notes.extend(total.wrong);
        }
        let ratios = vec![("wrong records", notes.len() as f64, Some(Goal::AtMost(0.0))).into()];
        notes.truncate(REPORTED_MAX);
        let table = Table { columns, lines };
        Ok(RowOutcome::Measured(RowResult { table, ratios, notes, ..RowResult::default() }))
    })
}

/// Sends the writes until the connection fails. Returns the keys of those that were sent, but not
/// acknowledged.
fn write_each(mut client: OperationClient, writes: &[(u32, ClientOperation)]) -> Vec<u32> {
    let mut failed = Vec::new();
    for &(number, operation) in writes {
        let result = client.execute_all(&[(number, operation)]);
        if !matches!(result, Ok(true)) {
            failed.push(number);
        }
        if result.is_err() {
            break;
        }
    }
    failed
}

impl Campaign<'_> {
    /// Returns the number of hand-overs of slots.
    fn run(&mut self, runs: u32) -> Result<usize, BenchError> {
        let plan = match self.has_replicas {
            true => ClusterPlan::replicated("--replication-mode semi-sync"),
            false => ClusterPlan::default(),
        };
        let flags = format!("{} --balance off", plan.flags);
        let mut source = start_cluster(self.setup, ClusterPlan { flags, ..plan })?;
        let result = (1..=runs).try_for_each(|run| {
            self.back_up(&mut source)?;
            self.restore()?;
            print_status(&format!("{run} of {runs}: {} wrong", self.total.wrong.len()));
            Ok(())
        });
        self.total.wrong.extend(source.failures()?);
        if result.is_err() || !self.total.wrong.is_empty() {
            source.directory().save_logs(&self.setup.log_folder, &self.total.wrong.join("\n"))?;
        }
        result.map(|()| {
            source.nodes.iter().map(|node| NodeLog::of(node).received_slots().len()).sum()
        })
    }

    fn back_up(&mut self, source: &mut Cluster) -> Result<(), BenchError> {
        let [before, during] = self.ledger.plan(&mut self.random);
        let first = source.nodes[0].address();
        let write = || OperationClient::connect(first)?.execute_all(&before);
        await_condition(|| match write() {
            Ok(is_acknowledged) => (!is_acknowledged).then(|| "writes fail".to_string()),
            Err(error) => Some(error.to_string()),
        })?;
        let primaries: Vec<usize> = source.groups()?.iter().map(|group| group[0]).collect();
        let victim = self.random.pick(&primaries);
        let survivor = source.nodes[(victim + 1) % source.nodes.len()].address();
        let writer = OperationClient::connect(survivor)?;
        self.tool.remove_backup();
        thread::scope(|scope| {
            let writing = scope.spawn(|| write_each(writer, &during));
            let moved =
                move_during(source, self.random.bits(), |source| self.disturb(source, victim));
            self.ledger.note_failed_writes(&writing.join().expect("a client does not panic"));
            moved
        })?;
        source.await_healthy()?;
        if !self.has_replicas {
            self.ledger.note_losses(&read_keys(source, self.ledger.numbers())?);
        }
        Ok(())
    }

    /// Takes a backup, and kills the node `victim` meanwhile.
    fn disturb(&mut self, source: &mut Cluster, victim: usize) -> Result<(), BenchError> {
        let flags = ["--parallel", self.random.pick(&["1", "8"])];
        let mut backup = self.tool.back_up(source, &flags)?;
        thread::sleep(Duration::from_millis(self.random.below(KILL_MILLIS_MAX).into()));
        source.nodes[victim].kill();
        self.kills += u32::from(backup.is_running());
        source.nodes[victim].try_restart()?;
        if self.random.below(3) == 0 && backup.is_running() {
            drop(backup);
            self.resumed += 1;
            // The process may have been killed after it had completed the backup.
            if self.tool.verify().is_ok() {
                return Ok(());
            }
            backup = self.tool.back_up(source, &flags)?;
        }
        if backup.finish()?.is_incomplete && self.has_replicas {
            self.total.wrong.push("a backup is called incomplete after a failover".to_owned());
        }
        Ok(())
    }

    fn restore(&mut self) -> Result<(), BenchError> {
        let plan = ClusterPlan { count: TARGET_NODES, ..ClusterPlan::default() };
        let target = self.tool.start_target(self.setup, plan)?;
        self.tool.restore(&target)?;
        let restored = read_keys(&target, self.ledger.numbers())?;
        let Comparison { equal, wrong } = self.ledger.compare(&restored);
        self.total.equal += equal;
        self.total.wrong.extend(wrong);
        let (known, mut stored) = (restored.iter().filter(|(_, it)| it.is_some()).count(), 0);
        for node in target.targets() {
            stored += BlockingClient::connect(&node)?.stat("curr_items")?;
        }
        if stored != known as u64 {
            self.total.wrong.push(format!("{stored} records, but only {known} have known keys"));
        }
        Ok(())
    }
}
