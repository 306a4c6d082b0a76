//! Results as a person reads them on a terminal: the verdict, the next step, and a few figures.
//!
//! Each text is a function of a decoded result, which may be from a node of another version.

mod backup;
mod cluster;
mod replication;
mod status;
mod stop;
#[cfg(test)]
mod tests;

use ringcache_cluster::status::ClusterStatus;
use ringcache_monitor::admin::{FailureCode, ReportQuery};
use ringcache_monitor::key_text::printable;
use ringcache_monitor::report::MonitorReport;
use ringcache_monitor::units;
use ringcache_node::admin::client::ClusterQuery;

use crate::Command;
use crate::cluster::ClusterCommand;
use crate::connection::NodeConnection;
use crate::error::RequestError;
use crate::result::TypedResult;

/// The input of an answer in addition to the node's result.
pub struct Background {
    /// The start of a command line that reaches the same node, such as `ringctl -p 11212`.
    ringctl: String,
    /// The result of `cluster status`; `None` outside a cluster.
    cluster: Option<ClusterStatus>,
    /// The node's report for the live page, which has its readiness and its current problems.
    report: MonitorReport,
}

impl Background {
    /// Creates the background of a node about which nothing is known yet.
    pub fn new(ringctl: String) -> Self {
        Self { ringctl, cluster: None, report: MonitorReport::default() }
    }

    /// Asks the node for what the answer to `command` needs. Call this before the command: after a
    /// restore, the node serves the connection at a lower priority.
    pub fn fetch(
        &mut self,
        command: &Command,
        connection: &mut NodeConnection,
    ) -> Result<(), RequestError> {
        let is_status = matches!(command, Command::Status | Command::Watch { .. });
        if is_status {
            let report = connection.ask(&ReportQuery { seconds: 0, hot: false });
            self.report = if_applicable(report)?.unwrap_or_default();
        }
        if is_status
            || matches!(command, Command::Backup { .. })
            || matches!(command, Command::Cluster(ClusterCommand::Explain { .. }))
        {
            self.cluster = if_applicable(connection.ask(&ClusterQuery))?;
        }
        Ok(())
    }

    /// A command for the same node, in backticks.
    fn command(&self, arguments: &str) -> String {
        format!("`{} {arguments}`", self.ringctl)
    }
}

/// Returns `None` if the node has refused a request because it has no cluster, is too old, or is
/// stopping.
fn if_applicable<T>(result: Result<T, RequestError>) -> Result<Option<T>, RequestError> {
    use FailureCode::{NoCluster, Stopping, UnknownRequest};
    match result.as_ref().err().and_then(RequestError::code) {
        Some(NoCluster | UnknownRequest | Stopping) => Ok(None),
        _ => result.map(Some),
    }
}

/// The answer to a command; `None` if its usual text is already meant for people.
pub fn describe(
    command: &Command,
    result: &TypedResult,
    background: &Background,
) -> Option<String> {
    let answer = match (command, result) {
        (_, TypedResult::Status(status)) => status::describe(status, background),
        (Command::Backup { since, .. }, TypedResult::Backup(backup)) => {
            backup::backup(backup, since.as_deref(), background)
        }
        (_, TypedResult::Restore(restore)) => backup::restore(restore, background),
        (_, TypedResult::Verify(comparison)) => replication::verify(comparison, background),
        (Command::Promote { .. }, TypedResult::Role(role)) => {
            replication::promote(role, background)
        }
        (_, TypedResult::Role(role)) => replication::follow(role, background),
        (_, TypedResult::Stop(summary)) => stop::describe(summary, background),
        (Command::Cluster(command), _) => cluster::describe(command, result, background)?,
        _ => return None,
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

fn records(count: u64) -> String {
    units::counted(count, "record")
}

fn bytes(count: u64) -> String {
    units::bytes(count as f64)
}

/// Turns a clause of the node into a sentence.
pub fn sentence(clause: &str) -> String {
    // An address or a flag at the start keeps its case.
    let is_word = clause.split(' ').next().is_some_and(|it| it.chars().all(char::is_alphabetic));
    let mut sentence = format!("{}.", clause.trim_end_matches('.'));
    sentence.get_mut(..usize::from(is_word)).into_iter().for_each(str::make_ascii_uppercase);
    sentence
}
