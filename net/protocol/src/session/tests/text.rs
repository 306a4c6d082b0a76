//! The classic text commands.

use super::Conversation;
use crate::options::SessionOptions;

#[test]
fn set_and_get() {
    Conversation::new()
        .step("get k\r\n", "END\r\n")
        .step("set k 0 0 5\r\nhello\r\n", "STORED\r\n")
        .step("get k\r\n", "VALUE k 0 5\r\nhello\r\nEND\r\n")
        .step("set k 4294967295 0 0\r\n\r\n", "STORED\r\n")
        .step("get k\r\n", "VALUE k 4294967295 0\r\n\r\nEND\r\n")
        .step(b"set b 5 0 9\r\n\0\r\n\xffget \r\r\n", "STORED\r\n")
        .step("get b\n", b"VALUE b 5 9\r\n\0\r\n\xffget \r\r\nEND\r\n")
        .step(
            "  get   k   b  k missing k \r\n",
            b"VALUE k 4294967295 0\r\n\r\nVALUE b 5 9\r\n\0\r\n\xffget \r\r\n\
              VALUE k 4294967295 0\r\n\r\nVALUE k 4294967295 0\r\n\r\nEND\r\n",
        )
        .play();
}

#[test]
fn conditional_stores() {
    Conversation::new()
        .step("replace k 0 0 1\r\na\r\n", "NOT_STORED\r\n")
        .step("add k 1 0 1\r\nb\r\n", "STORED\r\n")
        .step("add k 2 0 1\r\nc\r\n", "NOT_STORED\r\n")
        .step("get k\r\n", "VALUE k 1 1\r\nb\r\nEND\r\n")
        .step("replace k 3 0 2\r\ndd\r\n", "STORED\r\n")
        .step("get k\r\n", "VALUE k 3 2\r\ndd\r\nEND\r\n")
        .play();
}

#[test]
fn joining_keeps_flags() {
    Conversation::new()
        .step("append k 0 0 1\r\na\r\n", "NOT_STORED\r\n")
        .step("prepend k 0 0 1\r\na\r\n", "NOT_STORED\r\n")
        .step("set k 7 0 3\r\nmid\r\n", "STORED\r\n")
        .step("append k 9 0 4\r\n-end\r\n", "STORED\r\n")
        .step("prepend k 9 0 6\r\nstart-\r\n", "STORED\r\n")
        .step("get k\r\n", "VALUE k 7 13\r\nstart-mid-end\r\nEND\r\n")
        .play();
}

#[test]
fn compare_and_swap() {
    Conversation::new()
        .step("cas k 0 0 1 5\r\na\r\n", "NOT_FOUND\r\n")
        .step("set k 0 0 1\r\na\r\n", "STORED\r\n")
        .step("gets k\r\n", "VALUE k 0 1 {a}\r\na\r\nEND\r\n")
        .step("cas k 0 0 1 0\r\nb\r\n", "EXISTS\r\n")
        .step("cas k 0 0 1 {a}\r\nb\r\n", "STORED\r\n")
        .step("cas k 0 0 1 {a}\r\nc\r\n", "EXISTS\r\n")
        .step("cas k 0 0 1 {a} noreply\r\nc\r\n", "")
        .step("gets k nothing\r\n", "VALUE k 0 1 {b}\r\nb\r\nEND\r\n")
        .play();
}

#[test]
fn without_cas_uniques_are_zero() {
    Conversation::with_options(SessionOptions { cas: false, ..SessionOptions::default() })
        .step("set k 0 0 1\r\na\r\n", "STORED\r\n")
        .step("gets k\r\n", "VALUE k 0 1 0\r\na\r\nEND\r\n")
        .step("cas k 0 0 1 0\r\nb\r\n", "EXISTS\r\n")
        .step("mg k c\r\n", "HD c0\r\n")
        .step("ms k 1 c\r\nx\r\n", "HD c0\r\n")
        .step("ma n N0 c\r\n", "HD c0\r\n")
        .step("ma n E7 c\r\n", "HD c0\r\n")
        .step("ma n C7\r\n", "EX\r\n")
        .step("ma n C0\r\n", "HD\r\n")
        .step("md n C7\r\n", "EX\r\n")
        .step("md n C0\r\n", "HD\r\n")
        .play();
}

