//! Templates for keys and values, such as `user:{id}`.

use serde::Deserialize;
use serde_json::Value;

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
                .ok_or_else(|| format!("template `{text}`: write {{field}}, or a brace twice"))?;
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

    /// The template as an SQL statement, in which field N, counted from 1, is `parameter(N)`.
    pub(crate) fn statement(&self, parameter: impl Fn(usize) -> String) -> String {
        let parts =
            self.parts.iter().zip(1..).map(|((_, after), number)| parameter(number) + after);
        self.prefix.clone() + &parts.collect::<String>()
    }

    /// Takes the fields from a JSON object. `{a.b}` is the member `b` of the member `a`.
    ///
    /// Errors: a field is missing or null.
    pub(crate) fn render_json(&self, object: &Value) -> Result<Vec<u8>, String> {
        let mut out = Vec::new();
        self.render(&mut out, |_, name, out| {
            let nested = || name.split('.').try_fold(object, |value, member| value.get(member));
            match object.get(name).or_else(nested) {
                None | Some(Value::Null) => return Err(format!("`{name}` is missing or null")),
                Some(Value::String(text)) => out.extend_from_slice(text.as_bytes()),
                Some(other) => out.extend_from_slice(other.to_string().as_bytes()),
            }
            Ok(())
        })?;
        Ok(out)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn render(template: &str) -> Result<Vec<u8>, String> {
        let object = serde_json::json!({"id": 7, "a": {"b": "ü"}, "none": null});
        Template::try_from(template.to_owned())?.render_json(&object)
    }

    #[test]
    fn fields_and_braces_are_replaced() {
        assert_eq!(render("é{{{id}}}:{a.b}{a}").unwrap(), r#"é{7}:ü{"b":"ü"}"#.as_bytes());
    }

    #[test]
    fn mistakes_are_errors() {
        for template in ["{", "}", "{}", "{id", "}id}", "{a{id}", "{none}", "{other}"] {
            assert!(render(template).is_err(), "{template}");
        }
    }
}
