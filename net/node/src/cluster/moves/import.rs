//! The target of a move: the thread that executes the steps of a [`SlotImporter`]. It is separate
//! from the cluster thread because it waits for other nodes and for workers.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::thread;
use std::time::{Duration, Instant};

use ringcache_cluster::duties::{ImportEnd, ImportInput, ImportStep, SlotImporter, StepOutcome};
use ringcache_cluster::{SlotRange, timing};
use ringcache_engine::{ClearCursor, Slot, SlotCursor, SlotSpan, Version};
use ringcache_replication::role::Role;
use ringcache_worker::tasks::{ShardContext, Stopped};

use super::source::Source;
use super::{MoveContext, positions, span};
use crate::cluster::ClusterStopped;

/// How often the thread checks whether the workers have finished with some slots.
const POLL_INTERVAL: Duration = Duration::from_millis(1);
/// Longest time for enlarging the indexes before a copy. The rest is done while records arrive.
const PREPARE_TIME_MAX: Duration = Duration::from_secs(2);

/// Runs until the node stops.
pub(in crate::cluster) fn import(context: &MoveContext) -> Result<(), ClusterStopped> {
    let (mut importer, mut outcome) = (SlotImporter::default(), StepOutcome::Done);
    let mut source = Source::new(context);
    loop {
        let version = context.routes_version();
        let (comparison, followers) = (source.comparison(), context.followers());
        let input = ImportInput { outcome, followers, links: source.links(), comparison };
        let (step, rate);
        (step, rate, importer) = context.cluster.call(move |node, now| {
            let rate = node.topology().map_or(0, |topology| topology.settings.move_rate);
            (importer.step(node, &input, now), rate, importer)
        })?;
        importer.take_end().into_iter().for_each(|end| note_end(end, context));
        outcome = StepOutcome::Done;
        match step {
            ImportStep::Wait(time) => _ = context.cluster.routing.await_change(version, time),
            ImportStep::Clear(slots) => clear(slots, context)?,
            ImportStep::Free(slots) if has_records(span(slots), context)? => clear(slots, context)?,
            ImportStep::Free(_) => {}
            ImportStep::Evict => {
                context.cluster.await_effects()?;
                clear_with(SlotSpan::ALL, ClearCursor::keeping_locks, context)?;
                outcome = settle(Version::ZERO, context)?;
            }
            ImportStep::Ask(address, request) => outcome = source.ask(&address, request),
            ImportStep::OpenLinks { slots, keys, bytes } => {
                prepare_shards(keys, bytes, context)?;
                source.begin_copy(span(slots));
                source.follow(rate);
            }
            ImportStep::Compare { has_digests } => source.compare(has_digests),
            ImportStep::Follow(time) => {
                source.follow(rate);
                thread::park_timeout(time);
            }
            ImportStep::Settle(highest) => {
                source.finish_copy();
                outcome = settle(Version(highest), context)?;
            }
            ImportStep::CloseLinks => source = Source::new(context),
        }
    }
}

/// Logs and counts the end of an attempt.
fn note_end(end: ImportEnd, context: &MoveContext) {
    let ImportEnd { slots, time, result, is_validated, difference, evicted } = end;
    let (first, last, seconds) = (slots.first, slots.end() - 1, time.as_secs_f64());
    let counters = &context.replication.comparisons;
    match (result, difference) {
        (Ok(bytes), _) => {
            counters.equal.fetch_add((is_validated == Some(true)).into(), Ordering::Relaxed);
            tracing::info!(first, last, bytes, seconds, "slots received");
            if evicted > 0 {
                tracing::warn!(first, last, evicted, "records were evicted during the move");
            }
            if is_validated == Some(false) {
                tracing::warn!(first, last, "these slots were not compared with their source");
            }
        }
        (Err(error), Some(difference)) => {
            counters.different.fetch_add((!difference.lacks_room).into(), Ordering::Relaxed);
            let advice = difference.advice();
            tracing::error!(first, last, "a move is cancelled: {error}. Advice: {advice}");
        }
        (Err(error), None) => tracing::info!("cannot receive slots yet: {error}"),
    }
}

