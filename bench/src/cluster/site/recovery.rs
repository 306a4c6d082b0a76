//! Measures how long writes fail after a fault, for each pair of a node and a group.

use std::time::{Duration, Instant};

use ringcache_test_support::error::KitError;
use ringcache_test_support::server::ServerAddress;
use ringcache_test_support::writers::client::OperationClient;
use ringcache_test_support::writers::ledger::{ClientOperation, StoredValue};
use ringcache_test_support::writers::records::{key, value_key_number};

use super::ClusterSite;
use super::healing::SiteRoles;
use super::key_ledger::KEYS;
use crate::error::BenchError;

/// For each group: the number of a key that is not in the ledger.
pub fn key_of_each_group(site: &ClusterSite, roles: &SiteRoles) -> Result<Vec<u32>, BenchError> {
    let numbers: Vec<u32> = (KEYS..KEYS + KEYS_TRIED).map(value_key_number).collect();
    let slots = site.nodes[0].admin.slots(numbers.iter().copied().map(key))?;
    let keys = roles.groups.iter().map(|group| {
        let is_owned = |slot: &u16| group.ranges.iter().any(|range| range.contains(slot));
        let found = slots.iter().position(is_owned).map(|index| numbers[index]);
        found.ok_or_else(|| BenchError::Violation(format!("{group:?} has too few slots")))
    });
    keys.collect()
}

/// Writes each key at its node, all at the same time, for at least `watch_time` after `fault`.
/// Returns the time from `fault` to the reply after which no write has failed. Errors: writes
/// still fail after 10 s.
pub fn time_until_writable(
    pairs: &[(ServerAddress, u32)],
    fault: Instant,
    watch_time: Duration,
) -> Result<Duration, BenchError> {
    std::thread::scope(|scope| {
        let start = |(target, number): &(ServerAddress, u32)| {
            let (target, number) = (target.clone(), *number);
            scope.spawn(move || watch(&target, number, fault, watch_time))
        };
        let threads: Vec<_> = pairs.iter().map(start).collect();
        let mut times = threads.into_iter().map(|it| it.join().expect("a client does not panic"));
        times.try_fold(Duration::ZERO, |longest, time| Ok(longest.max(time?)))
    })
}

fn watch(
    target: &ServerAddress,
    number: u32,
    fault: Instant,
    watch_time: Duration,
) -> Result<Duration, BenchError> {
    let (mut client, mut recovered) = (OperationClient::connect(target)?, None);
    loop {
        recovered = match client.execute(number, &[ClientOperation::Set(StoredValue::Value(1), 0)])
        {
            Ok(true) => recovered.or(Some(fault.elapsed())),
            Ok(false) => None,
            Err(KitError::Failed(_)) => {
                client = OperationClient::connect(target)?;
                None
            }
            Err(error) => return Err(error.into()),
        };
        match recovered {
            Some(time) if fault.elapsed() >= watch_time => return Ok(time),
            Some(_) => std::thread::sleep(WATCH_PAUSE),
            None if fault.elapsed() < RECOVERY_TIME_MAX => std::thread::sleep(RETRY_PAUSE),
            None => {
                let (key, seconds) = (key(number), RECOVERY_TIME_MAX.as_secs());
                let text = format!("writes of {key} at {target} still fail after {seconds} s");
                return Err(BenchError::Violation(text));
            }
        }
    }
}

/// Far longer than any failover.
pub const RECOVERY_TIME_MAX: Duration = Duration::from_secs(10);
const KEYS_TRIED: u32 = 40;
const WATCH_PAUSE: Duration = Duration::from_millis(50);
const RETRY_PAUSE: Duration = Duration::from_millis(5);
