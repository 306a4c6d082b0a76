//! Reads a RabbitMQ queue. A message is acknowledged when the target has it.
//!
//! A quorum queue counts a failed delivery for every message that a lost consumer held, and drops a
//! message at its delivery limit. Two rules keep restarts from using up that limit:
//!
//! - The source holds one message at a time, until it has written one that was not redelivered.
//! - It saves a copy of each redelivered message as its position. The next run must write that copy
//!   before it consumes anything. This also keeps the order, because the queue puts a failed
//!   message after the other returned ones.

use std::time::{Duration, Instant};

use async_trait::async_trait;
use bytes::Bytes;
use lapin::message::Delivery;
use serde_json::Value;

use super::content::MessageContent;
use super::declaration::QueueDeclaration;
use super::inflow::Inflow;
use super::limits::{LimitWatch, ReadProgress};
use super::position::{QueuePosition, SavedCopy};
use super::queue::{QueueCounts, QueueType};
use super::reader::QueueReader;
use super::sentinel::Sentinel;
use super::settings::RabbitSourceConfig;
use super::{Broker, short_string};
use crate::change::{Batch, Change, unix_time};
use crate::error::{Error, Result};
use crate::gap::Repair;
use crate::pipeline::{PipelineContext, Source};

const RECOUNT_INTERVAL: Duration = Duration::from_millis(200);
/// How long a queue must look empty before a saved copy is discarded.
const EMPTY_TIME_MIN: Duration = Duration::from_secs(3);

/// A message that was taken from the client, but is in no batch yet.
struct Received {
    tag: u64,
    bytes: usize,
    /// `None` if the target has the change already.
    change: Option<Result<Change, String>>,
}

/// How many messages the source holds.
#[derive(Clone, Copy, PartialEq)]
enum Pace {
    /// One, and none has arrived on this connection yet.
    First,
    /// One, and the last one was redelivered.
    Single,
    /// One, which was not redelivered. Its commit starts the prefetch.
    LastSingle,
    Prefetching,
}

pub(crate) struct RabbitSource {
    config: RabbitSourceConfig,
    cx: PipelineContext,
    /// Subscribes at the first read, so that `check` takes no message from other consumers.
    reader: QueueReader,
    /// The counts before the consumer started, less the messages that it has read one at a time.
    counts: QueueCounts,
    pace: Pace,
    dry_run_refusal: Option<&'static str>,
    /// The position at which the source was opened, until the first read.
    opened_at: Option<QueuePosition>,
    /// The repair of a gap, until the next read.
    repair: Option<Repair>,
    /// `None` if the queue drops no messages, and in a dry run.
    limits: Option<LimitWatch>,
    /// The saved copy that the target has accepted. Its original may come after newer messages.
    written_copy: Option<MessageContent>,
    /// The start of the next batch, with the position of that batch.
    next: Option<(Received, Option<Value>)>,
    /// The delivery tags of the current batch: valid messages with their keys, and rejected ones.
    accepted: Vec<(u64, Bytes)>,
    rejected: Vec<u64>,
}

