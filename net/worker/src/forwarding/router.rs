//! Decides who answers a read of another node's key: this node as a replica, a copy, a replica in
//! this zone, or the primary, in this order. [`ringcache_cluster::reads`] has the rule.
//!
//! A read that waits for the check of a copy is a request of the [`Proxy`] that is held there, so
//! it has the limits of other reads, and can be sent at any time.

use std::sync::Arc;
use std::time::Duration;

use ringcache_cluster::reads::{CheckAnswer, ReadRules, ReplicaChecks, TimedRead};
use ringcache_cluster::{NodeId, Time};
use ringcache_engine::{KeyHash, Seconds, Slot};
use ringcache_protocol::forward::{
    ForwardedCommand, Forwarder, Nearby, RecordCopy, SharedRead, Target,
};
use ringcache_protocol::node_control::SessionId;

use super::copies::Copies;
use super::frame::InvalidFrame;
use super::heat::Heat;
use super::payloads::{CheckedRecord, encode_id};
use super::proxy::{CompleteCommand, Errand, FailedCommand, Proxy, RequestState};
use super::room::{AwaitedReply, ReplyRoom};
use crate::limits::{COPY_CHECKS_MAX, REPLY_BYTES_KEPT};
use crate::routes::{Destination, Routes};
use crate::write_times::WriteTimes;

/// A read can follow one of this number of reads that have waited last.
const FOLLOWED_READS_MAX: usize = 64;
const LAGGING: Errand = Errand::Held { may_lag: true };

/// Call [`Router::begin_turn`] first. Before the proxy sends, call [`Router::rejoin`], and then
/// [`Router::next_answer`] and [`Router::settle`] for each key of [`Router::next_unsettled`].
pub struct Router {
    pub proxy: Proxy,
    pub replica: ReplicaChecks,
    routes: Arc<Routes>,
    copies: Copies,
    heat: Heat,
    /// `None` without a lag.
    writes: Option<Arc<WriteTimes>>,
    /// Checks up to this time do not count. Before it, this node may have executed writes itself,
    /// or noted none.
    void_until: Time,
    /// The time of the turn. It includes suspends, and differs from that of every other turn.
    pub now: Time,
}

/// A read that a copy answers.
pub struct CopyAnswer<'r> {
    /// The request, for [`Router::complete`].
    pub number: u64,
    pub session_id: SessionId,
    /// The command of the client.
    pub command: &'r [u8],
    pub copy: &'r RecordCopy,
}

impl Forwarder for Router {
    #[inline]
    fn has_room(&self, target: Target) -> bool {
        self.proxy.has_room(target)
    }

    fn forward(&mut self, command: &ForwardedCommand<'_>) {
        let (Some(read), Some(rules)) = (command.shared, self.routes.reads) else {
            return self.proxy.forward(command);
        };
        let SharedRead { key, may_lag, follows } = read;
        let hash = command.hash;
        let has_replica = may_lag && self.routes.replica_index(hash.slot()).is_some();
        let after = follows.and_then(|it| self.find_waiting(hash, key, (command.session_id, it)));
        let is_replica = may_lag && self.routes.readable.has(hash.slot());
        if after.is_some() || self.wants_copy(hash, key, has_replica || is_replica) {
            if let Some(number) = self.proxy.add(command, hash.slot(), Errand::Held { may_lag }) {
                self.proxy.requests.link(after, Some(number));
                self.wait(hash, number, may_lag, &rules);
            }
        } else if has_replica && rules.is_on_replicas(self.written_at(hash), self.now) {
            self.proxy.add(command, hash.slot(), Errand::ReplicaRead);
        } else {
            self.proxy.forward(command);
        }
    }

    #[inline]
    fn nearby(&mut self, hash: KeyHash, key: &[u8]) -> Option<Nearby<'_>> {
        let rules = self.routes.reads.filter(|_| self.writes.is_some())?;
        let read = rules.lagging_read(self.now, self.written_at(hash));
        if self.routes.readable.has(hash.slot()) && self.replica.admit(read) {
            return Some(Nearby::Replica);
        }
        self.copies.hit(hash, key, (read, &rules), self.now).map(Nearby::Copy)
    }

    fn may_follow(&mut self, hash: KeyHash, key: &[u8], earlier: (SessionId, u32)) -> bool {
        self.routes.reads.is_some() && self.find_waiting(hash, key, earlier).is_some()
    }
}

impl Router {
    /// The owners whose links may be broken. Call this again after [`Router::next_review`].
    pub fn suspects(&mut self) -> impl Iterator<Item = NodeId> {
        self.proxy.lanes.suspects(self.proxy.at)
    }

    /// The time until [`Router::suspects`] may find some.
    pub fn next_review(&self, at: Duration) -> Option<Duration> {
        (self.proxy.requests.len() > 0).then(|| self.proxy.lanes.next_review.saturating_sub(at))
    }

