//! Decodes a column by its schema, to the cell that the SQL source reads from the same database.

use std::collections::BTreeMap;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use chrono::{DateTime, Datelike};
use num_bigint::{BigInt, Sign};
use serde::Deserialize;
use serde_json::value::RawValue;

use crate::json;
use crate::rows::CellKind;

const SECOND: i64 = 1_000_000;
/// The bytes and the scale of a decimal. PostgreSQL allows a declared precision of 1,000 digits.
const DECIMAL_LENGTH_MAX: usize = 16_383;
const OUT_OF_RANGE: &str = "is infinite, or outside the years 1 to 9999";

/// `None` is NULL.
pub(super) type Cell = Option<(CellKind, Vec<u8>)>;

/// A schema of Kafka Connect, as its `JsonConverter` writes it.
#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct ConnectSchema {
    pub field: String,
    pub fields: Vec<ConnectSchema>,
    pub optional: bool,
    pub default: Option<Box<RawValue>>,
    #[serde(rename = "type")]
    kind: String,
    name: String,
    items: Option<Box<ConnectSchema>>,
    parameters: BTreeMap<String, String>,
}

#[derive(Deserialize)]
struct ScaledDecimal {
    scale: i32,
    value: String,
}

fn parse<'t, T: Deserialize<'t>>(value: &'t RawValue) -> Result<T, String> {
    json::parse(value.get().as_bytes()).map_err(|_| "does not match its schema".into())
}

fn bytes_of(base64: &str) -> Result<Vec<u8>, String> {
    STANDARD.decode(base64).map_err(|_| "is not base64".into())
}

impl ConnectSchema {
    pub fn member(&self, name: &str) -> Option<&Self> {
        self.fields.iter().find(|member| member.field == name)
    }

    /// Whether the connector writes NULL for a large value of this type that it has not received.
    pub fn lacks_placeholder(&self) -> bool {
        let has_one =
            |it: &Self| it.name.is_empty() && ["string", "int32", "int64"].contains(&&*it.kind);
        self.items.as_ref().is_some_and(|items| !has_one(items))
    }

    fn parameter(&self, name: &str) -> Option<&str> {
        self.parameters.get(name).map(String::as_str)
    }

    /// The type in the database. It needs `column.propagate.source.type`.
    fn source_type(&self) -> &str {
        self.parameter("__debezium.source.column.type").unwrap_or_default()
    }

    /// Errors: the message does not determine the value. The text follows "the column NAME".
    pub fn decode(&self, value: &RawValue, is_mysql: bool) -> Result<Cell, String> {
        if value.get() == "null" {
            return Ok(None);
        }
        let name = self.name.rsplit('.').next().unwrap_or_default();
        let lossy =
            |kind: &str| format!("has the type {kind}, which Debezium does not send in full");
        let (kind, text) = match (name, &*self.kind) {
            _ if ["BIT", "VARBIT", "HSTORE", "MONEY"].contains(&self.source_type()) => {
                return Err(lossy(self.source_type()));
            }
            ("", "bytes") => {
                return Ok(Some((CellKind::Binary, bytes_of(&parse::<String>(value)?)?)));
            }
            ("", "boolean") if is_mysql => {
                (CellKind::Json, u8::from(parse::<bool>(value)?).to_string())
            }
            ("", "int64") if self.source_type().contains("UNSIGNED") => {
                (CellKind::Json, parse::<i64>(value)?.cast_unsigned().to_string())
            }
            ("" | "Year", "boolean" | "int8" | "int16" | "int32" | "int64") => {
                (CellKind::Json, value.get().to_owned())
            }
            ("", "double") if ["NUMERIC", "DECIMAL"].contains(&self.source_type()) => {
                return Err("is rounded by decimal.handling.mode=double".into());
            }
            ("", "float" | "double") => (CellKind::Json, self.float(value, is_mysql)),
            ("", "string") if ["NUMERIC", "DECIMAL"].contains(&self.source_type()) => {
                (CellKind::Json, parse(value)?)
            }
            ("" | "Uuid" | "Enum" | "EnumSet" | "Xml" | "Ltree" | "Tsvector", "string") => {
                (CellKind::Text, parse(value)?)
            }
            ("Json", _) if is_mysql => (CellKind::Json, spaced(&parse::<String>(value)?)),
            ("Json", _) => (CellKind::Json, parse(value)?),
            ("Decimal", _) if !value.get().starts_with('"') => {
                (CellKind::Json, value.get().to_owned())
            }
            ("Decimal", _) => {
                let scale = self.parameter("scale").and_then(|scale| scale.parse().ok());
                (CellKind::Json, decimal(&parse::<String>(value)?, scale.ok_or("has no scale")?)?)
            }
            ("VariableScaleDecimal", _) => {
                let ScaledDecimal { scale, value } = parse(value)?;
                (CellKind::Json, decimal(&value, scale)?)
            }
            ("", "array") => (CellKind::Text, self.array(value)?),
            _ => (
                CellKind::Text,
                self.temporal(name, value, is_mysql)?
                    .ok_or_else(|| lossy(if name.is_empty() { &self.kind } else { name }))?,
            ),
        };
        Ok(Some((kind, text.into_bytes())))
    }

