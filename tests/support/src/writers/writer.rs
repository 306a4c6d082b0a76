//! One client that changes its keys at random. It reads a key before it overwrites it, so that no
//! write hides the loss of an earlier one.

use std::collections::VecDeque;
use std::io;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use super::client::{OperationClient, append, unix_millis};
use super::ledger::{ClientOperation, History, ModelState, OperationOutcome, Reply, StoredValue};
use super::records::{is_counter, key};
use super::{Shared, WriterLedger};
use crate::lock;
use crate::random::Random;

const PAUSE: Duration = Duration::from_millis(1);
/// Long enough for a node to execute the operations that were already forwarded to it.
const FORWARDED_TIME_MAX: Duration = Duration::from_millis(250);
const RETRY_PAUSE: Duration = Duration::from_millis(5);
const READS_KEPT: usize = 64;

/// A writer, which runs in its own thread.
pub(super) struct Writer {
    shared: Arc<Shared>,
    index: usize,
    first_key: u32,
    /// The keys that it still has to store once.
    unfilled: Range<u32>,
    random: Random,
    /// The epoch of the targets, and the index of the one in use.
    target: (u64, usize),
    connection: Option<OperationClient>,
    /// The last keys that it has read from the current targets, with their values and CAS uniques.
    reads: VecDeque<(u32, (StoredValue, u64))>,
}

impl Writer {
    pub(super) fn new(shared: Arc<Shared>, index: u32) -> Writer {
        let plan = shared.plan;
        let first_key = plan.first_key + index * plan.keys;
        let unfilled = first_key..first_key + if plan.fills { plan.keys } else { 0 };
        let (random, index) = (Random(plan.seed ^ u64::from(index + 1) << 32), index as usize);
        let (connection, reads) = (None, VecDeque::new());
        Writer { shared, index, first_key, unfilled, random, target: (0, 0), connection, reads }
    }

    pub(super) fn run(mut self) {
        let shared = Arc::clone(&self.shared);
        while !shared.should_stop.load(Ordering::SeqCst) {
            if shared.is_paused.load(Ordering::SeqCst) {
                std::thread::sleep(PAUSE);
                continue;
            }
            let mut ledger = lock(&shared.ledgers[self.index]);
            if shared.is_paused.load(Ordering::SeqCst) {
                continue;
            }
            let is_served = self.write_some(&mut ledger);
            drop(ledger);
            std::thread::sleep(if is_served { shared.plan.pause } else { RETRY_PAUSE });
        }
    }

    /// Sends one batch. Returns false if there was no reply, or if a write was refused.
    fn write_some(&mut self, ledger: &mut WriterLedger) -> bool {
        let Some(mut connection) = self.connect(ledger) else { return false };
        let (batch, mut requests) = (self.batch(), Vec::new());
        batch.iter().for_each(|(number, operation)| append(&mut requests, *number, *operation));
        let (started, refused, mut done) = (Instant::now(), ledger.report.count.refused, 0);
        let result = connection.send(&requests).and_then(|()| {
            for (number, operation) in &batch {
                match connection.receive(*number, *operation)? {
                    Ok(outcome) => {
                        self.remember_read(*number, outcome, connection.unique);
                        self.record(ledger, *number, *operation, Some(outcome));
                    }
                    Err(violation) => ledger.report.violations.push(violation),
                }
                done += 1;
            }
            Ok::<(), io::Error>(())
        });
        ledger.report.longest_wait = ledger.report.longest_wait.max(started.elapsed());
        if result.is_ok() {
            self.connection = Some(connection);
            return ledger.report.count.refused == refused;
        }
        batch[done..].iter().for_each(|(number, it)| self.record(ledger, *number, *it, None));
        ledger.report.reconnections += 1;
        self.give_up_target(ledger);
        if self.shared.plan.may_fail_over {
            // The node may have passed operations on to another one, which still executes them.
            std::thread::sleep(FORWARDED_TIME_MAX);
        }
        false
    }

    /// Keeps a read for a later `cas`. Counters are left out, because their values can repeat.
    fn remember_read(&mut self, number: u32, outcome: OperationOutcome, unique: u64) {
        if let OperationOutcome::Acked(Reply::Read(ModelState::Present { stored, .. }), _) = outcome
            && !is_counter(number)
        {
            self.reads.truncate(READS_KEPT - 1);
            self.reads.push_front((number, (stored, unique)));
        }
    }

    /// Takes the open connection, or opens one.
    fn connect(&mut self, ledger: &mut WriterLedger) -> Option<OperationClient> {
        let (epoch, targets) = (self.shared.epoch.load(Ordering::SeqCst), &self.shared.targets);
        if self.target.0 != epoch {
            (self.target, self.connection) = ((epoch, self.index), None);
            self.reads.clear();
        }
        if self.connection.is_some() {
            return self.connection.take();
        }
        let targets = lock(targets).clone();
        self.target.1 = self.target.1.checked_rem(targets.len())?;
        let connected = OperationClient::connect(&targets[self.target.1]);
        connected.inspect_err(|_| self.give_up_target(ledger)).ok()
    }

