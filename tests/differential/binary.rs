//! Random frames of the binary protocol: quiet and normal, with and without CAS, some of them
//! malformed.
//!
//! Responses are compared field by field. CAS uniques differ between servers, so only their
//! presence is compared. At the end, the counters of both servers must be equal. Numbers that have
//! shrunk may be shorter in memcached (`padding.rs`).
//!
//! Excluded, because memcached's own reply depends on timing or on its version:
//! - Text without a space after a number that is read: the spaces decide whether it is still a
//!   number. Such text is appended only to counters that are never read, whose values appear in the
//!   replies to arithmetic commands.
//! - A delayed flush, and unknown commands with a key or extras: see `docs/reference/protocol.md`.
//! - A malformed frame with a value: memcached closes the connection with unread input, so the
//!   client may not receive the reply.
//! - A wrong first byte after other requests: memcached closes the connection without sending the
//!   pending replies.

use std::collections::HashMap;

use crate::exceptions::{Exception, ExceptionCounts};
use crate::frames::{Frame, code};
use crate::padding::{Numbers, Shrinking};
use crate::server::{Connection, Server};
use crate::{STOCK_FLAGS, number_from_env, seed_from_clock};
use ringcache_test_support::random::Random;

/// Default number of frames for each seed.
const FRAMES_SHORT: usize = 30_000;
/// The fixed seed. Each run also uses a random one.
const SEED: u64 = 20_260_709;
/// Connections that are used in turn, so that each worker handles every key.
const CONNECTIONS: usize = 4;
/// Plain keys, keys that hold counters and are never read, and keys that hold numbers and are read.
const KEYS: usize = 24;
const COUNTERS: usize = 6;
const NUMBERS: usize = 3;
/// Opaque of the frame that ends a batch.
const END: u32 = u32::MAX;
/// Statistics that must be equal on both servers.
const COUNTED: [&str; 16] = [
    "cmd_get",
    "cmd_set",
    "cmd_touch",
    "cmd_flush",
    "get_hits",
    "get_misses",
    "delete_hits",
    "delete_misses",
    "incr_hits",
    "incr_misses",
    "decr_hits",
    "decr_misses",
    "cas_hits",
    "cas_misses",
    "cas_badval",
    "touch_hits",
];

#[test]
fn ringcached_replies_to_random_frames_like_memcached() {
    let Some(stock) = Server::memcached(&STOCK_FLAGS) else { return };
    let ours = Server::ringcached(&["-m", "256", "-t", "4"]);
    let count =
        number_from_env("RINGCACHE_DIFFERENTIAL_COMMANDS").unwrap_or(FRAMES_SHORT as u64) as usize;
    match number_from_env("RINGCACHE_DIFFERENTIAL_SEED") {
        Some(seed) => run(&stock, &ours, Shrinking::Never, seed, count),
        None => {
            run(&stock, &ours, Shrinking::Never, SEED, count);
            run(&stock, &ours, Shrinking::Never, seed_from_clock(), count.min(FRAMES_SHORT));
        }
    }
}

#[test]
fn ringcached_replies_to_frames_like_memcached_when_its_records_are_on_flash() {
    let Some(stock) = Server::memcached(&STOCK_FLAGS) else { return };
    let directory = crate::server::Directory::create();
    let ours = Server::ringcached_on_flash(&directory.path().join("flash"), &crate::FLAGS_ON_FLASH);
    let count = crate::COMMANDS_ON_FLASH;
    run(&stock, &ours, Shrinking::Never, SEED, count as usize);
    crate::assert_flash_was_used(&ours, count);
}

/// Tests the comparison itself: it must find no differences between two equal servers.
#[test]
fn memcached_agrees_with_itself_on_frames() {
    let (Some(one), Some(other)) =
        (Server::memcached(&STOCK_FLAGS), Server::memcached(&STOCK_FLAGS))
    else {
        return;
    };
    run(&one, &other, Shrinking::Sometimes, SEED, FRAMES_SHORT);
}

/// A request. Its CAS unique differs between the servers, and is inserted when it is sent.
struct TestRequest {
    frame: Frame,
    compare: Compare,
}

/// The CAS unique to send with a request.
#[derive(Clone, Copy, Debug)]
enum Compare {
    Nothing,
    /// The CAS unique last seen for the key, which may be outdated.
    LastSeen,
    /// A CAS unique that no record has.
    Other,
}

