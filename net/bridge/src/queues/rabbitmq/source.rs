//! Reads a RabbitMQ queue. A message is acknowledged when the target has it.
//!
//! A quorum queue counts a failed delivery for every message that a lost consumer held, and drops a
//! message at its delivery limit. Two rules keep restarts from using up that limit:
//!
//! - The source holds one message at a time, until it has written one that was not redelivered.
//! - It saves a copy of each redelivered message as its position. The next run must write that copy
//!   before it consumes anything. This also keeps the order, because the queue puts a failed
//!   message after the other returned ones.

use std::num::{NonZeroU16, NonZeroU32, NonZeroUsize};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use async_trait::async_trait;
use bytes::Bytes;
use futures_util::{FutureExt, StreamExt, TryFutureExt};
use lapin::Consumer;
use lapin::message::Delivery;
use lapin::options::{
    BasicAckOptions, BasicCancelOptions, BasicConsumeOptions, BasicQosOptions, BasicRejectOptions,
};
use lapin::types::{FieldTable, ShortString};
use serde::Deserialize;
use serde_json::{Value, json};

use super::content::MessageContent;
use super::inflow::{Inflow, WAITING_BYTES_MAX};
use super::limits::{LimitWatch, QueueLimits};
use super::queue::{QueueCounts, QueueOpener, QueueType, find_declaration};
use super::saved_copy::SavedCopy;
use super::{Broker, classify, short_string};
use crate::change::{Batch, Change, unix_time};
use crate::error::{Error, ErrorContext, Result, with_timeout};
use crate::gap::{Gap, GapKind, OnGap, Repair};
use crate::pipeline::{PipelineContext, Source};
use crate::queues::message::{Format, MESSAGE_BYTES_MAX, RecordRule, too_large};
use crate::tls::TlsConfig;

const PREFETCH_MESSAGES: u16 = 512;
const RECOUNT_INTERVAL: Duration = Duration::from_millis(200);
/// How long a queue must look empty before a saved copy is discarded.
const EMPTY_TIME_MIN: Duration = Duration::from_secs(3);
/// How often an idle source checks that its queue still has a consumer.
const IDLE_CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// `type = "rabbitmq"` as a source.
#[derive(Clone, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct RabbitSourceConfig {
    url: String,
    tls: Option<TlsConfig>,
    queue: String,
    #[serde(default)]
    format: Format,
    record: Option<RecordRule>,
    /// The limit for unacknowledged messages.
    prefetch: Option<NonZeroU16>,
    max_message_size: Option<NonZeroUsize>,
    /// In seconds. This and `max_length` name limits that the queue's arguments do not show.
    message_ttl: Option<NonZeroU32>,
    max_length: Option<NonZeroU32>,
    on_gap: Option<OnGap>,
    #[serde(skip)]
    opener: QueueOpener,
    /// The average size of a change in the last batch, kept between connections.
    #[serde(skip)]
    recent_bytes: Arc<AtomicUsize>,
}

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

