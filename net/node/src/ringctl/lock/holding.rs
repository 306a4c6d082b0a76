//! ringctl while the command runs: one thread renews and releases the lock, one forwards signals,
//! and the first one waits for the guard.

use std::sync::Arc;
use std::sync::mpsc::{self, Receiver, RecvTimeoutError};
use std::thread;
use std::time::Duration;

use ringcache_uring::sys;
use signal_hook::iterator::SignalsInfo;
use signal_hook::iterator::exfiltrator::WithRawSiginfo;

use super::guard::{CommandOutcome, Guard, GuardOrder};
use super::owner::{HoldError, LockGrant, LockOwner, OUTAGE_MIN};
use super::servers::ServerList;
use super::{EXIT_LOST, LockFailure, processes};
use crate::printer::Printer;

/// The clock of a channel stops while the machine is suspended, so long sleeps are split.
const SLEEP_MAX: Duration = Duration::from_secs(1);

/// Runs the command with a lock that was just granted, and returns its exit code.
pub fn run(
    mut owner: LockOwner<ServerList>,
    grant: LockGrant,
    guard: Guard,
    key: &str,
    printer: &Printer,
) -> Result<u8, LockFailure> {
    let guard = Arc::new(guard);
    let signals = SignalsInfo::<WithRawSiginfo>::new(processes::forwarded_signals());
    let signals = signals.map_err(LockFailure::not_started)?;
    guard.order(&GuardOrder::Start { token: grant.token, sent_at: grant.sent_at });
    let forwarded_to = Arc::clone(&guard);
    thread::spawn(move || forward(signals, &forwarded_to));
    let ((end, ended), (report, reports)) = (mpsc::channel(), mpsc::channel());
    let extended = Arc::clone(&guard);
    thread::spawn(move || {
        let renewal = renew_until(&ended, &mut owner, grant, &extended);
        let is_lost = renewal == Err(HoldError::Lost);
        let _ = report.send(renewal);
        if !is_lost {
            let _ = report.send(owner.release(grant.token));
        }
    });
    let outcome = guard.await_outcome();
    let lost = |how: &str| LockFailure { code: EXIT_LOST, reason: format!("the lock {key} {how}") };
    if let CommandOutcome::Survived(processes) = &outcome {
        // Closing the channel would release the lock.
        std::mem::forget(end);
        return Err(lost(&format!("will expire, but the processes {processes:?} survive SIGKILL")));
    }
    drop(end);
    // A lookup of a name has no timeout.
    let next_report = || {
        let silent = HoldError::Unconfirmed("no reply in time".to_owned());
        reports.recv_timeout(2 * OUTAGE_MIN).unwrap_or(Err(silent))
    };
    let renewal = next_report();
    let release =
        if renewal == Err(HoldError::Lost) { Err(HoldError::Lost) } else { next_report() };
    match (outcome, release) {
        (CommandOutcome::NotExecuted { code, reason }, _) => Err(LockFailure { code, reason }),
        (CommandOutcome::Expired, _) => {
            let cause = match renewal {
                Err(HoldError::Unconfirmed(reason)) => reason,
                _ => "ringctl was paused, or the servers were slow".to_owned(),
            };
            Err(lost(&format!("was lost, because it was not renewed in time ({cause})")))
        }
        (CommandOutcome::Exited(_), Err(HoldError::Lost)) => Err(lost(
            "was lost while the command ran: it was deleted, its node has failed, or a \
                 setting of the cluster has changed",
        )),
        (CommandOutcome::Exited(code), release) => {
            if let Err(HoldError::Unconfirmed(reason)) = release {
                printer.warning(&format!("the lock {key} is not released, and expires: {reason}"));
            }
            Ok(code)
        }
        _ => Err(lost("was given up and the command killed, because ringctl's guard has failed")),
    }
}

fn forward(mut signals: SignalsInfo<WithRawSiginfo>, guard: &Guard) {
    for info in signals.forever() {
        // A terminal sends SIGHUP only to the leader of its session.
        let is_from_terminal = info.si_code == libc::SI_KERNEL && info.si_signo != libc::SIGHUP;
        guard.order(&GuardOrder::Forward { signal: info.si_signo, is_from_terminal });
    }
}

/// Renews the lock until it is lost or the command has ended. Returns the last attempt's result.
fn renew_until(
    ended: &Receiver<()>,
    owner: &mut LockOwner<ServerList>,
    mut grant: LockGrant,
    guard: &Guard,
) -> Result<(), HoldError> {
    let mut last = Ok(());
    loop {
        let left = owner.renewal_time(grant).saturating_sub(sys::boot_time());
        if ended.recv_timeout(left.min(SLEEP_MAX)) != Err(RecvTimeoutError::Timeout) {
            return last;
        } else if left > SLEEP_MAX {
            continue;
        }
        last = owner.renew(grant.token).map(|renewed| grant = renewed);
        match last {
            Ok(()) => guard.order(&GuardOrder::Extend(grant.sent_at)),
            Err(HoldError::Unconfirmed(_)) => {}
            Err(HoldError::Lost) => {
                guard.order(&GuardOrder::End);
                return last;
            }
        }
    }
}
