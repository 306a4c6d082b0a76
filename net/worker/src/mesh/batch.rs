//! A batch of writes to another worker's shard, and their outcomes.

use ringcache_engine::{
    IncomingRecord, KeyHash, Now, Op, Outcome, Reader, Shard, SiteOrigin, Status, Store, Write,
    WriteRefusal,
};
use ringcache_protocol::reply::refused;
use ringcache_replication::links::unconfirmed::finds_value_gone;
use ringcache_uring::connection::ConnectionId;

use crate::limits::{MESH_BATCH_BYTES, MESH_BATCH_WRITES};

/// Writes for one shard. The sender fills the batch, the shard's worker calls [`WriteBatch::apply`]
/// and returns it, and the sender reads the outcomes and reuses it.
#[derive(Default)]
pub struct WriteBatch {
    /// Keys and values of all writes, concatenated.
    bytes: Vec<u8>,
    writes: Vec<BatchedWrite>,
    outcomes: Vec<Outcome>,
    /// The sender's wall clock in the turn that admitted the writes.
    pub(super) admitted_unix_millis: u64,
}

/// A write that another worker has executed, as reported to observers.
pub struct ExecutedWrite<'b> {
    /// The session that sent the write.
    pub connection_id: ConnectionId,
    /// The key.
    pub key: &'b [u8],
    /// The operation, without its value.
    pub op: &'b Op<'static>,
    /// Length of the value in bytes.
    pub value_bytes: usize,
    /// The outcome.
    pub outcome: &'b Outcome,
}

/// A write without its bytes: the key starts at `at`, and the value follows it.
struct BatchedWrite {
    connection_id: ConnectionId,
    hash: KeyHash,
    at: usize,
    key_bytes: usize,
    value_bytes: usize,
    op: Op<'static>,
    /// The memory that a large value was received into, instead of the batch's bytes.
    incoming: Option<IncomingRecord>,
    is_noted: bool,
    kind: WriteKind,
}

/// The rules by which a write is executed.
#[derive(Clone, Copy)]
pub enum WriteKind {
    /// Those of a client's write.
    Plain,
    /// Those of a lock.
    Lock,
    /// Those of another site's write.
    FromSite(SiteOrigin),
}

impl BatchedWrite {
    /// Whether the reply promises something that a failover could undo. A repeated write of another
    /// site confirms its first attempt.
    fn relies_on_replicas(&self, status: Status) -> bool {
        match (self.kind, self.op) {
            (WriteKind::FromSite(_), _) => !matches!(status, Status::Refused(_)),
            (WriteKind::Plain, op) if finds_value_gone(&op, status) => true,
            _ => status.is_change(),
        }
    }
}

impl WriteBatch {
    /// Copies a write into the batch. `is_noted`: include it in [`WriteBatch::executed`].
    pub fn push(&mut self, connection_id: ConnectionId, write: &Write<'_>, is_noted: bool) {
        let (op, mut value) = split_value(&write.op);
        let incoming = write.incoming().and_then(IncomingRecord::detach);
        let value_bytes = value.len();
        if incoming.is_some() {
            value = &[];
        }
        self.writes.push(BatchedWrite {
            connection_id,
            hash: write.hash,
            at: self.bytes.len(),
            key_bytes: write.key.len(),
            value_bytes,
            op,
            incoming,
            is_noted,
            kind: WriteKind::Plain,
        });
        self.bytes.extend_from_slice(write.key);
        self.bytes.extend_from_slice(value);
    }

    /// Like [`WriteBatch::push`], for a write of any kind.
    pub fn push_as(&mut self, connection_id: ConnectionId, write: &Write<'_>, kind: WriteKind) {
        self.push(connection_id, write, true);
        self.writes.last_mut().expect("it was just added").kind = kind;
    }

    /// Whether the batch should be sent before another write is added.
    pub fn is_full(&self) -> bool {
        self.writes.len() >= MESH_BATCH_WRITES || self.bytes.len() >= MESH_BATCH_BYTES
    }

    /// Bytes that the batch has allocated.
    pub fn capacity_bytes(&self) -> usize {
        self.bytes.capacity()
            + self.writes.capacity() * size_of::<BatchedWrite>()
            + self.outcomes.capacity() * size_of::<Outcome>()
    }

