//! Runs one memtier_benchmark for each server, and suspends it between that server's slices. So
//! connecting is not measured, and a generator that hangs delays nothing.

use std::path::Path;
use std::time::{Duration, Instant};

use ringcache_test_support::process::Process;
use ringcache_test_support::process::Signal;

use super::loads::{CpuLoad, ServerPlacement};
use super::peers::{PeerKind, RunningPeer};
use super::summary::CpuSample;
use crate::child::pinned_command;
use crate::client::BlockingClient;
use crate::compare::setup::Setup;
use crate::compare::slices::SLICE_TIME;
use crate::error::BenchError;
use crate::process::resident_bytes;
use crate::protocol::Protocol;

/// A suspended memtier_benchmark. It is killed when dropped.
pub struct SlicedLoad {
    generator: Process,
    client: BlockingClient,
}

impl SlicedLoad {
    /// Starts the load, and warms the server up.
    pub fn start(
        memtier: &Path,
        setup: &Setup,
        load: &CpuLoad,
        peer: &RunningPeer,
    ) -> Result<Self, BenchError> {
        let cpus = (load.placement != ServerPlacement::Defaults).then_some(setup.client_cpu);
        let mut command = pinned_command(memtier, cpus.as_slice())?;
        let seconds_max =
            (load.warm_up + setup.duration * stretch(load) + START_TIME_MAX).as_secs() * 20;
        command.args(options(load, peer.kind, peer.server.port(), seconds_max).split(' '));
        let mut client = peer.connect_for_counts()?;
        let (idle, launched) = (peer.counts(&mut client)?, Instant::now());
        let mut generator = Process::try_spawn(command, peer.folder.path().join("memtier.log"))?;
        while peer.counts(&mut client)? == idle
            && generator.is_running()
            && launched.elapsed() < START_TIME_MAX
        {
            std::thread::sleep(POLL_INTERVAL);
        }
        std::thread::sleep(load.warm_up.max(SLICE_TIME));
        generator.signal(Signal::STOP);
        Ok(Self { generator, client })
    }

    /// Measures one slice. Errors and unexpected misses make it a [`BenchError::InvalidRound`].
    pub fn measure(&mut self, load: &CpuLoad, peer: &RunningPeer) -> Result<CpuSample, BenchError> {
        let slices = stretch(load);
        let (before, logged) = (peer.counts(&mut self.client)?, self.generator.log().len());
        // The statistics cost CPU time too, which the kernel accounts when the server sleeps.
        std::thread::sleep(DRAIN_TIME);
        let (cpu_before, start) = (peer.cpu_ns()?, Instant::now());
        self.generator.signal(Signal::CONT);
        std::thread::sleep(SLICE_TIME * slices);
        let seconds = start.elapsed().as_secs_f64();
        self.generator.signal(Signal::STOP);
        std::thread::sleep(DRAIN_TIME);
        let cpu_ns = peer.cpu_ns()?.saturating_sub(cpu_before);
        let mut counts = peer.counts(&mut self.client)?.since(&before);

        let output = self.generator.log();
        let ended =
            (!self.generator.is_running()).then(|| output.lines().next().unwrap_or("it has ended"));
        if let Some(error) = output.get(logged..).and_then(first_error).or(ended) {
            return Err(BenchError::InvalidRound(format!("memtier_benchmark: {error}")));
        }
        // Valkey and Pelikan count commands instead of keys.
        if peer.kind.is_valkey() || peer.kind == PeerKind::Pelikan {
            counts.requests *= u64::from(load.keys_per_get);
        }
        CpuSample::checked(
            counts,
            load.may_miss,
            (cpu_ns, seconds),
            resident_bytes(peer.server.pid())?,
        )
    }
}

/// The factor for the length of a slice. With thousands of connections, the generator often sends
/// nothing in the first 100 ms after a pause.
fn stretch(load: &CpuLoad) -> u32 {
    load.connections.div_ceil(250) as u32
}

fn options(load: &CpuLoad, kind: PeerKind, port: u16, seconds: u64) -> String {
    let CpuLoad { keys, connections, depth, sets_to_gets: (sets, gets), .. } = load;
    let protocol = match (kind, load.protocol) {
        _ if kind.is_valkey() => "redis",
        (_, Protocol::Binary) => "memcache_binary",
        _ => "memcache_text",
    };
    let rate = load.rate.map(|rate| format!(" --rate-limiting {rate}")).unwrap_or_default();
    let ttl = load.ttl_seconds.map(|(least, most)| format!(" --expiry-range {least}-{most}"));
    let (ttl, sizes) = (ttl.unwrap_or_default(), load.sizes.memtier_option());
    let pattern = load.key_options;
    let multi = (load.keys_per_get > 1).then(|| format!(" --multi-key-get {}", load.keys_per_get));
    let multi = multi.unwrap_or_default();
    format!(
        "-s 127.0.0.1 -p {port} -P {protocol} -t 1 --key-maximum {keys} {sizes} \
         --random-data --hide-histogram --distinct-client-seed --test-time {seconds} \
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
/// The time in which a server answers the requests that were in flight at the end of a slice.
const DRAIN_TIME: Duration = Duration::from_millis(3);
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
