//! Validates the fields of a change in an imported file, which people may have edited.

use std::borrow::Cow;

use super::settings::ImportConfig;
use super::{formulas, is_same_name, shown};
use crate::change::{Action, Change};
use crate::json::ChangeFields;

pub(super) const FIELD_NAMES: [&str; 9] =
    ["event", "key", "key_base64", "value", "value_base64", "flags", "expires", "version", "cause"];
/// September 2001. A lower `expires` was meant as a number of seconds.
const UNIX_TIME_MIN: u32 = 1_000_000_000;

/// The text of each of [`FIELD_NAMES`].
pub(super) type FieldTexts<'a> = [Option<Cow<'a, str>>; FIELD_NAMES.len()];

/// Returns the index in [`FIELD_NAMES`] of a column or member, or `None` if it is ignored.
///
/// Errors: the name is unknown.
pub(super) fn find(name: &str, config: &ImportConfig) -> Result<Option<usize>, String> {
    if config.ignores(name) {
        return Ok(None);
    }
    let exact = FIELD_NAMES.iter().position(|field| *field == name);
    let found = exact.or_else(|| FIELD_NAMES.iter().position(|field| is_same_name(field, name)));
    found.map(Some).ok_or_else(|| {
        let (name, known) = (shown(name), FIELD_NAMES.join(", "));
        format!(
            "unknown column `{name}`: rename it to one of ({known}), map the rows with a `key` \
             template, or set ignore_columns = [\"{name}\"]"
        )
    })
}

/// Errors: a field is missing or invalid.
pub(super) fn to_change(texts: FieldTexts<'_>) -> Result<Change, String> {
    let [event, key, key_base64, value, value_base64, flags, expires, version, cause] = texts;
    // Values and prefixes can be empty, so an empty cell is only missing if the other one is used.
    let [key_base64, value_base64] =
        [(&key, &key_base64), (&value, &value_base64)].map(|(text, base64)| match text {
            Some(_) => present(base64),
            None => base64.as_deref(),
        });
    let fields = ChangeFields {
        event: present(&event).map(|event| event.to_ascii_lowercase().into()),
        key,
        key_base64: key_base64.map(|text| formulas::unescape(text).into()),
        value,
        value_base64: value_base64.map(|text| formulas::unescape(text).into()),
        flags: number("flags", &flags, "an integer from 0 to 4294967295")?,
        expires: number("expires", &expires, "a Unix time in seconds, or 0")?,
        version: present(&version).map(String::from),
        cause: present(&cause).map(Cow::from),
    };
    let change = fields.into_change()?;
    if change.key.is_empty() && change.action != Action::Clear {
        return Err("`key` is empty".into());
    }
    Ok(change)
}

/// Errors: a row that no cache has exported has an `expires` that can only be a duration.
pub(super) fn refuse_duration(change: &Change, config: &ImportConfig) -> Result<(), String> {
    match change.action {
        Action::Set { expires: seconds @ 1..UNIX_TIME_MIN, .. }
            if change.version().is_none() && !config.allow_expired =>
        {
            Err(format!(
                "`expires` is a Unix time, so {seconds} is in the past and the record has expired \
                 (allow_expired = true accepts it; for a duration, use a `key` template and `ttl`)"
            ))
        }
        _ => Ok(()),
    }
}

fn present<'a>(text: &'a Option<Cow<'_, str>>) -> Option<&'a str> {
    text.as_deref().map(str::trim).filter(|text| !text.is_empty())
}

fn number(name: &str, text: &Option<Cow<'_, str>>, kind: &str) -> Result<Option<u32>, String> {
    let parse = |text: &str| {
        // Spreadsheets and pandas write 12.0 for 12.
        let integer = match text.split_once('.') {
            Some((integer, "0")) => integer,
            _ => text,
        };
        // Release 52dbbb8b accepts hexadecimal numbers in CSV.
        let number = match integer.strip_prefix("0x") {
            Some(digits) => u32::from_str_radix(digits, 16),
            None => integer.parse(),
        };
        number.map_err(|_| format!("`{name}` must be {kind}, not `{}`", shown(text)))
    };
    present(text).map(parse).transpose()
}
