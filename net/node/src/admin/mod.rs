//! Commands of an operator to a running node: JSON lines over a Unix socket or, from another
//! machine, over the replication port.
//!
//! ```text
//! ringctl --- {"command":"backup","path":"/var/backups/a"} ---> a thread of the node
//!         <-- {"event":"progress","phase":"backup",...} ------- repeatedly
//!         <-- {"event":"done","result":{...}} ----------------- or "failed" with a code
//! ```
//!
//! [`ringcache_monitor::admin`] defines these messages.
//!
//! - `dispatch`: passes each request to its command, with the parts of the node that it needs.
//! - `socket_path`: the default path of the socket.
//! - `remote`: operators on other machines.
//! - `client`: the other end of a connection, for `ringctl` and for `members`.
//! - `members`: read-only requests between the nodes of a cluster.
//! - `monitor`: the history of this node, and the overview of its cluster.
//! - `status`: the result of `status`.
//! - `keys`, `miss`: the commands `keys` and `explain-miss`.
//! - `records`, `prefix`: the commands `get`, `set` and `delete`.
//! - `memory`: the command `memory`.
//! - `node_names`: which node an operator means by a name.
//! - `cluster`: the commands of `ringctl cluster`.
//! - `replication`: the replication commands; `local_node` is this node's side of a comparison.
//!
//! Each connection has its own thread, which sends tasks to the workers. Workers never wait for an
//! operator.

mod backup;
pub mod client;
mod cluster;
mod dispatch;
mod hot;
mod keys;
pub mod local_node;
mod locks;
pub mod members;
pub mod memory;
mod miss;
pub mod monitor;
mod node_names;
mod prefix;
mod records;
pub mod remote;
pub mod replication;
pub mod socket_path;
pub mod status;

use std::io::{self, BufRead, BufReader, Read, Write};
use std::os::fd::AsFd;
use std::os::unix::net::{UnixListener, UnixStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use ringcache_monitor::admin::{
    AdminFailure, AdminReply, AdminRequest, FailureCode, ProgressLine, ReplyError,
};
use ringcache_uring::driver::IoInterface;
use ringcache_uring::sys;
use ringcache_worker::shared::WorkerShared;
use ringcache_worker::tasks::{Stopped, TaskSender};
use ringcache_worker::worker::message::RequestSender;

use crate::budget::MemoryBudget;
use crate::cluster::{Cluster, SaveWatch};
use crate::config::AdminSocket;
use crate::limits::{
    ADMIN_CLIENTS_MAX, ADMIN_IDLE_SECONDS, ADMIN_LINE_BYTES_MAX, ADMIN_PROGRESS_MILLIS,
};
use crate::peer::credentials::Credentials;
use crate::proxy::ClusterProxy;
use crate::threads;
pub use backup::parts::RunningParts;
use members::MemberDialler;
use replication::ReplicationCommands;

/// A command that ends within this time does not say what it waits for.
const SILENT_WAIT: Duration = Duration::from_millis(500);
const NEEDS_CREDENTIALS: &str = "commands from other machines need a node with \
                                 --replication-secret or --replication-tls-cert";

/// Why a command failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error(transparent)]
pub struct AdminError(pub AdminFailure);

impl AdminError {
    /// A failure that no program needs to tell from others.
    pub fn new(reason: impl ToString) -> Self {
        Self::with_code(FailureCode::Other, reason)
    }

    fn with_code(code: FailureCode, reason: impl ToString) -> Self {
        Self(AdminFailure { code, reason: reason.to_string() })
    }
}

impl From<Stopped> for AdminError {
    fn from(stopped: Stopped) -> Self {
        Self::with_code(FailureCode::Stopping, stopped)
    }
}

impl From<io::Error> for AdminError {
    fn from(error: io::Error) -> Self {
        Self::new(error)
    }
}

impl From<ReplyError> for AdminError {
    fn from(error: ReplyError) -> Self {
        match error {
            ReplyError::Failed(failure) => Self(failure),
            other => Self::new(other),
        }
    }
}

/// The parts of a node that operators can reach. `dispatch` passes each command the ones it needs.
#[derive(Clone)]
pub struct AdminContext {
    /// State that all workers share.
    pub shared: Arc<WorkerShared>,
    /// The cluster of this node, with `--cluster`.
    pub cluster: Option<Arc<Cluster>>,
    /// With `--proxy`.
    pub proxy: Option<Arc<ClusterProxy>>,
    /// `--admin-socket`. If it is off, operators on other machines are refused too.
    pub socket: AdminSocket,
    /// Whether the log keeps all changes that an incremental backup needs.
    pub logs_changes: bool,
    /// The flags that decide how much memory the node needs.
    pub budget: MemoryBudget,
    /// What the start has left out.
    pub omissions: Arc<crate::omissions::Omissions>,
    /// The kernel's interface that the node uses.
    pub io: IoInterface,
    /// Sends tasks to the workers.
    pub tasks: TaskSender,
    /// Sends connections to them.
    pub requests: RequestSender,
    /// The credentials between nodes.
    pub credentials: Arc<Credentials>,
    /// The replication commands, if the node replicates.
    pub replication_commands: Option<Arc<ReplicationCommands>>,
    /// The data of the live page and of `ringctl top`.
    pub monitor: Arc<monitor::Monitor>,
    /// The parts of backups that are being sent.
    pub parts: Arc<RunningParts>,
    /// Connects to other nodes.
    pub members: MemberDialler,
}

/// The context of commands that search this node and its cluster for keys.
#[derive(Clone, Copy)]
struct KeyContext<'n> {
    tasks: &'n TaskSender,
    cluster: Option<&'n Arc<Cluster>>,
    members: &'n MemberDialler,
}

