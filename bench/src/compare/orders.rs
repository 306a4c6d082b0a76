//! The rows for the order of writes: the same new keys in random order, and in the orders of dumps
//! and migrations.

use std::time::Instant;

use ringcache_engine::KeyHash;
use ringcache_engine::limits::SLOT_BITS;

use super::rounds::median;
use super::row::{Goal, Ratio, Row, RowOutcome, RowResult, Table};
use super::setup::{Program, Setup};
use crate::client::{BlockingClient, append_set, unexpected_reply};
use crate::error::BenchError;
use crate::reply::ReplyPart;

/// The rows that this module measures.
pub const ROWS: &[Row] = &[
    Row {
        name: "orders1m",
        title: "1 million new keys into an empty -m 64, in the orders of dumps and at random",
        measure: |setup| orders(setup, 1_000_000, 64),
    },
    Row {
        name: "orders10m",
        title: "10 million new keys into an empty -m 640, in the orders of dumps and at random",
        measure: |setup| orders(setup, 10_000_000, 640),
    },
];

/// The name of an order, and the number by which it sorts a key.
type KeyOrder = (&'static str, fn(KeyHash) -> u64);

/// The first order is the reference: the low bits of a hash select neither bucket nor slot.
const ORDERS: [KeyOrder; 4] = [
    ("random", |hash| hash.0.reverse_bits()),
    ("hash order", |hash| hash.0.rotate_left(SLOT_BITS)),
    ("reverse hash order", |hash| !hash.0.rotate_left(SLOT_BITS)),
    ("slot by slot", |hash| hash.0),
];
const BATCH_SETS: usize = 1024;

fn key(number: u32) -> String {
    format!("user:{number:07}")
}

fn orders(setup: &Setup, keys: u32, memory_mib: usize) -> Result<RowOutcome, BenchError> {
    let requests = ORDERS.map(|(_, rank)| {
        let mut numbers: Vec<u32> = (0..keys).collect();
        numbers.sort_by_cached_key(|&number| rank(KeyHash::of(key(number).as_bytes())));
        numbers.chunks(BATCH_SETS).map(Batch::of).collect::<Vec<Batch>>()
    });
    let table = Table { columns: vec!["seconds", "lost or refused"], lines: Vec::new() };
    let mut result = RowResult { table, ..RowResult::default() };
    for flags in [&[][..], &["-M"]] {
        let mut launch = setup.launch();
        launch.memory_mib = memory_mib;
        let arguments = ["--hash-seed", "0"].iter().chain(flags);
        launch.ringcached_arguments.extend(arguments.map(ToString::to_string));
        let (mut seconds, mut missing) = (ORDERS.map(|_| Vec::new()), ORDERS.map(|_| 0));
        for at in (0..setup.rounds).flat_map(|_| 0..ORDERS.len()) {
            let server = setup.start(Program::Ringcached, &launch)?;
            let mut client = BlockingClient::connect(server.address())?;
            let started = Instant::now();
            requests[at].iter().try_for_each(|batch| batch.store(&mut client))?;
            seconds[at].push(started.elapsed().as_secs_f64());
            missing[at] = missing[at].max(u64::from(keys) - client.stat("curr_items")?);
        }
        let seconds = seconds.map(median);
        for (at, (order, _)) in ORDERS.iter().enumerate() {
            let (name, missing) = ([&[*order], flags].concat().join(", "), missing[at] as f64);
            let ratio = |what: &str, value, most| Ratio {
                name: format!("{name}: {what}"),
                value,
                goal: Some(Goal::AtMost(most)),
                interval: None,
            };
            result.ratios.push(ratio("lost or refused", missing, 0.0));
            if at > 0 {
                result.ratios.push(ratio("time/random", seconds[at] / seconds[0], 1.5));
            }
            result.table.lines.push((name, vec![seconds[at], missing]));
        }
    }
    Ok(RowOutcome::Measured(result))
}

/// Pipelined sets.
struct Batch {
    bytes: Vec<u8>,
    sets: usize,
}

impl Batch {
    fn of(numbers: &[u32]) -> Self {
        let mut bytes = Vec::new();
        numbers.iter().for_each(|&number| append_set(&mut bytes, key(number).as_bytes(), 0, b"x"));
        Self { bytes, sets: numbers.len() }
    }

    fn store(&self, client: &mut BlockingClient) -> Result<(), BenchError> {
        client.exchange(&self.bytes, self.sets, |part| match part {
            ReplyPart::Line(line) if line == b"STORED" || line.starts_with(b"SERVER_ERROR") => {
                Ok(true)
            }
            other => Err(unexpected_reply("set", other)),
        })
    }
}