    /// Creates the state of a worker whose copies may use `copy_bytes`.
    pub fn new(routes: Arc<Routes>, copy_bytes: usize) -> Self {
        Self {
            proxy: Proxy::new(Arc::clone(&routes)),
            replica: ReplicaChecks::default(),
            routes,
            copies: Copies::new(copy_bytes),
            heat: Heat::new(copy_bytes),
            writes: None,
            void_until: Time::ZERO,
            now: Time::ZERO,
        }
    }

    /// `at` is the time for [`Proxy::begin_turn`], and `now` includes suspends.
    pub fn begin_turn(&mut self, at: Duration, now: Time) {
        self.proxy.begin_turn(at);
        self.now = now.max(self.now + Duration::from_nanos(1));
    }

    /// Uses routes that this worker has read before `now`.
    pub fn set_routes(
        &mut self,
        routes: Arc<Routes>,
        now: Time,
        write_times: impl FnOnce() -> Arc<WriteTimes>,
    ) {
        if (routes.cluster, routes.epoch) != (self.routes.cluster, self.routes.epoch) {
            self.void_until = now;
        }
        self.writes = routes.reads.is_some_and(|rules| !rules.lag.is_zero()).then(write_times);
        self.replica.set_epoch(routes.epoch);
        self.proxy.set_routes(Arc::clone(&routes));
        self.routes = routes;
    }

    #[inline]
    fn written_at(&self, hash: KeyHash) -> Time {
        self.writes.as_ref().map_or(self.now, |writes| writes.last(hash.0).max(self.void_until))
    }

    /// Counts a read, and returns whether it should wait for a copy.
    #[inline]
    fn wants_copy(&mut self, hash: KeyHash, key: &[u8], has_replica: bool) -> bool {
        let bytes = if has_replica { 0 } else { self.proxy.lanes.known_bytes(hash.slot()) };
        matches!(self.routes.destination(hash.slot()), Destination::Node(_))
            && (self.copies.find(hash, key).is_some_and(|it| it.is_in_use(self.now, has_replica))
                || self.heat.count(hash, bytes, self.now) && self.copies.insert(hash, key))
    }

    /// The request of a command, if it waits for the copy of this key.
    fn find_waiting(&mut self, hash: KeyHash, key: &[u8], id: (SessionId, u32)) -> Option<u64> {
        let mut last = self.copies.find(hash, key)?.copy.waiting().rev().take(FOLLOWED_READS_MAX);
        last.find(|number| self.proxy.requests.find(*number).is_some_and(|it| it.id() == id))
    }

    fn wait(&mut self, hash: KeyHash, number: u64, may_lag: bool, rules: &ReadRules) {
        let read = match may_lag {
            true => rules.lagging_read(self.now, self.written_at(hash)),
            false => TimedRead::newest(self.now),
        };
        let entry = self.copies.of_hash(hash).expect("the caller has found it");
        entry.note_read(self.now);
        entry.copy.wait(number, read);
        self.copies.unsettle(hash);
    }

    /// Like [`Proxy::complete`]. It also notes the end of a write.
    #[inline]
    pub fn complete(&mut self, number: u64, reply: &[u8]) -> Option<CompleteCommand> {
        if let Some(writes) = &self.writes
            && let Some(write) = self.proxy.requests.find(number).filter(|it| !it.is_read)
        {
            writes.note((write.errand != Errand::Part).then_some(write.hash), self.now);
        }
        self.proxy.complete(number, Ok(reply))
    }

    /// Whether this node may answer another node's read as a replica. That node knows its writes.
    pub fn admit_read_of_other(&mut self, slot: Slot) -> bool {
        let rules = self.routes.reads.filter(|_| self.routes.readable.has(slot));
        rules.is_some_and(|rules| self.replica.admit(rules.lagging_read(self.now, Time::ZERO)))
    }

    /// Whether a read still waits for this reply of its replica. An empty one is a refusal.
    pub fn admit_replica_reply(&mut self, number: u64, reply: &[u8]) -> bool {
        let request = self.proxy.requests.find(number);
        let is_awaited = request.is_some_and(|request| request.errand == Errand::ReplicaRead);
        if is_awaited && reply.is_empty() {
            self.proxy.send_now(number);
        }
        is_awaited && !reply.is_empty()
    }

    /// Accepts the answer to a check from a node with this `epoch`. `seconds` is the time of the
    /// turn by which records expire.
    pub fn handle_checked(
        &mut self,
        (number, epoch): (u64, u64),
        payload: &[u8],
        seconds: Seconds,
    ) -> Result<(), InvalidFrame> {
        let record = CheckedRecord::parse(payload)?;
        let check = self.proxy.requests.find(number).and_then(|request| request.check_time());
        let Some((hash, sent_at)) = check else { return Ok(()) };
        self.proxy.complete(number, Ok(payload));
        let entry = self.copies.of_hash(hash).expect("an entry stays during its checks");
        if let Some(CheckedRecord { id, flags, cas, ttl, lasts, value }) = record {
            let held = || entry.copy.value_of(id).map(|copy| Arc::clone(&copy.value));
            let value = value.map(Arc::from).or_else(held);
            let value =
                value.map(|value| RecordCopy { flags, cas, ttl, checked_at: seconds, value });
            // In a newer epoch, the lag may be shorter.
            let lasts = if epoch > self.routes.epoch { 0 } else { lasts };
            let lasts = Duration::from_secs(lasts.into());
            entry.copy.confirm(sent_at, CheckAnswer { id, lasts, value });
        } else {
            entry.read_at = None;
            entry.copy.refuse(sent_at).for_each(|number| send_held(&mut self.proxy, number));
            self.heat.refuse(hash);
        }
        self.copies.unsettle(hash);
        Ok(())
    }

