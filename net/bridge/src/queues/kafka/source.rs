//! Reads a Kafka topic in a consumer group. An offset is stored when the target has its message,
//! and the client commits stored offsets in the background.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::num::NonZeroUsize;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use futures_util::FutureExt;
use rdkafka::consumer::{Consumer, StreamConsumer};
use rdkafka::error::{KafkaError, KafkaResult, RDKafkaErrorCode as Code};
use rdkafka::message::{BorrowedHeaders, BorrowedMessage, Headers};
use rdkafka::{Message as _, Offset, TopicPartitionList};
use serde::Deserialize;

use super::{ClientSettings, KafkaLog, Properties, classify, fetch_partitions};
use crate::change::{Batch, Change, Condition, unix_time};
use crate::error::{Error, ErrorContext, Result};
use crate::pipeline::{PipelineContext, Source, spawn_thread};
use crate::queues::message::{Format, MESSAGE_BYTES_MAX, Message, RecordRule, too_large};

/// The properties that determine the size of a fetch. They depend on each other.
const FETCH_SIZES: [&str; 4] = [
    "fetch.max.bytes",
    "message.max.bytes",
    "max.partition.fetch.bytes",
    "fetch.message.max.bytes",
];

type Header<'m> = (&'m str, Cow<'m, [u8]>);
type KafkaConsumer = Arc<StreamConsumer<KafkaLog>>;

/// `type = "kafka"` as a source.
#[derive(Clone, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct KafkaSourceConfig {
    brokers: Vec<String>,
    topic: String,
    group: String,
    #[serde(default)]
    format: Format,
    record: Option<RecordRule>,
    /// Messages without a version use their offset as the version.
    #[serde(default)]
    version_from_offset: bool,
    max_message_size: Option<NonZeroUsize>,
    #[serde(default)]
    properties: Properties,
}

struct KafkaSource {
    config: KafkaSourceConfig,
    cx: PipelineContext,
    /// `None` only while the source is dropped.
    consumer: Option<KafkaConsumer>,
    /// The last offset of each partition in the current batch.
    offsets: BTreeMap<i32, i64>,
    /// The timestamp of the last message in the current batch.
    produced_at: Option<Duration>,
}

impl KafkaSourceConfig {
    pub(crate) async fn open(&self, cx: &PipelineContext) -> Result<Box<dyn Source>> {
        if self.version_from_offset && self.record.as_ref().is_some_and(RecordRule::decides_order) {
            return Err(Error::fatal("`version_from_offset` excludes `version` and `invalidate`"));
        }
        if cfg!(panic = "abort") && self.format == Format::Value {
            tracing::warn!("an invalid Kafka header would crash this build: use --profile bridge");
        }
        let settings = ClientSettings {
            brokers: &self.brokers,
            defaults: &self.default_properties(cx),
            properties: &self.properties,
            fixed: &[
                ("group.id", &self.group),
                ("enable.auto.commit", "true"),
                ("enable.auto.offset.store", "false"),
            ],
        };
        let source = KafkaSource {
            config: self.clone(),
            cx: cx.clone(),
            consumer: Some(Arc::new(settings.create(&cx.name)?)),
            offsets: BTreeMap::new(),
            produced_at: None,
        };
        source.subscribe().await?;
        Ok(Box::new(source))
    }

    fn default_properties(&self, cx: &PipelineContext) -> Vec<(&'static str, &'static str)> {
        let mut defaults = vec![
            ("auto.offset.reset", "earliest"),
            ("auto.commit.interval.ms", "500"),
            ("queued.max.messages.kbytes", "16384"),
            ("fetch.queue.backoff.ms", "10"),
            ("check.crcs", "true"),
            ("enable.partition.eof", if cx.dry_run { "true" } else { "false" }),
        ];
        // With the newer protocol, the broker sets the timeout, and the client refuses its own.
        let protocol = self.properties.get("group.protocol");
        if !protocol.is_some_and(|name| name.eq_ignore_ascii_case("consumer")) {
            // After a crash, the partitions are idle for this time.
            defaults.push(("session.timeout.ms", "10000"));
        }
        // The client unpacks a whole fetch at once, and LZ4 expands up to 255 times. A broker
        // returns its first batch of messages even if that is larger than the limit.
        if !FETCH_SIZES.iter().any(|name| self.properties.contains_key(*name)) {
            defaults.extend([("fetch.max.bytes", "131072"), ("message.max.bytes", "131072")]);
        }
        defaults
    }

    fn change_of(&self, received: &BorrowedMessage<'_>) -> Result<Change, String> {
        let bytes_max = self.max_message_size.map_or(MESSAGE_BYTES_MAX, NonZeroUsize::get);
        if received.payload_len() > bytes_max {
            return Err(too_large(bytes_max));
        }
        let headers = received.headers().filter(|_| self.format == Format::Value);
        let message = Message {
            key: received.key(),
            body: received.payload().map(Cow::Borrowed),
            headers: headers.map_or(Ok(Vec::new()), read_headers)?,
        };
        let mut change = message.to_change(self.format, self.record.as_ref())?;
        if self.version_from_offset && change.version().is_none() {
            change.condition = Condition::Version(received.offset().unsigned_abs() + 1);
        }
        Ok(change)
    }
}

impl KafkaSource {
    fn consumer(&self) -> KafkaConsumer {
        Arc::clone(self.consumer.as_ref().expect("the source is in use"))
    }

