//! Runs the backup commands of `ringcache-bridge`, and measures their time and memory.

use std::fs;
use std::path::PathBuf;
use std::process::Command;
use std::time::{Duration, Instant};

use ringcache_test_support::cluster::Cluster;
use ringcache_test_support::process::Process;
use ringcache_test_support::server::Directory;

use crate::cluster::ClusterSetup;
use crate::cluster::nodes::{ClusterPlan, start_cluster};
use crate::compare::row::RowOutcome;
use crate::error::BenchError;
use crate::process::peak_resident_bytes;

const RUN_TIME_MAX: Duration = Duration::from_secs(600);
/// The backup is usable, but its cluster has lost records meanwhile.
const EXIT_INCOMPLETE: i32 = 4;
const POLL_INTERVAL: Duration = Duration::from_millis(4);

/// The bridge, and a folder for one backup.
pub struct BackupTool {
    program: PathBuf,
    folder: Directory,
}

/// A running command. Dropping it kills the process.
pub struct ToolProcess {
    process: Process,
    started: Instant,
}

/// What a successful command has cost.
#[derive(Clone, Copy)]
pub struct ToolCost {
    pub seconds: f64,
    pub peak_mib: f64,
    pub is_incomplete: bool,
}

impl BackupTool {
    /// Calls `measure` with the bridge next to the measured ringcached, or skips the row.
    pub fn with(
        setup: &ClusterSetup,
        measure: impl FnOnce(&Self) -> Result<RowOutcome, BenchError>,
    ) -> Result<RowOutcome, BenchError> {
        let program = setup.ringcached.with_file_name("ringcache-bridge");
        if !program.is_file() {
            return Ok(RowOutcome::Skipped(format!("{} is not built", program.display())));
        }
        measure(&Self { program, folder: Directory::try_create()? })
    }

    /// A path in the same folder as the backup.
    pub fn path(&self, name: &str) -> PathBuf {
        self.folder.path().join(name)
    }

    /// The folder of the backup.
    pub fn saved(&self) -> PathBuf {
        self.path("backup")
    }

    pub fn remove_backup(&self) {
        // The first backup has no predecessor.
        let _ = fs::remove_dir_all(self.saved());
    }

    /// Starts an empty cluster whose secret differs from that of [`start_cluster`].
    pub fn start_target(
        &self,
        setup: &ClusterSetup,
        plan: ClusterPlan,
    ) -> Result<Cluster, BenchError> {
        let secret = self.path("secret");
        fs::write(&secret, "the secret of the target")
            .map_err(BenchError::os_error("cannot write a secret"))?;
        let flags = format!("{} --replication-secret {}", plan.flags, secret.display());
        start_cluster(setup, ClusterPlan { flags, has_ports: true, ..plan })
    }

    /// Starts or resumes the backup.
    pub fn back_up(&self, nodes: &Cluster, flags: &[&str]) -> Result<ToolProcess, BenchError> {
        let secret = nodes.directory().path().join("secret").display().to_string();
        let source = ["--nodes", &nodes.list(nodes.nodes.len()), "--secret", &secret];
        self.start("backup", &[&source[..], flags].concat())
    }

    pub fn verify(&self) -> Result<ToolCost, BenchError> {
        self.start("verify", &[])?.finish()
    }

    pub fn restore(&self, target: &Cluster) -> Result<ToolCost, BenchError> {
        self.start("restore", &["--to", &target.nodes[0].address().to_string()])?.finish()
    }

    fn start(&self, command: &str, flags: &[&str]) -> Result<ToolProcess, BenchError> {
        let (mut process, started) = (Command::new(&self.program), Instant::now());
        process.arg(command).arg(self.saved()).args(flags);
        Ok(ToolProcess { process: Process::try_spawn(process, self.path("bridge.log"))?, started })
    }
}

impl ToolProcess {
    pub fn is_running(&mut self) -> bool {
        self.process.is_running()
    }

    /// Waits for the end. Errors: the command has failed, or takes too long.
    pub fn finish(mut self) -> Result<ToolCost, BenchError> {
        let mut peak = 0;
        while self.is_running() && self.started.elapsed() < RUN_TIME_MAX {
            // A process that is exiting has no such figure.
            peak = peak_resident_bytes(self.process.pid()).unwrap_or(peak);
            std::thread::sleep(POLL_INTERVAL);
        }
        let seconds = self.started.elapsed().as_secs_f64();
        let code = self.process.wait_within(Duration::ZERO).and_then(|status| status.code());
        if let Some(code @ (0 | EXIT_INCOMPLETE)) = code {
            let peak_mib = peak as f64 / f64::from(1 << 20);
            return Ok(ToolCost { seconds, peak_mib, is_incomplete: code != 0 });
        }
        let log = self.process.log();
        Err(BenchError::Violation(format!("the bridge has failed after {seconds:.1} s: {log}")))
    }
}
