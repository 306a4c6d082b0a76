//! Lists the keys of a memcached or Ringcache with `lru_crawler`.
//!
//! memcached may hold the lock of a key while the reader of a dump is slow. A separate task
//! therefore writes the whole dump to a temporary file first.

use std::time::{Duration, Instant};

use async_trait::async_trait;
use bytes::Bytes;
use percent_encoding::percent_decode;
use tokio::task::JoinSet;

use super::key_file::{KeyFile, KeyFileReader};
use super::old_server::KeyList;
use crate::cache::{CacheConfig, CacheConnection};
use crate::error::{ErrorContext, Result, with_timeout};

/// The dump commands in order of preference. Every memcached 1.6 supports the last one, but it can
/// miss keys that are in use. `mgdump` is ambiguous: memcached prints the spaces and line ends in
/// keys of the binary protocol as they are, so a key can even look like the end of the dump.
const COMMANDS: [&str; 2] = ["metadump hash", "metadump all"];
/// A server creates one dump at a time.
const BUSY_PAUSE: Duration = Duration::from_millis(200);
const BUSY_TIME_MAX: Duration = Duration::from_secs(600);

/// The keys of one server.
pub(super) struct KeyDump {
    dumping: JoinSet<Result<KeyFileReader>>,
    file: Option<KeyFileReader>,
}

impl KeyDump {
    /// Starts the dump in the background. `timeout` applies to each of its lines.
    pub fn start(config: &CacheConfig, address: &str, timeout: Duration) -> Self {
        let mut dumping = JoinSet::new();
        dumping.spawn(dump(config.clone(), address.to_owned(), timeout));
        Self { dumping, file: None }
    }
}

#[async_trait(?Send)]
impl KeyList for KeyDump {
    async fn next_page(&mut self) -> Result<Option<Vec<Bytes>>> {
        if let Some(dumped) = self.dumping.join_next().await {
            self.file = Some(dumped.or_stop("cannot list the keys")??);
        }
        match &mut self.file {
            Some(file) => file.next_page().await,
            None => Ok(None),
        }
    }

    fn total(&self) -> Option<u64> {
        self.file.as_ref()?.total()
    }
}

async fn dump(config: CacheConfig, address: String, timeout: Duration) -> Result<KeyFileReader> {
    let mut file = KeyFile::new()?;
    let mut server =
        with_timeout(timeout, &address, CacheConnection::open(&config, &address)).await?;
    let mut line = start_dump(&mut server, timeout).await?;
    while line != "END" {
        let Some(key) = key_field(&line) else {
            let advice = "cannot list the keys (this needs lru_crawler, and no -X)";
            return Err(server.unexpected(&line).context(advice));
        };
        file.push(&key, 0)?;
        line = with_timeout(timeout, &address, server.line()).await?;
    }
    file.reader()
}

/// Sends the first of [`COMMANDS`] that the server supports, and returns the dump's first line.
async fn start_dump(server: &mut CacheConnection, timeout: Duration) -> Result<Bytes> {
    let (mut choice, started) = (0, Instant::now());
    loop {
        let command = format!("lru_crawler {}\r\n", COMMANDS[choice]);
        let line = with_timeout(timeout, "a server", server.request(command.as_bytes())).await?;
        let is_busy = line.starts_with(b"BUSY") || line.starts_with(b"ERROR locked");
        if is_busy && started.elapsed() < BUSY_TIME_MAX {
            tokio::time::sleep(BUSY_PAUSE).await;
        } else if (line == "ERROR" || line.starts_with(b"BADCLASS")) && choice + 1 < COMMANDS.len()
        {
            choice += 1;
        } else if line == "OK" {
            // Older versions begin without this line.
            return with_timeout(timeout, "a server", server.line()).await;
        } else {
            return Ok(line);
        }
    }
}

/// The key in a line of `metadump` or `watch`.
pub(super) fn key_field(line: &[u8]) -> Option<Bytes> {
    let key = line.split(|byte| *byte == b' ').find_map(|field| field.strip_prefix(b"key="))?;
    Some(percent_decode(key).collect())
}