#[test]
fn delete_accepts_the_old_delay() {
    Conversation::new()
        .step("delete k\r\n", "NOT_FOUND\r\n")
        .step("set k 0 0 1\r\na\r\n", "STORED\r\n")
        .step("delete k\r\n", "DELETED\r\n")
        .step("get k\r\n", "END\r\n")
        .step("delete k 0\r\n", "NOT_FOUND\r\n")
        .step("delete k noreply\r\n", "")
        .step("delete k 0 noreply\r\n", "")
        .step(
            "delete k 1\r\n",
            "CLIENT_ERROR bad command line format.  Usage: delete <key> [noreply]\r\n",
        )
        .step(
            "delete a b c d e\r\n",
            "CLIENT_ERROR bad command line format.  Usage: delete <key> [noreply]\r\n",
        )
        .step("delete\r\n", "CLIENT_ERROR bad command line format\r\n")
        .play();
}

#[test]
fn arithmetic() {
    Conversation::new()
        .step("incr n 1\r\n", "NOT_FOUND\r\n")
        .step("set n 3 0 2\r\n10\r\n", "STORED\r\n")
        .step("incr n 5\r\n", "15\r\n")
        .step("decr n 6\r\n", "9\r\n")
        .step("get n\r\n", "VALUE n 3 2\r\n9 \r\nEND\r\n")
        .step("decr n 10\r\n", "0\r\n")
        .step("incr n 18446744073709551615\r\n", "18446744073709551615\r\n")
        .step("incr n 2\r\n", "1\r\n")
        .step("incr n 1 noreply\r\n", "")
        .step("set t 0 0 3\r\nabc\r\n", "STORED\r\n")
        .step("incr t 1\r\n", "CLIENT_ERROR cannot increment or decrement non-numeric value\r\n")
        .step("incr n -1\r\n", "CLIENT_ERROR invalid numeric delta argument\r\n")
        .step("decr n x noreply\r\n", "")
        .step("incr n\r\n", "CLIENT_ERROR bad command line format\r\n")
        .play();
}

#[test]
fn touch_and_get_and_touch() {
    Conversation::new()
        .step("touch k 10\r\n", "NOT_FOUND\r\n")
        .step("gat 10 k\r\n", "END\r\n")
        .step("set k 0 0 1\r\na\r\n", "STORED\r\n")
        .step("set l 2 0 2\r\nbb\r\n", "STORED\r\n")
        .step("touch k 10\r\n", "TOUCHED\r\n")
        .step("mg k t\r\n", "HD t10\r\n")
        .step("touch k 0\r\n", "TOUCHED\r\n")
        .step("mg k t\r\n", "HD t-1\r\n")
        .step(
            "gat 100 k missing l k\r\n",
            "VALUE k 0 1\r\na\r\nVALUE l 2 2\r\nbb\r\nVALUE k 0 1\r\na\r\nEND\r\n",
        )
        .step("mg k t\r\n", "HD t100\r\n")
        .step("gats 200 l\r\n", "VALUE l 2 2 {l}\r\nbb\r\nEND\r\n")
        .step("touch k 5 noreply\r\n", "")
        .step("gat -1 k\r\n", "VALUE k 0 1\r\na\r\nEND\r\n")
        .step("get k\r\n", "END\r\n")
        .step("touch l -1\r\n", "TOUCHED\r\n")
        .step("get l\r\n", "END\r\n")
        .step("touch l x\r\n", "CLIENT_ERROR invalid exptime argument\r\n")
        .step("gat x l\r\n", "CLIENT_ERROR invalid exptime argument\r\n")
        .step("gat 10\r\n", "CLIENT_ERROR bad command line format\r\n")
        .step("touch l\r\n", "CLIENT_ERROR bad command line format\r\n")
        .play();
}

#[test]
fn a_write_follows_the_reads_before_it() {
    Conversation::new()
        .step("set k 0 0 1\r\na\r\n", "STORED\r\n")
        .step("gat 100 k\r\ndelete k\r\nget k\r\n", "VALUE k 0 1\r\na\r\nEND\r\nDELETED\r\nEND\r\n")
        .step(
            "set k 0 0 1\r\nb\r\nget k\r\nset k 0 0 1\r\nc\r\nget k\r\ndelete k\r\nget k\r\n",
            "STORED\r\nVALUE k 0 1\r\nb\r\nEND\r\nSTORED\r\nVALUE k 0 1\r\nc\r\nEND\r\n\
             DELETED\r\nEND\r\n",
        )
        .play();
}

#[test]
fn expiry_of_stores() {
    for shards in super::SHARDS {
        let mut world = super::World::new(shards);
        assert_eq!(world.ask("set n 0 -1 1\r\na\r\nget n\r\n"), b"STORED\r\nEND\r\n");
        assert_eq!(world.ask("set k 0 5 1\r\na\r\nmg k t\r\n"), b"STORED\r\nHD t5\r\n");
        assert_eq!(world.ask("set a 0 1700000007 1\r\na\r\nmg a t\r\n"), b"STORED\r\nHD t7\r\n");
        assert_eq!(world.ask("set o 0 2592001 1\r\na\r\nget o\r\n"), b"STORED\r\nEND\r\n");
        world.advance(4);
        assert_eq!(world.ask("get k\r\n"), b"VALUE k 0 1\r\na\r\nEND\r\n");
        world.advance(1);
        assert_eq!(world.ask("get k a\r\n"), b"VALUE a 0 1\r\na\r\nEND\r\n");
        world.advance(2);
        assert_eq!(world.ask("get a\r\n"), b"END\r\n");
    }
}