impl RabbitSource {
    pub(crate) async fn open(
        config: &RabbitSourceConfig,
        cx: &PipelineContext,
        position: Option<&Value>,
    ) -> Result<Box<dyn Source>> {
        let queue = short_string("queue", &config.queue)?;
        let inflow = Inflow::new(config.message_bytes_max());
        let broker = Broker::connect(&config.url, config.tls.as_ref(), Some(inflow), cx).await?;
        let state = config.opener.open(&broker, &queue, cx).await?;
        let pace = match state.queue_type? {
            QueueType::Quorum => Pace::First,
            QueueType::Classic | QueueType::Unknown => Pace::Prefetching,
            QueueType::Stream => {
                return Err(Error::fatal(format!(
                    "the queue {queue} is a stream, and the bridge would miss the messages that \
                     arrive while it is down: bind a quorum or classic queue to the same exchange"
                )));
            }
        };
        let mut declaration = QueueDeclaration::plain();
        if !state.is_new {
            declaration = config.opener.find_declaration(&broker, &queue, cx).await?;
        }
        let saved = position.and_then(|position| QueuePosition::parse(position, &config.queue));
        let saved_sentinel = saved.as_ref().and_then(|saved| saved.sentinel.as_deref());
        let sentinel = Sentinel::new(&queue, saved_sentinel, &config.state, &cx.name);
        let reader = QueueReader::new(broker, queue, sentinel, &config.opener, cx).await?;

        let now = unix_time();
        let progress = saved.as_ref().map_or(ReadProgress::at(now), QueuePosition::progress);
        let mut limits =
            LimitWatch::new(declaration.limits().min(config.stated_limits()), progress);
        let dropping = limits.as_mut().and_then(|watch| watch.sample(now, state.counts));
        let was_deleted = config.opener.was_deleted()
            || saved_sentinel.is_some() && reader.is_sentinel_missing()
            || saved.as_ref().is_some_and(|saved| state.is_new || saved.was_deleted);
        let cause = was_deleted.then_some("was deleted").or(dropping);
        let repair = cause.map(|cause| config.handle_gap(cause, cx)).transpose()?;
        // A saved copy is obsolete if its queue is gone.
        let mut position = saved
            .filter(|_| !was_deleted)
            .unwrap_or_else(|| QueuePosition::new(&config.queue, Some(progress)));
        position.was_deleted = was_deleted;
        Ok(Box::new(Self {
            config: config.clone(),
            cx: cx.clone(),
            reader,
            counts: state.counts,
            pace,
            dry_run_refusal: dry_run_refusal(pace, &declaration, state.is_new),
            opened_at: Some(position),
            repair,
            limits: limits.filter(|_| !cx.dry_run),
            written_copy: None,
            next: None,
            accepted: Vec::new(),
            rejected: Vec::new(),
        }))
    }

    /// The current position, without a saved copy.
    fn position(&self) -> QueuePosition {
        let progress = self.limits.as_ref().map(LimitWatch::progress);
        let mut position = QueuePosition::new(&self.config.queue, progress);
        position.sentinel = self.reader.sentinel().map(str::to_owned);
        position
    }

    /// Schedules a repair if the queue may have dropped messages.
    async fn check_limits(&mut self) -> Result<()> {
        let now = unix_time();
        if !self.limits.as_ref().is_some_and(|watch| watch.is_due(now)) {
            return Ok(());
        }
        let counts = self.reader.fetch_counts().await?;
        if let Some(cause) = self.limits.as_mut().and_then(|watch| watch.sample(now, counts)) {
            self.repair(self.config.handle_gap(cause, &self.cx)?);
        }
        Ok(())
    }

    /// Waits for messages. Returns an empty batch when the limits must be checked again.
    async fn receive(&mut self) -> Result<Batch> {
        let first = self.reader.receive(self.limits.as_ref().map(LimitWatch::interval)).await?;
        let mut batch = match (first, self.pace) {
            (None, _) => Batch::default(),
            (Some(first), Pace::Prefetching) => self.read_prefetched(first)?,
            (Some(first), _) => self.read_single(first),
        };
        let is_drained = !batch.is_full() && self.next.is_none();
        if is_drained && let Some(watch) = &mut self.limits {
            watch.note_drained();
        }
        batch.position.get_or_insert_with(|| self.position().to_value());
        Ok(batch)
    }

    fn prefetch(&self) -> u16 {
        let wanted = if self.pace == Pace::Prefetching { self.config.prefetch() } else { 1 };
        let allowed = self.limits.as_ref().and_then(LimitWatch::prefetch_max);
        allowed.map_or(wanted, |allowed| allowed.min(wanted.into()) as u16)
    }

