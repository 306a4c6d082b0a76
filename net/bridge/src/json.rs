//! The JSON and CSV representation of a change, which files and messages share.

use std::borrow::Cow;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::change::{Action, Change, Condition, TOUCHED};

/// Causes of a delete that mean that the cache dropped its copy, not that the data was deleted.
pub(crate) const DROP_CAUSES: [&str; 3] = ["expired", "evicted", "discarded"];

const NON_NUMBER: &str = ": JSON has no NaN or Infinity, so write null or a string";
const GZIP: &str = "compressed with gzip: publish plain JSON";
const SCHEMA_REGISTRY: &str =
    "JSON with the header of a Schema Registry: publish plain JSON, as JsonConverter does";

type Text<'a> = Option<Cow<'a, str>>;

/// The members of a JSON object, or the columns of a CSV file. Bytes that are not UTF-8 are in
/// base64. The version is a string, because many JSON parsers round numbers to 53 bits.
#[derive(Default, Serialize, Deserialize)]
pub(crate) struct ChangeFields<'a> {
    pub(crate) event: Text<'a>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) key: Text<'a>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) key_base64: Text<'a>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) value: Text<'a>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) value_base64: Text<'a>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) flags: Option<u32>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) expires: Option<u32>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) version: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) cause: Text<'a>,
}

impl<'a> ChangeFields<'a> {
    pub(crate) fn of(change: &'a Change, with_value: bool) -> Self {
        let (key, key_base64) = to_text(&change.key);
        let version = change.version().map(|version| version.to_string());
        let cause = change.cause.map(Cow::from);
        let mut fields = Self { key, key_base64, version, cause, ..Self::default() };
        let event = match &change.action {
            Action::Set { value, flags, expires } => {
                (fields.flags, fields.expires) = (Some(*flags), Some(*expires));
                if with_value {
                    (fields.value, fields.value_base64) = to_text(value);
                }
                "set"
            }
            Action::Delete => "delete",
            Action::Clear => "clear",
        };
        Self { event: Some(event.into()), ..fields }
    }

    /// Converts the fields to a change. Errors: a field is missing or invalid.
    pub(crate) fn into_change(self) -> Result<Change, String> {
        let key = to_bytes("key", self.key, self.key_base64)?;
        let action = match self.event.as_deref() {
            None | Some("set") => Action::Set {
                value: to_bytes("value", self.value, self.value_base64)?,
                flags: self.flags.unwrap_or(0),
                expires: self.expires.unwrap_or(0),
            },
            Some("delete") => Action::Delete,
            Some("clear") => Action::Clear,
            Some(_) => return Err("`event` must be set, delete or clear".into()),
        };
        let condition = match self.version {
            Some(text) => Condition::Version(parse_version(&text)?),
            None => Condition::Always,
        };
        let cause = self.cause.and_then(|cause| known_cause(cause.as_bytes()));
        Ok(Change { cause, ..Change::new(key, action, condition) })
    }
}

/// Returns the cause with this name, if it makes a difference to a target.
pub(crate) fn known_cause(name: &[u8]) -> Option<&'static str> {
    DROP_CAUSES.into_iter().chain([TOUCHED]).find(|cause| cause.as_bytes() == name)
}

/// Appends `change` as one JSON object.
pub(crate) fn encode(change: &Change, with_value: bool, out: &mut Vec<u8>) {
    let fields = ChangeFields::of(change, with_value);
    serde_json::to_writer(out, &fields).expect("strings and numbers can be written to memory");
}

/// Returns one JSON object per line.
pub(crate) fn lines(changes: &[Change]) -> Vec<u8> {
    let mut out = Vec::new();
    for change in changes {
        encode(change, true, &mut out);
        out.push(b'\n');
    }
    out
}

/// Parses one JSON object as a change. Errors: `text` is not JSON, or a field is invalid.
pub(crate) fn decode(text: &[u8]) -> Result<Change, String> {
    parse::<ChangeFields>(text)?.into_change()
}

/// Parses JSON. Errors: `text` is not UTF-8, or not a valid `T`.
pub(crate) fn parse<'a, T: Deserialize<'a>>(text: &'a [u8]) -> Result<T, String> {
    match text {
        [0x1f, 0x8b, ..] => return Err(GZIP.into()),
        [0, _, _, _, _, b'{', ..] => return Err(SCHEMA_REGISTRY.into()),
        _ => {}
    }
    let text = str::from_utf8(text).map_err(|_| "not UTF-8")?;
    serde_json::from_str(text).map_err(|error| {
        let advice = if is_at_non_number(text, &error) { NON_NUMBER } else { "" };
        format!("invalid JSON: {:.200}{advice}", error.to_string())
    })
}

fn is_at_non_number(text: &str, error: &serde_json::Error) -> bool {
    let line = text.lines().nth(error.line().saturating_sub(1)).unwrap_or_default();
    let rest = line.get(error.column().saturating_sub(1)..).unwrap_or_default();
    error.is_syntax() && (rest.starts_with("NaN") || rest.starts_with("Infinity"))
}

fn parse_version(text: &str) -> Result<u64, &'static str> {
    let version = text.parse().ok();
    version.filter(|version| *version > 0).ok_or("`version` must be a positive 64-bit integer")
}

fn to_text(bytes: &[u8]) -> (Text<'_>, Text<'_>) {
    match str::from_utf8(bytes) {
        Ok(text) => (Some(text.into()), None),
        Err(_) => (None, Some(STANDARD.encode(bytes).into())),
    }
}

fn to_bytes(name: &str, text: Text<'_>, base64: Text<'_>) -> Result<Bytes, String> {
    match (text, base64) {
        (_, Some(base64)) => STANDARD
            .decode(base64.as_bytes())
            .map(Bytes::from)
            .map_err(|error| format!("`{name}_base64`: {error}")),
        (Some(text), None) => Ok(text.into_owned().into()),
        (None, None) => Err(format!("`{name}` is missing")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn changes_survive_a_round_trip() {
        for bytes in [&b"a\"\n"[..], b"\xff\0", b""] {
            let set = Action::Set { value: bytes.into(), flags: 7, expires: u32::MAX };
            for action in [set, Action::Delete, Action::Clear] {
                let changes = [Change::new(bytes, action, Condition::Version(u64::MAX))];
                assert_eq!(decode(&lines(&changes)).unwrap(), changes[0]);
            }
        }
    }

    #[test]
    fn numbers_that_json_lacks_are_named() {
        for number in ["NaN", "Infinity", "-Infinity", "Nix"] {
            let error = parse::<serde_json::Value>(format!("{{\"é\": {number}}}").as_bytes());
            assert_eq!(error.unwrap_err().ends_with(NON_NUMBER), number != "Nix", "{number}");
        }
    }

    #[test]
    fn a_clear_needs_its_prefix() {
        assert_eq!(decode(br#"{"event":"clear"}"#).unwrap_err(), "`key` is missing");
    }
}
