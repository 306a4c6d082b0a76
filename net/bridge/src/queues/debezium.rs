//! Turns the change events of Debezium, in JSON with or without schemas, into changes. No I/O.

mod row;
mod types;

use std::rc::Rc;

use serde_json::value::RawValue;

use super::message::{DecodedMessage, MessageKind, RecordRule};
use crate::change::{Action, Change, Condition};
use crate::json;
use crate::template::{JsonObject, member_text};
use row::EventRow;
use types::ConnectSchema;

const NO_PRIMARY_KEY: &str = "the message has only a row, so its key must have the fields in \
    `key`: use the primary key, or remove ExtractNewRecordState";
const NO_OLD_ROW: &str = "the event lacks the old values of the fields in `key`: use the primary \
    key, or make the database log whole rows (REPLICA IDENTITY FULL, binlog_row_image = FULL)";

const NO_SCHEMA: &str = "the messages have no schemas, so dates, times and decimals can give \
    wrong keys and values: set schemas.enable=true for both converters, or `raw = true` if you use \
    none";
const FLATTENED: &str = "ExtractNewRecordState hides truncates and new snapshots, after which old \
    values stay: remove it from the connector";
const DEFAULTS: &str = "rows in which a column has its default are deleted instead of stored, \
    because that may stand for NULL: set value.converter.replace.null.with.default=false in the \
    connector, and then `exact_nulls = true` in `debezium`";

/// Decodes the messages of one topic.
#[derive(Default)]
pub(super) struct EventDecoder {
    /// The last schemas of a key and of a value, with their text. They rarely change.
    schemas: [(String, Option<Rc<ConnectSchema>>); 2],
    /// Only events name their connector, and tombstones do not.
    is_mysql: bool,
}

/// The key or the value of a message.
struct Payload<'t> {
    members: JsonObject<'t>,
    text: &'t str,
    schema: Option<Rc<ConnectSchema>>,
}

impl EventDecoder {
    /// Errors: the message does not show which keys it concerns.
    pub fn decode(
        &mut self,
        rule: &RecordRule,
        message_key: Option<&[u8]>,
        body: Option<&[u8]>,
    ) -> Result<DecodedMessage, String> {
        let (key, event) = (self.payload(0, message_key).ok().flatten(), self.payload(1, body)?);
        let source = event
            .as_ref()
            .filter(|it| it.members.contains_key("op"))
            .and_then(|it| it.members.get("source"));
        let source = source.and_then(|it| json::parse::<JsonObject<'_>>(it.get().as_bytes()).ok());
        if let Some(source) = &source {
            self.is_mysql =
                matches!(member_text(source, "connector").as_deref(), Ok("mysql" | "mariadb"));
        }
        // The key of a message can lack the schema that the rows have.
        let of_rows = self.schemas[1]
            .1
            .as_deref()
            .map(|it| it.member("after").or(it.member("before")).unwrap_or(it));
        let key = key.as_ref().map(|key| self.row(key, rule));
        let key = key.map(|key| EventRow { schema: key.schema.or(of_rows), ..key });
        let has_key = key
            .as_ref()
            .is_some_and(|key| rule.key.fields().all(|it| key.columns.contains_key(it)));
        let own_key =
            key.as_ref().map(|key| rule.key(key)).filter(|key| has_key || key.is_ok()).transpose();
        let Some(event) = &event else {
            let delete = own_key
                .ok()
                .flatten()
                .map(|key| Change::new(key, Action::Delete, Condition::Always));
            let warning = key.filter(|it| it.schema.is_none() && !rule.raw).map(|_| NO_SCHEMA);
            return Ok(DecodedMessage {
                warning,
                ..DecodedMessage::of(delete, MessageKind::Tombstone)
            });
        };
        let whole = self.row(event, rule);
        let mut decoded = match source {
            Some(source) => of_event(&whole, &source, key.as_ref(), own_key)?,
            None => {
                let flat = of_flat_row(&whole, own_key?.ok_or(NO_PRIMARY_KEY)?);
                DecodedMessage { warning: flat.warning.or(Some(FLATTENED)), ..flat }
            }
        };
        decoded.warning =
            decoded.warning.or((event.schema.is_none() && !rule.raw).then_some(NO_SCHEMA));
        Ok(decoded)
    }

    fn row<'t>(&self, payload: &'t Payload<'t>, rule: &'t RecordRule) -> EventRow<'t> {
        let Payload { members, text, schema } = payload;
        EventRow {
            columns: members.clone(),
            text,
            schema: schema.as_deref(),
            event: members,
            rule,
            is_mysql: self.is_mysql,
        }
    }

    /// Reads a key or a value, unless it is null. `at` is the place of its schema.
    fn payload<'t>(
        &mut self,
        at: usize,
        bytes: Option<&'t [u8]>,
    ) -> Result<Option<Payload<'t>>, String> {
        let Some(bytes) = bytes else { return Ok(None) };
        if bytes.first() == Some(&0) && bytes.get(5) != Some(&b'{') {
            return Err("this is Avro or Protobuf: give the connector the JsonConverter".into());
        }
        let Some(object) = json::parse::<Option<JsonObject<'_>>>(bytes)? else { return Ok(None) };
        let (Some(inner), Some(schema), 2) =
            (object.get("payload"), object.get("schema"), object.len())
        else {
            return Ok(Some(Payload {
                members: object,
                text: str::from_utf8(bytes).unwrap_or_default().trim(),
                schema: None,
            }));
        };
        if self.schemas[at].0 != schema.get() {
            let parsed: Option<ConnectSchema> = json::parse(schema.get().as_bytes())?;
            self.schemas[at] = (schema.get().to_owned(), parsed.map(Rc::new));
        }
        let schema = self.schemas[at].1.clone();
        Ok(members(inner)?.map(|members| Payload { members, text: inner.get(), schema }))
    }
}

