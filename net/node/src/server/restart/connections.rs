//! The connections to a node's ports that the kernel still lists. It keeps a closed one for a
//! minute, so a start can see that another program, such as memcached, has just served them.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{BufRead, BufReader};
use std::net::{IpAddr, SocketAddr};

use ringcache_engine::checksum::crc32c;

// The states of `/proc/net/tcp`, from the kernel's `include/net/tcp_states.h`.
const FIN_WAIT1: u8 = 4;
const FIN_WAIT2: u8 = 5;
const TIME_WAIT: u8 = 6;
const CLOSE_WAIT: u8 = 8;

/// A connection to one of the ports.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Connection {
    /// A hash of its addresses, which is equal at both ends.
    id: u32,
    /// A program has accepted and closed it. One that only waits in a listener's queue has not.
    was_served: bool,
}

/// The IDs of all connections to these ports.
pub(super) fn all(ports: &[SocketAddr]) -> BTreeSet<u32> {
    // A table that changes while it is read can skip a line.
    read(ports).chain(read(ports)).map(|connection| connection.id).collect()
}

/// Whether a program has served a connection to these ports that is not among the `known` ones.
pub(super) fn has_other(ports: &[SocketAddr], known: &BTreeSet<u32>) -> bool {
    // Outgoing connections use ports of this range too, and would look like served ones.
    let range = fs::read_to_string("/proc/sys/net/ipv4/ip_local_port_range").unwrap_or_default();
    let range: Vec<u16> = range.split_whitespace().filter_map(|it| it.parse().ok()).collect();
    let [first, last] = range[..] else { return false };
    let is_fixed = |address: &SocketAddr| !(first..=last).contains(&address.port());
    let ports: Vec<SocketAddr> = ports.iter().copied().filter(is_fixed).collect();
    read(&ports).any(|connection| connection.was_served && !known.contains(&connection.id))
}

fn read(ports: &[SocketAddr]) -> impl Iterator<Item = Connection> {
    let tables = ["/proc/net/tcp", "/proc/net/tcp6"].into_iter().flat_map(File::open);
    let lines = tables.flat_map(|table| BufReader::new(table).lines().map_while(Result::ok));
    lines.filter_map(|line| parse(&line, ports))
}

fn parse(line: &str, ports: &[SocketAddr]) -> Option<Connection> {
    let mut fields = line.split_whitespace().skip(1);
    let (local, remote) = (parse_address(fields.next()?)?, parse_address(fields.next()?)?);
    let state = u8::from_str_radix(fields.next()?, 16).ok()?;
    let is_served = |address: SocketAddr| {
        let has_host = |own: IpAddr| own.is_unspecified() || own.to_canonical() == address.ip();
        ports.iter().any(|own| own.port() == address.port() && has_host(own.ip()))
    };
    let is_on_this_machine = remote.ip().is_loopback() || remote.ip() == local.ip();
    let (server, client, was_served) = if is_served(local) {
        (local, remote, matches!(state, FIN_WAIT1 | FIN_WAIT2 | TIME_WAIT))
    } else if is_served(remote) && is_on_this_machine {
        (remote, local, matches!(state, TIME_WAIT | CLOSE_WAIT))
    } else {
        return None;
    };
    Some(Connection { id: crc32c(format!("{server} {client}").as_bytes()), was_served })
}

/// Parses `0100007F:2BCB`: each eight digits of the host are a word in the machine's byte order.
fn parse_address(text: &str) -> Option<SocketAddr> {
    let (host, port) = text.split_once(':')?;
    let mut bytes = Vec::new();
    for at in (0..host.len()).step_by(8) {
        bytes.extend(u32::from_str_radix(host.get(at..at + 8)?, 16).ok()?.to_ne_bytes());
    }
    let v4 = <[u8; 4]>::try_from(&bytes[..]).map(IpAddr::from);
    let host = v4.or(<[u8; 16]>::try_from(&bytes[..]).map(IpAddr::from)).ok()?;
    Some(SocketAddr::new(host.to_canonical(), u16::from_str_radix(port, 16).ok()?))
}

#[cfg(all(test, target_endian = "little"))]
mod tests {
    use super::*;

    #[test]
    fn only_a_close_by_the_server_shows_that_it_has_served() {
        let ports = ["0.0.0.0:11211".parse().expect("valid")];
        let parse = |line: &str| parse(&format!("0: {line} 00000000:00000000"), &ports);
        let at_server = parse("0100007F:2BCB 0100007F:9C40 06").expect("it has the port");
        assert_eq!(parse("0100007F:9C40 0100007F:2BCB 08"), Some(at_server));
        let mapped = "0000000000000000FFFF00000100007F";
        assert_eq!(parse(&format!("{mapped}:2BCB {mapped}:9C40 05")), Some(at_server));
        let waiting = Some(Connection { was_served: false, ..at_server });
        assert_eq!(parse("0100007F:2BCB 0100007F:9C40 08"), waiting);
        assert_eq!(parse("0100007F:9C40 0100007F:2BCB 05"), waiting);
        assert_eq!(parse("0100000A:9C40 0200000A:2BCB 06"), None, "a server elsewhere");
        assert!(at_server.was_served);
    }
}
