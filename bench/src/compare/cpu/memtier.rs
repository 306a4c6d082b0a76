//! Runs memtier_benchmark for one round.
//!
//! The round begins after the server has counted the first request and the load's warm-up has
//! passed. At its end, memtier_benchmark is killed. So connecting is not measured, and a generator
//! that hangs delays nothing.

use std::path::Path;
use std::time::{Duration, Instant};

use ringcache_test_support::process::Process;
use ringcache_test_support::server::ServerAddress;

use super::loads::{CpuLoad, ServerPlacement};
use super::peers::{PeerKind, RunningPeer};
use super::summary::CpuSample;
use crate::child::pinned_command;
use crate::compare::setup::Setup;
use crate::error::BenchError;
use crate::process::{CpuTime, resident_bytes};
use crate::protocol::Protocol;

/// Measures one round. Errors and unexpected misses make it a [`BenchError::InvalidRound`].
pub fn measure(
    memtier: &Path,
    setup: &Setup,
    load: &CpuLoad,
    peer: &RunningPeer,
) -> Result<CpuSample, BenchError> {
    let ServerAddress::Tcp(address) = peer.server.address() else { unreachable!("peers use TCP") };
    let cpus = (load.placement != ServerPlacement::Defaults).then_some(setup.client_cpu);
    let seconds_max = (load.warm_up + setup.duration + 2 * START_TIME_MAX).as_secs();
    let mut command = pinned_command(memtier, cpus.as_slice())?;
    command.args(options(load, peer.kind, address.port(), seconds_max).split(' '));

    let mut client = peer.connect_for_counts()?;
    let (idle, launched) = (peer.counts(&mut client)?, Instant::now());
    let log = peer.folder.path().join("memtier.log");
    // The log of an earlier round may exist.
    let _ = std::fs::remove_file(&log);
    let mut generator = Process::try_spawn(command, log)?;
    let mut before = idle;
    while before == idle && generator.is_running() && launched.elapsed() < START_TIME_MAX {
        std::thread::sleep(POLL_INTERVAL);
        before = peer.counts(&mut client)?;
    }
    if before != idle && !load.warm_up.is_zero() {
        std::thread::sleep(load.warm_up);
        before = peer.counts(&mut client)?;
    }
    // Both ends read the counters first, so the delay until the CPU time is read cancels out.
    let (cpu_before, start) = (CpuTime::of(peer.server.pid())?, Instant::now());
    if before != idle {
        std::thread::sleep(setup.duration);
    }
    let mut counts = peer.counts(&mut client)?.since(&before);
    let (cpu, elapsed) = (CpuTime::of(peer.server.pid())?.since(&cpu_before), start.elapsed());

    let output = generator.log();
    let ended = (!generator.is_running()).then(|| output.lines().next().unwrap_or("it has ended"));
    if let Some(error) = first_error(&output).or(ended) {
        return Err(BenchError::InvalidRound(format!("memtier_benchmark: {error}")));
    }
    // These two count commands instead of keys.
    if matches!(peer.kind, PeerKind::Valkey | PeerKind::Pelikan) {
        counts.requests *= u64::from(load.keys_per_get);
    }
    if load.may_miss {
        counts.misses = 0;
    }
    let resident = resident_bytes(peer.server.pid())?;
    CpuSample::checked(counts, cpu.total_ns, elapsed.as_secs_f64(), resident)
}

fn options(load: &CpuLoad, kind: PeerKind, port: u16, seconds: u64) -> String {
    let CpuLoad { keys, connections, depth, sets_to_gets: (sets, gets), .. } = load;
    let protocol = match (kind, load.protocol) {
        (PeerKind::Valkey, _) => "redis",
        (_, Protocol::Binary) => "memcache_binary",
        _ => "memcache_text",
    };
    let rate = load.rate.map(|rate| format!(" --rate-limiting {rate}")).unwrap_or_default();
    let ttl = load.ttl_seconds.map(|(least, most)| format!(" --expiry-range {least}-{most}"));
    let (ttl, sizes) = (ttl.unwrap_or_default(), load.sizes.memtier_option());
    let pattern = if load.is_skewed { " --key-pattern G:G" } else { "" };
    let multi = (load.keys_per_get > 1).then(|| format!(" --multi-key-get {}", load.keys_per_get));
    let multi = multi.unwrap_or_default();
    format!(
        "-s 127.0.0.1 -p {port} -P {protocol} -t 1 --key-maximum {keys} {sizes} \
         --hide-histogram --distinct-client-seed --test-time {seconds} \
         --ratio {sets}:{gets} -c {connections} --pipeline {depth}{rate}{ttl}{pattern}{multi}"
    )
}

/// The first line of memtier_benchmark's stderr that reports a failure. It continues after most.
fn first_error(output: &str) -> Option<&str> {
    let starts = ["error", "server ", "Connection error", "connection dropped", "connect failed"];
    let mut lines = output.split(['\r', '\n']);
    lines.find(|line| starts.iter().any(|start| line.starts_with(start)))
}

const START_TIME_MAX: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(10);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn errors_are_found_between_progress_lines() {
        let progress = "[RUN #1] Launching threads now...\n[RUN #1 9%, 1 secs] 1 threads: 5 ops\r";
        assert_eq!(first_error(progress), None);
        for error in [
            "error: response parsing failed.",
            "server 127.0.0.1:1 handle error response: -OOM",
            "connection dropped.",
        ] {
            assert_eq!(first_error(&format!("{progress}{error}\n{progress}")), Some(error));
        }
    }
}
