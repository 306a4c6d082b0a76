//! A connection from `ringctl` to a node.

use std::io::{self, Read, Write};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};

use ringcache_monitor::admin::{
    AdminFailure, AdminQuery, AdminReply, AdminRequest, FailureCode, ListedKey, ReplyError,
};
use ringcache_node::admin::client::AdminClient;
use ringcache_node::admin::socket_path;
use serde_json::Value;

use crate::printer::Printer;
use crate::search::{self, Search};

/// The error for a port whose process cannot be reached for commands.
const UNREACHABLE_SOCKET: &str = "a process listens there, but its socket for operators cannot be \
    reached: run ringctl as root or as the node's user, or start the node with --admin-socket PATH \
    and ringctl with --socket PATH";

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

/// The transport of a connection.
pub trait ByteStream: Read + Write {}

impl<S: Read + Write> ByteStream for S {}

/// A connection to a node that accepts commands.
pub struct NodeConnection(AdminClient<Box<dyn ByteStream>>);

impl NodeConnection {
    /// Wraps a stream whose other end accepts commands.
    pub fn over(stream: impl Read + Write + 'static) -> Self {
        Self(AdminClient::new(Box::new(stream), u64::MAX))
    }

    /// Connects to the socket at `path`, or finds the one of the server on `port`.
    pub fn open(path: Option<&Path>, port: u16) -> Result<Self, RequestError> {
        if let Some(path) = path {
            let failed = |source| RequestError::Socket { path: path.display().to_string(), source };
            return UnixStream::connect(path).map(Self::over).map_err(failed);
        }
        let connect = |path: PathBuf| UnixStream::connect(path).ok();
        if let Some(stream) = socket_path::candidates(port).into_iter().find_map(connect) {
            return Ok(Self::over(stream));
        }
        let reason = match search::by_port(port) {
            Search::Found(path) => match connect(path) {
                Some(stream) => return Ok(Self::over(stream)),
                None => UNREACHABLE_SOCKET,
            },
            Search::Hidden => {
                match socket_path::candidates_of_others(port).into_iter().find_map(connect) {
                    Some(stream) => return Ok(Self::over(stream)),
                    None => UNREACHABLE_SOCKET,
                }
            }
            Search::NothingListens => {
                "nothing listens there; set another port with -p, or the node's --admin-socket \
                 with --socket"
            }
        };
        Err(RequestError::NotFound { port, reason })
    }

    /// Waits until the node's process has ended, which closes the connection.
    pub fn await_exit(&mut self) -> Result<(), RequestError> {
        let reason = "the cluster has stopped, but the process of this node still runs: wait for \
                      its end before you start it again";
        self.0.is_closed().then_some(()).ok_or(RequestError::Failed(reason.into()))
    }

    /// Sends a request whose progress is not shown.
    pub fn ask<Q: AdminQuery>(&mut self, query: &Q) -> Result<Q::Result, RequestError> {
        self.0.ask(query, |_| Ok(()))
    }

    /// Sends a request, shows its progress and returns the result.
    pub fn execute(
        &mut self,
        request: &AdminRequest,
        printer: &Printer,
    ) -> Result<Value, RequestError> {
        self.execute_listing(request, printer, |keys| printer.keys(&keys))
    }

    /// Like [`NodeConnection::execute`], but passes each part of a list of keys to `receive`.
    pub fn execute_listing(
        &mut self,
        request: &AdminRequest,
        printer: &Printer,
        mut receive: impl FnMut(Vec<ListedKey>) -> io::Result<()>,
    ) -> Result<Value, RequestError> {
        self.0.execute(request, |reply| {
            match reply {
                AdminReply::Progress(progress) => printer.progress(&progress),
                AdminReply::Status { status } => printer.status(&status),
                AdminReply::Keys { keys } => receive(keys).map_err(RequestError::Output)?,
                _ => return Err(io::Error::from(io::ErrorKind::InvalidData).into()),
            }
            Ok(())
        })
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
