//! `ringbench floor`: the minimum cost of a server on io_uring. It has the same ring and the same
//! system calls as a real server, but no engine: gets return fixed values, and sets are
//! discarded. So its cost is that of the sockets.

mod relay;

use std::collections::HashMap;
use std::io::{self, Write};
use std::net::TcpListener;
use std::time::Duration;

use clap::Args;
use ringcache_uring::client_ring::{ClientRing, StreamHandler, TurnWait};

use crate::error::BenchError;
use crate::report;
use relay::Relay;

/// Options of `ringbench floor`.
#[derive(Args, Debug)]
pub struct FloorArgs {
    /// Port on 127.0.0.1; 0 for any free one. The address is printed
    #[arg(long)]
    port: u16,
    /// Lengths of the values in bytes, separated by commas. Replies use them in turn
    #[arg(long, default_value = "100", value_delimiter = ',')]
    #[arg(value_parser = clap::value_parser!(u32).range(0..=1 << 20))]
    value_bytes: Vec<u32>,
    /// Port of another floor on 127.0.0.1. It stands in for a replica, and receives as many bytes
    /// as clients store
    #[arg(long)]
    relay_to: Option<u16>,
}

/// Serves until killed.
pub fn run(args: &FloorArgs) -> Result<(), BenchError> {
    let relay = args.relay_to.map(Relay::connect).transpose();
    let relay = relay.map_err(BenchError::os_error("cannot reach the port of --relay-to"))?;
    let listener = TcpListener::bind(("127.0.0.1", args.port))
        .map_err(BenchError::os_error("cannot listen"))?;
    let address = listener.local_addr().map_err(BenchError::os_error("cannot listen"))?;
    report::print(&format!("floor on {address}"))?;
    serve(listener, &args.value_bytes, relay)
}

/// Serves all connections of `listener`. Returns only if the ring or the relay fails.
pub fn serve(
    listener: TcpListener,
    value_bytes: &[u32],
    mut relay: Option<Relay>,
) -> Result<(), BenchError> {
    let mut ring = ClientRing::new(64).map_err(BenchError::os_error("cannot set up io_uring"))?;
    ring.listen(listener.into()).map_err(BenchError::os_error("cannot accept"))?;
    let mut floor = Floor::new(value_bytes);
    loop {
        ring.turn(TurnWait::AtMost(Duration::from_secs(3600)), &mut floor)
            .map_err(BenchError::os_error("the ring failed"))?;
        if let Some(relay) = &mut relay {
            relay.catch_up(floor.stored_bytes).map_err(BenchError::os_error("the relay failed"))?;
        }
    }
}

#[derive(Default)]
struct Floor {
    /// The parts of a reply for one key.
    values: Vec<Vec<u8>>,
    /// Incomplete requests by connection. Most connections have none.
    partial_requests: HashMap<usize, PartialRequest>,
    gets: u64,
    sets: u64,
    /// Bytes of all values that clients have sent, including their line ends.
    stored_bytes: u64,
}

enum PartialRequest {
    /// The start of a line.
    Line(Vec<u8>),
    /// A set that lacks this many bytes.
    Value(usize),
}

impl Floor {
    fn new(value_bytes: &[u32]) -> Floor {
        let value = |bytes: &u32| {
            format!("VALUE key:0000000000 0 {bytes}\r\n{}\r\n", "v".repeat(*bytes as usize))
                .into_bytes()
        };
        Floor { values: value_bytes.iter().map(value).collect(), ..Floor::default() }
    }

    /// Replies to all complete requests, and returns the incomplete one. The first `missing` bytes
    /// belong to the value of a set.
    fn reply_to_all(
        &mut self,
        mut missing: usize,
        mut bytes: &[u8],
        output: &mut Vec<u8>,
    ) -> Option<PartialRequest> {
        loop {
            if missing > 0 {
                self.stored_bytes += missing.min(bytes.len()) as u64;
                let Some(rest) = bytes.get(missing..) else {
                    return Some(PartialRequest::Value(missing - bytes.len()));
                };
                (bytes, self.sets) = (rest, self.sets + 1);
                output.extend_from_slice(b"STORED\r\n");
            }
            let Some(end) = memchr::memchr(b'\n', bytes) else {
                return (!bytes.is_empty()).then(|| PartialRequest::Line(bytes.to_vec()));
            };
            missing = self.handle_line(&bytes[..end], output);
            bytes = &bytes[end + 1..];
        }
    }

    /// Returns the number of bytes that follow the line in its request.
    fn handle_line(&mut self, line: &[u8], output: &mut Vec<u8>) -> usize {
        if let Some(keys) = line.strip_prefix(b"get") {
            // Fast path for gets of a single key, which are the most common.
            let count = if keys.len() <= 16 { 1 } else { memchr::memchr_iter(b' ', keys).count() };
            for number in (self.gets as usize..).take(count) {
                output.extend_from_slice(&self.values[number % self.values.len()]);
            }
            output.extend_from_slice(b"END\r\n");
            self.gets += count as u64;
        } else if line.starts_with(b"set ") {
            return data_bytes(line).saturating_add(2);
        } else if line == b"stats\r" {
            let Floor { gets, sets, .. } = self;
            write!(output, "STAT cmd_get {gets}\r\nSTAT cmd_set {sets}\r\n")
                .expect("writing to a Vec can't fail");
            output.extend_from_slice(b"STAT get_misses 0\r\nEND\r\n");
        } else {
            output.extend_from_slice(b"ERROR\r\n");
        }
        0
    }
}

impl StreamHandler for Floor {
    fn handle_bytes(&mut self, connection: usize, bytes: &[u8], output: &mut Vec<u8>) {
        let rest = match self.partial_requests.remove(&connection) {
            None => self.reply_to_all(0, bytes, output),
            Some(PartialRequest::Value(missing)) => self.reply_to_all(missing, bytes, output),
            Some(PartialRequest::Line(start)) => {
                self.reply_to_all(0, &[&start, bytes].concat(), output)
            }
        };
        if let Some(rest) = rest {
            self.partial_requests.insert(connection, rest);
        }
    }

    fn handle_close(&mut self, connection: usize, _error: Option<io::Error>) {
        self.partial_requests.remove(&connection);
    }
}

/// The last number in the line of a set; 0 if there is none.
fn data_bytes(line: &[u8]) -> usize {
    let line = line.strip_suffix(b"\r").unwrap_or(line);
    let digits = line.rsplit(|byte| *byte == b' ').next().unwrap_or_default();
    std::str::from_utf8(digits).ok().and_then(|digits| digits.parse().ok()).unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replies_do_not_depend_on_fragments() {
        let input = b"get key:0000000001\r\nset key:0000000001 0 0 5\r\na\r\nbc\r\n\
                      get key:0000000001 key:0000000002\r\nx\r\nstats\r\n";
        let value = "VALUE key:0000000000 0 3\r\nvvv\r\n";
        let stats = "STAT cmd_get 3\r\nSTAT cmd_set 1\r\nSTAT get_misses 0\r\nEND\r\n";
        let expected = format!("{value}END\r\nSTORED\r\n{value}{value}END\r\nERROR\r\n{stats}");
        for fragment in 1..=input.len() {
            let mut floor = Floor::new(&[3]);
            let mut output = Vec::new();
            for part in input.chunks(fragment) {
                floor.handle_bytes(0, part, &mut output);
            }
            assert_eq!(String::from_utf8(output).unwrap(), expected, "fragments of {fragment}");
            assert!(floor.partial_requests.is_empty());
            assert_eq!(floor.stored_bytes, 7);
        }
    }
}
