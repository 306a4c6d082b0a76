//! Connects to a server of the upstream, and finds out what it is.

use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::{TcpStream, ToSocketAddrs};

use ringcache_cluster::ClusterId;
use ringcache_worker::limits::WARM_LINE_BYTES_MAX;
use ringcache_worker::upstream::UpstreamConnection;
use ringcache_worker::upstream::replies::{Dialect, ReplyReader};

use crate::limits::WARM_DIAL_TIME;

/// A key that is assumed not to exist, to test how the upstream replies.
const PROBE_KEY: &[u8] = b"ringcached:probe:no-such-key";
/// The part of a server's statistics that is read.
const STATS_BYTES_MAX: u64 = 16 * 1024;

/// Whether an address leads to a node of this cluster, under any name or through a load balancer.
/// False if the server does not answer, or has no `stats` command.
pub fn leads_to(upstream: &str, cluster: ClusterId) -> bool {
    let own = format!("STAT ringcache_cluster_id {:016x}", cluster.0);
    let ask = |address| -> io::Result<bool> {
        let mut stream = TcpStream::connect_timeout(&address, WARM_DIAL_TIME)?;
        stream.set_read_timeout(Some(WARM_DIAL_TIME))?;
        stream.write_all(b"stats\r\n")?;
        let lines = BufReader::new(stream.take(STATS_BYTES_MAX)).lines().map_while(Result::ok);
        Ok(lines.take_while(|line| line.starts_with("STAT ")).any(|line| line == own))
    };
    let mut addresses = upstream.to_socket_addrs().into_iter().flatten();
    addresses.find_map(|address| ask(address).ok()).unwrap_or(false)
}

/// Connects to the upstream and detects the protocol that it supports.
pub fn dial(upstream: &str) -> io::Result<UpstreamConnection> {
    let mut last_error = io::Error::new(io::ErrorKind::NotFound, "the name has no address");
    for address in upstream.to_socket_addrs()? {
        let connect = || -> io::Result<TcpStream> {
            let stream = TcpStream::connect_timeout(&address, WARM_DIAL_TIME)?;
            stream.set_nodelay(true)?;
            Ok(stream)
        };
        let reply = connect().and_then(|stream| {
            match probe(&stream, Dialect::Meta) {
                Ok(()) => {
                    return Ok(UpstreamConnection {
                        socket: stream.into(),
                        dialect: Dialect::Meta,
                    });
                }
                Err(error) if !is_unsupported(&error) => return Err(error),
                Err(_) => {}
            }
            // Some servers close the connection when they receive an unknown command.
            let stream = connect()?;
            probe(&stream, Dialect::Classic)?;
            Ok(UpstreamConnection { socket: stream.into(), dialect: Dialect::Classic })
        });
        match reply {
            Ok(connected) => return Ok(connected),
            Err(error) => last_error = error,
        }
    }
    Err(last_error)
}

/// Whether the error shows that the upstream does not support the command: it sent an unexpected
/// reply or disconnected. A timeout does not, because a slow server may support it.
fn is_unsupported(error: &io::Error) -> bool {
    use io::ErrorKind::{BrokenPipe, ConnectionReset, InvalidData, UnexpectedEof};
    matches!(error.kind(), InvalidData | UnexpectedEof | ConnectionReset | BrokenPipe)
}

/// Sends the same request as workers do and parses the reply in the same way: some servers support
/// meta commands, but not these flags.
fn probe(mut stream: &TcpStream, dialect: Dialect) -> io::Result<()> {
    stream.set_read_timeout(Some(WARM_DIAL_TIME))?;
    stream.set_write_timeout(Some(WARM_DIAL_TIME))?;
    let mut request = Vec::new();
    dialect.encode_request(PROBE_KEY, &mut request);
    stream.write_all(&request)?;
    let mut reader = ReplyReader::new(dialect, WARM_LINE_BYTES_MAX as u32);
    let mut buffer = [0; 512];
    while reader
        .next(PROBE_KEY)
        .map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))?
        .is_none()
    {
        match stream.read(&mut buffer)? {
            0 => return Err(io::ErrorKind::UnexpectedEof.into()),
            received => reader.push(&buffer[..received]),
        }
    }
    stream.set_read_timeout(None)?;
    stream.set_write_timeout(None)
}

#[cfg(test)]
mod tests {
    use std::io::{Read, Write};
    use std::net::TcpListener;
    use std::thread;

    use ringcache_worker::upstream::replies::Dialect;

    use super::dial;

    /// Returns the dialect detected for a server that supports `get` and `mn` and replies to `mg`
    /// with `reply_to_mg`. If that is empty, the server is slow.
    fn detected_dialect(reply_to_mg: &'static [u8]) -> Option<Dialect> {
        let listener = TcpListener::bind("127.0.0.1:0").expect("loopback has free ports");
        let address = listener.local_addr().expect("it is bound").to_string();
        thread::spawn(move || {
            let mut streams = Vec::new();
            for stream in listener.incoming() {
                let mut stream = stream.expect("it listens");
                let mut request = [0; 64];
                let length = stream.read(&mut request).expect("the client sends a request");
                let reply = match &request[..length.min(3)] {
                    b"mn\r" => b"MN\r\n",
                    b"mg " => reply_to_mg,
                    _ => b"END\r\n",
                };
                stream.write_all(reply).expect("the client is connected");
                streams.push(stream);
            }
        });
        dial(&address).ok().map(|connected| connected.dialect)
    }

    #[test]
    fn a_slow_upstream_does_not_count_as_an_old_version() {
        assert_eq!(detected_dialect(b"EN\r\n"), Some(Dialect::Meta));
        assert_eq!(detected_dialect(b"ERROR\r\n"), Some(Dialect::Classic));
        assert_eq!(detected_dialect(b""), None);
    }

    /// Otherwise each request would end the connection, and the node would reconnect forever.
    #[test]
    fn classic_commands_are_used_if_the_upstream_lacks_a_meta_flag() {
        assert_eq!(detected_dialect(b"CLIENT_ERROR invalid flag\r\n"), Some(Dialect::Classic));
    }
}
