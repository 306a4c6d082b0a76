//! The owner's side of a lock: which request follows which reply, and when to give up. It reaches
//! servers and the clock only through [`LockService`].

#[cfg(test)]
mod tests;

use std::fmt;
use std::time::Duration;

use ringcache_monitor::key_text::{escape, readable};

/// Errors end an acquisition after this time, which is enough to replace a lost group.
const OUTAGE_MAX: Duration = Duration::from_secs(10);
/// Even with less time to wait, errors are retried for this long, which covers a failover.
pub const OUTAGE_MIN: Duration = Duration::from_secs(3);
/// A server replies to a waiting read within this time.
const SERVER_WAIT: Duration = Duration::from_secs(1);
/// The timeout of requests without a deadline: above a server's wait and its forwarding timeout.
const REPLY_TIME_MAX: Duration = Duration::from_secs(3);
/// The pause after an error, and the least time between two waiting reads.
const PAUSE: Duration = Duration::from_millis(50);

/// A request about the one lock of a [`LockService`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LockRequest {
    Acquire,
    Look,
    /// Looks when the lock is free, or after [`SERVER_WAIT`].
    Wait,
    Renew(u64),
    Release(u64),
}

/// The outcome of a [`LockRequest`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LockReply {
    /// This owner has the lock, with this token.
    Owned(u64),
    /// A read has found another owner.
    HeldBy(Vec<u8>),
    /// A read has found no lock, or a release has succeeded.
    Free,
    /// A write has changed nothing.
    Refused,
    /// An error, after which a write may or may not take effect.
    InDoubt(String),
    /// An error that no repetition can resolve.
    Invalid(String),
}

/// The servers and the clock.
pub trait LockService {
    /// Sends a request. After an error, the next one goes to another server.
    fn ask(&mut self, request: LockRequest, timeout: Duration) -> LockReply;
    /// The time of `CLOCK_BOOTTIME`.
    fn now(&self) -> Duration;
    /// Sleeps.
    fn pause(&mut self, time: Duration);
}

/// An acknowledged request for a lock.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LockGrant {
    pub token: u64,
    /// The time to live counts from here.
    pub sent_at: Duration,
}

/// Why a lock is not granted at the moment. Its text continues "the lock NAME".
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Obstacle {
    Owner(Vec<u8>),
    /// Requests are refused although no owner is found.
    Quiet,
}

impl fmt::Display for Obstacle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Owner(owner) => write!(f, "is held by {}", readable(&escape(owner))),
            Self::Quiet => f.write_str("is refused; `ringctl locks` shows if its slot is quiet"),
        }
    }
}

/// Why [`LockOwner::acquire`] has ended without the lock.
#[derive(Debug, PartialEq, Eq)]
pub enum AcquireError {
    Unavailable(Obstacle),
    Failed(String),
}

/// Why a renewal or a release has not succeeded.
#[derive(Debug, PartialEq, Eq)]
pub enum HoldError {
    Lost,
    Unconfirmed(String),
}

/// Acquires, renews and releases one lock.
pub struct LockOwner<S> {
    service: S,
    ttl: Duration,
}

impl<S: LockService> LockOwner<S> {
    /// Creates an owner that has no lock yet.
    pub fn new(service: S, ttl: Duration) -> Self {
        Self { service, ttl }
    }

