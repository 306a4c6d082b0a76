//! Stores and compares the records of a backup, a block at a time.
//!
//! Unlike a pipeline's changes, these records are not copied out of their block, and a server that
//! stores them replies nothing.

use std::time::Duration;

use bytes::Bytes;
use ringcache_protocol::client::MetaRequest;

use super::binary::{BinaryConnection, BinaryRecord};
use super::route::Route;
use super::saved_record::{Comparison, SavedRecord};
use super::server::ServerTraits;
use super::{CacheConfig, CacheConnection, push_number, push_store};
use crate::change::unix_time;
use crate::error::{Result, with_timeout};

const PEER: &str = "the cache";
/// The number of reads in flight in the binary protocol, which does not tell sizes beforehand.
const BINARY_READS_MAX: usize = 64;
/// A larger value is sent from its block.
const COPIED_VALUE_BYTES_MAX: usize = 256 << 10;

/// What happens to a key that the cache has already.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum ExistingKeys {
    Keep,
    ReplaceOlder,
}

/// The records of a backup, counted by what a restore has done with them.
#[derive(Default)]
pub(crate) struct StoreCounts {
    pub(crate) stored: usize,
    /// The cache had the same or a newer record.
    pub(crate) kept: usize,
    pub(crate) expired: usize,
    /// Only the binary protocol can name the key, and the cache does not speak it.
    pub(crate) left_out: usize,
    /// The key has a lock prefix of the cache.
    pub(crate) reserved: usize,
}

/// A connection to a cache that has a timeout, and is opened again after an error.
pub(crate) struct CacheSession {
    config: CacheConfig,
    timeout: Duration,
    connection: Option<CacheConnection>,
    binary: Option<BinaryConnection>,
    requests: Vec<u8>,
}

impl CacheSession {
    pub(crate) fn new(config: &CacheConfig, timeout: Duration) -> Self {
        Self {
            config: config.clone(),
            timeout,
            connection: None,
            binary: None,
            requests: Vec::new(),
        }
    }

