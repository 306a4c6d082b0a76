//! Turns the change events of Debezium, in JSON with or without schemas, into changes. No I/O.

use serde_json::value::RawValue;

use super::message::RecordRule;
use crate::change::{Action, Change, Condition};
use crate::json;
use crate::template::{JsonObject, member_text};

/// What PostgreSQL's connector writes for a large value that an update has not changed: as text,
/// and as the start of its base64.
const UNAVAILABLE: [&str; 2] = ["__debezium_unavailable_value", "X19kZWJleml1bV91bmF2YWlsYWJsZV92"];
const NO_PRIMARY_KEY: &str = "the message has only a row, so its key must have the fields in \
    `key`: use the primary key, or remove ExtractNewRecordState";
const NO_OLD_ROW: &str = "the event lacks the old values of the fields in `key`: use the primary \
    key, or make the database log whole rows (REPLICA IDENTITY FULL, binlog_row_image = FULL)";

/// Returns the delete of a row's former key, and the change of its present one.
///
/// Errors: the message is no change event, or lacks a field of `rule`.
pub(super) fn changes(
    rule: &RecordRule,
    message_key: Option<&[u8]>,
    body: Option<&[u8]>,
) -> Result<[Option<Change>; 2], String> {
    let own_key = primary_key(rule, message_key);
    let delete = |key, condition| Some(Change::new(key, Action::Delete, condition));
    let Some((event, text)) = body.map(payload).transpose()?.flatten() else {
        // A tombstone follows the event of its delete, which has the fields that its key lacks.
        return Ok([None, own_key.and_then(|key| delete(key, Condition::Always))]);
    };
    let source = event.get("source").filter(|source| source.get().starts_with('{'));
    if source.is_none() || !event.contains_key("op") {
        // The transformation ExtractNewRecordState has left only the row.
        let key = own_key.ok_or(NO_PRIMARY_KEY)?;
        return match member_text(&event, "__deleted").as_deref() {
            Ok("true") => Ok([None, delete(key, Condition::Always)]),
            _ => Ok([None, Some(row_change(rule, &event, text)?)]),
        };
    }
    let old = row(&event, "before")?;
    let old_key = || match (&own_key, &old) {
        (Some(key), _) => Ok(key.clone()),
        (None, Some((fields, _))) if !has_empty_field(rule, fields) => {
            rule.key(fields).map_err(|reason| format!("{reason}: {NO_OLD_ROW}"))
        }
        _ => Err(NO_OLD_ROW.to_owned()),
    };
    match &*member_text(&event, "op")? {
        operation @ ("c" | "r" | "u") => {
            let (fields, text) = row(&event, "after")?.ok_or("`after` is missing or null")?;
            let change = row_change(rule, &fields, text)?;
            let former =
                (operation == "u").then(old_key).transpose()?.filter(|it| *it != change.key);
            Ok([former.and_then(|key| delete(key, change.condition)), Some(change)])
        }
        "d" => {
            // A version in the old row is that of the last value, or a placeholder.
            let condition = rule.condition(&event).unwrap_or(Condition::Always);
            Ok([None, delete(old_key()?, condition)])
        }
        "t" if rule.prefix().is_empty() => {
            Err("the table was truncated, and `key` has no prefix by which to find its keys".into())
        }
        "t" => Ok([
            None,
            Some(Change::new(rule.prefix().to_owned(), Action::Clear, Condition::Always)),
        ]),
        "m" => Ok([None, None]),
        other => Err(format!(
            "`op` is `{:.20}`, which is no operation of Debezium",
            other.escape_debug()
        )),
    }
}

/// Returns the key that the row had before this event, if the message shows it.
pub(super) fn former_key(
    rule: &RecordRule,
    message_key: Option<&[u8]>,
    body: Option<&[u8]>,
) -> Option<Vec<u8>> {
    let in_event = || rule.key(&row(&payload(body?).ok()??.0, "before").ok()??.0).ok();
    primary_key(rule, message_key).or_else(in_event)
}

/// Returns the cache key if the key of the message has all of its fields.
fn primary_key(rule: &RecordRule, message_key: Option<&[u8]>) -> Option<Vec<u8>> {
    rule.key(&payload(message_key?).ok()??.0).ok()
}

