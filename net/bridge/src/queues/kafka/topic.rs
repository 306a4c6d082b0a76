//! Asks the brokers about a topic: its partitions, their offsets and its settings. Its own client
//! keeps these requests from waiting behind a fetch.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use async_trait::async_trait;
use rdkafka::admin::{AdminClient, AdminOptions, ResourceSpecifier};
use rdkafka::client::Client;
use rdkafka::consumer::{BaseConsumer, Consumer};
use rdkafka::error::{KafkaError, KafkaResult, RDKafkaErrorCode as Code};
use rdkafka::{ClientContext, Offset, TopicPartitionList};
use serde::Deserialize;
use serde_json::Value;
use tokio::sync::mpsc;

use super::client::{Detached, KafkaAccess, KafkaLog};
use super::errors::{classify, is_recoverable, is_unknown_topic};
use crate::change::unix_time;
use crate::error::{Error, Result};
use crate::gap::{Gap, GapKind};
use crate::pipeline::{PipelineContext, TargetWatch};

/// The first wait for metadata, after which the client's errors are read. Later ones are longer.
const FIRST_WAIT: Duration = Duration::from_millis(250);
/// A broker learns of a new topic within this time.
const CREATION_TIME: Duration = Duration::from_secs(1);
const REQUEST_TIME_MAX: Duration = Duration::from_secs(5);
/// Kafka's default of `delete.retention.ms`.
const TOMBSTONE_RETENTION: Duration = Duration::from_secs(86_400);

/// An offset for each partition.
pub(super) type Offsets = BTreeMap<i32, i64>;

pub(super) struct TopicProbe {
    access: KafkaAccess,
    consumer: Detached<BaseConsumer<KafkaLog>>,
    timeout: Duration,
}

/// Each is `None` if the user may not read the topic's settings.
#[derive(Clone, Copy, Default)]
pub(super) struct TopicSettings {
    pub(super) is_compacted: Option<bool>,
    delete_retention_millis: Option<u64>,
    pub(super) message_bytes_max: Option<u64>,
    pub(super) in_sync_min: Option<u64>,
}

impl TopicSettings {
    /// The time after which compaction may remove a tombstone, or `None` if it never does.
    pub(super) fn tombstone_retention(&self) -> Option<Duration> {
        let retention = self.delete_retention_millis.map(Duration::from_millis);
        (self.is_compacted != Some(false)).then(|| retention.unwrap_or(TOMBSTONE_RETENTION))
    }
}

impl TopicProbe {
    pub(super) fn new(access: &KafkaAccess, cx: &PipelineContext) -> Result<Self> {
        let mut config = access.config(&[])?;
        // The end of a partition then includes open transactions.
        config.set("isolation.level", "read_uncommitted");
        let consumer = Detached::create(&config, KafkaLog::default())?;
        Ok(Self { access: access.clone(), consumer, timeout: cx.timeout / 2 })
    }

    /// Returns the number of partitions.
    ///
    /// Errors: the login is refused, or the topic has never existed; these are fatal.
    pub(super) async fn partitions(&self) -> Result<i32> {
        let (access, timeout) = (self.access.clone(), self.timeout);
        self.consumer.call(move |consumer| await_partitions(consumer, &access, timeout)).await
    }

    /// Returns the [`Offset::Beginning`] or the [`Offset::End`] of the first `count` partitions.
    pub(super) async fn offsets(&self, count: i32, which: Offset) -> Result<Offsets> {
        let (topic, timeout) = (self.access.topic.clone(), self.timeout.min(REQUEST_TIME_MAX));
        let ask = move |consumer: &BaseConsumer<KafkaLog>| {
            let ask = |ids: Range<i32>| {
                let wanted = list(&topic, ids.map(|id| (id, which)))?;
                offsets_of(&consumer.offsets_for_times(wanted, timeout)?)
            };
            let found = match ask(0..count) {
                // The mock broker of older librdkafka garbles an answer for several partitions.
                Err(KafkaError::MetadataFetch(Code::Unknown)) => {
                    let each: KafkaResult<Vec<_>> = (0..count).map(|id| ask(id..id + 1)).collect();
                    each.map(|each| each.into_iter().flatten().collect())
                }
                found => found,
            };
            let offsets = found.map_err(|error| classify(&error, &topic))?;
            let missing = || Error::transient(format!("a partition of {topic} has no leader"));
            Some(offsets).filter(|it| it.len() == count as usize).ok_or_else(missing)
        };
        self.consumer.call(ask).await
    }
}

/// Reads the topic's settings. All are `None` if the brokers refuse the request.
pub(super) async fn describe(access: &KafkaAccess) -> Result<TopicSettings> {
    let admin: Detached<AdminClient<KafkaLog>> =
        Detached::create(&access.config(&[])?, KafkaLog::default())?;
    // Without a broker, the client would wait for a controller, which not every cluster shows.
    let topic = access.topic.clone();
    let broker = admin.call(move |admin| {
        let metadata = admin.inner().fetch_metadata(Some(&topic), REQUEST_TIME_MAX);
        let metadata = metadata.map_err(|error| classify(&error, &topic))?;
        let partitions = metadata.topics().iter().flat_map(|topic| topic.partitions());
        Ok(partitions.map(|partition| partition.leader()).find(|id| *id >= 0))
    });
    let options =
        AdminOptions::new().request_timeout(Some(REQUEST_TIME_MAX)).broker_id(broker.await?);
    let found = admin.describe_configs([&ResourceSpecifier::Topic(&access.topic)], &options).await;
    let resource = match found.map(|mut all| all.pop()) {
        Ok(Some(Ok(resource))) => resource,
        Err(error) if is_recoverable(&error) => return Err(classify(&error, &access.topic)),
        _ => return Ok(TopicSettings::default()),
    };
    let text = |name| resource.get(name)?.value.as_deref();
    let number = |name| text(name)?.parse().ok();
    Ok(TopicSettings {
        is_compacted: text("cleanup.policy").map(|policy| policy.contains("compact")),
        delete_retention_millis: number("delete.retention.ms"),
        message_bytes_max: number("max.message.bytes"),
        in_sync_min: number("min.insync.replicas"),
    })
}

