//! The names that public items had in earlier releases. Each forwards to its replacement.
//! The crate's documentation lists the items whose signature has changed.
#![allow(deprecated, non_upper_case_globals, non_snake_case)]

use crate::turn::Turns;
use crate::{
    Candidate, ClockGap, CopyMark, CorruptionReport, Engine, EvictedRecord, InstallMode,
    InstallOutcome, KeyHash, LargeRecord, LoadRefusal, LoadSummary, LogCursor, LogStep, Lookup,
    Now, PrefetchedBucket, Reader, RecordDigest, RecordError, RecordKind, RecordParts, SaveError,
    ScrubProgress, Shard, ShardId, SleepingReader, SlotCursor, SourceShard, StartOutcome, Version,
};

/// The former name of [`LoadSummary`].
#[deprecated(note = "use `LoadSummary`")]
pub type Adopted = LoadSummary;

/// The former name of [`PrefetchedBucket`].
#[deprecated(note = "use `PrefetchedBucket`")]
pub type Approach<'r> = PrefetchedBucket<'r>;

/// The former name of [`SleepingReader`].
#[deprecated(note = "use `SleepingReader`")]
pub type Asleep<'r> = SleepingReader<'r>;

/// The former name of [`StartOutcome`].
#[deprecated(note = "use `StartOutcome`")]
pub type Beginning = StartOutcome;

/// The former name of [`CorruptionReport`].
#[deprecated(note = "use `CorruptionReport`")]
pub type Damaged = CorruptionReport;

/// The former name of [`EvictedRecord`].
#[deprecated(note = "use `EvictedRecord`")]
pub type Evicted = EvictedRecord;

/// The former name of [`InstallOutcome`].
#[deprecated(note = "use `InstallOutcome`")]
pub type Installed = InstallOutcome;

/// The former name of [`SaveError`].
#[deprecated(note = "use `SaveError`")]
pub type KeepError = SaveError;

/// The former name of [`RecordKind`].
#[deprecated(note = "use `RecordKind`")]
pub type Kind = RecordKind;

/// The former name of [`SourceShard`].
#[deprecated(note = "use `SourceShard`")]
pub type Part = SourceShard;

/// The former name of [`RecordParts`].
#[deprecated(note = "use `RecordParts`")]
pub type Parts<'r> = RecordParts<'r>;

/// The former name of [`LoadRefusal`].
#[deprecated(note = "use `LoadRefusal`")]
pub type Refusal = LoadRefusal;

/// The former name of [`ScrubProgress`].
#[deprecated(note = "use `ScrubProgress`")]
pub type Scrubbed = ScrubProgress;

/// The former name of [`LogStep`].
#[deprecated(note = "use `LogStep`")]
pub type Step = LogStep;

impl Engine {
    /// The former name of [`Engine::prepare_for_bulk`].
    #[deprecated(note = "use `prepare_for_bulk`")]
    pub fn expect_much(&self, on: bool) {
        self.prepare_for_bulk(on);
    }

    /// The former name of [`Engine::save`].
    #[deprecated(note = "use `save`")]
    pub fn keep(&self, shards: Vec<Shard>, now: Now) -> Result<Vec<u8>, SaveError> {
        self.save(shards, now)
    }
}

impl Reader {
    /// The former name of [`Reader::prefetch_bucket`].
    #[deprecated(note = "use `prefetch_bucket`")]
    pub fn approach(&self, hash: KeyHash) -> PrefetchedBucket<'_> {
        self.prefetch_bucket(hash)
    }

    /// The former name of [`Reader::probe`].
    #[deprecated(note = "use `probe`")]
    pub fn candidate<'r>(&'r self, bucket: PrefetchedBucket<'r>, hash: KeyHash) -> Candidate<'r> {
        self.probe(bucket, hash)
    }

    /// The former name of [`Reader::prefetch_record`].
    #[deprecated(note = "use `prefetch_record`")]
    pub fn expect(&self, candidate: Candidate<'_>) {
        self.prefetch_record(candidate);
    }

    /// The former name of [`Reader::compare`].
    #[deprecated(note = "use `compare`")]
    pub fn resolve<'r>(
        &'r self,
        candidate: Candidate<'r>,
        hash: KeyHash,
        key: &[u8],
        now: Now,
    ) -> Lookup<'r> {
        self.compare(candidate, hash, key, now)
    }
}

impl Shard {
    /// The former name of [`Shard::verify_key`].
    #[deprecated(note = "use `verify_key`")]
    pub fn examine(&mut self, key: &[u8]) {
        self.verify_key(key);
    }

    /// The former name of [`Shard::prepare_copy`].
    #[deprecated(note = "use `prepare_copy`")]
    pub fn expect_copy(&mut self, part: SourceShard, mark: CopyMark, keys: u64) {
        self.prepare_copy(part, mark, keys);
    }

    /// The former name of [`Shard::observe_flushed`].
    #[deprecated(note = "use `observe_flushed`")]
    pub fn hear_flushed(&mut self, version: Version) {
        self.observe_flushed(version);
    }

