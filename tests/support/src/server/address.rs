//! The address of a server, and how to connect to it.

use std::fmt;
use std::net::{SocketAddr, TcpStream, ToSocketAddrs};
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::path::PathBuf;
use std::str::FromStr;
use std::time::Duration;

use crate::error::KitError;

/// The address of a server: `HOST:PORT` or `unix:PATH`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ServerAddress {
    /// The first address the name resolves to.
    Tcp(SocketAddr),
    /// The path of a Unix socket.
    Unix(PathBuf),
}

impl ServerAddress {
    /// A port on loopback.
    pub fn loopback(port: u16) -> ServerAddress {
        ServerAddress::Tcp(([127, 0, 0, 1], port).into())
    }

    /// Connects a socket. TCP sockets have `TCP_NODELAY` set.
    pub fn connect(&self) -> Result<OwnedFd, KitError> {
        let connected = match self {
            ServerAddress::Tcp(address) => TcpStream::connect_timeout(address, CONNECT_TIME_MAX)
                .and_then(|stream| {
                    stream.set_nodelay(true)?;
                    Ok(OwnedFd::from(stream))
                }),
            ServerAddress::Unix(path) => UnixStream::connect(path).map(OwnedFd::from),
        };
        connected.map_err(KitError::because(format_args!("cannot connect to {self}")))
    }
}

impl FromStr for ServerAddress {
    type Err = String;

    fn from_str(text: &str) -> Result<ServerAddress, String> {
        if let Some(path) = text.strip_prefix("unix:") {
            if path.is_empty() {
                return Err("unix: must be followed by a path".to_string());
            }
            return Ok(ServerAddress::Unix(PathBuf::from(path)));
        }
        let mut addresses =
            text.to_socket_addrs().map_err(|error| format!("{error} (HOST:PORT or unix:PATH)"))?;
        addresses.next().map(ServerAddress::Tcp).ok_or_else(|| format!("{text} has no address"))
    }
}

impl fmt::Display for ServerAddress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            ServerAddress::Tcp(address) => write!(f, "{address}"),
            ServerAddress::Unix(path) => write!(f, "unix:{}", path.display()),
        }
    }
}

const CONNECT_TIME_MAX: Duration = Duration::from_secs(20);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reads_both_forms_and_refuses_others() {
        assert_eq!(
            "127.0.0.1:11211".parse(),
            Ok(ServerAddress::Tcp(([127, 0, 0, 1], 11211).into()))
        );
        assert_eq!("unix:/tmp/s".parse(), Ok(ServerAddress::Unix("/tmp/s".into())));
        assert!("127.0.0.1".parse::<ServerAddress>().is_err());
        assert!("unix:".parse::<ServerAddress>().is_err());
        assert!("127.0.0.1:70000".parse::<ServerAddress>().is_err());
    }
}
