//! Output for the operator: a progress bar on a terminal, and results as text or JSON.
//! No control character of a key, a path, a name or a message is printed.

use std::cell::{Cell, OnceCell, RefCell};
use std::io::{self, IsTerminal, Write};

use indicatif::{ProgressBar, ProgressDrawTarget, ProgressStyle};
use ringcache_monitor::admin::{ListedKey, ProgressLine};
use ringcache_monitor::key_text::printable;
use serde_json::{Value, json};

use crate::error::RequestError;
use crate::inspect::{InspectCommand, KEYS_HEADER, key_row};
use crate::result::{TypedResult, amend};

/// Redraws of the progress bar per second.
const REDRAWS_HZ: u8 = 10;

/// Prints progress, results and errors.
pub struct Printer {
    json: bool,
    bar: OnceCell<ProgressBar>,
    has_keys_header: Cell<bool>,
    waits_for: RefCell<String>,
}

impl Printer {
    /// Creates an output in JSON or as text.
    pub fn new(json: bool) -> Self {
        Self {
            json,
            bar: OnceCell::new(),
            has_keys_header: Cell::new(false),
            waits_for: RefCell::default(),
        }
    }

    /// Whether results are short answers instead of all their fields.
    pub fn is_for_people(&self) -> bool {
        !self.json && io::stdout().is_terminal()
    }

    /// Whether a person reads the output, and can answer.
    pub fn can_ask(&self) -> bool {
        self.is_for_people() && io::stdin().is_terminal()
    }

    /// Asks a question, and returns whether the answer is yes.
    pub fn confirm(&self, question: &str) -> Result<bool, RequestError> {
        let asked = self.answer(&format!("{question} [y/N] ")).and_then(|()| io::stdout().flush());
        asked.map_err(RequestError::Output)?;
        let answer = io::stdin().lines().next().and_then(Result::ok).unwrap_or_default();
        Ok(matches!(&answer.trim().to_lowercase()[..], "y" | "yes"))
    }

    /// Prints a text of the module `answer`.
    pub fn answer(&self, text: &str) -> io::Result<()> {
        self.clear();
        io::stdout().write_all(text.as_bytes())
    }

    /// Says what a command is about to do, unless the output is JSON.
    pub fn announce(&self, text: &str) {
        if !self.json {
            // The command must continue if nobody reads this.
            _ = self.answer(text);
        }
    }

    /// Says on stderr what a command waits for, if that has changed.
    pub fn waiting(&self, reason: &str) {
        if self.json || self.waits_for.replace(reason.to_owned()) == reason {
            return;
        }
        // The command must continue if nobody reads this.
        let say = || _ = writeln!(io::stderr(), "waiting: {}", printable(reason));
        match self.bar.get() {
            Some(bar) => bar.suspend(say),
            None => say(),
        }
    }

    /// Prints a reason for waiting, or updates the progress bar if stderr is a terminal.
    pub fn progress(&self, progress: &ProgressLine) {
        if let Some(reason) = &progress.waits_for {
            return self.waiting(reason);
        }
        if self.json || !io::stderr().is_terminal() {
            return;
        }
        let bar = self.bar.get_or_init(|| {
            ProgressBar::with_draw_target(None, ProgressDrawTarget::stderr_with_hz(REDRAWS_HZ))
        });
        bar.set_message(printable(&progress.phase));
        if progress.total_bytes + progress.done_bytes == 0 && progress.records > 0 {
            bar.set_style(style("{msg:>8} {spinner} {human_pos} keys  {elapsed}"));
            return bar.set_position(progress.records);
        }
        if progress.total_bytes > 0 && bar.length().is_none() {
            bar.set_style(style(
                "{msg:>8} [{bar:30}] {bytes}/{total_bytes}  {bytes_per_sec}  {eta} left",
            ));
        } else if bar.length().is_none() {
            bar.set_style(style("{msg:>8} {spinner} {bytes}  {bytes_per_sec}  {elapsed}"));
        }
        if progress.total_bytes > 0 {
            bar.set_length(progress.total_bytes.max(progress.done_bytes));
        }
        bar.set_position(progress.done_bytes);
    }

    /// Prints a part of a list of keys, one per line.
    pub fn keys(&self, keys: &[ListedKey]) -> io::Result<()> {
        let is_first = !self.json && !keys.is_empty() && !self.has_keys_header.replace(true);
        let mut text = String::from(if is_first { KEYS_HEADER } else { "" });
        let line = |key| if self.json { json_line(&json!(key)) } else { key_row(key) };
        text.extend(keys.iter().map(line));
        io::stdout().write_all(text.as_bytes())
    }

