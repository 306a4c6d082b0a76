//! Fetches missing keys for one shard: which requests to send to the upstream, which values to
//! store, and when to stop waiting.
//!
//! A request is finished when the upstream replies or the timeout expires. It is finished at once
//! if waiting is pointless: without a connection, while an earlier reply is overdue, beyond the
//! limits, for a slot that is not warmed, or for a key that was written on this node. The session
//! then reads whatever the shard has.

use std::time::Duration;

use ringcache_engine::limits::TURN_BUDGET_LOW;
use ringcache_engine::{
    Delete, Expiry, KeyHash, Now, Op, Outcome, Reader, Seconds, Shard, SlotSet, Status, Store,
    StoreMode, Write, WriteRefusal,
};
use ringcache_protocol::options::SessionOptions;

use super::answers::{self, Agreement, Answers};
use super::fetches::{FetchAdmission, FetchWaiter, Fetches};
use super::replies::{Dialect, InvalidReply, ReplyReader, ValueExpiry};
use super::written_keys::WrittenKeys;
use crate::counters::Counters;
use crate::limits::{WARM_AHEAD_BYTES_MAX, WARM_SILENCE_MAX};

/// The slots of a node in a cluster, at this moment.
#[derive(Clone, Copy)]
pub struct ClusterSlots<'a> {
    /// The slots whose records may change.
    pub served: &'a SlotSet,
    /// The served slots that may get values of the upstream.
    pub warmed: &'a SlotSet,
}

/// The state that the client borrows for one call.
pub struct ClientContext<'a> {
    /// The shard that stores the values.
    pub shard: &'a mut Shard,
    /// A reader of the same shard.
    pub reader: &'a Reader,
    /// The keys of this shard that clients have written.
    pub written: &'a mut WrittenKeys,
    /// `None` outside of a cluster.
    pub slots: Option<ClusterSlots<'a>>,
    /// Set while the shard refuses writes.
    pub refusal: Option<WriteRefusal>,
    /// The settings that limit the size of records.
    pub options: &'a SessionOptions,
    /// The counters of the worker that owns the shard.
    pub counters: &'a Counters,
    /// The time of the current turn.
    pub now: Now,
    /// The time of the current turn on a monotonic clock.
    pub at: Duration,
}

impl ClientContext<'_> {
    /// Whether a value of the upstream may be stored for this key now.
    fn may_store(&self, hash: KeyHash) -> bool {
        self.refusal.is_none()
            && self.slots.is_none_or(|slots| slots.warmed.has(hash.slot()))
            && !self.written.may_contain(hash)
    }
}

/// Why a connection to the upstream is closed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum UpstreamError {
    /// The upstream sent an invalid reply.
    #[error(transparent)]
    Invalid(#[from] InvalidReply),
    /// The upstream sent a reply without a request.
    #[error("the upstream sent a reply without a request")]
    Unexpected,
    /// The upstream has not replied in time.
    #[error("the upstream has not replied in time")]
    Timeout,
}

/// The replies of one server.
struct ServerReplies {
    reader: ReplyReader,
    /// Whether its reply for the oldest fetch has been processed.
    has_answered: bool,
    /// When the last bytes were received.
    received_at: Duration,
}

/// The upstream client of one worker, for its shard. After each call that receives data, call
/// [`UpstreamClient::poll`], then [`UpstreamClient::take_complete`].
pub struct UpstreamClient {
    fetches: Fetches,
    /// Empty while there are no connections.
    servers: Vec<ServerReplies>,
    answers: Answers,
    timeout: Duration,
    value_bytes_max: u32,
    complete: Vec<FetchWaiter>,
    /// Finished requests whose touch waits for memory.
    pending_touches: Vec<FetchWaiter>,
    is_full: bool,
}

impl UpstreamClient {
    /// Creates a client without a connection. Sessions wait for at most `timeout`; values larger
    /// than `value_bytes_max` are not stored.
    pub fn new(timeout: Duration, value_bytes_max: u32) -> Self {
        Self {
            fetches: Fetches::default(),
            servers: Vec::new(),
            answers: Answers::default(),
            timeout,
            value_bytes_max,
            complete: Vec::new(),
            pending_touches: Vec::new(),
            is_full: false,
        }
    }

    /// Starts using new connections, one to each server. They are numbered in this order.
    pub fn connect(&mut self, dialects: impl IntoIterator<Item = Dialect>) {
        let replies = |dialect| ServerReplies {
            reader: ReplyReader::new(dialect, self.value_bytes_max),
            has_answered: false,
            received_at: Duration::ZERO,
        };
        self.servers = dialects.into_iter().map(replies).collect();
    }

