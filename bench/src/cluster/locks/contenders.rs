//! Clients that compete for locks: one thread for each node and lock. A client stays with its node,
//! even while that is cut off from the others.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Mutex, MutexGuard};
use std::time::{Duration, Instant};

use ringcache_test_support::server::ServerAddress;

use super::commands::{LockConnection, LockFailure};
use super::history::LockGrant;
use crate::random::Random;

/// The longest time to live in seconds. It outlasts a failover, and also the 5 s after which a
/// group is given up, so that a lost lock gets its second owner in time to be noticed.
pub const TTL_MAX: u32 = 8;
/// The time to live of each lock. The short ones often expire, which produces stale tokens.
const TTLS: [u32; 8] = [TTL_MAX, TTL_MAX, TTL_MAX, TTL_MAX, TTL_MAX, TTL_MAX, 2, 1];
/// A lock with a long time to live is kept through a fault by the first client that gets it after a
/// random moment within this time of the fault's start. So some locks are older than the fault, and
/// others are granted by a primary that is about to be replaced.
pub const LEAD: Duration = Duration::from_millis(300);
/// A lock may last this much longer than its time to live, unless it was copied.
const SLACK: Duration = Duration::from_secs(1);
/// Ordinary keys expire up to 2 s early. With this margin, only faults give them two owners.
const PLAIN_MARGIN_SECONDS: u32 = 2;
/// How often a command with an unknown outcome is sent.
const TRIES_MAX: usize = 20;

/// A lock and all its grants.
pub struct ContendedLock {
    pub key: String,
    ttl: u32,
    history: Mutex<Vec<LockGrant>>,
    /// The first owner after this time keeps the lock until it expires.
    pause_from: Mutex<Option<Duration>>,
}

impl ContendedLock {
    /// Blocks the lock's clients while it is held.
    pub fn history(&self) -> MutexGuard<'_, Vec<LockGrant>> {
        self.history.lock().expect("a client does not panic")
    }

    fn pause_from(&self) -> MutexGuard<'_, Option<Duration>> {
        self.pause_from.lock().expect("a client does not panic")
    }
}

/// What the clients of one cluster share with each other and with the campaign.
pub struct LockContest {
    pub locks: Vec<ContendedLock>,
    pub should_stop: AtomicBool,
    counts: [AtomicU64; 4],
    unexpected_replies: Mutex<Vec<String>>,
    has_plain_keys: bool,
    started: Instant,
}

/// The events that are counted, in the order of [`LockContest::take_counts`].
#[derive(Clone, Copy)]
enum ContestEvent {
    Grant,
    Renewal,
    LateRefusal,
    Doubt,
}

impl LockContest {
    /// With `has_plain_keys`, the keys do not begin with `lock:`.
    pub fn new(has_plain_keys: bool) -> Self {
        let prefix = if has_plain_keys { "plain" } else { "lock" };
        let locks = TTLS.into_iter().enumerate().map(|(index, ttl)| ContendedLock {
            key: format!("{prefix}:{index}"),
            ttl,
            history: Mutex::default(),
            pause_from: Mutex::default(),
        });
        Self {
            locks: locks.collect(),
            should_stop: AtomicBool::new(false),
            counts: Default::default(),
            unexpected_replies: Mutex::default(),
            has_plain_keys,
            started: Instant::now(),
        }
    }

    /// The clock of the histories.
    pub fn now(&self) -> Duration {
        self.started.elapsed()
    }

    /// Prepares the clients for a fault that begins after [`LEAD`].
    pub fn plan_pauses(&self, random: &mut Random) {
        for lock in self.locks.iter().filter(|lock| lock.ttl == TTL_MAX) {
            *lock.pause_from() = Some(self.now() + (2 * LEAD).mul_f64(random.unit()));
        }
    }

    /// The grants, renewals, refused late commands and commands in doubt since the last call.
    pub fn take_counts(&self) -> [u64; 4] {
        self.counts.each_ref().map(|count| count.swap(0, Ordering::Relaxed))
    }

    /// The replies since the last call that no node may send.
    pub fn take_unexpected_replies(&self) -> Vec<String> {
        std::mem::take(&mut self.unexpected_replies.lock().expect("a client does not panic"))
    }

    fn count(&self, event: ContestEvent) {
        self.counts[event as usize].fetch_add(1, Ordering::Relaxed);
    }

    fn is_over(&self) -> bool {
        self.should_stop.load(Ordering::Relaxed)
    }
}

/// One client of one lock.
pub struct Contender<'a> {
    contest: &'a LockContest,
    lock: &'a ContendedLock,
    connection: LockConnection,
    random: Random,
    node: usize,
    /// The owner of the current acquisition.
    owner: String,
}

/// A grant that its client can renew and release.
#[derive(Clone, Copy)]
struct HeldLock {
    /// The index in the history.
    grant: usize,
    token: u64,
}

impl<'a> Contender<'a> {
    pub fn new(
        contest: &'a LockContest,
        lock: &'a ContendedLock,
        (node, target): (usize, ServerAddress),
        seed: u64,
    ) -> Self {
        let connection = LockConnection::new(target, lock.key.clone());
        Self { contest, lock, connection, random: Random::new(seed), node, owner: String::new() }
    }

    /// Competes until the contest ends.
    pub fn run(mut self) {
        for attempt in (0u64..).take_while(|_| !self.contest.is_over()) {
            self.connection.is_meta = self.random.below(2) == 0;
            let protocol = if self.connection.is_meta { "meta" } else { "classic" };
            self.owner = format!("node{}-{protocol}-{attempt}", self.node);
            match self.acquire() {
                Some(held) => self.work(held),
                None if self.connection.is_meta && self.random.below(2) == 0 => {
                    let _ = self.send(|connection, _| connection.wait());
                }
                None => {}
            }
            self.pause(200);
        }
    }