    /// Waits up to `wait` for the lock, and passes the first obstacle to `say`.
    ///
    /// Each grant is confirmed by a renewal. That settles a request in doubt, and it exposes a key
    /// that has just ceased to be a lock, because only a lock keeps its CAS unique.
    pub fn acquire(
        &mut self,
        wait: Option<Duration>,
        say: impl FnOnce(Obstacle),
    ) -> Result<LockGrant, AcquireError> {
        use LockReply::{Free, HeldBy, InDoubt, Invalid, Owned, Refused};
        use LockRequest::{Acquire, Look, Renew, Wait};
        let ends_at = wait.and_then(|wait| self.service.now().checked_add(wait));
        let ends_at = ends_at.unwrap_or(Duration::MAX);
        let (mut request, mut say, mut has_waited) = (Acquire, Some(say), true);
        let (mut failing_since, mut refusals, mut next_wait_at) = (None, 0_u32, Duration::ZERO);
        loop {
            let sent_at = self.service.now();
            let reply = match (request, self.service.ask(request, REPLY_TIME_MAX)) {
                (Renew(token), Owned(other)) if other != token => Invalid(NOT_A_LOCK.to_owned()),
                (Renew(token), Owned(_)) => {
                    let grant = LockGrant { token, sent_at };
                    if self.service.now() < self.renewal_time(grant) {
                        return Ok(grant);
                    }
                    InDoubt("replies take more than a third of --ttl: raise it".to_owned())
                }
                (Renew(_), Refused) => InDoubt("the lock was lost at once".to_owned()),
                (_, reply) => reply,
            };
            let (now, mut obstacle) = (self.service.now(), None);
            // A wait ends at once behind a value that is no lock. Only an acquire replaces that.
            has_waited = match request {
                Wait => now - sent_at >= PAUSE,
                _ => has_waited || request == Acquire,
            };
            request = match reply {
                Owned(token) => Renew(token),
                Free => Acquire,
                Invalid(reason) => return Err(AcquireError::Failed(reason)),
                InDoubt(reason) => {
                    let outage = now - *failing_since.get_or_insert(now);
                    if outage >= if now < ends_at { OUTAGE_MAX } else { OUTAGE_MIN } {
                        return Err(AcquireError::Failed(reason));
                    }
                    self.service.pause(PAUSE);
                    refusals = 0;
                    Look
                }
                HeldBy(owner) => {
                    (obstacle, failing_since, refusals) = (Some(Obstacle::Owner(owner)), None, 0);
                    Wait
                }
                Refused => {
                    // Twice, the owner may have released the lock just before the read.
                    (failing_since, refusals) = (None, refusals.saturating_add(1));
                    obstacle = (refusals > 2).then_some(Obstacle::Quiet);
                    Look
                }
            };
            let Some(obstacle) = obstacle else { continue };
            if now >= ends_at {
                return Err(AcquireError::Unavailable(obstacle));
            }
            if let Some(say) = say.take() {
                say(obstacle);
            }
            self.service.pause(next_wait_at.saturating_sub(now));
            next_wait_at = self.service.now() + PAUSE;
            request = if has_waited && ends_at - now >= SERVER_WAIT { Wait } else { Acquire };
        }
    }

    /// When the lock should be renewed.
    pub fn renewal_time(&self, grant: LockGrant) -> Duration {
        grant.sent_at + self.ttl / 3
    }

    /// Tries once to renew the lock. If that is unconfirmed, it can be repeated at once.
    pub fn renew(&mut self, token: u64) -> Result<LockGrant, HoldError> {
        let sent_at = self.service.now();
        match self.service.ask(LockRequest::Renew(token), self.timeout()) {
            LockReply::Owned(same) if same == token => Ok(LockGrant { token, sent_at }),
            LockReply::InDoubt(reason) | LockReply::Invalid(reason) => {
                self.service.pause(PAUSE);
                Err(HoldError::Unconfirmed(reason))
            }
            _ => Err(HoldError::Lost),
        }
    }

    /// Releases the lock. Errors are retried for [`OUTAGE_MIN`].
    pub fn release(&mut self, token: u64) -> Result<(), HoldError> {
        let (ends_at, mut is_repeated) = (self.service.now() + OUTAGE_MIN, false);
        loop {
            match self.service.ask(LockRequest::Release(token), self.timeout()) {
                LockReply::InDoubt(_) if self.service.now() < ends_at => self.service.pause(PAUSE),
                LockReply::InDoubt(reason) | LockReply::Invalid(reason) => {
                    return Err(HoldError::Unconfirmed(reason));
                }
                LockReply::Refused if !is_repeated => return Err(HoldError::Lost),
                // An earlier attempt may have released the lock.
                _ => return Ok(()),
            }
            is_repeated = true;
        }
    }

    /// Short enough to try other servers before the command must end, if one hangs.
    fn timeout(&self) -> Duration {
        (self.ttl / 8).clamp(Duration::from_millis(330), Duration::from_secs(2))
    }
}

const NOT_A_LOCK: &str = "the key is not a lock: check lock-prefix in `ringctl cluster status`";