    /// Stops using the connections and finishes all pending requests.
    pub fn disconnect(&mut self, context: &mut ClientContext<'_>) {
        self.servers.clear();
        self.answers.clear();
        while let Some(fetch) = self.fetches.finish() {
            self.complete_requests(fetch.waiting, context);
        }
    }

    /// Whether a new request would be fetched: the upstream is connected and not overdue, the shard
    /// accepts writes, and fetching has not ended.
    pub fn is_open(&self, context: &ClientContext<'_>) -> bool {
        let is_silent = self.fetches.overdue_for(context.at).is_some();
        !self.servers.is_empty()
            && !is_silent
            && context.refusal.is_none()
            && !context.written.contains_all()
    }

    /// Accepts a request of a session. Appends the bytes to send to `outputs`, which has a buffer
    /// for each server.
    pub fn request<'o>(
        &mut self,
        waiting: FetchWaiter,
        context: &mut ClientContext<'_>,
        outputs: impl IntoIterator<Item = &'o mut Vec<u8>>,
    ) {
        let request = &waiting.1;
        let is_present = context.reader.contains(request.hash, &request.key, context.now);
        if is_present || !context.may_store(request.hash) || !self.is_open(context) {
            return self.complete_requests([waiting], context);
        }
        match self.fetches.add(waiting, context.at) {
            FetchAdmission::Started => {
                let fetch = self.fetches.back().expect("it was just added");
                for (server, out) in self.servers.iter().zip(outputs) {
                    server.reader.dialect().encode_request(&fetch.key, out);
                }
                context.counters.warm_asked.add(1);
            }
            FetchAdmission::Joined => context.counters.warm_coalesced.add(1),
            FetchAdmission::Refused(waiting) => self.complete_requests([waiting], context),
        }
    }

    /// Accepts bytes that a server has sent.
    pub fn handle_bytes(&mut self, server: usize, bytes: &[u8], at: Duration) {
        if let Some(server) = self.servers.get_mut(server) {
            server.received_at = at;
            server.reader.push(bytes);
        }
    }

    /// Processes received replies and timeouts. Returns true if more can be processed in the next
    /// turn.
    ///
    /// Errors: the connections must be closed, because of the server with this number.
    pub fn poll(
        &mut self,
        context: &mut ClientContext<'_>,
    ) -> Result<bool, (usize, UpstreamError)> {
        let pending_touches = std::mem::take(&mut self.pending_touches);
        self.complete_requests(pending_touches, context);
        self.is_full = false;
        while !self.is_full
            && let Some(is_stored) = self.take_reply(context)?
        {
            // If memory is short, some becomes free between turns.
            self.is_full = !is_stored || context.shard.turn_budget() < TURN_BUDGET_LOW;
        }
        if self.is_full {
            // This node has paused receiving, so the silence is not the upstream's fault.
            self.servers.iter_mut().for_each(|server| server.received_at = context.at);
        }
        while let Some(overdue) = self.fetches.release_overdue(context.at, self.timeout) {
            context.counters.warm_timeouts.add(1);
            self.complete_requests(overdue, context);
        }
        match self.silence_left(context.at) {
            Some((Duration::ZERO, server)) => Err((server, UpstreamError::Timeout)),
            _ => Ok(self.is_full || !self.pending_touches.is_empty()),
        }
    }

    /// Whether the replies of a server wait for memory or for a slower server. Until then, nothing
    /// more should be received from it, because replies are kept outside of the memory limit.
    pub fn is_full(&self, server: usize) -> bool {
        let is_ahead = |it: &ServerReplies| {
            it.has_answered && it.reader.waiting_bytes() > WARM_AHEAD_BYTES_MAX
        };
        self.is_full || self.servers.get(server).is_some_and(is_ahead)
    }

    /// Whether there are finished requests for [`UpstreamClient::take_complete`], or will be after
    /// the next [`UpstreamClient::poll`].
    pub fn has_complete(&self) -> bool {
        !self.complete.is_empty() || !self.pending_touches.is_empty()
    }

    /// Returns the finished requests with the workers that they came from.
    pub fn take_complete(&mut self) -> Vec<FetchWaiter> {
        std::mem::take(&mut self.complete)
    }

    /// Returns the time until the next timeout.
    pub fn next_timeout(&self, at: Duration) -> Option<Duration> {
        let overdue = self.fetches.next_timeout(at, self.timeout);
        overdue.into_iter().chain(self.silence_left(at).map(|(left, _)| left)).min()
    }

    /// Returns how much longer a server may stay silent before the connections are closed, and its
    /// number. Applies only once a reply is overdue. While a large value is still arriving, its
    /// server is not silent.
    fn silence_left(&self, at: Duration) -> Option<(Duration, usize)> {
        let overdue = self.fetches.overdue_for(at)?;
        let awaited = self.servers.iter().zip(0..).filter(|(server, _)| !server.has_answered);
        let (received_at, number) = awaited.map(|(it, number)| (it.received_at, number)).min()?;
        let silence = overdue.min(at.saturating_sub(received_at));
        Some((WARM_SILENCE_MAX.max(2 * self.timeout).saturating_sub(silence), number))
    }

    /// Processes the replies for the oldest fetch. Returns `None` if they are not complete, and
    /// false if their value has to wait for memory.
    fn take_reply(
        &mut self,
        context: &mut ClientContext<'_>,
    ) -> Result<Option<bool>, (usize, UpstreamError)> {
        let Some(fetch) = self.fetches.front() else {
            let talkative = self.servers.iter().position(|server| !server.reader.is_empty());
            return talkative.map_or(Ok(None), |number| Err((number, UpstreamError::Unexpected)));
        };
        let awaited = self.servers.iter_mut().enumerate().filter(|(_, it)| !it.has_answered);
        for (number, server) in awaited {
            let reply = server.reader.next(&fetch.key).map_err(|error| (number, error.into()))?;
            server.has_answered = reply.is_some();
            reply.into_iter().for_each(|reply| self.answers.add(reply));
        }
        if !self.servers.iter().all(|server| server.has_answered) {
            return Ok(None);
        }
        if !accept_answers(&self.answers, fetch.hash, &fetch.key, context) {
            return Ok(Some(false));
        }
        self.answers.clear();
        for server in &mut self.servers {
            // A server that was ahead may have been paused, so its silence counts from now.
            (server.has_answered, server.received_at) = (false, context.at);
        }
        let fetch = self.fetches.finish().expect("front() returned it");
        self.complete_requests(fetch.waiting, context);
        Ok(Some(true))
    }

    fn complete_requests(
        &mut self,
        waiting: impl IntoIterator<Item = FetchWaiter>,
        context: &mut ClientContext<'_>,
    ) {
        for (worker, mut request) in waiting {
            if let Some(expiry) = request.touch {
                let write = Write {
                    hash: request.hash,
                    key: &request.key,
                    op: Op::Touch { expiry, fetches: false },
                };
                let is_served = context.slots.is_none_or(|it| it.served.has(request.hash.slot()));
                request.outcome = match context.refusal {
                    // The key was missing when the command arrived, and its slot has been fenced.
                    _ if !is_served => Outcome::bare(Status::NotFound),
                    Some(refusal) => {
                        context.counters.commands.writes_refused.add(1);
                        Outcome::bare(Status::Refused(refusal))
                    }
                    None => context.shard.apply(&write, context.now),
                };
                if request.outcome.status == Status::TryAgain {
                    self.pending_touches.push((worker, request));
                    continue;
                }
                // A key that was not found may still be fetched later, so it does not count as
                // written.
                if request.outcome.status == Status::Touched {
                    context.written.insert(request.hash, &write.op);
                }
            }
            self.complete.push((worker, request));
        }
    }
}

