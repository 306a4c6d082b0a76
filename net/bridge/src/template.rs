//! Templates for keys and values, such as `user:{id}`.

use std::borrow::Cow;
use std::collections::BTreeMap;

use serde::Deserialize;
use serde_json::value::RawValue;

use crate::json;

/// The members of a JSON object as they were written, so that no number is rounded.
pub(crate) type JsonObject<'t> = BTreeMap<String, &'t RawValue>;

/// The fields of a message.
pub(crate) trait FieldSource {
    /// Appends the text that replaces a field. Errors: it is missing, null or not understood.
    fn push_field(&self, name: &str, out: &mut Vec<u8>) -> Result<(), String>;
}

impl FieldSource for JsonObject<'_> {
    fn push_field(&self, name: &str, out: &mut Vec<u8>) -> Result<(), String> {
        member_text(self, name).map(|text| out.extend_from_slice(text.as_bytes()))
    }
}

/// Text with `{field}` placeholders. `{{` and `}}` are literal braces.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(try_from = "String")]
pub(crate) struct Template {
    prefix: String,
    /// Each field's name, and the text after it.
    parts: Vec<(String, String)>,
}

impl TryFrom<String> for Template {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        let mut template = Self::default();
        let mut rest = text.as_str();
        while let Some(at) = rest.find(['{', '}']) {
            template.push_text(&rest[..at]);
            let (brace, after) = rest[at..].split_at(1);
            if let Some(after) = after.strip_prefix(brace) {
                template.push_text(brace);
                rest = after;
                continue;
            }
            let (name, after) = after
                .split_once('}')
                .filter(|(name, _)| brace == "{" && !name.is_empty() && !name.contains('{'))
                .ok_or_else(|| {
                    format!("template `{text}`: write {{field}}, or double a literal brace")
                })?;
            template.parts.push((name.to_owned(), String::new()));
            rest = after;
        }
        template.push_text(rest);
        Ok(template)
    }
}

impl Template {
    fn push_text(&mut self, text: &str) {
        self.parts.last_mut().map_or(&mut self.prefix, |(_, after)| after).push_str(text);
    }

    /// The text before the first field.
    pub(crate) fn prefix(&self) -> &str {
        &self.prefix
    }

    /// The names of the fields, in order.
    pub(crate) fn fields(&self) -> impl Iterator<Item = &str> {
        self.parts.iter().map(|(name, _)| name.as_str())
    }

    /// Appends the text to `out`. `field` appends the field with the given number and name.
    pub(crate) fn render<E>(
        &self,
        out: &mut Vec<u8>,
        mut field: impl FnMut(usize, &str, &mut Vec<u8>) -> Result<(), E>,
    ) -> Result<(), E> {
        out.extend_from_slice(self.prefix.as_bytes());
        for (number, (name, after)) in self.parts.iter().enumerate() {
            field(number, name, out)?;
            out.extend_from_slice(after.as_bytes());
        }
        Ok(())
    }

    /// Renders the template as an SQL statement. Field N, counted from 1, becomes `parameter(N)`.
    pub(crate) fn statement(&self, parameter: impl Fn(usize) -> String) -> String {
        let parts =
            self.parts.iter().zip(1..).map(|((_, after), number)| parameter(number) + after);
        self.prefix.clone() + &parts.collect::<String>()
    }

    /// Renders the template with the members of a JSON object. `{a.b}` is the member `b` of `a`.
    ///
    /// Errors: a field is missing or null.
    pub(crate) fn render_json(&self, object: &impl FieldSource) -> Result<Vec<u8>, String> {
        let mut out = Vec::new();
        self.render(&mut out, |_, name, out| object.push_field(name, out))?;
        Ok(out)
    }
}

/// The text that replaces the field `name`. Errors: it is missing or null.
pub(crate) fn member_text<'t>(object: &JsonObject<'t>, name: &str) -> Result<Cow<'t, str>, String> {
    match find_member(object, name).map(RawValue::get) {
        None | Some("null") => Err(format!("`{name}` is missing or null")),
        Some(text) if text.starts_with('"') => {
            json::parse::<String>(text.as_bytes()).map(Cow::from)
        }
        Some(other) => Ok(other.into()),
    }
}

fn find_member<'t>(object: &JsonObject<'t>, path: &str) -> Option<&'t RawValue> {
    object.get(path).copied().or_else(|| {
        let (outer, rest) = path.split_once('.')?;
        find_member(&serde_json::from_str(object.get(outer)?.get()).ok()?, rest)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn render(template: &str) -> Result<Vec<u8>, String> {
        let text = r#"{"id": 7, "a": {"b":"ü"}, "none": null, "sum": 12345678901234567890.10}"#;
        let object: JsonObject<'_> = json::parse(text.as_bytes())?;
        Template::try_from(template.to_owned())?.render_json(&object)
    }

    #[test]
    fn fields_and_braces_are_replaced() {
        assert_eq!(render("é{{{id}}}:{a.b}{a}").unwrap(), r#"é{7}:ü{"b":"ü"}"#.as_bytes());
    }

    #[test]
    fn numbers_keep_all_digits() {
        assert_eq!(render("{sum}").unwrap(), b"12345678901234567890.10");
    }

    #[test]
    fn mistakes_are_errors() {
        for template in ["{", "}", "{}", "{id", "}id}", "{a{id}", "{none}", "{other}"] {
            assert!(render(template).is_err(), "{template}");
        }
    }
}
