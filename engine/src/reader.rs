//! Lock-free reads: any worker can read any shard.

mod flash;
mod pinned;

use std::cell::Cell;
use std::marker::PhantomData;
use std::sync::Arc;
use std::sync::atomic::Ordering;

pub use pinned::PinnedValue;

use crate::flash::FlashWaits;
use crate::hash::{KeyHash, Slot};
use crate::index::Home;
use crate::memory::LINE_BYTES;
use crate::record::{Location, RecordKind, RecordParts, RecordView, TOKEN_STALE, TOKEN_TAKEN};
use crate::shared::{ShardShared, Shared};
use crate::time::{Expiry, Now, Seconds};
use crate::version::Version;

/// Reads every shard of a node. Each worker has one reader, whose turns determine when memory can
/// be reused.
///
/// Records that it returns borrow the reader, and [`Reader::end_turn`] takes `&mut self`, so no
/// record can outlive the turn in which it was found. Memory freed during a turn is reused only
/// after the turn has ended; an idle worker must therefore call [`Reader::sleep`].
///
/// For a batch of reads, call [`Reader::prefetch_bucket`] for every key, then [`Reader::probe`],
/// [`Reader::prefetch_record`] and [`Reader::compare`], so that cache misses overlap.
/// [`Reader::get`] does a single lookup.
///
/// ```
/// use ringcache_engine::{Engine, EngineOptions, Expiry, KeyHash, Lookup, Now, Op, Store, Write};
///
/// let (engine, mut shards) = Engine::open(&EngineOptions::default(), 1)?;
/// let mut reader = engine.reader();
/// let now = Now::from_unix_millis(1_800_000_000_000);
/// let (key, hash) = (b"greeting", KeyHash::of(b"greeting"));
/// let store = Op::Store(Store::set(b"hello", 7, Expiry::NEVER));
/// shards[0].apply(&Write { hash, key, op: store }, now);
///
/// let Lookup::Hit(record) = reader.get(hash, key, now) else { panic!("it was stored") };
/// assert_eq!((record.value(), record.flags()), (&b"hello"[..], 7));
/// reader.end_turn();
/// # Ok::<(), ringcache_engine::OpenError>(())
/// ```
pub struct Reader {
    pub(crate) shared: Arc<Shared>,
    /// Identifies this reader in `Turns`.
    number: usize,
    flash: Option<Box<FlashWaits>>,
    _not_sync: PhantomData<Cell<()>>,
}

/// The index bucket of a key, whose cache line is being prefetched.
#[derive(Clone, Copy)]
pub struct PrefetchedBucket<'r> {
    home: Home<'r>,
}

/// The result of probing a bucket: where the key's record may be. Its first cache lines are being
/// prefetched. The default is the result for a missing key.
#[derive(Clone, Copy, Default)]
pub struct Candidate<'r> {
    location: Option<Location>,
    _reader: PhantomData<&'r Reader>,
}

/// The number of bytes of a record that [`Reader::prefetch_record`] prefetches. The processor's own
/// prefetcher loads the rest, because it is read sequentially.
const PREFETCH_BYTES_MAX: u64 = 1024;

/// The result of a read.
pub enum Lookup<'r> {
    /// The key has a live record.
    Hit(RecordRef<'r>),
    /// The key has no live record.
    Miss(Miss),
}

/// Why a read missed. Only statistics distinguish these cases.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Miss {
    /// The key is not in the cache.
    Absent,
    /// The record has expired.
    Expired,
    /// A `flush_all` removed the record.
    Flushed,
}

/// A live record, valid until the reader's turn ends.
#[derive(Clone, Copy)]
pub struct RecordRef<'r> {
    shared: &'r Arc<Shared>,
    view: RecordView<'r>,
}

/// State of a record's win token, which selects the client that recaches a stale record (meta flags
/// `W`, `Z`, `X`).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Token {
    /// Whether the record is marked as stale.
    pub stale: bool,
    /// Whether a client holds the token.
    pub taken: bool,
}

impl Reader {
    /// Maximum number of keys for [`Reader::prefetch_keys`].
    pub const PREFETCH_KEYS_MAX: usize = 16;

    pub(crate) fn new(shared: Arc<Shared>, number: usize) -> Self {
        shared.turns.begin(number);
        let flash = shared.flash.get().map(|it| Box::new(FlashWaits::new(Arc::clone(it), number)));
        Self { shared, number, flash, _not_sync: PhantomData }
    }

    #[inline]
    pub(crate) fn shard(&self, hash: KeyHash) -> &ShardShared {
        &self.shared.shards[usize::from(hash.shard(self.shards()).0)]
    }

