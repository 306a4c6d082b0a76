//! Limits on the input, output and pending commands of a session.

use super::{SHARDS, World};
use crate::limits::{INPUT_STEP_BYTES, OUTPUT_BYTES_HIGH};
use crate::options::SessionOptions;
use crate::session::{Session, SessionProgress};

/// Goal: `-R` limits the commands that one call executes, and no command is lost.
#[test]
fn the_request_limit_ends_a_call() {
    for shards in super::SHARDS {
        let mut world = World::with_options(
            shards,
            SessionOptions { requests_limit: 3, ..SessionOptions::default() },
        );
        world.send_at_once(&b"mn\r\n".repeat(8));
        assert_eq!((world.output.bytes.len(), world.progress), (3 * 4, SessionProgress::Hold));
        world.resume();
        assert_eq!((world.output.bytes.len(), world.progress), (6 * 4, SessionProgress::Hold));
        world.resume();
        assert_eq!((world.output.bytes.len(), world.progress), (8 * 4, SessionProgress::Receive));
        assert_eq!(world.node.counters.conn_yields.value(), 2);
    }
}

/// Goal: with `-R 1`, buffered input is not copied for every request. Method: count the moves; the
/// session moves its input only after half of it has been processed.
#[test]
fn kept_input_is_not_moved_for_each_request() {
    let mut world =
        World::with_options(1, SessionOptions { requests_limit: 1, ..SessionOptions::default() });
    world.send_at_once(&b"mn\r\n".repeat(1000));
    let (mut moves, mut kept) = (0, world.session.input.len());
    while world.progress == SessionProgress::Hold {
        world.resume();
        moves += usize::from(world.session.input.len() != kept);
        kept = world.session.input.len();
    }
    assert_eq!(world.output.bytes.len(), 4 * 1000);
    assert!((5..20).contains(&moves), "{moves} moves for 1000 requests");
}

#[test]
fn a_session_is_small() {
    assert!(size_of::<Session>() <= 136, "{} bytes", size_of::<Session>());
}

#[test]
fn an_idle_session_holds_no_buffer() {
    for shards in SHARDS {
        let mut world = World::new(shards);
        let value = "x".repeat(300_000);
        world.send(
            format!("set k 0 0 300000\r\n{value}\r\nset l 0 0 1\r\nx\r\nget k\r\n").as_bytes(),
            10_000,
        );
        world.complete_all();
        assert!(world.received.ends_with(b"\r\nEND\r\n"));
        assert_eq!(world.session.input.capacity(), 0);
        assert!(world.session.pending_replies.is_empty());
    }
}

/// Goal: a large value is received into its record and not buffered in the session.
#[test]
fn a_large_value_is_not_buffered() {
    let mut world = World::new(1);
    let set = format!("set k 0 0 300000\r\n{}\r\n", "x".repeat(300_000));
    for _ in 0..10 {
        world.send(&set.as_bytes()[..200_000], 10_000);
        assert!(world.session.input.capacity() < 100, "only the command line is buffered");
        world.send(&set.as_bytes()[200_000..], 10_000);
        assert_eq!(world.session.input.capacity(), 0);
    }
}

/// Goal: the output for a client that sends requests but does not read stays near its limit, and
/// the client still receives every reply once it reads.
#[test]
fn the_output_for_a_client_that_never_reads_is_limited() {
    for shards in SHARDS {
        for verb in ["get", "mg"] {
            let mut world = World::new(shards);
            let value = "x".repeat(9_000);
            world.ask(format!("set k 0 0 9000\r\n{value}\r\n"));
            let line = if verb == "get" { "get k k k k k k k k k k\r\n" } else { "mg k v\r\n" };
            let reply = if verb == "get" {
                format!("VALUE k 0 9000\r\n{value}\r\n").repeat(10) + "END\r\n"
            } else {
                format!("VA 9000\r\n{value}\r\n")
            };
            world.send_at_once(line.repeat(200).as_bytes());
            assert_eq!(world.progress, SessionProgress::Hold);
            assert!(world.output.len() < OUTPUT_BYTES_HIGH + 10_000, "{}", world.output.len());
            assert!(world.received.is_empty());
            world.complete_all();
            assert_same(&world.received, reply.repeat(200).as_bytes());
        }
    }
}

