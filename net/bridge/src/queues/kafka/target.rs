//! Publishes changes to a Kafka topic, with an idempotent producer.

use std::collections::VecDeque;
use std::time::Duration;

use async_trait::async_trait;
use futures_util::future::join_all;
use rdkafka::error::{KafkaError, RDKafkaErrorCode as Code};
use rdkafka::message::{Header, OwnedHeaders};
use rdkafka::producer::{DeliveryFuture, FutureProducer, FutureRecord, Producer};
use serde::Deserialize;

use super::PARTITIONS_HEADER;
use super::client::{Detached, KafkaAccess, KafkaLog};
use super::errors::classify;
use super::topic::{self, TopicProbe, TopicSettings, TopicWatch, in_sync_counts};
use crate::change::{Action, Change, Rejection};
use crate::error::{Error, Result};
use crate::pipeline::{PipelineContext, Target, TargetWatch, WriteOutcome};
use crate::queues::message::{Format, MESSAGE_BYTES_MAX, Message, clear_key, eviction};

/// The limit for a topic whose settings cannot be read: librdkafka's default.
const VALUE_BYTES_MAX: usize = 1_000_000;
/// Slightly less than the default limit of the brokers.
const BATCH_BYTES: usize = 990_000;
/// The client repeats a refused write without saying why. After this time, the bridge asks.
const SILENCE: Duration = Duration::from_secs(2);
const TOO_LARGE: &str = "the message is too large: raise the topic's max.message.bytes and any \
    property message.max.bytes, or use format = \"event\"";

/// `type = "kafka"` as a target.
#[derive(Clone, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct KafkaTargetConfig {
    #[serde(flatten)]
    access: KafkaAccess,
    #[serde(default)]
    format: Format,
    /// Whether the topic is compacted, for a user who may not read its settings.
    compacted: Option<bool>,
}

type KafkaProducer = Detached<FutureProducer<KafkaLog>>;
type PendingDelivery = Result<Vec<DeliveryFuture>, KafkaError>;

struct KafkaTarget {
    config: KafkaTargetConfig,
    cx: PipelineContext,
    settings: TopicSettings,
    /// Larger values are refused without being encoded.
    value_bytes_max: usize,
    producer: KafkaProducer,
    /// For messages above [`BATCH_BYTES`]. Unlike LZ4, its codec undoes the growth by base64.
    large_producer: Option<KafkaProducer>,
    confirmed: usize,
}

impl KafkaTargetConfig {
    pub(crate) async fn open(&self, cx: &PipelineContext) -> Result<Box<dyn Target>> {
        self.access.refuse(&[
            "enable.idempotence",
            "delivery.report.only.error",
            "transactional.id",
        ])?;
        TopicProbe::new(&self.access, cx)?.partitions().await?;
        let mut settings = topic::describe(&self.access).await?;
        settings.is_compacted = self.compacted.or(settings.is_compacted);
        let producer = self.producer("lz4", &settings, cx)?;
        let chosen = self.access.properties.get("message.max.bytes").and_then(|it| it.parse().ok());
        let usual = settings.message_bytes_max.map_or(VALUE_BYTES_MAX, |_| MESSAGE_BYTES_MAX);
        let (config, cx, value_bytes_max) = (self.clone(), cx.clone(), chosen.unwrap_or(usual));
        Ok(Box::new(KafkaTarget {
            config,
            cx,
            settings,
            value_bytes_max,
            producer,
            large_producer: None,
            confirmed: 0,
        }))
    }

    pub(crate) fn watch(&self, cx: &PipelineContext) -> Box<dyn TargetWatch> {
        Box::new(TopicWatch { access: self.access.clone(), cx: cx.clone(), probe: None })
    }

