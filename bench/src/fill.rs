//! `ringbench fill`: how many records fit into a full cache. It stores about twice as many records
//! of one size as fit, and counts those that remain.

use clap::Args;
use ringcache_test_support::server::Server;
use serde_json::{Value, json};

use crate::client::{BlockingClient, append_set, unexpected_reply};
use crate::error::BenchError;
use crate::process::{pin_thread, resident_bytes};
use crate::reply::ReplyPart;
use crate::report;
use crate::servers::{ServerKind, ServersArgs};

/// Options of `ringbench fill`.
#[derive(Args, Debug)]
pub struct FillArgs {
    #[command(flatten)]
    servers: ServersArgs,
    /// Lengths of the values in bytes; each is measured separately
    #[arg(
        long,
        value_delimiter = ',',
        default_value = "10,64,200,1000",
        value_parser = clap::value_parser!(u32).range(0..=100_000)
    )]
    values: Vec<u32>,
    /// Memory of the caches in megabytes (-m)
    #[arg(long, default_value_t = 256, value_parser = clap::value_parser!(u64).range(1..=1 << 20))]
    memory: u64,
    /// Threads of the servers (-t)
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u16).range(1..=256))]
    threads: u16,
    /// CPU of the client
    #[arg(long, default_value_t = 1)]
    client_cpu: usize,
    /// Report as JSON
    #[arg(long)]
    json: bool,
}

/// The contents of a full server.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct FillResult {
    /// Records with keys of [`KEY_BYTES`].
    pub records: u64,
    /// Sets that failed for lack of memory.
    pub refused: u64,
    /// Overhead per record: `-m` divided by the number of records, minus key and value.
    pub overhead_bytes: f64,
    /// Resident memory of the process.
    pub resident_bytes: u64,
}

/// Runs the command.
pub fn run(args: &FillArgs) -> Result<(), BenchError> {
    pin_thread(&[args.client_cpu])?;
    let mut reports = Vec::new();
    if !args.json {
        report::print(&format!(
            "-m {}, -t {}, keys of {KEY_BYTES} bytes",
            args.memory, args.threads
        ))?;
        report::print(&format!(
            "{:<18}{:>12}{:>22}{:>14}",
            "", "records", "overhead, bytes", "resident"
        ))?;
    }
    for value_bytes in &args.values {
        for kind in ServerKind::BOTH {
            let server = args.servers.start(kind, args.threads, args.memory)?;
            let full = fill(&server, args.memory << 20, *value_bytes as usize)?;
            if args.json {
                reports.push(full.json(kind, *value_bytes));
            } else {
                report::print(&full.text(kind, *value_bytes))?;
            }
        }
    }
    if args.json {
        report::print(&format!("{:#}", json!({"memory_megabytes": args.memory, "rows": reports})))?;
    }
    Ok(())
}

/// Fills a server that was started with `memory_bytes`, and counts its records.
pub fn fill(
    server: &Server,
    memory_bytes: u64,
    value_bytes: usize,
) -> Result<FillResult, BenchError> {
    let mut client = BlockingClient::connect(server.address())?;
    let value = vec![b'v'; value_bytes];
    let data_bytes = (KEY_BYTES + value_bytes) as u64;
    let keys = memory_bytes * FILL_FACTOR / (data_bytes + OVERHEAD_BYTES_MIN);
    let (mut batch, mut next, mut refused) = (Vec::new(), 0, 0);
    while next < keys {
        batch.clear();
        let end = keys.min(next + BATCH_SETS);
        for number in next..end {
            append_set(&mut batch, format!("{number:0KEY_BYTES$}").as_bytes(), 0, &value);
        }
        client.exchange(&batch, (end - next) as usize, |part| match part {
            ReplyPart::Line(b"STORED") => Ok(true),
            // memcached returns this if its eviction does not keep up with pipelined sets.
            ReplyPart::Line(line) if line.starts_with(OUT_OF_MEMORY) => {
                refused += 1;
                Ok(true)
            }
            other => Err(unexpected_reply("set", other)),
        })?;
        next = end;
    }
    let records = client.stat("curr_items")?;
    if records == keys {
        return Err(BenchError::Usage(format!("{keys} records did not fill the server")));
    }
    let overhead_bytes = memory_bytes as f64 / records as f64 - data_bytes as f64;
    Ok(FillResult {
        records,
        refused,
        overhead_bytes,
        resident_bytes: resident_bytes(server.pid())?,
    })
}

impl FillResult {
    fn text(&self, kind: ServerKind, value_bytes: u32) -> String {
        format!(
            "{value_bytes:>5} {:<12}{:>12}{:>22.1}{:>10.1} MiB",
            kind.name(),
            self.records,
            self.overhead_bytes,
            self.resident_bytes as f64 / f64::from(1 << 20)
        )
    }

    fn json(&self, kind: ServerKind, value_bytes: u32) -> Value {
        json!({
            "server": kind.name(),
            "value_bytes": value_bytes,
            "records": self.records,
            "refused": self.refused,
            "bytes_over_the_data": self.overhead_bytes,
            "resident_bytes": self.resident_bytes,
        })
    }
}

/// Length of every key.
pub const KEY_BYTES: usize = 20;
/// The total size of all stored records as a multiple of `-m`, assuming an overhead of
/// [`OVERHEAD_BYTES_MIN`] per record.
const FILL_FACTOR: u64 = 2;
const OVERHEAD_BYTES_MIN: u64 = 40;
const BATCH_SETS: u64 = 1024;
const OUT_OF_MEMORY: &[u8] = b"SERVER_ERROR out of memory";