    async fn subscribe(&self) -> Result<()> {
        let (consumer, topic) = (self.consumer(), &self.config.topic);
        // The client reports why it cannot connect only while it is polled.
        let partitions = tokio::select! {
            partitions = self.fetch_partitions() => partitions?,
            error = next_unrecoverable_error(&consumer) => return Err(classify(&error, topic)),
        };
        if !self.cx.dry_run {
            return consumer.subscribe(&[topic]).map_err(|error| classify(&error, topic));
        }
        // Joining the group would take partitions from its members.
        let assigned = async {
            self.check_access(&partitions).await?;
            consumer.assign(&self.list(&partitions, Offset::Stored)?)
        };
        assigned.await.map_err(|error| classify(&error, topic))
    }

    fn list(&self, partitions: &[i32], offset: Offset) -> KafkaResult<TopicPartitionList> {
        let (mut list, topic) = (TopicPartitionList::new(), &self.config.topic);
        partitions.iter().try_for_each(|id| list.add_partition_offset(topic, *id, offset))?;
        Ok(list)
    }

    /// Reads the group's offsets and fetches once, because metadata needs fewer rights.
    async fn check_access(&self, partitions: &[i32]) -> KafkaResult<()> {
        let (consumer, timeout) = (self.consumer(), self.cx.timeout / 4);
        let (shared, all) = (self.consumer(), self.list(partitions, Offset::Stored)?);
        let wanted = all.clone();
        let offsets =
            tokio::task::spawn_blocking(move || shared.committed_offsets(wanted, timeout));
        let offsets = offsets.await.map_err(|_| KafkaError::Canceled)??;
        offsets.elements().iter().try_for_each(|partition| partition.error())?;
        consumer.assign(&all)?;
        let fetched = tokio::time::timeout(timeout, consumer.recv()).await;
        match fetched.map(|fetched| fetched.map(drop)) {
            Ok(Err(error)) if !is_recoverable(&error) => Err(error),
            _ => consumer.unassign(),
        }
    }

    async fn fetch_partitions(&self) -> Result<Vec<i32>> {
        let (consumer, topic) = (self.consumer(), self.config.topic.clone());
        let timeout = self.cx.timeout / 2;
        let found = tokio::task::spawn_blocking(move || {
            fetch_partitions(consumer.client(), &topic, timeout)
        });
        found.await.or_stop("Kafka")?
    }

    fn add(&mut self, received: &BorrowedMessage<'_>, batch: &mut Batch) {
        let (id, offset) = (received.partition(), received.offset());
        let place = || format!("topic {}, partition {id}, offset {offset}", self.config.topic);
        batch.add(self.config.change_of(received), place);
        self.offsets.insert(id, offset);
        let millis = received.timestamp().to_millis().and_then(|millis| millis.try_into().ok());
        self.produced_at = millis.map(Duration::from_millis);
    }
}

#[async_trait(?Send)]
impl Source for KafkaSource {
    async fn read(&mut self) -> Result<Option<Batch>> {
        let (consumer, mut batch) = (self.consumer(), Batch::default());
        self.offsets.clear();
        while self.offsets.is_empty() {
            let mut next = tokio::time::timeout(self.cx.timeout, consumer.recv()).await.ok();
            if next.is_none() {
                // Distinguishes an idle topic from brokers that do not answer.
                self.fetch_partitions().await?;
            }
            while let Some(received) = next {
                match received {
                    Ok(received) => self.add(&received, &mut batch),
                    Err(error) if is_recoverable(&error) => {}
                    Err(error) => return Err(classify(&error, &self.config.topic)),
                }
                next = if batch.is_full() { None } else { consumer.recv().now_or_never() };
            }
        }
        Ok(Some(batch))
    }

    async fn commit(&mut self) -> Result<()> {
        for (id, offset) in &self.offsets {
            // This fails if the partition was reassigned. Its new owner then repeats the messages.
            let _ = self.consumer().store_offset(&self.config.topic, *id, *offset);
        }
        let lag = self.produced_at.map(|at| unix_time().saturating_sub(at));
        self.cx.progress.update(|counts| counts.lag = lag);
        Ok(())
    }
}

impl Drop for KafkaSource {
    fn drop(&mut self) {
        // Leaving the group blocks until a broker answers or the session has timed out.
        let consumer = self.consumer.take();
        let _ = spawn_thread("kafka-close", move || drop(consumer));
    }
}

/// Catches the client's panic on a header name that is not UTF-8. The client has no safe way to
/// check a name first.
fn read_headers(headers: &BorrowedHeaders) -> Result<Vec<Header<'_>>, String> {
    let pairs = headers.iter().filter_map(|header| Some((header.key, header.value?.into())));
    std::panic::catch_unwind(|| pairs.collect()).map_err(|_| "a header's name is not UTF-8".into())
}

/// Whether the client recovers from this error automatically.
fn is_recoverable(error: &KafkaError) -> bool {
    matches!(error, KafkaError::PartitionEOF(_))
        || matches!(
            error.rdkafka_error_code(),
            Some(
                Code::BrokerTransportFailure
                    | Code::AllBrokersDown
                    | Code::Resolve
                    | Code::PollExceeded
            )
        )
}

/// Polls a consumer that has no partitions yet, until it reports an unrecoverable error.
async fn next_unrecoverable_error(consumer: &KafkaConsumer) -> KafkaError {
    loop {
        match consumer.recv().await {
            Err(error) if !is_recoverable(&error) => return error,
            _ => {}
        }
    }
}