fn members(value: &RawValue) -> Result<Option<JsonObject<'_>>, String> {
    json::parse(value.get().as_bytes())
}

/// The row `before` or `after`.
fn image<'t>(event: &EventRow<'t>, name: &str) -> Result<Option<EventRow<'t>>, String> {
    let Some(value) = event.columns.get(name) else { return Ok(None) };
    let schema = event.schema.and_then(|schema| schema.member(name));
    Ok(members(value)?.map(|columns| EventRow { columns, text: value.get(), schema, ..*event }))
}

/// The transformation ExtractNewRecordState has left only the row.
fn of_flat_row(row: &EventRow<'_>, key: Vec<u8>) -> DecodedMessage {
    match member_text(&row.columns, "__deleted").as_deref() {
        Ok("true") => DecodedMessage::of(
            Some(Change::new(key, Action::Delete, Condition::Always)),
            MessageKind::Delete,
        ),
        _ => of_row(row, key, true),
    }
}

/// `own_key` is the cache key, if the key of the message has all of its fields.
fn of_event(
    event: &EventRow<'_>,
    source: &JsonObject<'_>,
    message_key: Option<&EventRow<'_>>,
    own_key: Result<Option<Vec<u8>>, String>,
) -> Result<DecodedMessage, String> {
    let (rule, old) = (event.rule, image(event, "before")?);
    let is_whole = old.as_ref().is_some_and(|old| {
        !message_key.map_or_else(|| old.has_blank_in_key(), |key| old.has_only(key))
    });
    let old_key = || match (own_key?, &old) {
        (Some(key), _) => Ok(key),
        (None, Some(old)) if is_whole => {
            rule.key(old).map_err(|reason| format!("{reason}: {NO_OLD_ROW}"))
        }
        _ => Err(NO_OLD_ROW.to_owned()),
    };
    match &*member_text(&event.columns, "op")? {
        operation @ ("c" | "r" | "u") => {
            let (row, is_update) =
                (image(event, "after")?.ok_or("`after` is missing or null")?, operation == "u");
            let former = is_update.then(old_key).transpose()?;
            let mut decoded = of_row(&row, rule.key(&row)?, is_update && !is_whole);
            let [first, Some(change)] = &mut decoded.changes else { return Ok(decoded) };
            *first = former
                .filter(|key| *key != change.key)
                .map(|key| Change::new(key, Action::Delete, change.condition));
            if let Ok(mark) = member_text(source, "snapshot")
                && operation == "r"
                && mark != "incremental"
            {
                decoded.kind = MessageKind::Snapshot {
                    is_first: mark.starts_with("first"),
                    is_last: mark.starts_with("last"),
                };
            }
            Ok(decoded)
        }
        "d" if old.as_ref().is_some_and(EventRow::has_only_other_columns) => Err(NO_OLD_ROW.into()),
        "d" => {
            // A version in the old row is that of the last value, or a placeholder.
            let condition = rule.condition(&event.columns).unwrap_or(Condition::Always);
            Ok(DecodedMessage::of(
                Some(Change::new(old_key()?, Action::Delete, condition)),
                MessageKind::Delete,
            ))
        }
        "t" if rule.prefix().is_empty() => {
            Err("the table was truncated, and `key` has no prefix by which to find its keys".into())
        }
        "t" => Ok(DecodedMessage::of(None, MessageKind::Truncate)),
        "m" => Ok(DecodedMessage::default()),
        other => Err(format!(
            "`op` is `{:.20}`, which is no operation of Debezium",
            other.escape_debug()
        )),
    }
}

