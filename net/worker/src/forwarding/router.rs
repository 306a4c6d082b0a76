//! Decides who answers a read of another node's key: this node as a replica, a copy, a replica in
//! this zone, or the primary, in this order. [`ringcache_cluster::reads`] has the rule. Where the
//! primary must answer from another zone, the value is first taken from a replica in this one: see
//! `values.rs`.
//!
//! A read that waits for the check of a copy is a request of the [`Proxy`] that is held there, so
//! it has the limits of other reads, and can be sent at any time.

use std::sync::Arc;
use std::time::Duration;

use ringcache_cluster::reads::{CheckAnswer, ReadRules, ReplicaChecks, TimedRead};
use ringcache_cluster::{NodeId, Time};
use ringcache_engine::Version;
use ringcache_engine::{KeyHash, Seconds, Slot};
use ringcache_protocol::forward::{
    ForwardedCommand, Forwarder, Nearby, PrimaryNeed, RecordCopy, Target,
};
use ringcache_protocol::node_control::SessionId;
use ringcache_protocol::wire::replies::value_range;

use super::copies::Copies;
use super::frame::InvalidFrame;
use super::heat::CopyReason;
use super::heat::Heat;
use super::payloads::parse_id;
use super::payloads::{CheckedRecord, encode_id};
use super::proxy::{CompleteCommand, Errand, FailedCommand, Proxy, RequestState};
use super::proxy::{Dispatch, SendableCommand};
use super::room::{AwaitedReply, ReplyRoom};
use crate::limits::{COPY_CHECKS_MAX, REPLY_BYTES_KEPT};
use crate::limits::{COPY_IDLE_TIME, COPY_LARGE_BYTES};
use crate::routes::{Destination, Routes};
use crate::write_times::WriteTimes;

