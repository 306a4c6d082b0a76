//! A blocking client that sends the operations of a ledger to a node, and converts the replies to
//! outcomes. It can also list all records of the node.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, BufRead, BufReader, Read, Write};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use rustix::net::sockopt;

use super::ledger::{ClientOperation, OperationOutcome, Reply};
use super::records::{FetchedRecord, identify, key, render};
use crate::error::BenchError;
use crate::target::ServerAddress;

/// A client connection to one node.
pub struct OperationClient {
    stream: BufReader<File>,
}

/// A record in the output of `metadump`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RecordMetadata {
    expires: String,
    /// The version.
    cas: String,
}

impl OperationClient {
    /// Connects. A reply that takes longer than `timeout` is an error.
    pub fn connect(
        target: &ServerAddress,
        timeout: Duration,
    ) -> Result<OperationClient, BenchError> {
        let socket = target.connect()?;
        sockopt::set_socket_timeout(&socket, sockopt::Timeout::Recv, Some(timeout))
            .map_err(BenchError::os_error("cannot set the timeout of a socket"))?;
        Ok(OperationClient { stream: BufReader::with_capacity(BUFFER_BYTES, File::from(socket)) })
    }

    /// Sends `bytes`.
    pub fn send(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.stream.get_mut().write_all(bytes)
    }

    /// Receives the reply to `operation` on key `number`. The inner error is an unexpected reply.
    pub fn receive(
        &mut self,
        number: u32,
        operation: ClientOperation,
    ) -> io::Result<Result<OperationOutcome, String>> {
        let line = self.line()?;
        if let Some(error) = line.strip_prefix("SERVER_ERROR ")
            && let Some((_, outcome)) = ERRORS.iter().find(|(begin, _)| error.starts_with(begin))
        {
            return Ok(Ok(*outcome));
        }
        let reply = match (operation, line.as_str()) {
            (ClientOperation::Set(..), "STORED")
            | (ClientOperation::Delete, "DELETED")
            | (ClientOperation::Touch(_), "TOUCHED")
            | (ClientOperation::Flush, "OK") => Ok(Reply::Done),
            (
                ClientOperation::Delete | ClientOperation::Touch(_) | ClientOperation::Incr(_),
                "NOT_FOUND",
            ) => Ok(Reply::NotFound),
            (ClientOperation::Incr(_), digits) if digits.parse::<u64>().is_ok() => {
                Ok(Reply::Number(digits.parse().expect("the guard has parsed the digits")))
            }
            (ClientOperation::Read, _) => match self.receive_record(&line)? {
                Ok(observed) => identify(number, observed.as_ref()).map(Reply::Read),
                Err(invalid) => Err(invalid),
            },
            _ => Err(format!("unexpected reply to {operation:?} of {}: {line:?}", key(number))),
        };
        Ok(reply.map(|reply| OperationOutcome::Acked(reply, unix_millis())))
    }

    /// Executes operations on key `number`. Returns whether the node has acknowledged all of them.
    pub fn execute(
        &mut self,
        number: u32,
        operations: &[ClientOperation],
    ) -> Result<bool, BenchError> {
        self.execute_all(&operations.iter().map(|it| (number, *it)).collect::<Vec<_>>())
    }

    /// Like [`OperationClient::execute`], for operations on several keys.
    pub fn execute_all(&mut self, all: &[(u32, ClientOperation)]) -> Result<bool, BenchError> {
        let disconnected = |source| BenchError::Disconnected { source: Some(source) };
        let mut are_acked = true;
        for batch in all.chunks(BATCH) {
            let mut requests = Vec::new();
            batch.iter().for_each(|(number, operation)| append(&mut requests, *number, *operation));
            self.send(&requests).map_err(disconnected)?;
            for (number, operation) in batch {
                let outcome = self.receive(*number, *operation).map_err(disconnected)?;
                are_acked &=
                    matches!(outcome.map_err(BenchError::Violation)?, OperationOutcome::Acked(..));
            }
        }
        Ok(are_acked)
    }

    /// Reads the keys with these numbers.
    pub fn read(
        &mut self,
        numbers: impl Iterator<Item = u32>,
    ) -> io::Result<Vec<(u32, Option<FetchedRecord>)>> {
        let numbers: Vec<u32> = numbers.collect();
        let mut seen = Vec::with_capacity(numbers.len());
        for numbers in numbers.chunks(BATCH) {
            let mut requests = Vec::new();
            numbers.iter().for_each(|number| append(&mut requests, *number, ClientOperation::Read));
            self.send(&requests)?;
            for number in numbers {
                let line = self.line()?;
                let observed = self.receive_record(&line)?.map_err(io::Error::other)?;
                seen.push((*number, observed));
            }
        }
        Ok(seen)
    }

