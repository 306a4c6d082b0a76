//! Watermarks: the version up to which a replica has all writes, in every shard.
//!
//! A replica has a position in each shard of its primary. If each shard waited for any K replicas,
//! two acknowledged writes could be on different replicas, and each promotion would lose one of
//! them. But the versions of all shards come from the same kind of clock. So a replica has every
//! write up to its lowest position, which is its *watermark*. A reply waits until the watermarks of
//! K replicas have reached the version of its write. Then the replica with the highest watermark
//! has every acknowledged write.
//!
//! An idle shard would hold the watermarks back. So a worker with waiting replies asks the others
//! to raise their clocks above its version and to send the new position to their replicas.
//!
//! ```text
//! worker that waits                         worker that receives an acknowledgement
//!   requested = version                       position = acknowledged
//!   fence                                     fence
//!   watermarks >= version? then reply         old position < requested <= new? then wake
//! ```
//!
//! None of that is needed while every replica must confirm every write: see `UnanimousReplicas`.
//!
//! At least one of the two sees what the other has stored. `tests/watermarks_model.rs` checks this
//! file with loom.

use super::sync::{AtomicU64, AtomicUsize, Ordering, fence};

/// The positions of all replicas in all shards, shared by the workers without locks.
///
/// A replica's watermark is its lowest position in any shard. Replicas are identified by an index,
/// which must be passed to [`Watermarks::register`] first. Each worker publishes the positions in
/// its shard with [`Watermarks::advance`]. A worker with waiting replies calls
/// [`Watermarks::request`], and is woken when [`Watermarks::reached`] may have risen. Versions and
/// positions are plain numbers, and zero means none.
pub struct Watermarks {
    shards: usize,
    replicas_max: usize,
    /// One more than the highest index that was ever registered.
    used: AtomicUsize,
    /// By shard, then by replica. Only the shard's worker writes its positions.
    positions: Box<[AtomicU64]>,
    /// By shard: the version that its worker waits for.
    requested: Box<[AtomicU64]>,
    /// The highest of them.
    highest_requested: AtomicU64,
    /// By shard: all later writes have at least this version.
    latest: Box<[AtomicU64]>,
}

impl Watermarks {
    /// Creates the watermarks of a node with `shards` shards and at most `replicas_max` replicas.
    pub fn new(shards: u16, replicas_max: usize) -> Self {
        let shards = usize::from(shards);
        let numbers = |count: usize| (0..count).map(|_| AtomicU64::new(0)).collect();
        Self {
            shards,
            replicas_max,
            used: AtomicUsize::new(0),
            positions: numbers(shards * replicas_max),
            requested: numbers(shards),
            highest_requested: AtomicU64::new(0),
            latest: numbers(shards),
        }
    }

    /// Includes the replica with this index in the watermarks.
    pub fn register(&self, replica: usize) {
        self.used.fetch_max(replica + 1, Ordering::Relaxed);
    }

    /// Sets the position of a replica in `shard`. Zero means that it does not follow the shard.
    /// Calls `wake` for each worker that waits for a version between the old and the new position,
    /// and for all if the replica has started or stopped following the shard. Cost if nothing has
    /// changed: one load.
    pub fn advance(&self, replica: usize, shard: u16, position: u64, mut wake: impl FnMut(u16)) {
        let stored = &self.positions[usize::from(shard) * self.replicas_max + replica];
        let before = stored.load(Ordering::Relaxed);
        if before == position {
            return;
        }
        stored.store(position, Ordering::Relaxed);
        fence(Ordering::SeqCst);
        let has_started_or_stopped = before == 0 || position == 0;
        if !has_started_or_stopped && self.requested() <= before {
            return;
        }
        for (worker, requested) in (0..).zip(&self.requested) {
            let requested = requested.load(Ordering::Relaxed);
            if worker != shard
                && (has_started_or_stopped || before < requested && requested <= position)
            {
                wake(worker);
            }
        }
    }

    /// Registers that the worker of `shard` waits for `version`. Returns true if `replicas`
    /// replicas already have it, so that the worker must not sleep. Otherwise calls `wake` for each
    /// worker that must raise its clock.
    pub fn request(
        &self,
        shard: u16,
        version: u64,
        replicas: usize,
        marks: &mut Vec<u64>,
        mut wake: impl FnMut(u16),
    ) -> bool {
        self.requested[usize::from(shard)].store(version, Ordering::Relaxed);
        self.highest_requested.fetch_max(version, Ordering::Relaxed);
        fence(Ordering::SeqCst);
        if self.reached(replicas, marks) >= version {
            return true;
        }
        for (worker, latest) in (0..).zip(&self.latest) {
            if worker != shard && latest.load(Ordering::Relaxed) < version {
                wake(worker);
            }
        }
        false
    }

    /// The version that the worker of `shard` waits for.
    pub fn requested_by(&self, shard: u16) -> u64 {
        self.requested[usize::from(shard)].load(Ordering::Relaxed)
    }

    /// The highest version that any worker waits for. All shards must raise their clocks above it,
    /// so that their replicas can confirm it.
    pub fn requested(&self) -> u64 {
        self.highest_requested.load(Ordering::Relaxed)
    }

    /// Publishes the clock of `shard`: the highest version that its next position can have.
    pub fn note_latest(&self, shard: u16, latest: u64) {
        self.latest[usize::from(shard)].store(latest, Ordering::Relaxed);
    }

    /// The version up to which `replicas` replicas have everything, or zero if there are fewer.
    /// `marks` is a reused buffer, so that nothing is allocated.
    pub fn reached(&self, replicas: usize, marks: &mut Vec<u64>) -> u64 {
        marks.clear();
        marks.extend(self.marks());
        marks.sort_unstable_by(|one, other| other.cmp(one));
        replicas.checked_sub(1).and_then(|index| marks.get(index)).copied().unwrap_or_default()
    }

    /// The number of replicas that follow every shard.
    pub fn complete(&self) -> usize {
        self.marks().filter(|mark| *mark != 0).count()
    }

    fn marks(&self) -> impl Iterator<Item = u64> {
        let lowest = |replica: usize| {
            let of_shard = |shard: usize| {
                self.positions[shard * self.replicas_max + replica].load(Ordering::Relaxed)
            };
            (0..self.shards).map(of_shard).min().unwrap_or_default()
        };
        (0..self.used.load(Ordering::Relaxed)).map(lowest)
    }
}