    /// [`Shard::install_in_mode`] for a record of the full copy with this mark.
    #[deprecated(note = "use `install_in_mode`")]
    pub fn install_copied(
        &mut self,
        bytes: &[u8],
        now: Now,
        mark: CopyMark,
    ) -> Result<(InstallOutcome, usize), RecordError> {
        self.install_in_mode(bytes, InstallMode::of_link(Some(mark), ClockGap::default()), now)
    }

    /// Like [`Shard::install`], including its verification of the checksum.
    #[deprecated(note = "use `install`")]
    pub fn install_verified(
        &mut self,
        bytes: &[u8],
        now: Now,
    ) -> Result<(InstallOutcome, usize), RecordError> {
        self.install(bytes, now)
    }

    /// The former name of [`Shard::digest_keys`].
    #[deprecated(note = "use `digest_keys`")]
    pub fn look(&self, hashes: &[KeyHash], now: Now, out: &mut Vec<RecordDigest>) -> usize {
        self.digest_keys(hashes, now, out)
    }

    /// The former name of [`Shard::set_exchanged`].
    #[deprecated(note = "use `set_exchanged`")]
    pub fn set_settled(&mut self, settled: Option<Version>) {
        self.set_exchanged(settled);
    }
}

impl LogCursor {
    /// The former name of [`LogCursor::expect_corruption`].
    #[deprecated(note = "use `expect_corruption`")]
    pub fn doubt(&mut self) {
        self.expect_corruption();
    }

    /// [`LogCursor::of_origins`] for a single node.
    #[deprecated(note = "use `of_origins`")]
    pub fn of_origin(self, node: u8) -> Self {
        self.of_origins(1u64.checked_shl(node.into()).unwrap_or(0))
    }
}

impl SlotCursor {
    /// The former name of [`SlotCursor::read_pinned`].
    #[deprecated(note = "use `read_pinned`")]
    pub fn hand_out(
        &mut self,
        shard: &Shard,
        now: Now,
        bytes: usize,
        out: &mut Vec<u8>,
        large: &mut Vec<LargeRecord>,
    ) {
        self.read_pinned(shard, now, bytes, out, large);
    }
}

impl SourceShard {
    /// Whether the key with this hash belongs to the shard. The hash must have the shard's seed.
    #[deprecated(note = "compare `KeyHash::shard` with the field `shard`")]
    pub fn has(self, hash: KeyHash) -> bool {
        hash.shard(self.shards) == self.shard
    }
}

impl Turns {
    /// The former name of [`Turns::readers`].
    #[deprecated(note = "use `readers`")]
    pub fn seats(&self) -> usize {
        self.readers()
    }
}

impl LoadRefusal {
    /// The former name of [`LoadRefusal::UnknownFormat`].
    #[deprecated(note = "use `UnknownFormat`")]
    pub const Foreign: Self = Self::UnknownFormat;

    /// The former name of [`LoadRefusal::Corrupted`].
    #[deprecated(note = "use `Corrupted`")]
    pub const Torn: Self = Self::Corrupted;

    /// Creates [`LoadRefusal::Inconsistent`]. Patterns need the new name.
    #[deprecated(note = "use `Inconsistent`")]
    pub const fn Contradiction(what: &'static str) -> Self {
        Self::Inconsistent(what)
    }
}

impl StartOutcome {
    /// Creates [`StartOutcome::Loaded`]. Patterns need the new name.
    #[deprecated(note = "use `Loaded`")]
    pub const fn Adopted(loaded: LoadSummary) -> Self {
        Self::Loaded(loaded)
    }
}

impl InstallOutcome {
    /// Creates [`InstallOutcome::WrongShard`]. Patterns need the new name.
    #[deprecated(note = "use `WrongShard`")]
    pub const fn ElsewhereHere(shard: ShardId) -> Self {
        Self::WrongShard(shard)
    }
}

impl SaveError {
    /// Creates [`SaveError::ReaderActive`]. Patterns need the new name.
    #[deprecated(note = "use `ReaderActive`")]
    pub const Read: Self = Self::ReaderActive;
}

/// Exported by [`crate::limits`].
pub(crate) mod former_limits {
    use crate::limits::{PROBE_BUCKETS, SEARCH_BUCKETS};

    /// The former name of [`PROBE_BUCKETS`].
    #[deprecated(note = "use `PROBE_BUCKETS`")]
    pub const PROBE_LINES: u64 = PROBE_BUCKETS;
    /// The former name of [`SEARCH_BUCKETS`].
    #[deprecated(note = "use `SEARCH_BUCKETS`")]
    pub const SEARCH_LINES: u64 = SEARCH_BUCKETS;
    /// How far a received version could be ahead of the clock, in milliseconds.
    #[deprecated(note = "no longer a limit: see `Version::is_possible`")]
    pub const VERSION_AHEAD_MILLIS_MAX: u64 = 24 * 3600 * 1000;
}
