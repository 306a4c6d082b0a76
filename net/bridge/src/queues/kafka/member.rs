//! The bridge's membership in its consumer group, on a thread of its own. It holds partitions, but
//! reads none of them.
//!
//! A successful commit proves the membership, and so grants a lease on the partitions. Messages are
//! written only under a lease, and a rebalance waits for the write in progress.

use std::sync::mpsc::{self, Receiver, RecvTimeoutError};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use async_trait::async_trait;
use rdkafka::config::RDKafkaLogLevel;
use rdkafka::consumer::{
    BaseConsumer, CommitMode, Consumer, ConsumerContext, Rebalance, RebalanceProtocol,
};
use rdkafka::error::{KafkaError, KafkaResult, RDKafkaErrorCode as Code};
use rdkafka::{ClientConfig, ClientContext, Offset, TopicPartitionList};

use super::client::KafkaLog;
use super::errors::{classify, invalid_settings, is_recoverable};
use super::positions::{OffsetFacts, Positions};
use super::topic::{list, offsets_of};
use crate::cancel::{CancelGuard, Canceller};
use crate::error::{Error, Result};
use crate::pipeline::{PipelineContext, spawn_thread};

const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// A crash repeats the messages of about this time.
const COMMIT_INTERVAL: Duration = Duration::from_millis(100);
const RENEWAL_INTERVAL: Duration = Duration::from_secs(1);
/// The session timeout unless the user sets one. Brokers use a longer one with the new protocol.
pub(super) const SESSION_MILLIS: u64 = 10_000;
/// The longest time for which a stop waits for the brokers.
const CLOSE_TIME_MAX: Duration = Duration::from_millis(2500);

type GroupConsumer = BaseConsumer<MemberContext>;
type Request = Box<dyn FnOnce(&GroupConsumer) + Send>;

/// Dropping it commits the last positions, and closes the consumer.
pub(super) struct GroupMember {
    shared: Arc<SharedGroup>,
    requests: mpsc::Sender<Request>,
    _exit: CancelGuard,
}

struct SharedGroup {
    topic: String,
    partitions: i32,
    lease_time: Duration,
    state: Mutex<GroupState>,
    has_written: Condvar,
}

#[derive(Default)]
pub(super) struct GroupState {
    /// Changes with each rebalance.
    pub(super) generation: u64,
    /// `None` until the member has joined, and during a rebalance.
    pub(super) partitions: Option<Vec<i32>>,
    /// The notes of all partitions, as they were last read or committed in this generation.
    pub(super) notes: Positions,
    /// Whether the offsets must be checked again, because they were lost or a repair has begun.
    pub(super) is_outdated: bool,
    pub(super) failure: Option<KafkaError>,
    /// Whether a static member leaves the group when it closes, instead of keeping its place.
    pub(super) leaves: bool,
    written: Positions,
    committed: Positions,
    lease_until: Option<Instant>,
    is_writing: bool,
    has_abandoned_write: bool,
    is_closing: bool,
    is_closed: bool,
}

struct MemberContext {
    shared: Arc<SharedGroup>,
    log: KafkaLog,
}

impl GroupMember {
    /// Connects without joining. `name` is for [`crate::cancel::wait_for_abandoned`].
    pub(super) async fn new(
        config: &ClientConfig,
        (topic, partitions): (&str, i32),
        name: &str,
        cx: &PipelineContext,
    ) -> Result<Self> {
        let session = config.get("session.timeout.ms").and_then(|millis| millis.parse().ok());
        let lease_time = Duration::from_millis(session.unwrap_or(SESSION_MILLIS)) * 3 / 4;
        let (state, has_written) = Default::default();
        let shared = Arc::new(SharedGroup {
            topic: topic.to_owned(),
            partitions,
            lease_time,
            state,
            has_written,
        });
        let context = MemberContext { shared: Arc::clone(&shared), log: KafkaLog::of(&cx.name) };
        let consumer = config.create_with_context(context).map_err(invalid_settings)?;
        let (requests, received) = mpsc::channel();
        spawn_thread("kafka-group", move || run(consumer, &received))?;
        let exit = CancelGuard::new(name, Closer(Arc::clone(&shared)));
        exit.begin().await;
        Ok(Self { shared, requests, _exit: exit })
    }