/// Returns the members and the text of a key or a value without its schema, unless it is null.
fn payload(bytes: &[u8]) -> Result<Option<(JsonObject<'_>, &str)>, String> {
    if bytes.first() == Some(&0) {
        return Err("this is Avro or Protobuf: give the connector the JsonConverter".into());
    }
    let text = json::parse::<&RawValue>(bytes)?.get();
    let Some(object) = json::parse::<Option<JsonObject<'_>>>(bytes)? else { return Ok(None) };
    match object.get("payload").filter(|_| object.len() == 2 && object.contains_key("schema")) {
        Some(inner) => members(inner),
        None => Ok(Some((object, text))),
    }
}

fn members(value: &RawValue) -> Result<Option<(JsonObject<'_>, &str)>, String> {
    let object: Option<JsonObject<'_>> = json::parse(value.get().as_bytes())?;
    Ok(object.map(|object| (object, value.get())))
}

/// Returns the columns of the row `name`, followed by the members of the event, and the row's text.
fn row<'t>(
    event: &JsonObject<'t>,
    name: &str,
) -> Result<Option<(JsonObject<'t>, &'t str)>, String> {
    let row = event.get(name).copied().map(members).transpose()?.flatten();
    Ok(row.map(|(columns, text)| (event.clone().into_iter().chain(columns).collect(), text)))
}

/// Without the whole old row, a delete has empty text in the columns that may not be null.
fn has_empty_field(rule: &RecordRule, fields: &JsonObject<'_>) -> bool {
    let mut filled = fields.clone();
    filled.retain(|_, value| value.get() != "\"\"");
    rule.key(&filled).is_err() && rule.key(fields).is_ok()
}

/// A value with a placeholder would be wrong, so its key is deleted instead.
fn row_change(rule: &RecordRule, fields: &JsonObject<'_>, text: &str) -> Result<Change, String> {
    let mut change = rule.apply(fields, text.as_bytes())?;
    if let Action::Set { value, .. } = &change.action
        && UNAVAILABLE.iter().any(|sign| memchr::memmem::find(value, sign.as_bytes()).is_some())
    {
        (change.action, change.cause) = (Action::Delete, Some("discarded"));
    }
    Ok(change)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(rule: &str, body: Option<&str>) -> Result<Vec<String>, String> {
        let key = br#"{"schema":{},"payload":{"id":1}}"#;
        let changes = changes(&toml::from_str(rule).unwrap(), Some(key), body.map(str::as_bytes))?;
        let show = |change: Change| match change.action {
            Action::Set { value, .. } => {
                format!("{}={}", change.key.escape_ascii(), value.escape_ascii())
            }
            other => format!("{other:?} {}", change.key.escape_ascii()),
        };
        Ok(changes.into_iter().flatten().map(show).collect())
    }

    fn event(op: &str, before: &str, after: &str) -> String {
        format!(r#"{{"before":{before},"after":{after},"source":{{"lsn":7}},"op":"{op}"}}"#)
    }

    #[test]
    fn a_key_of_other_columns_needs_the_old_row() {
        let rule = "key = 'm:{mail}'\nvalue = '{id}'";
        let (old, new) = (r#"{"id":1,"mail":"a"}"#, r#"{"id":1,"mail":"b"}"#);
        assert_eq!(read(rule, Some(&event("u", old, new))).unwrap(), ["Delete m:a", "m:b=1"]);
        assert_eq!(read(rule, Some(&event("d", old, "null"))).unwrap(), ["Delete m:a"]);
        assert!(read(rule, None).unwrap().is_empty());
        for (op, before) in [("u", "null"), ("d", r#"{"id":1,"mail":""}"#), ("d", r#"{"id":1}"#)] {
            let error = read(rule, Some(&event(op, before, new))).unwrap_err();
            assert!(error.ends_with(NO_OLD_ROW), "{error}");
        }
    }

    #[test]
    fn flattened_rows_and_other_formats_are_recognized() {
        let rule = "key = 'u:{id}'\nvalue = '{op}'";
        assert_eq!(read(rule, Some(r#"{"id":1,"op":"t","source":"web"}"#)).unwrap(), ["u:1=t"]);
        assert_eq!(read("key = '{mail}'", Some(r#"{"mail":"a"}"#)).unwrap_err(), NO_PRIMARY_KEY);
        assert_eq!(read(rule, Some(r#"{"__deleted":"true"}"#)).unwrap(), ["Delete u:1"]);
        assert_eq!(read(rule, Some(r#"{"schema":null,"payload":null}"#)).unwrap(), ["Delete u:1"]);
        assert!(read(rule, Some("\0\0\0\0\x01")).unwrap_err().contains("Avro"));
        assert!(read("key = '{id}'", Some(&event("t", "null", "null"))).is_err());
    }
}
