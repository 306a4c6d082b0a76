//! The local nodes of a trial, each with half the memory of the one before.

use std::fs::{File, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Child, Command, Stdio};

use futures_util::future::try_join_all;
use ringcache_uring::sys::kill_with_parent;
use tokio::net::UnixStream;

use super::forecast::SizeCounts;
use super::hits::Differences;
use super::{ROUND, TIMEOUT};
use crate::cache::CacheConnection;
use crate::error::{Error, ErrorContext, Result, with_timeout};
use crate::fleet::TEMPORARY_FILE;

const NAME: &str = "a local node";
const SIZES: u32 = 5;
/// A smaller node holds too few records for its memory to represent a real one.
const NODE_BYTES_MIN: u64 = 1 << 20;
/// Records and their index fill this part of a node of an ordinary size. A small one keeps up to
/// [`RESERVE_BYTES_MAX`] more free, so it gets additional memory, and is judged by what it holds.
const USUAL_FILL: f64 = 0.94;
const RESERVE_BYTES_MAX: u64 = 2 << 20;
const INDEX_BYTES_PER_KEY: u64 = 12;

pub(super) struct LocalNodes(pub Vec<LocalNode>);

pub(super) struct LocalNode {
    connection: CacheConnection,
    /// The memory that it represents.
    bytes: u64,
    /// The lookups that it has answered differently than the servers.
    pub differences: Differences,
    _process: NodeProcess,
}

/// The kernel also kills it if the bridge crashes.
struct NodeProcess(Child);

impl Drop for NodeProcess {
    fn drop(&mut self) {
        _ = self.0.kill().and_then(|()| self.0.wait());
    }
}

impl LocalNodes {
    /// Starts at least two nodes, the first with `bytes` of memory.
    pub async fn start(program: Option<&Path>, bytes: f64, item_bytes: u64) -> Result<Self> {
        if (bytes as u64) < 2 * NODE_BYTES_MIN {
            return Err(Error::fatal("the local nodes would be too small: raise --share"));
        }
        let sibling = std::env::current_exe().map(|bridge| bridge.with_file_name("ringcached"));
        let usual = sibling.ok().filter(|it| it.is_file()).unwrap_or("ringcached".into());
        let sizes = (0..SIZES).map(|at| bytes as u64 >> at).filter(|it| *it >= NODE_BYTES_MIN);
        let start = |bytes| {
            with_timeout(
                TIMEOUT,
                NAME,
                LocalNode::start(program.unwrap_or(&usual), bytes, item_bytes),
            )
        };
        try_join_all(sizes.map(start)).await.map(Self)
    }

    pub async fn count(&mut self) -> Result<Vec<SizeCounts>> {
        let whole = self.0[0].bytes as f64;
        let counting = self.0.iter_mut().map(async |node| {
            let stats = with_timeout(TIMEOUT, NAME, node.connection.stats("stats")).await?;
            let [evictions, records, bytes, limit] =
                ["evictions", "curr_items", "bytes", "limit_maxbytes"]
                    .map(|it| stats.number(it).unwrap_or(0));
            let (is_full, held) =
                (evictions > 0, (bytes + records * INDEX_BYTES_PER_KEY) as f64 / USUAL_FILL);
            let least =
                if is_full { limit.saturating_sub(reserve(node.bytes)) } else { node.bytes };
            let size = held.min(limit as f64).max(least as f64) / whole;
            Ok(SizeCounts {
                size,
                held: held / whole,
                differences: node.differences,
                records,
                is_full,
            })
        });
        try_join_all(counting).await
    }
}

impl LocalNode {
    /// The socket is in a private folder, which is removed again, so nobody else can read values.
    async fn start(program: &Path, bytes: u64, item_bytes: u64) -> Result<Self> {
        let folder = tempfile::Builder::new().permissions(Permissions::from_mode(0o700)).tempdir();
        let folder = folder.or_stop(TEMPORARY_FILE)?;
        let [socket, log] = ["socket", "log"].map(|name| folder.path().join(name));
        let flags = format!(
            "-t 1 -c 32 -m {}k -I {} --compress --admin-socket off -s",
            (bytes + reserve(bytes) / 2) >> 10,
            item_bytes.min(bytes / 4)
        );
        let mut command = Command::new(program);
        command.args(flags.split(' ')).arg(&socket).stdin(Stdio::null()).stdout(Stdio::null());
        command.stderr(File::create(&log).or_stop(TEMPORARY_FILE)?);
        // Neither Ctrl-C nor the variables of a service are meant for the node.
        command.process_group(0).env_clear().envs(std::env::var_os("PATH").map(|it| ("PATH", it)));
        kill_with_parent(&mut command);
        let advice = format!("cannot run {} (install it, or add --ringcached)", program.display());
        let mut process = NodeProcess(command.spawn().or_stop(advice)?);
        while process.0.try_wait().or_stop(NAME)?.is_none() {
            if let Ok(stream) = UnixStream::connect(&socket).await {
                let mut connection = CacheConnection::over(NAME, Box::new(stream));
                if connection.request(b"mn\r\n").await.is_ok() {
                    return Ok(Self {
                        connection,
                        bytes,
                        differences: Differences::default(),
                        _process: process,
                    });
                }
            }
            tokio::time::sleep(ROUND).await;
        }
        let output = std::fs::read_to_string(log).unwrap_or_default();
        Err(Error::fatal(format!("{} has ended: {}", program.display(), output.trim())))
    }

    /// Sends `count` commands without values in their replies. Returns which have succeeded.
    pub async fn execute(&mut self, commands: &[u8], count: usize) -> Result<Vec<bool>> {
        let executing = async {
            self.connection.send(commands).await?;
            let mut results = Vec::with_capacity(count);
            for _ in 0..count {
                results.push(self.connection.parse_line(|line| line.starts_with(b"HD")).await?);
            }
            Ok(results)
        };
        with_timeout(TIMEOUT, NAME, executing).await
    }
}

fn reserve(bytes: u64) -> u64 {
    RESERVE_BYTES_MAX.min(bytes / 2)
}
