//! A blocking client that sends a batch of requests and then reads all replies. It prepares and
//! inspects a server's contents; `driver.rs` has the client that measures speed.

use std::collections::HashMap;
use std::fs::File;
use std::io::{Read, Write};
use std::time::Duration;

use ringcache_test_support::server::ServerAddress;
use rustix::net::sockopt;

use crate::error::BenchError;
use crate::reply::{MalformedReply, ReplyAssembler, ReplyPart};

/// A blocking connection that uses memcached's text protocol.
pub struct BlockingClient {
    stream: File,
    reader: ReplyAssembler,
    buffer: Vec<u8>,
}

impl BlockingClient {
    /// Connects to the server at `target`.
    pub fn connect(target: &ServerAddress) -> Result<BlockingClient, BenchError> {
        let socket = target.connect()?;
        sockopt::set_socket_timeout(&socket, sockopt::Timeout::Recv, Some(REPLY_TIME_MAX))
            .map_err(BenchError::os_error("cannot set the timeout of a socket"))?;
        Ok(BlockingClient {
            stream: File::from(socket),
            reader: ReplyAssembler::default(),
            buffer: vec![0; BUFFER_BYTES],
        })
    }

    /// Sends `requests`, and passes every part of the replies to `handle`, which returns true when
    /// a reply is complete. Returns after `replies` replies. Requests with long replies must come
    /// last. Otherwise, both sides may wait for the other to read.
    pub fn exchange(
        &mut self,
        requests: &[u8],
        mut replies: usize,
        mut handle: impl FnMut(ReplyPart<'_>) -> Result<bool, BenchError>,
    ) -> Result<(), BenchError> {
        let disconnected = |source| BenchError::Disconnected { source: Some(source) };
        self.stream.write_all(requests).map_err(disconnected)?;
        while replies > 0 {
            let received = self.stream.read(&mut self.buffer).map_err(disconnected)?;
            if received == 0 {
                return Err(BenchError::Disconnected { source: None });
            }
            self.reader.handle_bytes(&self.buffer[..received], |part| {
                let is_complete = handle(part).map_err(ExchangeError::Reply)?;
                replies =
                    replies.checked_sub(usize::from(is_complete)).ok_or(ExchangeError::Surplus)?;
                Ok::<(), ExchangeError>(())
            })?;
        }
        Ok(())
    }

    /// The server's `stats`.
    pub fn stats(&mut self) -> Result<HashMap<String, String>, BenchError> {
        let mut stats = HashMap::new();
        self.exchange(b"stats\r\n", 1, |part| {
            let ReplyPart::Line(line) = part else { return Err(unexpected_reply("stats", part)) };
            let line = String::from_utf8_lossy(line);
            if let Some((name, value)) =
                line.strip_prefix("STAT ").and_then(|rest| rest.split_once(' '))
            {
                stats.insert(name.to_string(), value.to_string());
            }
            Ok(line == "END")
        })?;
        Ok(stats)
    }

    /// One number of the server's `stats`.
    pub fn stat(&mut self, name: &'static str) -> Result<u64, BenchError> {
        let text = self.stats()?.remove(name).unwrap_or_default();
        text.parse().map_err(|_| BenchError::UnexpectedReply {
            request: "stats",
            reply: format!("{name} is {text:?}"),
        })
    }
}

/// Appends `set KEY 0 TTL BYTES` and its value.
pub fn append_set(out: &mut Vec<u8>, key: &[u8], ttl_seconds: u32, value: &[u8]) {
    out.extend_from_slice(b"set ");
    out.extend_from_slice(key);
    write!(out, " 0 {ttl_seconds} {}\r\n", value.len()).expect("writing to a Vec can't fail");
    out.extend_from_slice(value);
    out.extend_from_slice(b"\r\n");
}

/// The error for a part that is not a valid reply to `request`.
pub fn unexpected_reply(request: &'static str, part: ReplyPart<'_>) -> BenchError {
    let reply = match part {
        ReplyPart::Line(line) => line.escape_ascii().to_string(),
        ReplyPart::Value { key, data } => {
            format!("value of {}, {} bytes", key.escape_ascii(), data.len())
        }
    };
    BenchError::UnexpectedReply { request, reply }
}

/// Why an exchange was aborted.
enum ExchangeError {
    MalformedReply,
    Surplus,
    Reply(BenchError),
}

impl From<MalformedReply> for ExchangeError {
    fn from(_: MalformedReply) -> ExchangeError {
        ExchangeError::MalformedReply
    }
}

impl From<ExchangeError> for BenchError {
    fn from(error: ExchangeError) -> BenchError {
        let reply = match error {
            ExchangeError::Reply(error) => return error,
            ExchangeError::MalformedReply => "bytes that are not a reply",
            ExchangeError::Surplus => "more replies than requests",
        };
        BenchError::UnexpectedReply { request: "a batch", reply: reply.to_string() }
    }
}

/// A server that does not reply within this time has failed.
const REPLY_TIME_MAX: Duration = Duration::from_secs(10);
const BUFFER_BYTES: usize = 256 << 10;

#[cfg(test)]
mod tests {
    use std::net::TcpListener;

    use super::*;

    /// A server that sends `reply` to any request, and then closes the connection.
    fn client_of_fake_server(reply: &'static [u8]) -> BlockingClient {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let target = ServerAddress::Tcp(listener.local_addr().unwrap());
        std::thread::spawn(move || {
            let (mut stream, _) = listener.accept().unwrap();
            let _ = stream.read(&mut [0; 100]);
            stream.write_all(reply).unwrap();
        });
        BlockingClient::connect(&target).unwrap()
    }

    #[test]
    fn stats_are_read() {
        let mut client = client_of_fake_server(b"STAT pid 7\r\nSTAT version 1.6.45 x\r\nEND\r\n");
        let stats = client.stats().unwrap();
        assert_eq!((stats["pid"].as_str(), stats["version"].as_str()), ("7", "1.6.45 x"));
    }

    #[test]
    fn unexpected_replies_are_errors() {
        let exchange = |reply| {
            client_of_fake_server(reply)
                .exchange(b"get a\r\n", 1, |part| Ok(part == ReplyPart::Line(b"END")))
        };
        assert!(exchange(b"END\r\n").is_ok());
        assert!(matches!(exchange(b"EN"), Err(BenchError::Disconnected { .. })));
        assert!(matches!(exchange(b"END\r\nEND\r\n"), Err(BenchError::UnexpectedReply { .. })));
        assert!(matches!(exchange(b"\n"), Err(BenchError::UnexpectedReply { .. })));
        assert!(matches!(
            client_of_fake_server(b"END\r\n").stat("pid"),
            Err(BenchError::UnexpectedReply { .. })
        ));
    }
}
