//! A blocking connection that sends commands to a node, for `ringctl` and for other nodes.

use std::io::{self, BufRead, BufReader, ErrorKind, Read, Write};

use ringcache_cluster::status::ClusterStatus;
use ringcache_monitor::admin::{AdminQuery, AdminReply, AdminRequest, ReplyError, ReplyLine};
use serde_json::Value;

/// [`AdminRequest::ClusterStatus`].
pub struct ClusterQuery;

impl AdminQuery for ClusterQuery {
    type Result = ClusterStatus;

    fn request(&self) -> AdminRequest {
        AdminRequest::ClusterStatus {}
    }
}

/// A connection to a node. Drop it after an error other than [`ReplyError::Failed`].
pub struct AdminClient<S> {
    stream: BufReader<S>,
    line_bytes_max: u64,
}

impl<S: Read + Write> AdminClient<S> {
    /// Uses a stream whose other end accepts commands. Longer lines of replies are errors.
    pub fn new(stream: S, line_bytes_max: u64) -> Self {
        Self { stream: BufReader::new(stream), line_bytes_max }
    }

    /// The stream, to change its timeouts.
    pub fn stream(&self) -> &S {
        self.stream.get_ref()
    }

    /// Sends a request, passes each line before the result to `receive`, and returns the result as
    /// it has arrived.
    pub fn execute<E: From<io::Error> + From<ReplyError>>(
        &mut self,
        request: &AdminRequest,
        mut receive: impl FnMut(AdminReply) -> Result<(), E>,
    ) -> Result<Value, E> {
        let mut line = request.encode().map_err(ReplyError::from)?;
        self.stream.get_mut().write_all(&line)?;
        loop {
            line.clear();
            self.stream.by_ref().take(self.line_bytes_max).read_until(b'\n', &mut line)?;
            match ReplyLine::decode(&line)? {
                ReplyLine::Interim(AdminReply::Other) => {}
                ReplyLine::Interim(reply) => receive(reply)?,
                ReplyLine::Result(result) => return Ok(result),
            }
        }
    }

    /// Like [`AdminClient::execute`], but returns the result with its type.
    pub fn ask<Q: AdminQuery, E: From<io::Error> + From<ReplyError>>(
        &mut self,
        query: &Q,
        receive: impl FnMut(AdminReply) -> Result<(), E>,
    ) -> Result<Q::Result, E> {
        Ok(Q::decode(self.execute(&query.request(), receive)?).map_err(ReplyError::from)?)
    }

    /// Waits for the end of a connection on which no reply is due. Returns false at its read
    /// timeout.
    pub fn is_closed(&mut self) -> bool {
        // TLS reports the exit of a process as an error.
        let end = io::copy(&mut self.stream, &mut io::sink());
        !end.is_err_and(|error| matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::TimedOut))
    }
}
