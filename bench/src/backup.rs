//! `ringbench backup`: how much backups slow down requests, and how fast a node restores one at
//! startup.
//!
//! The latency of gets is measured in three runs of equal duration: before, during and after
//! consecutive backups. Startup time is measured from the start of the process to its first reply,
//! which it sends after all records are restored.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use clap::Args;
use ringcache_test_support::server::{Directory, Server};
use serde_json::{Value, json};

use crate::child::start_server;
use crate::client::BlockingClient;
use crate::error::BenchError;
use crate::load::{LoadPlan, checked_duration, measure, preload};
use crate::process::{allow_open_files, pin_thread, prefault_memory};
use crate::reply::ReplyPart;
use crate::report;
use crate::values::Sizes;
use crate::workload::Workload;

/// Options of `ringbench backup`.
#[derive(Args, Debug)]
pub struct BackupArgs {
    /// The ringcached to measure, with ringctl in the same folder; by default, those next to this
    /// program
    #[arg(long)]
    ringcached: Option<PathBuf>,
    /// Folder for the backup, which is removed at the end
    #[arg(long, default_value = "/var/tmp")]
    directory: PathBuf,
    /// Size of all records with their headers, in GiB
    #[arg(long, default_value_t = 1.0)]
    gib: f64,
    /// Length of the values in bytes
    #[arg(long, default_value_t = 1000, value_parser = clap::value_parser!(u32).range(1..=900_000))]
    value_bytes: u32,
    /// Threads of the server (-t)
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u16).range(1..=256))]
    threads: u16,
    /// Gets per second; by default, as fast as the server replies
    #[arg(long)]
    rate: Option<f64>,
    /// CPU of the client
    #[arg(long, default_value_t = 1)]
    client_cpu: usize,
    /// Duration of each of the three runs, in seconds
    #[arg(long, default_value_t = 5.0)]
    seconds: f64,
    /// Number of starts that restore the backup
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u32).range(1..=1000))]
    starts: u32,
    /// Report as JSON
    #[arg(long)]
    json: bool,
}

/// The names of two files in the directory of a run.
const BACKUP: &str = "backup";
const SOCKET: &str = "socket";

/// Runs the command.
pub fn run(args: &BackupArgs) -> Result<(), BenchError> {
    let keys =
        (args.gib * f64::from(1 << 30) / (RECORD_BYTES + f64::from(args.value_bytes))) as u32;
    let directory = Directory::inside(&args.directory)?;
    let workload =
        Workload { keys, sizes: Sizes::fixed(args.value_bytes as usize), ..Workload::default() };
    let plan = LoadPlan {
        workload,
        duration: checked_duration(args.seconds)?,
        rate: args.rate,
        pin: vec![args.client_cpu],
        ..LoadPlan::default()
    };
    allow_open_files(200)?;
    pin_thread(&[args.client_cpu])?;
    let server = start(args, &directory, &[])?;
    preload(server.address(), &plan)?;
    let before = measure(server.address(), &plan, Some(server.pid()))?;
    let (during, backups) = measure_during_backups(args, &directory, &server, &plan)?;
    let after = measure(server.address(), &plan, Some(server.pid()))?;
    drop(server);
    let plain = median_start_seconds(args, &directory, &[])?;
    let file = directory.path().join(BACKUP).display().to_string();
    let restored = median_start_seconds(args, &directory, &["--restore", &file])?;
    let [before, during, after] =
        [before, during, after].map(|run| [50.0, 99.0, 99.9].map(|p| run.percentile_us(p)));
    let bytes = backups[0]["record_bytes"].as_u64().unwrap_or(0);
    let backup_seconds: Vec<f64> =
        backups.iter().filter_map(|backup| backup["seconds"].as_f64()).collect();
    let result = json!({
        "value_bytes": args.value_bytes,
        "threads": args.threads,
        "record_bytes": bytes,
        "us_p50_p99_p999_before": before,
        "us_p50_p99_p999_during": during,
        "us_p50_p99_p999_after": after,
        "p99_ratio": during[1] / before[1],
        "backup_seconds": backup_seconds,
        "start_seconds": plain,
        "start_seconds_with_restore": restored,
        "restore_gb_per_second": bytes as f64 / 1e9 / (restored - plain),
    });
    report::print(&if args.json { format!("{result:#}") } else { lines(&result) })
}