    pub(super) fn state(&self) -> MutexGuard<'_, GroupState> {
        self.shared.state()
    }

    /// Commits `first`, which succeeds only while the group is empty, and then joins the group.
    pub(super) async fn join(&self, first: Positions) -> Result<()> {
        self.call(move |consumer, shared| {
            if !first.is_empty() {
                let _ = consumer.commit(&shared.list_with_notes(&first)?, CommitMode::Sync);
            }
            consumer.subscribe(&[&shared.topic])
        })
        .await
    }

    /// Returns the group's offset and note of each partition. The member then has no positions to
    /// commit.
    pub(super) async fn offsets(&self, timeout: Duration) -> Result<Vec<OffsetFacts>> {
        self.call(move |consumer, shared| {
            shared.commit(consumer);
            shared.state().forget_positions();
            let found = shared.fetch_offsets(consumer, timeout)?;
            let mut state = shared.state();
            // Before the group has a member, any bridge may still replace the first notes.
            if state.partitions.is_some() {
                state.notes = notes_of(&found);
            }
            Ok(found)
        })
        .await
    }

    /// Returns whether messages that were read in `generation` may be written now. If so, the
    /// caller must call [`Self::end_write`] afterwards.
    pub(super) fn begin_write(&self, generation: u64) -> bool {
        let mut state = self.state();
        let is_held = state.generation == generation && state.partitions.is_some();
        state.is_writing = is_held && state.has_lease() && !state.is_closing;
        state.is_writing
    }

    /// Ends the write, and queues `written` for a commit if its generation is still current.
    pub(super) fn end_write(&self, written: Option<(u64, Positions)>) {
        let mut state = self.state();
        if let Some((_, positions)) = written.filter(|it| it.0 == state.generation) {
            state.written = positions;
        }
        state.is_writing = false;
        self.shared.has_written.notify_all();
    }

    async fn call<T: Send + 'static>(
        &self,
        call: impl FnOnce(&GroupConsumer, &SharedGroup) -> KafkaResult<T> + Send + 'static,
    ) -> Result<T> {
        let (reply, result) = tokio::sync::oneshot::channel();
        // A closed channel shows in the reply.
        let _ = self.requests.send(Box::new(move |consumer| {
            let _ = reply.send(call(consumer, &consumer.context().shared));
        }));
        let result = result.await.unwrap_or(Err(KafkaError::Canceled));
        result.map_err(|error| classify(&error, &self.shared.topic))
    }
}

impl Drop for GroupMember {
    fn drop(&mut self) {
        let mut state = self.state();
        state.has_abandoned_write = std::mem::take(&mut state.is_writing);
        self.shared.has_written.notify_all();
    }
}

impl GroupState {
    pub(super) fn has_lease(&self) -> bool {
        self.lease_until.is_some_and(|until| Instant::now() < until)
    }

    fn forget_positions(&mut self) {
        (self.written, self.committed, self.notes) = Default::default();
        (self.lease_until, self.is_outdated) = (None, false);
    }

    /// Compares the group's offsets with those that were known. Returns whether they may be
    /// replaced.
    fn accept(&mut self, found: &[OffsetFacts]) -> bool {
        let is_lost = (0..)
            .zip(found)
            .any(|(id, it)| self.notes.get(&id).is_some_and(|known| it.has_lost(known)));
        let notes = notes_of(found);
        let latest = notes.values().map(|note| note.repair).max().unwrap_or(0);
        self.is_outdated |= is_lost || self.written.values().any(|own| own.repair < latest);
        if !self.is_outdated {
            self.notes = notes;
        }
        !self.is_outdated
    }
}

impl SharedGroup {
    fn state(&self) -> MutexGuard<'_, GroupState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn list_with_notes(&self, positions: &Positions) -> KafkaResult<TopicPartitionList> {
        let mut list = TopicPartitionList::new();
        for (id, position) in positions {
            let mut element = list.add_partition(&self.topic, *id);
            element.set_offset(Offset::Offset(position.next))?;
            element.set_metadata(serde_json::json!(position).to_string());
        }
        Ok(list)
    }

    fn fetch_offsets(
        &self,
        consumer: &GroupConsumer,
        timeout: Duration,
    ) -> KafkaResult<Vec<OffsetFacts>> {
        let wanted = list(&self.topic, (0..self.partitions).map(|id| (id, Offset::Invalid)))?;
        let found = consumer.committed_offsets(wanted, timeout)?;
        let (offsets, mut all) =
            (offsets_of(&found)?, vec![OffsetFacts::default(); self.partitions as usize]);
        for element in found.elements() {
            if let Some(facts) = all.get_mut(element.partition() as usize) {
                facts.committed = offsets.get(&element.partition()).copied();
                facts.note = serde_json::from_str(element.metadata()).ok();
            }
        }
        Ok(all)
    }

    /// Ends the generation, after waiting up to `patience` for the write in progress.
    fn release(&self, consumer: &GroupConsumer, patience: Duration) {
        let mut state = self.state();
        state.partitions = None;
        let is_awaited = |state: &mut GroupState| state.is_writing && state.has_lease();
        let waited = self.has_written.wait_timeout_while(state, patience, is_awaited);
        let (mut state, _) = waited.unwrap_or_else(PoisonError::into_inner);
        let is_exact = !state.is_writing && !state.has_abandoned_write;
        state.written.values_mut().for_each(|position| position.is_exact = is_exact);
        drop(state);
        if !consumer.assignment_lost() {
            self.commit(consumer);
        }
        let mut state = self.state();
        state.generation += 1;
        state.forget_positions();
    }

    /// Commits the written positions, and renews the lease. The next call repeats a failed attempt.
    fn commit(&self, consumer: &GroupConsumer) {
        let (started, written) = (Instant::now(), self.state().written.clone());
        let attempt = || {
            // Deleting a topic deletes its offsets. A commit would hide that, and the client would
            // read a new topic of the same name from the old offsets.
            let found = self.fetch_offsets(consumer, self.lease_time / 2)?;
            if !self.state().accept(&found) {
                return Ok(false);
            }
            consumer.commit(&self.list_with_notes(&written)?, CommitMode::Sync).map(|()| true)
        };
        match (!written.is_empty()).then(attempt) {
            Some(Ok(true)) => {
                let mut state = self.state();
                state.notes.extend(&written);
                (state.committed, state.lease_until) = (written, Some(started + self.lease_time));
            }
            Some(Err(error)) if !classify(&error, "").is_transient() => {
                self.state().failure.get_or_insert(error);
            }
            _ => {}
        }
    }
}

