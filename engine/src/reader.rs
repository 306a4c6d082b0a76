//! Lock-free reads: any worker can read any shard.

mod flash;
mod pinned;
mod record_ref;
mod unpacking;

use std::cell::{Cell, OnceCell};
use std::marker::PhantomData;
use std::sync::Arc;
use std::sync::atomic::Ordering;

pub use pinned::PinnedValue;
pub use record_ref::{RecordRef, Token};
use unpacking::TurnUnpacker;

use crate::flash::FlashWaits;
use crate::hash::KeyHash;
use crate::index::Home;
use crate::memory::LINE_BYTES;
use crate::record::{Location, RecordKind, RecordView};
use crate::shared::{ShardShared, Shared};
use crate::time::Now;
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
    unpacker: OnceCell<Box<TurnUnpacker>>,
    needs_second_look: Cell<bool>,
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

impl Reader {
    /// Maximum number of keys for [`Reader::prefetch_keys`].
    pub const PREFETCH_KEYS_MAX: usize = 16;

    pub(crate) fn new(shared: Arc<Shared>, number: usize) -> Self {
        shared.turns.begin(number);
        let flash = shared.flash.get().map(|it| Box::new(FlashWaits::new(Arc::clone(it), number)));
        Self {
            shared,
            number,
            needs_second_look: flash.is_some().into(),
            flash,
            unpacker: OnceCell::new(),
        }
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
    /// result may predate that write. It misses packed records, as [`Reader::get_plain`] does.
    #[inline]
    pub fn compare<'r>(
        &'r self,
        candidate: Candidate<'r>,
        hash: KeyHash,
        key: &[u8],
        now: Now,
    ) -> Lookup<'r> {
        let Some(location) = candidate.location else { return Lookup::Miss(Miss::Absent) };
        let view = RecordView::at(&self.shared.arena, location);
        let view = if view.has_key(key) { Some(view) } else { self.find(hash, key) };
        view.map_or(Lookup::Miss(Miss::Absent), |view| self.classify(hash, view, now))
    }

    /// Looks up a single key without prefetching. Cost: two or three cache lines. The value of a
    /// packed record is unpacked, and takes memory until the turn ends.
    #[inline]
    pub fn get(&self, hash: KeyHash, key: &[u8], now: Now) -> Lookup<'_> {
        let Some(view) = self.find(hash, key) else { return Lookup::Miss(Miss::Absent) };
        self.classify_with(hash, view, now, || {
            self.shared.has_plausible_length(view).then(|| self.unpack(hash, view))?
        })
    }

    /// Like [`Reader::get`], but misses packed records: see [`Reader::needs_second_look`].
    #[inline]
    pub fn get_plain(&self, hash: KeyHash, key: &[u8], now: Now) -> Lookup<'_> {
        self.find(hash, key)
            .map_or(Lookup::Miss(Miss::Absent), |view| self.classify(hash, view, now))
    }

    /// Like [`Reader::get`], but leaves the value of a packed record empty. It misses a corrupted
    /// one, which only a read of its value reports.
    pub fn get_metadata(&self, hash: KeyHash, key: &[u8], now: Now) -> Lookup<'_> {
        let Some(view) = self.find(hash, key) else { return Lookup::Miss(Miss::Absent) };
        self.classify_with(hash, view, now, || {
            (self.shared.has_plausible_length(view) && view.is_intact()).then_some(&[])
        })
    }

    /// Whether a miss may have been a record that is packed or on flash. Repeat it with
    /// [`Reader::get_with_flash`] then.
    #[inline]
    pub fn needs_second_look(&self) -> bool {
        self.needs_second_look.get()
    }

    fn unpacker(&self) -> &TurnUnpacker {
        self.unpacker.get_or_init(|| TurnUnpacker::new(&self.shared))
    }

    #[cold]
    #[inline(never)]
    fn unpack(&self, hash: KeyHash, view: RecordView<'_>) -> Option<&[u8]> {
        self.unpacker().value(self.shard(hash), hash, view)
    }

    /// Whether further packed records should wait for a later turn.
    #[inline]
    pub fn has_unpacked_enough(&self) -> bool {
        self.unpacker.get().is_some_and(|it| it.is_exhausted())
    }

    /// Makes [`Reader::next_woken`] return `waiter` when this reader may unpack again.
    pub fn await_turn(&self, waiter: u64) {
        self.unpacker().add_waiter(waiter);
    }

    /// Whether anything [awaits a turn](Reader::await_turn), so that the worker must not sleep.
    #[inline]
    pub fn has_waiters(&self) -> bool {
        self.unpacker.get().is_some_and(|it| it.has_waiters())
    }

    /// The record of a key, whatever its state.
    #[inline(always)]
    fn find(&self, hash: KeyHash, key: &[u8]) -> Option<RecordView<'_>> {
        let arena = &self.shared.arena;
        let same_key =
            |location| Some(RecordView::at(arena, location)).filter(|view| view.has_key(key));
        self.shard(hash).index.find(hash, same_key)
    }

    #[inline(always)]
    fn classify<'r>(&'r self, hash: KeyHash, view: RecordView<'r>, now: Now) -> Lookup<'r> {
        self.classify_with(hash, view, now, || {
            self.needs_second_look.set(true);
            None
        })
    }

    /// `unpack` supplies the value of a packed record.
    #[inline(always)]
    fn classify_with<'r>(
        &'r self,
        hash: KeyHash,
        view: RecordView<'r>,
        now: Now,
        unpack: impl FnOnce() -> Option<&'r [u8]>,
    ) -> Lookup<'r> {
        let flushed = Version(self.shard(hash).flushed.load(Ordering::Acquire));
        match state(view, flushed, now) {
            RecordState::Alive if view.is_packed() => self.hit(view, unpack()),
            RecordState::Alive => {
                self.hit(view, view.value_if(|bytes| self.shared.is_plausible_length(view, bytes)))
            }
            RecordState::Expired => Lookup::Miss(Miss::Expired),
            RecordState::Flushed => Lookup::Miss(Miss::Flushed),
            RecordState::Deleted => Lookup::Miss(Miss::Absent),
        }
    }

    #[inline(always)]
    fn hit<'r>(&'r self, view: RecordView<'r>, value: Option<&'r [u8]>) -> Lookup<'r> {
        value.map_or(Lookup::Miss(Miss::Absent), |value| {
            Lookup::Hit(RecordRef::with_value(&self.shared, view, value))
        })
    }

    /// Like [`Reader::classify`], for a record whose length was checked. It unpacks a packed one.
    fn classify_checked<'r>(&'r self, hash: KeyHash, view: RecordView<'r>, now: Now) -> Lookup<'r> {
        let flushed = Version(self.shard(hash).flushed.load(Ordering::Acquire));
        match state(view, flushed, now) {
            RecordState::Alive if view.is_packed() => self.hit(view, self.unpack(hash, view)),
            RecordState::Alive => Lookup::Hit(RecordRef::new(&self.shared, view)),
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
        if let Some(unpacker) = self.unpacker.get_mut() {
            unpacker.end_turn(&self.shared);
        }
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
    #[inline]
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
