//! Detects that a queue was deleted and declared again with the same name. AMQP has no request for
//! the identity of a queue.

use std::path::Path;

use lapin::options::{ExchangeDeclareOptions, ExchangeDeleteOptions, QueueBindOptions};
use lapin::types::{FieldTable, ShortString};
use lapin::{Channel, ExchangeKind};

use super::{ACCESS_REFUSED, Broker, PRECONDITION_FAILED, classify, kind_of};
use crate::error::Result;
use crate::queues::bridge_identity;

/// An exchange that is bound to a queue, and carries no messages. The broker deletes it together
/// with the queue.
///
/// Each pipeline of each bridge has its own, because a bridge that creates a shared one again would
/// hide the deletion from the others.
pub(super) struct Sentinel {
    queue: ShortString,
    name: ShortString,
}

#[derive(Clone, Copy, PartialEq)]
pub(super) enum SentinelState {
    Bound,
    Missing,
    /// The user may not create the exchange or its binding.
    Forbidden,
    /// A dry run does not look for the exchange, because the search can delete it.
    Unchecked,
}

impl Sentinel {
    /// Prefers the `saved` name, because a `state` directory can move to another host. A new name
    /// is the same at each start, so that a lost checkpoint leaves no exchange behind.
    pub fn new(queue: &ShortString, saved: Option<&str>, state: &Path, pipeline: &str) -> Self {
        let saved = saved.and_then(|name| ShortString::try_new(name).ok());
        let name = saved.unwrap_or_else(|| {
            let place = (bridge_identity(state), pipeline, queue.as_str());
            let hash = xxhash_rust::xxh3::xxh3_64(format!("{place:?}").as_bytes());
            format!("ringcache-bridge.{hash:016x}").into()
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
            Err(error) if kind_of(&error) == Some(&ACCESS_REFUSED) => {
                // This deletes an exchange that the user may declare, but not bind.
                self.find(broker).await?;
                Ok(SentinelState::Forbidden)
            }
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
