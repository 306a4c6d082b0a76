//! `ringbench floor`: the minimum cost of a server on io_uring. It has the same ring and the same
//! system calls as a real server, but no engine: every key has the same value, and sets are
//! discarded. So its cost is that of the sockets.

use std::collections::HashMap;
use std::io::{self, Write};
use std::net::TcpListener;
use std::time::Duration;

use clap::Args;
use ringcache_uring::client_ring::{ClientRing, StreamHandler, TurnWait};

use crate::error::BenchError;
use crate::report;

/// Options of `ringbench floor`.
#[derive(Args, Debug)]
pub struct FloorArgs {
    /// Port on 127.0.0.1; 0 for any free one. The address is printed
    #[arg(long)]
    port: u16,
    /// Length of the value that every key has, in bytes
    #[arg(long, default_value_t = 100, value_parser = clap::value_parser!(u32).range(0..=1 << 20))]
    value_bytes: u32,
}

/// Serves until killed.
pub fn run(args: &FloorArgs) -> Result<(), BenchError> {
    let listener = TcpListener::bind(("127.0.0.1", args.port))
        .map_err(BenchError::os_error("cannot listen"))?;
    let address = listener.local_addr().map_err(BenchError::os_error("cannot listen"))?;
    report::print(&format!("floor on {address}"))?;
    serve(listener, args.value_bytes as usize)
}

/// Serves all connections of `listener`. Returns only if the ring fails.
pub fn serve(listener: TcpListener, value_bytes: usize) -> Result<(), BenchError> {
    let mut ring = ClientRing::new(64).map_err(BenchError::os_error("cannot set up io_uring"))?;
    ring.listen(listener.into()).map_err(BenchError::os_error("cannot accept"))?;
    let mut floor = Floor::new(value_bytes);
    loop {
        ring.turn(TurnWait::AtMost(Duration::from_secs(3600)), &mut floor)
            .map_err(BenchError::os_error("the ring failed"))?;
    }
}

struct Floor {
    /// The part of a reply for one key.
    value: Vec<u8>,
    /// Incomplete requests by connection. Most connections have none.
    partial_requests: HashMap<usize, Vec<u8>>,
}

impl Floor {
    fn new(value_bytes: usize) -> Floor {
        let mut value = Vec::new();
        write!(value, "VALUE key:0000000000 0 {value_bytes}\r\n")
            .expect("writing to a Vec can't fail");
        value.resize(value.len() + value_bytes, b'v');
        value.extend_from_slice(b"\r\n");
        Floor { value, partial_requests: HashMap::new() }
    }

    /// Replies to all complete requests. Returns the number of bytes consumed.
    fn reply_to_all(&self, bytes: &[u8], output: &mut Vec<u8>) -> usize {
        let mut consumed = 0;
        while let Some(end) = memchr::memchr(b'\n', &bytes[consumed..]) {
            let line = &bytes[consumed..consumed + end];
            let mut next = consumed + end + 1;
            if let Some(keys) = line.strip_prefix(b"get") {
                // Fast path for gets of a single key, which are the most common.
                let count =
                    if keys.len() <= 16 { 1 } else { memchr::memchr_iter(b' ', keys).count() };
                for _ in 0..count {
                    output.extend_from_slice(&self.value);
                }
                output.extend_from_slice(b"END\r\n");
            } else if line.starts_with(b"set ") {
                next += data_bytes(line) + 2;
                if next > bytes.len() {
                    return consumed;
                }
                output.extend_from_slice(b"STORED\r\n");
            } else {
                output.extend_from_slice(b"ERROR\r\n");
            }
            consumed = next;
        }
        consumed
    }
}

impl StreamHandler for Floor {
    fn handle_bytes(&mut self, connection: usize, bytes: &[u8], output: &mut Vec<u8>) {
        let partial = self.partial_requests.remove(&connection);
        let Some(mut rest) = partial else {
            let consumed = self.reply_to_all(bytes, output);
            if consumed < bytes.len() {
                self.partial_requests.insert(connection, bytes[consumed..].to_vec());
            }
            return;
        };
        rest.extend_from_slice(bytes);
        let consumed = self.reply_to_all(&rest, output);
        rest.drain(..consumed);
        if !rest.is_empty() {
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
    std::str::from_utf8(digits).ok().and_then(|digits| digits.parse::<u32>().ok()).unwrap_or(0)
        as usize
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replies_do_not_depend_on_fragments() {
        let input = b"get key:0000000001\r\nset key:0000000001 0 0 5\r\na\r\nbc\r\n\
                      get key:0000000001 key:0000000002\r\nx\r\n";
        let value = "VALUE key:0000000000 0 3\r\nvvv\r\n";
        let expected = format!("{value}END\r\nSTORED\r\n{value}{value}END\r\nERROR\r\n");
        for fragment in 1..=input.len() {
            let mut floor = Floor::new(3);
            let mut output = Vec::new();
            for part in input.chunks(fragment) {
                floor.handle_bytes(0, part, &mut output);
            }
            assert_eq!(String::from_utf8(output).unwrap(), expected, "fragments of {fragment}");
            assert!(floor.partial_requests.is_empty());
        }
    }
}
