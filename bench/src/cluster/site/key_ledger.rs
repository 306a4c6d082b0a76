//! Clients that set and delete keys during a disturbance, and the check of all keys afterwards.
//! Each key is written at most once between two checks, so no write hides the loss of another one.

use std::ops::Range;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::time::{Duration, Instant};

use ringcache_test_support::server::ServerAddress;
use ringcache_test_support::writers::client::{OperationClient, append};
use ringcache_test_support::writers::ledger::{
    ClientOperation, ModelState, OperationOutcome, StoredValue,
};
use ringcache_test_support::writers::records::{identify, key, value_key_number};

use super::ClusterSite;
use crate::error::BenchError;

/// Number of keys.
pub const KEYS: u32 = 2_000;

/// The state of all keys at the last check.
pub struct KeyLedger {
    states: Vec<ModelState>,
    slots: Vec<u16>,
    /// Number of writes so far. It selects the next key, and makes each value unique.
    written: AtomicU32,
}

/// A write since the last check.
pub struct KeyWrite {
    index: u32,
    state: ModelState,
    outcome: OperationOutcome,
    time: Range<Instant>,
}

/// The losses that the guarantees allow in one disturbance.
#[derive(Default)]
pub struct AllowedLosses {
    /// Slots all of whose copies have failed. Their records may be missing, but not old.
    pub slots: Vec<std::ops::RangeInclusive<u16>>,
    /// Acknowledged writes of these times may be undone, or their keys evicted.
    pub times: Vec<Range<Instant>>,
}

/// The result of a check.
#[derive(Default)]
pub struct KeyFindings {
    /// Acknowledged writes.
    pub acknowledged: usize,
    /// Records and writes that were lost within the guarantees.
    pub allowed: usize,
    /// Records and acknowledged writes that are missing.
    pub lost: Vec<String>,
    /// Deleted keys that have a value, and values from before the last check.
    pub returned: Vec<String>,
}

#[derive(Debug, PartialEq)]
enum KeyJudgement {
    Correct,
    Allowed,
    Lost,
    Returned,
}

impl KeyFindings {
    /// Describes the violations, if there are any.
    pub fn problem(&self) -> Option<String> {
        let example = self.returned.first().or(self.lost.first())?;
        let (lost, returned) = (self.lost.len(), self.returned.len());
        Some(format!("{lost} keys were lost and {returned} have returned, such as {example}"))
    }
}

impl KeyLedger {
    /// Stores three of every four keys in a whole cluster.
    pub fn fill(site: &ClusterSite) -> Result<KeyLedger, BenchError> {
        let slots = slots_of_keys(site)?;
        let states = vec![ModelState::Absent; KEYS as usize];
        let mut ledger = KeyLedger { states, slots, written: AtomicU32::new(0) };
        ledger.refill(site)?;
        Ok(ledger)
    }

    /// Stores keys again if more than half of them are absent, so that a loss shows.
    pub fn refill(&mut self, site: &ClusterSite) -> Result<(), BenchError> {
        let absent = (0..KEYS).filter(|index| self.states[*index as usize] == ModelState::Absent);
        let absent: Vec<u32> = absent.collect();
        if absent.len() <= KEYS as usize / 2 {
            return Ok(());
        }
        let mut client = OperationClient::connect(site.nodes[0].address())?;
        let stored = value(self.written.fetch_add(1, Ordering::Relaxed));
        let mut sets = Vec::new();
        for index in absent.into_iter().filter(|index| index % 4 != 0) {
            sets.push((value_key_number(index), ClientOperation::Set(stored, 0)));
            self.states[index as usize] = ModelState::Present { stored, expires: 0 };
        }
        let refused = || BenchError::Violation("a whole cluster refuses a write".to_string());
        client.execute_all(&sets)?.then_some(()).ok_or_else(refused)
    }