/// Goal: after the output was full, a partial line after the unanswered reads is parsed from its
/// start.
#[test]
fn a_partial_line_is_parsed_again_after_the_output_was_full() {
    let mut world = World::new(1);
    let value = "x".repeat(9_000);
    world.ask(format!("set k 0 0 9000\r\n{value}\r\n"));
    world.send_at_once(("get k\r\n".repeat(31) + "get" + &" ".repeat(300)).as_bytes());
    assert_eq!(world.progress, SessionProgress::Hold);
    world.send_at_once(b"k\r\n");
    world.complete_all();
    assert_same(
        &world.received,
        format!("VALUE k 0 9000\r\n{value}\r\nEND\r\n").repeat(32).as_bytes(),
    );
}

/// Goal: replies that wait for an earlier write to another shard also stay near the output limit.
#[test]
fn replies_after_a_pending_write_are_limited() {
    let mut world = World::new(4);
    let own = (0..).map(|n| format!("o{n}")).find(|key| world.shard_of(key) == 0).unwrap();
    let other = (0..).map(|n| format!("r{n}")).find(|key| world.shard_of(key) == 1).unwrap();
    let value = "x".repeat(9_000);
    world.ask(format!("set {own} 0 0 9000\r\n{value}\r\n"));
    let stream = format!("set {other} 0 0 1\r\nx\r\n") + &format!("get {own}\r\n").repeat(200);
    world.send_at_once(stream.as_bytes());
    assert_eq!(world.progress, SessionProgress::Hold);
    assert!(world.output.is_empty());
    world.complete_all();
    let expected =
        "STORED\r\n".to_owned() + &format!("VALUE {own} 0 9000\r\n{value}\r\nEND\r\n").repeat(200);
    assert_same(&world.received, expected.as_bytes());
}

#[test]
fn pending_writes_are_limited() {
    let mut world = World::new(2);
    let other = (0..).map(|n| format!("r{n}")).find(|key| world.shard_of(key) == 1).unwrap();
    world.send_at_once(format!("set {other} 0 0 1\r\nx\r\n").repeat(3000).as_bytes());
    assert_eq!(world.progress, SessionProgress::Hold);
    assert_eq!(world.session.writes_waiting(), crate::limits::SESSION_WRITES_WAITING_MAX);
    world.complete_all();
    assert_eq!(world.received, b"STORED\r\n".repeat(3000));
}

#[test]
fn large_values_are_complete() {
    for shards in SHARDS {
        let config = SessionOptions { item_bytes_max: 8 << 20, ..SessionOptions::default() };
        let mut world = World::with_options(shards, config);
        let value: Vec<u8> =
            (0..3_000_000u32).map(|at| (at.wrapping_mul(2_654_435_761) >> 24) as u8).collect();
        for key in ["a", "b", "c"] {
            let mut set = format!("set {key} 0 0 {}\r\n", value.len()).into_bytes();
            set.extend_from_slice(&value);
            set.extend_from_slice(b"\r\n");
            world.send(&set, 16 * 1024);
            assert!(world.session.input.capacity() <= INPUT_STEP_BYTES);
        }
        world.complete_all();
        assert_eq!(std::mem::take(&mut world.received), b"STORED\r\n".repeat(3));
        let received = world.ask("get a b c\r\n");
        let mut expected = Vec::new();
        for key in ["a", "b", "c"] {
            expected.extend_from_slice(format!("VALUE {key} 0 {}\r\n", value.len()).as_bytes());
            expected.extend_from_slice(&value);
            expected.extend_from_slice(b"\r\n");
        }
        expected.extend_from_slice(b"END\r\n");
        assert_same(&received, &expected);
    }
}

/// Goal: while large values are being sent, only replies that contain a value have to wait.
#[test]
fn a_reply_without_the_value_does_not_wait() {
    const BYTES: usize = 10 << 20;
    for shards in SHARDS {
        let config =
            SessionOptions { item_bytes_max: 2 * BYTES as u32, ..SessionOptions::default() };
        let mut world = World::with_options(shards, config);
        for key in ["a", "b"] {
            let set = format!("set {key} 0 0 {BYTES}\r\n{}\r\n", "x".repeat(BYTES));
            assert_eq!(world.ask(set), b"STORED\r\n");
        }
        world.send_at_once(b"get a\r\n");
        let unsent = std::mem::take(&mut world.output);
        assert_eq!(unsent.pinned.len(), 1);
        let short = format!("HD s{BYTES}\r\n");
        assert_eq!(world.ask("mg b s\r\n"), short.as_bytes());
        let after_write = format!("TOUCHED\r\n{short}");
        assert_eq!(world.ask("touch b 100\r\nmg b s\r\n"), after_write.as_bytes());
        world.send_at_once(b"mg b v\r\n");
        assert_eq!((world.progress, world.output.len()), (SessionProgress::WaitForMemory, 0));
    }
}

