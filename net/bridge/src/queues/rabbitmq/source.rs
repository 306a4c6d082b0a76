//! Reads a RabbitMQ queue. A message is acknowledged when the target has it.

use std::borrow::Cow;
use std::num::NonZeroU16;

use async_trait::async_trait;
use bytes::Bytes;
use futures_util::{FutureExt, StreamExt};
use lapin::Consumer;
use lapin::message::Delivery;
use lapin::options::{BasicAckOptions, BasicConsumeOptions, BasicQosOptions, BasicRejectOptions};
use lapin::types::{AMQPValue, FieldTable, ShortString};
use serde::Deserialize;

use super::{Broker, classify, short_string};
use crate::change::{Batch, Change};
use crate::error::{Error, Result, with_timeout};
use crate::pipeline::{PipelineContext, Source};
use crate::queues::message::{Format, Message, RecordRule};
use crate::tls::TlsConfig;

const PREFETCH_MESSAGES: u16 = 512;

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
    /// The limit for unacknowledged messages, which are in the memory of the bridge.
    prefetch: Option<NonZeroU16>,
}

struct RabbitSource {
    config: RabbitSourceConfig,
    cx: PipelineContext,
    broker: Broker,
    /// Starts with the first read, so that `check` takes no message from other consumers.
    consumer: Option<Consumer>,
    /// The delivery tags of the current batch: valid messages with their keys, and rejected ones.
    accepted: Vec<(u64, Bytes)>,
    rejected: Vec<u64>,
}

impl RabbitSourceConfig {
    pub(crate) async fn open(&self, cx: &PipelineContext) -> Result<Box<dyn Source>> {
        let mut broker = Broker::connect(&self.url, self.tls.as_ref(), cx).await?;
        broker.ensure_queue(&short_string("queue", &self.queue)?, cx).await?;
        let (config, cx, accepted, rejected) = (self.clone(), cx.clone(), Vec::new(), Vec::new());
        Ok(Box::new(RabbitSource { config, cx, broker, consumer: None, accepted, rejected }))
    }

    fn change_of(&self, delivery: &Delivery) -> Result<Change, String> {
        let headers = delivery.properties.headers().iter().flatten();
        let message = Message {
            key: Some(delivery.routing_key.as_str().as_bytes()),
            body: Some(Cow::Borrowed(&delivery.data)),
            headers: headers.map(|(name, value)| (name.as_str(), text_of(value))).collect(),
        };
        message.to_change(self.format, self.record.as_ref())
    }
}

impl RabbitSource {
    async fn consume(&self) -> Result<Consumer> {
        let (channel, queue) = (&self.broker.channel, short_string("queue", &self.config.queue)?);
        let prefetch = self.config.prefetch.map_or(PREFETCH_MESSAGES, NonZeroU16::get);
        channel.basic_qos(prefetch, BasicQosOptions::default()).await.map_err(classify)?;
        let (tag, options) = (ShortString::default(), BasicConsumeOptions::default());
        channel.basic_consume(queue, tag, options, FieldTable::default()).await.map_err(classify)
    }
}

#[async_trait(?Send)]
impl Source for RabbitSource {
    async fn read(&mut self) -> Result<Option<Batch>> {
        let mut consumer = match self.consumer.take() {
            // A dry run acknowledges nothing, so it would keep messages from other consumers.
            Some(_) if self.cx.dry_run => return Ok(None),
            Some(consumer) => consumer,
            None => with_timeout(self.cx.timeout, "RabbitMQ", self.consume()).await?,
        };
        let (mut batch, mut next) = (Batch::default(), Some(consumer.next().await));
        while let Some(delivery) = next {
            let cancelled = || Error::transient("RabbitMQ has cancelled the consumer");
            let delivery = delivery.ok_or_else(cancelled)?.map_err(classify)?;
            let change = self.config.change_of(&delivery);
            match &change {
                Ok(change) => self.accepted.push((delivery.delivery_tag, change.key.clone())),
                Err(_) => self.rejected.push(delivery.delivery_tag),
            }
            let (bytes, queue) = (delivery.data.len(), &self.config.queue);
            batch.add(change, || format!("a message of {bytes} bytes in the queue {queue}"));
            next = if batch.is_full() { None } else { consumer.next().now_or_never() };
        }
        self.consumer = Some(consumer);
        Ok(Some(batch))
    }

    fn note_rejection(&mut self, key: &[u8]) {
        let messages = self.accepted.extract_if(.., |(_, other)| *other == key);
        self.rejected.extend(messages.map(|(tag, _)| tag));
    }

    async fn commit(&mut self) -> Result<()> {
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

/// Converts a string or an integer to text. Other types become empty, which is invalid for a key or
/// a number.
fn text_of(value: &AMQPValue) -> Cow<'_, [u8]> {
    let number = match *value {
        AMQPValue::LongString(ref text) => return text.as_bytes().into(),
        AMQPValue::ByteArray(ref bytes) => return bytes.as_slice().into(),
        AMQPValue::ShortShortInt(number) => number.into(),
        AMQPValue::ShortShortUInt(number) => number.into(),
        AMQPValue::ShortInt(number) => number.into(),
        AMQPValue::ShortUInt(number) => number.into(),
        AMQPValue::LongInt(number) => number.into(),
        AMQPValue::LongUInt(number) => number.into(),
        AMQPValue::LongLongInt(number) => number,
        _ => return Cow::default(),
    };
    i64::to_string(&number).into_bytes().into()
}
