//! Fetches partitions from given offsets. The reader is no member of the group, so it can be
//! replaced at any time.

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::{FutureExt, StreamExt};
use rdkafka::Offset;
use rdkafka::consumer::{Consumer, StreamConsumer};
use rdkafka::error::{KafkaError, RDKafkaErrorCode as Code};
use rdkafka::message::BorrowedMessage;
use serde::Deserialize;

use super::client::{Detached, KafkaAccess, KafkaLog};
use super::errors::{classify, is_recoverable};
use super::fetch_size::{FetchSize, FetchTotals};
use super::topic::{Offsets, list};
use crate::error::{Error, Result};

/// The properties that determine the size of a fetch. They depend on each other.
const FETCH_SIZES: [&str; 4] = [
    "fetch.max.bytes",
    "message.max.bytes",
    "max.partition.fetch.bytes",
    "fetch.message.max.bytes",
];

pub(super) struct TopicReader {
    access: KafkaAccess,
    group: String,
    consumer: Detached<StreamConsumer<KafkaLog>>,
    /// `None` if the user has chosen the size.
    size: Option<FetchSize>,
}

/// Why [`TopicReader::drain`] has returned. After the last two, the reader must be replaced.
pub(super) enum DrainEnd {
    Pause,
    EndOfPartition,
    /// A batch of messages cannot be decoded, for this reason.
    Damage(String),
    /// A partition no longer has the offset, for this reason.
    OutOfRange(String),
}

/// The part of librdkafka's statistics that is used here.
#[derive(Deserialize)]
struct Statistics {
    rx: u64,
    rx_bytes: u64,
    rxmsg_bytes: u64,
    topics: BTreeMap<String, TopicStatistics>,
}

#[derive(Deserialize)]
struct TopicStatistics {
    partitions: BTreeMap<i32, FetchStatistics>,
}

#[derive(Deserialize)]
struct FetchStatistics {
    fetchq_cnt: i64,
    next_offset: i64,
    eof_offset: i64,
    ls_offset: i64,
}

impl TopicReader {
    pub(super) fn open(access: &KafkaAccess, group: &str, starts: &Offsets) -> Result<Self> {
        let is_chosen = FETCH_SIZES.iter().any(|name| access.properties.contains_key(*name));
        Self::with_size(access, group, starts, (!is_chosen).then(FetchSize::default))
    }

    fn with_size(
        access: &KafkaAccess,
        group: &str,
        starts: &Offsets,
        size: Option<FetchSize>,
    ) -> Result<Self> {
        let mut config = access.config(&[
            ("queued.max.messages.kbytes", "8192"),
            ("fetch.queue.backoff.ms", "1"),
            ("check.crcs", "true"),
        ])?;
        for (name, size) in FETCH_SIZES[..2].iter().zip(size.iter().cycle()) {
            config.set(*name, size.bytes.to_string());
        }
        // The client assigns partitions only if it has a group.
        config.set("group.id", group).set("enable.auto.commit", "false");
        config.set("auto.offset.reset", "error").set("enable.partition.eof", "true");
        config.set("statistics.interval.ms", "200");
        let consumer = Detached::create(&config, KafkaLog::default())?;
        let reader = Self { access: access.clone(), group: group.to_owned(), consumer, size };
        reader.assign(starts).map(|()| reader)
    }

    fn assign(&self, starts: &Offsets) -> Result<()> {
        let topic = &self.access.topic;
        let starts = list(topic, starts.iter().map(|(id, next)| (*id, Offset::Offset(*next))));
        starts.and_then(|it| self.consumer.assign(&it)).map_err(|error| classify(&error, topic))
    }

