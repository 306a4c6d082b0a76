//! The connections from the target of a move to its source: one for requests, and a link for each
//! shard. They are opened again after an interruption.

use std::io::{self, ErrorKind, Write};
use std::sync::Arc;
use std::time::{Duration, Instant};

use ringcache_cluster::Address;
use ringcache_cluster::duties::{
    ComparisonState, MoveReply, MoveRequest, SourceLinks, StepOutcome,
};
use ringcache_engine::{SlotSpan, Version};
use ringcache_replication::state::import::Import;
use ringcache_replication::verify::moved::ImportComparison;

use super::comparison::BackgroundComparison;
use super::{MoveContext, positions, read_message};
use crate::peer::PeerStream;

/// Minimum time between two attempts to connect.
const REDIAL_PAUSE: Duration = Duration::from_millis(100);

/// The connections of one attempt. Dropping this closes them.
pub(super) struct Source<'a> {
    context: &'a MoveContext,
    /// The address of the source, and the number of its shards.
    node: Option<(Address, u16)>,
    /// The connection for requests, unless it is broken.
    stream: Option<PeerStream>,
    import: Option<Arc<Import>>,
    /// The records that this node had lost before the copy.
    lost_before: u64,
    comparison: Option<BackgroundComparison>,
    redial_at: Instant,
}

impl<'a> Source<'a> {
    pub fn new(context: &'a MoveContext) -> Self {
        Self {
            context,
            node: None,
            stream: None,
            import: None,
            lost_before: 0,
            comparison: None,
            redial_at: Instant::now(),
        }
    }

    /// Sends a request and waits for its reply.
    pub fn ask(&mut self, address: &Address, request: MoveRequest) -> StepOutcome {
        if matches!(request, MoveRequest::Fence(_)) {
            self.comparison.iter().for_each(BackgroundComparison::cancel);
        }
        let reply = self.exchange(address, request);
        reply.map_or_else(|error| StepOutcome::Failed(error.to_string()), StepOutcome::Replied)
    }

    fn exchange(&mut self, address: &Address, request: MoveRequest) -> io::Result<MoveReply> {
        if self.node.is_none() {
            let (stream, shards) = self.context.host.dial(address)?;
            (self.stream, self.node) = (Some(stream), Some((address.clone(), shards)));
        }
        let mut stream = self.stream.take().ok_or(ErrorKind::NotConnected)?;
        let sent = stream.write_all(&request.encode());
        let reply = sent.and_then(|()| read_message(&mut stream, MoveReply::decode));
        let reply = reply.inspect_err(|error| {
            tracing::info!(node = %address, "a move was interrupted: {error}");
        })?;
        if let MoveReply::Fenced { positions, .. } = &reply
            && !positions.iter().all(|position| Version(*position).is_possible())
        {
            return Err(io::Error::new(ErrorKind::InvalidData, "a log position is out of range"));
        }
        self.stream = Some(stream);
        Ok(reply)
    }

    pub fn begin_copy(&mut self, slots: SlotSpan) {
        self.lost_before = self.context.host.lost_records();
        self.import = self.node.as_ref().map(|(_, shards)| Arc::new(Import::new(slots, *shards)));
    }

    /// Applies a limit in megabytes per second, and opens the connections that are missing.
    pub fn follow(&mut self, rate: u64) {
        let (Some(import), Some((address, _))) = (self.import.clone(), self.node.clone()) else {
            return;
        };
        if import.set_rate(rate.saturating_mul(1_000_000)) {
            self.context.host.close_links();
        }
        if Instant::now() >= self.redial_at {
            self.redial_at = Instant::now() + REDIAL_PAUSE;
            if let Err(error) = self.connect(&address, &import) {
                tracing::debug!(node = %address, "cannot resume a move yet: {error}");
            }
        }
    }

    fn connect(&mut self, address: &str, import: &Arc<Import>) -> io::Result<()> {
        if self.stream.is_none() {
            self.stream = Some(self.context.host.dial(address)?.0);
        }
        // A link that fails at once must not keep this loop running.
        for (shard, reason) in std::iter::from_fn(|| import.take_closed()).take(import.shards()) {
            let opened = self.context.host.open_link(address, shard, import);
            opened.inspect_err(|error| import.note_closed(shard, error.to_string()))?;
            if let Some(reason) = reason {
                tracing::info!(shard, "a move resumes after its link was interrupted: {reason}");
            }
        }
        Ok(())
    }

    /// Begins to compare the copy with the source. Its end unparks this thread.
    pub fn compare(&mut self, has_digests: bool) {
        let (Some(import), Some((address, _))) = (self.import.clone(), self.node.clone()) else {
            return;
        };
        let comparison = ImportComparison::new(import, self.lost_before);
        let host = Arc::clone(&self.context.host);
        // If no thread can be started, the importer asks again.
        self.comparison = BackgroundComparison::start(comparison, host, address, has_digests).ok();
    }

    pub fn comparison(&self) -> ComparisonState {
        self.comparison.as_ref().map_or(ComparisonState::Idle, BackgroundComparison::state)
    }

    /// The progress of the copy.
    pub fn links(&self) -> SourceLinks {
        self.import.as_ref().map_or_else(SourceLinks::default, |import| SourceLinks {
            // First, so that the other fields cover everything up to these positions.
            positions: positions(import.positions()),
            received_bytes: import.received_bytes(),
            lost_records: import.lost_records(),
            evicted_records: self.context.host.lost_records() - self.lost_before,
            has_gap: import.has_gap(),
        })
    }

    /// Records that arrive from now on are not installed.
    pub fn finish_copy(&self) {
        self.import.iter().for_each(|import| import.finish());
    }
}

impl Drop for Source<'_> {
    fn drop(&mut self) {
        if self.import.is_some() {
            self.finish_copy();
            self.context.host.close_links();
            // Fails only if the node stops.
            let _ = self.context.tasks.run_on_all(|context| context.shard.set_bulk(false));
        }
    }
}