    /// Lists all keys with their metadata.
    pub fn list(&mut self) -> io::Result<BTreeMap<String, RecordMetadata>> {
        self.send(b"lru_crawler metadump hash\r\n")?;
        let mut listed = BTreeMap::new();
        loop {
            let line = self.line()?;
            match line.as_str() {
                "END" => return Ok(listed),
                "OK" => continue,
                _ => {}
            }
            let field = |name: &str| {
                let found =
                    line.split(' ').find_map(|field| field.strip_prefix(name)?.strip_prefix('='));
                found
                    .map(str::to_string)
                    .ok_or_else(|| io::Error::other(format!("no {name} in {line:?}")))
            };
            listed.insert(
                field("key")?,
                RecordMetadata { expires: field("exp")?, cas: field("cas")? },
            );
        }
    }

    /// The numeric statistic `name` from `stats`.
    pub fn stat(&mut self, name: &str) -> io::Result<u64> {
        self.send(b"stats\r\n")?;
        let mut number = None;
        loop {
            let line = self.line()?;
            match line.split(' ').collect::<Vec<_>>()[..] {
                ["END"] => {
                    return number.ok_or_else(|| io::Error::other(format!("no {name} in stats")));
                }
                ["STAT", stat, value] if stat == name => number = value.parse().ok(),
                _ => {}
            }
        }
    }

    /// Receives the rest of a reply to `mg` that starts with `line`. The inner error is an
    /// unexpected reply.
    fn receive_record(&mut self, line: &str) -> io::Result<Result<Option<FetchedRecord>, String>> {
        if line == "EN" {
            return Ok(Ok(None));
        }
        let invalid = || format!("unexpected reply to mg: {line:?}");
        let words: Vec<&str> = line.split(' ').collect();
        let ["VA", bytes, flags, left] = words[..] else { return Ok(Err(invalid())) };
        let number = |word: &str, mark: &str| word.strip_prefix(mark)?.parse::<i64>().ok();
        let (Some(bytes), Some(flags), Some(left)) =
            (number(bytes, ""), number(flags, "f"), number(left, "t"))
        else {
            return Ok(Err(invalid()));
        };
        let mut value = vec![0; bytes as usize + 2];
        self.stream.read_exact(&mut value)?;
        value.truncate(bytes as usize);
        let expires = if left < 0 { 0 } else { unix_millis() / 1000 + left as u64 };
        Ok(Ok(Some(FetchedRecord { value, flags: flags as u32, expires })))
    }

    fn line(&mut self) -> io::Result<String> {
        let mut line = String::new();
        self.stream.read_line(&mut line)?;
        // As in memcached, the lines of a dump end without a carriage return.
        let line = line.strip_suffix('\n').ok_or(io::ErrorKind::UnexpectedEof)?;
        Ok(line.strip_suffix('\r').unwrap_or(line).to_string())
    }
}

/// Appends the request for `operation` on key `number`.
pub fn append(out: &mut Vec<u8>, number: u32, operation: ClientOperation) {
    let key = key(number);
    let written = match operation {
        ClientOperation::Set(stored, expires) => {
            let (value, flags) = render(number, stored);
            let head = write!(out, "set {key} {flags} {expires} {}\r\n", value.len());
            out.extend_from_slice(&value);
            head.and_then(|()| out.write_all(b"\r\n"))
        }
        ClientOperation::Delete => write!(out, "delete {key}\r\n"),
        ClientOperation::Touch(expires) => write!(out, "touch {key} {expires}\r\n"),
        ClientOperation::Incr(by) => write!(out, "incr {key} {by}\r\n"),
        ClientOperation::Flush => write!(out, "flush_all\r\n"),
        ClientOperation::Read => write!(out, "mg {key} v f t\r\n"),
    };
    written.expect("writing to a Vec can't fail");
}

/// The wall clock in Unix milliseconds, from which nodes derive their versions.
pub fn unix_millis() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |since| since.as_millis() as u64)
}

/// The prefixes of the errors that a node returns when other nodes fail, and the outcome that each
/// one implies.
const ERRORS: [(&str, OperationOutcome); 6] = [
    ("write in doubt: done here", OperationOutcome::InDoubt),
    ("write in doubt", OperationOutcome::Unanswered),
    ("not enough replicas", OperationOutcome::Refused),
    ("this node is a replica", OperationOutcome::Refused),
    ("no node of the cluster serves this key", OperationOutcome::Refused),
    // Only reads get this error.
    ("the node that serves this key does not reply", OperationOutcome::Refused),
];
const BUFFER_BYTES: usize = 64 << 10;
/// Number of keys in one batch. The requests fit the buffers of the sockets, so that neither side
/// blocks the other.
const BATCH: usize = 200;