struct RabbitSource {
    config: RabbitSourceConfig,
    cx: PipelineContext,
    broker: Broker,
    /// The counts before the consumer started, less the messages that it has read one at a time.
    counts: QueueCounts,
    pace: Pace,
    /// Starts with the first read, so that `check` takes no message from other consumers.
    consumer: Option<Consumer>,
    /// Whether the queue had no consumer at the last check.
    is_consumer_missing: bool,
    /// The position at which the source was opened, until the first read.
    position: Option<Value>,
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

impl RabbitSourceConfig {
    pub(crate) async fn open(
        &self,
        cx: &PipelineContext,
        position: Option<&Value>,
    ) -> Result<Box<dyn Source>> {
        let inflow = Inflow::new(self.message_bytes_max());
        let broker = Broker::connect(&self.url, self.tls.as_ref(), Some(inflow), cx).await?;
        let state = self.opener.open(&broker, &short_string("queue", &self.queue)?, cx).await?;
        let pace = match state.queue_type? {
            QueueType::Quorum => Pace::First,
            QueueType::Classic | QueueType::Unknown => Pace::Prefetching,
            QueueType::Stream => {
                return Err(Error::fatal(format!(
                    "the queue {} is a stream, and the bridge would miss the messages that arrive \
                     while it is down: bind a quorum or classic queue to the same exchange",
                    self.queue
                )));
            }
        };
        let now = unix_time();
        let caught_up_at = position.and_then(|position| self.caught_up_at(position));
        let limits = self.find_limits(&broker, state.is_new, cx).await?;
        let mut limits = LimitWatch::new(limits, caught_up_at.unwrap_or(now));
        let dropping = limits.as_mut().and_then(|watch| watch.sample(now, state.counts));
        let was_deleted = state.was_deleted || state.is_new && caught_up_at.is_some();
        let cause = was_deleted.then_some("was deleted").or(dropping);
        let repair = cause.map(|cause| self.handle_gap(cause, cx));
        Ok(Box::new(RabbitSource {
            config: self.clone(),
            cx: cx.clone(),
            broker,
            counts: state.counts,
            pace,
            consumer: None,
            is_consumer_missing: false,
            position: Some(position.cloned().unwrap_or_default()),
            repair: repair.transpose()?,
            limits: limits.filter(|_| !cx.dry_run),
            written_copy: None,
            next: None,
            accepted: Vec::new(),
            rejected: Vec::new(),
        }))
    }

    /// By default, keys are deleted only if they have a prefix.
    pub(crate) fn on_gap(&self, kind: GapKind) -> OnGap {
        self.on_gap.unwrap_or(match kind {
            _ if !self.prefix().is_empty() => OnGap::Copy,
            GapKind::LostChanges => OnGap::Stop,
            GapKind::MissedChanges | GapKind::LostRecords => OnGap::Keep,
        })
    }

    pub(crate) fn stores_values(&self) -> bool {
        self.format.stores_values(self.record.as_ref())
    }

    fn handle_gap(&self, cause: &str, cx: &PipelineContext) -> Result<Repair> {
        let gap = Gap::in_source(format!("the queue {} {cause}", self.queue));
        cx.handle_gap(&gap, self.on_gap(gap.kind))
    }

    /// The time up to which this queue was read at `position`, which is zero if it was not saved.
    /// `None` if the position is not from this queue.
    fn caught_up_at(&self, position: &Value) -> Option<Duration> {
        let has_read = *position == self.queue || position["queue"] == self.queue;
        has_read.then(|| Duration::from_millis(position["caught_up_ms"].as_u64().unwrap_or(0)))
    }

    /// The lower of the limits in the queue's arguments and in the settings.
    async fn find_limits(
        &self,
        broker: &Broker,
        is_new: bool,
        cx: &PipelineContext,
    ) -> Result<QueueLimits> {
        let (name, queue) = (&cx.name, short_string("queue", &self.queue)?);
        let mut declared = QueueLimits::default();
        // A declaration would create the queue that a dry run has left missing.
        if !is_new {
            let (declaration, refusal) = find_declaration(broker, &queue).await?;
            if let Some(refusal) = refusal {
                tracing::info!(
                    "{name}: cannot read all arguments of the queue {queue}. If it drops messages, \
                     set `message_ttl` or `max_length`. The broker replied: {refusal}"
                );
            }
            if declaration.drops_by_size() {
                tracing::warn!(
                    "{name}: the queue {queue} drops messages at x-max-length-bytes, which no \
                     consumer can notice: declare it with x-overflow = reject-publish"
                );
            }
            declared = declaration.limits();
        }
        let ttl = self.message_ttl.map(|seconds| Duration::from_secs(seconds.get().into()));
        Ok(QueueLimits {
            ttl: declared.ttl.into_iter().chain(ttl).min(),
            length: declared.length.into_iter().chain(self.max_length.map(NonZeroU32::get)).min(),
        })
    }

    fn prefix(&self) -> &str {
        self.record.as_ref().map_or("", RecordRule::prefix)
    }

