//! A connection from `ringctl` to a node.

use std::io::{self, Read, Write};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};

use ringcache_monitor::admin::{AdminQuery, AdminReply, AdminRequest, FailureCode, ListedKey};
use ringcache_node::admin::client::AdminClient;
use ringcache_node::admin::socket_path;
use serde_json::Value;

use crate::error::RequestError;
use crate::printer::Printer;
use crate::search::{self, Search};

/// The error for a port whose process cannot be reached for commands.
const UNREACHABLE_SOCKET: &str = "a process listens there, but its socket for operators cannot be \
    reached. It may be memcached: then start the node on another port, and name that with -p. \
    Otherwise run ringctl as root or as the node's user, or start the node with --admin-socket \
    PATH and ringctl with --socket PATH";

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

    /// Whether the node runs a release before 0.6.0.
    pub fn is_before_0_6(&mut self) -> Result<bool, RequestError> {
        let status = self.execute(&AdminRequest::Status {}, &Printer::new(true))?;
        let release = status["version"].as_str().unwrap_or_default();
        let minor = release.strip_prefix("0.").and_then(|rest| rest.split('.').next());
        Ok(minor.and_then(|minor| minor.parse::<u32>().ok()).is_some_and(|minor| minor < 6))
    }

    /// Sends a request, shows its progress and returns the result. An older node gets the request
    /// in the form that it knows, if there is one.
    pub fn execute(
        &mut self,
        request: &AdminRequest,
        printer: &Printer,
    ) -> Result<Value, RequestError> {
        let result = self.execute_listing(request, printer, |keys| printer.keys(&keys));
        if result.as_ref().is_err_and(|error| error.code() == Some(FailureCode::UnknownRequest))
            && let Some(older) = request.before_split_prefixes()
            && self.is_before_0_6()?
        {
            return self.execute(&older, printer);
        }
        result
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
