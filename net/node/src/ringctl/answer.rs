//! Results as a person reads them on a terminal: the verdict, the next step, and a few figures.
//!
//! Each text is a function of a result's JSON, so it also works with nodes of other versions.

mod backup;
mod cluster;
mod replication;
mod status;
mod stop;
#[cfg(test)]
mod tests;

use ringcache_monitor::admin::AdminRequest;
use ringcache_monitor::key_text::printable;
use ringcache_monitor::units;
use ringcache_node::cluster::ClusterStopped;
use serde_json::Value;

use crate::Command;
use crate::cluster::ClusterCommand;
use crate::connection::{NodeConnection, RequestError};
use crate::printer::Printer;

/// The input of an answer in addition to the node's result.
pub struct Background {
    /// The start of a command line that reaches the same node, such as `ringctl -p 11212`.
    ringctl: String,
    /// The result of `cluster status`; null outside a cluster.
    cluster: Value,
    /// The node's report for the live page, which has its readiness and its current problems.
    report: Value,
}

impl Background {
    /// Creates the background of a node about which nothing is known yet.
    pub fn new(ringctl: String) -> Self {
        Self { ringctl, cluster: Value::Null, report: Value::Null }
    }

    /// Asks the node for what the answer to `command` needs. Call this before the command: after a
    /// backup, the node serves the connection at idle priority.
    pub fn fetch(
        &mut self,
        command: &Command,
        connection: &mut NodeConnection,
    ) -> Result<(), RequestError> {
        let mut ask = |request| match connection.execute(&request, &Printer::silent()) {
            Err(RequestError::Failed(reason)) if does_not_apply(&reason) => Ok(Value::Null),
            result => result,
        };
        let is_status = matches!(command, Command::Status | Command::Watch { .. });
        if is_status {
            let report = ask(AdminRequest::Report { seconds: 0, hot: false })?;
            self.report = report.as_str().map_or(Ok(Value::Null), serde_json::from_str)?;
        }
        if is_status
            || matches!(command, Command::Backup { .. })
            || matches!(command, Command::Cluster(ClusterCommand::Explain { .. }))
        {
            self.cluster = ask(AdminRequest::ClusterStatus {})?;
        }
        Ok(())
    }

    /// A command for the same node, in backticks.
    fn command(&self, arguments: &str) -> String {
        format!("`{} {arguments}`", self.ringctl)
    }
}

/// Whether a node has refused a request because it has no cluster, is too old, or is stopping.
fn does_not_apply(reason: &str) -> bool {
    reason.contains("belongs to no cluster")
        || reason.starts_with("not a request")
        || reason == ClusterStopped.to_string()
}

/// The answer to a command; `None` if its usual text is already meant for people.
pub fn describe(command: &Command, result: &Value, background: &Background) -> Option<String> {
    let answer = match command {
        Command::Status | Command::Watch { .. } => status::describe(result, background),
        Command::Backup { since, .. } => backup::backup(result, since.as_deref(), background),
        Command::Restore { .. } => backup::restore(result, background),
        Command::Verify { .. } => replication::verify(result, background),
        Command::Promote { .. } => replication::promote(result, background),
        Command::Demote { .. } | Command::Replicate { .. } => {
            replication::follow(result, background)
        }
        Command::Cluster(command) => cluster::describe(command, result, background)?,
        Command::Lock(_) | Command::Locks(_) => return None,
        Command::Top(_) | Command::Inspect(_) | Command::Completions { .. } => return None,
    };
    Some(answer.0)
}

/// Lines of text without control characters.
struct Answer(String);

impl Answer {
    fn new(verdict: impl AsRef<str>) -> Self {
        let mut answer = Self(String::new());
        answer.line(verdict);
        answer
    }

    fn line(&mut self, text: impl AsRef<str>) {
        self.0 += &printable(text.as_ref());
        self.0.push('\n');
    }

    fn next_step(&mut self, text: impl AsRef<str>) {
        self.line(format!("Next: {}.", text.as_ref()));
    }

    fn row(&mut self, label: &str, text: impl AsRef<str>) {
        self.line(format!("  {label:<11} {}", text.as_ref()));
    }
}

/// Quotes an argument for a shell, if it needs that.
pub fn quoted(argument: &str) -> String {
    let is_plain = |letter: char| letter.is_alphanumeric() || "_-+=:,./@%".contains(letter);
    match !argument.is_empty() && argument.chars().all(is_plain) {
        true => argument.to_owned(),
        false => format!("'{}'", argument.replace('\'', r"'\''")),
    }
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

fn number(value: &Value) -> u64 {
    value.as_u64().unwrap_or_default()
}

fn items(list: &Value) -> &[Value] {
    list.as_array().map_or(&[], Vec::as_slice)
}

fn records(count: &Value) -> String {
    units::counted(number(count), "record")
}

fn bytes(count: &Value) -> String {
    units::bytes(number(count) as f64)
}

fn duration(seconds: &Value) -> String {
    units::duration(seconds.as_f64().unwrap_or_default())
}

/// Turns a clause of the node into a sentence.
fn sentence(clause: &str) -> String {
    // An address or a flag at the start keeps its case.
    let is_word = clause.split(' ').next().is_some_and(|it| it.chars().all(char::is_alphabetic));
    let mut sentence = format!("{}.", clause.trim_end_matches('.'));
    sentence.get_mut(..usize::from(is_word)).into_iter().for_each(str::make_ascii_uppercase);
    sentence
}