    fn message_bytes_max(&self) -> usize {
        self.max_message_size.map_or(MESSAGE_BYTES_MAX, NonZeroUsize::get)
    }

    fn change_of(&self, content: &MessageContent) -> Result<Change, String> {
        if content.bytes > self.message_bytes_max() {
            return Err(too_large(self.message_bytes_max()));
        }
        content.as_message().to_change(self.format, self.record.as_ref())
    }

    fn origin(&self, bytes: usize) -> String {
        match bytes > self.message_bytes_max() {
            true => format!("a message in the queue {}", self.queue),
            false => format!("a message of {bytes} bytes in the queue {}", self.queue),
        }
    }

    /// While unread messages fill the socket, heartbeats do not arrive, and a slow target ends the
    /// connection. The next connection therefore asks only for as many as fit into memory.
    fn prefetch(&self) -> u16 {
        let fitting = WAITING_BYTES_MAX / self.recent_bytes.load(Ordering::Relaxed).max(1);
        let wanted = self.prefetch.map_or(PREFETCH_MESSAGES, NonZeroU16::get);
        fitting.clamp(1, wanted.into()) as u16
    }
}

impl RabbitSource {
    fn caught_up_ms(&self) -> Option<u64> {
        self.limits.as_ref().map(|watch| watch.caught_up_at().as_millis() as u64)
    }

    /// The position without a saved copy. It shows the next run that the queue has existed.
    fn plain_position(&self) -> Value {
        match self.caught_up_ms() {
            Some(time) => json!({ "queue": self.config.queue, "caught_up_ms": time }),
            None => json!(self.config.queue),
        }
    }

    async fn fetch_counts(&self) -> Result<QueueCounts> {
        let queue = short_string("queue", &self.config.queue)?;
        let counting = QueueCounts::fetch(&self.broker.channel, &queue).map_err(classify);
        with_timeout(self.cx.timeout, "RabbitMQ", counting).await
    }

    /// Schedules a repair if the queue may have dropped messages.
    async fn check_limits(&mut self) -> Result<()> {
        let now = unix_time();
        if !self.limits.as_ref().is_some_and(|watch| watch.is_due(now)) {
            return Ok(());
        }
        let counts = self.fetch_counts().await?;
        if let Some(cause) = self.limits.as_mut().and_then(|watch| watch.sample(now, counts)) {
            self.repair(self.config.handle_gap(cause, &self.cx)?);
        }
        Ok(())
    }

    /// Fails if the queue is gone, or has had no consumer at two checks in a row. RabbitMQ may not
    /// cancel a consumer that subscribed while its quorum queue was being deleted. One check is not
    /// enough, because RabbitMQ also reports no consumers if the queue's leader is slow.
    async fn check_consumer(&mut self) -> Result<()> {
        let is_missing = self.fetch_counts().await?.consumers == 0;
        let was_missing = std::mem::replace(&mut self.is_consumer_missing, is_missing);
        if is_missing && was_missing {
            return Err(Error::transient("RabbitMQ has lost the consumer"));
        }
        Ok(())
    }

    /// Waits for messages. Returns an empty batch when the limits must be checked again.
    async fn receive(&mut self, consumer: &mut Consumer) -> Result<Batch> {
        let wait = self.limits.as_ref().map_or(IDLE_CHECK_INTERVAL, LimitWatch::interval);
        let first = loop {
            if let Ok(first) = tokio::time::timeout(wait, consumer.next()).await {
                self.is_consumer_missing = false;
                break Some(first);
            }
            self.check_consumer().await?;
            if self.limits.is_some() {
                break None;
            }
        };
        let mut batch = match (first.map(delivered).transpose()?, self.pace) {
            (None, _) => Batch::default(),
            (Some(first), Pace::Prefetching) => self.read_prefetched(first, consumer)?,
            (Some(first), _) => self.read_single(first)?,
        };
        let is_drained = !batch.is_full() && self.next.is_none();
        let has_advanced = is_drained && self.limits.as_mut().is_some_and(LimitWatch::note_drained);
        let owes_repair = self.caught_up_ms() == Some(0);
        if has_advanced || owes_repair && batch.position.is_none() {
            batch.position = Some(self.plain_position());
        }
        Ok(batch)
    }

