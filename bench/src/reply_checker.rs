//! Matches the replies on a connection with its requests in flight, checks them, and counts the
//! results.

use std::collections::VecDeque;

use crate::encoder::{ExpectedReply, value_key};
use crate::error::BenchError;
use crate::figures::Figures;
use crate::mix::Operation;
use crate::reply::{MalformedReply, ReplyAssembler, ReplyPart, Syntax};
use crate::values::{Sizes, is_value_of};

/// The requests in flight on one connection.
#[derive(Default)]
pub struct LoadConnection {
    /// Requests in flight, oldest first.
    pub pending: VecDeque<PendingRequest>,
    /// Keys of the pending gets whose values have not arrived yet. Only used if values are
    /// verified.
    pub requested_keys: VecDeque<u32>,
    reader: ReplyAssembler,
    /// Bytes received of the first pending reply (blind reading).
    received: u64,
}

impl LoadConnection {
    /// A connection without requests. Its replies have this syntax.
    pub fn new(syntax: Syntax) -> LoadConnection {
        LoadConnection { reader: ReplyAssembler::new(syntax), ..LoadConnection::default() }
    }
}

/// A request in flight.
pub struct PendingRequest {
    expected: ExpectedReply,
    since_ns: u64,
    /// Keys that were answered, with a value or a miss.
    answered: u32,
    /// Keys of this request that are still in `requested_keys`.
    unseen: u32,
}

impl PendingRequest {
    /// A request that was just sent. Its latency counts from `since_ns`.
    pub fn new(expected: ExpectedReply, since_ns: u64) -> PendingRequest {
        let unseen = if expected.operation == Operation::Get { expected.keys } else { 0 };
        PendingRequest { expected, since_ns, answered: 0, unseen }
    }
}

/// Checks the replies of one load thread, and counts the results.
pub struct ReplyChecker {
    /// The counts since the last [`ReplyChecker::take`].
    pub figures: Figures,
    /// The length of every key's value; `None` if values are not verified.
    verified: Option<Sizes>,
    scratch: Vec<u8>,
}

impl ReplyChecker {
    /// Starts at zero. With `verified`, every value is compared with the expected one, including
    /// its length.
    pub fn new(verified: Option<Sizes>) -> ReplyChecker {
        ReplyChecker { figures: Figures::new(), verified, scratch: Vec::new() }
    }

    /// Returns the counts and starts again at zero.
    pub fn take(&mut self) -> Figures {
        std::mem::replace(&mut self.figures, Figures::new())
    }

    /// Counts replies only by their length, as if every key existed.
    pub fn handle_blind(
        &mut self,
        connection: &mut LoadConnection,
        bytes: &[u8],
        now_ns: u64,
    ) -> Result<(), BenchError> {
        connection.received += bytes.len() as u64;
        while let Some(first) = connection.pending.front() {
            let reply_bytes = first.expected.reply_bytes;
            if connection.received < reply_bytes {
                return Ok(());
            }
            connection.received -= reply_bytes;
            self.figures.value_bytes += reply_bytes;
            if first.expected.operation != Operation::Set {
                self.figures.hits += u64::from(first.expected.keys);
            }
            self.complete(&mut connection.pending, now_ns);
        }
        if connection.received == 0 { Ok(()) } else { Err(unexpected_reply(None, bytes)) }
    }

    /// Parses, checks and counts replies.
    pub fn handle_replies(
        &mut self,
        connection: &mut LoadConnection,
        bytes: &[u8],
        now_ns: u64,
    ) -> Result<(), BenchError> {
        let LoadConnection { pending, requested_keys, reader, .. } = connection;
        let checked = reader.handle_bytes(bytes, |part| {
            let Some(first) = pending.front_mut() else {
                return Err(unexpected_reply(None, text_of(part)).into());
            };
            let is_complete = match part {
                ReplyPart::Value { key, data } => {
                    self.check_value(first, requested_keys, key, data)?
                }
                ReplyPart::Line(line) => self.check_line(first, requested_keys, line)?,
            };
            if is_complete {
                if self.verified.is_some() {
                    requested_keys.drain(..first.unseen as usize);
                }
                self.complete(pending, now_ns);
            }
            Ok(())
        });
        checked.map_err(|error| match error {
            CheckError::MalformedReply => unexpected_reply(connection.pending.front(), bytes),
            CheckError::Failed(error) => error,
        })
    }