    /// Both databases write the shortest digits, and an exponent outside a range. MySQL rounds a
    /// `FLOAT` to six digits.
    fn float(&self, value: &RawValue, is_mysql: bool) -> String {
        let Ok(mut number) = value.get().parse::<f64>() else {
            return value.get().trim_matches('"').to_owned();
        };
        let is_single = self.kind == "float" || is_mysql && self.source_type().starts_with("FLOAT");
        if is_single && is_mysql {
            number = format!("{number:.5e}").parse().unwrap_or(number);
        }
        let scientific = format!("{number:e}");
        let (digits, exponent) = scientific.split_once('e').unwrap_or_default();
        match (exponent.parse::<i32>().unwrap_or(0), is_mysql, is_single) {
            (-15..15, true, _) | (-4..15, false, false) | (-4..6, false, true) => {
                number.to_string()
            }
            (_, true, _) => scientific,
            (exponent, false, _) => format!("{digits}e{exponent:+03}"),
        }
    }

    /// `None` if it is no date or time that can be restored.
    fn temporal(
        &self,
        name: &str,
        value: &RawValue,
        is_mysql: bool,
    ) -> Result<Option<String>, String> {
        let instant = |text: String| {
            DateTime::parse_from_rfc3339(&text)
                .map(|it| it.timestamp_micros())
                .or(Err(OUT_OF_RANGE))
        };
        let micros = match name {
            "Date" => parse::<i64>(value)?.saturating_mul(86_400 * SECOND),
            "Time" | "Timestamp" => parse::<i64>(value)?.saturating_mul(1000),
            "MicroTime" | "MicroTimestamp" => parse(value)?,
            "NanoTime" | "NanoTimestamp" => parse::<i64>(value)?.div_euclid(1000),
            "ZonedTimestamp" | "IsoTimestamp" => instant(parse(value)?)?,
            "IsoDate" => instant(parse::<String>(value)?.replace('Z', "T00:00:00Z"))?,
            // MySQL's times can be negative or exceed a day, which this form cannot express.
            "IsoTime" if !is_mysql => instant(format!("1970-01-01T{}", parse::<String>(value)?))?,
            _ => return Ok(None),
        };
        if name.ends_with("Time") {
            let sign = if micros < 0 { "-" } else { "" };
            return Ok(Some(
                sign.to_owned() + &self.time_of_day(micros.saturating_abs(), is_mysql),
            ));
        }
        let date = DateTime::from_timestamp_micros(micros)
            .filter(|it| (1..=9999).contains(&it.year()))
            .ok_or(OUT_OF_RANGE)?
            .date_naive();
        let time = self.time_of_day(micros.rem_euclid(86_400 * SECOND), is_mysql);
        Ok(Some(match name {
            "Date" | "IsoDate" => date.to_string(),
            "ZonedTimestamp" if !is_mysql => format!("{date} {time}+00"),
            _ => format!("{date} {time}"),
        }))
    }

    /// PostgreSQL drops the zeros at the end of a fraction, and MySQL writes the declared digits.
    fn time_of_day(&self, micros: i64, is_mysql: bool) -> String {
        let (seconds, fraction) = (micros / SECOND, format!("{:06}", micros % SECOND));
        let declared = self.parameter("__debezium.source.column.length").filter(|_| is_mysql);
        let fraction = declared
            .and_then(|digits| fraction.get(..digits.parse().ok()?))
            .unwrap_or(fraction.trim_end_matches('0'));
        let point = if fraction.is_empty() { "" } else { "." };
        format!(
            "{:02}:{:02}:{:02}{point}{fraction}",
            seconds / 3600,
            seconds / 60 % 60,
            seconds % 60
        )
    }