    fn acquire(&mut self) -> Option<HeldLock> {
        let (asked, ttl) = (self.contest.now(), self.ttl_to_send());
        match self.send(|connection, owner| connection.acquire(owner, ttl)) {
            Ok(token) => {
                let grant = self.note_grant(token, asked, asked);
                let token = token.or_else(|| self.insist(LockConnection::token_of).ok())?;
                self.lock.history()[grant].token = Some(token);
                Some(HeldLock { grant, token })
            }
            Err(LockFailure::InDoubt) => {
                let token = self.send(LockConnection::token_of).ok()?;
                let renewed = self.contest.now();
                self.send(|connection, owner| connection.renew(owner, token, ttl)).ok()?;
                Some(HeldLock { grant: self.note_grant(Some(token), asked, renewed), token })
            }
            Err(_) => None,
        }
    }

    fn ttl_to_send(&self) -> u32 {
        self.lock.ttl + if self.contest.has_plain_keys { PLAIN_MARGIN_SECONDS } else { 0 }
    }

    fn note_grant(&self, token: Option<u64>, asked: Duration, renewed: Duration) -> usize {
        self.contest.count(ContestEvent::Grant);
        let (owner, granted) = (self.owner.clone(), self.contest.now());
        let ttl = Duration::from_secs(self.lock.ttl.into());
        let (released, last_accepted) = (None, None);
        let mut history = self.lock.history();
        history.push(LockGrant {
            owner,
            token,
            ttl,
            asked,
            granted,
            renewed,
            released,
            last_accepted,
        });
        history.len() - 1
    }

    /// An owner whose renewal is refused sends no release, so the guarantee must hold until its
    /// deadline.
    fn work(&mut self, mut held: HeldLock) {
        if self.random.below(4) == 0 && !self.contest.has_plain_keys {
            // As in JavaScript and Lua. The CAS uniques of ordinary keys are too large for this.
            held.token = held.token as f64 as u64;
        }
        let now = self.contest.now();
        let planned = self.lock.pause_from().take_if(|from| *from <= now);
        // A pause that begins long after the fault would only delay the next run.
        let is_planned = planned.is_some_and(|from| now < from + 2 * SLACK);
        if is_planned || self.lock.ttl < TTL_MAX && self.random.below(25) == 0 {
            return self.outlast(held);
        }
        for renewals_left in (0..=self.random.below(3)).rev() {
            self.pause(40);
            if renewals_left > 0 && self.renew(&mut held) == Err(LockFailure::Refused) {
                return;
            }
        }
        let _ = self.release(held);
    }

    /// Pauses past the deadline, perhaps after one more renewal, and then acts as if it had not.
    fn outlast(&mut self, mut held: HeldLock) {
        if self.random.below(3) == 0 {
            self.pause(2_000);
            let _ = self.renew(&mut held);
        }
        let deadline = self.lock.history()[held.grant].deadline();
        let wake = deadline + (2 * SLACK).mul_f64(self.random.unit());
        while self.contest.now() < wake && !self.contest.is_over() {
            self.pause(200);
        }
        let renewal = if self.random.below(2) == 0 { self.renew(&mut held) } else { Ok(()) };
        for outcome in [renewal, self.release(held)] {
            if outcome == Err(LockFailure::Refused) {
                self.contest.count(ContestEvent::LateRefusal);
            }
        }
    }

    fn renew(&mut self, held: &mut HeldLock) -> Result<(), LockFailure> {
        let (sent, ttl) = (self.contest.now(), self.ttl_to_send());
        self.send(|connection, owner| connection.renew(owner, held.token, ttl))?;
        self.contest.count(ContestEvent::Renewal);
        if self.contest.has_plain_keys {
            // Each write changes the CAS unique of an ordinary key.
            held.token = self.send(LockConnection::token_of).unwrap_or(held.token);
        }
        let grant = &mut self.lock.history()[held.grant];
        (grant.renewed, grant.last_accepted) = (sent, Some(sent));
        Ok(())
    }

    fn release(&mut self, held: HeldLock) -> Result<(), LockFailure> {
        let contest = self.contest;
        self.lock.history()[held.grant].released = Some(contest.now());
        let sent = self.insist(|connection, owner| {
            let sent = contest.now();
            connection.release(owner, held.token).map(|()| sent)
        })?;
        self.lock.history()[held.grant].last_accepted = Some(sent);
        Ok(())
    }

    /// Repeats a command while its outcome is unknown.
    fn insist<T>(
        &mut self,
        command: impl Fn(&mut LockConnection, &str) -> Result<T, LockFailure>,
    ) -> Result<T, LockFailure> {
        for _ in (0..TRIES_MAX).take_while(|_| !self.contest.is_over()) {
            match self.send(&command) {
                Err(LockFailure::InDoubt) => self.pause(400),
                outcome => return outcome,
            }
        }
        Err(LockFailure::InDoubt)
    }

    fn send<T>(
        &mut self,
        command: impl FnOnce(&mut LockConnection, &str) -> Result<T, LockFailure>,
    ) -> Result<T, LockFailure> {
        let outcome = command(&mut self.connection, &self.owner);
        match &outcome {
            Err(LockFailure::InDoubt) => self.contest.count(ContestEvent::Doubt),
            Err(LockFailure::Unexpected(reply)) => {
                let replies = self.contest.unexpected_replies.lock();
                replies
                    .expect("a client does not panic")
                    .push(format!("node{}: {reply}", self.node));
            }
            _ => {}
        }
        outcome
    }

    fn pause(&mut self, millis_max: u32) {
        std::thread::sleep(Duration::from_millis(self.random.below(millis_max).into()));
    }
}
