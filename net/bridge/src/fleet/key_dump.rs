//! Lists the keys of a memcached or Ringcache with `lru_crawler`.

use std::str::FromStr;
use std::time::{Duration, Instant};

use bytes::Bytes;
use percent_encoding::percent_decode;
use tokio::task::JoinSet;

use super::{KeySink, ListedKey, PAGE_KEYS};
use crate::cache::{CacheConfig, CacheConnection};
use crate::change::unix_time;
use crate::error::{ErrorContext, Result, with_timeout};

/// The dump commands in order of preference. Every memcached 1.6 supports the last one, but it can
/// miss keys that are in use. `mgdump` is ambiguous: memcached prints the spaces and line ends in
/// keys of the binary protocol as they are, so a key can even look like the end of the dump.
const COMMANDS: [&str; 2] = ["metadump hash", "metadump all"];
/// A server creates one dump at a time, and none while its hash table grows.
const BUSY_PAUSE: Duration = Duration::from_millis(200);
const BUSY_TIME_MAX: Duration = Duration::from_secs(600);
/// More dumps at once would each be read more slowly, which can hold a server's clients up.
const LISTINGS_AT_ONCE: usize = 4;

/// Runs each listing as a task, which continues while the caller waits for something else.
/// memcached may hold the lock of a key while the reader of a dump is slow.
pub(crate) async fn run_listings(
    listings: impl IntoIterator<Item = impl Future<Output = Result<()>> + Send + 'static>,
) -> Result<()> {
    let (mut waiting, mut tasks) = (listings.into_iter(), JoinSet::new());
    loop {
        for listing in waiting.by_ref().take(LISTINGS_AT_ONCE - tasks.len()) {
            tasks.spawn(listing);
        }
        let Some(result) = tasks.join_next().await else { return Ok(()) };
        result.or_stop("cannot list the keys")??;
    }
}

/// Passes all keys of a server to `sink`. `timeout` applies to each page.
pub(crate) async fn dump_keys(
    config: CacheConfig,
    address: String,
    timeout: Duration,
    sink: KeySink,
) -> Result<()> {
    let (mut server, mut line, now) = start_dump(&config, &address, timeout).await?;
    while line != "END" {
        let reading = async {
            let mut page = Vec::new();
            for _ in 0..PAGE_KEYS {
                match key_field(&line) {
                    Some(key) if sink.selects(&key) => page.push(listed_key(key, &line, now)),
                    Some(_) => {}
                    None if line == "END" => break,
                    None => {
                        let advice = "cannot list the keys (this needs lru_crawler, and no -X)";
                        return Err(server.unexpected(&line).context(advice));
                    }
                }
                line = server.line().await?;
            }
            Ok(page)
        };
        sink.add(with_timeout(timeout, &address, reading).await?).await;
    }
    Ok(())
}

fn listed_key(key: Bytes, line: &[u8], now: u32) -> ListedKey {
    let mut listed = ListedKey { key, ..ListedKey::default() };
    let fields = str::from_utf8(line).unwrap_or_default().split_ascii_whitespace().skip(1);
    for (name, value) in fields.filter_map(|field| field.split_once(['='])) {
        match name {
            "cas" => listed.unique = value.parse().unwrap_or(0),
            "exp" => listed.expires = value.parse().unwrap_or(0),
            "la" => listed.idle_seconds = value.parse().map_or(0, |used| now.saturating_sub(used)),
            "fetch" => listed.was_read = value == "yes",
            "size" => listed.bytes = value.parse().unwrap_or(0),
            _ => {}
        }
    }
    listed
}

/// Sends the first of [`COMMANDS`] that the server supports. Returns the connection, the dump's
/// first line, and the server's time.
async fn start_dump(
    config: &CacheConfig,
    address: &str,
    timeout: Duration,
) -> Result<(CacheConnection, Bytes, u32)> {
    let (mut choice, started) = (0, Instant::now());
    loop {
        let asking = async {
            // Further lines can follow a refusal, so each attempt has its own connection.
            let mut server = CacheConnection::open(config, address).await?;
            let now = server.stats("stats").await?.number("time").unwrap_or(unix_time().as_secs());
            let command = format!("lru_crawler {}\r\n", COMMANDS[choice]);
            let line = server.request(command.as_bytes()).await?;
            // Older versions begin without this line. A refusal can come after it.
            let line = if line == "OK" { server.line().await? } else { line };
            Ok((server, line, now as u32))
        };
        let (server, line, now) = with_timeout(timeout, address, asking).await?;
        let is_busy = line.starts_with(b"BUSY") || line.starts_with(b"ERROR locked");
        if is_busy && started.elapsed() < BUSY_TIME_MAX {
            tokio::time::sleep(BUSY_PAUSE).await;
        } else if (line == "ERROR" || line.starts_with(b"BADCLASS")) && choice + 1 < COMMANDS.len()
        {
            choice += 1;
        } else {
            return Ok((server, line, now));
        }
    }
}

/// The text after `name`, such as `size=`, in a line of `metadump` or `watch`.
pub(crate) fn field<'l>(mut line: &'l [u8], name: &str) -> Option<&'l [u8]> {
    while !line.starts_with(name.as_bytes()) {
        line = &line[memchr::memchr(b' ', line)? + 1..];
    }
    Some(&line[name.len()..memchr::memchr(b' ', line).unwrap_or(line.len())])
}

pub(crate) fn number_field<T: FromStr>(line: &[u8], name: &str) -> Option<T> {
    str::from_utf8(field(line, name)?).ok()?.parse().ok()
}

pub(crate) fn key_field(line: &[u8]) -> Option<Bytes> {
    let encoded = field(line, "key=")?;
    let mut key = Vec::with_capacity(encoded.len());
    key.extend(percent_decode(encoded));
    Some(key.into())
}
