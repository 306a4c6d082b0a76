//! Converts between changes and broker messages, for both Kafka and RabbitMQ. No I/O.

use std::borrow::Cow;
use std::str::FromStr;

use bytes::Bytes;
use serde::Deserialize;

use crate::change::{Action, Change, Condition, expires_after};
use crate::json::{self, ChangeFields};
use crate::template::FieldSource;
use crate::template::{JsonObject, Template};

/// The default of `max_message_size`, which is also the default limit of RabbitMQ 4.
pub(super) const MESSAGE_BYTES_MAX: usize = 16 << 20;
/// Precedes the prefix in the message key of a clear in a compacted topic.
const CLEAR_KEY_PREFIX: &[u8] = b"~bridge:clear:";

/// The `format` setting: the content of a message's body.
#[derive(Clone, Copy, Debug, Default, PartialEq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum Format {
    /// The whole change.
    #[default]
    Json,
    /// The change without its value. A source deletes the key.
    Event,
    /// The raw value. All other fields are in headers.
    Value,
}

impl Format {
    /// A lower bound of the size of the message for `change`, which needs no encoding.
    pub fn value_bytes(self, change: &Change) -> usize {
        if self == Self::Event { 0 } else { change.bytes() - change.key.len() }
    }

    /// Whether the body for `change` has at most `bytes`. Only a large value is encoded for this.
    pub fn fits(self, change: &Change, bytes: usize) -> bool {
        // JSON writes a control character as six bytes.
        let least = self.value_bytes(change);
        least <= bytes / 7
            || least <= bytes && Message::of(change, self).body.is_none_or(|it| it.len() <= bytes)
    }

    /// Whether a source with this format, or with `rule` instead, does more than delete keys.
    pub fn stores_values(self, rule: Option<&RecordRule>) -> bool {
        rule.map_or(self != Self::Event, |rule| !rule.invalidate)
    }
}

/// A message of either broker.
pub(super) struct Message<'m> {
    pub key: Option<&'m [u8]>,
    /// `None` is a Kafka tombstone.
    pub body: Option<Cow<'m, [u8]>>,
    pub headers: Vec<(&'m str, Cow<'m, [u8]>)>,
}

/// What a message means for the keys of a pipeline.
#[derive(Default)]
pub(super) struct DecodedMessage {
    /// The delete of a row's former key, and the change of its present one.
    pub changes: [Option<Change>; 2],
    pub kind: MessageKind,
    /// Why it is bad input.
    pub rejection: Option<String>,
    /// A setting of the publisher that the user should know about.
    pub warning: Option<&'static str>,
}

#[derive(Clone, Copy, Default, PartialEq)]
pub(super) enum MessageKind {
    #[default]
    Other,
    Delete,
    /// It has no change if its key lacks the fields of the rule.
    Tombstone,
    Truncate,
    /// A row of a snapshot that is not incremental.
    Snapshot {
        is_first: bool,
        is_last: bool,
    },
}

impl DecodedMessage {
    pub fn of(change: Option<Change>, kind: MessageKind) -> Self {
        Self { changes: [None, change], kind, ..Self::default() }
    }

    /// If the message is skipped, its key must not keep its earlier value.
    pub fn rejected(key: Option<Vec<u8>>, reason: String) -> Self {
        Self { rejection: Some(reason), ..Self::of(key.map(Change::discard), MessageKind::Other) }
    }
}

/// The `record` table of a source: builds changes from the JSON messages of other programs.
#[derive(Clone, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct RecordRule {
    pub key: Template,
    /// By default the whole message.
    pub value: Option<Template>,
    version: Option<Template>,
    /// The publisher counts from 0, which is no valid version, so 1 is added to each.
    #[serde(default)]
    version_starts_at_zero: bool,
    #[serde(default)]
    ttl: u32,
    #[serde(default)]
    flags: u32,
    /// Deletes the key instead of storing a value.
    #[serde(default)]
    pub invalidate: bool,
    /// For Debezium: the connector writes NULL, and not the default of its column.
    #[serde(default)]
    pub exact_nulls: bool,
    /// For Debezium: columns are used as the connector has encoded them.
    #[serde(default)]
    pub raw: bool,
}

impl<'m> Message<'m> {
    pub fn of(change: &'m Change, format: Format) -> Self {
        let key = Some(&change.key[..]);
        if format != Format::Value {
            let mut body = Vec::new();
            json::encode(change, format == Format::Json, &mut body);
            return Self { key, body: Some(body.into()), headers: Vec::new() };
        }
        let fields = ChangeFields::of(change, false);
        let headers = [
            ("event", fields.event.map(Cow::into_owned)),
            ("version", fields.version),
            ("flags", fields.flags.map(|flags| flags.to_string())),
            ("expires", fields.expires.map(|expires| expires.to_string())),
            ("cause", fields.cause.map(Cow::into_owned)),
        ];
        let present = |(name, text): (_, Option<String>)| Some((name, text?.into_bytes().into()));
        let body = match &change.action {
            Action::Set { value, .. } => Some(Cow::Borrowed(&value[..])),
            Action::Delete | Action::Clear => None,
        };
        Self { key, body, headers: headers.into_iter().filter_map(present).collect() }
    }