fn lines(result: &Value) -> String {
    let fields = result.as_object().expect("a result is a JSON object");
    let lines: Vec<String> =
        fields.iter().map(|(name, value)| format!("{name:<28} {value}")).collect();
    lines.join("\n")
}

/// Measures requests during consecutive backups. Returns the result of each backup.
fn measure_during_backups(
    args: &BackupArgs,
    directory: &Directory,
    server: &Server,
    plan: &LoadPlan,
) -> Result<(crate::figures::LoadResult, Vec<Value>), BenchError> {
    let should_stop = AtomicBool::new(false);
    thread::scope(|scope| {
        let backup_thread = scope.spawn(|| {
            let mut backups = Vec::new();
            while backups.is_empty() || !should_stop.load(Ordering::Relaxed) {
                backups.push(take_backup(args, directory)?);
            }
            Ok(backups)
        });
        // Gives the first backup time to start.
        thread::sleep(Duration::from_millis(50));
        let measured = measure(server.address(), plan, Some(server.pid()));
        should_stop.store(true, Ordering::Relaxed);
        let backups: Result<Vec<Value>, BenchError> =
            backup_thread.join().expect("the thread does not panic");
        Ok((measured?, backups?))
    })
}

/// Takes one backup with `ringctl`, which may run on any CPU.
fn take_backup(args: &BackupArgs, directory: &Directory) -> Result<Value, BenchError> {
    let output = Command::new(program_path(args, "ringctl")?)
        .arg("--socket")
        .arg(directory.path().join(SOCKET))
        .args(["--json", "backup"])
        .arg(directory.path().join(BACKUP))
        .stderr(Stdio::null())
        .output()
        .map_err(BenchError::os_error("cannot start ringctl"))?;
    let parsed: Option<Value> = serde_json::from_slice(&output.stdout).ok();
    let failed = || {
        BenchError::Violation(format!(
            "the backup failed: {}",
            String::from_utf8_lossy(&output.stdout)
        ))
    };
    parsed.filter(|_| output.status.success()).ok_or_else(failed)
}

/// The median time from the start of a process to its first reply, in seconds. The file is in the
/// page cache.
fn median_start_seconds(
    args: &BackupArgs,
    directory: &Directory,
    flags: &[&str],
) -> Result<f64, BenchError> {
    let mut times = Vec::new();
    for _ in 0..args.starts {
        prefault_memory((args.gib * MEMORY_HEADROOM * f64::from(1 << 30)) as usize)?;
        let started = Instant::now();
        let server = start(args, directory, flags)?;
        let mut client = BlockingClient::connect(server.address())?;
        client.exchange(b"mn\r\n", 1, |part| Ok(part == ReplyPart::Line(b"MN")))?;
        times.push(started.elapsed().as_secs_f64());
    }
    times.sort_by(f64::total_cmp);
    Ok(times[times.len() / 2])
}

fn start(args: &BackupArgs, directory: &Directory, flags: &[&str]) -> Result<Server, BenchError> {
    let path = args.ringcached.clone().map_or_else(|| program_path(args, "ringcached"), Ok)?;
    let megabytes = ((args.gib * MEMORY_HEADROOM * 1024.0).ceil() as u64).max(64).to_string();
    let (threads, socket) =
        (args.threads.to_string(), directory.path().join(SOCKET).display().to_string());
    let own = [
        "-l",
        "127.0.0.1",
        "-p",
        "{port}",
        "-t",
        &threads,
        "-m",
        &megabytes,
        "--admin-socket",
        &socket,
    ];
    start_server(&path, &[&own[..], flags].concat(), &[])
}

/// The path of the program `name` in the folder of the measured ringcached.
fn program_path(args: &BackupArgs, name: &str) -> Result<PathBuf, BenchError> {
    let own = std::env::current_exe().map_err(BenchError::os_error("cannot find this program"))?;
    let server = args.ringcached.as_deref().unwrap_or(&own);
    Ok(Path::new(server).with_file_name(name))
}

/// Length of a record's header and key.
const RECORD_BYTES: f64 = 28.0 + 8.0;
/// Ratio of `-m` to the size of the records: room for the index and for open slabs.
const MEMORY_HEADROOM: f64 = 1.6;