    /// Counts a value. Returns true if it ends the reply.
    fn check_value(
        &mut self,
        request: &mut PendingRequest,
        requested_keys: &mut VecDeque<u32>,
        key: &[u8],
        data: &[u8],
    ) -> Result<bool, BenchError> {
        if request.expected.operation != Operation::Get || request.answered == request.expected.keys
        {
            return Err(unexpected_reply(Some(request), data));
        }
        request.answered += 1;
        self.figures.hits += 1;
        self.figures.value_bytes += data.len() as u64;
        if self.verified.is_some() {
            self.verify(request, requested_keys, key, data);
        }
        Ok(request.expected.has_part_per_key && request.answered == request.expected.keys)
    }

    /// Counts a reply line as a hit, miss or error. Returns true if it ends the reply.
    fn check_line(
        &mut self,
        request: &mut PendingRequest,
        requested_keys: &mut VecDeque<u32>,
        line: &[u8],
    ) -> Result<bool, BenchError> {
        use Operation::{Decr, Delete, Get, Incr, Set, Touch};
        let figures = &mut self.figures;
        match (request.expected.operation, line) {
            (Get, b"END" | b"MN") => {
                figures.misses += u64::from(request.expected.keys - request.answered)
            }
            (Get, b"EN" | b"$-1") if request.expected.has_part_per_key => {
                figures.misses += 1;
                request.answered += 1;
                if self.verified.is_some() {
                    requested_keys.pop_front();
                    request.unseen -= 1;
                }
                return Ok(request.answered == request.expected.keys);
            }
            // The first line of Redis's reply to a get of many keys.
            (Get, [b'*', ..]) if request.expected.has_part_per_key => return Ok(false),
            (Set, b"STORED" | b"HD" | b"+OK") => {}
            (Delete, b"DELETED" | b"HD" | b":1") | (Touch, b"TOUCHED" | b"HD" | b":1") => {
                figures.hits += 1
            }
            (Delete, b"NOT_FOUND" | b"NF" | b":0") | (Touch, b"NOT_FOUND" | b"EN" | b":0") => {
                figures.misses += 1;
            }
            (Incr | Decr, b"NOT_FOUND" | b"NF") => figures.misses += 1,
            (Incr | Decr, b"HD") => figures.hits += 1,
            (Incr | Decr, number) if is_number(number) => figures.hits += 1,
            (Set, b"NOT_STORED" | b"NS") => self.count_error(line),
            _ if is_error(line) => self.count_error(line),
            _ => return Err(unexpected_reply(Some(request), line)),
        }
        Ok(true)
    }

    fn count_error(&mut self, line: &[u8]) {
        self.figures.errors += 1;
        if self.figures.first_error.is_empty() {
            self.figures.first_error = excerpt(line);
        }
    }

    /// Checks a value. Keys are answered in the order of the request, and skipped ones are misses.
    /// Redis does not return keys, so its value belongs to the next key.
    fn verify(
        &mut self,
        request: &mut PendingRequest,
        requested_keys: &mut VecDeque<u32>,
        key: &[u8],
        data: &[u8],
    ) {
        let sizes = self.verified.as_ref().expect("values are verified");
        while request.unseen > 0 {
            request.unseen -= 1;
            let number =
                requested_keys.pop_front().expect("unseen counts the keys of this request");
            if key.is_empty() || value_key(number) == key {
                let is_right =
                    data.len() == sizes.of(number) && is_value_of(number, data, &mut self.scratch);
                if !is_right {
                    self.wrong(&value_key(number), data, "has the wrong value");
                }
                return;
            }
        }
        self.wrong(key, data, "was not requested, but returned with");
    }

    fn wrong(&mut self, key: &[u8], data: &[u8], problem: &str) {
        self.figures.wrong += 1;
        if self.figures.first_wrong.is_empty() {
            self.figures.first_wrong = format!("{} {problem} {}", excerpt(key), excerpt(data));
        }
    }