    /// Replaces the checks that [`Proxy::take_failed`] would return next with the reads that have
    /// waited for them.
    pub fn fail_checks(&mut self) {
        let Proxy { failed, requests, lanes, .. } = &mut self.proxy;
        while let Some(&FailedCommand { number, error, .. }) = failed.last()
            && let Some((hash, sent_at)) = requests.find(number).and_then(|it| it.check_time())
        {
            failed.pop();
            requests.release(number, lanes);
            let entry = self.copies.of_hash(hash).expect("an entry stays during its checks");
            failed.extend(entry.copy.give_up(sent_at).map(|read| FailedCommand::of(read, error)));
            self.copies.unsettle(hash);
        }
    }

    /// Lets the held reads that have waited for something else wait for their copy again.
    pub fn rejoin(&mut self) {
        while let Some(number) = self.proxy.requests.woken.pop_front() {
            let Some(request) = self.proxy.requests.find(number) else { continue };
            let (hash, may_lag) = (KeyHash(request.hash), request.errand == LAGGING);
            let has_copy = self.copies.of_hash(hash).is_some_and(|entry| entry.read_at.is_some());
            let Some(rules) = self.routes.reads.filter(|_| has_copy) else {
                send_held(&mut self.proxy, number);
                continue;
            };
            let lanes = &mut self.proxy.lanes;
            request.move_to(request.next_lane(&self.routes, lanes), lanes);
            (request.state, request.added_at) = (RequestState::Held, self.proxy.at);
            self.wait(hash, number, may_lag, &rules);
        }
    }

    /// The number of keys that [`Router::next_unsettled`] has.
    pub fn unsettled(&self) -> usize {
        self.copies.unsettled.len()
    }

    pub fn has_work(&self) -> bool {
        self.unsettled() > 0 || !self.proxy.requests.woken.is_empty()
    }

    pub fn copy_bytes(&self) -> usize {
        self.copies.bytes
    }

    /// Removes a key whose copy may have reads to answer, or a check to send.
    pub fn next_unsettled(&mut self) -> Option<KeyHash> {
        self.copies.unsettled.pop_front()
    }

    /// The next read that the copy of this key answers. Reads without `room` wait for memory.
    pub fn next_answer(
        &mut self,
        hash: KeyHash,
        mut room: impl FnMut(AwaitedReply) -> ReplyRoom,
    ) -> Option<CopyAnswer<'_>> {
        let entry = self.copies.of_hash(hash)?;
        let bytes = entry.copy.value()?.value.len();
        while let Some(number) = entry.copy.next_answered() {
            let Some(request) = self.proxy.requests.find(number) else { continue };
            let reply = AwaitedReply::of(request.id(), bytes, 0);
            if request.earlier.is_some() {
                request.state = RequestState::Behind;
            } else if bytes > REPLY_BYTES_KEPT
                && room(AwaitedReply { has_arrived: true, ..reply }) == ReplyRoom::Later
            {
                self.proxy.lanes.note_reply(hash.slot(), bytes);
                self.proxy.starve(number);
            } else {
                let (command, copy) =
                    (&self.proxy.requests.find(number)?.command, entry.copy.value()?);
                return Some(CopyAnswer { number, session_id: reply.session_id, command, copy });
            }
        }
        None
    }

    /// Sends the check that a key needs. Unless it `is_answered`, it stays for the next turn.
    pub fn settle(&mut self, hash: KeyHash, is_answered: bool) {
        if !is_answered {
            return self.copies.unsettled.push_back(hash);
        }
        self.copies.fit(hash);
        let entry = self.copies.of_hash(hash).expect("an unsettled entry stays");
        entry.is_unsettled = false;
        let has_value = entry.copy.value().is_some();
        let checks_max = if has_value && !entry.is_large() { COPY_CHECKS_MAX } else { 1 };
        if let Some(id) = entry.copy.next_check(self.now, checks_max) {
            let check = ForwardedCommand {
                session_id: SessionId(0),
                number: 0,
                target: Target::Slot(hash.slot()),
                hash,
                is_read: true,
                may_miss: false,
                shared: None,
                earlier_values: (!has_value).then_some(0),
                parts: &[&encode_id(id), &entry.key],
            };
            self.proxy.add(&check, hash.slot(), Errand::Check(self.now));
        }
    }
}

/// Sends a held read to its primary, but not before an earlier one of its session has its reply.
fn send_held(proxy: &mut Proxy, number: u64) {
    match proxy.requests.find(number) {
        Some(request) if request.earlier.is_some() => request.state = RequestState::Behind,
        _ => proxy.send_now(number),
    }
}

#[cfg(test)]
mod tests;