/// Stores a row, or deletes its key if the value could be wrong.
fn of_row(row: &EventRow<'_>, key: Vec<u8>, is_partial_update: bool) -> DecodedMessage {
    let rule = row.rule;
    let warning = (!rule.invalidate && row.may_hide_null()).then_some(DEFAULTS);
    let change = if !rule.invalidate && (warning.is_some() || row.is_incomplete(is_partial_update))
    {
        rule.condition(row).map(|condition| Change { condition, ..Change::discard(key.clone()) })
    } else {
        let whole =
            if rule.invalidate || rule.value.is_some() { Ok(Vec::new()) } else { row.whole() };
        whole.and_then(|whole| rule.apply(row, &whole))
    };
    match change {
        Ok(change) => {
            DecodedMessage { warning, ..DecodedMessage::of(Some(change), MessageKind::Other) }
        }
        Err(reason) => DecodedMessage::rejected(Some(key), reason),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(rule: &str, body: Option<&str>) -> Result<Vec<String>, String> {
        let key = br#"{"schema":{},"payload":{"id":1}}"#;
        let changes = EventDecoder::default().decode(
            &toml::from_str(rule).unwrap(),
            Some(key),
            body.map(str::as_bytes),
        )?;
        let show = |change: Change| match change.action {
            Action::Set { value, .. } => {
                format!("{}={}", change.key.escape_ascii(), value.escape_ascii())
            }
            other => format!("{other:?} {}", change.key.escape_ascii()),
        };
        changes.rejection.map_or(Ok(()), Err)?;
        Ok(changes.changes.into_iter().flatten().map(show).collect())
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
        for (op, before) in [
            ("u", "null"),
            ("d", r#"{"id":1,"mail":""}"#),
            ("d", r#"{"id":1}"#),
            ("d", r#"{"id":1,"mail":0,"note":null}"#),
        ] {
            let error = read(rule, Some(&event(op, before, new))).unwrap_err();
            assert!(error.ends_with(NO_OLD_ROW), "{error}");
        }
    }

    #[test]
    fn a_key_that_the_connector_may_have_invented_is_refused() {
        let rule = toml::from_str("key = '{id}'").unwrap();
        let delete = |key: &str, before| {
            let body = event("d", before, "null");
            EventDecoder::default().decode(&rule, Some(key.as_bytes()), Some(body.as_bytes())).err()
        };
        assert_eq!(delete(r#"{"id":0}"#, r#"{"id":0,"mail":""}"#), None);
        for key in [r#"{"id":0}"#, "Struct{mail=a}"] {
            assert_eq!(delete(key, r#"{"id":0,"mail":"a"}"#).unwrap(), NO_OLD_ROW);
        }
    }

    #[test]
    fn a_key_without_a_schema_has_that_of_the_rows() {
        let (rule, mut decoder) =
            (toml::from_str("key = '{id}'").unwrap(), EventDecoder::default());
        let row = br#"{"schema":{"fields":[{"field":"id","type":"int32","name":"x.Date"}]},
            "payload":{"id":1}}"#;
        for body in [Some(&row[..]), None] {
            let [_, change] = decoder.decode(&rule, Some(br#"{"id":1}"#), body).unwrap().changes;
            assert_eq!(change.unwrap().key, "1970-01-02");
        }
    }

    #[test]
    fn a_row_is_decoded_and_never_stored_with_an_invented_value() {
        let columns = r#"[
            {"field":"price","type":"bytes","name":"x.Decimal","parameters":{"scale":"2"}},
            {"field":"doc","type":"string","name":"x.Json","optional":true,"default":"0"},
            {"field":"list","type":"array","items":{"type":"double"}}]"#;
        let update = |rule: &str, rest: &str| {
            let payload = event("u", "null", &format!(r#"{{"id":1,"price":"B88=",{rest}}}"#));
            let schema = format!(r#"{{"fields":[{{"field":"after","fields":{columns}}}]}}"#);
            let body = format!(r#"{{"schema":{schema},"payload":{payload}}}"#);
            read(&format!("key = '{{id}}'\n{rule}"), Some(&body))
                .unwrap()
                .concat()
                .replace("\\\"", "")
        };
        assert_eq!(update("", r#""doc":"[7]""#), "1={id:1,price:19.99,doc:[7]}");
        assert_eq!(update("value = '{price}'\nraw = true", r#""list":null"#), "1=B88=");
        assert_eq!(update("value = '{doc}'\nexact_nulls = true", r#""doc":"0""#), "1=0");
        let numbers = format!(r#""list":{:?}"#, b"__debezium_unavailable_value");
        for doubtful in [r#""doc":"0""#, r#""list":null"#, &numbers] {
            assert_eq!(update("", doubtful), "Delete 1");
        }
        let bare = event("c", "null", r#"{"id":"AQ=="}"#);
        assert!(read("key = '{id}'", Some(&bare)).unwrap_err().contains("column `id`"));
    }

    #[test]
    fn flattened_rows_and_other_formats_are_recognized() {
        let rule = "key = 'u:{id}'\nvalue = '{op}'";
        assert_eq!(read(rule, Some(r#"{"id":1,"op":"t","source":"web"}"#)).unwrap(), ["u:1=t"]);
        assert_eq!(read("key = '{mail}'", Some(r#"{"mail":"a"}"#)).unwrap_err(), NO_PRIMARY_KEY);
        assert_eq!(read(rule, Some(r#"{"__deleted":"true"}"#)).unwrap(), ["Delete u:1"]);
        assert_eq!(read(rule, Some(r#"{"schema":null,"payload":null}"#)).unwrap(), ["Delete u:1"]);
        assert!(read(rule, Some("\0\0\0\0\x01")).unwrap_err().contains("Avro"));
        assert!(read(rule, Some("\0\0\0\0\x01{}")).unwrap_err().contains("Schema Registry"));
        assert!(read("key = '{id}'", Some(&event("t", "null", "null"))).is_err());
    }
}