    fn complete(&mut self, pending: &mut VecDeque<PendingRequest>, now_ns: u64) {
        let done = pending.pop_front().expect("a request is in flight");
        self.figures.requests += 1;
        self.figures.keys += u64::from(done.expected.keys);
        self.figures.latency_ns.saturating_record(now_ns.saturating_sub(done.since_ns).max(1));
    }
}

/// Why reading replies stopped.
enum CheckError {
    MalformedReply,
    Failed(BenchError),
}

impl From<MalformedReply> for CheckError {
    fn from(_: MalformedReply) -> CheckError {
        CheckError::MalformedReply
    }
}

impl From<BenchError> for CheckError {
    fn from(error: BenchError) -> CheckError {
        CheckError::Failed(error)
    }
}

fn is_error(line: &[u8]) -> bool {
    line == b"ERROR"
        || [&b"CLIENT_ERROR"[..], b"SERVER_ERROR", b"-"].iter().any(|head| line.starts_with(head))
}

/// A counter's new value; Redis writes a colon before it.
fn is_number(line: &[u8]) -> bool {
    let digits = line.strip_prefix(b":").unwrap_or(line);
    !digits.is_empty() && digits.iter().all(u8::is_ascii_digit)
}

fn text_of<'a>(part: ReplyPart<'a>) -> &'a [u8] {
    match part {
        ReplyPart::Line(line) => line,
        ReplyPart::Value { data, .. } => data,
    }
}

fn unexpected_reply(request: Option<&PendingRequest>, bytes: &[u8]) -> BenchError {
    let request = request.map_or("nothing", |request| request.expected.operation.name());
    BenchError::UnexpectedReply { request, reply: excerpt(bytes) }
}

