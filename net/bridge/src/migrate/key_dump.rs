//! Lists the keys of a memcached or Ringcache with `lru_crawler`.
//!
//! memcached may hold the lock of a key while the reader of a dump is slow. A separate task
//! therefore writes the whole dump to a temporary file first.

use std::fs::File;
use std::io::{self, BufReader, BufWriter, Read, Seek, Write};
use std::time::{Duration, Instant};

use async_trait::async_trait;
use bytes::Bytes;
use percent_encoding::percent_decode;
use tokio::task::JoinSet;

use super::old_server::{KeyList, PAGE_KEYS};
use crate::cache::{CacheConfig, CacheConnection, dumped_key};
use crate::error::{ErrorContext, Result, with_timeout};

/// The dump commands in order of preference. Every memcached 1.6 supports the last one, but it can
/// miss keys that are in use.
const COMMANDS: [&str; 3] = ["mgdump hash", "metadump hash", "metadump all"];
/// A server creates one dump at a time.
const BUSY_PAUSE: Duration = Duration::from_millis(200);
const BUSY_TIME_MAX: Duration = Duration::from_secs(600);
const FILE_ERROR: &str = "cannot use a temporary file (set TMPDIR)";

/// The keys of one server.
pub(super) struct KeyDump {
    dumping: JoinSet<Result<File>>,
    /// The finished dump: for each key, one length byte and the key.
    file: Option<BufReader<File>>,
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
            self.file = Some(BufReader::new(dumped.or_stop("cannot list the keys")??));
        }
        let keys = std::iter::from_fn(|| read_key(self.file.as_mut()?).transpose());
        let keys: Vec<_> = keys.take(PAGE_KEYS).collect::<io::Result<_>>().or_stop(FILE_ERROR)?;
        Ok(Some(keys).filter(|keys| !keys.is_empty()))
    }
}

fn read_key(file: &mut BufReader<File>) -> io::Result<Option<Bytes>> {
    let Some(length) = file.bytes().next().transpose()? else { return Ok(None) };
    let mut key = vec![0; length.into()];
    file.read_exact(&mut key)?;
    Ok(Some(key.into()))
}

async fn dump(config: CacheConfig, address: String, timeout: Duration) -> Result<File> {
    let mut file = BufWriter::new(tempfile::tempfile().or_stop(FILE_ERROR)?);
    let mut server =
        with_timeout(timeout, &address, CacheConnection::open(&config, &address)).await?;
    let mut line = start_dump(&mut server, timeout).await?;
    while line != "EN" && line != "END" {
        let key = dumped_key(&line).or_else(|| key_field(&line));
        let Some((Ok(length), key)) = key.map(|key| (u8::try_from(key.len()), key)) else {
            let advice = "cannot list the keys (this needs lru_crawler, and no -X)";
            return Err(server.unexpected(&line).context(advice));
        };
        file.write_all(&[length]).and_then(|()| file.write_all(&key)).or_stop(FILE_ERROR)?;
        line = with_timeout(timeout, &address, server.line()).await?;
    }
    file.rewind().or_stop(FILE_ERROR)?;
    file.into_inner().or_stop(FILE_ERROR)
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