/// `shrinking` says how numbers on `ours` change their length.
fn run(stock: &Server, ours: &Server, shrinking: Shrinking, seed: u64, count: usize) {
    println!("differential run of frames: seed {seed}, {count} frames");
    let mut random = Random(seed);
    let mut pair = [Side::open(stock), Side::open(ours)];
    let mut known = KnownDifferences {
        numbers: [Shrinking::Sometimes, shrinking].map(Numbers::new),
        counts: ExceptionCounts::default(),
    };
    let (mut done, mut batches) = (0, 0);
    while done < count {
        let mut batch: Vec<TestRequest> =
            (0..=random.index(60)).map(|_| request(&mut random)).collect();
        for (number, sent) in batch.iter_mut().enumerate() {
            sent.frame.opaque = number as u32;
        }
        let last =
            if random.one_in(10) { closing(&mut random) } else { Frame::request(code::NOOP) };
        let piece = *random.pick(&[usize::MAX, usize::MAX, 16_384, 1_000, 77]);
        let turn = batches % CONNECTIONS;
        let replies = std::thread::scope(|scope| {
            let [stock, ours] = &mut pair;
            let stock = scope.spawn(|| stock.exchange(&batch, &last, turn, piece));
            let ours = ours.exchange(&batch, &last, turn, piece);
            [stock.join().expect("the thread does not panic"), ours]
        });
        compare(&batch, &last, &replies, &mut known).unwrap_or_else(|difference| {
            panic!("seed {seed}, batch {batches}, after {done} frames: {difference}")
        });
        done += batch.len() + 1;
        batches += 1;
    }
    let [stock, ours] = pair.map(|side| side.counted());
    assert_eq!(stock, ours, "seed {seed}: counters");
    println!("{done} frames, 0 unexplained differences; known differences: {:?}", known.counts);
}

/// The state that is needed to recognize and count the known differences.
struct KnownDifferences {
    /// The values that the keys may have on each server.
    numbers: [Numbers; 2],
    counts: ExceptionCounts,
}

fn compare(
    batch: &[TestRequest],
    last: &Frame,
    [stock, ours]: &[Vec<Frame>; 2],
    known: &mut KnownDifferences,
) -> Result<(), String> {
    let about = |opaque: u32| match batch.get(opaque as usize) {
        Some(sent) => format!("{:?} compares with {:?}", sent.frame, sent.compare),
        None => format!("the last one, {last:?}"),
    };
    let mut unanswered = batch.iter().enumerate().peekable();
    for (at, stock) in stock.iter().enumerate() {
        let Some(ours) = ours.get(at) else {
            return Err(format!(
                "no response\n  to        {}\n  memcached {stock:?}",
                about(stock.opaque)
            ));
        };
        while let Some((_, silent)) =
            unanswered.next_if(|(number, _)| (*number as u32) < stock.opaque)
        {
            known.observe(&silent.frame, None);
        }
        if !same(stock, ours, batch.get(stock.opaque as usize), known) {
            return Err(format!(
                "\n  to        {}\n  memcached {stock:?}\n  ours      {ours:?}",
                about(stock.opaque)
            ));
        }
        // The reply to a request for statistics has several frames.
        if let Some((_, answered)) =
            unanswered.next_if(|(number, _)| *number as u32 == stock.opaque)
        {
            known.observe(&answered.frame, Some(stock));
        }
    }
    // After the last response, the remaining quiet requests have succeeded without one.
    unanswered.for_each(|(_, silent)| known.observe(&silent.frame, None));
    match ours.get(stock.len()) {
        None => Ok(()),
        Some(surplus) => Err(format!(
            "surplus response {surplus:?}\n  to {}\n  before {last:?}",
            about(surplus.opaque)
        )),
    }
}

fn same(
    stock: &Frame,
    ours: &Frame,
    sent: Option<&TestRequest>,
    known: &mut KnownDifferences,
) -> bool {
    let without_value = |frame: &Frame| Frame { cas: 0, value: Vec::new(), ..frame.clone() };
    if (stock.cas == 0) != (ours.cas == 0) || without_value(stock) != without_value(ours) {
        return false;
    }
    let is_same = stock.value == ours.value;
    let Some(sent) = sent.filter(|sent| stock.status == 0 && is_read(sent.frame.opcode)) else {
        return is_same;
    };
    let [in_stock, in_ours] = &mut known.numbers;
    let is_possible = in_stock.confirm(&sent.frame.key, &stock.value)
        & in_ours.confirm(&sent.frame.key, &ours.value);
    *known.counts.entry(Exception::Padding).or_default() += u64::from(!is_same && is_possible);
    is_same || is_possible
}