/// Counts the replies, and stores their value in the shard unless a client has written the key or
/// its slot was fenced since it was requested. Returns false if nothing was done, because memory is
/// temporarily short.
fn accept_answers(
    answers: &Answers,
    hash: KeyHash,
    key: &[u8],
    context: &mut ClientContext<'_>,
) -> bool {
    let (counters, value) = (context.counters, &answers.value[..]);
    let Agreement::Hit { flags, ttl } = answers.agreement else {
        match answers.agreement {
            Agreement::TooLarge => counters.warm_too_large.add(1),
            Agreement::Conflict => counters.warm_conflicts.add(1),
            _ => counters.warm_misses.add(1),
        }
        return true;
    };
    if context.may_store(hash) {
        if !context.options.fits(key, flags, value.len()) {
            counters.warm_too_large.add(1);
        } else if !store(flags, ttl, value, hash, key, context) {
            return false;
        }
    }
    counters.warm_hits.add(1);
    counters.warm_bytes.add(value.len() as u64);
    true
}

/// Stores a value unless the key exists. Returns false if memory is temporarily short.
fn store(
    flags: u32,
    ttl: ValueExpiry,
    value: &[u8],
    hash: KeyHash,
    key: &[u8],
    context: &mut ClientContext<'_>,
) -> bool {
    let store =
        Store { mode: StoreMode::Add, ..Store::set(value, flags, expiry(ttl, context.now)) };
    let outcome = context.shard.apply(&Write { hash, key, op: Op::Store(store) }, context.now);
    // Another worker may flush the node at any time. If a flush has started, it is unknown whether
    // it came before this value.
    if outcome.status == Status::Stored && context.written.contains_all() {
        let delete = Delete { compare: Some(outcome.cas), is_discard: true, ..Delete::default() };
        context.shard.apply(&Write { hash, key, op: Op::Delete(delete) }, context.now);
    }
    outcome.status != Status::TryAgain
}

