//! The copy phase of a slot move, on the target: keeps the connections to the source open, reopens
//! them after an interruption, and requests the fence when the copy has caught up.

use std::io;
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use ringcache_cluster::{CopyProgress, HandoverToken};
use ringcache_engine::Version;
use ringcache_replication::state::import::Import;
use ringcache_worker::tasks::ShardContext;

use super::MoveContext;
use super::import::{IncomingMove, MoveError, POLL_INTERVAL, check_complete};
use super::protocol::{MoveReply, MoveRequest};
use crate::peer::PeerStream;

/// How often the target makes sure that the source still knows the hand-over.
const REQUEST_INTERVAL: Duration = Duration::from_secs(1);
/// Minimum time between two attempts to connect.
const REDIAL_PAUSE: Duration = Duration::from_millis(100);
/// A copy that has received this multiple of the expected bytes is slower than the writes of
/// clients, so the source must slow them down.
const FALLING_BEHIND_FACTOR: u64 = 2;
/// Bytes beyond this multiple do not count as progress, because they could arrive endlessly.
const NO_PROGRESS_FACTOR: u64 = 4;
/// The expected bytes are an estimate, which is poor for a few slots with large values.
const ESTIMATE_SLACK_BYTES: u64 = 8 << 20;

/// Longest time for enlarging the indexes before a copy. The rest is done while records arrive.
const PREPARE_TIME_MAX: Duration = Duration::from_secs(2);

/// A copy in progress. Dropping it closes its links.
pub(super) struct SlotCopy<'a> {
    pub import: Arc<Import>,
    incoming: &'a IncomingMove,
    address: &'a str,
    context: &'a MoveContext,
    /// The connection for requests, unless it is broken.
    stream: Option<PeerStream>,
    /// The last flush of the source before the copy.
    flushed: Version,
    progress: CopyProgress,
    requested_at: Instant,
    redial_at: Instant,
}

impl<'a> SlotCopy<'a> {
    /// Asks the source to begin, and prepares the shards.
    ///
    /// Errors: the source cannot be reached, or does not know the hand-over.
    pub fn begin(
        incoming: &'a IncomingMove,
        address: &'a str,
        context: &'a MoveContext,
    ) -> Result<Self, MoveError> {
        let (mut stream, shards) = context.host.dial(address)?;
        MoveRequest::Begin(incoming.token(context)?).write(&mut stream)?;
        let MoveReply::Serving { flushed, bytes, keys } = MoveReply::read(&mut stream)? else {
            return Err(MoveError::NotReady);
        };
        context.prepare_shards(keys, bytes)?;
        Ok(Self {
            import: Arc::new(Import::new(incoming.slots, shards)),
            incoming,
            address,
            context,
            stream: Some(stream),
            flushed,
            progress: CopyProgress {
                handover: incoming.number,
                received_bytes: 0,
                expected_bytes: bytes,
            },
            requested_at: Instant::now(),
            redial_at: Instant::now(),
        })
    }

    /// Copies until the source has stopped serving the slots. Returns the token of the attempt, and
    /// the final log position of each of the source's shards.
    pub fn follow_until_fenced(&mut self) -> Result<(HandoverToken, Vec<Version>), MoveError> {
        loop {
            let token = self.incoming.token(self.context)?;
            check_complete(&self.import)?;
            self.update_rate()?;
            if let Err(error) = self.connect() {
                tracing::debug!(node = self.address, "cannot resume a move yet: {error}");
            }
            self.report()?;
            if let Some(request) = self.next_request(token)?
                && let Some(positions) = self.send_request(request)?
            {
                return Ok((token, positions));
            }
            thread::sleep(POLL_INTERVAL);
        }
    }

    fn update_rate(&self) -> Result<(), MoveError> {
        let rate = self.context.topology()?.map_or(0, |(_, known)| known.settings.move_rate);
        if self.import.set_rate(rate.saturating_mul(1_000_000)) {
            self.context.host.close_links();
        }
        Ok(())
    }

