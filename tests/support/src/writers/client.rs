//! A blocking client that sends the operations of a ledger to a node, and converts the replies to
//! outcomes. It can also list all records of the node.

use std::collections::BTreeMap;
use std::io::{self, Write};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use super::ledger::ClientOperation::{
    Add, Append, Cas, Delete, Flush, Incr, Read, Replace, Set, Touch,
};
use super::ledger::{ClientOperation, OperationOutcome, Reply};
use super::records::{FetchedRecord, identify, key, render};
use crate::error::KitError;
use crate::server::{Connection, ServerAddress};

/// Longer than any node is suspended.
pub const REPLY_TIME_MAX: Duration = Duration::from_secs(8);

/// A client connection to one node.
pub struct OperationClient {
    connection: Connection,
    /// The CAS unique of the last record that it has received.
    pub(super) unique: u64,
}

/// A record in the output of `metadump`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RecordMetadata {
    /// The expiry.
    pub expires: String,
    /// The version.
    pub cas: String,
}

impl OperationClient {
    /// Connects. A reply that takes longer than [`REPLY_TIME_MAX`] is an error.
    pub fn connect(target: &ServerAddress) -> Result<OperationClient, KitError> {
        OperationClient::connect_with(target, REPLY_TIME_MAX)
    }

    /// Like [`OperationClient::connect`], with another timeout.
    pub fn connect_with(target: &ServerAddress, timeout: Duration) -> Result<Self, KitError> {
        let connection = Connection::open(target)?;
        connection.set_timeouts(timeout);
        Ok(OperationClient { connection, unique: 0 })
    }

    /// Sends `bytes`.
    pub fn send(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.connection.try_send(bytes)
    }

    /// Sends one operation on key `number`, and receives its reply.
    pub fn exchange(
        &mut self,
        number: u32,
        operation: ClientOperation,
    ) -> Result<OperationOutcome, KitError> {
        let mut request = Vec::new();
        append(&mut request, number, operation);
        let reply = self.send(&request).and_then(|()| self.receive(number, operation));
        reply.map_err(KitError::disconnected)?.map_err(KitError::Violation)
    }

