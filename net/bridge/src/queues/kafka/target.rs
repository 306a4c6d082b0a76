//! Publishes changes to a Kafka topic, with an idempotent producer.

use std::collections::VecDeque;

use async_trait::async_trait;
use rdkafka::error::{KafkaError, RDKafkaErrorCode as Code};
use rdkafka::message::{Header, OwnedHeaders};
use rdkafka::producer::{DeliveryFuture, FutureProducer, FutureRecord, Producer};
use serde::Deserialize;

use super::{ClientSettings, KafkaLog, Properties, classify, fetch_partitions};
use crate::change::{Action, Change, Rejection};
use crate::error::{ErrorContext, Result};
use crate::pipeline::{PipelineContext, Target, WriteOutcome};
use crate::queues::message::{Format, Message, clear_key, eviction};

/// librdkafka's default of `message.max.bytes`.
const PRODUCED_BYTES_MAX: usize = 1_000_000;
const TOO_LARGE: &str = "the message is too large: raise the property message.max.bytes and the \
    topic's max.message.bytes, or use format = \"event\"";

/// `type = "kafka"` as a target.
#[derive(Clone, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct KafkaTargetConfig {
    brokers: Vec<String>,
    topic: String,
    #[serde(default)]
    format: Format,
    /// Whether the topic is compacted, which changes the message of a clear.
    compacted: Option<bool>,
    #[serde(default)]
    properties: Properties,
}

struct KafkaTarget {
    config: KafkaTargetConfig,
    pipeline: String,
    producer: FutureProducer<KafkaLog>,
    message_bytes_max: usize,
    /// The partitions of the topic when the target was opened.
    partitions: Vec<i32>,
    confirmed: usize,
}

impl KafkaTargetConfig {
    pub(crate) async fn open(&self, cx: &PipelineContext) -> Result<Box<dyn Target>> {
        let settings = ClientSettings {
            brokers: &self.brokers,
            defaults: &[
                // Keys go to the same partitions as with the Java client.
                ("partitioner", "murmur2_random"),
                ("compression.codec", "lz4"),
                ("linger.ms", "1"),
                ("allow.auto.create.topics", if cx.dry_run { "false" } else { "true" }),
            ],
            properties: &self.properties,
            // This implies `acks=all`, and keeps the order when the client repeats a request.
            fixed: &[("enable.idempotence", "true"), ("delivery.report.only.error", "false")],
        };
        let producer: FutureProducer<KafkaLog> = settings.create(&cx.name)?;
        let (shared, topic, timeout) = (producer.clone(), self.topic.clone(), cx.timeout / 2);
        let found =
            tokio::task::spawn_blocking(move || fetch_partitions(shared.client(), &topic, timeout));
        let partitions = found.await.or_stop("Kafka")??;
        let limit = self.properties.get("message.max.bytes");
        let message_bytes_max =
            limit.map_or(PRODUCED_BYTES_MAX, |bytes| bytes.parse().unwrap_or(usize::MAX));
        Ok(Box::new(KafkaTarget {
            config: self.clone(),
            pipeline: cx.name.clone(),
            producer,
            message_bytes_max,
            partitions,
            confirmed: 0,
        }))
    }
}

#[async_trait(?Send)]
impl Target for KafkaTarget {
    async fn write(&mut self, changes: &[Change]) -> Result<WriteOutcome> {
        self.confirmed = 0;
        let (mut outcome, mut in_flight) = (WriteOutcome::default(), VecDeque::new());
        // One oversized message makes a broker refuse the client's whole batch. The remaining
        // messages are then sent one at a time.
        let mut in_flight_max = usize::MAX;
        let mut done = 0;
        while let Some(change) = changes.get(done) {
            self.send_more(&changes[done..], in_flight_max, &mut in_flight);
            let was_queued = matches!(in_flight.front(), Some(Ok(_)));
            match delivery(in_flight.pop_front().expect("one message was sent")).await {
                Ok(()) => {}
                Err(error) if !is_too_large(&error) => {
                    return Err(classify(&error, &self.config.topic));
                }
                Err(_) if was_queued && in_flight_max > 1 => {
                    futures_util::future::join_all(in_flight.drain(..).map(delivery)).await;
                    in_flight_max = 1;
                    continue;
                }
                Err(_) => {
                    outcome.rejected.push(Rejection::key(&change.key, TOO_LARGE));
                    match delivery(self.send(&eviction(change))).await {
                        Err(error) if !is_too_large(&error) => {
                            return Err(classify(&error, &self.config.topic));
                        }
                        _ => {}
                    }
                }
            }
            done += 1;
            self.confirmed += usize::from(outcome.rejected.is_empty());
        }
        Ok(outcome)
    }

    fn confirmed(&self) -> usize {
        self.confirmed
    }
}

type PendingDelivery = Result<Vec<DeliveryFuture>, KafkaError>;

impl KafkaTarget {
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
        if change.action == Action::Clear {
            return self.send_clear(change);
        }
        if self.config.format.value_bytes(change) > self.message_bytes_max {
            return Err(KafkaError::MessageProduction(Code::MessageSizeTooLarge));
        }
        Ok(vec![self.send_to(&Message::of(change, self.config.format), None)?])
    }

    /// A clear goes to every partition, because it must follow the older values in each of them.
    fn send_clear(&self, change: &Change) -> PendingDelivery {
        let (format, key) = (self.config.format, clear_key(&change.key));
        if self.config.compacted.is_none() && format == Format::Value {
            tracing::warn!(
                "{}: a clear is sent as a tombstone, which a compacted topic forgets: set \
                 `compacted` to true or false",
                self.pipeline
            );
        }
        let message = match self.config.compacted {
            Some(true) => Message::of_lasting_clear(change, format, &key),
            _ => Message::of(change, format),
        };
        self.partitions.iter().map(|id| self.send_to(&message, Some(*id))).collect()
    }

    fn send_to(
        &self,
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
            ..FutureRecord::to(&self.config.topic)
        };
        self.producer.send_result(record).map_err(|(error, _)| error)
    }
}

async fn delivery(sent: PendingDelivery) -> Result<(), KafkaError> {
    for report in sent? {
        report.await.map_err(|_| KafkaError::Canceled)?.map_err(|(error, _)| error)?;
    }
    Ok(())
}

fn is_too_large(error: &KafkaError) -> bool {
    matches!(
        error.rdkafka_error_code(),
        Some(Code::MessageSizeTooLarge | Code::MessageBatchTooLarge)
    )
}
