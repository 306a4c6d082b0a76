//! Rows for a full copy: its speed relative to a plain TCP copy, and its effect on clients of the
//! primary.

use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};
use std::time::{Duration, Instant};

use ringcache_test_support::admin::number;
use ringcache_test_support::server::Server;

use super::nodes::{COPY_TIME_MAX, start_empty, start_primary};
use crate::compare::requests::sets;
use crate::compare::rounds::median;
use crate::compare::row::{Goal, Ratio, Row, RowOutcome, RowResult, Table};
use crate::compare::setup::Setup;
use crate::driver::IdleStrategy;
use crate::error::BenchError;
use crate::load::{LoadPlan, measure, preload};
use crate::mix::{Mix, Operation};
use crate::process::{pin_thread, prefault_memory};
use crate::values::Sizes;

/// The rows that this module measures.
pub const ROWS: &[Row] = &[
    Row {
        name: "copy1000",
        title: "full copy of 1 GiB, 1000 B values, \
                and GET 10,000/s on the primary at the same time",
        measure: |setup| copy(setup, 1000),
    },
    Row {
        name: "copy100",
        title: "full copy of 1 GiB, 100 B values, and GET 10,000/s on the primary at the same time",
        measure: |setup| copy(setup, 100),
    },
];

/// One timed copy.
struct CopyResult {
    seconds: f64,
    sent_bytes: f64,
    record_bytes: f64,
}

fn copy(setup: &Setup, value_bytes: usize) -> Result<RowOutcome, BenchError> {
    let primary = start_primary(setup, MEMORY_MIB, &[])?;
    let mut plan = LoadPlan { rate: Some(RATE), idle: IdleStrategy::Sleep, ..sets(setup) };
    plan.workload.sizes = Sizes::fixed(value_bytes);
    plan.workload.keys = u32::try_from(COPY_BYTES / (value_bytes + OVERHEAD_BYTES))
        .expect("the number of keys fits 32 bits");
    preload(primary.address(), &plan)?;
    plan.workload.mix = Mix::only(Operation::Get);
    let live_bytes = number(&primary.admin.status()?, "record_bytes") as f64;

    let (mut copies, mut reused, mut fresh) = (Vec::new(), Vec::new(), Vec::new());
    let (mut before, mut during) = (Vec::new(), Vec::new());
    for _ in 0..setup.rounds {
        reused.push(tcp_copy([setup.server_cpu, setup.client_cpu], live_bytes as usize, false)?);
        prefault_memory(live_bytes as usize * 3 / 2)?;
        fresh.push(tcp_copy([setup.server_cpu, setup.client_cpu], live_bytes as usize, true)?);
        let copied = timed_copy(setup, &primary)?;
        plan.duration = Duration::from_secs_f64(copied.seconds.max(0.1) * LOADED_SHARE);
        let loaded = loaded_copy(setup, &primary, &plan)?;
        before.push(loaded.before);
        during.push(loaded.during);
        copies.push(copied);
    }
    let of_copies = |figure: fn(&CopyResult) -> f64| median(copies.iter().map(figure).collect());
    let seconds = of_copies(|copied| copied.seconds);
    let (reused, fresh) = (median(reused), median(fresh));
    let (before, during) = (median(before), median(during));
    let line = |name: &str, seconds: f64| {
        (name.to_string(), vec![seconds, live_bytes / seconds / 1e6, f64::NAN])
    };
    let p99 = |name: &str, p99: f64| (name.to_string(), vec![f64::NAN, f64::NAN, p99]);
    let lines = vec![
        line("full copy", seconds),
        line("TCP, one buffer", reused),
        line("TCP, fresh memory", fresh),
        p99("GET before", before),
        p99("GET during", during),
    ];
    let ratio =
        |name: &str, value, goal| Ratio { name: name.to_string(), value, goal, interval: None };
    let ratios = vec![
        ratio("bytes/s, full copy/TCP into one buffer", reused / seconds, Some(Goal::AtLeast(0.6))),
        ratio("GET p99, during/before", during / before, Some(Goal::AtMost(2.0))),
        ratio("bytes/s, full copy/TCP into fresh memory", fresh / seconds, None),
        ratio("bytes sent/live bytes", of_copies(|copied| copied.sent_bytes) / live_bytes, None),
        ratio(
            "bytes of records/live bytes",
            of_copies(|copied| copied.record_bytes) / live_bytes,
            None,
        ),
    ];
    let table = Table { columns: vec!["seconds", "MB/s", "p99 us"], lines };
    Ok(RowOutcome::Measured(RowResult { table, ratios, ..RowResult::default() }))
}

