//! The row for a stopped replica: how much memory its link uses on the primary, compared with the
//! configured window.

use std::fs;

use ringcache_test_support::admin::number;
use ringcache_test_support::server::Server;
use rustix::process::{Pid, Signal, kill_process};

use super::nodes::{COPY_TIME_MAX, start_primary, start_replica};
use crate::compare::requests::sets;
use crate::compare::row::{Goal, Ratio, Row, RowOutcome, RowResult, Table};
use crate::compare::setup::Setup;
use crate::error::BenchError;
use crate::load::{LoadPlan, measure, preload};
use crate::process::resident_bytes;

/// The rows that this module measures.
pub const ROWS: &[Row] = &[Row {
    name: "window",
    title: "SET 100 B at full rate into a full cache of 64 MiB while the replica is stopped: \
            memory of its link",
    measure: window,
}];

fn window(setup: &Setup) -> Result<RowOutcome, BenchError> {
    // The primary must not close the link during the measurement.
    let timeout_flags = ["--replication-timeout-ms", "600000"];
    let primary = start_primary(setup, MEMORY_MIB, &timeout_flags)?;
    let mut plan = LoadPlan { depth: 16, ..sets(setup) };
    plan.workload.keys = KEYS;
    preload(primary.address(), &plan)?;
    let address = primary.admin.replication_address()?;
    let replica = start_replica(setup, &address, MEMORY_MIB, &timeout_flags)?;
    let load = || measure(primary.address(), &plan, None).map(drop);
    // Afterwards, the primary has allocated all memory that the load itself needs.
    load()?;

    let mut lines = Vec::new();
    for round in 0..setup.rounds {
        let before = resident_bytes(primary.pid())?;
        load()?;
        let running = resident_bytes(primary.pid())?;
        signal(&replica, Signal::STOP)?;
        load()?;
        let stopped = resident_bytes(primary.pid())?;
        let in_kernel = queued_bytes(&address)?;
        signal(&replica, Signal::CONT)?;
        let growth = |before: u64, after: u64| after.saturating_sub(before) as f64;
        let link = growth(running, stopped) + in_kernel as f64;
        let figures = vec![
            growth(before, running),
            growth(running, stopped),
            in_kernel as f64,
            link / WINDOW_BYTES,
        ];
        lines.push((format!("round {}", round + 1), figures));
        replica.admin.await_copy(COPY_TIME_MAX)?;
    }
    let worst = lines.iter().map(|(_, figures)| figures[3]).fold(0.0, f64::max);
    let ratios = vec![Ratio {
        name: "memory of the link/its window, the worst round".to_string(),
        value: worst,
        goal: Some(Goal::AtMost(1.01)),
        interval: None,
    }];
    let notes = vec![
        "growth of the resident memory while the replica is stopped, \
         plus the bytes in the socket buffers at both ends of the link"
            .to_string(),
        format!("evictions: {}", number(&primary.admin.status()?, "evictions")),
    ];
    let columns = vec!["grown, running", "grown, stopped", "in sockets", "of the window"];
    Ok(RowOutcome::Measured(RowResult {
        table: Table { columns, lines },
        ratios,
        notes,
        ..RowResult::default()
    }))
}

fn signal(node: &Server, signal: Signal) -> Result<(), BenchError> {
    let pid =
        i32::try_from(node.pid()).ok().and_then(Pid::from_raw).expect("a process id is positive");
    kill_process(pid, signal).map_err(BenchError::os_error("cannot signal a replica"))
}

/// Bytes in the socket buffers of connections to `address`: sent but not acknowledged, or received
/// but not read.
fn queued_bytes(address: &str) -> Result<u64, BenchError> {
    let sockets = fs::read_to_string("/proc/net/tcp")
        .map_err(BenchError::os_error("cannot read the state of sockets from /proc"))?;
    let port = address
        .rsplit_once(':')
        .and_then(|(_, port)| port.parse().ok())
        .expect("an address has a port");
    Ok(sockets.lines().filter_map(|line| queued(line, port)).sum())
}

/// The queued bytes in a line of /proc/net/tcp, which has a number, the local and remote address,
/// the state, and both queues.
fn queued(line: &str, port: u16) -> Option<u64> {
    let mut fields = line.split_ascii_whitespace().skip(1);
    let mut has_port =
        || fields.next().is_some_and(|address| address.ends_with(&format!(":{port:04X}")));
    let (is_local, is_other) = (has_port(), has_port());
    let (send_queue, receive_queue) = fields.nth(1)?.split_once(':')?;
    let bytes = |field| u64::from_str_radix(field, 16).ok();
    (is_local || is_other).then_some(bytes(send_queue)? + bytes(receive_queue)?)
}

const KEYS: u32 = 1_000_000;
const MEMORY_MIB: usize = 64;
/// The default of `--replication-window`.
const WINDOW_BYTES: f64 = (4 << 20) as f64;

#[cfg(test)]
mod tests {
    use super::queued;

    #[test]
    fn queues_of_the_link_are_found() {
        let line =
            "  12: 0100007F:2B68 0100007F:9C40 01 00000010:00000002 00:00000000 00000000 0 0 1 1 0";
        assert_eq!(queued(line, 0x2B68), Some(18), "the primary's side");
        assert_eq!(queued(line, 0x9C40), Some(18), "the replica's side");
        assert_eq!(queued(line, 80), None);
        assert_eq!(queued("  sl  local_address rem_address   st tx_queue rx_queue", 80), None);
    }
}
