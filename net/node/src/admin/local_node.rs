//! This node's side of a comparison (`ringctl verify`). It reads the shards through short tasks on
//! the workers.

use std::collections::{HashSet, VecDeque};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use ringcache_engine::{
    Checksums, Cut, HashRange, HashSeed, KeyHash, KeyTrace, SlotCursor, SlotDigests, SlotSet,
    SlotSpan, Version,
};
use ringcache_replication::limits::VERIFY_LIST_RECORDS_MAX;
use ringcache_replication::state::{LinkInfo, Replication};
use ringcache_replication::verify::{
    ComparedNode, List, NodePosition, ProgressCallback, VerifyError,
};
use ringcache_uring::sys;
use ringcache_worker::shared::WorkerShared;
use ringcache_worker::tasks::{ShardContext, TaskSender};

/// A task repeats the steps of its cursor for this long. After each task, a worker without clients
/// is idle until this thread has woken up and sent the next one.
const WALK_TASK_TIME: Duration = Duration::from_micros(500);

/// The local node in a comparison.
#[derive(Clone)]
pub struct LocalNode {
    /// The node's counters and clocks.
    pub shared: Arc<WorkerShared>,
    /// The replication state.
    pub replication: Arc<Replication>,
    /// Sends tasks to the workers.
    pub tasks: TaskSender,
    /// The seed for the hashes that identify keys.
    seed: HashSeed,
    /// Whether the other node is the source of a move.
    is_importing: bool,
}

impl ComparedNode for LocalNode {
    fn hash_as(&mut self, seed: HashSeed) {
        self.seed = seed;
    }

    fn position(&mut self) -> Result<NodePosition, VerifyError> {
        let node_positions =
            self.tasks.run_on_all(|context| (context.shard.latest(), context.shard.flushed()))?;
        let (stats, now) = (self.shared.engine.node_stats(), self.shared.clock.now());
        let (role, losses) = (self.replication.role(), &self.replication.losses);
        Ok(NodePosition {
            node: self.replication.node,
            role,
            positions: node_positions.iter().map(|(latest, _)| *latest).collect(),
            follows: self.follows(),
            flushed: node_positions.iter().map(|(_, flushed)| *flushed).max().unwrap_or_default(),
            seconds: now.seconds,
            wall: now.wall,
            lost: if self.is_importing {
                losses.own(&stats)
            } else {
                losses.held_elsewhere(role, &stats)
            },
            records: stats.items,
            seed: HashSeed::own(),
        })
    }

