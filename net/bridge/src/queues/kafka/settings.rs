//! The settings of the source: how it joins its group, and how it turns messages into changes.

use std::borrow::Cow;
use std::num::NonZeroUsize;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use rdkafka::message::{BorrowedHeaders, BorrowedMessage, Headers};
use rdkafka::{ClientConfig, Message as _};
use serde::Deserialize;

use super::PARTITIONS_HEADER;
use super::client::KafkaAccess;
use super::member::SESSION_MILLIS;
use super::positions::FirstOffset;
use crate::cache::CacheConfig;
use crate::change::{Action, Change, KeyShare};
use crate::error::{Error, Result};
use crate::gap::{GapKind, OnGap};
use crate::json;
use crate::queues::bridge_identity;
use crate::queues::debezium::EventDecoder;
use crate::queues::message::{DecodedMessage, MessageKind};
use crate::queues::message::{Format, MESSAGE_BYTES_MAX, Message, RecordRule, too_large};
use crate::template::JsonObject;

type Header<'m> = (&'m str, Cow<'m, [u8]>);

/// `type = "kafka"` as a source.
#[derive(Clone, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct KafkaSourceConfig {
    #[serde(flatten)]
    pub(super) access: KafkaAccess,
    pub(super) group: String,
    #[serde(default)]
    format: Format,
    record: Option<RecordRule>,
    pub(super) debezium: Option<RecordRule>,
    /// Messages without a version get one from their place in the topic.
    #[serde(default)]
    pub(super) version_from_offset: bool,
    max_message_size: Option<NonZeroUsize>,
    pub(super) on_gap: Option<OnGap>,
    /// The folder of the checkpoint, which only one bridge can use for this pipeline.
    #[serde(skip)]
    pub(crate) state: PathBuf,
    /// Whether the target is a cache, which needs only the newest change of each key.
    #[serde(skip)]
    pub(crate) writes_to_cache: bool,
    /// Set when another machine turns out to have the same name and folder. Shared by all clones.
    #[serde(skip)]
    pub(super) has_twin: Arc<AtomicBool>,
}

impl KafkaSourceConfig {
    /// Fails if the settings contradict each other.
    pub(super) fn check(&self) -> Result<()> {
        if self.group.is_empty() {
            return Err(Error::fatal("`group` is empty: name a consumer group"));
        }
        if self.record.is_some() && self.debezium.is_some() {
            return Err(Error::fatal("set either `record` or `debezium`"));
        }
        if self.record.as_ref().is_some_and(|rule| rule.raw || rule.exact_nulls) {
            return Err(Error::fatal("`raw` and `exact_nulls` belong to `debezium`"));
        }
        if self.version_from_offset && self.rule().is_some_and(RecordRule::decides_order) {
            return Err(Error::fatal("`version_from_offset` excludes `version` and `invalidate`"));
        }
        if cfg!(panic = "abort") && self.format == Format::Value {
            tracing::warn!("an invalid Kafka header would crash this build: use --profile bridge");
        }
        self.access.refuse(&["group.id", "enable.auto.commit", "enable.auto.offset.store"])
    }

    /// By default, only a gap in the target is repaired, because that deletes nothing.
    pub(crate) fn on_gap(&self, kind: GapKind) -> OnGap {
        self.on_gap.unwrap_or(if kind == GapKind::MissedChanges {
            OnGap::Stop
        } else {
            OnGap::Copy
        })
    }

    pub(crate) fn stores_values(&self) -> bool {
        self.format.stores_values(self.rule())
    }

    /// What all keys of the pipeline begin with.
    pub(super) fn prefix(&self) -> &str {
        self.rule().map_or("", RecordRule::prefix)
    }

    pub(super) fn rule(&self) -> Option<&RecordRule> {
        self.record.as_ref().or(self.debezium.as_ref())
    }

    pub(super) fn first_offset(&self) -> FirstOffset {
        let chosen = self.access.properties.get("auto.offset.reset");
        match chosen.map(|name| name.to_ascii_lowercase()).as_deref() {
            Some("latest" | "largest" | "end") => FirstOffset::Newest,
            Some("error") => FirstOffset::Refused,
            _ => FirstOffset::Oldest,
        }
    }

    /// With the new protocol, the broker sets the session timeout, and the client refuses its own.
    fn has_classic_protocol(&self) -> bool {
        let protocol = self.access.properties.get("group.protocol");
        !protocol.is_some_and(|name| name.eq_ignore_ascii_case("consumer"))
    }

    /// Whether the bridge chooses a `group.instance.id`. With the classic protocol, a restart would
    /// otherwise wait for a rebalance. With the new one, a stopped member would keep its
    /// partitions.
    pub(super) fn chooses_instance(&self) -> bool {
        self.has_classic_protocol()
            && !self.access.properties.contains_key("group.instance.id")
            && !self.has_twin.load(Ordering::Relaxed)
    }

