//! The server's side of slot moves: implements [`MoveHost`].

use std::fs::File;
use std::io;
use std::os::fd::AsFd;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::Arc;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::Duration;

use ringcache_cluster::{CommandCounts, NodeLoad};
use ringcache_engine::SlotSpan;
use ringcache_protocol::sampler::Volume;
use ringcache_replication::links::LinkEnd;
use ringcache_replication::state::import::Import;
use ringcache_replication::verify::ComparedNode;
use ringcache_replication::wire::greeting::Purpose;
use ringcache_uring::sys;
use ringcache_worker::forwarding::frame::REWIND_REVISION;
use ringcache_worker::routes::SlotOwner;
use ringcache_worker::worker::message::WorkerRequest;

use super::ThreadContext;
use crate::admin::local_node::LocalNode;
use crate::cluster::moves::MoveHost;
use crate::limits::MOVE_REPLY_TIME_MAX;
use crate::peer::PeerStream;

impl MoveHost for ThreadContext {
    fn dial(&self, address: &str) -> io::Result<(PeerStream, u16)> {
        let (stream, peer) = self.dialler.dial(address, 0, Purpose::Moving)?;
        stream.set_timeout(Some(MOVE_REPLY_TIME_MAX))?;
        Ok((stream, peer.shards))
    }

    fn dial_rewind(&self, owner: &SlotOwner) -> io::Result<Option<PeerStream>> {
        let (stream, peer) = self.dialler.dial_node(owner, Purpose::Moving, REWIND_REVISION)?;
        stream.set_timeout(Some(MOVE_REPLY_TIME_MAX))?;
        Ok((peer.worker() >= Some(REWIND_REVISION)).then_some(stream))
    }

    fn command_counts(&self) -> CommandCounts {
        let mut counts = CommandCounts::default();
        for worker in self.shared.workers.iter() {
            let commands = &worker.commands;
            let deletes = commands.delete_hits.value() + commands.delete_misses.value();
            let changes = deletes + commands.incr_hits.value() + commands.decr_hits.value();
            let cached = commands.copy_reads.value();
            let gets = commands.cmd_get.value().saturating_sub(cached);
            let others = commands.cmd_touch.value() + commands.cmd_set.value();
            counts.commands += changes + gets + others;
            counts.cached += cached;
            counts.invalidations += changes + worker.overwrites.value();
            counts.relayed += worker.relayed.value();
            counts.failed += worker.forward_errors.value();
            counts.waiting += worker.forwards_waiting.value();
        }
        counts
    }

    fn open_link(&self, address: &str, shard: u16, import: &Arc<Import>) -> io::Result<()> {
        let (stream, peer) = self.dialler.dial(address, shard, Purpose::Link)?;
        let end = LinkEnd::Import { import: Arc::clone(import), shard };
        self.hand_over(shard % self.tasks.workers(), stream, peer, address.to_owned(), end, None);
        Ok(())
    }

    fn dial_comparison(&self, address: &str) -> io::Result<Box<dyn ComparedNode>> {
        Ok(Box::new(self.dialler.for_comparisons()(address)?))
    }

    fn local_node(&self) -> Box<dyn ComparedNode> {
        let (shared, replication) = (Arc::clone(&self.shared), Arc::clone(&self.replication));
        Box::new(LocalNode::new(shared, replication, self.tasks.clone()).importing())
    }

    fn lost_records(&self) -> u64 {
        self.replication.losses.own(&self.shared.engine.node_stats())
    }

    fn close_links(&self) {
        // A primary follows no other node.
        self.close_links(false, true);
    }

    fn finish_writes(&self, timeout: Duration) -> bool {
        let (done, finished) = mpsc::channel();
        for worker in 0..self.tasks.workers() {
            self.request(worker, WorkerRequest::FinishWrites(done.clone()));
        }
        drop(done);
        finished.recv_timeout(timeout) == Err(RecvTimeoutError::Disconnected)
    }

    fn has_pending_reads(&self, slots: SlotSpan) -> bool {
        let (found, any) = mpsc::channel();
        for worker in 0..self.tasks.workers() {
            self.request(worker, WorkerRequest::FindReads(slots, found.clone()));
        }
        drop(found);
        any.recv().is_ok()
    }

    fn record_bytes(&self) -> u64 {
        let in_memory = self.shared.engine.node_stats().bytes;
        in_memory + self.shared.engine.flash_stats().unwrap_or_default().live_bytes
    }

    fn memory_bytes(&self) -> u64 {
        let engine = &self.shared.engine;
        let (limit, file) = (engine.memory_limit(), self.memory_file.as_deref());
        NodeLoad::usable_bytes(limit, file.and_then(reachable_bytes))
            + engine.flash_stats().unwrap_or_default().capacity_bytes
    }

    fn flash_and_short_bytes(&self) -> (u64, u64) {
        let engine = &self.shared.engine;
        (engine.flash_stats().unwrap_or_default().capacity_bytes, engine.short_record_bytes())
    }

    fn compression(&self) -> ringcache_engine::CompressionStats {
        self.shared.engine.compression_stats()
    }

    fn forwarded_and_executed(&self) -> [u64; 2] {
        let node = crate::readings::read_node(&self.shared);
        [node.forwarded, node.hits + node.misses + node.writes]
    }

    fn slot_volumes(&self) -> Vec<Volume> {
        self.shared.traffic.slots.totals().collect()
    }

    fn note_clear(&self) {
        self.shared.backups.renew_history();
    }
}

/// The size to which a sparse file can grow on its file system, if that has a limit.
fn reachable_bytes(path: &Path) -> Option<u64> {
    let file = File::open(path).ok()?;
    Some(file.metadata().ok()?.blocks() * 512 + sys::free_bytes(file.as_fd()).ok()??)
}
