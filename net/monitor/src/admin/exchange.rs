//! The operator's side of the protocol, without I/O: send the line of a request, then pass each
//! received line to [`ReplyLine::decode`] until it is the result.

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::{
    AdminReply, AdminRequest, BackupLayout, HotReport, MissExplanation, NodeStatus, SaveOutcome,
};
use crate::memory::{MemoryQuery, MemoryReport};
use crate::report::MonitorReport;

/// The longest line that a program other than `ringctl` accepts from a node.
pub const REPLY_BYTES_MAX: u64 = 4 << 20;

/// Why a command has failed, for programs. The text of a failure is not stable.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum FailureCode {
    /// The node was started without `--cluster`.
    NoCluster,
    /// The node cannot decode the request, usually because it is older than its sender.
    UnknownRequest,
    /// The node is stopping.
    Stopping,
    /// The request needs a node with a secret or certificates.
    NeedsSecret,
    /// The node was started with `--admin-socket off`.
    CommandsOff,
    /// Any other cause, or a code of a newer version.
    #[serde(other)]
    Other,
}

impl FailureCode {
    /// The code for the text of a node that sends no codes.
    fn of_older_node(reason: &str) -> Self {
        match reason {
            "the node is stopping" => Self::Stopping,
            _ if reason.starts_with("not a request") => Self::UnknownRequest,
            _ if reason.contains("belongs to no cluster") => Self::NoCluster,
            _ if reason.contains("--replication-secret") => Self::NeedsSecret,
            _ if reason.contains("--admin-socket") => Self::CommandsOff,
            _ => Self::Other,
        }
    }
}

/// A command that a node has refused or could not complete.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{reason}")]
pub struct AdminFailure {
    /// The cause for programs.
    pub code: FailureCode,
    /// The cause for the operator.
    pub reason: String,
}

/// Why a request has no result.
#[derive(Debug, thiserror::Error)]
pub enum ReplyError {
    /// The connection has ended.
    #[error("the node closed the connection")]
    Closed,
    /// The line is no reply, or the result does not have its type.
    #[error(transparent)]
    Invalid(#[from] serde_json::Error),
    /// The node has reported a failure.
    #[error(transparent)]
    Failed(#[from] AdminFailure),
}

/// One line of a command that has not failed.
#[derive(Clone, Debug, PartialEq)]
pub enum ReplyLine {
    /// More lines follow.
    Interim(AdminReply),
    /// The last line.
    Result(Value),
}

impl ReplyLine {
    /// Decodes a received line, which is empty at the end of the connection.
    pub fn decode(line: &[u8]) -> Result<Self, ReplyError> {
        if line.is_empty() {
            return Err(ReplyError::Closed);
        }
        match serde_json::from_slice(line)? {
            AdminReply::Done { result } => Ok(Self::Result(result)),
            AdminReply::Failed { reason, code } => {
                let code = code.unwrap_or_else(|| FailureCode::of_older_node(&reason));
                Err(AdminFailure { code, reason }.into())
            }
            interim => Ok(Self::Interim(interim)),
        }
    }
}

/// A request whose result has a type.
pub trait AdminQuery {
    /// The result.
    type Result: DeserializeOwned;

    /// The request to send.
    fn request(&self) -> AdminRequest;

    /// Decodes the result.
    fn decode(result: Value) -> serde_json::Result<Self::Result> {
        serde_json::from_value(result)
    }
}

/// [`AdminRequest::Hot`] with its limit.
pub struct HotQuery(pub usize);

impl AdminQuery for HotQuery {
    type Result = HotReport;

    fn request(&self) -> AdminRequest {
        AdminRequest::Hot { limit: self.0, depth: None }
    }
}

/// [`AdminRequest::ExplainMiss`] with its key.
pub struct MissQuery<'k>(pub &'k str);

impl AdminQuery for MissQuery<'_> {
    type Result = MissExplanation;

    fn request(&self) -> AdminRequest {
        AdminRequest::ExplainMiss { key: self.0.to_owned() }
    }
}

/// [`AdminRequest::Status`].
pub struct StatusQuery;

impl AdminQuery for StatusQuery {
    type Result = NodeStatus;

    fn request(&self) -> AdminRequest {
        AdminRequest::Status {}
    }
}

/// [`AdminRequest::BackupLayout`].
pub struct LayoutQuery;

impl AdminQuery for LayoutQuery {
    type Result = BackupLayout;

    fn request(&self) -> AdminRequest {
        AdminRequest::BackupLayout {}
    }
}

/// [`AdminRequest::AwaitSave`].
pub struct SaveQuery;

impl AdminQuery for SaveQuery {
    type Result = SaveOutcome;

    fn request(&self) -> AdminRequest {
        AdminRequest::AwaitSave {}
    }
}

/// [`AdminRequest::Report`].
#[expect(missing_docs, reason = "the fields are those of the request")]
pub struct ReportQuery {
    pub seconds: u32,
    pub hot: bool,
}

impl AdminQuery for ReportQuery {
    type Result = MonitorReport;

    fn request(&self) -> AdminRequest {
        AdminRequest::Report { seconds: self.seconds, hot: self.hot }
    }

    fn decode(result: Value) -> serde_json::Result<MonitorReport> {
        MonitorReport::decode(&serde_json::from_value::<String>(result)?)
    }
}

impl AdminQuery for MemoryQuery {
    type Result = MemoryReport;

    fn request(&self) -> AdminRequest {
        AdminRequest::Memory { query: *self }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn code_of(fields: &str) -> FailureCode {
        match ReplyLine::decode(format!(r#"{{"event":"failed",{fields}}}"#).as_bytes()) {
            Err(ReplyError::Failed(failure)) => failure.code,
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn the_text_counts_only_without_a_code() {
        let text = r#""reason":"this node belongs to no cluster""#;
        assert_eq!(code_of(text), FailureCode::NoCluster);
        assert_eq!(code_of(&format!(r#"{text},"code":"stopping""#)), FailureCode::Stopping);
        assert_eq!(code_of(&format!(r#"{text},"code":"newer","more":1"#)), FailureCode::Other);
        assert_eq!(code_of(r#""reason":"reworded","code":"no_cluster""#), FailureCode::NoCluster);
    }

    #[test]
    fn the_texts_of_released_nodes_have_codes() {
        for (reason, code) in [
            ("the node is stopping", FailureCode::Stopping),
            ("a:1: the node is stopping", FailureCode::Other),
            ("not a request: unknown variant `locks`", FailureCode::UnknownRequest),
            ("this node takes no commands: --admin-socket is off", FailureCode::CommandsOff),
            (
                "commands from other machines need a node with --replication-secret or \
                 --replication-tls-cert",
                FailureCode::NeedsSecret,
            ),
        ] {
            assert_eq!(code_of(&format!(r#""reason":"{reason}""#)), code);
        }
    }
}