    /// Encodes a clear so that compaction keeps it: it has a body, and a key that no other change
    /// has. `key` is the result of [`clear_key`].
    pub fn of_lasting_clear(change: &'m Change, format: Format, key: &'m [u8]) -> Self {
        let Self { body, mut headers, .. } = Self::of(change, format);
        if format == Format::Value {
            headers.push(("key", Cow::Borrowed(&change.key)));
        }
        Self { key: Some(key), body: body.or(Self::of(change, Format::Json).body), headers }
    }

    /// Decodes the message. Errors: it does not match `format` or `rule`.
    pub fn to_change(&self, format: Format, rule: Option<&RecordRule>) -> Result<Change, String> {
        match (rule, format, self.body.as_deref()) {
            (Some(rule), _, Some(body)) => rule.apply(&json::parse::<JsonObject<'_>>(body)?, body),
            (Some(rule), _, None) => rule.apply_to_tombstone(self.key.unwrap_or_default()),
            (None, Format::Json, Some(body)) => json::decode(body),
            (None, Format::Event, Some(body)) => invalidation(json::parse(body)?),
            (None, ..) => self.change_in_headers(),
        }
    }

    fn change_in_headers(&self) -> Result<Change, String> {
        let key = self.header("key").or(self.key).ok_or("the message has no key")?;
        let action = match (self.header("event"), &self.body) {
            (Some(b"clear"), _) => Action::Clear,
            (Some(b"delete"), _) | (_, None) => Action::Delete,
            (_, Some(body)) => Action::Set {
                value: Bytes::copy_from_slice(body),
                flags: number("flags", self.header("flags"))?.unwrap_or(0),
                expires: number("expires", self.header("expires"))?.unwrap_or(0),
            },
        };
        let version = number("version", self.header("version"))?;
        let condition = condition(version).ok_or("the header `version` must be at least 1")?;
        let cause = self.header("cause").and_then(json::known_cause);
        Ok(Change { cause, ..Change::new(Bytes::copy_from_slice(key), action, condition) })
    }

    fn header(&self, name: &str) -> Option<&[u8]> {
        self.headers.iter().find(|header| header.0 == name).map(|header| &*header.1)
    }
}

impl RecordRule {
    /// Whether the rule itself determines the order of two changes of a key.
    pub fn decides_order(&self) -> bool {
        self.invalidate || self.version.is_some()
    }

    /// What all keys begin with.
    pub fn prefix(&self) -> &str {
        self.key.prefix()
    }

    /// The key for a message key that is only a number or a text, if the template has one field.
    pub fn plain_key(&self, message_key: &[u8]) -> Option<Vec<u8>> {
        let is_plain = self.key.fields().count() == 1
            && !message_key.is_empty()
            // Objects, Avro and the base64 of decimals.
&& !message_key.iter().any(|byte| matches!(byte, b'{' | 0 | b'='));
        let text = is_plain.then(|| {
            json::parse::<String>(message_key)
                .map_or_else(|_| message_key.to_vec(), String::into_bytes)
        })?;
        let mut key = Vec::new();
        self.key
            .render(&mut key, |_, _, out| std::io::Write::write_all(out, &text))
            .ok()
            .map(|()| key)
    }

    /// Errors: a field of the key is missing.
    pub fn key(&self, fields: &impl FieldSource) -> Result<Vec<u8>, String> {
        self.key.render_json(fields)
    }

    /// Returns the change for a message with these fields. `whole` is the default of `value`.
    pub fn apply(&self, fields: &impl FieldSource, whole: &[u8]) -> Result<Change, String> {
        let key = self.key(fields)?;
        if self.invalidate {
            // Clients fill the key again, and their versions cannot be compared with this one.
            return Ok(Change::new(key, Action::Delete, Condition::Always));
        }
        let value = self.value.as_ref().map(|value| value.render_json(fields)).transpose()?;
        let value = value.unwrap_or_else(|| whole.to_vec()).into();
        let action = Action::Set { value, flags: self.flags, expires: expires_after(self.ttl) };
        Ok(Change::new(key, action, self.condition(fields)?))
    }

