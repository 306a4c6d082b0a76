//! The consumer of a source: it receives and settles messages, and notices that its queue is gone.
//!
//! RabbitMQ does not always cancel the consumer of a deleted queue. Version 3 subscribes it to a
//! new queue with the same name, and then discards the deliveries of a quorum queue. And every
//! version can lose a consumer that subscribes while its quorum queue is being deleted.

use std::time::Duration;

use futures_util::{FutureExt, StreamExt};
use lapin::Consumer;
use lapin::message::Delivery;
use lapin::options::{
    BasicAckOptions, BasicCancelOptions, BasicConsumeOptions, BasicQosOptions, BasicRejectOptions,
};
use lapin::types::{AMQPValue, FieldTable, ShortString};
use tokio::time::{Instant, timeout_at};

use super::queue::{QueueCounts, QueueOpener};
use super::sentinel::{Sentinel, SentinelState};
use super::{Broker, NOT_FOUND, PRECONDITION_FAILED, classify, kind_of};
use crate::error::{Error, Result, with_timeout};
use crate::pipeline::PipelineContext;

/// How often an idle reader checks that its queue and its consumer still exist.
const IDLE_CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// Reads one queue on one connection. After an error, the source must connect again.
pub(super) struct QueueReader {
    broker: Broker,
    queue: ShortString,
    opener: QueueOpener,
    cx: PipelineContext,
    sentinel: Sentinel,
    sentinel_state: SentinelState,
    consumer: Option<Consumer>,
    /// Whether the queue has refused `x-cancel-on-ha-failover`.
    needs_global_prefetch: bool,
    next_check: Instant,
    /// Whether the queue had no consumer at the last check.
    is_consumer_missing: bool,
}

impl QueueReader {
    /// Looks for `sentinel`, except in a dry run. It takes no message.
    pub async fn new(
        broker: Broker,
        queue: ShortString,
        sentinel: Sentinel,
        opener: &QueueOpener,
        cx: &PipelineContext,
    ) -> Result<Self> {
        let sentinel_state =
            if cx.dry_run { SentinelState::Unchecked } else { sentinel.find(&broker).await? };
        Ok(Self {
            broker,
            queue,
            opener: opener.clone(),
            cx: cx.clone(),
            sentinel,
            sentinel_state,
            consumer: None,
            needs_global_prefetch: false,
            next_check: Instant::now(),
            is_consumer_missing: false,
        })
    }

    pub fn is_sentinel_missing(&self) -> bool {
        self.sentinel_state == SentinelState::Missing
    }

    /// The name of the sentinel, if it is bound to the queue.
    pub fn sentinel(&self) -> Option<&str> {
        (self.sentinel_state == SentinelState::Bound).then(|| self.sentinel.name())
    }

    /// Creates a missing sentinel, or warns that the user may not.
    pub async fn create_sentinel(&mut self) -> Result<()> {
        if self.is_sentinel_missing() {
            let creating = self.sentinel.create(&self.broker);
            self.sentinel_state = with_timeout(self.cx.timeout, "RabbitMQ", creating).await?;
        }
        if self.sentinel_state == SentinelState::Forbidden {
            tracing::warn!(
                "{}: cannot notice if the queue {} is deleted and declared again while the bridge \
                 is not subscribed: grant the user `write` on the queue, and `configure` and \
                 `read` on the exchanges ringcache-bridge.*",
                self.cx.name,
                self.queue
            );
        }
        Ok(())
    }

    pub async fn fetch_counts(&self) -> Result<QueueCounts> {
        self.request(QueueCounts::fetch(&self.broker.channel, &self.queue)).await
    }

    pub fn is_subscribed(&self) -> bool {
        self.consumer.is_some()
    }

    /// Starts a consumer that holds up to `prefetch` messages, and that the broker must cancel if
    /// the queue is deleted.
    pub async fn subscribe(&mut self, prefetch: u16) -> Result<()> {
        let mut consumer = self.try_consume(prefetch).await?;
        if consumer.as_ref().is_err_and(|error| kind_of(error) == Some(&PRECONDITION_FAILED)) {
            self.needs_global_prefetch = true;
            self.broker.channel = self.request(self.broker.connection.create_channel()).await?;
            consumer = self.try_consume(prefetch).await?;
        }
        self.consumer = Some(consumer.map_err(|error| self.explain(error))?);
        self.next_check = Instant::now() + IDLE_CHECK_INTERVAL;
        // The queue may have been replaced while it had no consumer.
        self.check_sentinel().await
    }

    /// Ends the consumer. The messages that it has delivered can still be settled.
    pub async fn unsubscribe(&mut self) -> Result<()> {
        let Some(consumer) = self.consumer.take() else { return Ok(()) };
        let options = BasicCancelOptions::default();
        self.request(self.broker.channel.basic_cancel(consumer.tag(), options)).await
    }