    /// Opens the connections that are missing.
    fn connect(&mut self) -> io::Result<()> {
        if Instant::now() < self.redial_at {
            return Ok(());
        }
        self.redial_at = Instant::now() + REDIAL_PAUSE;
        if self.stream.is_none() {
            self.stream = Some(self.context.host.dial(self.address)?.0);
        }
        // A link that fails at once must not keep this loop running.
        let closed = std::iter::from_fn(|| self.import.take_closed());
        for (shard, reason) in closed.take(self.import.shards()) {
            let opened = self.context.host.open_link(self.address, shard, &self.import);
            opened.inspect_err(|error| self.import.note_closed(shard, error.to_string()))?;
            if let Some(reason) = reason {
                tracing::info!(shard, "a move resumes after its link was interrupted: {reason}");
            }
        }
        Ok(())
    }

    fn has_received(&self, multiple: u64) -> bool {
        let expected = self.progress.expected_bytes.saturating_add(ESTIMATE_SLACK_BYTES);
        self.import.received_bytes() / multiple > expected
    }

    fn report(&mut self) -> Result<(), MoveError> {
        if !self.import.is_following() && !self.has_received(NO_PROGRESS_FACTOR) {
            self.progress.received_bytes = self.import.received_bytes();
        }
        let progress = self.progress;
        Ok(self.context.cluster.call(move |node, _| node.report_copy(progress))?)
    }

    fn next_request(&self, token: HandoverToken) -> Result<Option<MoveRequest>, MoveError> {
        // With a rate limit the copy is slow on purpose, which must not slow down clients.
        let is_limited = self.import.bytes_per_second() > 0;
        let is_falling_behind =
            self.has_received(if is_limited { NO_PROGRESS_FACTOR } else { FALLING_BEHIND_FACTOR });
        if (self.import.is_following() || is_falling_behind) && self.context.has_near_replicas()? {
            return Ok(Some(MoveRequest::Fence(token)));
        }
        // A request also wakes the links that wait because of the limit.
        Ok((is_limited || self.requested_at.elapsed() >= REQUEST_INTERVAL)
            .then_some(MoveRequest::Begin(token)))
    }

    /// Sends a request. Returns the source's final log positions if it is fenced.
    fn send_request(&mut self, request: MoveRequest) -> Result<Option<Vec<Version>>, MoveError> {
        let Some(stream) = &mut self.stream else { return Ok(None) };
        self.requested_at = Instant::now();
        match request.write(stream).and_then(|()| MoveReply::read(stream)) {
            // Records that were copied before the flush are still here.
            Ok(MoveReply::Serving { flushed, .. } | MoveReply::Fenced { flushed, .. })
                if flushed != self.flushed =>
            {
                return Err(MoveError::Flushed);
            }
            Ok(MoveReply::Fenced { positions, .. }) => return Ok(Some(positions)),
            Ok(MoveReply::Serving { bytes, .. }) => self.progress.expected_bytes = bytes,
            // One of the two nodes will learn of a newer topology.
            Ok(MoveReply::Unknown) => {}
            Err(error) => {
                tracing::info!(node = self.address, "a move was interrupted: {error}");
                self.stream = None;
            }
        }
        Ok(None)
    }
}

impl Drop for SlotCopy<'_> {
    fn drop(&mut self) {
        self.import.finish();
        self.context.host.close_links();
        // Fails only if the node stops.
        let _ = self.context.tasks.run_on_all(|context| context.shard.set_bulk(false));
    }
}

impl MoveContext {
    /// Gives the indexes their final size. Otherwise they would grow in many steps, each of which
    /// moves all keys. A node that must evict for the new records needs no larger index.
    fn prepare_shards(&self, keys: u64, bytes: u64) -> Result<(), MoveError> {
        if self.host.record_bytes().saturating_add(bytes) > self.host.memory_bytes() {
            return Ok(());
        }
        let (keys, began) = (keys / u64::from(self.tasks.workers()), Instant::now());
        let step = move |context: &mut ShardContext<'_>| {
            context.shard.set_bulk(true);
            let is_few = keys < context.shard.keys() / 4;
            is_few || context.shard.reserve(keys.saturating_add(keys / 16), context.now)
        };
        while self.tasks.run_on_all(step)?.contains(&false) && began.elapsed() < PREPARE_TIME_MAX {}
        Ok(())
    }
}