/// Whether the response has the value of the key.
fn is_read(opcode: u8) -> bool {
    let get = [code::GET, code::GETQ, code::GETK, code::GETKQ];
    let get_and_touch = [code::GAT, code::GATQ, code::GATK, code::GATKQ];
    get.contains(&opcode) || get_and_touch.contains(&opcode)
}

impl KnownDifferences {
    fn observe(&mut self, request: &Frame, response: Option<&Frame>) {
        if response.is_none_or(|response| response.status == 0) {
            self.numbers.iter_mut().for_each(|numbers| numbers.observe(request, response));
        }
    }
}

/// One of the two servers.
struct Side<'a> {
    server: &'a Server,
    connections: Vec<Connection>,
    /// The CAS unique last seen for each key.
    uniques: HashMap<Vec<u8>, u64>,
}

impl<'a> Side<'a> {
    /// Empties the cache and the counters, and connects.
    fn open(server: &'a Server) -> Self {
        let mut connection = server.connect();
        assert_eq!(connection.ask("flush_all"), "OK");
        assert_eq!(connection.ask("stats reset"), "RESET");
        let connections = (0..CONNECTIONS).map(|_| server.connect()).collect();
        Side { server, connections, uniques: HashMap::new() }
    }

    /// Sends a batch with its last frame, and returns all responses. Connects again if the
    /// connection was closed.
    fn exchange(
        &mut self,
        batch: &[TestRequest],
        last: &Frame,
        turn: usize,
        piece: usize,
    ) -> Vec<Frame> {
        let last = last.clone().opaque(END);
        let requests = batch.iter().map(|sent| self.with_unique(sent).bytes());
        let bytes: Vec<u8> = requests.chain([last.bytes()]).flatten().collect();
        let connection = &mut self.connections[turn];
        let mut sender = connection.duplicate();
        let mut replies = Vec::new();
        let is_closed = std::thread::scope(|scope| {
            // If the server closes the connection, replies are missing.
            scope.spawn(move || {
                bytes.chunks(piece.min(bytes.len())).try_for_each(|part| sender.try_send(part))
            });
            loop {
                let Some(frame) = receive(connection) else { return true };
                let is_end = frame.opaque == END && frame.opcode == code::NOOP && frame.status == 0;
                replies.push(frame);
                if is_end {
                    return false;
                }
            }
        });
        if is_closed {
            self.connections[turn] = self.server.connect();
        }
        for reply in replies.iter().filter(|reply| reply.cas != 0) {
            if let Some(sent) = batch.get(reply.opaque as usize) {
                self.uniques.insert(sent.frame.key.clone(), reply.cas);
            }
        }
        replies
    }

    fn with_unique(&self, sent: &TestRequest) -> Frame {
        let cas = match sent.compare {
            Compare::Nothing => 0,
            Compare::LastSeen => self.uniques.get(&sent.frame.key).copied().unwrap_or(u64::MAX),
            Compare::Other => u64::MAX,
        };
        sent.frame.clone().cas(cas)
    }

    fn counted(&self) -> Vec<(&'static str, u64)> {
        COUNTED.iter().map(|&name| (name, self.server.stat_number(name))).collect()
    }
}

fn receive(connection: &mut Connection) -> Option<Frame> {
    let header = connection.receive(24);
    let body_bytes = u32::from_be_bytes(header.get(8..12)?.try_into().expect("four bytes"));
    let frame = [header, connection.receive(body_bytes as usize)].concat();
    Frame::read(&frame).map(|(frame, _)| frame)
}

