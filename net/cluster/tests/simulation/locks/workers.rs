//! How the workers of a simulated node execute lock commands, with the shipped [`LockView`] and
//! [`TokenCounter`].

use ringcache_cluster::locks::{LockDenial, LockView, TokenCounter};

use super::KEY;
use super::clients::{LockCommand, LockRequest};
use super::records::LockRecord;
use crate::records::SLOTS_WITH_KEY;
use crate::world::World;

/// The state of a process for locks. It has one shard.
#[derive(Default)]
pub struct LockWorkers {
    /// The view that was last published.
    pub view: Option<LockView>,
    pub tokens: TokenCounter,
    /// Requests that wait for the next turn. One with a generation is admitted already: its worker
    /// was preempted after the check.
    pub queued: Vec<(LockRequest, Option<u64>)>,
}

impl LockWorkers {
    /// The view, if the keys of the clients are locks in it.
    pub fn covering_view(&self) -> Option<&LockView> {
        self.view.as_ref().filter(|view| view.rules.covers(KEY))
    }
}

impl World {
    /// Checks a request against the newest view of a machine. Returns the generation for its token.
    pub fn admit_lock(&self, at: usize, request: &LockRequest) -> Option<u64> {
        let machine = &self.machines[at];
        let process = machine.process.as_ref()?;
        let (lease, view) = (process.node.lease_ends_at(), process.locks.covering_view()?);
        let admission =
            view.admit(KEY, SLOTS_WITH_KEY[request.lock.key], lease, machine.clock(self.now));
        let is_admitted = match request.command {
            LockCommand::Acquire(ttl) | LockCommand::Renew(ttl) => {
                admission.is_ok() && ttl <= view.rules.ttl_max
            }
            LockCommand::Release => matches!(admission, Ok(()) | Err(LockDenial::Quiet)),
        };
        is_admitted.then_some(view.generation)
    }

    /// Executes a request that was admitted. If it changes the lock, it is returned with its token,
    /// and answered when the replication mode allows that.
    pub fn execute_lock(
        &mut self,
        at: usize,
        mut request: LockRequest,
        generation: u64,
    ) -> Option<LockRequest> {
        let (now, version) = (self.machines[at].clock(self.now), self.new_id());
        let process = self.machines[at].process.as_mut()?;
        let (records, tokens) = (&mut process.records, &mut process.locks.tokens);
        if records.rule.replicas.is_none() || records.rule.refuses || !records.is_primary() {
            return None;
        }
        let lock = &mut request.lock;
        let stored = records.locks.get(&lock.key).filter(|it| it.is_live(now));
        // Nodes compare only the token.
        let own = stored.filter(|stored| stored.token == lock.token);
        let end = match request.command {
            LockCommand::Acquire(ttl) => {
                lock.token = tokens.peek(generation).filter(|_| stored.is_none())?;
                tokens.advance();
                LockRecord::end_after(ttl, now)
            }
            LockCommand::Renew(ttl) => own?.end.max(LockRecord::end_after(ttl, now)),
            LockCommand::Release => own.map(|_| 0)?,
        };
        let record = LockRecord { version, token: lock.token, end };
        let must_wait = records.rule.waits;
        records.write_lock(lock.key, record, must_wait.then_some(request), now);
        self.trace(format_args!("{at} executes {request:?}"));
        if matches!(request.command, LockCommand::Acquire(_)) {
            self.lock_clients.note_grant(request.lock);
        }
        if !must_wait {
            self.lock_oracle.acknowledge(request, self.now);
        }
        Some(request)
    }

    /// While locks are off, their keys are ordinary ones that any command may replace.
    pub fn overwrite_lock(&mut self, at: usize, key: usize) {
        let (now, version) = (self.machines[at].clock(self.now), self.new_id());
        let Some(process) = self.machines[at].process.as_mut() else { return };
        if process.records.locks.get(&key).is_some_and(|it| it.is_live(now)) {
            process.records.write_lock(key, LockRecord { version, ..<_>::default() }, None, now);
        }
    }

    /// Call this whenever the workers of a machine finish the writes that they have accepted.
    pub fn execute_queued_locks(&mut self, at: usize) {
        let process = self.machines[at].process.as_mut().expect("it has workers");
        if let Some(generation) = process.locks.tokens.scarce_generation() {
            process.node.report_scarce_tokens(generation);
        }
        for (request, admitted) in std::mem::take(&mut process.locks.queued) {
            if let Some(generation) = admitted.or_else(|| self.admit_lock(at, &request)) {
                self.execute_lock(at, request, generation);
            }
        }
    }
}
