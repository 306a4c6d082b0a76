//! Publishes changes to RabbitMQ as persistent messages, with publisher confirms.

use std::time::Duration;

use async_trait::async_trait;
use futures_util::future::try_join_all;
use futures_util::{Stream, StreamExt};
use lapin::options::{BasicPublishOptions, ConfirmSelectOptions, ExchangeDeclareOptions};
use lapin::types::{AMQPValue, FieldTable, ShortString};
use lapin::{BasicProperties, Confirmation, ErrorKind, Event, ExchangeKind, PublisherConfirm};
use serde::Deserialize;
use tokio::time::{sleep, timeout};

use super::queue::QueueOpener;
use super::{Broker, PRECONDITION_FAILED, classify, kind_of, short_string};
use crate::change::{Change, Rejection};
use crate::error::{Error, Result};
use crate::pipeline::{PipelineContext, Target, WriteOutcome};
use crate::queues::message::{Format, MESSAGE_BYTES_MAX, Message, eviction};
use crate::tls::TlsConfig;

const IN_FLIGHT_MAX: usize = 1024;
const FULL_QUEUE_PAUSE: Duration = Duration::from_millis(50);
const PERSISTENT: u8 = 2;
const TOO_LARGE: &str = "the message is too large: raise `max_message_size` here and in the \
    broker, or use format = \"event\"";

/// `type = "rabbitmq"` as a target.
#[derive(Clone, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct RabbitTargetConfig {
    url: String,
    tls: Option<TlsConfig>,
    queue: Option<String>,
    exchange: Option<String>,
    /// By default the key of the change.
    routing_key: Option<String>,
    #[serde(default)]
    format: Format,
    max_message_size: Option<usize>,
    #[serde(skip)]
    opener: QueueOpener,
}

struct RabbitTarget {
    config: RabbitTargetConfig,
    cx: PipelineContext,
    broker: Broker,
    exchange: ShortString,
    routing_key: Option<ShortString>,
    /// The maximum number of unconfirmed messages. It doubles while the broker accepts them all.
    window: usize,
    confirmed: usize,
    /// A queue has refused a message, and no whole batch was accepted since.
    is_full: bool,
}

/// The result of publishing one change.
#[derive(PartialEq)]
enum PublishStatus {
    Stored,
    QueueFull,
    Invalid(&'static str),
}

impl RabbitTargetConfig {
    pub(crate) async fn open(&self, cx: &PipelineContext) -> Result<Box<dyn Target>> {
        let (exchange, routing_key) = match (&self.queue, &self.exchange, &self.routing_key) {
            (Some(queue), None, None) => {
                (ShortString::default(), Some(short_string("queue", queue)?))
            }
            (None, Some(exchange), key) => {
                let key = key.as_ref().map(|key| short_string("routing_key", key)).transpose()?;
                (short_string("exchange", exchange)?, key)
            }
            _ => return Err(Error::fatal("set either `queue`, or `exchange` and `routing_key`")),
        };
        let broker = Broker::connect(&self.url, self.tls.as_ref(), None, cx).await?;
        match routing_key.as_ref().filter(|_| self.queue.is_some()) {
            Some(queue) => self.opener.open(&broker, queue, cx).await.map(drop)?,
            None => find_exchange(&broker, exchange.clone()).await?,
        }
        if cx.dry_run {
            check_write_access(&broker, exchange.clone(), routing_key.clone()).await?;
        }
        broker.channel.confirm_select(ConfirmSelectOptions::default()).await.map_err(classify)?;
        Ok(Box::new(RabbitTarget {
            config: self.clone(),
            cx: cx.clone(),
            broker,
            exchange,
            routing_key,
            window: 1,
            confirmed: 0,
            is_full: false,
        }))
    }
}

async fn find_exchange(broker: &Broker, name: ShortString) -> Result<()> {
    // The broker ignores the kind in a passive declaration.
    let passive = ExchangeDeclareOptions { passive: true, ..Default::default() };
    let (kind, arguments) = (ExchangeKind::Direct, FieldTable::default());
    broker.channel.exchange_declare(name, kind, passive, arguments).await.map_err(classify)
}

/// Publishes in a transaction that is never committed. The broker checks the rights at once.
async fn check_write_access(
    broker: &Broker,
    exchange: ShortString,
    routing_key: Option<ShortString>,
) -> Result<()> {
    let events = broker.connection.events_listener();
    let attempt = async {
        let channel = broker.connection.create_channel().await?;
        channel.tx_select().await?;
        let (key, (options, properties)) =
            (routing_key.clone().unwrap_or_default(), <_>::default());
        channel.basic_publish(exchange, key, options, &[], properties).await?;
        channel.tx_rollback().await
    };
    let result = match attempt.await {
        // The refusal has closed the channel before the rollback, so only an event has its reason.
        Err(error) if matches!(error.kind(), ErrorKind::InvalidChannelState(..)) => {
            Err(next_refusal(events).await.unwrap_or(error))
        }
        result => result,
    };
    match result {
        // Rights on topics depend on the keys of the changes, which are not known yet.
        Err(error) if routing_key.is_none() && error.to_string().contains("to topic") => Ok(()),
        result => result.map_err(classify),
    }
}

/// Skips the failed precondition by which the type of the queue was found.
async fn next_refusal(events: impl Stream<Item = Event>) -> Option<lapin::Error> {
    let mut events = std::pin::pin!(events);
    loop {
        match events.next().await? {
            Event::Error(error) if kind_of(&error) != Some(&PRECONDITION_FAILED) => {
                return Some(error);
            }
            _ => {}
        }
    }
}

#[async_trait(?Send)]
impl Target for RabbitTarget {
    async fn write(&mut self, mut changes: &[Change]) -> Result<WriteOutcome> {
        self.confirmed = 0;
        let (mut outcome, mut was_refused) = (WriteOutcome::default(), false);
        while !changes.is_empty() {
            let statuses = self.publish_all(&changes[..self.window.min(changes.len())]).await?;
            // Messages after a refused one are sent again, so that the newest is always the last.
            for status in statuses.iter().take_while(|status| **status != PublishStatus::QueueFull)
            {
                if let PublishStatus::Invalid(reason) = status {
                    outcome.rejected.push(Rejection::key(&changes[0].key, reason));
                    while self.publish_all(&[eviction(&changes[0])]).await?
                        == [PublishStatus::QueueFull]
                    {
                        self.wait_for_capacity().await;
                    }
                }
                self.confirmed += usize::from(outcome.rejected.is_empty());
                changes = &changes[1..];
            }
            self.window = IN_FLIGHT_MAX.min(self.window * 2);
            if statuses.contains(&PublishStatus::QueueFull) {
                was_refused = true;
                self.wait_for_capacity().await;
            }
        }
        self.is_full = was_refused;
        Ok(outcome)
    }

