//! Operators on other machines. They connect to the replication port, authenticate in its
//! handshake, and then use the same protocol as on the Unix socket. A node without a replication
//! secret or certificates only sends them backups.

use std::io;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use ringcache_monitor::admin::FailureCode;

use super::{AdminContext, AdminError, Origin, refuse, serve, too_many_operators};
use crate::config::AdminSocket;
use crate::limits::{ADMIN_CLIENTS_MAX, ADMIN_IDLE_SECONDS, LINK_GREETING_TIME};
use crate::peer::PeerStream;

/// Reserves one of the [`ADMIN_CLIENTS_MAX`] connections for operators on other machines.
/// `operators` counts those in use; [`answer`] releases the connection.
///
/// Errors: the reason why the operator was refused. It has already been sent, which can take up to
/// [`LINK_GREETING_TIME`].
pub fn admit(
    stream: &mut PeerStream,
    socket: &AdminSocket,
    operators: &AtomicUsize,
) -> io::Result<()> {
    let error = if *socket == AdminSocket::Off {
        let reason = "this node takes no commands: --admin-socket is off";
        AdminError::with_code(FailureCode::CommandsOff, reason)
    } else if operators.fetch_add(1, Ordering::Relaxed) >= ADMIN_CLIENTS_MAX {
        operators.fetch_sub(1, Ordering::Relaxed);
        too_many_operators()
    } else {
        return Ok(());
    };
    stream.set_timeout(Some(LINK_GREETING_TIME))?;
    refuse(stream, error.clone());
    stream.hang_up();
    Err(io::Error::new(io::ErrorKind::PermissionDenied, error))
}

/// Answers the requests of an admitted operator until it disconnects or has been silent for
/// [`ADMIN_IDLE_SECONDS`].
///
/// `is_authenticated`: the handshake required a secret or a certificate.
///
/// Errors: the reason why the operator was refused. It has already been sent.
pub fn answer(
    mut stream: PeerStream,
    address: &str,
    is_authenticated: bool,
    context: &AdminContext,
    operators: &AtomicUsize,
) -> io::Result<()> {
    let origin = if is_authenticated { Origin::Remote } else { Origin::Anonymous };
    let timeout_set = stream.set_timeout(Some(Duration::from_secs(ADMIN_IDLE_SECONDS)));
    let served = timeout_set.and_then(|()| serve(&mut stream, origin, address, context));
    stream.hang_up();
    operators.fetch_sub(1, Ordering::Relaxed);
    match served {
        Err(refusal) if refusal.kind() == io::ErrorKind::PermissionDenied => Err(refusal),
        // The operator has disconnected, so nobody needs an error.
        _ => Ok(()),
    }
}