    /// Waits for a message. Returns `None` after `wait_max`, if that is given.
    pub async fn receive(&mut self, wait_max: Option<Duration>) -> Result<Option<Delivery>> {
        let deadline = wait_max.map(|wait| Instant::now() + wait);
        loop {
            let until = deadline.map_or(self.next_check, |deadline| deadline.min(self.next_check));
            if let Ok(next) = timeout_at(until, self.consumer().next()).await {
                self.next_check = Instant::now() + IDLE_CHECK_INTERVAL;
                self.is_consumer_missing = false;
                return self.accept(next).map(Some);
            }
            if Some(until) == deadline {
                return Ok(None);
            }
            self.check_sentinel().await?;
            self.check_consumer().await?;
            self.next_check = Instant::now() + IDLE_CHECK_INTERVAL;
        }
    }

    /// Returns a message that has already arrived.
    pub fn try_receive(&mut self) -> Result<Option<Delivery>> {
        let arrived = self.consumer().next().now_or_never();
        arrived.map(|next| self.accept(next)).transpose()
    }

    /// The broker passes the message to the dead-letter exchange of the queue, if it has one.
    pub async fn reject(&self, tag: u64) -> Result<()> {
        let options = BasicRejectOptions { requeue: false };
        self.broker.channel.basic_reject(tag, options).await.map_err(classify)
    }

    /// Acknowledges all messages up to `tag`.
    pub async fn acknowledge(&self, tag: u64) -> Result<()> {
        let options = BasicAckOptions { multiple: true };
        self.broker.channel.basic_ack(tag, options).await.map_err(classify)
    }

    fn consumer(&mut self) -> &mut Consumer {
        self.consumer.as_mut().expect("a source subscribes before it receives")
    }

    /// The outer error is a timeout.
    async fn try_consume(&self, prefetch: u16) -> Result<lapin::Result<Consumer>> {
        with_timeout(self.cx.timeout, "RabbitMQ", self.consume(prefetch).map(Ok)).await
    }

    /// The quorum queues of RabbitMQ 3 refuse the request for a cancellation. But they also refuse
    /// new consumers on a channel with a global prefetch limit, and the broker cancels a consumer
    /// that it cannot subscribe again.
    async fn consume(&self, prefetch: u16) -> lapin::Result<Consumer> {
        let channel = &self.broker.channel;
        let mut arguments = FieldTable::default();
        if !self.needs_global_prefetch {
            arguments.insert("x-cancel-on-ha-failover".into(), AMQPValue::Boolean(true));
        }
        // This also removes a global limit.
        channel.basic_qos(prefetch, BasicQosOptions::default()).await?;
        let options = BasicConsumeOptions::default();
        let consumer =
            channel.basic_consume(self.queue.clone(), "".into(), options, arguments).await?;
        if self.needs_global_prefetch {
            channel.basic_qos(u16::MAX, BasicQosOptions { global: true }).await?;
        }
        Ok(consumer)
    }

    fn accept(&self, next: Option<lapin::Result<Delivery>>) -> Result<Delivery> {
        let delivery = match next {
            Some(delivery) => delivery.map_err(classify)?,
            None if self.broker.channel.status().connected() => {
                return Err(self.suspect_deletion("RabbitMQ has cancelled the consumer"));
            }
            None => return Err(Error::transient("RabbitMQ has closed the channel")),
        };
        self.broker.release(delivery.data.len());
        Ok(delivery)
    }

    async fn check_sentinel(&self) -> Result<()> {
        if self.sentinel_state != SentinelState::Bound {
            return Ok(());
        }
        self.request(self.sentinel.check(&self.broker.channel)).await
    }

    /// Fails if the queue has had no consumer at two checks in a row. One check is not enough,
    /// because RabbitMQ also reports no consumers if the queue's leader is slow.
    async fn check_consumer(&mut self) -> Result<()> {
        let is_missing = self.fetch_counts().await?.consumers == 0;
        let was_missing = std::mem::replace(&mut self.is_consumer_missing, is_missing);
        if is_missing && was_missing {
            return Err(self.suspect_deletion("RabbitMQ has lost the consumer"));
        }
        Ok(())
    }

    async fn request<T>(&self, request: impl Future<Output = lapin::Result<T>>) -> Result<T> {
        let explained = async { request.await.map_err(|error| self.explain(error)) };
        with_timeout(self.cx.timeout, "RabbitMQ", explained).await
    }

    fn explain(&self, error: lapin::Error) -> Error {
        if kind_of(&error) == Some(&NOT_FOUND) {
            return self.suspect_deletion(&format!("RabbitMQ: {error}"));
        }
        classify(error)
    }

    /// At the next connection, the sentinel shows whether the queue was deleted. Without a
    /// sentinel, the suspicion is enough.
    fn suspect_deletion(&self, evidence: &str) -> Error {
        if self.sentinel_state != SentinelState::Bound {
            self.opener.note_deletion();
        }
        Error::transient(evidence)
    }
}
