//! The mesh: queues between workers for writes to other shards, their outcomes, and all other
//! messages.
//!
//! Every ordered pair of workers has one bounded queue with a single producer and a single
//! consumer. Writes travel in batches. The receiver returns the same batch with the outcomes filled
//! in, so nothing is allocated per write.
//!
//! If a queue is full, the sender keeps its messages in order and tries again in the next turn.
//! Every worker empties its queues in every turn, even if its own sends are blocked, so there is no
//! deadlock. A turn visits only the queues that are in use.

pub mod batch;
pub mod loans;

use std::collections::VecDeque;
use std::io;
use std::sync::Arc;

use ringcache_engine::{Now, Outcome, Shard, ShardId, Write};
use ringcache_uring::connection::ConnectionId;
use ringcache_uring::doorbell::{Doorbell, SENDERS_MAX, Senders};
use ringcache_uring::loan::Lender;
use ringcache_uring::queue::{self, Consumer, Producer};
use ringcache_uring::wakers::Wakers;

use crate::limits::{MESH_QUEUE_MESSAGES, MESH_SPARE_BYTES_MAX};
use batch::{WriteBatch, WriteKind};
use loans::{BorrowedShards, LoanTerms};

const NO_OWN_QUEUE: &str = "a worker has no queue to itself";

/// A message from one worker to another. `M` is the type of all messages that are not about writes.
pub enum Message<M> {
    /// Writes for the receiver's shard.
    Writes(Box<WriteBatch>),
    /// The receiver's own batch, returned with the outcomes.
    Outcomes(Box<WriteBatch>),
    /// Any other message.
    Other(M),
}

/// One worker's ends of all its queues.
pub struct MeshEnd<M> {
    /// Sends to other workers.
    pub outbox: Outbox<M>,
    /// Receives from other workers.
    pub inbox: Inbox<M>,
    /// Lends the worker's shard to the others.
    pub lender: Lender<Shard, LoanTerms>,
}

/// Creates the mesh of `workers` workers: the queue ends of each worker, in order, and the wakers
/// of all.
///
/// Errors: the kernel refuses to create an eventfd.
pub fn mesh<M>(workers: u16) -> io::Result<(Vec<MeshEnd<M>>, Arc<Wakers>)> {
    assert!(usize::from(workers) <= SENDERS_MAX, "the flags allow no more workers");
    let wakers = Arc::new(Wakers::new(workers)?);
    let doorbells = Vec::from_iter((0..workers).map(|_| Arc::new(Doorbell::new())));
    let mut lanes: Vec<Vec<Option<Lane<M>>>> = (0..workers).map(|_| Vec::new()).collect();
    let mut sources: Vec<Vec<Option<Consumer<Message<M>>>>> =
        (0..workers).map(|_| Vec::new()).collect();
    for sender in 0..workers {
        for receiver in 0..workers {
            let (producer, consumer) = queue::queue(MESH_QUEUE_MESSAGES);
            let is_pair = sender != receiver;
            let doorbell = Arc::clone(&doorbells[usize::from(receiver)]);
            lanes[usize::from(sender)].push(is_pair.then(|| Lane::new(producer, doorbell)));
            sources[usize::from(receiver)].push(is_pair.then_some(consumer));
        }
    }
    let lenders: Vec<_> = (0..workers).map(|_| Lender::new()).collect();
    let outbox = |(own, lanes): (u16, Vec<_>)| Outbox {
        own,
        lanes: lanes.into(),
        in_use: Vec::with_capacity(workers.into()),
        spare: SpareBatches::default(),
        turn_unix_millis: 0,
        borrowed: BorrowedShards::new(lenders.iter().map(Lender::borrower).collect()),
        batches_sent: 0,
        writes_sent: 0,
    };
    let outboxes: Vec<_> = (0..).zip(lanes).map(outbox).collect();
    let inboxes = sources.into_iter().zip(doorbells).map(|(sources, doorbell)| Inbox {
        doorbell,
        unfinished: Senders::default(),
        deferred: sources.iter().map(|_| None).collect(),
        sources: sources.into(),
    });
    let parts = outboxes.into_iter().zip(inboxes).zip(lenders);
    let ends = parts.map(|((outbox, inbox), lender)| MeshEnd { outbox, inbox, lender });
    Ok((ends.collect(), wakers))
}

