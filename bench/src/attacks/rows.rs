//! The attacks as data. To add an attack, add a row.

use super::attackers::{Attack, AttackRequest, SendPace};
use super::measurement::{StoredRecords, measure};
use crate::compare::row::Row;

/// Creates a row from a name, a title, the number of connections, their pace, the records stored
/// before the attack (`COUNT x BYTES`), and the request of each connection.
macro_rules! attack {
    (
        $name:literal, $title:literal,
        $connections:literal, $pace:ident, $stored:literal x $bytes:literal, $request:expr
    ) => {
        Row {
            name: $name,
            title: $title,
            measure: |setup| {
                let attack =
                    Attack { connections: $connections, request: $request, pace: SendPace::$pace };
                measure(setup, &attack, StoredRecords { records: $stored, value_bytes: $bytes })
            },
        }
    };
}

/// All attacks.
pub const ROWS: &[Row] = &[
    attack!(
        "set1m", "1,000 unfinished SETs of 1 MB",
        1000, Once, 0 x 0, |number| {
            unfinished_set(number, 1_000_000)
        }
    ),
    attack!(
        "set100k", "2,000 unfinished SETs of 100 KB",
        2000, Once, 0 x 0, |number| {
            unfinished_set(number, 100_000)
        }
    ),
    attack!(
        "set5k", "4,000 unfinished SETs of 5 KB",
        4000, Once, 0 x 0, |number| {
            unfinished_set(number, 5_000)
        }
    ),
    attack!(
        "set1m-drip", "1,000 SETs of 1 MB that arrive byte by byte",
        1000, Drip, 0 x 0, |number| {
            unfinished_set(number, 1_000_000)
        }
    ),
    attack!(
        "line", "2,000 endless lines of keys",
        2000, Once, 0 x 0, |_| {
            let head = [b"get ".to_vec(), b"key ".repeat(16_000)].concat();
            AttackRequest { head, filler_bytes: 0 }
        }
    ),
    attack!(
        "unread-mg", "2,000 clients ask for 3 MB of small values and read nothing",
        2000, Once, 1 x 15_000, |_| {
            repeated(b"mg value0 v\r\n", 200)
        }
    ),
    attack!(
        "unread-get", "2,000 clients ask for 50 values at a time and read nothing",
        2000, Repeated, 50 x 1000, |_| {
            let keys: Vec<String> = (0..50).map(|key| format!(" value{key}")).collect();
            repeated(format!("get{}\r\n", keys.concat()).as_bytes(), 20)
        }
    ),
    attack!(
        "unread-1m", "500 clients ask for values of 1 MB and read nothing",
        500, Once, 40 x 1_000_000, |number| {
            repeated(format!("get value{}\r\n", number % 40).as_bytes(), 3)
        }
    ),
    attack!(
        "unread-stats", "500 clients ask for statistics and read nothing",
        500, Repeated, 0 x 0, |_| {
            repeated(b"stats\r\n", 100)
        }
    ),
    attack!(
        "collisions", "SETs of keys whose XXH3 hashes are equal",
        1, Repeated, 0 x 0, |_| {
            let head = (0..100_000).flat_map(|number| colliding_set(number % 10_000)).collect();
            AttackRequest { head, filler_bytes: 0 }
        }
    ),
    attack!(
        "idle", "5,000 idle connections",
        5000, Once, 0 x 0, |_| {
            AttackRequest { head: Vec::new(), filler_bytes: 0 }
        }
    ),
    attack!(
        "garbage", "200 clients send garbage",
        200, Repeated, 0 x 0, |_| {
            repeated(b"\x80\x00\xff nonsense\r\n\r\n\x81", 100)
        }
    ),
];

/// A `set` without the last byte of its value.
fn unfinished_set(number: usize, value_bytes: usize) -> AttackRequest {
    let head = format!("set attack{number} 0 0 {value_bytes}\r\n").into_bytes();
    AttackRequest { head, filler_bytes: value_bytes - 1 }
}

fn repeated(request: &[u8], times: usize) -> AttackRequest {
    AttackRequest { head: request.repeat(times), filler_bytes: 0 }
}

/// A small `set` whose key has the same XXH3 hash for every `number`, if the server uses no seed.
/// The first eight bytes equal a part of the hash's secret, so the bytes that differ are multiplied
/// by zero.
fn colliding_set(number: usize) -> Vec<u8> {
    let zeroing = [0xb8, 0xfe, 0x6c, 0x39, 0x23, 0xa4, 0x4b, 0xbe];
    let rest = format!("{number:08}................ 0 0 1 noreply\r\nx\r\n");
    [b"set ", &zeroing[..], rest.as_bytes()].concat()
}