/// A random request that leaves its connection open.
fn request(random: &mut Random) -> TestRequest {
    let key = key(random);
    let counter = format!("counter{}", random.index(COUNTERS)).into_bytes();
    let number = format!("number{}", random.index(NUMBERS)).into_bytes();
    let exptime =
        *random.pick(&[0, 0, 1000, 2_592_000, 2_592_001, 2_000_000_000, 0x8000_0000, u32::MAX]);
    let frame = match random.index(100) {
        0..25 => {
            let opcode = *random.pick(&[
                code::SET,
                code::SETQ,
                code::ADD,
                code::ADDQ,
                code::REPLACE,
                code::REPLACEQ,
            ]);
            let flags = *random.pick(&[0, 0, 1, u32::MAX]);
            Frame::store(opcode, &key, flags, exptime, value(random))
        }
        25..50 => {
            let key = if random.one_in(5) { number } else { key };
            Frame::request(*random.pick(&[code::GET, code::GETQ, code::GETK, code::GETKQ])).key(key)
        }
        50..58 => {
            let opcode =
                *random.pick(&[code::APPEND, code::APPENDQ, code::PREPEND, code::PREPENDQ]);
            let text = "v".repeat(random.index(30));
            let is_append = matches!(opcode, code::APPEND | code::APPENDQ);
            let (key, text) = match random.index(10) {
                0 => (counter, text),
                1 if is_append => (number, format!(" {text}")),
                _ if is_append => (key, format!(" {text}")),
                _ => (key, text),
            };
            Frame::request(opcode).key(key).value(text)
        }
        58..64 => {
            let key = random.pick(&[key, counter, number]).clone();
            Frame::request(*random.pick(&[code::DELETE, code::DELETEQ])).key(key)
        }
        64..76 => {
            let opcode =
                *random.pick(&[code::TOUCH, code::GAT, code::GATQ, code::GATK, code::GATKQ]);
            let key = if random.one_in(5) { number } else { key };
            Frame::request(opcode).extras(exptime.to_be_bytes()).key(key)
        }
        76..92 => {
            let opcode = *random.pick(&[
                code::INCREMENT,
                code::INCREMENTQ,
                code::DECREMENT,
                code::DECREMENTQ,
            ]);
            let key = match random.index(8) {
                0 => key,
                1..4 => number,
                _ => counter,
            };
            let delta = *random.pick(&[0, 1, 9, 1000, 1 << 40]);
            let exptime = *random.pick(&[0, 1000, u32::MAX]);
            Frame::count(opcode, key, delta, random.index(1000) as u64, exptime)
        }
        92..94 => Frame::request(code::NOOP),
        94..96 => Frame::request(code::STAT).key(*random.pick(&["none", "sizes"])),
        96..98 => Frame::request(*random.pick(&[code::SASL_LIST, 0x1f, 0x25, 0x30, 0x7f, 0xff])),
        98 => Frame::request(code::SASL_AUTH).key("PLAIN").value("\0user\0password"),
        _ if random.one_in(20) => Frame::request(*random.pick(&[code::FLUSH, code::FLUSHQ])),
        _ => Frame::request(code::GETK).key(&key),
    };
    let is_store =
        frame.opcode <= code::DECREMENT || (code::APPEND..=code::PREPENDQ).contains(&frame.opcode);
    let compare = match random.index(10) {
        0..3 if is_store => Compare::LastSeen,
        3 if is_store => Compare::Other,
        _ => Compare::Nothing,
    };
    TestRequest { frame, compare }
}

/// A random request that closes its connection. It has no value.
fn closing(random: &mut Random) -> Frame {
    let opcode = random.index(0x25) as u8;
    match random.index(5) {
        0 => Frame::request(code::QUIT),
        1 => Frame::request(code::QUITQ),
        2 => Frame::request(opcode).key("k".repeat(251)),
        3 => Frame::request(*random.pick(&[
            code::GET,
            code::DELETE,
            code::SETQ,
            code::INCREMENT,
            code::GATK,
        ])),
        _ => Frame::request(*random.pick(&[
            code::NOOP,
            code::GETKQ,
            code::FLUSH,
            code::VERSION,
            code::APPEND,
        ]))
        .extras([0; 3])
        .key("key"),
    }
}

/// A random key. Keys of the binary protocol may contain any byte.
fn key(random: &mut Random) -> Vec<u8> {
    match random.index(KEYS) {
        0 => vec![b'k'; 250],
        1 => b"\0\r\n \xff".to_vec(),
        number => format!("key{number}").into_bytes(),
    }
}

/// A value that is not a number.
fn value(random: &mut Random) -> String {
    match random.index(200) {
        0 => "x".repeat(1_100_000),
        1..4 => "x".repeat(400_000),
        4..100 => "v".repeat(random.index(40)),
        _ => "v".repeat(random.index(3000)),
    }
}