    /// Receives the reply to `operation` on key `number`. The inner error is an unexpected reply.
    pub fn receive(
        &mut self,
        number: u32,
        operation: ClientOperation,
    ) -> io::Result<Result<OperationOutcome, String>> {
        let line = self.connection.try_receive_line()?;
        if let Some(error) = line.strip_prefix("SERVER_ERROR ")
            && let Some((_, outcome)) = ERRORS.iter().find(|(begin, _)| error.starts_with(begin))
        {
            return Ok(Ok(*outcome));
        }
        let reply = match (operation, line.as_str()) {
            (Set(..) | Add(..) | Replace(..) | Cas(..) | Append(_), "STORED")
            | (Delete, "DELETED")
            | (Touch(_), "TOUCHED")
            | (Flush, "OK") => Ok(Reply::Done),
            (Delete | Touch(_) | Incr(_) | Cas(..), "NOT_FOUND")
            | (Replace(..) | Append(_), "NOT_STORED") => Ok(Reply::NotFound),
            (Add(..), "NOT_STORED") | (Cas(..), "EXISTS") => Ok(Reply::Exists),
            (Incr(_), digits) if digits.parse::<u64>().is_ok() => {
                Ok(Reply::Number(digits.parse().expect("the guard has parsed the digits")))
            }
            (Read, _) => match self.receive_record(&line)? {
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
    ) -> Result<bool, KitError> {
        self.execute_all(&operations.iter().map(|it| (number, *it)).collect::<Vec<_>>())
    }

    /// Like [`OperationClient::execute`], for operations on several keys.
    pub fn execute_all(&mut self, all: &[(u32, ClientOperation)]) -> Result<bool, KitError> {
        let mut are_acked = true;
        for batch in all.chunks(BATCH) {
            let mut requests = Vec::new();
            batch.iter().for_each(|(number, operation)| append(&mut requests, *number, *operation));
            self.send(&requests).map_err(KitError::disconnected)?;
            for (number, operation) in batch {
                let outcome = self.receive(*number, *operation).map_err(KitError::disconnected)?;
                are_acked &=
                    matches!(outcome.map_err(KitError::Violation)?, OperationOutcome::Acked(..));
            }
        }
        Ok(are_acked)
    }

    /// Reads the keys with these numbers.
    pub fn read(
        &mut self,
        numbers: impl Iterator<Item = u32>,
    ) -> Result<Vec<(u32, Option<FetchedRecord>)>, KitError> {
        let numbers: Vec<u32> = numbers.collect();
        let mut seen = Vec::with_capacity(numbers.len());
        for numbers in numbers.chunks(BATCH) {
            let mut requests = Vec::new();
            numbers.iter().for_each(|number| append(&mut requests, *number, ClientOperation::Read));
            self.send(&requests).map_err(KitError::disconnected)?;
            for number in numbers {
                let record =
                    self.connection.try_receive_line().and_then(|line| self.receive_record(&line));
                let observed =
                    record.map_err(KitError::disconnected)?.map_err(KitError::Violation)?;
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
            let line = self.connection.try_receive_line()?;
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
    pub fn stat(&mut self, name: &str) -> Result<u64, KitError> {
        self.send(b"stats\r\n").map_err(KitError::disconnected)?;
        let stats =
            String::from_utf8_lossy(&self.connection.receive_until(b"END\r\n")).into_owned();
        let prefix = format!("STAT {name} ");
        let number = stats.lines().find_map(|line| line.strip_prefix(&prefix)?.parse().ok());
        number.ok_or_else(|| KitError::Failed(format!("no {name} in stats")))
    }

    /// Receives the rest of a reply to `mg` that starts with `line`. The inner error is an
    /// unexpected reply.
    fn receive_record(&mut self, line: &str) -> io::Result<Result<Option<FetchedRecord>, String>> {
        if line == "EN" {
            return Ok(Ok(None));
        }
        let invalid = || format!("unexpected reply to mg: {line:?}");
        let words: Vec<&str> = line.split(' ').collect();
        let ["VA", bytes, flags, left, unique] = words[..] else { return Ok(Err(invalid())) };
        let number = |word: &str, mark: &str| word.strip_prefix(mark)?.parse::<i64>().ok();
        let (Some(bytes), Some(flags), Some(left)) =
            (number(bytes, ""), number(flags, "f"), number(left, "t"))
        else {
            return Ok(Err(invalid()));
        };
        let Ok(unique) = unique.trim_start_matches('c').parse() else { return Ok(Err(invalid())) };
        self.unique = unique;
        let value = self.connection.try_receive_value(bytes as usize)?;
        let expires = if left < 0 { 0 } else { unix_millis() / 1000 + left as u64 };
        Ok(Ok(Some(FetchedRecord { value, flags: flags as u32, expires })))
    }
}

/// Appends the request for `operation` on key `number`.
pub fn append(out: &mut Vec<u8>, number: u32, operation: ClientOperation) {
    let key = key(number);
    let mut store = |command: &str, stored, expires, rest: &str| {
        let (value, flags) = render(number, stored);
        write!(out, "{command} {key} {flags} {expires} {}{rest}\r\n", value.len())?;
        out.write_all(&value).and_then(|()| out.write_all(b"\r\n"))
    };
    let written = match operation {
        Set(stored, expires) => store("set", stored, expires, ""),
        Add(stored, expires) => store("add", stored, expires, ""),
        Replace(stored, expires) => store("replace", stored, expires, ""),
        Cas(stored, expires, (_, unique)) => store("cas", stored, expires, &format!(" {unique}")),
        Append(digit) => write!(out, "append {key} 0 0 1\r\n{digit}\r\n"),
        Delete => write!(out, "delete {key}\r\n"),
        Touch(expires) => write!(out, "touch {key} {expires}\r\n"),
        Incr(by) => write!(out, "incr {key} {by}\r\n"),
        Flush => write!(out, "flush_all\r\n"),
        Read => write!(out, "mg {key} v f t c\r\n"),
    };
    written.expect("writing to a Vec can't fail");
}

/// The wall clock in Unix milliseconds, from which nodes derive their versions.
pub fn unix_millis() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |since| since.as_millis() as u64)
}

/// The prefixes of the errors that a node returns when it is full, or when a disk or another
/// node fails, and the outcome that each one implies.
const ERRORS: [(&str, OperationOutcome); 8] = [
    ("out of memory", OperationOutcome::NoMemory),
    ("write in doubt: done here", OperationOutcome::InDoubt),
    ("write in doubt", OperationOutcome::Unanswered),
    ("not enough replicas", OperationOutcome::Refused),
    ("this node is a replica", OperationOutcome::Refused),
    ("no node of the cluster serves this key", OperationOutcome::Refused),
    ("the disk with this record is not responding", OperationOutcome::Refused),
    // Only reads get this error.
    ("the node that serves this key does not reply", OperationOutcome::Refused),
];
/// Number of keys in one batch. The requests fit the buffers of the sockets, so that neither side
/// blocks the other.
const BATCH: usize = 200;