#[test]
fn noreply_suppresses_errors_of_classic_commands() {
    let long = "k".repeat(251);
    Conversation::new()
        .step("set k 0 0 1 noreply\r\na\r\n", "")
        .step("set k 0 0 1 noreply\r\nab\r\n", "CLIENT_ERROR bad command line format\r\n")
        .step("add k 0 0 1 noreply\r\nb\r\n", "")
        .step("append k 0 0 1 noreply\r\nb\r\n", "")
        .step("get k\r\n", "VALUE k 0 2\r\nab\r\nEND\r\n")
        .step(format!("set {long} 0 0 1 noreply\r\na\r\n"), "")
        .step(format!("touch {long} 0 noreply\r\n"), "")
        .step("touch k x noreply\r\n", "")
        .step("verbosity noreply\r\n", "")
        .step("flush_all noreply\r\n", "")
        .step("get k\r\n", "END\r\n")
        .play();
}

#[test]
fn times_after_january_2038_are_not_truncated() {
    let times = ["2147483648", "4102444800", "4294967296", "4294967297", "9223372036854775807"];
    for (time, shards) in
        times.into_iter().flat_map(|time| super::SHARDS.map(|shards| (time, shards)))
    {
        let mut world = super::World::new(shards);
        for store in [
            format!("set k 0 {time} 1\r\na\r\n"),
            format!("set k 0 9 1\r\na\r\ntouch k {time}\r\n"),
            format!("set k 0 9 1\r\na\r\ngat {time} k\r\n"),
            format!("ms k 1 T{time}\r\na\r\n"),
            format!("set k 0 9 1\r\na\r\nmg k T{time}\r\n"),
            format!("ma k N{time}\r\n"),
        ] {
            assert!(!world.ask(&store).windows(5).any(|word| word == b"ERROR"), "{store}");
            world.advance(10);
            assert!(world.ask("get k\r\n").starts_with(b"VALUE"), "{store}");
            world.ask("delete k\r\n");
        }
        world.ask(format!("set k 0 0 1\r\na\r\nflush_all {time}\r\n"));
        world.advance(10);
        assert!(world.ask("get k\r\n").starts_with(b"VALUE"), "flush_all {time}");
    }
}

#[test]
fn no_two_keys_have_the_same_cas_unique() {
    for shards in super::SHARDS {
        let mut world = super::World::new(shards);
        let mut seen = std::collections::HashSet::new();
        for key in 0..300 {
            let reply = world.ask(format!("set k{key} 0 0 1\r\na\r\ngets k{key}\r\n"));
            let words: Vec<&[u8]> = reply.split(|byte| byte.is_ascii_whitespace()).collect();
            assert!(seen.insert(words[6].to_vec()), "{}", reply.escape_ascii());
        }
    }
}

/// Goal: the short way for plain sets changes no reply and no record. Method: compares damaged
/// pipelines with a session that has `-R`, which uses only the general parser.
#[test]
fn plain_sets_behave_like_all_others() {
    let pipeline = format!(
        "set a 1 0 2\r\nab\r\nset b 429496729 2592000 0 noreply\r\n\r\n\
         set {} 0 0 1\r\nc\r\nset a 7 100 3\r\ndef\r\nmg a f t v\r\nmg b f t v\r\n",
        "k".repeat(250)
    );
    for shards in [1, 2] {
        let mut worlds = [u32::MAX, 1000].map(|requests_limit| {
            let options = SessionOptions { requests_limit, ..SessionOptions::default() };
            super::World::with_options(shards, options)
        });
        for at in (0..pipeline.len()).filter(|at| !pipeline[*at..].starts_with("kkkkkkkkk")) {
            for inserted in ["", " ", "\n", "\r", "\t", "\0", "0", "9", "-", "+", "é"] {
                for rest in [&pipeline[at..], &pipeline[at + 1..]] {
                    let input = [&pipeline[..at], inserted, rest].concat();
                    let [plain, general] = worlds.each_mut().map(|world| {
                        world.session = super::Session::new();
                        world.ask(&input).escape_ascii().to_string()
                    });
                    assert_eq!(plain, general, "{input:?}");
                }
            }
        }
    }
}
