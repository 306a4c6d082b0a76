//! Tells a queue from a later one with the same name, for which AMQP has no request.

use lapin::options::{ExchangeDeclareOptions, ExchangeDeleteOptions, QueueBindOptions};
use lapin::types::{FieldTable, ShortString};
use lapin::{Channel, ExchangeKind};

use super::{ACCESS_REFUSED, Broker, PRECONDITION_FAILED, classify, kind_of};
use crate::error::Result;

const NAME_PREFIX: &str = "ringcache-bridge.";

/// An exchange that is bound to a queue, and carries no messages. The broker deletes it together
/// with the queue. All bridges of a queue share it, so that starts leave no exchanges behind.
pub(super) struct Sentinel {
    queue: ShortString,
    name: ShortString,
}

#[derive(Clone, Copy, PartialEq)]
pub(super) enum SentinelState {
    Bound,
    Missing,
    /// The user may not configure the exchange.
    Forbidden,
}

impl Sentinel {
    pub fn of(queue: &ShortString) -> Self {
        let name = ShortString::try_new(format!("{NAME_PREFIX}{queue}")).unwrap_or_else(|_| {
            let hash = xxhash_rust::xxh3::xxh3_64(queue.as_str().as_bytes());
            format!("{NAME_PREFIX}{hash:016x}").into()
        });
        Self { queue: queue.clone(), name }
    }

    pub fn name(&self) -> &str {
        self.name.as_str()
    }

    /// Asks the broker to delete the exchange if it has no binding. Its mere existence proves
    /// nothing at a new connection, because it outlasts a transient queue in a broker's restart.
    pub async fn find(&self, broker: &Broker) -> Result<SentinelState> {
        let channel = broker.spare_channel().await?;
        let options = ExchangeDeleteOptions { if_unused: true, ..Default::default() };
        let Err(refusal) = channel.exchange_delete(self.name.clone(), options).await else {
            channel.close(200, "".into()).await.map_err(classify)?;
            return Ok(SentinelState::Missing);
        };
        match kind_of(&refusal) {
            Some(&PRECONDITION_FAILED) => Ok(SentinelState::Bound),
            Some(&ACCESS_REFUSED) => Ok(SentinelState::Forbidden),
            _ => Err(classify(refusal)),
        }
    }

    /// Creates the exchange and its binding. Returns `Bound` or `Forbidden`.
    pub async fn create(&self, broker: &Broker) -> Result<SentinelState> {
        let channel = broker.spare_channel().await?;
        let creating = async {
            let options = ExchangeDeclareOptions {
                durable: true,
                auto_delete: true,
                internal: true,
                ..Default::default()
            };
            self.declare(&channel, options).await?;
            let options = QueueBindOptions::default();
            let arguments = FieldTable::default();
            channel
                .queue_bind(self.queue.clone(), self.name.clone(), "".into(), options, arguments)
                .await?;
            channel.close(200, "".into()).await
        };
        match creating.await {
            Ok(()) => Ok(SentinelState::Bound),
            Err(error) if kind_of(&error) == Some(&ACCESS_REFUSED) => Ok(SentinelState::Forbidden),
            Err(error) => Err(classify(error)),
        }
    }

    /// Errors: the exchange is gone. The broker then closes `channel`.
    pub async fn check(&self, channel: &Channel) -> lapin::Result<()> {
        self.declare(channel, ExchangeDeclareOptions { passive: true, ..Default::default() }).await
    }

    async fn declare(
        &self,
        channel: &Channel,
        options: ExchangeDeclareOptions,
    ) -> lapin::Result<()> {
        let name = self.name.clone();
        channel.exchange_declare(name, ExchangeKind::Fanout, options, FieldTable::default()).await
    }
}