    /// Prefetches the index bucket of `hash`.
    #[inline(always)]
    pub fn prefetch_bucket(&self, hash: KeyHash) -> PrefetchedBucket<'_> {
        PrefetchedBucket { home: self.shard(hash).index.prefetch_home(hash) }
    }

    /// Prefetches the buckets that the insertion of a new key probably needs.
    #[inline]
    pub fn prefetch_for_insert(&self, hash: KeyHash) {
        self.shard(hash).index.prefetch_pair(hash);
    }

    /// Searches the bucket and prefetches the start of the record. Call this some time after
    /// [`Reader::prefetch_bucket`], when the bucket is in the cache.
    #[inline]
    pub fn probe<'r>(&'r self, bucket: PrefetchedBucket<'r>, hash: KeyHash) -> Candidate<'r> {
        // A hit in the home bucket is valid even if the index has grown since. Only a miss needs
        // the full search.
        let location = bucket.home.find(hash).or_else(|| self.search(hash));
        if let Some(location) = location {
            self.prefetch_head(location);
        }
        Candidate { location, _reader: PhantomData }
    }

    #[inline]
    fn prefetch_head(&self, location: Location) {
        self.shared.arena.prefetch(location.offset());
        self.shared.arena.prefetch(location.offset() + LINE_BYTES);
    }

    /// The first location in the whole index whose tag matches. Not inlined, so that loops over
    /// [`Reader::probe`] stay short.
    #[inline(never)]
    fn search(&self, hash: KeyHash) -> Option<Location> {
        self.shard(hash).index.find(hash, Some)
    }

    /// Reads the record's length and prefetches the cache lines after those that [`Reader::probe`]
    /// requested. Call this some time after `probe`.
    #[inline]
    pub fn prefetch_record(&self, candidate: Candidate<'_>) {
        let Some(location) = candidate.location else { return };
        let arena = &self.shared.arena;
        let bytes = (RecordView::at(arena, location).shape().end() as u64).min(PREFETCH_BYTES_MAX);
        let end = location.offset() + bytes;
        let mut line = location.offset() / LINE_BYTES * LINE_BYTES + 2 * LINE_BYTES;
        while line < end {
            arena.prefetch(line);
            line += LINE_BYTES;
        }
    }

    /// Prefetches the buckets of the first [`Reader::PREFETCH_KEYS_MAX`] keys and the headers of
    /// their records, for operations that are then executed one by one. Cost: a probe per key,
    /// which waits for the bucket.
    pub fn prefetch_keys(&self, hashes: impl IntoIterator<Item = KeyHash>) {
        let mut buckets = [None; Self::PREFETCH_KEYS_MAX];
        for (bucket, hash) in buckets.iter_mut().zip(hashes) {
            *bucket = Some((self.shard(hash).index.prefetch_pair(hash), hash));
        }
        for ([home, next], hash) in buckets.iter().map_while(|bucket| *bucket) {
            if let Some(location) = home.find(hash).or_else(|| next.find(hash)) {
                self.prefetch_head(location);
            }
        }
    }

    /// Compares the key of the record at `candidate`. If it is a different key, repeats the lookup
    /// from the bucket. This worker must not write between [`Reader::probe`] and this call, or the
    /// result may predate that write.
    #[inline]
    pub fn compare<'r>(
        &'r self,
        candidate: Candidate<'r>,
        hash: KeyHash,
        key: &[u8],
        now: Now,
    ) -> Lookup<'r> {
        let Some(location) = candidate.location else { return self.miss(hash) };
        let view = RecordView::at(&self.shared.arena, location);
        let view = if view.has_key(key) { Some(view) } else { self.find(hash, key) };
        view.map_or_else(|| self.miss(hash), |view| self.classify(hash, view, now))
    }

    /// Looks up a single key without prefetching. Cost: two or three cache lines.
    #[inline]
    pub fn get(&self, hash: KeyHash, key: &[u8], now: Now) -> Lookup<'_> {
        self.find(hash, key).map_or_else(|| self.miss(hash), |view| self.classify(hash, view, now))
    }

    /// The record of a key, whatever its state.
    #[inline]
    fn find(&self, hash: KeyHash, key: &[u8]) -> Option<RecordView<'_>> {
        let arena = &self.shared.arena;
        let same_key =
            |location| Some(RecordView::at(arena, location)).filter(|view| view.has_key(key));
        self.shard(hash).index.find(hash, same_key)
    }

    /// Counts a miss of a recently evicted key, which tunes the eviction queues. The bucket is
    /// already in the cache.
    #[inline]
    fn miss(&self, hash: KeyHash) -> Lookup<'_> {
        let shard = self.shard(hash);
        if let Some(queue) = shard.index.find_ghost(hash) {
            shard.ghost_misses.add(queue);
        }
        Lookup::Miss(Miss::Absent)
    }

    #[inline]
    fn classify<'r>(&'r self, hash: KeyHash, view: RecordView<'r>, now: Now) -> Lookup<'r> {
        let flushed = Version(self.shard(hash).flushed.load(Ordering::Acquire));
        match state(view, flushed, now) {
            RecordState::Alive if self.shared.has_plausible_length(view) => {
                Lookup::Hit(RecordRef { shared: &self.shared, view })
            }
            RecordState::Expired => Lookup::Miss(Miss::Expired),
            RecordState::Flushed => Lookup::Miss(Miss::Flushed),
            RecordState::Alive | RecordState::Deleted => Lookup::Miss(Miss::Absent),
        }
    }

    /// Like [`Reader::classify`], for a record that has matched its checksum.
    fn classify_checked<'r>(&'r self, hash: KeyHash, view: RecordView<'r>, now: Now) -> Lookup<'r> {
        let flushed = Version(self.shard(hash).flushed.load(Ordering::Acquire));
        match state(view, flushed, now) {
            RecordState::Alive => Lookup::Hit(RecordRef { shared: &self.shared, view }),
            RecordState::Expired => Lookup::Miss(Miss::Expired),
            RecordState::Flushed => Lookup::Miss(Miss::Flushed),
            RecordState::Deleted => Lookup::Miss(Miss::Absent),
        }
    }

    /// Number of shards in the node.
    #[inline]
    pub fn shards(&self) -> u16 {
        self.shared.shards.len() as u16
    }

    /// Whether any value is pinned, see [`RecordRef::pin`]. Cost: one load.
    #[inline]
    pub fn has_pinned(&self) -> bool {
        self.pinned_bytes() != 0
    }

    /// The bytes of all pinned values of the node.
    #[inline]
    pub fn pinned_bytes(&self) -> u64 {
        self.shared.pinned.load(Ordering::Relaxed)
    }

    /// The part of [`Reader::pinned_bytes`] that does not count towards the memory limit.
    pub fn pinned_copy_bytes(&self) -> u64 {
        self.shared.pinned_copies.load(Ordering::Relaxed)
    }

    /// Copies bytes that are about to be sent, and counts them as pinned, even beyond the limit.
    pub fn pin_copy(&self, bytes: &[u8]) -> PinnedValue {
        PinnedValue::of_value(&self.shared, bytes.into())
    }

    /// Like [`Reader::pin_copy`], without a copy. `None`: the limit for pinned memory is reached.
    pub fn pin_shared(&self, bytes: &Arc<[u8]>) -> Option<PinnedValue> {
        let has_room = !self.shared.lacks_pin_room(bytes.len() as u64);
        has_room.then(|| PinnedValue::of_value(&self.shared, Arc::clone(bytes)))
    }

    /// Ends the turn: this worker no longer uses any record it has read. Cost: one load, one store
    /// and one fence.
    #[inline]
    pub fn end_turn(&mut self) {
        self.shared.turns.begin(self.number);
    }

    /// Puts the reader to sleep: until the guard is dropped, memory reclamation does not wait for
    /// it.
    pub fn sleep(&mut self) -> SleepingReader<'_> {
        self.shared.turns.sleep(self.number);
        SleepingReader { reader: self }
    }
}