/// Sends messages to all other workers. Each turn begins with [`Outbox::begin_turn`], and ends with
/// [`Outbox::flush`], which puts the messages into the queues.
pub struct Outbox<M> {
    own: u16,
    /// Indexed by worker; `None` for the worker itself.
    lanes: Box<[Option<Lane<M>>]>,
    /// The lanes with messages that are not in their queues.
    in_use: Vec<u16>,
    spare: SpareBatches,
    turn_unix_millis: u64,
    /// The shards of sleeping workers, which need no message.
    pub borrowed: BorrowedShards,
    batches_sent: u64,
    writes_sent: u64,
}

/// Empty batches for reuse. All lanes share them, so that their memory does not grow with the
/// number of workers.
#[derive(Default)]
struct SpareBatches {
    #[expect(clippy::vec_box, reason = "messages are sent as boxes")]
    batches: Vec<Box<WriteBatch>>,
    bytes: usize,
}

impl SpareBatches {
    fn take(&mut self) -> Box<WriteBatch> {
        let spare = self.batches.pop().inspect(|batch| self.bytes -= batch.capacity_bytes());
        spare.unwrap_or_default()
    }

    fn put(&mut self, mut batch: Box<WriteBatch>) {
        if self.bytes < MESH_SPARE_BYTES_MAX {
            batch.clear();
            self.bytes += batch.capacity_bytes();
            self.batches.push(batch);
        }
    }
}

struct Lane<M> {
    producer: Producer<Message<M>>,
    doorbell: Arc<Doorbell>,
    /// The batch that the next write is added to.
    filling: Option<Box<WriteBatch>>,
    /// Messages that are not in the queue yet, oldest first.
    unsent: VecDeque<Message<M>>,
    /// Number of batches that have not been returned.
    batches_in_flight: usize,
}

impl<M> Lane<M> {
    fn new(producer: Producer<Message<M>>, doorbell: Arc<Doorbell>) -> Self {
        Self { producer, doorbell, filling: None, unsent: VecDeque::new(), batches_in_flight: 0 }
    }

    /// Whether no message is unsent and every batch has been returned.
    #[inline]
    fn is_idle(&self) -> bool {
        !self.is_in_use() && self.batches_in_flight == 0
    }

    #[inline]
    fn is_in_use(&self) -> bool {
        self.filling.is_some() || !self.unsent.is_empty()
    }

    /// Moves unsent messages into the queue. Returns whether the receiver has a new message.
    fn flush(&mut self) -> bool {
        let mut pushed = false;
        while let Some(message) = self.unsent.pop_front() {
            if let Err(message) = self.producer.push(message) {
                self.unsent.push_front(message);
                break;
            }
            pushed = true;
        }
        pushed
    }
}

impl<M> Outbox<M> {
    /// Sets the time at which the following writes are admitted.
    #[inline]
    pub fn begin_turn(&mut self, now: Now) {
        self.turn_unix_millis = now.unix_millis;
    }

    /// Copies the write into the batch for `shard`; `is_noted` as for [`WriteBatch::push`]. Never
    /// fails: if the queue is full, the batch waits in this outbox. Sessions limit the number of
    /// their pending writes (`SESSION_WRITES_WAITING_MAX`).
    pub fn push(
        &mut self,
        shard: ShardId,
        connection_id: ConnectionId,
        write: &Write<'_>,
        is_noted: bool,
    ) {
        self.add_to_batch(shard, |batch| batch.push(connection_id, write, is_noted));
    }

    /// Like [`Outbox::push`], for a write of any kind.
    pub fn push_as(
        &mut self,
        shard: ShardId,
        connection_id: ConnectionId,
        write: &Write<'_>,
        kind: WriteKind,
    ) {
        self.add_to_batch(shard, |batch| batch.push_as(connection_id, write, kind));
    }

    #[inline]
    fn add_to_batch(&mut self, shard: ShardId, add: impl FnOnce(&mut WriteBatch)) {
        self.writes_sent += 1;
        let lane = self.lanes[usize::from(shard.0)].as_mut().expect(NO_OWN_QUEUE);
        let batch = lane.filling.get_or_insert_with(|| {
            if lane.unsent.is_empty() {
                self.in_use.push(shard.0);
            }
            self.spare.take()
        });
        add(batch);
        if batch.is_full() {
            self.finish_batch(shard.0);
        }
    }

    /// Executes a write on a shard that its owner has lent. Returns `None` if it must be pushed
    /// instead. That is also so while earlier writes are on their way, which it must not overtake.
    #[inline]
    pub fn write_if_lent(
        &mut self,
        shard: ShardId,
        write: &Write<'_>,
        now: Now,
    ) -> Option<Outcome> {
        if self.lane(shard.0).is_idle() { self.borrowed.write(shard, write, now) } else { None }
    }

    /// Sends any other message to `worker`, after all earlier messages to it.
    pub fn send(&mut self, worker: u16, message: M) {
        self.append(worker, Message::Other(message));
    }

