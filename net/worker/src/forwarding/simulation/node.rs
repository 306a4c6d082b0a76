//! A node whose records are versions with a length, and its link to the proxy.

use std::collections::{BTreeMap, VecDeque};

use ringcache_cluster::reads::RecordId;
use ringcache_engine::send_buffer::SendBuffer;

use crate::forwarding::frame::{ForwardHeader, ForwardKind, ForwardReader};
use crate::forwarding::payloads::{CheckedRecord, parse_id};
use crate::forwarding::sequences::{OrderedCommand, SequenceVerdict, Sequences};
use crate::forwarding::terms::{Ask, RequestTerms};
use crate::forwarding::values::push_reply;

/// One direction of a link.
#[derive(Default)]
pub struct Wire {
    pub output: SendBuffer,
    in_flight: VecDeque<(u64, Vec<u8>)>,
    reader: ForwardReader,
}

impl Wire {
    pub fn flush(&mut self, now: u64) {
        self.in_flight.push_back((now + ROUND_TRIP / 2, std::mem::take(&mut self.output.bytes)));
    }

    pub fn next_frame(&mut self, now: u64) -> Option<(ForwardHeader, Vec<u8>)> {
        while self.in_flight.front().is_some_and(|it| it.0 <= now) {
            self.reader.push(&self.in_flight.pop_front().unwrap().1);
        }
        self.reader.next_frame().unwrap().map(|(header, payload)| (header, payload.to_vec()))
    }
}

#[derive(Default)]
pub struct ModelNode {
    pub records: BTreeMap<u64, (u64, usize)>,
    pub serves: bool,
    pub hangs: bool,
    pub requests: Wire,
    pub replies: Wire,
    pub sent_bytes: usize,
    /// The keys and versions that it has written.
    pub written: Vec<(u64, u64)>,
    sequences: Sequences,
    /// Writes on their way to a shard, which reads could overtake.
    mesh: VecDeque<(OrderedCommand, Vec<u8>)>,
}

/// A read is a key. A write is a key, a version and a length.
pub fn numbers(command: &[u8]) -> Vec<u64> {
    str::from_utf8(command).unwrap().split(' ').map(|it| it.parse().unwrap()).collect()
}

impl ModelNode {
    /// With `faults`, writes are slow, and any command may be refused.
    pub fn turn(&mut self, now: u64, mut faults: Option<&mut Random>) {
        let mut is_hit = |one_in| faults.as_mut().is_some_and(|it| it.below(one_in) == 0);
        let mut bytes = Vec::new();
        while !self.hangs {
            if !is_hit(2) {
                self.finish_writes();
            }
            let next = if let Some(ready) = self.sequences.next_ready(&mut bytes) {
                Some(ready)
            } else if let Some((header, payload)) = self.requests.next_frame(now) {
                self.receive(header, &payload, &mut bytes)
            } else {
                break;
            };
            match next {
                Some((command, SequenceVerdict::Execute)) if self.serves && !is_hit(30) => {
                    self.execute(command, &bytes)
                }
                Some((command, _)) => self.finish(command, None),
                None => {}
            }
        }
        self.sent_bytes += self.replies.output.len();
        self.replies.flush(now);
    }

    fn value(&self, key: &[u8]) -> Option<(u64, Vec<u8>)> {
        let (version, bytes) = *self.records.get(&numbers(key)[0])?;
        Some((version, [format!("{version:08}").into_bytes(), vec![b'x'; bytes - 8]].concat()))
    }

    fn hit(&self, key: &[u8]) -> Option<Vec<u8>> {
        let (_, value) = self.value(key)?;
        Some([format!("VA {}\r\n", value.len()).as_bytes(), &value, b"\r\n"].concat())
    }

    fn send(
        &mut self,
        kind: ForwardKind,
        number: u64,
        terms: Option<&RequestTerms>,
        payload: &[u8],
    ) {
        let mut reply = SendBuffer::default();
        reply.push(payload);
        push_reply(
            ForwardHeader::new(kind, number, 0),
            terms,
            &mut reply,
            &mut self.replies.output,
        );
    }

    fn receive(
        &mut self,
        ForwardHeader { kind, number, .. }: ForwardHeader,
        payload: &[u8],
        bytes: &mut Vec<u8>,
    ) -> Option<(OrderedCommand, SequenceVerdict)> {
        let ForwardKind::Request(slot) = kind else {
            self.send(ForwardKind::Reply, number, None, &[]);
            return None;
        };
        let (terms, request) = RequestTerms::parse(payload).unwrap();
        let (kind, answer) = match terms.ask {
            Ask::Read | Ask::Write => {
                request.clone_into(bytes);
                let command = OrderedCommand { number, slot, terms };
                return Some(command).zip(self.sequences.admit(command, request));
            }
            Ask::Check if !self.serves => (ForwardKind::NotServed, None),
            Ask::Check => (ForwardKind::Check(slot), self.check(request, &terms)),
            Ask::ReplicaRead => (ForwardKind::ReplicaRead(slot), self.hit(request)),
            Ask::Value => (
                ForwardKind::Value,
                self.value(request).map(|it| it.1).filter(|it| !terms.holds(it)),
            ),
        };
        self.send(
            kind,
            number,
            (terms.ask == Ask::ReplicaRead).then_some(&terms),
            &answer.unwrap_or_default(),
        );
        None
    }

    fn check(&self, request: &[u8], terms: &RequestTerms) -> Option<Vec<u8>> {
        let (named, key) = parse_id(request).unwrap();
        let (version, value) = self.value(key)?;
        let (id, mut answer) = (RecordId { version, checksum: 0 }, Vec::new());
        let value = Some(&value[..]).filter(|value| id != named && !terms.holds(value));
        CheckedRecord { id, flags: 0, cas: version, ttl: None, lasts: 1, value }
            .push_head(&mut answer);
        Some([&answer, value.unwrap_or_default()].concat())
    }

    fn execute(&mut self, command: OrderedCommand, bytes: &[u8]) {
        if command.terms.ask == Ask::Read {
            return self.finish(command, Some(&self.hit(bytes).unwrap_or(b"EN\r\n".into())));
        }
        self.mesh.push_back((command, bytes.to_vec()));
        self.sequences.admit_writes(command.terms.sequence);
    }

    pub fn finish_writes(&mut self) {
        while let Some((command, bytes)) = self.mesh.pop_front() {
            let [key, version, bytes] = numbers(&bytes)[..] else { panic!("it is a write") };
            self.records.insert(key, (version, bytes as usize));
            self.written.push((key, version));
            self.finish(command, Some(b"HD\r\n"));
        }
    }

    fn finish(&mut self, command: OrderedCommand, reply: Option<&[u8]>) {
        self.sequences.finish(command.terms.sequence, reply.map(<[u8]>::len));
        let kind = if reply.is_some() { ForwardKind::Reply } else { ForwardKind::NotServed };
        self.send(kind, command.number, Some(&command.terms), reply.unwrap_or_default());
    }

    pub fn lose_link(&mut self) {
        self.finish_writes();
        (self.requests, self.replies, self.sequences) = Default::default();
    }
}

pub const ROUND_TRIP: u64 = 10;

pub struct Random(pub u64);

impl Random {
    pub fn below(&mut self, bound: u64) -> u64 {
        self.0 = self.0.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        (self.0 >> 33) % bound
    }
}