    async fn consume(&self) -> Result<Consumer> {
        let (channel, queue) = (&self.broker.channel, short_string("queue", &self.config.queue)?);
        let wanted = if self.pace == Pace::Prefetching { self.config.prefetch() } else { 1 };
        let allowed = self.limits.as_ref().and_then(LimitWatch::prefetch_max);
        let prefetch = allowed.map_or(wanted, |allowed| allowed.min(wanted.into()) as u16);
        channel.basic_qos(prefetch, BasicQosOptions::default()).await.map_err(classify)?;
        let (tag, options) = (ShortString::default(), BasicConsumeOptions::default());
        channel.basic_consume(queue, tag, options, FieldTable::default()).await.map_err(classify)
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
            self.counts = self.fetch_counts().await?;
        }
    }

    /// Returns a batch that writes the saved copy, if it is still current, and then discards it.
    async fn replay(&mut self, position: &Value) -> Result<Batch> {
        let mut batch = Batch { position: Some(self.plain_position()), ..Batch::default() };
        let is_usable = |copy: &SavedCopy| {
            copy.queue == self.config.queue
                && (copy.content.has_body() || copy.content.bytes > self.config.message_bytes_max())
        };
        let copy = SavedCopy::deserialize(position).ok().filter(is_usable);
        let Some(copy) = copy else { return Ok(batch) };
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

    fn content_of(&self, delivery: Delivery) -> MessageContent {
        self.broker.release(delivery.data.len());
        MessageContent::of(delivery, self.config.message_bytes_max())
    }

    /// Returns the batch of one message, or an empty batch that saves a copy of it first.
    fn read_single(&mut self, delivery: Delivery) -> Result<Batch> {
        let (tag, is_redelivered) = (delivery.delivery_tag, delivery.redelivered);
        let ready_messages = self.counts.ready_messages.max(1);
        self.counts.ready_messages = ready_messages - 1;
        self.pace = if is_redelivered { Pace::Single } else { Pace::LastSingle };
        let content = self.content_of(delivery);
        let is_written = self.written_copy.take_if(|copy| is_redelivered && *copy == content);
        let change = is_written.is_none().then(|| self.config.change_of(&content));
        let received = Received { tag, bytes: content.bytes, change };
        let mut batch = Batch::default();
        if is_redelivered && received.change.is_some() {
            let queue = self.config.queue.clone();
            let caught_up_ms = self.caught_up_ms();
            let copy = SavedCopy { queue, ready_messages, content, caught_up_ms };
            batch.position = Some(serde_json::to_value(copy).or_stop("cannot save a message")?);
            self.next = Some((received, Some(self.plain_position())));
        } else if !is_redelivered && let Some(retraction) = self.retract_copy() {
            // In a batch of its own, because a bad message would prevent its write.
            batch.changes.push(retraction);
            self.next = Some((received, None));
        } else {
            self.add(received, &mut batch);
        }
        Ok(batch)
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
    fn read_prefetched(&mut self, first: Delivery, consumer: &mut Consumer) -> Result<Batch> {
        let (mut batch, mut next) = (Batch::default(), Some(first));
        while let Some(delivery) = next {
            let (tag, content) = (delivery.delivery_tag, self.content_of(delivery));
            let change = self.config.change_of(&content);
            // A bad message may stop the bridge, so the changes before it are committed first.
            let ends_batch = change.is_err() && !batch.changes.is_empty();
            let received = Received { tag, bytes: content.bytes, change: Some(change) };
            if ends_batch {
                self.next = Some((received, None));
                break;
            }
            self.add(received, &mut batch);
            let arrived = if batch.is_full() { None } else { consumer.next().now_or_never() };
            next = arrived.map(delivered).transpose()?;
        }
        let average = batch.bytes / batch.changes.len().max(1);
        self.config.recent_bytes.store(average, Ordering::Relaxed);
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

    /// A consumer's limit cannot change, so the next read starts another consumer. This one is
    /// cancelled before its message is settled, and so receives no other.
    async fn start_prefetching(&mut self) -> Result<()> {
        self.pace = Pace::Prefetching;
        let Some(consumer) = self.consumer.take() else { return Ok(()) };
        let options = BasicCancelOptions::default();
        self.broker.channel.basic_cancel(consumer.tag(), options).await.map_err(classify)
    }
}

#[async_trait(?Send)]
impl Source for RabbitSource {
    fn repair(&mut self, repair: Repair) {
        self.repair = self.repair.filter(|earlier| earlier.deletes_keys).or(Some(repair));
    }

    async fn read(&mut self) -> Result<Option<Batch>> {
        if self.cx.dry_run && self.pace != Pace::Prefetching {
            return Err(Error::fatal(
                "a dry run would count against the delivery limit of a quorum queue: use `check`, \
                 or a classic queue with sample messages",
            ));
        }
        if let Some((received, position)) = self.next.take() {
            let mut batch = Batch { position, ..Batch::default() };
            self.add(received, &mut batch);
            return Ok(Some(batch));
        }
        if let Some(repair) = self.repair.take() {
            let changes = Vec::from_iter(repair.clear(self.config.prefix()));
            let position = Some(self.position.clone().unwrap_or_else(|| self.plain_position()));
            return Ok(Some(Batch { changes, position, ..Batch::default() }));
        }
        if let Some(position) = self.position.take() {
            return self.replay(&position).await.map(Some);
        }
        let mut consumer = match self.consumer.take() {
            // A dry run acknowledges nothing, so it would keep messages from other consumers.
            Some(_) if self.cx.dry_run => return Ok(None),
            Some(consumer) => consumer,
            None => with_timeout(self.cx.timeout, "RabbitMQ", self.consume()).await?,
        };
        let batch = self.receive(&mut consumer).await;
        self.consumer = Some(consumer);
        batch.map(Some)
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
            self.start_prefetching().await?;
        }
        let channel = &self.broker.channel;
        // The broker passes these to the dead-letter exchange of the queue, if it has one.
        for tag in self.rejected.drain(..) {
            channel
                .basic_reject(tag, BasicRejectOptions { requeue: false })
                .await
                .map_err(classify)?;
        }
        let Some((tag, _)) = std::mem::take(&mut self.accepted).pop() else { return Ok(()) };
        channel.basic_ack(tag, BasicAckOptions { multiple: true }).await.map_err(classify)
    }
}

fn delivered(next: Option<lapin::Result<Delivery>>) -> Result<Delivery> {
    next.ok_or_else(|| Error::transient("RabbitMQ has cancelled the consumer"))?.map_err(classify)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn caught_up_at(fixture: &str) -> Option<Duration> {
        let checkpoint: Value = fixture.parse().unwrap();
        let config: RabbitSourceConfig = toml::from_str("url = ''\nqueue = 'orders'").unwrap();
        config.caught_up_at(&checkpoint["source"])
    }

    /// Otherwise the deletion of the queue during an upgrade would be no gap.
    #[test]
    fn the_checkpoint_of_cdd4f531_shows_that_its_queue_has_existed() {
        let fixture =
            include_str!("../../../../../tests/released/cdd4f531/rabbitmq-checkpoint.json");
        assert_eq!(caught_up_at(fixture), Some(Duration::ZERO));
    }

    /// Otherwise each upgrade would be a gap in a queue with a TTL.
    #[test]
    fn the_checkpoint_of_5156f8ec_shows_when_its_queue_was_empty() {
        let fixture =
            include_str!("../../../../../tests/released/5156f8ec/rabbitmq-checkpoint.json");
        assert_eq!(caught_up_at(fixture), Some(Duration::from_millis(1_799_392_105_744)));
    }
}