/// Call [`Router::begin_turn`] first. Before the proxy sends, call [`Router::route`], and then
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
        self.proxy.forward(command);
    }

    #[inline]
    fn nearby(&mut self, session_id: SessionId, hash: KeyHash, key: &[u8]) -> Option<Nearby<'_>> {
        let rules = self.routes.reads.filter(|_| self.writes.is_some())?;
        if self.proxy.requests.has_pending((session_id.0, hash.0)) || self.proxy.missed.covers(hash)
        {
            return None;
        }
        let read = rules.lagging_read(self.now, self.written_at(hash));
        if self.routes.readable.has(hash.slot()) && self.replica.admit(read) {
            return Some(Nearby::Replica);
        }
        self.copies.hit(hash, key, (read, &rules), self.now).map(Nearby::Copy)
    }

    fn may_follow(&self) -> bool {
        self.proxy.may_follow()
    }

    fn abandon(&mut self, session_id: SessionId, age: Duration) {
        self.proxy.abandon(session_id, age);
    }

    fn is_lock(&self, key: &[u8]) -> bool {
        self.routes.is_lock(key)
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

    /// Counts a read, and returns whether it should wait for the check of a copy. A check fetches a
    /// new value from the primary, so with a nearer holder it must save requests too.
    fn wants_check(&mut self, number: u64, may_lag: bool) -> bool {
        let Some(request) = self.proxy.requests.find(number) else { return false };
        let (hash, slot) = (KeyHash(request.hash), request.slot());
        let reason = self.heat.count(hash, self.proxy.lanes.known_bytes(slot), self.now);
        if reason.is_some() {
            self.copies.insert(hash, &request.key);
        }
        let Some(entry) = self.copies.find(hash, &request.key) else { return false };
        entry.is_read = true;
        let is_hot = reason == Some(CopyReason::Requests)
            || entry.read_at.is_some_and(|at| self.now <= at + COPY_IDLE_TIME);
        let is_large = reason == Some(CopyReason::Bytes) || entry.known.is_some();
        request.need != PrimaryNeed::Execution
            && match is_large && self.routes.has_nearer_holder(slot) {
                true => is_hot && may_lag,
                false => is_hot || is_large && !entry.is_refused,
            }
    }

    /// Lets a read wait for its copy, with the reads that directly follow it.
    fn wait(&mut self, hash: KeyHash, first: u64, rules: &ReadRules) {
        let lagging = rules.lagging_read(self.now, self.written_at(hash));
        let entry = self.copies.of_hash(hash).expect("the caller has found it");
        entry.note_read(self.now);
        let mut next = Some(first);
        while let Some(number) = next
            && let Some(request) = self.proxy.requests.find(number)
            && request.state == RequestState::Behind
            && *request.key == *entry.key
        {
            let read = match request.need {
                PrimaryNeed::Nothing => lagging,
                PrimaryNeed::Confirmation => TimedRead::newest(self.now),
                PrimaryNeed::Execution => break,
            };
            next = request.later;
            if self.proxy.hold(number) {
                entry.copy.wait(number, read);
            }
        }
        self.copies.unsettle(hash);
    }

    /// Learns the value of a reply, or puts it back if the node has left it out. Returns whether
    /// `whole` then has the reply.
    pub fn restore(
        &mut self,
        number: u64,
        reply: &[u8],
        whole: &mut Vec<u8>,
    ) -> Result<bool, InvalidFrame> {
        let Some(request) = self.proxy.requests.find(number).filter(|it| !it.key.is_empty()) else {
            return Ok(false);
        };
        // `HD` is a hit whose value the client has not asked for.
        if request.held.is_none() && reply.len() < COPY_LARGE_BYTES || reply.starts_with(b"HD") {
            return Ok(false);
        }
        let range = value_range(reply).unwrap_or_default();
        if let Some(value) = reply.get(range.clone()) {
            self.copies.note_value(KeyHash(request.hash), value);
            return Ok(false);
        }
        let value =
            request.held.as_ref().filter(|it| it.len() == range.len()).ok_or(InvalidFrame)?;
        let (head, tail) = reply.split_at_checked(range.start).ok_or(InvalidFrame)?;
        whole.clear();
        [head, value, tail].iter().for_each(|part| whole.extend_from_slice(part));
        request.saved_bytes = value.len();
        Ok(true)
    }

    /// Accepts the answer to an [`Errand::Value`].
    pub fn handle_value(&mut self, number: u64, value: &[u8]) {
        if self.proxy.requests.find(number).is_some_and(|it| it.errand == Errand::Value) {
            self.keep_value(number, value);
            self.proxy.send_now(number);
        }
    }

    fn keep_value(&mut self, number: u64, value: &[u8]) {
        if let Some(request) = self.proxy.requests.find(number)
            && value.len() >= COPY_LARGE_BYTES
            && self.copies.insert(KeyHash(request.hash), &request.key)
        {
            self.proxy.lanes.note_reply(request.slot(), value.len());
            self.copies.note_value(KeyHash(request.hash), value);
        }
    }

    /// Whether a pending command concerns a lock.
    pub fn is_for_lock(&mut self, number: u64) -> bool {
        self.proxy.requests.find(number).is_some_and(|request| request.is_lock)
    }

    /// See [`Dispatch`].
    pub fn dispatch(
        &mut self,
        (serves, newest): (bool, Version),
        room: impl FnMut(AwaitedReply) -> ReplyRoom,
        send: impl FnMut(Destination<'_>, SendableCommand<'_>) -> bool,
    ) {
        Dispatch { copies: &self.copies, room, send }.run(&mut self.proxy, serves, newest);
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
        let Some(request) = self.proxy.requests.find(number) else { return Ok(()) };
        let Some((hash, sent_at)) = request.check_time() else { return Ok(()) };
        let (named, known) = (parse_id(&request.command)?.0, request.held.take());
        self.proxy.complete(number, Ok(payload));
        let entry = self.copies.of_hash(hash).expect("an entry stays during its checks");
        if let Some(CheckedRecord { id, flags, cas, ttl, lasts, value }) = record {
            let value = value.map(Arc::<[u8]>::from);
            value.iter().for_each(|value| entry.note_value(hash, Arc::clone(value)));
            let value = match id == named {
                true => entry.copy.value_of(id).map(|copy| Arc::clone(&copy.value)),
                false => value.or(known),
            };
            let value =
                value.map(|value| RecordCopy { flags, cas, ttl, checked_at: seconds, value });
            // In a newer epoch, the lag may be shorter.
            let lasts = if epoch > self.routes.epoch { 0 } else { lasts };
            let lasts = Duration::from_secs(lasts.into());
            entry.copy.confirm(sent_at, CheckAnswer { id, lasts, value });
        } else {
            (entry.read_at, entry.is_refused) = (None, true);
            entry.copy.refuse(sent_at).for_each(|number| self.proxy.send_now(number));
            self.heat.reset(hash);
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

    /// Chooses who answers each command that is new or has waited. `own` returns the value that
    /// this node has as a replica.
    pub fn route<'v>(&mut self, own: impl Fn(KeyHash, &[u8]) -> Option<&'v [u8]>) {
        while let Some(number) = self.proxy.requests.woken.pop_front() {
            let Some(request) = self
                .proxy
                .requests
                .find(number)
                .filter(|it| it.state == RequestState::Behind && it.earlier.is_none())
            else {
                continue;
            };
            let (hash, slot, is_alone) =
                (KeyHash(request.hash), request.slot(), request.later.is_none());
            let has_choice = !request.key.is_empty()
                && !request.is_lock
                && matches!(self.routes.destination(slot), Destination::Node(_));
            let Some(rules) = self.routes.reads.filter(|_| has_choice) else {
                self.proxy.start(number, Errand::Command);
                continue;
            };
            let may_lag = request.need == PrimaryNeed::Nothing && !rules.lag.is_zero();
            let has_replica = self.routes.replica_index(slot).is_some();
            let is_costly = self.routes.has_nearer_holder(slot)
                && self.proxy.lanes.likely_bytes(slot) >= COPY_LARGE_BYTES;
            if is_costly
                && !has_replica
                && let Some(value) = own(hash, &request.key)
            {
                self.keep_value(number, value);
            }
            if self.wants_check(number, may_lag) {
                self.wait(hash, number, &rules);
            } else if has_replica
                && may_lag
                && is_alone
                && rules.is_on_replicas(self.written_at(hash), self.now)
            {
                self.proxy.start(number, Errand::ReplicaRead);
            } else {
                self.proxy.start(
                    number,
                    if has_replica && is_costly { Errand::Value } else { Errand::Command },
                );
            }
        }
    }

    /// The number of keys that [`Router::next_unsettled`] has.
    pub fn unsettled(&self) -> usize {
        self.copies.unsettled.len()
    }

    pub fn has_work(&self) -> bool {
        self.unsettled() > 0 || !self.proxy.requests.woken.is_empty()
    }

    /// Whether no command and no check is under way.
    #[inline]
    pub fn is_idle(&self) -> bool {
        self.proxy.is_idle() && self.unsettled() == 0 && self.replica.due_at().is_none()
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
                self.proxy.requests.requeue(number, &mut self.proxy.lanes);
            } else if bytes > REPLY_BYTES_KEPT
                && room(AwaitedReply { has_arrived: true, ..reply }) == ReplyRoom::Later
            {
                request.was_dropped = true;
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
                key: &[],
                is_lock: false,
                need: PrimaryNeed::Execution,
                earlier_values: (!has_value).then_some(0),
                parts: &[&encode_id(id), &entry.key],
            };
            self.proxy.add_unsent(&check, hash.slot(), Errand::Check(self.now));
        }
    }
}

#[cfg(test)]
pub(super) mod tests;