    /// Waits up to `wait` for a message. Passes those that have arrived to `accept`, for as long as
    /// it returns true.
    pub(super) async fn drain(
        &self,
        wait: Duration,
        mut accept: impl FnMut(&BorrowedMessage<'_>) -> bool,
    ) -> Result<DrainEnd> {
        let (mut stream, mut end) = (self.consumer.stream(), DrainEnd::Pause);
        let mut next = tokio::time::timeout(wait, stream.next()).await.ok();
        while let Some(received) = next.flatten() {
            match received {
                Ok(message) if accept(&message) => {}
                Ok(_) => return Ok(DrainEnd::Pause),
                Err(KafkaError::PartitionEOF(_)) => end = DrainEnd::EndOfPartition,
                Err(error) if is_recoverable(&error) => {}
                Err(error) => return self.end_of(&error),
            }
            next = stream.next().now_or_never();
        }
        Ok(end)
    }

    fn end_of(&self, error: &KafkaError) -> Result<DrainEnd> {
        let reason = self.consumer.context().reports().reason.clone();
        match error.rdkafka_error_code() {
            Some(
                Code::BadMessage
                | Code::BadCompression
                | Code::NotImplemented
                | Code::InvalidMessage,
            ) => Ok(DrainEnd::Damage(reason)),
            Some(Code::AutoOffsetReset | Code::LogTruncation) => Ok(DrainEnd::OutOfRange(reason)),
            _ => Err(classify(error, &self.access.topic)),
        }
    }

    /// Adapts the size of fetches. `next` has the offsets after the last accepted messages. Returns
    /// the offsets before which a partition has no further messages.
    pub(super) fn maintain(&mut self, next: &Offsets) -> Result<Offsets> {
        let report = self.consumer.context().reports().statistics.take();
        let report = report.and_then(|json| serde_json::from_slice::<Statistics>(&json).ok());
        let Some(Statistics { rx, rx_bytes, rxmsg_bytes, topics }) = report else {
            return Ok(Offsets::new());
        };
        let partitions = || topics.values().flat_map(|topic| &topic.partitions);
        let backlog =
            partitions().map(|(_, it)| (it.ls_offset - it.next_offset.max(0)).max(0)).sum();
        let totals = FetchTotals { responses: rx, bytes: rx_bytes, unpacked_bytes: rxmsg_bytes };
        if let Some(size) = self.size.as_mut().and_then(|it| it.update(totals, backlog)) {
            *self = Self::with_size(&self.access, &self.group, next, Some(size))?;
        }
        // Statistics overtake queued messages.
        let drained = partitions().filter(|(_, it)| it.fetchq_cnt == 0);
        Ok(drained.map(|(id, it)| (*id, it.eof_offset)).collect())
    }

    /// Finds a partition whose next batch is damaged. Returns it with the offset after that batch.
    /// The client's error names neither.
    pub(super) async fn find_damage(
        access: &KafkaAccess,
        group: &str,
        next: &Offsets,
        ends: &Offsets,
        timeout: Duration,
    ) -> Result<Option<(i32, i64)>> {
        let is_damaged = async |id, offset| {
            Self::open(access, group, &[(id, offset)].into())?.starts_with_damage(timeout).await
        };
        for (&id, &start) in next {
            let end = ends.get(&id).copied().unwrap_or(start);
            if start >= end || !is_damaged(id, start).await? {
                continue;
            }
            let (mut damaged, mut intact, mut step) = (start, end, 1);
            while damaged + 1 < intact {
                let offset = (damaged + step).min(damaged.midpoint(intact));
                match is_damaged(id, offset).await? {
                    true => (damaged, step) = (offset, step * 2),
                    false => intact = offset,
                }
            }
            return Ok(Some((id, intact)));
        }
        Ok(None)
    }

    async fn starts_with_damage(&self, timeout: Duration) -> Result<bool> {
        let (mut has_message, deadline) = (false, tokio::time::Instant::now() + timeout);
        while tokio::time::Instant::now() < deadline {
            let stop = |_: &BorrowedMessage<'_>| {
                has_message = true;
                false
            };
            match self.drain(timeout, stop).await? {
                _ if has_message => return Ok(false),
                DrainEnd::Pause => {}
                end => return Ok(matches!(end, DrainEnd::Damage(_))),
            }
        }
        Err(Error::timeout("Kafka", timeout))
    }
}
