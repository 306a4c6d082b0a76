//! A well-behaved client that runs during an attack. It sends small writes and reads at a fixed
//! rate, and measures their latency.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use hdrhistogram::Histogram;
use ringcache_test_support::server::ServerAddress;

use crate::client::{BlockingClient, append_set};
use crate::error::BenchError;
use crate::process::minimize_timer_slack;
use crate::reply::ReplyPart;

/// The client's measurements.
pub struct BystanderResult {
    /// Microseconds from the due time of a request to its reply.
    pub latency_us: Histogram<u64>,
    /// Failed requests: refused writes, and values that were missing immediately after they had
    /// been stored.
    pub failures: u64,
}

/// Stores a value and reads it, [`PAIRS_PER_SECOND`] times a second, until `should_stop` is set.
pub fn run_bystander(
    target: &ServerAddress,
    should_stop: &AtomicBool,
) -> Result<BystanderResult, BenchError> {
    minimize_timer_slack()?;
    let latency_us =
        Histogram::new_with_bounds(1, LATENCY_US_MAX, 3).expect("the bounds are valid");
    let mut bystander = BystanderResult { latency_us, failures: 0 };
    let mut client = BlockingClient::connect(target)?;
    let mut due = Instant::now();
    for number in 0_u64.. {
        if should_stop.load(Ordering::Relaxed) {
            break;
        }
        std::thread::sleep(due.saturating_duration_since(Instant::now()));
        let key = format!("bystander{}", number % KEYS);
        let succeeded = store_and_read(&mut client, key.as_bytes());
        bystander.latency_us.saturating_record(due.elapsed().as_micros() as u64);
        if !matches!(succeeded, Ok(true)) {
            bystander.failures += 1;
        }
        if succeeded.is_err() {
            client = BlockingClient::connect(target)?;
        }
        due += Duration::from_secs(1) / PAIRS_PER_SECOND;
    }
    Ok(bystander)
}

fn store_and_read(client: &mut BlockingClient, key: &[u8]) -> Result<bool, BenchError> {
    let mut requests = Vec::new();
    append_set(&mut requests, key, 0, &[b'v'; VALUE_BYTES]);
    requests.extend([b"get ", key, b"\r\n"].concat());
    let (mut is_stored, mut is_found) = (false, false);
    client.exchange(&requests, 2, |part| {
        match part {
            ReplyPart::Line(line) => is_stored |= line == b"STORED",
            ReplyPart::Value { .. } => is_found = true,
        }
        Ok(matches!(part, ReplyPart::Line(_)))
    })?;
    Ok(is_stored && is_found)
}

const PAIRS_PER_SECOND: u32 = 1000;
/// Recorded latencies are capped at one minute.
const LATENCY_US_MAX: u64 = 60_000_000;
const KEYS: u64 = 100;
const VALUE_BYTES: usize = 100;