pub(super) fn notes_of(offsets: &[OffsetFacts]) -> Positions {
    (0..).zip(offsets).filter_map(|(id, facts)| Some((id, facts.note?))).collect()
}

/// The thread of the member.
fn run(consumer: GroupConsumer, requests: &Receiver<Request>) {
    let (shared, mut committed_at) = (Arc::clone(&consumer.context().shared), Instant::now());
    while !shared.state().is_closing {
        match requests.recv_timeout(POLL_INTERVAL) {
            Ok(request) => request(&consumer),
            Err(RecvTimeoutError::Timeout) => {}
            Err(RecvTimeoutError::Disconnected) => break,
        }
        poll(&consumer, Duration::from_millis(1));
        let interval = match &*shared.state() {
            state if state.written == state.committed => RENEWAL_INTERVAL,
            _ => COMMIT_INTERVAL,
        };
        if committed_at.elapsed() >= interval && !shared.state().written.is_empty() {
            committed_at = Instant::now();
            shared.commit(&consumer);
        } else if committed_at.elapsed() >= interval
            && shared.state().partitions.as_ref().is_some_and(Vec::is_empty)
        {
            // A member without partitions must notice a rival too.
            committed_at = Instant::now();
            if let Ok(found) = shared.fetch_offsets(&consumer, RENEWAL_INTERVAL) {
                shared.state().accept(&found);
            }
        }
    }
    shared.state().is_closing = true;
    // A client that closes while it joins does not leave, so the group would wait for its session.
    let (started, is_joining) =
        (Instant::now(), consumer.subscription().is_ok_and(|it| it.count() > 0));
    while is_joining && shared.state().generation == 0 && started.elapsed() < CLOSE_TIME_MAX / 4 {
        poll(&consumer, POLL_INTERVAL);
    }
    // The last commit must precede the close, during which the client reads no offsets.
    shared.release(&consumer, CLOSE_TIME_MAX / 2);
    if shared.state().leaves {
        consumer.unsubscribe();
        (0..10).for_each(|_| poll(&consumer, POLL_INTERVAL));
    }
    drop(consumer);
    shared.state().is_closed = true;
}

fn poll(consumer: &GroupConsumer, wait: Duration) {
    let Some(Err(error)) = consumer.poll(wait) else { return };
    let fatal = consumer.client().fatal_error().map(|(code, _)| KafkaError::Global(code));
    // These concern the fetches that the client may send before it is paused.
    let is_of_fetch =
        matches!(error.rdkafka_error_code(), Some(Code::BadMessage | Code::BadCompression));
    if let Some(error) = fatal.or(Some(error).filter(|it| !is_recoverable(it) && !is_of_fetch)) {
        consumer.context().shared.state().failure.get_or_insert(error);
    }
}

impl ClientContext for MemberContext {
    fn log(&self, level: RDKafkaLogLevel, facility: &str, message: &str) {
        self.log.log(level, facility, message);
    }

    fn error(&self, _: KafkaError, _: &str) {}
}

impl ConsumerContext for MemberContext {
    fn pre_rebalance(&self, consumer: &GroupConsumer, _: &Rebalance<'_>) {
        self.shared.release(consumer, self.shared.lease_time);
    }

    fn post_rebalance(&self, consumer: &GroupConsumer, rebalance: &Rebalance<'_>) {
        let is_final = matches!(rebalance, Rebalance::Assign(_))
            || matches!(consumer.rebalance_protocol(), RebalanceProtocol::Cooperative);
        let paused = consumer.assignment().and_then(|all| consumer.pause(&all).map(|()| all));
        let mut state = self.shared.state();
        match paused {
            Ok(all) if is_final => {
                state.partitions = Some(all.elements().iter().map(|it| it.partition()).collect());
            }
            Ok(_) => {}
            Err(error) => state.failure = Some(error),
        }
    }
}

/// Closes the member when the bridge exits, so that the group does not wait for its session.
struct Closer(Arc<SharedGroup>);

#[async_trait(?Send)]
impl Canceller for Closer {
    async fn cancel(&self) -> Result<(), Error> {
        let started = Instant::now();
        self.0.state().is_closing = true;
        while !self.0.state().is_closed && started.elapsed() < CLOSE_TIME_MAX {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }
}