    pub(super) fn member_config(&self, pipeline: &str, partitions: i32) -> Result<ClientConfig> {
        let session = SESSION_MILLIS.to_string();
        let timeouts = [("session.timeout.ms", &*session)];
        let mut config =
            self.access.config(if self.has_classic_protocol() { &timeouts } else { &[] })?;
        if self.chooses_instance() {
            let (host, state) = bridge_identity(&self.state);
            // A static member returns to its old partitions, so more of them need a new member.
            let place = (host, state, &self.access.topic, partitions);
            let hash = xxhash_rust::xxh3::xxh3_64(format!("{place:?}").as_bytes());
            config.set("group.instance.id", format!("{pipeline:.200}-{hash:016x}"));
        }
        config.extend(
            self.access.properties.clone().into_iter().filter(|it| it.0.starts_with("group.")),
        );
        config.set("group.id", &self.group).set("enable.auto.commit", "false");
        // The member may send one fetch before it is paused.
        config.set("auto.offset.reset", "latest").set("max.partition.fetch.bytes", "1");
        config.remove("fetch.message.max.bytes");
        Ok(config)
    }

    /// Errors: the message is an event of Debezium that does not show which keys it concerns.
    pub(super) fn decode(
        &self,
        received: &BorrowedMessage<'_>,
        events: &mut EventDecoder,
    ) -> Result<DecodedMessage, String> {
        let bytes_max = self.max_message_size.map_or(MESSAGE_BYTES_MAX, NonZeroUsize::get);
        let (key, body, fits) =
            (received.key(), received.payload(), received.payload_len() <= bytes_max);
        if let Some(rule) = &self.debezium {
            let mut decoded = events.decode(rule, key, body)?;
            if !fits {
                decoded.changes = decoded.changes.map(|it| Some(Change::discard(it?.key)));
                decoded.rejection = Some(too_large(bytes_max));
            }
            return Ok(decoded);
        }
        let change = if fits { self.change_of(received) } else { Err(too_large(bytes_max)) };
        let reason = match change {
            Ok(change) => return Ok(DecodedMessage::of(Some(change), MessageKind::Other)),
            Err(reason) => reason,
        };
        let key = match (&self.record, body) {
            (Some(_), None) => return Ok(DecodedMessage::of(None, MessageKind::Tombstone)),
            (Some(rule), Some(body)) => {
                json::parse::<JsonObject<'_>>(body).and_then(|fields| rule.key(&fields)).ok()
            }
            (None, _) => key.filter(|key| !key.is_empty()).map(<[u8]>::to_vec),
        };
        Ok(DecodedMessage::rejected(key, reason))
    }

    /// Identifies the keys that the pipeline changes, and the cache in which it does.
    pub(super) async fn reader_id(&self, cache: Option<&CacheConfig>) -> Result<u64> {
        let Some(cache) = cache else { return Ok(0) };
        let key = self.rule().map(|rule| {
            rule.key.statement(|_| "{}".into()) + &String::from_iter(rule.key.fields())
        });
        Ok(xxhash_rust::xxh3::xxh3_64(
            (cache.identity().await? + &key.unwrap_or_default()).as_bytes(),
        ))
    }

    /// Errors: the message does not match the settings.
    fn change_of(&self, received: &BorrowedMessage<'_>) -> Result<Change, String> {
        let (key, body) = (received.key(), received.payload());
        let headers = || received.headers().map_or(Ok(Vec::new()), read_headers);
        let needs_headers = self.format == Format::Value || body.is_none() && self.record.is_none();
        let own = if needs_headers { headers()? } else { Vec::new() };
        let message = Message { key, body: body.map(Cow::Borrowed), headers: own };
        let mut change = message.to_change(self.format, self.record.as_ref())?;
        if change.action == Action::Clear {
            let count = headers()?.into_iter().find(|(name, _)| *name == PARTITIONS_HEADER);
            let count = count.and_then(|(_, text)| str::from_utf8(&text).ok()?.parse().ok());
            let partition = received.partition().unsigned_abs();
            change.share = count.map(|partitions| KeyShare { partition, partitions });
        }
        Ok(change)
    }
}

/// Catches the client's panic on a header name that is not UTF-8. The client has no safe way to
/// check a name first.
fn read_headers(headers: &BorrowedHeaders) -> Result<Vec<Header<'_>>, String> {
    let pairs = headers.iter().filter_map(|header| Some((header.key, header.value?.into())));
    std::panic::catch_unwind(|| pairs.collect()).map_err(|_| "a header's name is not UTF-8".into())
}