    /// Whether the queue still has the original of `copy`. Waits for another consumer to end for up
    /// to the timeout, which is about the time in which the broker notices a lost one.
    async fn has_original(&mut self, copy: &SavedCopy) -> Result<bool> {
        let started = Instant::now();
        if copy.is_queued(self.counts).is_none() {
            let (name, queue) = (&self.cx.name, &self.config.queue);
            tracing::info!("{name}: waiting for the last message to return to the queue {queue}");
        }
        loop {
            let found = copy.is_queued(self.counts);
            let limit = if self.counts.consumers > 0 { self.cx.timeout } else { EMPTY_TIME_MIN };
            if found.is_some() || started.elapsed() > limit {
                return Ok(found == Some(true));
            }
            tokio::time::sleep(RECOUNT_INTERVAL).await;
            self.counts = self.reader.fetch_counts().await?;
        }
    }

    /// Returns a batch that writes the saved copy, if it is still current, and then discards it.
    async fn replay(&mut self, copy: Option<SavedCopy>) -> Result<Batch> {
        let mut batch = Batch { position: Some(self.position().to_value()), ..Batch::default() };
        let is_usable = |copy: &SavedCopy| {
            copy.content.has_body() || copy.content.bytes > self.config.message_bytes_max()
        };
        let Some(copy) = copy.filter(is_usable) else { return Ok(batch) };
        let origin = self.config.origin(copy.content.bytes);
        if !self.has_original(&copy).await? {
            tracing::warn!(
                "{}: discarding the saved copy of {origin}, because the queue has become shorter \
                 or has another consumer",
                self.cx.name
            );
            return Ok(batch);
        }
        tracing::warn!(
            "{}: the last run ended at {origin}. Trying a saved copy first, because the queue \
             limits deliveries. If you have removed the message, add --restart",
            self.cx.name
        );
        batch.add(self.config.change_of(&copy.content), || origin);
        self.written_copy = batch.rejected.is_empty().then_some(copy.content);
        Ok(batch)
    }

    fn content_of(&mut self, delivery: Delivery) -> MessageContent {
        if let Some(watch) = &mut self.limits {
            watch.note_message(delivery.data.len());
        }
        MessageContent::of(delivery, self.config.message_bytes_max())
    }

    /// Returns the batch of one message, or an empty batch that saves a copy of it first.
    fn read_single(&mut self, delivery: Delivery) -> Batch {
        let tag = delivery.delivery_tag;
        let is_redelivered = delivery.redelivered;
        let ready_messages = self.counts.ready_messages.max(1);
        self.counts.ready_messages = ready_messages - 1;
        self.pace = if is_redelivered { Pace::Single } else { Pace::LastSingle };
        let content = self.content_of(delivery);
        let is_written = self.written_copy.take_if(|copy| is_redelivered && *copy == content);
        let change = is_written.is_none().then(|| self.config.change_of(&content));
        let received = Received { tag, bytes: content.bytes, change };
        let mut batch = Batch::default();
        if is_redelivered && received.change.is_some() {
            let mut position = self.position();
            self.next = Some((received, Some(position.to_value())));
            position.copy = Some(SavedCopy { ready_messages, content });
            batch.position = Some(position.to_value());
        } else if !is_redelivered && let Some(retraction) = self.retract_copy() {
            // In a batch of its own, because a bad message would prevent its write.
            batch.changes.push(retraction);
            self.next = Some((received, None));
        } else {
            self.add(received, &mut batch);
        }
        batch
    }

    /// Undoes a written copy whose original was not among the redelivered messages. Another
    /// consumer has taken it, and may have written newer values.
    fn retract_copy(&mut self) -> Option<Change> {
        let retraction = self.config.change_of(&self.written_copy.take()?).ok()?.retraction()?;
        let name = &self.cx.name;
        tracing::warn!("{name}: the saved copy was outdated: discarding its key's cached value");
        Some(retraction)
    }

    /// Returns `first` and the messages that have arrived after it.
    fn read_prefetched(&mut self, first: Delivery) -> Result<Batch> {
        let mut batch = Batch::default();
        let mut next = Some(first);
        while let Some(delivery) = next {
            let tag = delivery.delivery_tag;
            let content = self.content_of(delivery);
            let change = self.config.change_of(&content);
            // A bad message may stop the bridge, so the changes before it are committed first.
            let ends_batch = change.is_err() && !batch.changes.is_empty();
            let received = Received { tag, bytes: content.bytes, change: Some(change) };
            if ends_batch {
                self.next = Some((received, None));
                break;
            }
            self.add(received, &mut batch);
            next = if batch.is_full() { None } else { self.reader.try_receive()? };
        }
        self.config.note_sizes(&batch);
        Ok(batch)
    }