    /// Prints the result of a command that inspects keys.
    pub fn inspection(&self, command: &InspectCommand, result: &TypedResult, json: &Value) {
        match command.describe(result) {
            // Scripts must not mistake the remark after a list for a key.
            Some(remark) if matches!(result, TypedResult::Keys(_)) && !self.json => {
                eprint!("{remark}")
            }
            text => self.text_or_result(text, json),
        }
    }

    /// Prints one report of `watch`.
    pub fn status(&self, status: &Value) {
        self.print(status, if self.json { "" } else { "\n" });
    }

    /// Prints the result of a command.
    pub fn result(&self, result: &Value) {
        self.clear();
        self.print(result, "");
    }

    /// Prints the result of a restore. As text, its warnings go to stderr.
    pub fn restore(&self, result: &Value, warnings: &[String]) {
        if self.json {
            return self.result(result);
        }
        let mut rest = result.clone();
        amend(&mut rest, json!({ "warnings": null }));
        self.result(&rest);
        warnings.iter().for_each(|warning| self.warning(warning));
    }

    /// Prints a warning on stderr.
    pub fn warning(&self, text: &str) {
        eprintln!("ringctl: warning: {}", printable(text));
    }

    /// Prints the text of a result if it has one, and JSON is not requested.
    pub fn text_or_result(&self, text: Option<String>, result: &Value) {
        match text.filter(|_| !self.json) {
            // A reader such as `head` may close the pipe early.
            Some(text) => drop(self.answer(&text)),
            None => self.result(result),
        }
    }

    /// Prints a result as JSON, or else these lines, which may have control characters.
    pub fn lines_or_result(&self, text: &str, result: &Value) {
        let lines = text.lines().map(|line| printable(line) + "\n");
        self.text_or_result(Some(lines.collect()), result);
    }

    /// Prints an error: on stderr as text, or on stdout as JSON.
    pub fn error(&self, error: &RequestError) {
        self.clear();
        if self.json {
            return self.print(&json!({ "error": error.to_string() }), "");
        }
        eprintln!("ringctl: {}", printable(&error.to_string()));
    }

    fn clear(&self) {
        if let Some(bar) = self.bar.get() {
            bar.finish_and_clear();
        }
    }

    fn print(&self, value: &Value, end: &str) {
        let mut text = String::new();
        if self.json {
            text = json_line(value);
        } else {
            push_lines("", value, &mut text);
        }
        // A reader such as `head` may close the pipe early.
        let _ = write!(io::stdout(), "{text}{end}");
    }
}

fn style(template: &str) -> ProgressStyle {
    ProgressStyle::with_template(template).expect("a constant template").progress_chars("=> ")
}

/// Encodes a value as a line. JSON itself requires escapes only below U+0020, but terminals also
/// obey other controls, and those for the direction of text.
pub fn json_line(value: &Value) -> String {
    let mut line = String::new();
    for letter in value.to_string().chars() {
        match letter {
            '\u{7f}'..='\u{9f}' | '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}' => {
                line += &format!("\\u{:04x}", u32::from(letter));
            }
            _ => line.push(letter),
        }
    }
    line + "\n"
}

/// Appends one line for each scalar value, with its path.
fn push_lines(path: &str, value: &Value, text: &mut String) {
    let below =
        |name: &str| if path.is_empty() { name.to_owned() } else { format!("{path}.{name}") };
    match value {
        Value::Object(fields) => {
            fields.iter().for_each(|(name, value)| push_lines(&below(name), value, text));
        }
        Value::Array(values) if values.iter().any(|value| value.is_object()) => {
            let numbered = values.iter().enumerate();
            numbered.for_each(|(at, value)| push_lines(&below(&at.to_string()), value, text));
        }
        Value::Null => {}
        Value::String(string) => *text += &(printable(&format!("{path:<24} {string}")) + "\n"),
        other => *text += &(printable(&format!("{path:<24} {other}")) + "\n"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn output_for_scripts_has_no_control_characters() {
        let value = json!({ "a": { "b": "é\x1b\n\u{9b}\u{202e}" }, "c": ["\x7f"] });
        let line = json_line(&value);
        assert_eq!(line.trim_end(), r#"{"a":{"b":"é\u001b\n\u009b\u202e"},"c":["\u007f"]}"#);
        assert_eq!(serde_json::from_str::<Value>(&line).expect("JSON"), value);
        let mut lines = String::new();
        push_lines("", &value, &mut lines);
        let words: Vec<&str> = lines.split_whitespace().collect();
        assert_eq!(words, ["a.b", r"é\x1b\x0a\xc2\x9b\xe2\x80\xae", "c", r#"["\x7f"]"#]);
    }
}