/// Like `assert_eq`, but prints only the first difference, because the data is large.
fn assert_same(received: &[u8], expected: &[u8]) {
    if received == expected {
        return;
    }
    let at = received.iter().zip(expected).take_while(|(left, right)| left == right).count();
    let shown = |bytes: &[u8]| {
        bytes[at..].iter().take(200).copied().collect::<Vec<u8>>().escape_ascii().to_string()
    };
    panic!(
        "{} of {} bytes, first difference at {at}:\nreceived {}\nexpected {}",
        received.len(),
        expected.len(),
        shown(received),
        shown(expected)
    );
}

/// Goal: a list of keys has no limit, however its bytes arrive, and is not buffered whole.
#[test]
fn a_long_list_of_keys_is_answered_piece_by_piece() {
    for (verb, shards, fragment, is_short) in [
        ("get", 1, 60_000, false),
        ("gets", 4, 1_000, true),
        ("gat 100", 2, 777, true),
        ("gats 100", 1, 5_000, true),
    ] {
        let mut world = World::new(shards);
        let count = if is_short { 500 } else { 30_000 };
        let keys: Vec<_> = (0..count).map(|number| format!("{number:0200}")).collect();
        keys.iter().step_by(50).for_each(|key| _ = world.ask(format!("ms {key} 1\r\nx\r\n")));
        for piece in format!("{verb} {}  \r\nmn\r\n", keys.join(" ")).as_bytes().chunks(fragment) {
            world.room.is_short = is_short;
            world.send_at_once(piece);
            world.complete_all();
            assert!(world.session.buffered_bytes() < if is_short { 10_000 } else { 5 << 20 });
        }
        let reply = String::from_utf8(std::mem::take(&mut world.received)).expect("text");
        let found = reply.lines().filter_map(|line| line.strip_prefix("VALUE ")?.split(' ').next());
        assert!(found.eq(keys.iter().step_by(50).map(String::as_str)), "{verb}");
        assert!(reply.ends_with("x\r\nEND\r\nMN\r\n") && reply.matches("END").count() == 1);
    }
}

#[test]
fn a_bad_key_late_in_a_long_list_gets_an_error() {
    for end in ["", "\r\n"] {
        let mut world = World::new(1);
        world.room.is_short = true;
        world.send_at_once(format!("get {}", "key ".repeat(1000)).as_bytes());
        let reply = world.ask(format!("{}{end}", "k".repeat(3000)));
        assert_eq!(reply, b"CLIENT_ERROR bad command line format\r\n");
    }
}

/// Method: the pieces end at each place around the end of the first value, and far from it.
#[test]
fn a_pipeline_of_long_writes_may_be_cut_anywhere() {
    for (shards, bytes) in [(1, 3_000), (1, 40_000), (3, 3_000), (3, 40_000)] {
        let (mut requests, mut replies) = (String::new(), String::new());
        for key in ["a", "b", "c", "d"] {
            let value = key.repeat(bytes);
            requests += &format!("set {key} 0 0 {bytes}\r\n{value}\r\nget {key}\r\n");
            replies += &format!("STORED\r\nVALUE {key} 0 {bytes}\r\n{value}\r\nEND\r\n");
        }
        let mut world = World::new(shards);
        for fragment in (bytes..bytes + 50).chain([700, bytes / 2, bytes * 5 / 2]) {
            world.send(requests.as_bytes(), fragment);
            world.complete_all();
            assert!(std::mem::take(&mut world.received) == replies.as_bytes(), "{fragment}");
        }
    }
}

#[test]
fn long_writes_are_counted_between_reads() {
    let set = format!("set a 0 0 9000\r\n{}\r\n", "x".repeat(9_000));
    let count = |input: String| Session::new().value_bytes_in(input.as_bytes());
    assert_eq!(count(format!("get a\r\n{set}").repeat(3)), 3 * set.len());
    assert_eq!(count("get a\r\n".repeat(100) + &set), 0, "the search is bounded");
}