fn expiry(ttl: ValueExpiry, now: Now) -> Expiry {
    let after = |seconds| Expiry::at(Seconds(now.seconds.0.saturating_add(seconds)));
    answers::seconds(ttl).map_or(Expiry::NEVER, after)
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::time::Duration;

    use ringcache_engine::{
        Engine, EngineOptions, Expiry, KeyHash, Now, Op, Reader, Shard, Status, Store, Write,
    };
    use ringcache_protocol::node_control::SessionId;
    use ringcache_protocol::options::SessionOptions;

    use super::{ClientContext, UpstreamClient};
    use crate::counters::Counters;
    use crate::limits::WARM_SILENCE_MAX;
    use crate::upstream::FetchRequest;
    use crate::upstream::replies::Dialect;
    use crate::upstream::written_keys::WrittenKeys;

    const NOW: Now = Now::from_unix_millis(1_800_000_000_000);

    /// Goal: a value is not lost if the shard has no memory at the moment. Method: evicted memory
    /// can be reused only after the reader has ended its turn.
    #[test]
    fn a_value_waits_for_memory() {
        let (engine, mut shards) = Engine::open(&EngineOptions::default(), 1).expect("memory");
        let (mut reader, mut shard) = (engine.reader(), shards.remove(0));
        let value = vec![b'v'; 1_000_000];
        let set = |shard: &mut Shard, key: u32| {
            let (key, op) = (key.to_le_bytes(), Op::Store(Store::set(&value, 0, Expiry::NEVER)));
            shard.apply(&Write { hash: KeyHash::of(&key), key: &key, op }, NOW).status
        };
        assert!((0..200).any(|key| set(&mut shard, key) == Status::TryAgain));

        let (options, counters) = (SessionOptions::default(), Counters::default());
        let mut written = WrittenKeys::new(0, Arc::default());
        let mut client = UpstreamClient::new(Duration::from_secs(1), 1 << 20);
        client.connect([Dialect::Classic]);
        let request = FetchRequest::new(SessionId(0), 0, KeyHash::of(b"cold"), b"cold", None);
        let mut with =
            |shard: &mut Shard, reader: &Reader, call: &mut dyn FnMut(&mut ClientContext<'_>)| {
                let (options, counters, written, at) =
                    (&options, &counters, &mut written, Duration::ZERO);
                call(&mut ClientContext {
                    shard,
                    reader,
                    written,
                    slots: None,
                    refusal: None,
                    options,
                    counters,
                    now: NOW,
                    at,
                });
            };
        let mut request = Some((0, request));
        with(&mut shard, &reader, &mut |context| {
            client.request(request.take().expect("called once"), context, [&mut Vec::new()]);
            client.handle_bytes(
                0,
                &[b"VALUE cold 0 1000000\r\n", &value[..], b"\r\nEND\r\n"].concat(),
                context.at,
            );
            assert_eq!(client.poll(context), Ok(true));
            assert_eq!(client.poll(context), Ok(true));
            assert!(client.take_complete().is_empty(), "the session still waits");
            assert!(client.is_full(0), "the connection receives nothing more");
        });
        reader.end_turn();
        shard.maintain(NOW);
        with(&mut shard, &reader, &mut |context| {
            assert_eq!(client.poll(context), Ok(false));
            assert_eq!((client.take_complete().len(), client.is_full(0)), (1, false));
        });
        assert!(reader.contains(KeyHash::of(b"cold"), b"cold", NOW));
        assert_eq!((counters.warm_hits.value(), counters.warm_bytes.value()), (1, 1_000_000));
    }

    #[test]
    fn an_upstream_that_is_still_sending_is_not_silent() {
        let timeout = Duration::from_millis(100);
        let mut client = UpstreamClient::new(timeout, 10);
        client.connect([Dialect::Meta]);
        client.fetches.add(
            (0, FetchRequest::new(SessionId(0), 0, KeyHash::of(b"a"), b"a", None)),
            Duration::ZERO,
        );
        assert_eq!(client.next_timeout(Duration::ZERO), Some(timeout));
        client.fetches.release_overdue(timeout, timeout).expect("it is overdue");
        assert_eq!(client.next_timeout(timeout), Some(WARM_SILENCE_MAX - timeout));
        client.handle_bytes(0, b"VA 5 f0 t-1 ka\r\n1", WARM_SILENCE_MAX);
        assert_eq!(client.next_timeout(WARM_SILENCE_MAX), Some(WARM_SILENCE_MAX));
        assert_eq!(client.next_timeout(2 * WARM_SILENCE_MAX), Some(Duration::ZERO));
    }
}
