//! The row for a link that was cut: the data sent after it is restored, compared with the data that
//! changed in between.

use std::time::{Duration, Instant};

use ringcache_test_support::admin::{POLL_INTERVAL, number};
use ringcache_test_support::proxy::Proxy;
use ringcache_test_support::server::Server;

use super::nodes::{start_primary, start_replica};
use crate::client::{BlockingClient, append_set, unexpected_reply};
use crate::compare::requests::sets;
use crate::compare::row::{Goal, Ratio, Row, RowOutcome, RowResult, Table};
use crate::compare::setup::Setup;
use crate::encoder::value_key;
use crate::error::BenchError;
use crate::load::preload;
use crate::reply::ReplyPart;

/// The rows that this module measures.
pub const ROWS: &[Row] = &[Row {
    name: "resync",
    title: "a link cut for 1 s, while 20,000 of 500,000 records of 100 B are written twice",
    measure: resync,
}];

fn resync(setup: &Setup) -> Result<RowOutcome, BenchError> {
    let primary = start_primary(setup, MEMORY_MIB, &[])?;
    let mut plan = sets(setup);
    plan.workload.keys = KEYS;
    preload(primary.address(), &plan)?;
    let proxy = Proxy::start_seeded(primary.admin.replication_port()?, 0, None)?;
    let replica = start_replica(setup, &proxy.address(), MEMORY_MIB, &[])?;

    let mut lines = Vec::new();
    for round in 0..setup.rounds {
        let cut = Instant::now();
        proxy.set_blocked(true);
        let values = [2 * round, 2 * round + 1].map(|write| format!("{write:0VALUE_BYTES$}"));
        values.iter().try_for_each(|value| write(&primary, value))?;
        std::thread::sleep(CUT_TIME.saturating_sub(cut.elapsed()));
        proxy.set_blocked(false);
        let healed = Instant::now();
        let [_, last] = &values;
        while !has_value(&replica, last)? {
            if healed.elapsed() > RESYNC_TIME_MAX {
                return Err(BenchError::Violation(
                    "the replica did not catch up with the primary".to_string(),
                ));
            }
            std::thread::sleep(POLL_INTERVAL);
        }
        let seconds = healed.elapsed().as_secs_f64();
        let status = primary.admin.status()?;
        let record_bytes =
            number(&status, "record_bytes") as f64 / number(&status, "records") as f64;
        let sent = primary.admin.link()?.map_or(0, |link| number(&link, "sent_bytes")) as f64;
        let copies = replica.admin.link()?.map_or(0, |link| number(&link, "copies")) as f64;
        let changed = record_bytes * f64::from(CHANGED);
        lines.push((format!("round {}", round + 1), vec![changed, sent, seconds, copies]));
    }
    let worst = lines.iter().map(|(_, figures)| figures[1] / figures[0]).fold(0.0, f64::max);
    let ratios = vec![Ratio {
        name: "bytes sent/bytes changed, the worst round".to_string(),
        value: worst,
        goal: Some(Goal::AtMost(1.05)),
        interval: None,
    }];
    let columns = vec!["bytes changed", "bytes sent", "seconds", "full copies"];
    Ok(RowOutcome::Measured(RowResult {
        table: Table { columns, lines },
        ratios,
        ..RowResult::default()
    }))
}

/// Stores `value` under the keys that change.
fn write(node: &Server, value: &str) -> Result<(), BenchError> {
    let mut client = BlockingClient::connect(node.address())?;
    let keys: Vec<u32> = (0..CHANGED).collect();
    for keys in keys.chunks(BATCH_KEYS) {
        let mut requests = Vec::new();
        keys.iter()
            .for_each(|key| append_set(&mut requests, &value_key(*key), 0, value.as_bytes()));
        client.exchange(&requests, keys.len(), |part| match part {
            ReplyPart::Line(b"STORED") => Ok(true),
            other => Err(unexpected_reply("set", other)),
        })?;
    }
    Ok(())
}

/// Whether every key that changes has `value`.
fn has_value(node: &Server, value: &str) -> Result<bool, BenchError> {
    let mut client = BlockingClient::connect(node.address())?;
    let mut matching = 0;
    let keys: Vec<u32> = (0..CHANGED).collect();
    // Starts at the end, because the last keys are the last to arrive.
    for keys in keys.rchunks(BATCH_KEYS) {
        let mut request = b"get".to_vec();
        for key in keys {
            request.push(b' ');
            request.extend_from_slice(&value_key(*key));
        }
        request.extend_from_slice(b"\r\n");
        let wanted = matching + keys.len();
        client.exchange(&request, 1, |part| {
            if let ReplyPart::Value { data, .. } = part {
                matching += usize::from(data == value.as_bytes());
            }
            Ok(part == ReplyPart::Line(b"END"))
        })?;
        if matching < wanted {
            return Ok(false);
        }
    }
    Ok(true)
}

const KEYS: u32 = 500_000;
const CHANGED: u32 = 20_000;
const BATCH_KEYS: usize = 100;
const VALUE_BYTES: usize = 100;
const MEMORY_MIB: usize = 256;
const CUT_TIME: Duration = Duration::from_secs(1);
const RESYNC_TIME_MAX: Duration = Duration::from_secs(20);