    fn add(&mut self, Received { tag, bytes, change }: Received, batch: &mut Batch) {
        let Some(change) = change else { return self.accepted.push((tag, Bytes::new())) };
        match &change {
            Ok(change) => self.accepted.push((tag, change.key.clone())),
            Err(_) => self.rejected.push(tag),
        }
        batch.add(change, || self.config.origin(bytes));
    }
}

#[async_trait(?Send)]
impl Source for RabbitSource {
    /// Saves an unrepaired deletion before `activate` creates a new sentinel. Otherwise a crash
    /// during the repair would leave the next run no evidence of the gap.
    fn initial_position(&self) -> Option<Value> {
        self.opened_at.as_ref().filter(|position| position.was_deleted).map(QueuePosition::to_value)
    }

    async fn activate(&mut self) -> Result<()> {
        self.config.opener.forget_deletion();
        self.reader.create_sentinel().await
    }

    fn repair(&mut self, repair: Repair) {
        self.repair = self.repair.filter(|earlier| earlier.deletes_keys).or(Some(repair));
    }

    async fn read(&mut self) -> Result<Option<Batch>> {
        if let Some(refusal) = self.dry_run_refusal.filter(|_| self.cx.dry_run) {
            return Err(Error::fatal(format!(
                "{refusal}: use `check`, or a classic queue with sample messages"
            )));
        }
        if let Some((received, position)) = self.next.take() {
            let mut batch = Batch { position, ..Batch::default() };
            self.add(received, &mut batch);
            return Ok(Some(batch));
        }
        if let Some(repair) = self.repair.take() {
            let changes = Vec::from_iter(repair.clear(self.config.prefix()));
            let position = match &self.opened_at {
                Some(position) => position.to_value(),
                None => self.position().to_value(),
            };
            return Ok(Some(Batch { changes, position: Some(position), ..Batch::default() }));
        }
        if let Some(position) = self.opened_at.take() {
            return self.replay(position.copy).await.map(Some);
        }
        if !self.reader.is_subscribed() {
            self.reader.subscribe(self.prefetch()).await?;
        } else if self.cx.dry_run {
            // A dry run acknowledges nothing, so it would keep messages from other consumers.
            return Ok(None);
        }
        self.receive().await.map(Some)
    }

    fn note_rejection(&mut self, key: &[u8]) {
        if self.pace == Pace::First {
            // The original of a rejected copy must reach the dead-letter exchange.
            self.written_copy = None;
        }
        let messages = self.accepted.extract_if(.., |(_, other)| *other == key);
        self.rejected.extend(messages.map(|(tag, _)| tag));
    }

    async fn commit(&mut self) -> Result<()> {
        // After the acknowledgement, a full queue would no longer look full.
        self.check_limits().await?;
        if self.pace == Pace::LastSingle {
            // A consumer's limit cannot change, so the next read starts another consumer. This one
            // is cancelled before its message is settled, and so receives no other.
            self.pace = Pace::Prefetching;
            self.reader.unsubscribe().await?;
        }
        for tag in self.rejected.drain(..) {
            self.reader.reject(tag).await?;
        }
        let Some((tag, _)) = std::mem::take(&mut self.accepted).pop() else { return Ok(()) };
        self.reader.acknowledge(tag).await
    }
}

/// Why a dry run must not subscribe to a queue.
fn dry_run_refusal(
    pace: Pace,
    declaration: &QueueDeclaration,
    is_missing: bool,
) -> Option<&'static str> {
    if is_missing {
        Some("a dry run cannot read a queue that does not exist")
    } else if pace != Pace::Prefetching {
        Some("a dry run would count against the delivery limit of a quorum queue")
    } else if declaration.options.auto_delete {
        Some("the end of a dry run would delete an auto-delete queue with its messages")
    } else {
        None
    }
}