    fn producer(
        &self,
        codec: &str,
        topic: &TopicSettings,
        cx: &PipelineContext,
    ) -> Result<KafkaProducer> {
        let batch_bytes = topic.message_bytes_max.map_or(u64::MAX, |bytes| bytes * 9 / 10);
        let mut config = self.access.config(&[
            // Keys go to the same partitions as with the Java client.
            ("partitioner", "murmur2_random"),
            ("compression.codec", codec),
            ("linger.ms", "1"),
            ("batch.size", &batch_bytes.clamp(1, BATCH_BYTES as u64).to_string()),
            ("message.max.bytes", &MESSAGE_BYTES_MAX.to_string()),
        ])?;
        // This implies `acks=all`, and keeps the order when the client repeats a request.
        Detached::create(config.set("enable.idempotence", "true"), KafkaLog::of(&cx.name))
    }
}

#[async_trait(?Send)]
impl Target for KafkaTarget {
    async fn write(&mut self, mut changes: &[Change]) -> Result<WriteOutcome> {
        self.confirmed = 0;
        let mut outcome = WriteOutcome::default();
        while let Some(first) = changes.first() {
            let count = changes.iter().take_while(|change| self.is_ordinary(change)).count().max(1);
            if first.action == Action::Clear {
                let sent = self.send_clear(first, self.in_sync_counts().await?.len());
                self.await_delivery(sent).await?.map_err(|error| self.classify(&error))?;
                self.confirmed += usize::from(outcome.rejected.is_empty());
            } else {
                if !self.is_ordinary(first) && self.large_producer.is_none() {
                    self.large_producer =
                        Some(self.config.producer("gzip", &self.settings, &self.cx)?);
                }
                self.publish(&changes[..count], &mut outcome).await?;
            }
            changes = &changes[count..];
        }
        Ok(outcome)
    }

    fn confirmed(&self) -> usize {
        self.confirmed
    }
}

impl KafkaTarget {
    /// The other changes are sent alone, so that they keep their order.
    fn is_ordinary(&self, change: &Change) -> bool {
        change.action != Action::Clear && self.config.format.fits(change, BATCH_BYTES)
    }

    fn classify(&self, error: &KafkaError) -> Error {
        classify(error, &self.config.access.topic)
    }

    async fn publish(&mut self, changes: &[Change], outcome: &mut WriteOutcome) -> Result<()> {
        // One refused message makes a broker refuse the client's whole batch. The remaining
        // messages are then sent one at a time.
        let (mut in_flight, mut in_flight_max) = (VecDeque::new(), usize::MAX);
        let mut done = 0;
        while let Some(change) = changes.get(done) {
            self.send_more(&changes[done..], in_flight_max, &mut in_flight);
            let sent = in_flight.pop_front().expect("one message was sent");
            let was_queued = sent.is_ok();
            if let Err(error) = self.await_delivery(sent).await? {
                let reason = refusal(&error).ok_or_else(|| self.classify(&error))?;
                if was_queued && in_flight_max > 1 {
                    join_all(in_flight.drain(..).map(delivery)).await;
                    in_flight_max = 1;
                    continue;
                }
                outcome.rejected.push(Rejection::key(&change.key, reason));
                let evicted = self.await_delivery(self.send(&eviction(change))).await?;
                if let Some(error) = evicted.err().filter(|error| refusal(error).is_none()) {
                    return Err(self.classify(&error));
                }
            }
            done += 1;
            self.confirmed += usize::from(outcome.rejected.is_empty());
        }
        Ok(())
    }

    /// Errors: a partition has too few in-sync replicas to accept messages.
    async fn await_delivery(&self, sent: PendingDelivery) -> Result<Result<(), KafkaError>> {
        let mut delivery = std::pin::pin!(delivery(sent));
        loop {
            if let Ok(result) = tokio::time::timeout(SILENCE, &mut delivery).await {
                return Ok(result);
            }
            let counts = self.in_sync_counts().await.unwrap_or_default().into_iter();
            if let Some((count, needed)) = counts.min().zip(self.settings.in_sync_min)
                && (count as u64) < needed
            {
                return Err(Error::transient(format!(
                    "Kafka topic {}: a partition has {count} in-sync replicas, but \
                     min.insync.replicas is {needed}: start the brokers that are missing",
                    self.config.access.topic
                )));
            }
        }
    }

