//! Imports JSON lines, and arrays of objects.

use std::borrow::Cow;
use std::fmt;

use bytes::Bytes;
use serde::de::{MapAccess, Visitor};
use serde::{Deserialize, Deserializer};
use serde_json::value::RawValue;

use super::elements::ArrayElements;
use super::fields::{self, FieldTexts};
use super::input::{Input, NOT_UTF8};
use super::lines::Lines;
use super::settings::ImportConfig;
use super::sink::{FileSink, Place};
use super::{is_same_name, shown};
use crate::change::{Action, Change, Condition, expires_after};
use crate::error::{ErrorContext, Result};
use crate::template::{JsonObject, Template, member_text};

pub(super) async fn read(
    mut input: Input,
    may_be_array: bool,
    config: &ImportConfig,
    sink: &mut FileSink<'_>,
) -> Result<()> {
    // `{a.b}` needs the member `a.b` or `a`.
    let outer = |field: &'_ str| field.split('.').next().unwrap_or_default().to_owned();
    let mut wanted: Vec<_> =
        config.template_fields().flat_map(|field| [field.to_owned(), outer(field)]).collect();
    wanted.sort();
    wanted.dedup();
    let decode = |text: &[u8]| {
        let object = str::from_utf8(text.trim_ascii()).map_err(|_| NOT_UTF8)?;
        match &config.key {
            Some(key) => map_row(object, key, &wanted, config),
            None => decode_change(object, config),
        }
    };
    let mut elements = ArrayElements::new(&mut input, config.max_row_mib);
    if may_be_array && elements.enter().or_stop("cannot read")? {
        while elements.advance().or_stop("cannot read")? {
            sink.add(elements.place, || decode(elements.text()?)).await?;
        }
    }
    let (skipped, mut lines) = (elements.line - 1, Lines::new(input, config.max_row_mib));
    while lines.advance().or_stop("cannot read")? {
        sink.add(Place::line(skipped + lines.number), || decode(lines.text()?)).await?;
    }
    Ok(())
}

fn decode_change(line: &str, config: &ImportConfig) -> Result<Change, String> {
    let mut texts = FieldTexts::default();
    visit_members(line, |name, value| {
        let Some(field) = fields::find(name, config)? else { return Ok(()) };
        let text = match value.get().bytes().next() {
            Some(b'n') => return Ok(()),
            Some(b'"') => {
                let text = serde_json::from_str(value.get());
                text.map(|JsonText(text)| text).map_err(|error| invalid(&error))?
            }
            Some(b'-' | b'0'..=b'9') => value.get().into(),
            _ => return Err(format!("`{}` must be a string or a number", shown(name))),
        };
        texts[field].replace(text).map_or(Ok(()), |_| Err(ambiguous(name)))
    })?;
    fields::to_change(texts)
}

fn map_row(
    line: &str,
    key: &Template,
    wanted: &[String],
    config: &ImportConfig,
) -> Result<Change, String> {
    let object = select_members(line, wanted)?;
    for field in key.fields() {
        config.check_key_field(field, &member_text(&object, field)?)?;
    }
    let value = match &config.value {
        Some(template) => template.render_json(&object)?.into(),
        None => Bytes::copy_from_slice(line.as_bytes()),
    };
    let set = Action::Set { value, flags: config.flags, expires: expires_after(config.ttl) };
    Ok(Change::new(key.render_json(&object)?, set, Condition::Always))
}

/// Returns the members with the `wanted` names. The exact spelling takes precedence.
fn select_members<'t>(line: &'t str, wanted: &[String]) -> Result<JsonObject<'t>, String> {
    // For each name: its exact match and its other match, each with the number of such matches.
    let mut found = vec![[(None, 0); 2]; wanted.len()];
    visit_members(line, |name, value| {
        for (wanted, found) in wanted.iter().zip(&mut found) {
            if wanted == name || is_same_name(wanted, name) {
                let (member, count) = &mut found[usize::from(wanted != name)];
                (*member, *count) = (Some(value), *count + 1_usize);
            }
        }
        Ok(())
    })?;
    let mut object = JsonObject::new();
    for (name, found) in wanted.iter().zip(found) {
        match found.into_iter().find(|(_, count)| *count > 0) {
            Some((Some(value), 1)) => drop(object.insert(name.clone(), value)),
            Some(_) => return Err(ambiguous(name)),
            None => {}
        }
    }
    Ok(object)
}

fn ambiguous(name: &str) -> String {
    format!("two members are named `{}`", shown(name))
}

/// Passes each member of an object to `visit`. Unlike a map, this needs no memory per member.
fn visit_members<'t>(
    line: &'t str,
    visit: impl FnMut(&str, &'t RawValue) -> Result<(), String>,
) -> Result<(), String> {
    if line.starts_with('[') {
        let advice = "set format = \"json\"";
        return Err(format!(
            "invalid JSON lines: an array instead of one object per line: {advice}"
        ));
    }
    if !line.starts_with('{') {
        return Err(
            "invalid JSON: each line must be one object, without comments or a title".into()
        );
    }
    let mut parser = serde_json::Deserializer::from_str(line);
    let visited = parser.deserialize_map(MemberVisitor(visit));
    visited.and_then(|visited| parser.end().map(|()| visited)).map_err(|error| invalid(&error))?
}

fn invalid(error: &serde_json::Error) -> String {
    // The parser sees a single line, so its line number would mislead.
    let reason = shown(&error.to_string().replace(" at line 1 column ", " at column "));
    let advice = if error.is_eof() {
        ": each object must be on one line, or in an array (see jq)"
    } else {
        ""
    };
    format!("invalid JSON: {reason}{advice}")
}

/// A string that is borrowed unless it has escapes.
#[derive(Deserialize)]
struct JsonText<'t>(#[serde(borrow)] Cow<'t, str>);

struct MemberVisitor<F>(F);

impl<'t, F: FnMut(&str, &'t RawValue) -> Result<(), String>> Visitor<'t> for MemberVisitor<F> {
    type Value = Result<(), String>;

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("an object")
    }

    fn visit_map<A: MapAccess<'t>>(mut self, mut members: A) -> Result<Self::Value, A::Error> {
        let mut result = Ok(());
        while let Some((JsonText(name), value)) = members.next_entry()? {
            result = result.and_then(|()| self.0(&name, value));
        }
        Ok(result)
    }
}