    fn confirmed(&self) -> usize {
        self.confirmed
    }
}

impl RabbitTarget {
    async fn wait_for_capacity(&mut self) {
        if !std::mem::replace(&mut self.is_full, true) {
            let advice = "add consumers or raise its limit";
            tracing::warn!("{}: a queue is full or unavailable: {advice}; waiting", self.cx.name);
        }
        self.window = 1;
        sleep(FULL_QUEUE_PAUSE).await;
    }

    async fn publish_all(&self, changes: &[Change]) -> Result<Vec<PublishStatus>> {
        let mut publishing = std::pin::pin!(async {
            let mut sent = Vec::with_capacity(changes.len());
            for change in changes {
                sent.push(self.publish(change).await?);
            }
            try_join_all(sent.into_iter().map(wait_for_confirm)).await
        });
        if let Ok(statuses) = timeout(self.cx.timeout / 2, &mut publishing).await {
            return statuses;
        }
        if self.broker.connection.status().blocked() {
            tracing::warn!("{}: RabbitMQ blocks publishers: free its memory or disk", self.cx.name);
        }
        publishing.await
    }

    /// Returns the pending confirm, or why the change cannot be a message.
    async fn publish(&self, change: &Change) -> Result<Result<PublisherConfirm, &'static str>> {
        let bytes_max = self.config.max_message_size.unwrap_or(MESSAGE_BYTES_MAX);
        if self.config.format.value_bytes(change) > bytes_max {
            return Ok(Err(TOO_LARGE));
        }
        let message = Message::of(change, self.config.format);
        let body = message.body.as_deref().unwrap_or_default();
        if body.len() > bytes_max {
            return Ok(Err(TOO_LARGE));
        }
        let own_key = || ShortString::try_new(String::from_utf8_lossy(&change.key)).ok();
        let Some(routing_key) = self.routing_key.clone().or_else(own_key) else {
            return Ok(Err("the key is too long for a routing key: set `routing_key`"));
        };
        let options = BasicPublishOptions { mandatory: true, immediate: false };
        let (exchange, properties) = (self.exchange.clone(), self.properties(&message));
        let sent =
            self.broker.channel.basic_publish(exchange, routing_key, options, body, properties);
        sent.await.map(Ok).map_err(classify)
    }

    fn properties(&self, message: &Message<'_>) -> BasicProperties {
        let properties = BasicProperties::default().with_delivery_mode(PERSISTENT);
        if self.config.format != Format::Value {
            return properties.with_content_type("application/json".into());
        }
        let mut table = FieldTable::default();
        let headers = message.headers.iter().map(|(name, value)| (*name, &**value));
        for (name, value) in headers.chain(message.key.map(|key| ("key", key))) {
            table.insert(name.into(), AMQPValue::LongString(value.into()));
        }
        properties.with_headers(table)
    }
}

async fn wait_for_confirm(sent: Result<PublisherConfirm, &'static str>) -> Result<PublishStatus> {
    let confirm = match sent {
        Ok(confirm) => confirm,
        Err(reason) => return Ok(PublishStatus::Invalid(reason)),
    };
    match confirm.await.map_err(classify)? {
        Confirmation::Ack(None) => Ok(PublishStatus::Stored),
        Confirmation::Ack(Some(returned)) => Err(Error::transient(format!(
            "no queue receives the routing key `{}`: bind one to the exchange",
            returned.delivery.routing_key
        ))),
        Confirmation::Nack(_) | Confirmation::NotRequested => Ok(PublishStatus::QueueFull),
    }
}