/// The first 60 bytes, escaped for printing.
fn excerpt(bytes: &[u8]) -> String {
    const EXCERPT_BYTES_MAX: usize = 60;
    bytes[..bytes.len().min(EXCERPT_BYTES_MAX)].escape_ascii().to_string()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::encoder::Encoder;
    use crate::workload::Workload;

    fn connection(requests: &[(Operation, u32)]) -> LoadConnection {
        let mut connection = LoadConnection::default();
        for (operation, keys) in requests {
            let expected = ExpectedReply {
                operation: *operation,
                keys: *keys,
                reply_bytes: 10,
                has_part_per_key: false,
            };
            connection.pending.push_back(PendingRequest::new(expected, 0));
        }
        connection
    }

    fn counts(checker: &ReplyChecker) -> [u64; 5] {
        let figures = &checker.figures;
        [figures.requests, figures.hits, figures.misses, figures.errors, figures.wrong]
    }

    #[test]
    fn replies_are_matched_with_requests_in_order() {
        let requests =
            [(Operation::Get, 3), (Operation::Set, 1), (Operation::Delete, 1), (Operation::Set, 1)];
        let mut connection = connection(&requests);
        let mut checker = ReplyChecker::new(None);
        let replies = b"VALUE a 0 1\r\nx\r\nVALUE b 0 1\r\ny\r\nEND\r\n\
                        STORED\r\nNOT_FOUND\r\nSERVER_ERROR full\r\n";
        checker.handle_replies(&mut connection, replies, 5).unwrap();
        assert_eq!(counts(&checker), [4, 2, 2, 1, 0]);
        assert_eq!(checker.figures.first_error, "SERVER_ERROR full");
        assert_eq!(checker.figures.latency_ns.max(), 5);
    }

    #[test]
    fn a_reply_to_another_request_stops_the_run() {
        for (operation, reply) in [
            (Operation::Get, &b"STORED\r\n"[..]),
            (Operation::Set, b"END\r\n"),
            (Operation::Set, b"VALUE a 0 1\r\nx\r\n"),
            (Operation::Get, b"VALUE a 0 1\r\nx\r\nVALUE a 0 1\r\nx\r\n"),
            (Operation::Get, b"garbage\n"),
            (Operation::Set, b"STORED\r\nSTORED\r\n"),
        ] {
            let mut connection = connection(&[(operation, 1)]);
            let checked = ReplyChecker::new(None).handle_replies(&mut connection, reply, 1);
            assert!(
                matches!(checked, Err(BenchError::UnexpectedReply { .. })),
                "{}",
                reply.escape_ascii()
            );
        }
    }

    #[test]
    fn verified_values_belong_to_their_keys() {
        let sizes = Sizes::fixed(40);
        let value = |key: u32| {
            let workload =
                Workload { sizes: sizes.clone(), keys: 10, verify: true, ..Workload::default() };
            let mut encoder = Encoder::in_order(&workload);
            let mut output = Vec::new();
            for _ in 0..=key {
                output.clear();
                encoder.encode(&mut output, &mut VecDeque::new());
            }
            output[output.len() - 42..output.len() - 2].to_vec()
        };
        let reply = |key: u32, value: &[u8]| {
            let mut reply = format!("VALUE key:{key:010} 0 40\r\n").into_bytes();
            reply.extend_from_slice(value);
            reply.extend_from_slice(b"\r\nEND\r\n");
            reply
        };
        let check = |keys: &[u32], reply: &[u8]| {
            let mut connection = connection(&[(Operation::Get, keys.len() as u32)]);
            connection.requested_keys.extend(keys);
            let mut checker = ReplyChecker::new(Some(sizes.clone()));
            checker.handle_replies(&mut connection, reply, 1).unwrap();
            assert!(connection.requested_keys.is_empty());
            counts(&checker)
        };
        assert_eq!(check(&[3, 4, 5], &reply(4, &value(4))), [1, 1, 2, 0, 0]);
        assert_eq!(check(&[4], &reply(4, &value(5))), [1, 1, 0, 0, 1], "another key's value");
        assert_eq!(
            check(&[3], &reply(4, &value(4))),
            [1, 1, 0, 0, 1],
            "a key that was not requested"
        );
        let short = Vec::from_iter([
            &b"VALUE key:0000000004 0 39\r\n"[..],
            &value(4)[..39],
            b"\r\nEND\r\n",
        ])
        .concat();
        assert_eq!(check(&[4], &short), [1, 1, 0, 0, 1], "a value of another length");
    }

    #[test]
    fn redis_replies_to_every_key_in_order() {
        let mut connection = LoadConnection::new(Syntax::Resp);
        for (operation, keys) in
            [(Operation::Get, 3), (Operation::Set, 1), (Operation::Incr, 1), (Operation::Get, 1)]
        {
            let expected =
                ExpectedReply { operation, keys, reply_bytes: 10, has_part_per_key: true };
            connection.pending.push_back(PendingRequest::new(expected, 0));
        }
        let mut checker = ReplyChecker::new(None);
        let replies = b"*3\r\n$1\r\nx\r\n$-1\r\n$1\r\ny\r\n+OK\r\n:7\r\n-ERR no\r\n";
        checker.handle_replies(&mut connection, replies, 5).unwrap();
        assert_eq!(counts(&checker), [4, 3, 1, 1, 0]);
        assert_eq!(checker.figures.first_error, "-ERR no");
    }

    #[test]
    fn replies_to_incr_contain_the_number() {
        for (reply, expected) in [
            (&b"5\r\n"[..], [1, 1, 0, 0, 0]),
            (b"HD\r\n", [1, 1, 0, 0, 0]),
            (b"NOT_FOUND\r\n", [1, 0, 1, 0, 0]),
            (b"CLIENT_ERROR cannot\r\n", [1, 0, 0, 1, 0]),
        ] {
            let mut connection = connection(&[(Operation::Incr, 1)]);
            let mut checker = ReplyChecker::new(None);
            checker.handle_replies(&mut connection, reply, 1).unwrap();
            assert_eq!(counts(&checker), expected, "{}", reply.escape_ascii());
        }
    }

    #[test]
    fn replies_can_be_counted_by_length() {
        let mut connection = connection(&[(Operation::Get, 1), (Operation::Get, 1)]);
        let mut checker = ReplyChecker::new(None);
        checker.handle_blind(&mut connection, &[b'x'; 15], 1).unwrap();
        assert_eq!(checker.figures.requests, 1);
        checker.handle_blind(&mut connection, &[b'x'; 5], 1).unwrap();
        assert_eq!(checker.figures.requests, 2);
        assert!(checker.handle_blind(&mut connection, b"x", 1).is_err(), "a byte too many");
    }
}