    /// Runs `work` on this thread, while a client at each target writes once per `pause`.
    pub fn write_during<T>(
        &self,
        targets: &[ServerAddress],
        pause: Duration,
        work: impl FnOnce() -> T,
    ) -> (T, Vec<KeyWrite>) {
        let is_done = AtomicBool::new(false);
        // The other keys show whether records stay that nobody writes.
        let end = self.written.load(Ordering::Relaxed) + KEYS * 9 / 10;
        let write = |target| {
            let (mut writes, mut connection) = (Vec::new(), None);
            while !is_done.load(Ordering::Relaxed) {
                std::thread::sleep(pause);
                let open = || OperationClient::connect(target).ok();
                let Some(mut client) = connection.take().or_else(open) else { continue };
                let number = self.written.fetch_add(1, Ordering::Relaxed);
                if number >= end {
                    break;
                }
                let write = self.write(&mut client, number);
                connection = (write.outcome != OperationOutcome::Unanswered).then_some(client);
                writes.push(write);
            }
            writes
        };
        std::thread::scope(|scope| {
            let threads: Vec<_> = targets.iter().map(|it| scope.spawn(move || write(it))).collect();
            let result = work();
            is_done.store(true, Ordering::Relaxed);
            let writes = threads.into_iter().map(|it| it.join().expect("a client does not panic"));
            (result, writes.flatten().collect())
        })
    }

    fn write(&self, client: &mut OperationClient, number: u32) -> KeyWrite {
        let (index, stored) = (number % KEYS, value(number));
        let (operation, state) = match self.states[index as usize] {
            ModelState::Present { .. } if number.is_multiple_of(3) => {
                (ClientOperation::Delete, ModelState::Absent)
            }
            _ => (ClientOperation::Set(stored, 0), ModelState::Present { stored, expires: 0 }),
        };
        let (started, mut request) = (Instant::now(), Vec::new());
        append(&mut request, value_key_number(index), operation);
        let reply =
            client.send(&request).and_then(|()| client.receive(value_key_number(index), operation));
        let outcome = reply.ok().and_then(Result::ok).unwrap_or(OperationOutcome::Unanswered);
        KeyWrite { index, state, outcome, time: started..Instant::now() }
    }

    /// Reads all keys of a whole cluster, judges them, and takes their states as the new ones.
    pub fn check(
        &mut self,
        target: &ServerAddress,
        writes: &[KeyWrite],
        allowed: &AllowedLosses,
    ) -> Result<KeyFindings, BenchError> {
        let mut client = OperationClient::connect(target)?;
        let records = client.read((0..KEYS).map(value_key_number));
        let records = records
            .map_err(|error| BenchError::Violation(format!("a key is not served: {error}")))?;
        let mut by_key = vec![None; KEYS as usize];
        writes.iter().for_each(|write| by_key[write.index as usize] = Some(write));
        let acknowledged = writes.iter().filter(|write| write.is_acknowledged()).count();
        let mut findings = KeyFindings { acknowledged, ..KeyFindings::default() };
        for (index, (number, record)) in records.iter().enumerate() {
            let found = identify(*number, record.as_ref()).map_err(BenchError::Violation)?;
            let before = std::mem::replace(&mut self.states[index], found);
            let (write, slot) = (by_key[index], self.slots[index]);
            let describe = || {
                let write = write.map(|write| (write.state, write.outcome));
                format!(
                    "{} in slot {slot}: {before:?}, then {write:?}, now {found:?}",
                    key(*number)
                )
            };
            match judge(before, write, found, slot, allowed) {
                KeyJudgement::Correct => {}
                KeyJudgement::Allowed => findings.allowed += 1,
                KeyJudgement::Lost => findings.lost.push(describe()),
                KeyJudgement::Returned => findings.returned.push(describe()),
            }
        }
        Ok(findings)
    }
}

impl KeyWrite {
    fn is_acknowledged(&self) -> bool {
        matches!(self.outcome, OperationOutcome::Acked(..))
    }
}

