//! Detects TCP connections whose other end is gone, and ends them.

use std::io;
use std::os::fd::BorrowedFd;
use std::time::Duration;

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::net::sockopt;

/// Makes the kernel probe a connection after `idle` without data, and then every `interval` until
/// the other end answers. The connection ends after `probes` unanswered probes, or earlier if
/// [`set_acknowledge_timeout`] says so. Times are whole seconds.
pub fn set_keepalive(
    socket: BorrowedFd<'_>,
    idle: Duration,
    interval: Duration,
    probes: u8,
) -> io::Result<()> {
    sockopt::set_tcp_keepidle(socket, idle)?;
    sockopt::set_tcp_keepintvl(socket, interval)?;
    sockopt::set_tcp_keepcnt(socket, probes.into())?;
    Ok(sockopt::set_socket_keepalive(socket, true)?)
}

/// Aborts a TCP connection if sent data stays unacknowledged, or the peer's window stays closed,
/// for `time` (`TCP_USER_TIMEOUT`). By default, the kernel retransmits for about 15 minutes.
pub fn set_acknowledge_timeout(socket: BorrowedFd<'_>, time: Duration) -> io::Result<()> {
    let millis = u32::try_from(time.as_millis()).unwrap_or(u32::MAX);
    Ok(sockopt::set_tcp_user_timeout(socket, millis)?)
}

/// Makes closing the socket discard unsent data and reset the connection.
pub fn reset_on_close(socket: BorrowedFd<'_>) -> io::Result<()> {
    Ok(sockopt::set_socket_linger(socket, Some(Duration::ZERO))?)
}

/// Whether the other end has closed or reset the connection, even if its data is still unread.
/// Costs one system call, which does not wait.
pub fn has_hung_up(socket: BorrowedFd<'_>) -> bool {
    poll(&mut [PollFd::new(&socket, PollFlags::RDHUP)], Some(&Timespec::default())) == Ok(1)
}