    /// Errors: the version is missing or invalid.
    pub fn condition(&self, fields: &impl FieldSource) -> Result<Condition, String> {
        let template = self.version.as_ref().filter(|_| !self.invalidate);
        let text = template.map(|version| version.render_json(fields)).transpose()?;
        let version: Option<u64> = number("version", text.as_deref())?;
        let shift = u64::from(self.version_starts_at_zero);
        let advice = "`version` is 0: add `version_starts_at_zero = true` to `record`";
        condition(version.map(|version| version.saturating_add(shift))).ok_or(advice.into())
    }

    /// A tombstone has no body, so the fields of the key must be in the message's key.
    fn apply_to_tombstone(&self, message_key: &[u8]) -> Result<Change, String> {
        let key = json::parse::<JsonObject<'_>>(message_key)
            .and_then(|object| self.key.render_json(&object));
        let key = key.map_err(|reason| format!("the key of a message without a body: {reason}"))?;
        Ok(Change::new(key, Action::Delete, Condition::Always))
    }
}

/// The message key of a clear in a compacted topic. Only a later clear of `prefix` replaces it.
pub(super) fn clear_key(prefix: &[u8]) -> Vec<u8> {
    [CLEAR_KEY_PREFIX, prefix].concat()
}

/// The reason for which a source rejects a message above `bytes_max`.
pub(super) fn too_large(bytes_max: usize) -> String {
    format!("it has more than {bytes_max} bytes: raise `max_message_size` in `from`")
}

/// Returns the delete that is published instead of an oversized change, so that consumers do not
/// keep the older value. Its version is lower, so that the original change can still be applied
/// later.
pub(super) fn eviction(change: &Change) -> Change {
    let earlier = change.version().map(|version| Condition::Version(version.max(2) - 1));
    let condition = earlier.unwrap_or(Condition::Always);
    Change { cause: Some("evicted"), ..Change::new(change.key.clone(), Action::Delete, condition) }
}

/// Converts an event to a delete, because an event does not contain the new value.
fn invalidation(mut fields: ChangeFields<'_>) -> Result<Change, String> {
    if matches!(fields.event.as_deref(), None | Some("set")) {
        // With this cause, no row of a database is deleted.
        (fields.event, fields.cause) = (Some("delete".into()), Some("expired".into()));
    }
    fields.into_change()
}

/// Returns `None` for the version 0, which a cache cannot store.
fn condition(version: Option<u64>) -> Option<Condition> {
    (version != Some(0)).then(|| version.map_or(Condition::Always, Condition::Version))
}

fn number<T: FromStr>(name: &str, text: Option<&[u8]>) -> Result<Option<T>, String> {
    let Some(text) = text else { return Ok(None) };
    let number = str::from_utf8(text).ok().and_then(|text| text.parse().ok());
    number.map(Some).ok_or_else(|| {
        let (shown, bits) = (text[..text.len().min(40)].escape_ascii(), size_of::<T>() * 8);
        format!("`{name}` is not a valid number: `{shown}` is no unsigned integer of {bits} bits")
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn changes_survive_the_way_through_a_message() {
        let set = |value| Action::Set { value: Bytes::from_static(value), flags: 3, expires: 9 };
        for action in [set(b"\xff\0"), set(b""), Action::Delete, Action::Clear] {
            let change = Change::new(&b"\xfe k"[..], action, Condition::Version(u64::MAX));
            let passed = |format| Message::of(&change, format).to_change(format, None).unwrap();
            assert_eq!(passed(Format::Json), change);
            assert_eq!(passed(Format::Value), change);
            assert!(!matches!(passed(Format::Event).action, Action::Set { .. }));
        }
    }

    #[test]
    fn a_rule_reads_foreign_messages() {
        let rule = toml::from_str("key = 'u:{id}'\nvalue = '{a.b}'\nversion = '{v}'").unwrap();
        let read = |body: Option<&[u8]>| {
            let (key, body) = (Some(&br#"{"id":2}"#[..]), body.map(Cow::Borrowed));
            Message { key, body, headers: Vec::new() }.to_change(Format::Json, Some(&rule))
        };
        let set = Action::Set { value: "x".into(), flags: 0, expires: 0 };
        let stored = read(Some(br#"{"id":1,"a":{"b":"x"},"v":7}"#));
        assert_eq!(stored, Ok(Change::new("u:1", set, Condition::Version(7))));
        assert_eq!(read(None), Ok(Change::new("u:2", Action::Delete, Condition::Always)));
        assert!(read(Some(br#"{"id":1,"a":{"b":"x"},"v":-1}"#)).unwrap_err().contains("version"));
        assert_eq!(read(Some(b"\xff")).unwrap_err(), "not UTF-8");
        assert!(read(Some(b"\x1f\x8b\x08")).unwrap_err().contains("gzip"));
    }
}
