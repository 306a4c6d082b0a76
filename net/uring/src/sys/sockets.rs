//! Creating sockets, finding their addresses, and using them without a driver.
#![allow(unsafe_code)]

use std::ffi::OsStr;
use std::io;
use std::net::SocketAddr;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd, RawFd};
use std::os::unix::ffi::OsStrExt;
use std::path::PathBuf;
use std::sync::LazyLock;
use std::time::Duration;

use rustix::net::{
    self, AddressFamily, RecvFlags, SendFlags, SocketAddrAny, SocketAddrUnix, SocketFlags,
    SocketType, sockopt,
};

use super::checked;

/// Sends as much as possible without blocking and returns the number of bytes.
pub fn send_now(socket: BorrowedFd<'_>, bytes: &[u8]) -> io::Result<usize> {
    Ok(net::send(socket, bytes, SendFlags::DONTWAIT | SendFlags::NOSIGNAL)?)
}

/// The user at the other end of a Unix socket.
pub fn peer_user(socket: BorrowedFd<'_>) -> io::Result<u32> {
    let (mut peer, mut length) =
        (libc::ucred { pid: 0, uid: 0, gid: 0 }, size_of::<libc::ucred>() as libc::socklen_t);
    let (socket, value) = (socket.as_raw_fd(), (&raw mut peer).cast());
    // SAFETY: `value` is writable for `length` bytes.
    checked(unsafe {
        libc::getsockopt(socket, libc::SOL_SOCKET, libc::SO_PEERCRED, value, &raw mut length)
    })?;
    Ok(peer.uid)
}

/// Receives the available bytes without blocking and returns their number; 0 at the end of the
/// stream.
pub fn receive_now(socket: BorrowedFd<'_>, buffer: &mut [u8]) -> io::Result<usize> {
    Ok(net::recv(socket, buffer, RecvFlags::DONTWAIT)?.0)
}

/// Creates a socket for the family of `address`. An IPv6 socket is only for IPv6.
fn socket_for(address: &SocketAddr, kind: SocketType) -> io::Result<OwnedFd> {
    let family = if address.is_ipv4() { AddressFamily::INET } else { AddressFamily::INET6 };
    let socket = net::socket_with(family, kind, SocketFlags::CLOEXEC, None)?;
    if address.is_ipv6() {
        sockopt::set_ipv6_v6only(&socket, true)?;
    }
    Ok(socket)
}

/// Creates a listening TCP socket. Accepted connections inherit `TCP_NODELAY` and keep-alive. An
/// IPv6 socket accepts only IPv6.
pub fn listen_tcp(address: &SocketAddr, backlog: u32) -> io::Result<OwnedFd> {
    let socket = bind_tcp(address)?;
    listen(&socket, backlog)?;
    Ok(socket)
}

/// Like [`listen_tcp`], but connections are refused until [`listen`].
pub fn bind_tcp(address: &SocketAddr) -> io::Result<OwnedFd> {
    let socket = socket_for(address, SocketType::STREAM)?;
    sockopt::set_socket_reuseaddr(&socket, true)?;
    sockopt::set_socket_keepalive(&socket, true)?;
    sockopt::set_tcp_nodelay(&socket, true)?;
    net::bind(&socket, address)?;
    // With this option, another process could listen on the port before this one does.
    sockopt::set_socket_reuseaddr(&socket, false)?;
    Ok(socket)
}

/// Starts listening on a bound socket, or changes the backlog of a listening one.
pub fn listen(socket: &OwnedFd, backlog: u32) -> io::Result<()> {
    sockopt::set_socket_reuseaddr(socket, true)?;
    Ok(net::listen(socket, i32::try_from(backlog).unwrap_or(i32::MAX))?)
}

/// Whether a socket accepts connections.
pub fn is_listening(socket: BorrowedFd<'_>) -> bool {
    sockopt::socket_acceptconn(socket).unwrap_or(false)
}

/// Makes a listening TCP socket refuse connections, and resets those that wait. Returns its address
/// for [`listen_again`].
///
/// Errors: it is no TCP socket.
pub fn stop_listening(socket: &OwnedFd) -> io::Result<SocketAddr> {
    let address = SocketAddr::try_from(net::getsockname(socket)?)?;
    // With this option, another process could take the port.
    sockopt::set_socket_reuseaddr(socket, false)?;
    net::shutdown(socket, net::Shutdown::Read)?;
    // The kernel releases a port that it has chosen itself. Otherwise this fails.
    _ = net::bind(socket, &address);
    Ok(address)
}

/// Undoes [`stop_listening`].
pub fn listen_again(socket: &OwnedFd, address: &SocketAddr, backlog: u32) -> io::Result<()> {
    sockopt::set_socket_reuseaddr(socket, true)?;
    match net::bind(socket, address) {
        // It is still bound.
        Ok(()) | Err(rustix::io::Errno::INVAL) => listen(socket, backlog),
        Err(error) => Err(error.into()),
    }
}

/// Closes the direction of a socket to its peer, which can still send.
pub fn stop_sending(socket: BorrowedFd<'_>) -> io::Result<()> {
    Ok(net::shutdown(socket, net::Shutdown::Write)?)
}

/// The time since data has last arrived at a TCP socket, whether or not it was read.
pub fn time_since_data(socket: BorrowedFd<'_>) -> io::Result<Duration> {
    // The start of `struct tcp_info`, whose layout is the same for all C libraries.
    let mut info = [0_u32; 14];
    const LAST_DATA_RECEIVED: usize = 13;
    let mut length = size_of_val(&info) as libc::socklen_t;
    let value = info.as_mut_ptr().cast();
    // SAFETY: `value` is writable for `length` bytes.
    checked(unsafe {
        libc::getsockopt(socket.as_raw_fd(), libc::SOL_TCP, libc::TCP_INFO, value, &raw mut length)
    })?;
    Ok(Duration::from_millis(info[LAST_DATA_RECEIVED].into()))
}

