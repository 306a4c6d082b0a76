//! Clients that acquire, renew and release locks at every node that believes that it serves them.
//! Their requests may be late or repeated.

use std::collections::VecDeque;

use crate::machine::{MS, Micros};
use crate::random::Random;
use crate::records::{KEYS, SLOTS_WITH_KEY};
use crate::world::{Event, World};

/// Time between two turns of the clients.
pub const CLIENT_TURN: Micros = 20 * MS;
/// Former owners of a key that still send renewals and releases.
const REMEMBERED_MAX: usize = 3;

/// One attempt of a client to own a lock.
#[derive(Clone, Copy, Debug)]
pub struct Acquisition {
    pub key: usize,
    pub owner: u64,
    /// 0 until a node has granted the lock.
    pub token: u64,
    /// The highest token that was acknowledged when the client sent its acquire.
    pub earlier_token: u64,
}

/// The number is a time to live, in seconds.
#[derive(Clone, Copy, Debug)]
pub enum LockCommand {
    Acquire(u32),
    Renew(u32),
    Release,
}

#[derive(Clone, Copy, Debug)]
pub struct LockRequest {
    pub lock: Acquisition,
    pub command: LockCommand,
    pub sent_at: Micros,
}

#[derive(Default)]
pub struct LockClients {
    random: Random,
    /// The last grants of each key, acknowledged or not: a client in doubt reads its token.
    remembered: [VecDeque<Acquisition>; KEYS],
    /// Each request with its machine, and the time at which it arrives there.
    in_flight: Vec<(LockRequest, usize, Micros)>,
}

impl LockClients {
    /// Some owners die at once, so that their locks expire.
    pub fn note_grant(&mut self, lock: Acquisition) {
        if self.random.percent(75) {
            self.remembered[lock.key].push_front(lock);
            self.remembered[lock.key].truncate(REMEMBERED_MAX);
        }
    }

    fn choose_lock(&mut self, key: usize) -> Option<Acquisition> {
        self.remembered[key].get(self.random.index(REMEMBERED_MAX)).copied()
    }

    fn choose_delay(&mut self) -> Micros {
        if self.random.percent(10) { self.random.below(3_000 * MS) } else { 0 }
    }
}

impl World {
    /// From now on, random clients use all locks.
    pub fn start_lock_clients(&mut self) {
        self.lock_clients.random = Random(self.random.next());
        self.schedule(CLIENT_TURN, Event::LockClients);
    }

    /// The machines whose workers accept requests for a key, with or without a lease.
    pub fn lock_servers(&self, key: usize) -> Vec<usize> {
        let accepts = |at: &usize| {
            let process = self.machines[*at].process.as_ref();
            process.is_some_and(|process| process.slots.contains(SLOTS_WITH_KEY[key]))
        };
        (0..self.machines.len()).filter(accepts).collect()
    }

    /// Whether a machine's workers take requests in this turn of the clients. After a suspension
    /// they run first, before the cluster thread has read its messages.
    pub fn takes_lock_requests(&self, at: usize) -> bool {
        let machine = &self.machines[at];
        machine.suspended_until <= self.now + CLIENT_TURN && machine.blocked_until <= self.now
    }

    /// The request of a new client.
    pub fn new_acquire(&mut self, key: usize, ttl: u32) -> LockRequest {
        let (owner, earlier_token) = (self.new_id(), self.lock_oracle.highest_token(key));
        let lock = Acquisition { key, owner, token: 0, earlier_token };
        self.new_lock_request(lock, LockCommand::Acquire(ttl))
    }

    pub fn new_lock_request(&mut self, lock: Acquisition, command: LockCommand) -> LockRequest {
        if matches!(command, LockCommand::Release) {
            self.lock_oracle.note_release(lock);
        }
        LockRequest { lock, command, sent_at: self.now }
    }

    /// A request arrives at a machine, whose worker executes it at once.
    pub fn serve_lock(&mut self, at: usize, request: LockRequest) -> Option<LockRequest> {
        if self.machines[at].process.as_ref()?.locks.covering_view().is_none() {
            self.overwrite_lock(at, request.lock.key);
        }
        self.execute_lock(at, request, self.admit_lock(at, &request)?)
    }

    pub fn run_lock_clients(&mut self) {
        for key in 0..KEYS {
            if self.lock_clients.random.percent(30) {
                self.lock_servers(key).into_iter().for_each(|at| self.send_lock_request(at, key));
            }
        }
        for (request, at, arrival) in std::mem::take(&mut self.lock_clients.in_flight) {
            if arrival > self.now || !self.takes_lock_requests(at) {
                self.lock_clients.in_flight.push((request, at, arrival));
            } else if self.lock_servers(request.lock.key).contains(&at) {
                self.accept_lock_request(at, request);
            } else if let Some(next) = self.lock_servers(request.lock.key).pop() {
                self.lock_clients.in_flight.push((request, next, arrival));
            }
        }
        self.schedule(CLIENT_TURN, Event::LockClients);
    }

    fn send_lock_request(&mut self, at: usize, key: usize) {
        let view = self.machines[at].process.as_ref().and_then(|it| it.locks.view.as_ref());
        let ttl_max = view.map_or(1, |view| view.rules.ttl_max);
        let clients = &mut self.lock_clients;
        // Half of the locks are as long as the settings allow.
        let ttl = ttl_max.min(1 + clients.random.below(2 * u64::from(ttl_max)) as u32);
        let (request, copies) = match (clients.random.index(10), clients.choose_lock(key)) {
            (0..3, Some(lock)) => (self.new_lock_request(lock, LockCommand::Renew(ttl)), 2),
            (3, Some(lock)) => (self.new_lock_request(lock, LockCommand::Release), 2),
            _ => (self.new_acquire(key, ttl), 1),
        };
        for _ in 0..=self.lock_clients.random.index(copies) {
            let arrival = self.now + self.lock_clients.choose_delay();
            self.lock_clients.in_flight.push((request, at, arrival));
        }
    }

    fn accept_lock_request(&mut self, at: usize, request: LockRequest) {
        let admitted = match self.lock_clients.random.index(4) {
            0 => None,
            1 => self.admit_lock(at, &request),
            _ => {
                self.serve_lock(at, request);
                return;
            }
        };
        let process = self.machines[at].process.as_mut().expect("it serves the key");
        process.locks.queued.push((request, admitted));
    }
}
