//! The parts that the Kafka source and target share: client settings, metadata and errors. The
//! client is librdkafka.

mod source;
mod target;

use std::collections::BTreeMap;
use std::time::Duration;

use rdkafka::client::Client;
use rdkafka::config::{FromClientConfigAndContext, RDKafkaLogLevel};
use rdkafka::consumer::ConsumerContext;
use rdkafka::error::{KafkaError, RDKafkaErrorCode as Code};
use rdkafka::{ClientConfig, ClientContext};

pub(crate) use self::source::KafkaSourceConfig;
pub(crate) use self::target::KafkaTargetConfig;
use crate::error::{Error, Result};

/// Configuration properties of librdkafka, by name.
type Properties = BTreeMap<String, String>;

/// Forwards librdkafka's warnings to the log, because they have details that its errors lack.
struct KafkaLog {
    pipeline: String,
}

impl ClientContext for KafkaLog {
    fn log(&self, _: RDKafkaLogLevel, _: &str, message: &str) {
        tracing::warn!("{}: Kafka: {message}", self.pipeline);
    }

    fn error(&self, _: KafkaError, _: &str) {}
}

impl ConsumerContext for KafkaLog {}

/// The settings of a client.
struct ClientSettings<'s> {
    brokers: &'s [String],
    defaults: &'s [(&'s str, &'s str)],
    /// The user's properties, which override the defaults.
    properties: &'s Properties,
    /// Properties that the delivery guarantees depend on. The user may not set them.
    fixed: &'s [(&'s str, &'s str)],
}

impl ClientSettings<'_> {
    fn create<C: FromClientConfigAndContext<KafkaLog>>(&self, pipeline: &str) -> Result<C> {
        if self.brokers.is_empty() {
            return Err(Error::fatal("`brokers` is empty: add \"HOST:PORT\" of a broker"));
        }
        if let Some((name, _)) =
            self.fixed.iter().find(|(name, _)| self.properties.contains_key(*name))
        {
            return Err(Error::fatal(format!("remove the property {name}: the bridge sets it")));
        }
        let mut config = ClientConfig::new();
        config
            .set("bootstrap.servers", self.brokers.join(","))
            .set("client.id", "ringcache-bridge");
        let own = self.defaults.iter().chain(self.fixed);
        config.extend(own.map(|(name, value)| (name.to_string(), value.to_string())));
        config.extend(self.properties.clone());
        config.set_log_level(RDKafkaLogLevel::Warning);
        let log = KafkaLog { pipeline: pipeline.to_owned() };
        config.create_with_context(log).map_err(invalid_settings)
    }
}

fn invalid_settings(error: KafkaError) -> Error {
    // The whole error would show the value, which may be a password.
    let reason = match error {
        KafkaError::ClientConfig(_, reason, ..) => reason,
        other => other.to_string(),
    };
    let needs_tls =
        !cfg!(feature = "kafka-tls") && (reason.contains("SSL") || reason.contains("SCRAM"));
    let advice = if needs_tls { ": build the bridge with --features kafka-tls" } else { "" };
    Error::fatal(format!("`properties`: {reason}{advice}"))
}

/// Returns the IDs of the partitions of `topic`. Blocks for up to `timeout`.
fn fetch_partitions<C: ClientContext>(
    client: &Client<C>,
    topic: &str,
    timeout: Duration,
) -> Result<Vec<i32>> {
    let metadata = client.fetch_metadata(Some(topic), timeout);
    let metadata = metadata.map_err(|error| classify(&error, topic))?;
    if let Some(code) = metadata.topics().iter().find_map(|topic| topic.error()) {
        return Err(classify(&KafkaError::MetadataFetch(code.into()), topic));
    }
    Ok(metadata
        .topics()
        .iter()
        .flat_map(|topic| topic.partitions())
        .map(|part| part.id())
        .collect())
}

/// Classifies an error as transient or fatal, and adds advice for the user.
fn classify(error: &KafkaError, topic: &str) -> Error {
    let with = |advice| format!("Kafka topic {topic}: {error}: {advice}");
    match error.rdkafka_error_code() {
        Some(Code::Authentication | Code::SaslAuthenticationFailed) => {
            Error::fatal(with("check the sasl.* properties"))
        }
        Some(
            Code::TopicAuthorizationFailed
            | Code::GroupAuthorizationFailed
            | Code::ClusterAuthorizationFailed,
        ) => Error::fatal(with("grant the user access to the topic and the group")),
        Some(Code::InvalidTopic) => Error::fatal(with("correct `topic`")),
        Some(Code::AutoOffsetReset) => Error::fatal(with("set the offsets of the group")),
        Some(Code::UnknownTopic | Code::UnknownTopicOrPartition) => {
            Error::transient(with("create the topic"))
        }
        _ => Error::transient(with("check `brokers`, `properties` and the state of the brokers")),
    }
}