impl Drop for Reader {
    fn drop(&mut self) {
        self.shared.turns.sleep(self.number);
    }
}

/// Guard of a sleeping reader, which can't be used until the guard is dropped.
pub struct SleepingReader<'r> {
    reader: &'r mut Reader,
}

impl Drop for SleepingReader<'_> {
    fn drop(&mut self) {
        self.reader.end_turn();
    }
}

/// State of a record at a given time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RecordState {
    Alive,
    Expired,
    Flushed,
    Deleted,
}

/// Determines the state of a record. Readers, the owner and the sweeper all use this function.
#[inline]
pub(crate) fn state(view: RecordView<'_>, flushed: Version, now: Now) -> RecordState {
    if view.is_flushed(flushed) {
        return RecordState::Flushed;
    }
    if view.expiry().is_past(now) {
        return RecordState::Expired;
    }
    if view.kind() == RecordKind::Value { RecordState::Alive } else { RecordState::Deleted }
}

impl<'r> RecordRef<'r> {
    pub(crate) fn new(shared: &'r Arc<Shared>, view: RecordView<'r>) -> Self {
        Self { shared, view }
    }

    /// Flags, key and value. Cheaper than three separate calls.
    #[inline]
    pub fn parts(&self) -> RecordParts<'r> {
        self.view.parts()
    }

    /// The key.
    #[inline]
    pub fn key(&self) -> &'r [u8] {
        self.view.key()
    }

    /// The value.
    #[inline]
    pub fn value(&self) -> &'r [u8] {
        self.view.value()
    }

    /// The client flags.
    #[inline]
    pub fn flags(&self) -> u32 {
        self.view.flags()
    }

    /// The CAS unique: the version, or the value that a client set with meta `E`.
    #[inline]
    pub fn cas(&self) -> u64 {
        self.shared.cas_of(self.view)
    }

    /// The version and the checksum. A touch changes neither.
    pub fn identity(&self) -> (Version, u32) {
        (self.view.version(), self.view.crc())
    }

    /// When the record expires.
    #[inline]
    pub fn expiry(&self) -> Expiry {
        self.view.expiry()
    }

    /// Whether the record has been fetched since it was stored (meta `h`).
    #[inline]
    pub fn fetched(&self) -> bool {
        self.view.fetched()
    }

    /// Seconds since the last access (meta `l`). Above 18 hours, it may be 17 minutes too high.
    #[inline]
    pub fn idle_seconds(&self, now: Seconds) -> u32 {
        self.view.idle_seconds(now)
    }

    /// Records an access: sets the fetched bit and the access time, and raises the eviction credit.
    /// Cost: one relaxed store, or none if nothing changes.
    #[inline]
    pub fn mark_access(&self, now: Seconds) {
        self.view.mark_access(self.shared.clock.hit_stamp(), now);
    }

    /// State of the win token.
    #[inline]
    pub fn token(&self) -> Token {
        let token = self.view.token();
        Token { stale: token & TOKEN_STALE != 0, taken: token & TOKEN_TAKEN != 0 }
    }

    /// Takes the win token. Returns true for exactly one caller among all workers until the token
    /// is freed.
    #[inline]
    pub fn take_token(&self) -> bool {
        self.view.take_token()
    }

    /// Whether the record is a lock. Its value is then the owner, and its CAS unique the token.
    pub fn is_lock(&self) -> bool {
        self.view.is_lock()
    }

    /// Bytes of the record in memory, including the header.
    pub fn footprint(&self) -> usize {
        self.view.total()
    }

    /// Whether the record is large enough to be [pinned](RecordRef::pin), and is in memory.
    pub fn is_large(&self) -> bool {
        self.view.total() as u64 > self.shared.medium_bytes_max
            && !self.is_on_flash()
            && self.shared.is_in_heap(self.view.location().offset())
    }

    /// Whether this is the copy of a record on flash.
    pub fn is_on_flash(&self) -> bool {
        !self.view.is_in(&self.shared.arena)
    }

    /// Whether the record matches its CRC32C. Cost: one pass over the value.
    pub fn is_intact(&self) -> bool {
        self.view.is_intact()
    }

    /// The slot of the record's key.
    pub fn slot(&self) -> Slot {
        self.view.hash().slot()
    }

    /// Keeps the value's memory from being reused until the returned [`PinnedValue`] is dropped,
    /// even after the turn. `None` means that the caller must copy the value. Only large records
    /// can be pinned, and at most a [quarter](crate::limits::PINNED_SHARE) of the node's memory.
    /// A large value from flash is copied, and counts towards that limit.
    pub fn pin(&self) -> Option<PinnedValue> {
        match self.is_pin_limit_reached() {
            true => None,
            false if self.is_large_copy() => {
                Some(PinnedValue::of_value(self.shared, self.value().into()))
            }
            false => self.pin_always(),
        }
    }

    fn is_large_copy(&self) -> bool {
        self.is_on_flash() && self.view.total() as u64 > self.shared.medium_bytes_max
    }

    /// Whether the value is large enough to be pinned but the limit for pinned memory is reached.
    /// Cost: up to four loads.
    pub fn is_pin_limit_reached(&self) -> bool {
        let needs_room =
            || self.is_large() && !self.shared.is_pinned(self.view.location().offset());
        self.shared.lacks_pin_room(self.view.total() as u64)
            && (self.is_large_copy() || needs_room())
    }

    /// Like [`RecordRef::pin`], without the limit and also for records on flash. For the few values
    /// that replication links send.
    pub(crate) fn pin_or_copy(&self) -> Option<PinnedValue> {
        match self.view.total() as u64 > self.shared.medium_bytes_max {
            true if self.is_on_flash() => PinnedValue::copy_of(self.view),
            _ => self.pin_always(),
        }
    }

    fn pin_always(&self) -> Option<PinnedValue> {
        self.is_large().then(|| PinnedValue::of_extent(self.shared, self.view))
    }
}
