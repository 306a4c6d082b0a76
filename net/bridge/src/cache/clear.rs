//! Deletes all keys with a prefix, on every primary.

use std::io::{self, BufReader, BufWriter, Read, Seek, Write};

use ringcache_protocol::client::MetaRequest;

use super::server::dump_refusal;
use super::{CacheConfig, CacheConnection, MARKER_PREFIX, conditional, dumped_key};
use crate::change::{Action, BATCH_CHANGES_MAX, Change, Rejection};
use crate::error::{Error, ErrorContext, Result};
use crate::pipeline::WriteOutcome;

pub(crate) const FILE_ERROR: &str = "cannot use a temporary file (set TMPDIR)";
/// A list of keys up to this size needs no file.
const LIST_BYTES_MAX: usize = 8 << 20;

/// Keys, each after its length in one byte.
type KeySpool = tempfile::SpooledTempFile;

/// Applies `clear`, and returns a rejection if keys are left. Cost: lists every key of the cache
/// with `dump_command`.
pub(super) async fn delete_prefix(
    config: &CacheConfig,
    connection: &mut CacheConnection,
    dump_command: &[u8],
    clear: &Change,
) -> Result<Option<Rejection>> {
    let primaries = connection.primaries().await?;
    let mut left = None;
    for address in &primaries.addresses {
        // memcached can hold the lock of a key until its dump is read, so the deletes come later.
        let mut keys = BufWriter::new(KeySpool::new(LIST_BYTES_MAX));
        let mut dump = CacheConnection::open(config, address).await?;
        let take = |key: &[u8]| write_key(&mut keys, key);
        left = list(&mut dump, dump_command, |key| clear.clears(key), take).await?.or(left);
        keys.rewind().or_stop(FILE_ERROR)?;
        let mut keys = BufReader::new(keys.into_inner().or_stop(FILE_ERROR)?);
        loop {
            let page = std::iter::from_fn(|| read_key(&mut keys).transpose());
            let deletes = page.map(|key| Ok(Change::new(key?, Action::Delete, clear.condition)));
            let deletes: io::Result<Vec<_>> = deletes.take(BATCH_CHANGES_MAX).collect();
            let deletes = deletes.or_stop(FILE_ERROR)?;
            if deletes.is_empty() {
                break;
            }
            conditional::apply(connection, &deletes, &mut WriteOutcome::default()).await?;
        }
    }
    if connection.primaries().await? != primaries {
        return Err(Error::transient("the cluster changed while its keys were listed"));
    }
    let origin = format!("the delete of the keys `{}*`", clear.key.escape_ascii());
    Ok(left.map(|reason| Rejection { origin, reason, key: Some(clear.key.clone()) }))
}

/// Passes the server's keys that `covers` accepts to `take`. Returns the reason if some are left
/// out.
pub(crate) async fn list(
    dump: &mut CacheConnection,
    command: &[u8],
    covers: impl Fn(&[u8]) -> bool,
    mut take: impl FnMut(&[u8]) -> io::Result<()>,
) -> Result<Option<String>> {
    let mut line = dump.request(command).await?;
    if let Some(reason) = dump_refusal(dump, &line) {
        return Ok(Some(reason));
    }
    if line == "OK" {
        line = dump.line().await?;
    }
    let mut too_long = 0_u64;
    while line != "EN" && line != "END" {
        if line.starts_with(b"ERROR locked") {
            return Err(Error::transient("the cache cannot list its keys while its index grows"));
        }
        let key = dumped_key(&line);
        let key = key.ok_or_else(|| dump.unexpected(&line).context("cannot list the keys"))?;
        if covers(&key) && !key.starts_with(MARKER_PREFIX) {
            if MetaRequest::is_valid_key(&key) {
                take(&key).or_stop(FILE_ERROR)?;
            } else {
                too_long += 1;
            }
        }
        line = dump.line().await?;
    }
    Ok((too_long > 0).then(|| {
        format!(
            "{too_long} keys with spaces or line ends have more than 186 bytes: delete them with \
             a client of the binary protocol"
        )
    }))
}

pub(crate) fn write_key(keys: &mut impl Write, key: &[u8]) -> io::Result<()> {
    keys.write_all(&[key.len() as u8]).and_then(|()| keys.write_all(key))
}

pub(crate) fn read_key(keys: &mut BufReader<impl Read>) -> io::Result<Option<Vec<u8>>> {
    let Some(length) = keys.bytes().next().transpose()? else { return Ok(None) };
    let mut key = vec![0; length.into()];
    keys.read_exact(&mut key)?;
    Ok(Some(key))
}
