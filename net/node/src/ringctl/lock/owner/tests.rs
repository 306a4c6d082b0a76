//! An owner against scripted servers.

use super::LockReply::{Free, HeldBy, InDoubt, Invalid, Owned, Refused};
use super::LockRequest::{Acquire, Look, Release, Renew, Wait};
use super::*;

/// Replies by a function of the request and its number, which also returns the milliseconds taken.
struct Scripted<F> {
    reply: F,
    now: Duration,
    asked: Vec<LockRequest>,
}

impl<F: FnMut(LockRequest, usize) -> (LockReply, u64)> LockService for Scripted<F> {
    fn ask(&mut self, request: LockRequest, _: Duration) -> LockReply {
        let (reply, millis) = (self.reply)(request, self.asked.len());
        self.asked.push(request);
        assert!(self.asked.len() < 1000, "the owner does not pause or give up");
        self.now += ms(millis);
        reply
    }

    fn now(&self) -> Duration {
        self.now
    }

    fn pause(&mut self, time: Duration) {
        self.now += time;
    }
}

fn ms(millis: u64) -> Duration {
    Duration::from_millis(millis)
}

fn doubt() -> LockReply {
    InDoubt("no majority".to_owned())
}

fn owner<F: FnMut(LockRequest, usize) -> (LockReply, u64)>(reply: F) -> LockOwner<Scripted<F>> {
    LockOwner::new(Scripted { reply, now: ms(0), asked: Vec::new() }, ms(9000))
}

/// An owner that must send exactly these requests. Each takes 100 ms.
fn expecting(steps: Vec<(LockRequest, LockReply)>) -> LockOwner<impl LockService> {
    owner(move |request, at| {
        assert_eq!(request, steps[at].0, "request {at}");
        (steps[at].1.clone(), 100)
    })
}

#[test]
fn the_time_to_live_counts_from_the_sending() {
    let steps = vec![(Acquire, Owned(7)), (Renew(7), Owned(7)), (Renew(7), Owned(7))];
    let mut owner = expecting(steps);
    let grant = owner.acquire(None, drop).expect("it is free");
    assert_eq!((grant.sent_at, owner.renewal_time(grant)), (ms(100), ms(3100)));
    assert_eq!(owner.renew(7), Ok(LockGrant { token: 7, sent_at: ms(200) }));
}

#[test]
fn an_acquire_in_doubt_counts_only_after_a_renewal() {
    let mut owner = expecting(vec![
        (Acquire, doubt()),
        (Look, Owned(7)),
        (Renew(7), Refused),
        (Look, Free),
        (Acquire, Refused),
        (Look, Owned(8)),
        (Renew(8), Owned(8)),
    ]);
    assert_eq!(owner.acquire(Some(ms(0)), drop).map(|grant| grant.token), Ok(8));
}

#[test]
fn a_plain_record_does_not_pass_for_a_lock() {
    let mut owner = expecting(vec![(Acquire, Owned(7)), (Renew(7), Owned(8))]);
    assert_eq!(owner.acquire(None, drop), Err(AcquireError::Failed(NOT_A_LOCK.to_owned())));
    for reply in [Owned(8), Refused] {
        assert_eq!(expecting(vec![(Renew(7), reply)]).renew(7), Err(HoldError::Lost));
    }
}

#[test]
fn a_waiter_names_the_first_owner_and_does_not_poll() {
    let mut owner = expecting(vec![
        (Acquire, Refused),
        (Look, HeldBy(b"a".into())),
        (Wait, HeldBy(b"b".into())),
        (Wait, Free),
        (Acquire, Owned(9)),
        (Renew(9), Owned(9)),
    ]);
    let mut said = None;
    assert!(owner.acquire(None, |obstacle| said = Some(obstacle)).is_ok());
    assert_eq!(said, Some(Obstacle::Owner(b"a".into())));
}

#[test]
fn a_value_that_is_no_lock_is_replaced() {
    // The first acquire is in a quiet period.
    for wait in [None, Some(ms(500))] {
        let mut owner = owner(|request, at| match request {
            Acquire if at == 0 => (Refused, 1),
            Look | Wait => (HeldBy(b"old".into()), 1),
            _ => (Owned(9), 1),
        });
        assert_eq!(owner.acquire(wait, drop).map(|grant| grant.token), Ok(9));
    }
}

#[test]
fn waiting_ends_in_time() {
    let held = (HeldBy(b"a".into()), Obstacle::Owner(b"a".into()));
    for (seen, obstacle) in [held, (Free, Obstacle::Quiet)] {
        for (wait, server_waits) in [(0, 1000), (2300, 1000), (2300, 0)] {
            let mut owner = owner(|request, _| match request {
                Acquire => (Refused, 0),
                _ => (seen.clone(), if request == Wait { server_waits } else { 0 }),
            });
            let result = owner.acquire(Some(ms(wait)), drop);
            assert_eq!(result, Err(AcquireError::Unavailable(obstacle.clone())));
            assert!((ms(wait)..=ms(wait) + PAUSE).contains(&owner.service.now));
        }
    }
}

#[test]
fn errors_end_an_acquisition_although_reads_work() {
    for (wait, limit) in [(None, OUTAGE_MAX), (Some(ms(0)), OUTAGE_MIN)] {
        let mut owner = owner(|request, _| (if request == Look { Free } else { doubt() }, 0));
        assert_eq!(owner.acquire(wait, drop), Err(AcquireError::Failed("no majority".into())));
        assert_eq!(owner.service.now, limit);
    }
    let mut owner = expecting(vec![(Acquire, Invalid("too long".into()))]);
    assert_eq!(owner.acquire(None, drop), Err(AcquireError::Failed("too long".into())));
}

#[test]
fn a_grant_that_is_due_for_renewal_starts_no_command() {
    let result = owner(|_, _| (Owned(7), 3000)).acquire(None, drop);
    assert!(matches!(result, Err(AcquireError::Failed(reason)) if reason.contains("--ttl")));
}

#[test]
fn only_a_first_release_shows_a_loss() {
    assert_eq!(expecting(vec![(Release(7), Refused)]).release(7), Err(HoldError::Lost));
    assert_eq!(expecting(vec![(Release(7), doubt()), (Release(7), Refused)]).release(7), Ok(()));
    let unconfirmed = HoldError::Unconfirmed("no majority".into());
    assert_eq!(owner(|_, _| (doubt(), 0)).release(7), Err(unconfirmed));
}