/// Starts an empty replica and measures its full copy, without other load.
fn timed_copy(setup: &Setup, primary: &Server) -> Result<CopyResult, BenchError> {
    let replica = start_empty(setup, MEMORY_MIB, false)?;
    let address = primary.admin.replication_address()?;
    prefault_memory(COPY_BYTES * 3 / 2)?;
    let start = Instant::now();
    replica.admin.replicate(&address)?;
    replica.admin.await_copy(COPY_TIME_MAX)?;
    let seconds = start.elapsed().as_secs_f64();
    let link = primary.admin.link()?.unwrap_or_default();
    let [sent_bytes, record_bytes] =
        ["sent_bytes", "record_bytes"].map(|name| number(&link, name) as f64);
    Ok(CopyResult { seconds, sent_bytes, record_bytes })
}

/// The p99 latency of gets before and during a copy, in microseconds.
struct CopyLatency {
    before: f64,
    during: f64,
}

/// Measures the load before and during a copy. Fails if the copy ends before the load.
fn loaded_copy(
    setup: &Setup,
    primary: &Server,
    plan: &LoadPlan,
) -> Result<CopyLatency, BenchError> {
    // The client shares a CPU with the replica, so the replica runs at low priority. Otherwise, the
    // client's waiting would look like latency of the primary.
    let replica = start_empty(setup, MEMORY_MIB, true)?;
    let address = primary.admin.replication_address()?;
    std::thread::sleep(QUIET_TIME);
    // A warm-up run, because the host may have lent unused memory and CPU time to others.
    measure(primary.address(), plan, None)?;
    let before = measure(primary.address(), plan, None)?.percentile_us(99.0);
    std::thread::scope(|scope| {
        let load = scope.spawn(|| measure(primary.address(), plan, None));
        std::thread::sleep(WARM_UP);
        replica.admin.replicate(&address)?;
        let measured = load.join().expect("the load does not panic")?;
        if replica.admin.link()?.is_none_or(|link| number(&link, "copies") > 0) {
            return Err(BenchError::Violation(
                "the copy was not in progress during the load".to_string(),
            ));
        }
        replica.admin.await_copy(COPY_TIME_MAX)?;
        Ok(CopyLatency { before, during: measured.percentile_us(99.0) })
    })
}

/// Sends `bytes` over one TCP connection, from a thread on `sender_cpu` to one on `receiver_cpu`.
/// Returns the duration in seconds. The receiver reuses one buffer, or, with `keeps_data`, stores
/// all bytes in new memory.
pub fn tcp_copy(
    [sender_cpu, receiver_cpu]: [usize; 2],
    bytes: usize,
    keeps_data: bool,
) -> Result<f64, BenchError> {
    let failed = || BenchError::os_error("a plain TCP copy failed");
    let listener = TcpListener::bind("127.0.0.1:0").map_err(failed())?;
    let address = listener.local_addr().map_err(failed())?;
    std::thread::scope(|scope| {
        let sender = scope.spawn(move || -> Result<(), BenchError> {
            pin_thread(&[sender_cpu])?;
            let mut stream = TcpStream::connect(address).map_err(failed())?;
            let source = vec![7; CHUNK_BYTES];
            let mut left = bytes;
            while left > 0 {
                let length = left.min(CHUNK_BYTES);
                stream.write_all(&source[..length]).map_err(failed())?;
                left -= length;
            }
            Ok(())
        });
        let receiver = scope.spawn(move || -> Result<f64, BenchError> {
            pin_thread(&[receiver_cpu])?;
            let (mut stream, _) = listener.accept().map_err(failed())?;
            let mut buffer = vec![0; if keeps_data { bytes } else { CHUNK_BYTES }];
            let (start, mut received) = (Instant::now(), 0);
            while received < bytes {
                let from = if keeps_data { received } else { 0 };
                let to = (from + CHUNK_BYTES).min(buffer.len());
                match stream.read(&mut buffer[from..to]).map_err(failed())? {
                    0 => return Err(BenchError::Disconnected { source: None }),
                    length => received += length,
                }
            }
            Ok(start.elapsed().as_secs_f64())
        });
        sender.join().expect("the sender does not panic")?;
        receiver.join().expect("the receiver does not panic")
    })
}

const COPY_BYTES: usize = 1 << 30;
/// Header and key of a record.
const OVERHEAD_BYTES: usize = 44;
/// Room for the records and the index.
const MEMORY_MIB: usize = 2048;
const RATE: f64 = 10_000.0;
/// Duration of the load, as a share of the time of a copy without load. The load must end first.
const LOADED_SHARE: f64 = 0.7;
/// The load's own warm-up, with time to connect.
const WARM_UP: Duration = Duration::from_millis(250);
/// After two seconds, a virtual machine returns freed memory to its host, and stalls meanwhile.
const QUIET_TIME: Duration = Duration::from_secs(4);
const CHUNK_BYTES: usize = 256 << 10;