/// Where an operator is connected from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Origin {
    /// The Unix socket: an operator on the same machine, with access to its files.
    Local,
    /// The replication port: usually another machine, without access to the node's files.
    Remote,
    /// A replication port without a secret or certificates. It sends all records to any replica,
    /// so it also sends backups, but nothing else.
    Anonymous,
    /// Another node of the cluster, which may only read.
    Member,
}

/// Starts the thread that accepts operators' connections. It runs until the process ends.
pub fn start(listener: UnixListener, context: AdminContext) -> io::Result<()> {
    let run = move || {
        sys::use_short_slices();
        let clients = Arc::new(AtomicUsize::new(0));
        for stream in listener.incoming() {
            match stream {
                Ok(stream) => admit(stream, &context, &clients),
                Err(error) => {
                    tracing::warn!(%error, "cannot accept an operator's connection");
                    thread::sleep(Duration::from_millis(100));
                }
            }
        }
    };
    threads::spawn("admin", run).map(drop)
}

/// Starts a thread for the connection, or refuses it with a reason.
fn admit(stream: UnixStream, context: &AdminContext, clients: &Arc<AtomicUsize>) {
    if clients.fetch_add(1, Ordering::Relaxed) >= ADMIN_CLIENTS_MAX {
        clients.fetch_sub(1, Ordering::Relaxed);
        return refuse(&mut &stream, too_many_operators());
    }
    let (context, count) = (context.clone(), Arc::clone(clients));
    let run = move || {
        let idle = Some(Duration::from_secs(ADMIN_IDLE_SECONDS));
        let timeouts_set =
            stream.set_read_timeout(idle).and_then(|()| stream.set_write_timeout(idle));
        let who =
            sys::peer_user(stream.as_fd()).map_or("an operator".into(), |id| format!("user {id}"));
        // The operator has disconnected, so nobody needs the error.
        let _ = timeouts_set.and_then(|()| serve(&stream, Origin::Local, &who, &context));
        count.fetch_sub(1, Ordering::Relaxed);
    };
    if let Err(error) = threads::spawn("operator", run) {
        tracing::warn!(%error, "cannot start a thread for an operator");
        clients.fetch_sub(1, Ordering::Relaxed);
    }
}

fn too_many_operators() -> AdminError {
    AdminError::new(format!("{ADMIN_CLIENTS_MAX} operators are already connected"))
}

fn refuse(stream: &mut dyn Write, error: AdminError) {
    // The operator may have disconnected.
    let _ = send_reply(stream, &error.0.into());
}

/// Answers the requests of one connection in order. The caller sets the stream's timeouts.
fn serve(
    stream: impl Read + Write + Send,
    origin: Origin,
    who: &str,
    context: &AdminContext,
) -> io::Result<()> {
    let mut input = BufReader::new(stream);
    let mut line = Vec::new();
    loop {
        line.clear();
        let bytes_max = ADMIN_LINE_BYTES_MAX as u64 + 1;
        if input.by_ref().take(bytes_max).read_until(b'\n', &mut line)? == 0 {
            return Ok(());
        }
        if line.last() != Some(&b'\n') {
            let reason = format!("a request is one line of at most {ADMIN_LINE_BYTES_MAX} bytes");
            refuse(input.get_mut(), AdminError::new(reason));
            return Ok(());
        }
        let mut request = AdminRequest::decode(&line);
        if let Ok(AdminRequest::Set { bytes, value, .. }) = &mut request {
            // Of a longer value, enough is kept for the worker to refuse it.
            let (mut data, most) = (
                input.by_ref().take(*bytes as u64),
                context.shared.sessions.options.item_bytes_max,
            );
            data.by_ref().take(u64::from(most) + 1).read_to_end(value)?;
            io::copy(&mut data, &mut io::sink())?;
            if data.limit() > 0 {
                return Ok(());
            }
        }
        let mut sink = ProgressSink::of(input.get_mut());
        let reply = match request {
            Ok(request) if origin == Origin::Anonymous && !request.is_for_backup() => {
                let error = AdminError::with_code(FailureCode::NeedsSecret, NEEDS_CREDENTIALS);
                refuse(input.get_mut(), error);
                return Err(io::Error::new(io::ErrorKind::PermissionDenied, NEEDS_CREDENTIALS));
            }
            Ok(request) => dispatch::execute(request, origin, who, context, &mut sink),
            Err(error) => {
                let reason = format!("not a request: {error}");
                Err(AdminError::with_code(FailureCode::UnknownRequest, reason))
            }
        };
        if sink.owes_data {
            // The operator would mistake a reply for the rest of the data.
            return Ok(());
        }
        let reply = match reply {
            Ok(result) => AdminReply::Done { result },
            Err(error) => error.0.into(),
        };
        send_reply(sink.stream, &reply)?;
    }
}

