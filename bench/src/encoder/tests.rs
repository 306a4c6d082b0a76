//! Tests of the encoded requests and the expected lengths of their replies.

use super::*;
use crate::values::{Sizes, ValueBytes};

fn workload(mix: &str, protocol: Protocol, multiget: u32) -> Workload {
    Workload {
        mix: mix.parse().unwrap(),
        multiget,
        sizes: Sizes::fixed(20),
        keys: 1,
        protocol,
        ..Workload::default()
    }
}

fn encoded(workload: &Workload) -> (String, ExpectedReply) {
    let mut output = Vec::new();
    let reply = Encoder::new(workload, 0, 1).encode(&mut output, &mut VecDeque::new());
    (String::from_utf8(output).unwrap(), reply)
}

#[test]
fn requests_follow_the_protocols() {
    use Protocol::{Meta, Resp, Text};
    let (key, counter, value) = ("key:0000000000", "ctr:0000000000", "v".repeat(20));
    let resp =
        |verb: &str, key: &str| format!("*2\r\n${}\r\n{verb}\r\n$14\r\n{key}\r\n", verb.len());
    for (mix, protocol, multiget, expected) in [
        ("get=1", Text, 2, format!("get {key} {key}\r\n")),
        ("set=1", Text, 1, format!("set {key} 0 0 20\r\n{value}\r\n")),
        ("delete=1", Text, 1, format!("delete {key}\r\n")),
        ("touch=1", Text, 1, format!("touch {key} 0\r\n")),
        ("incr=1", Text, 1, format!("incr {counter} 1\r\n")),
        ("decr=1", Text, 1, format!("decr {counter} 1\r\n")),
        ("get=1", Meta, 1, format!("mg {key} v\r\n")),
        ("get=1", Meta, 2, format!("mg {key} v q\r\nmg {key} v q\r\nmn\r\n")),
        ("set=1", Meta, 1, format!("ms {key} 20\r\n{value}\r\n")),
        ("decr=1", Meta, 1, format!("ma {counter} MD\r\n")),
        ("md=1", Text, 1, format!("md {key}\r\n")),
        ("ma=1", Text, 1, format!("ma {counter}\r\n")),
        ("mt=1", Text, 1, format!("mg {key} T0\r\n")),
        ("get=1", Resp, 1, resp("GET", key)),
        ("get=1", Resp, 2, format!("*3\r\n$4\r\nMGET\r\n$14\r\n{key}\r\n$14\r\n{key}\r\n")),
        ("set=1", Resp, 1, format!("*3\r\n$3\r\nSET\r\n$14\r\n{key}\r\n$20\r\n{value}\r\n")),
        ("incr=1", Resp, 1, resp("INCR", counter)),
        ("delete=1", Resp, 1, resp("DEL", key)),
        ("touch=1", Resp, 1, resp("TOUCH", key)),
    ] {
        assert_eq!(encoded(&workload(mix, protocol, multiget)).0, expected);
    }
}

#[test]
fn reply_lengths_are_exact() {
    let value = "v".repeat(20);
    let mut verified = workload("get=1", Protocol::Meta, 2);
    verified.verify = true;
    for (workload, expected) in [
        (
            workload("get=1", Protocol::Text, 3),
            format!("{}END\r\n", format!("VALUE key:0000000000 0 20\r\n{value}\r\n").repeat(3)),
        ),
        (workload("get=1", Protocol::Meta, 1), format!("VA 20\r\n{value}\r\n")),
        (verified, format!("{}MN\r\n", format!("VA 20 kkey:0000000000\r\n{value}\r\n").repeat(2))),
        (workload("get=1", Protocol::Resp, 1), format!("$20\r\n{value}\r\n")),
        (
            workload("get=1", Protocol::Resp, 12),
            format!("*12\r\n{}", format!("$20\r\n{value}\r\n").repeat(12)),
        ),
        (workload("incr=1", Protocol::Text, 1), "5000000000000000001\r\n".to_string()),
        (workload("incr=1", Protocol::Resp, 1), ":5000000000000000001\r\n".to_string()),
    ] {
        assert_eq!(encoded(&workload).1.reply_bytes as usize, expected.len(), "{expected}");
    }
}

#[test]
fn every_key_of_the_mix_is_stored_once() {
    let stored = |mix: &str| {
        let workload =
            Workload { keys: 2, sizes: Sizes::fixed(0), ..workload(mix, Protocol::Text, 1) };
        let mut encoder = Encoder::in_order(&workload);
        let mut output = Vec::new();
        for _ in 0..workload.preloads() {
            encoder.encode(&mut output, &mut VecDeque::new());
        }
        String::from_utf8(output).unwrap()
    };
    let values = "set key:0000000000 0 0 0\r\n\r\nset key:0000000001 0 0 0\r\n\r\n";
    let counter = |key| format!("set ctr:{key:010} 0 0 19\r\n5000000000000000000\r\n");
    let counters = counter(0) + &counter(1);
    assert_eq!(stored("get=1"), values);
    assert_eq!(stored("incr=1,decr=1"), counters);
    assert_eq!(stored("delete=1,ma=1"), format!("{values}{counters}"));
}

#[test]
fn each_key_has_the_length_of_its_value() {
    let sizes = Sizes::new(&ValueBytes::Trace, &[0, 9, 10], 0);
    let workload = Workload { keys: 3, sizes, ..workload("set=1", Protocol::Text, 1) };
    let mut encoder = Encoder::in_order(&workload);
    let mut output = Vec::new();
    for _ in 0..3 {
        encoder.encode(&mut output, &mut VecDeque::new());
    }
    let text = String::from_utf8(output).unwrap();
    let set = |key: usize, bytes: usize| {
        format!("set key:{key:010} 0 0 {bytes}\r\n{}\r\n", "v".repeat(bytes))
    };
    assert_eq!(text, set(0, 0) + &set(1, 9) + &set(2, 10));
}

#[test]
fn each_thread_and_seed_draws_other_keys() {
    let mut seen = std::collections::HashSet::new();
    for (seed, thread) in [(0, 0), (0, 1), (0, 2), (1, 0), (2, 0), (2, 1)] {
        let workload = Workload { keys: u32::MAX, seed, ..workload("delete=1", Protocol::Text, 1) };
        let mut encoder = Encoder::new(&workload, thread, 3);
        for _ in 0..10_000 {
            seen.insert(encoder.chooser.next(&mut encoder.random));
        }
    }
    // 60,000 draws from 2^32 keys can have a few duplicates, but hardly ten.
    assert!(seen.len() > 59_990, "{} different keys", seen.len());
}

#[test]
fn threads_share_a_trace() {
    let workload =
        Workload { trace: Some(vec![5, 6, 7].into()), ..workload("delete=1", Protocol::Text, 1) };
    let keys = |thread| {
        let mut encoder = Encoder::new(&workload, thread, 2);
        let mut output = Vec::new();
        for _ in 0..3 {
            encoder.encode(&mut output, &mut VecDeque::new());
        }
        String::from_utf8(output).unwrap().replace("delete key:000000000", "").replace("\r\n", "")
    };
    assert_eq!((keys(0), keys(1)), ("576".to_string(), "657".to_string()));
}
