//! The errors of `ringctl`.

use std::io;

use ringcache_monitor::admin::{AdminFailure, FailureCode, ReplyError};

/// Why a request failed.
#[derive(Debug, thiserror::Error)]
pub enum RequestError {
    /// The arguments are invalid.
    #[error("{0}")]
    Usage(String),
    /// The socket given with `--socket` cannot be opened.
    #[error(
        "cannot connect to {path}: {source}; --socket takes the path of the node's --admin-socket"
    )]
    Socket {
        /// The path as given.
        path: String,
        /// The error of the system call.
        source: io::Error,
    },
    /// No node was found on a port.
    #[error("no node found on port {port}: {reason}")]
    NotFound {
        /// The port for clients, given with `-p`.
        port: u16,
        /// The reason and a solution.
        reason: &'static str,
    },
    /// A node on another machine cannot be reached or refuses this operator.
    #[error("cannot connect to {host}: {reason}")]
    Refused {
        /// The address as given.
        host: String,
        /// The reason.
        reason: String,
        /// Whether the network has failed, rather than the credentials.
        is_temporary: bool,
    },
    /// The connection ended before the reply.
    #[error("the node closed the connection before it replied")]
    Ended,
    /// The connection failed.
    #[error("lost the connection to the node: {0}")]
    Broken(#[from] io::Error),
    /// The reply cannot be parsed, possibly because the node has another version.
    #[error("invalid reply from the node: {0}")]
    InvalidReply(#[from] serde_json::Error),
    /// The standard output cannot be written.
    #[error("cannot write the output: {0}")]
    Output(io::Error),
    /// The node refused the request or could not complete it.
    #[error(transparent)]
    Node(AdminFailure),
    /// The key of `get` has no value.
    #[error("{0} is not in the cache")]
    Missing(String),
    /// The command cannot be completed.
    #[error("{0}")]
    Failed(String),
}

impl RequestError {
    /// The code of a failure that the node has reported.
    pub fn code(&self) -> Option<FailureCode> {
        if let Self::Node(failure) = self { Some(failure.code) } else { None }
    }
}

impl From<ReplyError> for RequestError {
    fn from(error: ReplyError) -> Self {
        match error {
            ReplyError::Closed => Self::Ended,
            ReplyError::Invalid(error) => Self::InvalidReply(error),
            ReplyError::Failed(mut failure) => {
                if failure.code == FailureCode::UnknownRequest {
                    // The rest lists all requests that the node knows.
                    let cause = failure.reason.split(", expected").next().unwrap_or_default();
                    failure.reason = format!("the node may be too old for this command ({cause})");
                }
                Self::Node(failure)
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_command_that_the_node_lacks_points_to_its_release() {
        let reason = "not a request: unknown variant `get`, expected one of `status`".into();
        let failure = AdminFailure { code: FailureCode::UnknownRequest, reason };
        assert_eq!(
            RequestError::from(ReplyError::Failed(failure)).to_string(),
            "the node may be too old for this command (not a request: unknown variant `get`)"
        );
    }
}
