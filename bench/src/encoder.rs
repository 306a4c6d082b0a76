//! Encodes requests, and computes the lengths of their replies.

use std::collections::VecDeque;

use crate::frames;
use crate::keys::KeyChooser;
use crate::mix::{Choice, Operation};
use crate::protocol::Protocol;
use crate::random::Random;
use crate::values::fill_value;
use crate::workload::Workload;

/// The properties of a request that are needed to check its reply.
#[derive(Clone, Copy, Debug)]
pub struct ExpectedReply {
    /// Length of the reply if every key exists.
    pub reply_bytes: u64,
    /// Number of requested keys.
    pub keys: u32,
    /// The operation.
    pub operation: Operation,
    /// Whether the reply has exactly one part for each key. Otherwise, a final line ends it.
    pub has_part_per_key: bool,
}

/// Generates the requests of one load thread.
#[derive(Debug)]
pub struct Encoder {
    workload: Workload,
    chooser: KeyChooser,
    random: Random,
    /// Whether each key is stored once, instead of drawing operations from the mix.
    is_preload: bool,
    /// The version of the next verified value.
    version: u32,
    /// Each value is a prefix of this buffer.
    value: Vec<u8>,
}

impl Encoder {
    /// Draws keys from the workload's distribution, or takes every `threads`-th key of its trace.
    /// Each thread has a different sequence.
    pub fn new(workload: &Workload, thread: usize, threads: usize) -> Encoder {
        let chooser = match &workload.trace {
            Some(keys) => {
                KeyChooser::Trace { keys: keys.clone(), next: thread % keys.len(), step: threads }
            }
            None => KeyChooser::new(workload.distribution, workload.keys),
        };
        // 65,536 seeds per run, which is far more than any run has threads.
        Encoder::with_chooser(workload, chooser, workload.seed << 16 | thread as u64, false)
    }

    /// Stores each key once, in order, and then each counter. Skips keys or counters that the mix
    /// does not use.
    pub fn in_order(workload: &Workload) -> Encoder {
        Encoder::with_chooser(workload, KeyChooser::InOrder(0), 0, true)
    }

    fn with_chooser(
        workload: &Workload,
        chooser: KeyChooser,
        seed: u64,
        is_preload: bool,
    ) -> Encoder {
        Encoder {
            chooser,
            // Similar seeds start similar sequences, so the seed is mixed first.
            random: Random::new(Random::new(seed).bits()),
            is_preload,
            version: 1,
            value: vec![b'v'; workload.sizes.largest()],
            workload: workload.clone(),
        }
    }

    /// Appends the next request to `output`. If values are verified, its key numbers are appended
    /// to `requested_keys`. Allocates only if a buffer grows.
    pub fn encode(
        &mut self,
        output: &mut Vec<u8>,
        requested_keys: &mut VecDeque<u32>,
    ) -> ExpectedReply {
        if self.is_preload {
            return self.encode_store(output);
        }
        let Choice { operation, protocol } = self.workload.mix.choose(&mut self.random);
        let protocol = protocol.unwrap_or(self.workload.protocol);
        match (operation, protocol) {
            (Operation::Get, Protocol::Text) => self.encode_get(output, requested_keys),
            (Operation::Get, Protocol::Meta) => self.encode_meta_get(output, requested_keys),
            (Operation::Get, Protocol::Binary) => self.encode_binary_get(output, requested_keys),
            (Operation::Get, Protocol::Resp) => self.encode_resp_get(output, requested_keys),
            (Operation::Set, _) => {
                let key = self.chooser.next(&mut self.random);
                self.encode_set(protocol, key, output)
            }
            _ => encode_line(operation, protocol, self.chooser.next(&mut self.random), output),
        }
    }

    fn encode_store(&mut self, output: &mut Vec<u8>) -> ExpectedReply {
        let number = self.chooser.next(&mut self.random);
        let values = if self.workload.has_values() { self.workload.keys } else { 0 };
        if number < values {
            return self.encode_set(self.workload.protocol, number, output);
        }
        let counter = key_text(COUNTER_PREFIX, number - values);
        append_set(self.workload.protocol, &counter, COUNTER_START, output)
    }

    fn encode_get(
        &mut self,
        output: &mut Vec<u8>,
        requested_keys: &mut VecDeque<u32>,
    ) -> ExpectedReply {
        output.extend_from_slice(b"get");
        let mut reply_bytes = "END\r\n".len();
        for _ in 0..self.workload.multiget {
            output.push(b' ');
            let value_bytes = self.append_next_key(output, requested_keys);
            reply_bytes += "VALUE ".len()
                + KEY_BYTES
                + " 0 \r\n\r\n".len()
                + digits(value_bytes)
                + value_bytes;
        }
        output.extend_from_slice(b"\r\n");
        self.expected_get_reply(reply_bytes, false)
    }