    fn digests(
        &mut self,
        cut: &Cut,
        on_progress: ProgressCallback<'_>,
    ) -> Result<SlotDigests, VerifyError> {
        // Digests take long and are not urgent. The priority is not lowered earlier, because urgent
        // commands use the functions above too.
        sys::run_in_background();
        let cut = Arc::new(cut.clone());
        let mut all = SlotDigests::default();
        for shard in 0..self.tasks.workers() {
            let (mut cursor, mut is_done) = (SlotCursor::all().with_seed(self.seed), false);
            let mut digests = SlotDigests::default();
            while !is_done {
                let cut = Arc::clone(&cut);
                let step = move |context: &mut ShardContext<'_>| {
                    let is_done =
                        context.shard.digest_step(&mut cursor, &mut digests, &cut, context.now);
                    (cursor, digests, is_done)
                };
                (cursor, digests, is_done) = self.tasks.run_on(shard, step)?;
                on_progress(all.records() + digests.records())?;
            }
            all.merge(&digests);
        }
        Ok(all)
    }

    fn digests_of(
        &mut self,
        slots: SlotSpan,
        checksums: Checksums,
        cut: &Cut,
        on_progress: ProgressCallback<'_>,
    ) -> Result<SlotDigests, VerifyError> {
        let (cut, mut all) = (Arc::new(cut.clone()), SlotDigests::default());
        let step = move |context: &mut ShardContext<'_>, cursor: &mut _, digests: &mut _| {
            context.shard.digest_step_with(cursor, digests, &cut, checksums, context.now);
        };
        let cursor = SlotCursor::new(slots.first, slots.last);
        self.walk_shards(cursor, step, |digests, is_done| {
            if is_done {
                all.merge(digests);
            }
            on_progress(0).map(|()| true)
        })?;
        Ok(all)
    }

    fn list(
        &mut self,
        slots: &SlotSet,
        range: HashRange,
        on_progress: ProgressCallback<'_>,
    ) -> Result<Option<List>, VerifyError> {
        let mut all = Vec::new();
        let is_whole = self.scan(slots, range, on_progress, |batch| {
            all.extend(batch);
            all.len() <= VERIFY_LIST_RECORDS_MAX
        })?;
        Ok(is_whole.then_some(all))
    }

    fn read_keys(
        &mut self,
        hashes: &[KeyHash],
        on_progress: ProgressCallback<'_>,
    ) -> Result<List, VerifyError> {
        if self.seed != HashSeed::own() {
            return self.look_through_slots(hashes, on_progress);
        }
        let shards = self.tasks.workers();
        let mut by_shard = vec![Vec::new(); usize::from(shards)];
        hashes.iter().for_each(|hash| by_shard[usize::from(hash.shard(shards).0)].push(*hash));
        let mut all = Vec::new();
        for (shard, hashes) in (0..).zip(by_shard) {
            let (hashes, mut from) = (Arc::new(hashes), 0);
            while from < hashes.len() {
                let hashes = Arc::clone(&hashes);
                let step = move |context: &mut ShardContext<'_>| {
                    let looked_at =
                        context.shard.digest_keys(&hashes[from..], context.now, &mut all);
                    (from + looked_at, all)
                };
                (from, all) = self.tasks.run_on(shard, step)?;
                on_progress(0)?;
            }
        }
        Ok(all)
    }

    fn resend(
        &mut self,
        seed: HashSeed,
        traces: &[KeyTrace],
        on_progress: ProgressCallback<'_>,
    ) -> Result<(), VerifyError> {
        if seed != HashSeed::own() {
            return self.repeat_for_other(seed, traces, on_progress);
        }
        for shard in 0..self.tasks.workers() {
            for mut trace in traces.iter().copied() {
                while !self.repeat_step(shard, &mut trace)? {
                    on_progress(0)?;
                }
                on_progress(0)?;
            }
        }
        Ok(())
    }
}

impl LocalNode {
    /// Creates the local side. It identifies keys by their hashes under the seed of this node.
    pub fn new(
        shared: Arc<WorkerShared>,
        replication: Arc<Replication>,
        tasks: TaskSender,
    ) -> Self {
        Self { shared, replication, tasks, seed: HashSeed::own(), is_importing: false }
    }

    /// The same node as the target of a move.
    #[must_use]
    pub fn importing(self) -> Self {
        Self { is_importing: true, ..self }
    }

    /// Bytes of the records on flash, which the counters of the shards lack.
    pub fn flash_bytes(&self) -> u64 {
        self.shared.engine.flash_stats().unwrap_or_default().live_bytes
    }