/// The slot of each key. Asking for all takes long, and clusters with one secret have the same.
fn slots_of_keys(site: &ClusterSite) -> Result<Vec<u16>, BenchError> {
    static KNOWN: Mutex<Vec<u16>> = Mutex::new(Vec::new());
    let ask = |count| site.nodes[0].admin.slots((0..count).map(value_key_number).map(key));
    let mut known = KNOWN.lock().expect("no thread panics with the lock");
    if !known.starts_with(&ask(4)?) {
        *known = ask(KEYS)?;
    }
    Ok(known.clone())
}

fn judge(
    before: ModelState,
    write: Option<&KeyWrite>,
    found: ModelState,
    slot: u16,
    allowed: &AllowedLosses,
) -> KeyJudgement {
    let may_be_undone = |write: &KeyWrite| {
        allowed
            .times
            .iter()
            .any(|time| time.start <= write.time.end && write.time.start <= time.end)
    };
    let is_forfeit = allowed.slots.iter().any(|slots| slots.contains(&slot));
    // A cluster evicts the key of a write that has failed, or that a failover has undone.
    let may_be_evicted =
        write.is_some_and(|write| !write.is_acknowledged() || may_be_undone(write));
    let write = write.filter(|write| write.outcome != OperationOutcome::Refused);
    let acknowledged = write.filter(|write| write.is_acknowledged());
    match acknowledged {
        _ if write.is_some_and(|write| write.state == found) => KeyJudgement::Correct,
        None if found == before => KeyJudgement::Correct,
        Some(write) if found == before && may_be_undone(write) => KeyJudgement::Allowed,
        _ if found == ModelState::Absent && (is_forfeit || may_be_evicted) => KeyJudgement::Allowed,
        _ if found == ModelState::Absent => KeyJudgement::Lost,
        Some(write) if found == before && write.state != ModelState::Absent => KeyJudgement::Lost,
        _ => KeyJudgement::Returned,
    }
}

/// Odd numbers have small values, so no node has to evict.
fn value(number: u32) -> StoredValue {
    StoredValue::Value(2 * u64::from(number) + 1)
}

#[cfg(test)]
mod tests {
    use super::KeyJudgement::{Allowed, Correct, Lost, Returned};
    use super::*;
    use ringcache_test_support::writers::ledger::Reply;

    #[test]
    fn only_losses_within_the_guarantees_are_allowed() {
        let [oldest, old, new] =
            [1, 2, 3].map(|number| ModelState::Present { stored: value(number), expires: 0 });
        let (none, now) = (ModelState::Absent, Instant::now());
        let (acked, doubt) = (OperationOutcome::Acked(Reply::Done, 0), OperationOutcome::InDoubt);
        #[expect(clippy::single_range_in_vec_init, reason = "these are lists of ranges")]
        let losses = [
            AllowedLosses::default(),
            AllowedLosses { slots: vec![7..=7], times: vec![] },
            AllowedLosses { slots: vec![8..=9], times: vec![now..now] },
        ];
        for (write, found, expected) in [
            (None, old, [Correct, Correct, Correct]),
            (None, none, [Lost, Allowed, Lost]),
            (None, oldest, [Returned, Returned, Returned]),
            (Some((new, acked)), new, [Correct, Correct, Correct]),
            (Some((new, acked)), old, [Lost, Lost, Allowed]),
            (Some((new, acked)), none, [Lost, Allowed, Allowed]),
            (Some((new, doubt)), none, [Allowed, Allowed, Allowed]),
            (Some((new, doubt)), oldest, [Returned, Returned, Returned]),
            (Some((none, acked)), old, [Returned, Returned, Allowed]),
            (Some((none, doubt)), old, [Correct, Correct, Correct]),
            (Some((none, doubt)), none, [Correct, Correct, Correct]),
            (Some((new, OperationOutcome::Refused)), none, [Allowed, Allowed, Allowed]),
            (Some((new, OperationOutcome::Refused)), new, [Returned, Returned, Returned]),
        ] {
            let done =
                write.map(|(state, outcome)| KeyWrite { index: 0, state, outcome, time: now..now });
            let judged = losses.each_ref().map(|it| judge(old, done.as_ref(), found, 7, it));
            assert_eq!(judged, expected, "{write:?}, then {found:?}");
        }
    }
}