/// Waits until no write or read is under way in slots that this node does not serve.
fn await_unused(slots: SlotSpan, context: &MoveContext) -> Result<(), Stopped> {
    let MoveContext { host, tasks, .. } = context;
    // Records of an earlier copy that are in flight between workers would be installed afterwards.
    while !host.finish_writes(timing::FENCE_TIMEOUT) {}
    // This wait is bounded: pending replies time out, and these slots get no new reads.
    while tasks.run_on_all(|context| context.has_installs)?.contains(&true)
        || host.has_pending_reads(slots)
    {
        thread::sleep(POLL_INTERVAL);
    }
    Ok(())
}

/// Whether any record or tombstone is in such slots. Cost: at most one scan of the indexes.
fn has_records(slots: SlotSpan, context: &MoveContext) -> Result<bool, Stopped> {
    await_unused(slots, context)?;
    let list: Arc<[Slot]> = (slots.first.0..=slots.last.0).map(Slot).collect();
    for worker in 0..context.tasks.workers() {
        let mut cursor = SlotCursor::new(slots.first, slots.last);
        while !cursor.is_done() {
            let (list, mut sizes) = (Arc::clone(&list), vec![0; list.len()]);
            (cursor, sizes) = context.tasks.run_on(worker, move |context| {
                cursor.measure(context.shard, &list, &mut sizes);
                (cursor, sizes)
            })?;
            if sizes.iter().any(|bytes| *bytes > 0) {
                return Ok(true);
            }
        }
    }
    Ok(false)
}

/// Removes all records of these slots, on this node and its replicas. The workers serve clients
/// between the steps. Ends early if this node becomes a replica: it then receives the records of
/// its primary, which must stay.
pub(in crate::cluster) fn clear(slots: SlotRange, context: &MoveContext) -> Result<(), Stopped> {
    clear_with(span(slots), |cursor| cursor, context)
}

fn clear_with(
    slots: SlotSpan,
    adapt: fn(ClearCursor) -> ClearCursor,
    context: &MoveContext,
) -> Result<(), Stopped> {
    let MoveContext { host, tasks, .. } = context;
    await_unused(slots, context)?;
    host.note_clear();
    let step = |worker, mut cursor: ClearCursor| {
        let replication = Arc::clone(&context.replication);
        let pending = tasks.start(worker, move |context| {
            let is_done =
                replication.role() != Role::Primary || context.shard.clear_slots(&mut cursor);
            (!is_done).then_some(cursor)
        });
        (worker, pending)
    };
    let mut steps: VecDeque<_> =
        (0..tasks.workers()).map(|worker| step(worker, adapt(ClearCursor::new(slots)))).collect();
    while let Some((worker, pending)) = steps.pop_front() {
        steps.extend(pending.wait()?.map(|cursor| step(worker, cursor)));
    }
    // Replicas record the highest version of the clear for all shards. If another one is promoted
    // later, it must not consider them outdated because of an idle shard.
    let latest = tasks.run_on_all(|context| context.shard.latest())?;
    let highest = latest.into_iter().max().unwrap_or_default();
    tasks.run_on_all(move |context| context.shard.rise_above(highest))?;
    tracing::info!(first = slots.first.0, last = slots.last.0, "cleared slots");
    Ok(())
}

/// Gives the indexes their final size. Otherwise they would grow in many steps, each of which moves
/// all keys. A node that must evict for the new records needs no larger index.
fn prepare_shards(keys: u64, bytes: u64, context: &MoveContext) -> Result<(), Stopped> {
    let MoveContext { host, tasks, .. } = context;
    if host.record_bytes().saturating_add(bytes) > host.memory_bytes() {
        return Ok(());
    }
    let (keys, began) = (keys / u64::from(tasks.workers()), Instant::now());
    let step = move |context: &mut ShardContext<'_>| {
        context.shard.set_bulk(true);
        let is_few = keys < context.shard.keys() / 4;
        is_few || context.shard.reserve(keys.saturating_add(keys / 16), context.now)
    };
    while tasks.run_on_all(step)?.contains(&false) && began.elapsed() < PREPARE_TIME_MAX {}
    Ok(())
}

fn settle(highest: Version, context: &MoveContext) -> Result<StepOutcome, Stopped> {
    let written = context.tasks.run_on_all(move |context| {
        context.shard.rise_above(highest);
        context.shard.new_position()
    })?;
    Ok(StepOutcome::Positions(positions(written)))
}