    /// Passes the records and tombstones of `slots` whose hashes are in `range` to `take`, a few
    /// thousand at a time, until it returns false. Returns whether all of them were passed.
    fn scan(
        &self,
        slots: &SlotSet,
        range: HashRange,
        on_progress: ProgressCallback<'_>,
        mut take: impl FnMut(List) -> bool,
    ) -> Result<bool, VerifyError> {
        let slots = Arc::new(slots.clone());
        let step = move |context: &mut ShardContext<'_>, cursor: &mut _, batch: &mut List| {
            context.shard.slot_list(cursor, &slots, context.now, batch);
        };
        self.walk_shards(SlotCursor::within(range), step, |batch, _| {
            on_progress(0).map(|()| take(std::mem::take(batch)))
        })
    }

    /// Moves a copy of `cursor` over each shard, on all workers at the same time. After each task,
    /// `take` receives the shard's output and whether its cursor has ended. Returns false as soon
    /// as `take` does.
    fn walk_shards<T: Default + Send + 'static>(
        &self,
        cursor: SlotCursor,
        step: impl Fn(&mut ShardContext<'_>, &mut SlotCursor, &mut T) + Clone + Send + 'static,
        mut take: impl FnMut(&mut T, bool) -> Result<bool, VerifyError>,
    ) -> Result<bool, VerifyError> {
        let start = |shard, mut cursor: SlotCursor, mut output| {
            let step = step.clone();
            self.tasks.start(shard, move |context| {
                let end = Instant::now() + WALK_TASK_TIME;
                loop {
                    step(context, &mut cursor, &mut output);
                    if cursor.is_done() || context.shard.is_walk_waiting() || Instant::now() > end {
                        return (shard, cursor, output);
                    }
                }
            })
        };
        let cursor = cursor.with_seed(self.seed);
        let shards = 0..self.tasks.workers();
        let mut steps: VecDeque<_> =
            shards.map(|shard| start(shard, cursor.clone(), T::default())).collect();
        while let Some(pending) = steps.pop_front() {
            let (shard, cursor, mut output) = pending.wait()?;
            if !take(&mut output, cursor.is_done())? {
                return Ok(false);
            }
            steps.extend((!cursor.is_done()).then(|| start(shard, cursor, output)));
        }
        Ok(true)
    }

    /// Finds keys by hashes under another seed. The index of this node does not have these hashes,
    /// so all keys are read.
    fn look_through_slots(
        &self,
        hashes: &[KeyHash],
        on_progress: ProgressCallback<'_>,
    ) -> Result<List, VerifyError> {
        let (mut slots, mut all) = (SlotSet::default(), Vec::new());
        hashes.iter().for_each(|hash| slots.insert(hash.slot()));
        let hashes: HashSet<KeyHash> = hashes.iter().copied().collect();
        self.scan(&slots, HashRange::WHOLE, on_progress, |batch| {
            all.extend(batch.into_iter().filter(|record| hashes.contains(&record.hash)));
            true
        })?;
        Ok(all)
    }

    fn repeat_for_other(
        &self,
        seed: HashSeed,
        traces: &[KeyTrace],
        on_progress: ProgressCallback<'_>,
    ) -> Result<(), VerifyError> {
        let traces: Arc<[KeyTrace]> = traces.into();
        for shard in 0..self.tasks.workers() {
            let (mut cursor, mut is_done) = (SlotCursor::all().with_seed(seed), false);
            while !is_done {
                let traces = Arc::clone(&traces);
                let step = move |context: &mut ShardContext<'_>| {
                    let is_done = context.shard.repeat_with_seed(&mut cursor, &traces, context.now);
                    (cursor, is_done)
                };
                (cursor, is_done) = self.tasks.run_on(shard, step)?;
                on_progress(0)?;
            }
        }
        Ok(())
    }

    /// Executes one step of the search for a key that a follower has lost. Returns true when the
    /// search is complete.
    fn repeat_step(&self, shard: u16, trace: &mut KeyTrace) -> Result<bool, VerifyError> {
        let mut left = *trace;
        let step = move |context: &mut ShardContext<'_>| {
            let is_done = context.shard.repeat(&mut left, context.now);
            (left, is_done)
        };
        let is_done;
        (*trace, is_done) = self.tasks.run_on(shard, step)?;
        Ok(is_done)
    }

    /// The nodes that this one follows, and the applied position of each of their shards.
    fn follows(&self) -> Vec<(u128, Vec<Version>)> {
        let mut follows: Vec<(u128, Vec<Version>)> = Vec::new();
        for entry in self.replication.links.all() {
            let LinkInfo::Receiver { node, shard, counters, .. } = entry else { continue };
            let index =
                follows.iter().position(|(followed, _)| *followed == node).unwrap_or_else(|| {
                    follows.push((node, Vec::new()));
                    follows.len() - 1
                });
            let (applied, shard) = (&mut follows[index].1, usize::from(shard));
            applied.resize(applied.len().max(shard + 1), Version::ZERO);
            applied[shard] = Version(counters.position.load(Ordering::Relaxed));
        }
        follows
    }
}