    /// Executes, in order, the writes that have no outcome yet, and prefetches the records of later
    /// ones. If `refusal` is given, no write is executed, and the refusal is their outcome. Returns
    /// false if the shard is temporarily out of memory, or has to read from flash: call it again in
    /// a later turn. `apply_to_lock` executes the writes to locks.
    ///
    /// The versions of the writes have the time of their admission, which the node's lease covered.
    /// If the node was paused and replaced since, they must be older than those of its successor.
    pub fn apply(
        &mut self,
        shard: &mut Shard,
        reader: &Reader,
        refusal: Option<WriteRefusal>,
        now: Now,
        mut apply_to_lock: impl FnMut(&mut Shard, &Write<'_>) -> Outcome,
    ) -> bool {
        if let Some(refusal) = refusal {
            let outcome = Outcome::bare(Status::Refused(refusal));
            self.outcomes.resize(self.writes.len(), outcome);
            return true;
        }
        let now = Now { unix_millis: self.admitted_unix_millis, ..now };
        let done = self.outcomes.len();
        for (number, batched) in self.writes.iter().enumerate().skip(done) {
            if (number - done).is_multiple_of(Reader::PREFETCH_KEYS_MAX) {
                reader.prefetch_keys(self.writes[number..].iter().map(|write| write.hash));
            }
            let key_end = batched.at + batched.key_bytes;
            let incoming = batched.incoming.as_ref();
            let value = match incoming {
                Some(incoming) => incoming.value(),
                None => &self.bytes[key_end..key_end + batched.value_bytes],
            };
            let op = match batched.op {
                Op::Store(store) => Op::Store(Store { value, incoming, ..store }),
                other => other,
            };
            let write = Write { hash: batched.hash, key: &self.bytes[batched.at..key_end], op };
            let outcome = match batched.kind {
                WriteKind::Plain => shard.apply(&write, now),
                WriteKind::Lock => apply_to_lock(shard, &write),
                WriteKind::FromSite(origin) => shard.apply_from_site(&write, origin, now),
            };
            if outcome.status == Status::TryAgain {
                // The writes of other sessions must not wait behind this one.
                if outcome.is_stalled() {
                    self.outcomes.push(refused::STALLED);
                    continue;
                }
                let later = self.writes[number + 1..].iter().filter(|_| reader.has_flash());
                later.for_each(|write| shard.prepare_write(write.hash, &write.op, now));
                return false;
            }
            self.outcomes.push(outcome);
        }
        true
    }

    /// Whether any write has changed a record.
    pub fn has_changes(&self) -> bool {
        self.outcomes.iter().any(|outcome| outcome.status.is_change())
    }

    /// Key hashes and operations of the writes, in order, without values.
    pub fn writes(&self) -> impl Iterator<Item = (KeyHash, &Op<'static>)> {
        self.writes.iter().map(|batched| (batched.hash, &batched.op))
    }

    /// Those of the writes whose replies rely on replicas.
    pub fn changes(&self) -> impl Iterator<Item = (KeyHash, &Op<'static>)> {
        let all = self.writes.iter().zip(&self.outcomes);
        let changed = all.filter(|(write, outcome)| write.relies_on_replicas(outcome.status));
        changed.map(|(write, _)| (write.hash, &write.op))
    }

    /// The writes of clients to keys other than locks, in order, without values.
    pub fn plain_writes(&self) -> impl Iterator<Item = Write<'_>> {
        let plain = self.writes.iter().filter(|batched| matches!(batched.kind, WriteKind::Plain));
        plain.map(|batched| Write {
            hash: batched.hash,
            key: &self.bytes[batched.at..][..batched.key_bytes],
            op: batched.op,
        })
    }

    /// Replaces the outcomes of successful changes by `WriteRefusal::InDoubt`, because the changes
    /// may be lost with this node. Returns their number.
    pub fn mark_in_doubt(&mut self) -> u64 {
        let all = self.writes.iter().zip(&mut self.outcomes);
        let changed = all.filter(|(write, outcome)| write.relies_on_replicas(outcome.status));
        changed.map(|(_, it)| it.status = Status::Refused(WriteRefusal::InDoubt)).count() as u64
    }

    /// The sessions and outcomes, in the order of the writes.
    pub fn outcomes(&self) -> impl Iterator<Item = (ConnectionId, &Outcome)> {
        assert_eq!(self.writes.len(), self.outcomes.len(), "a batch is returned with all outcomes");
        self.writes.iter().map(|batched| batched.connection_id).zip(&self.outcomes)
    }

    /// The executed writes to report to observers. Contains only the length of each value.
    pub fn executed(&self) -> impl Iterator<Item = ExecutedWrite<'_>> {
        let observed =
            self.writes.iter().zip(&self.outcomes).filter(|(batched, _)| batched.is_noted);
        observed.map(|(batched, outcome)| ExecutedWrite {
            connection_id: batched.connection_id,
            key: &self.bytes[batched.at..batched.at + batched.key_bytes],
            op: &batched.op,
            value_bytes: batched.value_bytes,
            outcome,
        })
    }

    /// The sessions of the writes, in order.
    #[cfg(test)]
    pub fn connection_ids(&self) -> impl Iterator<Item = ConnectionId> {
        self.writes.iter().map(|batched| batched.connection_id)
    }

    /// Empties the batch for reuse, and frees the memory of large values.
    pub fn clear(&mut self) {
        self.writes.clear();
        self.outcomes.clear();
        self.bytes.clear();
        self.bytes.shrink_to(2 * MESH_BATCH_BYTES);
    }
}

/// Separates an operation from its value.
fn split_value<'a>(op: &Op<'a>) -> (Op<'static>, &'a [u8]) {
    match *op {
        Op::Store(store) => {
            let without_value = Store {
                value: &[],
                incoming: None,
                flags: store.flags,
                expiry: store.expiry,
                mode: store.mode,
                compare: store.compare,
                explicit_cas: store.explicit_cas,
                invalidate: store.invalidate,
                vivify: store.vivify,
            };
            (Op::Store(without_value), store.value)
        }
        Op::Delete(delete) => (Op::Delete(delete), &[]),
        Op::Arithmetic(arithmetic) => (Op::Arithmetic(arithmetic), &[]),
        Op::Touch { expiry, fetches } => (Op::Touch { expiry, fetches }, &[]),
        Op::Vivify { expiry, explicit_cas } => (Op::Vivify { expiry, explicit_cas }, &[]),
        Op::Flush { at } => (Op::Flush { at }, &[]),
    }
}