    fn give_up_target(&mut self, ledger: &mut WriterLedger) {
        ledger.report.failed_targets.insert(self.target.1);
        self.target.1 += 1;
    }

    /// Adds an operation to the history of its key. `reply` is `None` if the connection has ended.
    fn record(
        &self,
        ledger: &mut WriterLedger,
        number: u32,
        operation: ClientOperation,
        reply: Option<OperationOutcome>,
    ) {
        use OperationOutcome::{Acked, InDoubt, NoMemory, Refused, Unanswered};

        let (plan, count) = (&self.shared.plan, &mut ledger.report.count);
        let is_ambiguous = matches!(
            (operation, reply),
            (ClientOperation::Append(_), Some(Acked(Reply::NotFound, _)))
        );
        let reply = if is_ambiguous && plan.may_lack_memory { Some(NoMemory) } else { reply };
        *match reply {
            Some(Acked(..)) => &mut count.acked,
            Some(InDoubt | Unanswered) => &mut count.in_doubt,
            Some(Refused) => &mut count.refused,
            Some(NoMemory) => &mut count.no_memory,
            None => &mut count.unanswered,
        } += 1;
        let is_change = matches!(reply, Some(Acked(Reply::Done | Reply::Number(_), _) | NoMemory));
        self.shared.changes.fetch_add(is_change.into(), Ordering::Relaxed);
        let (outcome, now) = (reply.unwrap_or(Unanswered), unix_millis() / 1000);
        if plan.may_miss && matches!(outcome, Acked(Reply::Read(ModelState::Absent), _)) {
            return;
        }
        let history = &mut ledger.histories[(number - self.first_key) as usize];
        if plan.may_lack_memory && outcome == Unanswered && operation != ClientOperation::Read {
            history.allow_removal();
        }
        if plan.may_fail_over {
            history.allow_failover();
        }
        let record = if plan.may_evict { History::record_evicting } else { History::record };
        if let Err(violation) = record(history, operation, outcome, now) {
            let violation = format!("{}: {violation}; {}", key(number), history.describe());
            ledger.report.violations.push(violation);
        }
        if plan.may_fail_over {
            history.allow_eviction(operation, outcome);
        }
    }

    fn batch(&mut self) -> Vec<(u32, ClientOperation)> {
        let (plan, mut batch) = (self.shared.plan, Vec::new());
        for _ in 0..=self.random.below(plan.batch_max) {
            if let Some(number) = self.unfilled.next() {
                batch.push((number, ClientOperation::Set(self.value(number), self.expiry())));
                continue;
            }
            // A write follows most reads, so the node must refuse most of these `cas` commands.
            let read = self.reads.get(self.random.below(8 * READS_KEPT as u64) as usize);
            if let Some(&(number, seen)) = read {
                batch.push((number, ClientOperation::Cas(self.value(number), self.expiry(), seen)));
                continue;
            }
            let number = self.first_key + self.random.below(plan.keys.into()) as u32;
            let operation = self.operation(number);
            if matches!(operation, ClientOperation::Set(..) | ClientOperation::Replace(..)) {
                batch.push((number, ClientOperation::Read));
            }
            batch.push((number, operation));
        }
        batch
    }

    fn operation(&mut self, number: u32) -> ClientOperation {
        match (self.random.below(100), is_counter(number)) {
            (0..12, _) => ClientOperation::Delete,
            (12..22, _) => ClientOperation::Touch(self.expiry()),
            (22..26, _) => ClientOperation::Read,
            (26..32, _) => ClientOperation::Add(self.value(number), self.expiry()),
            (32..42, _) => ClientOperation::Replace(self.value(number), self.expiry()),
            (42..45, true) => ClientOperation::Append(self.random.below(10) as u8),
            (45..80, true) => ClientOperation::Incr(1 + self.random.below(5)),
            _ => ClientOperation::Set(self.value(number), self.expiry()),
        }
    }

    fn value(&mut self, number: u32) -> StoredValue {
        match is_counter(number) {
            // Not 0, because a digit that is appended to it would give a leading zero.
            true => StoredValue::Counter(1 + self.random.below(1_000)),
            false => self
                .shared
                .plan
                .sizes
                .value(self.shared.written.fetch_add(1, Ordering::Relaxed) + 1),
        }
    }

    fn expiry(&mut self) -> u64 {
        let now = unix_millis() / 1000;
        match self.random.below(100) {
            0..70 => 0,
            95.. if self.shared.plan.has_short_expiries => now + 2 + self.random.below(3),
            _ => now + 1_000 + self.random.below(1_000),
        }
    }
}