    /// An array in the syntax of PostgreSQL.
    fn array(&self, value: &RawValue) -> Result<String, String> {
        let schema = self.items.as_ref().ok_or("has no type for its elements")?;
        let element = |value: &RawValue| {
            let text = match schema.decode(value, false)? {
                None => return Ok("NULL".to_owned()),
                Some((CellKind::Binary, bytes)) => {
                    bytes.iter().fold("\\x".to_owned(), |text, byte| text + &format!("{byte:02x}"))
                }
                Some(_) if schema.kind == "boolean" => value.get()[..1].to_owned(),
                Some((_, text)) => String::from_utf8_lossy(&text).into_owned(),
            };
            let is_special = |it: char| "{},\"\\\x0b".contains(it) || it.is_ascii_whitespace();
            let is_quoted =
                text.is_empty() || text.eq_ignore_ascii_case("null") || text.contains(is_special);
            Ok(if is_quoted {
                format!("\"{}\"", text.replace('\\', "\\\\").replace('"', "\\\""))
            } else {
                text
            })
        };
        let elements: Result<Vec<_>, String> =
            parse::<Vec<&RawValue>>(value)?.into_iter().map(element).collect();
        Ok(format!("{{{}}}", elements?.join(",")))
    }
}

fn decimal(base64: &str, scale: i32) -> Result<String, String> {
    let (bytes, places) = (bytes_of(base64)?, scale.unsigned_abs() as usize);
    if bytes.len().max(places) > DECIMAL_LENGTH_MAX {
        return Err("has too many digits".into());
    }
    let (sign, digits) = BigInt::from_signed_bytes_be(&bytes).into_parts();
    let minus = if sign == Sign::Minus { "-" } else { "" };
    if scale <= 0 {
        return Ok(format!(
            "{minus}{digits}{}",
            "0".repeat(if sign == Sign::NoSign { 0 } else { places })
        ));
    }
    let digits = format!("{digits:0width$}", width = places + 1);
    let (whole, fraction) = digits.split_at(digits.len() - places);
    Ok(format!("{minus}{whole}.{fraction}"))
}

/// A document as MySQL writes it, with one space after each comma and colon. Its log has none.
fn spaced(document: &str) -> String {
    let (mut text, mut is_quoted, mut is_escaped) = (String::new(), false, false);
    for character in document.chars() {
        text.extend((is_quoted || character != ' ').then_some(character));
        text.extend((!is_quoted && ",:".contains(character)).then_some(' '));
        is_quoted ^= character == '"' && !is_escaped;
        is_escaped = character == '\\' && !is_escaped;
    }
    text
}

/// Decodes a column without a schema. Errors: it looks like an encoded decimal.
pub(super) fn guess(value: &RawValue, is_raw: bool) -> Result<Cell, String> {
    let text = value.get().starts_with('"').then(|| parse::<String>(value)).transpose()?;
    let is_short_base64 =
        |text: &String| text.len() <= 12 && text.ends_with('=') && bytes_of(text).is_ok();
    let is_encoded = text.as_ref().is_some_and(is_short_base64)
        || value.get().starts_with('{') && parse::<ScaledDecimal>(value).is_ok();
    match text {
        _ if is_encoded && !is_raw => {
            Err("looks like an encoded decimal, and has no schema (schemas.enable)".into())
        }
        Some(text) => Ok(Some((CellKind::Text, text.into()))),
        None => Ok((value.get() != "null").then(|| (CellKind::Json, value.get().into()))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn iso_strings_get_the_form_of_the_database() {
        for (name, sent, expected) in [
            ("IsoDate", "2026-01-02Z", Some("2026-01-02")),
            ("IsoTime", "04:05:06.78Z", Some("04:05:06.78")),
            ("IsoTimestamp", "1969-01-02T04:05:00Z", Some("1969-01-02 04:05:00")),
            ("IsoDate", "+292278994-08-17Z", None),
        ] {
            let schema =
                ConnectSchema { name: name.into(), kind: "string".into(), ..<_>::default() };
            let cell = schema.decode(&serde_json::value::to_raw_value(sent).unwrap(), false);
            assert_eq!(cell.ok().flatten().map(|it| it.1), expected.map(Vec::from), "{sent}");
        }
    }
}