    /// One `mg`, or `multiget` quiet ones followed by `mn`.
    fn encode_meta_get(
        &mut self,
        output: &mut Vec<u8>,
        requested_keys: &mut VecDeque<u32>,
    ) -> ExpectedReply {
        let is_single = self.workload.multiget == 1;
        let (flags, key_flag_bytes): (&[u8], usize) = match (self.workload.verify, is_single) {
            (false, true) => (b" v\r\n", 0),
            (true, true) => (b" v k\r\n", " k".len() + KEY_BYTES),
            (false, false) => (b" v q\r\n", 0),
            (true, false) => (b" v k q\r\n", " k".len() + KEY_BYTES),
        };
        let mut reply_bytes = if is_single { 0 } else { "MN\r\n".len() };
        for _ in 0..self.workload.multiget {
            output.extend_from_slice(b"mg ");
            let value_bytes = self.append_next_key(output, requested_keys);
            output.extend_from_slice(flags);
            reply_bytes += "VA \r\n\r\n".len() + digits(value_bytes) + key_flag_bytes + value_bytes;
        }
        if !is_single {
            output.extend_from_slice(b"mn\r\n");
        }
        self.expected_get_reply(reply_bytes, is_single)
    }

    /// One `GET`, or an `MGET`.
    fn encode_resp_get(
        &mut self,
        output: &mut Vec<u8>,
        requested_keys: &mut VecDeque<u32>,
    ) -> ExpectedReply {
        let keys = self.workload.multiget;
        let mut reply_bytes = 0;
        if keys == 1 {
            output.extend_from_slice(b"*2\r\n$3\r\nGET\r\n");
        } else {
            output.push(b'*');
            append_number(output, keys as usize + 1);
            output.extend_from_slice(b"\r\n$4\r\nMGET\r\n");
            reply_bytes = "*\r\n".len() + digits(keys as usize);
        }
        for _ in 0..keys {
            output.extend_from_slice(RESP_KEY_HEAD);
            let value_bytes = self.append_next_key(output, requested_keys);
            output.extend_from_slice(b"\r\n");
            reply_bytes += "$\r\n\r\n".len() + digits(value_bytes) + value_bytes;
        }
        self.expected_get_reply(reply_bytes, true)
    }

    /// One get, or `multiget` quiet ones followed by a no-op.
    fn encode_binary_get(
        &mut self,
        output: &mut Vec<u8>,
        requested_keys: &mut VecDeque<u32>,
    ) -> ExpectedReply {
        let is_single = self.workload.multiget == 1;
        let mut reply_bytes = 0;
        for _ in 0..self.workload.multiget {
            let (key, value_bytes) = self.draw_key(requested_keys);
            reply_bytes += frames::HEADER_BYTES + frames::FLAGS_BYTES + value_bytes;
            if is_single {
                frames::append_get(&key, output);
            } else {
                frames::append_quiet_get(&key, output);
                reply_bytes += KEY_BYTES;
            }
        }
        if !is_single {
            reply_bytes += frames::append_end(output);
        }
        self.expected_get_reply(reply_bytes, is_single)
    }

    /// Draws a key and appends it; returns the length of its value.
    fn append_next_key(
        &mut self,
        output: &mut Vec<u8>,
        requested_keys: &mut VecDeque<u32>,
    ) -> usize {
        let (key, value_bytes) = self.draw_key(requested_keys);
        output.extend_from_slice(&key);
        value_bytes
    }

    /// Draws a key; returns its text and the length of its value.
    fn draw_key(&mut self, requested_keys: &mut VecDeque<u32>) -> ([u8; KEY_BYTES], usize) {
        let key = self.chooser.next(&mut self.random);
        if self.workload.verify {
            requested_keys.push_back(key);
        }
        (key_text(VALUE_PREFIX, key), self.workload.sizes.of(key))
    }

    fn expected_get_reply(&self, reply_bytes: usize, has_part_per_key: bool) -> ExpectedReply {
        ExpectedReply {
            reply_bytes: reply_bytes as u64,
            keys: self.workload.multiget,
            operation: Operation::Get,
            has_part_per_key,
        }
    }

    fn encode_set(&mut self, protocol: Protocol, key: u32, output: &mut Vec<u8>) -> ExpectedReply {
        let value = &mut self.value[..self.workload.sizes.of(key)];
        if self.workload.verify {
            fill_value(value, key, self.version);
            self.version = self.version.wrapping_add(1);
        }
        append_set(protocol, &key_text(VALUE_PREFIX, key), value, output)
    }
}