fn send_reply(stream: &mut dyn Write, reply: &AdminReply) -> io::Result<()> {
    stream.write_all(&reply.encode()?)
}

/// Sends progress reports of a command to its operator, at most one per [`ADMIN_PROGRESS_MILLIS`].
pub struct ProgressSink<'a> {
    stream: &'a mut (dyn Write + Send),
    /// Data was announced, but not all of it was sent.
    owes_data: bool,
    sent_at: Option<Instant>,
    began: Instant,
    /// The last reason for waiting, and when it was sent.
    reason: Option<(String, Instant)>,
    exit_delay: Option<SaveWatch>,
}

/// The operator has disconnected.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReceiverGone;

impl From<ReceiverGone> for AdminError {
    fn from(_: ReceiverGone) -> Self {
        Self::new("the operator has disconnected")
    }
}

impl<'a> ProgressSink<'a> {
    fn of(stream: &'a mut (dyn Write + Send)) -> Self {
        Self {
            stream,
            owes_data: false,
            sent_at: None,
            began: Instant::now(),
            reason: None,
            exit_delay: None,
        }
    }

    /// Keeps the process from ending before the result of the command has been sent.
    fn delay_exit(&mut self, watch: SaveWatch) {
        self.exit_delay = Some(watch);
    }

    /// Sends a progress report unless the last one was sent less than [`ADMIN_PROGRESS_MILLIS`]
    /// ago. `line` is called only if a report is sent.
    ///
    /// Errors: the operator has disconnected. Commands that can be cancelled should stop then.
    pub fn report(&mut self, line: impl FnOnce() -> ProgressLine) -> Result<(), ReceiverGone> {
        let pause = Duration::from_millis(ADMIN_PROGRESS_MILLIS);
        if self.sent_at.is_some_and(|sent_at| sent_at.elapsed() < pause) {
            return Ok(());
        }
        self.sent_at = Some(Instant::now());
        self.send(&AdminReply::Progress(line()))
    }

    /// Tells the operator what the command waits for, once it has lasted for `SILENT_WAIT`. An
    /// unchanged reason is repeated at that interval, so that both sides notice a lost connection.
    ///
    /// Errors: the operator has disconnected.
    pub fn wait_for(&mut self, reason: &str) -> Result<(), ReceiverGone> {
        let is_known =
            |(last, at): &(String, Instant)| last == reason && at.elapsed() < SILENT_WAIT;
        if self.began.elapsed() < SILENT_WAIT || self.reason.as_ref().is_some_and(is_known) {
            return Ok(());
        }
        self.reason = Some((reason.to_owned(), Instant::now()));
        let (phase, waits_for) = ("waiting".to_owned(), Some(reason.to_owned()));
        self.send(&AdminReply::Progress(ProgressLine { phase, waits_for, ..Default::default() }))
    }

    /// Sends bytes of a file.
    ///
    /// Errors: the operator has disconnected, or has not read them within [`ADMIN_IDLE_SECONDS`].
    fn send_data(&mut self, mut bytes: &[u8]) -> io::Result<()> {
        let deadline = Instant::now() + Duration::from_secs(ADMIN_IDLE_SECONDS);
        let too_slow = || io::Error::new(io::ErrorKind::TimedOut, "the operator reads too slowly");
        self.owes_data = true;
        send_reply(self.stream, &AdminReply::Data { bytes: bytes.len() as u32 })?;
        while !bytes.is_empty() {
            match self.stream.write(bytes) {
                Ok(count) if count < bytes.len() && Instant::now() >= deadline => {
                    return Err(too_slow());
                }
                Ok(count) => bytes = &bytes[count..],
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => return Err(too_slow()),
                Err(error) => return Err(error),
            }
        }
        self.owes_data = false;
        Ok(())
    }

    fn send(&mut self, reply: &AdminReply) -> Result<(), ReceiverGone> {
        send_reply(self.stream, reply).map_err(|_| ReceiverGone)
    }
}