    /// Stores the records that have not expired. It is safe to repeat this after an error.
    pub(crate) async fn store(
        &mut self,
        records: &[SavedRecord<'_>],
        existing: ExistingKeys,
    ) -> Result<StoreCounts> {
        let now = unix_time().as_secs();
        let is_binary = self.config.route == Route::Binary;
        let locks = match is_binary {
            true => {
                self.with_binary(async |cache| Ok(cache.locks.clone())).await?.unwrap_or_default()
            }
            false => self.with_connection(async |cache, _| Ok(cache.locks.clone())).await?,
        };
        let mut live = Vec::from_iter(records.iter().filter(|record| !record.is_expired(now)));
        let expired = records.len() - live.len();
        let reserved = live.extract_if(.., |record| locks.cover(record.key)).count();
        let (named, unnamable): (Vec<_>, Vec<_>) = live
            .into_iter()
            .partition(|record| !is_binary && MetaRequest::is_valid_key(record.key));
        let kept = if is_binary { 0 } else { self.store_by_meta(&named, existing).await? };
        let stored = named.len() - kept;
        let mut counts = StoreCounts { stored, kept, expired, left_out: 0, reserved };
        if !unnamable.is_empty() {
            counts.add(&self.add_by_binary(&unnamable).await?);
        }
        Ok(counts)
    }

    /// This protocol cannot set CAS uniques, so existing keys always stay.
    async fn add_by_binary(&mut self, records: &[&SavedRecord<'_>]) -> Result<StoreCounts> {
        let Some(stored) = self.with_binary(async |cache| cache.add(records).await).await? else {
            return Ok(StoreCounts { left_out: records.len(), ..StoreCounts::default() });
        };
        Ok(StoreCounts { stored, kept: records.len() - stored, ..StoreCounts::default() })
    }

    /// Returns the number of records that the cache did not need.
    async fn store_by_meta(
        &mut self,
        records: &[&SavedRecord<'_>],
        existing: ExistingKeys,
    ) -> Result<usize> {
        self.with_connection(async |connection, requests| {
            let adds = records.iter().map(|record| (*record, None));
            let refused = write(connection, requests, adds).await?;
            if refused.is_empty() || existing == ExistingKeys::Keep {
                return Ok(refused.len());
            }
            let refused =
                Vec::from_iter(refused.iter().filter_map(|index| records.get(*index).copied()));
            let uniques = connection.cas_uniques(&keys(refused.iter().copied())).await?;
            // If a swap fails, a client has changed the key meanwhile, which is newer.
            let mut swaps = Vec::from_iter(refused.iter().copied().zip(uniques));
            swaps.retain(|(record, unique)| unique.is_some_and(|unique| unique < record.unique));
            let failed = write(connection, requests, swaps.iter().copied()).await?;
            Ok(refused.len() - swaps.len() + failed.len().min(swaps.len()))
        })
        .await
    }

    /// Returns at most how many more bytes the cache needs with these records.
    pub(crate) async fn growth(&mut self, records: &[SavedRecord<'_>]) -> Result<u64> {
        self.with_connection(async |connection, _| {
            let found = connection.uniques_and_sizes(&keys(records)).await?;
            let growth = records.iter().zip(found).map(|(record, found)| match found {
                Some((_, bytes)) => record.value.len().saturating_sub(bytes) as u64,
                None => record.memory_bytes,
            });
            Ok(growth.sum())
        })
        .await
    }

    /// Reads the key of each record, and changes nothing.
    pub(crate) async fn compare(&mut self, records: &[SavedRecord<'_>]) -> Result<Comparison> {
        if self.config.route == Route::Binary {
            return self.compare_by_binary(&Vec::from_iter(records)).await;
        }
        let (records, unnamable): (Vec<_>, Vec<_>) =
            records.iter().partition(|record| MetaRequest::is_valid_key(record.key));
        let mut comparison = self.compare_by_meta(&records).await?;
        if !unnamable.is_empty() {
            comparison.add(self.compare_by_binary(&unnamable).await?);
        }
        Ok(comparison)
    }

    async fn compare_by_binary(&mut self, records: &[&SavedRecord<'_>]) -> Result<Comparison> {
        // A restore in the binary protocol gives each value a new CAS unique, however old it is.
        let has_versions = self.config.route != Route::Binary;
        let version = |copy: BinaryRecord| if has_versions { copy.unique } else { 0 };
        let mut comparison = Comparison::default();
        for records in records.chunks(BINARY_READS_MAX) {
            let compared = self.with_binary(async |cache| {
                cache.request(records).await?;
                for record in records {
                    match cache.record().await? {
                        Some(copy) if copy.value == record.value && copy.flags == record.flags => {
                            comparison.equal += 1
                        }
                        copy => comparison.count(record, copy.map(version)),
                    }
                }
                Ok(())
            });
            if compared.await?.is_none() {
                records.iter().for_each(|record| comparison.count(record, None));
            }
        }
        Ok(comparison)
    }

    async fn compare_by_meta(&mut self, records: &[&SavedRecord<'_>]) -> Result<Comparison> {
        self.with_connection(async |connection, _| {
            let found = connection.uniques_and_sizes(&keys(records.iter().copied())).await?;
            // Values of another size are not fetched, because they could fill the memory.
            let (mut alike, mut others) = (Vec::new(), Vec::new());
            for (record, found) in records.iter().copied().zip(found) {
                let is_alike = found.is_some_and(|(_, bytes)| bytes == record.value.len());
                if is_alike { &mut alike } else { &mut others }.push(record);
            }
            let mut comparison = Comparison::default();
            let copies = connection.fetch(&keys(alike.iter().copied())).await?;
            for (record, copy) in alike.into_iter().zip(copies) {
                if !comparison.count_if_same(record, copy, connection.expires_max) {
                    others.push(record);
                }
            }
            // A client may have changed a key after the first lookup.
            let uniques = connection.cas_uniques(&keys(others.iter().copied())).await?;
            others
                .iter()
                .zip(uniques)
                .for_each(|(record, unique)| comparison.count(record, unique));
            Ok(comparison)
        })
        .await
    }

    /// Returns `None` if the cache speaks only the text protocol.
    async fn with_binary<T>(
        &mut self,
        work: impl AsyncFnOnce(&mut BinaryConnection) -> Result<T>,
    ) -> Result<Option<T>> {
        let (config, timeout) = (self.config.clone(), self.timeout);
        let binary = match self.binary.take() {
            None if config.route == Route::Binary => {
                Some(with_timeout(timeout, PEER, BinaryConnection::connect(&config)).await?)
            }
            None => {
                self.with_connection(async |text, _| BinaryConnection::open(&config, text).await)
                    .await?
            }
            open => open,
        };
        let Some(mut binary) = binary else { return Ok(None) };
        let result = with_timeout(timeout, PEER, work(&mut binary)).await?;
        self.binary = Some(binary);
        Ok(Some(result))
    }

    async fn with_connection<T>(
        &mut self,
        work: impl AsyncFnOnce(&mut CacheConnection, &mut Vec<u8>) -> Result<T>,
    ) -> Result<T> {
        with_timeout(self.timeout, PEER, async {
            let mut connection = match self.connection.take() {
                Some(connection) => connection,
                None => ServerTraits::connect(&self.config).await?.0,
            };
            let result = work(&mut connection, &mut self.requests).await?;
            self.connection = Some(connection);
            Ok(result)
        })
        .await
    }
}

fn keys<'k, 'r: 'k>(records: impl IntoIterator<Item = &'k SavedRecord<'r>>) -> Vec<Bytes> {
    records.into_iter().map(|record| Bytes::copy_from_slice(record.key)).collect()
}

/// Adds each record, or swaps it for the one with a CAS unique. Returns the indexes of the records
/// whose condition has failed.
async fn write<'k, 'r: 'k>(
    connection: &mut CacheConnection,
    requests: &mut Vec<u8>,
    records: impl Iterator<Item = (&'k SavedRecord<'r>, Option<u64>)>,
) -> Result<Vec<usize>> {
    requests.clear();
    for (index, (record, replaced)) in records.enumerate() {
        let &SavedRecord { key, value, flags, expires, unique, .. } = record;
        push_store(requests, key, value.len(), flags, expires.min(connection.expires_max));
        push_number(requests, b" q O", index as u64);
        if connection.stores_versions {
            push_number(requests, b" E", unique);
        }
        match replaced {
            Some(replaced) => push_number(requests, b" C", replaced),
            None => requests.extend_from_slice(b" ME"),
        }
        requests.extend_from_slice(b"\r\n");
        if value.len() > COPIED_VALUE_BYTES_MAX {
            connection.send(requests).await?;
            connection.send(value).await?;
            requests.clear();
        } else {
            requests.extend_from_slice(value);
        }
        requests.extend_from_slice(b"\r\n");
    }
    requests.extend_from_slice(b"mn\r\n");
    connection.send(requests).await?;
    let mut refused = Vec::new();
    loop {
        let line = connection.line().await?;
        let index = match &line[..] {
            b"MN" => return Ok(refused),
            [b'N', b'S' | b'F', b' ', b'O', index @ ..] | [b'E', b'X', b' ', b'O', index @ ..] => {
                str::from_utf8(index).ok().and_then(|index| index.parse::<usize>().ok())
            }
            _ => None,
        };
        refused.push(index.ok_or_else(|| connection.unexpected(&line))?);
    }
}

impl StoreCounts {
    pub(crate) fn add(&mut self, other: &Self) {
        self.stored += other.stored;
        self.kept += other.kept;
        self.expired += other.expired;
        self.left_out += other.left_out;
        self.reserved += other.reserved;
    }
}