fn append_set(
    protocol: Protocol,
    key: &[u8; KEY_BYTES],
    value: &[u8],
    output: &mut Vec<u8>,
) -> ExpectedReply {
    let expected_reply = |reply_bytes| ExpectedReply {
        reply_bytes,
        keys: 1,
        operation: Operation::Set,
        has_part_per_key: protocol == Protocol::Resp,
    };
    let (head, middle, reply_bytes): (&[u8], &[u8], usize) = match protocol {
        Protocol::Binary => return expected_reply(frames::append_set(key, value, output) as u64),
        Protocol::Text => (b"set ", b" 0 0 ", "STORED\r\n".len()),
        Protocol::Meta => (b"ms ", b" ", "HD\r\n".len()),
        Protocol::Resp => (b"*3\r\n$3\r\nSET\r\n$14\r\n", b"\r\n$", "+OK\r\n".len()),
    };
    output.extend_from_slice(head);
    output.extend_from_slice(key);
    output.extend_from_slice(middle);
    append_number(output, value.len());
    output.extend_from_slice(b"\r\n");
    output.extend_from_slice(value);
    output.extend_from_slice(b"\r\n");
    expected_reply(reply_bytes as u64)
}

/// Encodes a request without a value, which is one line in memcached's text protocols.
fn encode_line(
    operation: Operation,
    protocol: Protocol,
    key: u32,
    output: &mut Vec<u8>,
) -> ExpectedReply {
    use Operation::{Decr, Delete, Get, Incr, Set, Touch};
    let key = key_text(if operation.counts() { COUNTER_PREFIX } else { VALUE_PREFIX }, key);
    let expected_reply = |reply_bytes: usize| ExpectedReply {
        reply_bytes: reply_bytes as u64,
        keys: 1,
        operation,
        has_part_per_key: protocol == Protocol::Resp,
    };
    let (head, tail, reply_bytes): (&[u8], &[u8], usize) = match (operation, protocol) {
        (Delete, Protocol::Text) => (b"delete ", b"\r\n", "DELETED\r\n".len()),
        (Delete, Protocol::Meta) => (b"md ", b"\r\n", "HD\r\n".len()),
        (Delete, Protocol::Resp) => (b"*2\r\n$3\r\nDEL\r\n$14\r\n", b"\r\n", ":1\r\n".len()),
        (Incr, Protocol::Text) => (b"incr ", b" 1\r\n", COUNTER_START.len() + 2),
        (Incr, Protocol::Meta) => (b"ma ", b"\r\n", "HD\r\n".len()),
        (Incr, Protocol::Resp) => {
            (b"*2\r\n$4\r\nINCR\r\n$14\r\n", b"\r\n", COUNTER_START.len() + 3)
        }
        (Decr, Protocol::Text) => (b"decr ", b" 1\r\n", COUNTER_START.len() + 2),
        (Decr, Protocol::Meta) => (b"ma ", b" MD\r\n", "HD\r\n".len()),
        (Decr, Protocol::Resp) => {
            (b"*2\r\n$4\r\nDECR\r\n$14\r\n", b"\r\n", COUNTER_START.len() + 3)
        }
        (Touch, Protocol::Text) => (b"touch ", b" 0\r\n", "TOUCHED\r\n".len()),
        (Touch, Protocol::Meta) => (b"mg ", b" T0\r\n", "HD\r\n".len()),
        (Touch, Protocol::Resp) => (b"*2\r\n$5\r\nTOUCH\r\n$14\r\n", b"\r\n", ":1\r\n".len()),
        (Delete | Incr | Decr | Touch, Protocol::Binary) => {
            return expected_reply(frames::append_plain(operation, &key, output));
        }
        (Get | Set, _) => unreachable!("gets and sets have separate functions"),
    };
    output.extend_from_slice(head);
    output.extend_from_slice(&key);
    output.extend_from_slice(tail);
    expected_reply(reply_bytes)
}

/// The text of a value's key.
pub fn value_key(key: u32) -> [u8; KEY_BYTES] {
    key_text(VALUE_PREFIX, key)
}

/// A prefix and ten digits, so that all keys have one length.
fn key_text(prefix: [u8; 4], key: u32) -> [u8; KEY_BYTES] {
    let mut text = *b"....0000000000";
    text[..4].copy_from_slice(&prefix);
    let mut rest = key;
    for digit in text[4..].iter_mut().rev() {
        *digit = b'0' + (rest % 10) as u8;
        rest /= 10;
    }
    text
}

fn append_number(output: &mut Vec<u8>, number: usize) {
    let mut text = [0; 20];
    let mut at = text.len();
    let mut rest = number;
    loop {
        at -= 1;
        text[at] = b'0' + (rest % 10) as u8;
        rest /= 10;
        if rest == 0 {
            break;
        }
    }
    output.extend_from_slice(&text[at..]);
}

fn digits(number: usize) -> usize {
    number.checked_ilog10().map_or(1, |log| log as usize + 1)
}

/// Length of every key.
pub const KEY_BYTES: usize = 14;
const VALUE_PREFIX: [u8; 4] = *b"key:";
const COUNTER_PREFIX: [u8; 4] = *b"ctr:";
const RESP_KEY_HEAD: &[u8] = b"$14\r\n";
/// The initial value of counters. No run changes its number of digits or overflows a signed 64-bit
/// integer.
const COUNTER_START: &[u8] = b"5000000000000000000";

#[cfg(test)]
mod tests;