    /// This also makes the producers use added partitions from now on.
    async fn in_sync_counts(&self) -> Result<Vec<usize>> {
        let mut counts = Vec::new();
        for producer in self.large_producer.iter().chain([&self.producer]) {
            let topic = self.config.access.topic.clone();
            let ask = move |producer: &FutureProducer<KafkaLog>| {
                in_sync_counts(producer.client(), &topic, SILENCE)
                    .map_err(|it| classify(&it, &topic))
            };
            counts = producer.call(ask).await?;
        }
        Ok(counts)
    }

    /// Sends more of `changes`, until `limit` are in flight or the client's queue is full.
    fn send_more(
        &self,
        changes: &[Change],
        limit: usize,
        in_flight: &mut VecDeque<PendingDelivery>,
    ) {
        for change in &changes[in_flight.len()..limit.min(changes.len())] {
            match self.send(change) {
                Err(KafkaError::MessageProduction(Code::QueueFull)) if !in_flight.is_empty() => {
                    break;
                }
                sent => in_flight.push_back(sent),
            }
        }
    }

    fn send(&self, change: &Change) -> PendingDelivery {
        let format = self.config.format;
        if format.value_bytes(change) > self.value_bytes_max {
            return Err(KafkaError::MessageProduction(Code::MessageSizeTooLarge));
        }
        let producer = self.large_producer.as_ref().filter(|_| !self.is_ordinary(change));
        let producer = producer.unwrap_or(&self.producer);
        // Compaction keeps the last message of a key, unless that is a tombstone.
        let is_compacted = self.settings.is_compacted == Some(true);
        let needs_tombstone =
            is_compacted && change.action == Action::Delete && format != Format::Value;
        let formats = [format].into_iter().chain(needs_tombstone.then_some(Format::Value));
        formats.map(|format| self.send_to(producer, &Message::of(change, format), None)).collect()
    }

    /// A clear goes to every partition, because it must follow the older values in each of them.
    fn send_clear(&self, change: &Change, partitions: usize) -> PendingDelivery {
        let (format, key) = (self.config.format, clear_key(&change.key));
        if self.settings.is_compacted.is_none() && format == Format::Value {
            tracing::warn!(
                "{}: a clear is sent as a tombstone, which a compacted topic forgets: set \
                 `compacted` to true or false",
                self.cx.name
            );
        }
        let mut message = match self.settings.is_compacted {
            Some(true) => Message::of_lasting_clear(change, format, &key),
            _ => Message::of(change, format),
        };
        let partitioner = self.config.access.properties.get("partitioner");
        if partitioner.is_none_or(|name| name.starts_with("murmur2")) {
            message.headers.push((PARTITIONS_HEADER, partitions.to_string().into_bytes().into()));
        }
        (0..partitions as i32).map(|id| self.send_to(&self.producer, &message, Some(id))).collect()
    }

    fn send_to(
        &self,
        producer: &KafkaProducer,
        message: &Message<'_>,
        id: Option<i32>,
    ) -> Result<DeliveryFuture, KafkaError> {
        let Message { key, body, headers } = message;
        let headers = headers.iter().map(|(key, value)| Header { key, value: Some(&**value) });
        let record = FutureRecord {
            key: *key,
            partition: id,
            payload: body.as_deref(),
            headers: Some(headers.fold(OwnedHeaders::new(), OwnedHeaders::insert)),
            ..FutureRecord::to(&self.config.access.topic)
        };
        producer.send_result(record).map_err(|(error, _)| error)
    }
}

async fn delivery(sent: PendingDelivery) -> Result<(), KafkaError> {
    for report in sent? {
        report.await.map_err(|_| KafkaError::Canceled)?.map_err(|(error, _)| error)?;
    }
    Ok(())
}

/// Returns the reason if the error concerns one message, and would recur with it.
fn refusal(error: &KafkaError) -> Option<&'static str> {
    match error.rdkafka_error_code()? {
        Code::MessageSizeTooLarge | Code::MessageBatchTooLarge => Some(TOO_LARGE),
        Code::InvalidRecord => Some("the broker refuses the message as invalid: see its log"),
        _ => None,
    }
}
