//! The read-only part of a worker's state, which is enough to execute reads and encode replies.

use ringcache_engine::{KeyHash, Lookup, Miss, Now, Reader, RecordRef, UnreadRecord, small_cas};

use super::meta::PlainGet;
use crate::counters::CommandCounters;
use crate::fetch::{FetchableShards, is_fetchable_key};
use crate::observe::Observer;
use crate::observe::events::FetchResult;
use crate::sampler::RequestSampler;

/// A CAS unique that no record has: versions never reach this value, and with `-C` clients cannot
/// set one.
const NO_CAS: u64 = u64::MAX;

/// The state that reads and their replies need. Cheap to copy, and valid for one turn.
#[derive(Clone, Copy)]
pub struct ReadContext<'r> {
    /// Reads the records of all shards.
    pub reader: &'r Reader,
    /// The time of the current turn.
    pub now: Now,
    /// This worker's counters.
    pub counters: &'r CommandCounters,
    /// Samples the requests that this worker executes.
    pub sampler: &'r RequestSampler,
    /// Whether CAS uniques are enabled. With `-C` clients see zeros.
    pub cas: bool,
    /// Whether clients see CAS uniques of 31 bits.
    pub small_cas: bool,
    /// Receives an event for each read while a watcher is connected.
    pub observer: Option<&'r Observer>,
    /// The shards whose missing keys can be fetched, if the node has an upstream.
    pub fetchable: Option<&'r FetchableShards>,
    /// Whether a read may wait until other large values have been sent.
    pub may_wait: bool,
}

impl<'r> ReadContext<'r> {
    /// Looks up a key in memory and on flash. `plain` has the flags of an `mg`.
    ///
    /// Errors: the lookup has to be repeated when this record has been read.
    #[inline]
    pub fn read(
        &self,
        hash: KeyHash,
        key: &[u8],
        plain: Option<&PlainGet<'_>>,
    ) -> Result<Lookup<'r>, UnreadRecord> {
        match self.reader.get_plain(hash, key, self.now) {
            Lookup::Miss(Miss::Absent) if self.reader.needs_second_look() => {
                self.read_flash(hash, key, plain)
            }
            found => Ok(found),
        }
    }

    /// Like [`ReadContext::read`], after a miss in memory.
    #[inline(never)]
    pub fn read_flash(
        &self,
        hash: KeyHash,
        key: &[u8],
        plain: Option<&PlainGet<'_>>,
    ) -> Result<Lookup<'r>, UnreadRecord> {
        if plain.is_some_and(|mg| !mg.has_value())
            && let found @ Lookup::Hit(_) = self.reader.get_metadata(hash, key, self.now)
        {
            return Ok(found);
        }
        let may_win = |record: &RecordRef<'_>| plain.is_some_and(|mg| mg.may_win(record, self.now));
        self.reader.get_with_flash(hash, key, self.now, may_win)
    }

    /// Reports a read to the sampler and to watchers.
    #[inline]
    pub fn report_read(&self, hash: KeyHash, key: &[u8], found: &Lookup<'_>) {
        self.sample(hash, key, found);
        if let Some(observer) = self.observer {
            observer.observe_read(key, FetchResult::found(found), true);
        }
    }

    /// Like [`Self::report_read`], for an `mg` with the flags `plain`.
    #[inline]
    pub fn report_meta_read(
        &self,
        hash: KeyHash,
        key: &[u8],
        found: &Lookup<'_>,
        plain: &PlainGet<'_>,
    ) {
        if plain.keeps_access {
            self.report_peek(key, found)
        } else {
            self.report_read(hash, key, found)
        }
    }

    /// A read with the flag `u` is a tool's, and says nothing about the need for memory.
    #[cold]
    #[inline(never)]
    fn report_peek(&self, key: &[u8], found: &Lookup<'_>) {
        let (counter, value_bytes) = match found {
            Lookup::Hit(record) => (&self.counters.peek_hits, record.value_bytes()),
            Lookup::Miss(_) => (&self.counters.peek_misses, 0),
        };
        counter.add(1);
        self.sampler.count(key, value_bytes, false);
        if let Some(observer) = self.observer {
            observer.observe_read(key, FetchResult::found(found), true);
        }
    }

    /// Reports a read to the sampler only.
    #[inline]
    pub fn sample(&self, hash: KeyHash, key: &[u8], found: &Lookup<'_>) {
        self.sampler.count_read(hash, key, found);
    }

    /// Whether a missing key should be fetched from the upstream.
    #[inline]
    pub fn should_fetch(&self, hash: KeyHash, key: &[u8]) -> bool {
        let Some(fetchable) = self.fetchable else { return false };
        fetchable.has(hash.shard(self.reader.shards())) && is_fetchable_key(key)
    }

    /// The CAS unique to show to clients: 0 with `-C`.
    #[inline]
    pub fn visible_cas(self, cas: u64) -> u64 {
        match (self.cas, self.small_cas) {
            (true, false) => cas,
            (true, true) => small_cas(cas),
            (false, _) => 0,
        }
    }

    /// The CAS unique that the engine compares with when a client sends `cas`.
    #[inline]
    pub fn comparable_cas(self, cas: u64) -> u64 {
        if self.cas { cas } else { NO_CAS }
    }

    /// The CAS unique that a command may set: `None` if CAS uniques are disabled.
    #[inline]
    pub fn settable_cas(self, cas: Option<u64>) -> Option<u64> {
        cas.filter(|_| self.cas)
    }
}
