//! The columns of a row in a message, and which of them may not be what the database has.

use serde_json::value::RawValue;

use super::types::{self, Cell, ConnectSchema};
use crate::json;
use crate::queues::message::RecordRule;
use crate::rows::{CellKind, push_json};
use crate::template::{FieldSource, JsonObject};

/// What PostgreSQL's connector writes for a large value that an update has not changed: as text, as
/// the start of its base64, in hexadecimal, as numbers, and as a UUID.
const UNAVAILABLE: [&str; 5] = [
    "__debezium_unavailable_value",
    "X19kZWJleml1bV91bmF2YWlsYWJsZV92",
    "5f5f646562657a69756d5f756e617661",
    "[95,95,100,101,98,101,122,105,117,109,95,",
    "b68a35a7-17ad-35b3-af2a-ae46edb4545a",
];
/// What it writes for a column that may not be null, and that the database has not logged.
const BLANKS: [&str; 8] = ["null", "0", "0.0", "false", "\"\"", "\"AA==\"", "[]", "\"{}\""];
const BLANK_STARTS: [&str; 4] = [
    "\"1970-01-01T00:00:00",
    "\"00:00:00",
    "\"00000000-0000-0000-0000-000000000000",
    "{\"scale\":0,\"value\":\"AA==\"",
];

pub(super) struct EventRow<'t> {
    pub columns: JsonObject<'t>,
    pub text: &'t str,
    pub schema: Option<&'t ConnectSchema>,
    /// The members of the event, for fields that are no columns.
    pub event: &'t JsonObject<'t>,
    pub rule: &'t RecordRule,
    pub is_mysql: bool,
}

impl EventRow<'_> {
    fn schema_of(&self, column: &str) -> Option<&ConnectSchema> {
        self.schema?.member(column)
    }

    fn cell(&self, column: &str, value: &RawValue) -> Result<Cell, String> {
        let cell = match self.schema_of(column).filter(|_| !self.rule.raw) {
            Some(schema) => schema.decode(value, self.is_mysql),
            None => types::guess(value, self.rule.raw),
        };
        cell.map_err(|reason| {
            format!(
                "the column `{}` {reason}: leave it out of `key` and `value`, or set `raw = true`",
                column.escape_debug()
            )
        })
    }

    /// The row as a JSON object.
    pub fn whole(&self) -> Result<Vec<u8>, String> {
        if self.rule.raw {
            return Ok(self.text.into());
        }
        let mut columns = Vec::from_iter(&self.columns);
        // The values are parts of one message, so this restores their order.
        columns.sort_unstable_by_key(|(_, value)| value.get().as_ptr());
        let mut out = vec![b'{'];
        for (column, value) in columns {
            out.extend((out.len() > 1).then_some(b','));
            push_json(Some((CellKind::Text, column.as_bytes())), &mut out)?;
            out.push(b':');
            push_json(
                self.cell(column, value)?.as_ref().map(|(kind, cell)| (*kind, &cell[..])),
                &mut out,
            )?;
        }
        out.push(b'}');
        // Without a schema, the loop only serves to refuse encoded decimals.
        Ok(if self.schema.is_none() { self.text.into() } else { out })
    }

    fn is_default(&self, column: &str, value: &RawValue) -> bool {
        self.schema_of(column)
            .and_then(|it| it.default.as_ref())
            .is_some_and(|it| it.get() == value.get())
    }

    /// The columns on which the key or the value depends.
    fn used(&self) -> impl Iterator<Item = (&String, &&RawValue)> {
        let RecordRule { key, value, .. } = self.rule;
        self.columns.iter().filter(move |(column, _)| {
            value.as_ref().is_none_or(|value| {
                key.fields()
                    .chain(value.fields())
                    .any(|field| field == *column || field.split('.').next() == Some(column))
            })
        })
    }

    /// Whether an update may have left out a large value that is used. For some types the connector
    /// has no placeholder, and writes NULL.
    pub fn is_incomplete(&self, is_partial_update: bool) -> bool {
        self.used().any(|(column, value)| {
            is_placeholder(value)
                || is_partial_update
                    && value.get() == "null"
                    && self.schema_of(column).is_some_and(ConnectSchema::lacks_placeholder)
        })
    }

    /// Whether a column that is used has its default, which the converter also writes for NULL.
    pub fn may_hide_null(&self) -> bool {
        !self.rule.exact_nulls
            && self.used().any(|(column, value)| {
                self.is_default(column, value)
                    && self.schema_of(column).is_some_and(|it| it.optional)
            })
    }

    /// Whether the connector may have invented all columns of this old row that `key` lacks.
    pub fn has_only(&self, key: &EventRow<'_>) -> bool {
        let mut others =
            self.columns.iter().filter(|(column, _)| !key.columns.contains_key(*column));
        !self.is_mysql
            && others.all(|(column, value)| is_blank(value) || self.is_default(column, value))
    }

    fn key_columns(&self) -> impl Iterator<Item = &RawValue> {
        self.rule.key.fields().filter_map(|field| self.columns.get(field).copied())
    }

    /// Whether the connector may have invented a part of the cache key.
    pub fn has_blank_in_key(&self) -> bool {
        !self.is_mysql && self.key_columns().any(is_blank)
    }

    /// Whether the database seems to log other columns than those of the cache key. The connector
    /// then invents the key of the message too.
    pub fn has_only_other_columns(&self) -> bool {
        self.has_blank_in_key()
            && self.key_columns().all(is_blank)
            && self
                .columns
                .iter()
                .any(|(column, value)| !is_blank(value) && !self.is_default(column, value))
    }
}

fn is_blank(value: &RawValue) -> bool {
    BLANKS.contains(&value.get()) || BLANK_STARTS.iter().any(|it| value.get().starts_with(it))
}

fn is_placeholder(value: &RawValue) -> bool {
    value.get().len() >= UNAVAILABLE[0].len() && {
        let start = String::from_iter(value.get().chars().take(100).filter(|it| *it != ' '))
            .replace(".0,", ",");
        UNAVAILABLE.iter().any(|sign| start.contains(sign))
    }
}

impl FieldSource for EventRow<'_> {
    fn push_field(&self, name: &str, out: &mut Vec<u8>) -> Result<(), String> {
        let outer = name.split('.').next().unwrap_or(name);
        let Some((column, value)) =
            self.columns.get_key_value(name).or(self.columns.get_key_value(outer))
        else {
            return self.event.push_field(name, out);
        };
        if is_placeholder(value) {
            return Err(format!("the event lacks the large column `{name}`"));
        }
        if column != name && value.get().starts_with('{') {
            return self.columns.push_field(name, out);
        }
        let (_, cell) =
            self.cell(column, value)?.ok_or_else(|| format!("`{name}` is missing or null"))?;
        match name.get(column.len() + 1..) {
            Some(inner) => json::parse::<JsonObject<'_>>(&cell)?.push_field(inner, out)?,
            None => out.extend(cell),
        }
        Ok(())
    }
}