    /// Returns a batch to the `worker` that sent it, after all earlier messages to it.
    pub fn return_batch(&mut self, worker: u16, batch: Box<WriteBatch>) {
        self.append(worker, Message::Outcomes(batch));
    }

    fn append(&mut self, worker: u16, message: Message<M>) {
        if !self.lane(worker).is_in_use() {
            self.in_use.push(worker);
        }
        self.finish_batch(worker);
        self.lane(worker).unsent.push_back(message);
    }

    /// Accepts a returned batch for reuse, after its outcomes have been read.
    pub fn recycle(&mut self, worker: u16, batch: Box<WriteBatch>) {
        self.lane(worker).batches_in_flight -= 1;
        self.spare.put(batch);
    }

    /// Moves all messages into the queues, as far as they have space, and calls `pushed` for each
    /// worker that has a new message. Call it at the end of a turn.
    pub fn flush(&mut self, mut pushed: impl FnMut(u16)) {
        let own = self.own;
        let mut in_use = std::mem::take(&mut self.in_use);
        in_use.retain(|&worker| {
            self.finish_batch(worker);
            let lane = self.lane(worker);
            if lane.flush() {
                lane.doorbell.ring(own);
                pushed(worker);
            }
            lane.is_in_use()
        });
        self.in_use = in_use;
    }

    /// Whether a message is not in its queue. After [`Outbox::flush`], it waits for space there.
    #[inline]
    pub fn is_blocked(&self) -> bool {
        !self.in_use.is_empty()
    }

    /// Whether no message is unsent and every batch has been returned.
    pub fn is_idle(&self) -> bool {
        self.lanes.iter().flatten().all(Lane::is_idle)
    }

    /// Number of writes and batches sent since the last call.
    pub fn take_counts(&mut self) -> (u64, u64) {
        (std::mem::take(&mut self.writes_sent), std::mem::take(&mut self.batches_sent))
    }

    fn finish_batch(&mut self, worker: u16) {
        let Some(lane) = &mut self.lanes[usize::from(worker)] else { return };
        if let Some(mut batch) = lane.filling.take() {
            batch.admitted_unix_millis = self.turn_unix_millis;
            lane.batches_in_flight += 1;
            lane.unsent.push_back(Message::Writes(batch));
            self.batches_sent += 1;
        }
    }

    fn lane(&mut self, worker: u16) -> &mut Lane<M> {
        self.lanes[usize::from(worker)].as_mut().expect(NO_OWN_QUEUE)
    }
}

/// Receives the messages of all other workers.
pub struct Inbox<M> {
    doorbell: Arc<Doorbell>,
    /// The senders whose messages were not all handled in the last turn.
    unfinished: Senders,
    /// Indexed by worker; `None` for the worker itself.
    sources: Box<[Option<Consumer<Message<M>>>]>,
    /// The message of each worker that was put back, if any.
    deferred: Box<[Option<Message<M>>]>,
}

impl<M> Inbox<M> {
    /// Returns the workers that may have sent messages. Take all of them, or call
    /// [`Inbox::postpone`].
    pub fn take_senders(&mut self) -> Senders {
        let mut senders = std::mem::take(&mut self.unfinished);
        self.doorbell.take(&mut senders);
        senders
    }

    /// Leaves the further messages of `worker` for the next turn.
    pub fn postpone(&mut self, worker: u16) {
        self.unfinished.insert(worker);
    }

    /// Removes the oldest message of `worker`.
    pub fn take(&mut self, worker: u16) -> Option<Message<M>> {
        let deferred = self.deferred[usize::from(worker)].take();
        deferred.or_else(|| self.sources[usize::from(worker)].as_mut()?.pop())
    }

    /// Puts back a message that could not be finished in this turn. The next [`Inbox::take`]
    /// returns it.
    pub fn put_back(&mut self, worker: u16, message: Message<M>) {
        let before = self.deferred[usize::from(worker)].replace(message);
        assert!(before.is_none(), "messages are taken one at a time");
        self.postpone(worker);
    }

    /// Whether all messages are those that were put back, or were sent after them.
    pub fn is_held_up(&mut self) -> bool {
        self.unfinished = self.take_senders();
        self.unfinished.into_iter().all(|worker| self.deferred[usize::from(worker)].is_some())
    }

    /// Whether there is no message. The worker checks this last before it sleeps.
    #[inline]
    pub fn is_empty(&self) -> bool {
        self.unfinished.is_empty() & self.doorbell.is_silent()
    }
}

#[cfg(test)]
mod tests;