/// Creates a bound UDP socket. With `is_shared`, it joins the other sockets on the same address
/// (`SO_REUSEPORT`), and the kernel distributes datagrams among them by source. Pass `false` for
/// the first socket, which could otherwise join those of another process. A socket on all addresses
/// receives a [`PacketInfo`](super::PacketInfo) with each datagram.
pub fn bind_udp(address: &SocketAddr, is_shared: bool) -> io::Result<OwnedFd> {
    let socket = socket_for(address, SocketType::DGRAM)?;
    match address {
        _ if !address.ip().is_unspecified() => {}
        SocketAddr::V4(_) => set_option(socket.as_fd(), libc::IPPROTO_IP, libc::IP_PKTINFO, 1)?,
        SocketAddr::V6(_) => {
            set_option(socket.as_fd(), libc::IPPROTO_IPV6, libc::IPV6_RECVPKTINFO, 1)?
        }
    }
    sockopt::set_socket_reuseport(&socket, is_shared)?;
    net::bind(&socket, address)?;
    // Lets further sockets join this one.
    sockopt::set_socket_reuseport(&socket, true)?;
    Ok(socket)
}

/// Sets an option that rustix lacks.
pub(super) fn set_option(
    socket: BorrowedFd<'_>,
    level: i32,
    option: i32,
    number: i32,
) -> io::Result<()> {
    let (value, length) = ((&raw const number).cast(), size_of_val(&number) as u32);
    // SAFETY: the value is valid for reads of the length that is given with it.
    checked(unsafe { libc::setsockopt(socket.as_raw_fd(), level, option, value, length) }).map(drop)
}

/// Sends the acknowledgement that a TCP connection is delaying, if there is one.
pub fn acknowledge_now(socket: BorrowedFd<'_>) -> io::Result<()> {
    // With an even value, Linux then delays acknowledgements again, so that replies carry them.
    set_option(socket, libc::IPPROTO_TCP, libc::TCP_QUICKACK, 2)
}

/// Makes a TCP connection readable only when it has `bytes`, has ended, or cannot buffer more.
/// Since Linux 4.18, lowering the mark reports the bytes that are already there.
///
/// Errors: the kernel is older, and nothing has changed.
pub fn set_low_water(socket: BorrowedFd<'_>, bytes: u32) -> io::Result<()> {
    static IS_REVERSIBLE: LazyLock<bool> =
        LazyLock::new(|| super::kernel_version(&super::kernel_release()) >= Some((4, 18)));
    if !*IS_REVERSIBLE {
        return Err(io::ErrorKind::Unsupported.into());
    }
    set_option(socket, libc::SOL_SOCKET, libc::SO_RCVLOWAT, bytes.try_into().unwrap_or(i32::MAX))
}

/// Makes sends wait while a TCP connection has `bytes` that it could not transmit yet. Zero
/// restores the host's default.
pub fn limit_unsent(socket: BorrowedFd<'_>, bytes: u16) -> io::Result<()> {
    set_option(socket, libc::IPPROTO_TCP, libc::TCP_NOTSENT_LOWAT, bytes.into())
}

/// The present size of a socket's send buffer, which grows with the congestion window.
pub fn send_buffer_bytes(socket: BorrowedFd<'_>) -> io::Result<usize> {
    Ok(sockopt::socket_send_buffer_size(socket)?)
}

/// The bytes in a socket's send buffer that the other end has not acknowledged (`SIOCOUTQ`).
pub fn unacknowledged_bytes(socket: BorrowedFd<'_>) -> io::Result<usize> {
    let mut bytes: libc::c_int = 0;
    // SAFETY: this request writes one `c_int`.
    checked(unsafe { libc::ioctl(socket.as_raw_fd(), libc::TIOCOUTQ, &raw mut bytes) })?;
    Ok(bytes.max(0) as usize)
}

/// The bytes that have arrived at a socket and have not been received.
pub fn arrived_bytes(socket: BorrowedFd<'_>) -> io::Result<usize> {
    Ok(rustix::io::ioctl_fionread(socket)? as usize)
}

/// An end of a connected socket.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SocketEnd {
    /// The address of this process.
    Local,
    /// The address of the other end.
    Peer,
}

/// The internet address of one end of a socket; `None` for other families and closed connections.
pub fn socket_address(socket: RawFd, end: SocketEnd) -> Option<SocketAddr> {
    name(socket, end)?.try_into().ok()
}

/// The path of a bound or accepted Unix socket; `None` for other families and closed connections.
pub fn socket_path(socket: RawFd) -> Option<PathBuf> {
    let address = SocketAddrUnix::try_from(name(socket, SocketEnd::Local)?).ok()?;
    address.path_bytes().filter(|path| !path.is_empty()).map(|path| OsStr::from_bytes(path).into())
}

fn name(socket: RawFd, end: SocketEnd) -> Option<SocketAddrAny> {
    // SAFETY: the descriptor is only asked for its address. If it is closed or not a socket, the
    // call fails.
    let socket = (socket >= 0).then(|| unsafe { BorrowedFd::borrow_raw(socket) })?;
    match end {
        SocketEnd::Local => net::getsockname(socket).ok(),
        SocketEnd::Peer => net::getpeername(socket).ok()?,
    }
}