fn await_partitions(
    consumer: &BaseConsumer<KafkaLog>,
    access: &KafkaAccess,
    timeout: Duration,
) -> Result<i32> {
    let (started, mut wait) = (Instant::now(), FIRST_WAIT);
    loop {
        let found = in_sync_counts(consumer.client(), &access.topic, wait);
        // Polling passes the client's errors to its context.
        while consumer.poll(Duration::from_millis(1)).is_some() {}
        let mut reports = consumer.context().reports();
        let (refusal, reason) = (reports.refusal.take(), &reports.reason);
        let error = match found {
            Ok(counts) => {
                access.has_existed.store(true, Ordering::Relaxed);
                return Ok(counts.len() as i32);
            }
            Err(error) => error,
        };
        let (failure, left) =
            (classify(&error, &access.topic), timeout.saturating_sub(started.elapsed()));
        if is_unknown_topic(&error) {
            if access.has_existed.load(Ordering::Relaxed) {
                return Err(failure);
            } else if started.elapsed() > CREATION_TIME {
                return Err(Error::fatal(failure));
            }
        } else if let Some(refusal) = refusal {
            return Err(refusal);
        } else if !failure.is_transient() || left.is_zero() && reason.is_empty() {
            return Err(failure);
        } else if left.is_zero() {
            return Err(Error::transient(format!("{failure} ({reason})")));
        }
        std::thread::sleep(FIRST_WAIT / 5);
        wait = left.min(wait * 2);
    }
}

/// Returns the number of in-sync replicas of each partition. Blocks for up to `timeout`.
pub(super) fn in_sync_counts<C: ClientContext>(
    client: &Client<C>,
    topic: &str,
    timeout: Duration,
) -> KafkaResult<Vec<usize>> {
    let metadata = client.fetch_metadata(Some(topic), timeout)?;
    if let Some(code) = metadata.topics().iter().find_map(|topic| topic.error()) {
        return Err(KafkaError::MetadataFetch(code.into()));
    }
    let partitions = metadata.topics().iter().flat_map(|topic| topic.partitions());
    Ok(partitions.map(|partition| partition.isr().len()).collect())
}

pub(super) fn list(
    topic: &str,
    offsets: impl IntoIterator<Item = (i32, Offset)>,
) -> KafkaResult<TopicPartitionList> {
    let mut list = TopicPartitionList::new();
    offsets.into_iter().try_for_each(|(id, at)| list.add_partition_offset(topic, id, at))?;
    Ok(list)
}

/// Leaves out the partitions without an offset.
pub(super) fn offsets_of(list: &TopicPartitionList) -> KafkaResult<Offsets> {
    let mut offsets = Offsets::new();
    for element in list.elements() {
        element.error()?;
        if let Offset::Offset(offset) = element.offset() {
            offsets.insert(element.partition(), offset);
        }
    }
    Ok(offsets)
}

/// Notices that a topic was created again or truncated: its ends move back.
pub(super) struct TopicWatch {
    pub(super) access: KafkaAccess,
    pub(super) cx: PipelineContext,
    pub(super) probe: Option<TopicProbe>,
}

#[derive(Deserialize, serde::Serialize)]
struct TopicMark {
    topic: String,
    ends: Offsets,
}

#[async_trait(?Send)]
impl TargetWatch for TopicWatch {
    async fn look(&mut self, known: Option<&Value>) -> Result<(Value, Option<Gap>)> {
        let probe =
            self.probe.take().map_or_else(|| TopicProbe::new(&self.access, &self.cx), Ok)?;
        let ends = probe.offsets(probe.partitions().await?, Offset::End).await?;
        self.probe = Some(probe);
        let topic = self.access.topic.clone();
        let known = known.and_then(|known| TopicMark::deserialize(known).ok());
        let has_shrunk = known.filter(|known| known.topic == topic).is_some_and(|known| {
            known.ends.iter().any(|(id, old)| ends.get(id).is_none_or(|end| end < old))
        });
        let cause = format!("the topic {topic} was created again or truncated");
        let gap = has_shrunk.then(|| Gap::new(GapKind::LostChanges, cause));
        Ok((serde_json::json!(TopicMark { topic, ends }), gap))
    }
}

/// Sends the ends of the partitions every second, with the Unix time in milliseconds before that.
pub(super) async fn sample_ends(
    probe: Arc<TopicProbe>,
    samples: mpsc::Sender<Result<(Offsets, u64)>>,
) {
    while let Ok(permit) = samples.reserve().await {
        tokio::time::sleep(Duration::from_secs(1)).await;
        let millis = unix_time().as_millis() as u64;
        let ends = async { probe.offsets(probe.partitions().await?, Offset::End).await };
        permit.send(ends.await.map(|ends| (ends, millis)));
    }
}
