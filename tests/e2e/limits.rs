//! Connections: ten thousand at once, one too many, idle ones, clients that never read, and too few
//! file descriptors.

use std::time::Duration;

use crate::frames::{Frame, code};
use crate::server::{Connection, REPLY_TIMEOUT, Server, Transport};
use crate::wait::{await_value, holds_within};

/// The number of connections to open, if the limit on open files allows it.
const CONNECTIONS: usize = 10_000;

/// Without CAS uniques, an item is eight bytes smaller. This applies to every command and every
/// shard.
#[test]
fn the_largest_item_has_the_same_size_as_in_memcached() {
    for (flags, fixed_bytes) in
        [(&["-t", "3", "-I", "1k"][..], 59), (&["-t", "3", "-I", "1k", "-C"], 51)]
    {
        let server = Server::ringcached(flags);
        let mut connection = server.connect();
        let largest = 1024 - fixed_bytes - 2;
        for number in 10..30 {
            let value = "x".repeat(largest);
            assert_eq!(
                connection.ask(&format!("set {number} 0 0 {largest}\r\n{value}")),
                "STORED",
                "{flags:?}"
            );
            assert_eq!(
                connection.ask(&format!("append {number} 0 0 1\r\nx")),
                "NOT_STORED",
                "{flags:?}"
            );
            let value = format!("{value}x");
            let answer = connection.ask(&format!("set {number} 0 0 {}\r\n{value}", value.len()));
            assert_eq!(answer, "SERVER_ERROR object too large for cache", "{flags:?}");
            let most = largest - 1;
            assert_eq!(
                connection.ask(&format!("set {number} 0 0 {most}\r\n{}", &value[..most])),
                "STORED"
            );
            assert_eq!(
                connection.ask(&format!("append {number} 0 0 1\r\nx")),
                "STORED",
                "{flags:?}"
            );
        }
    }
}

#[test]
fn ten_thousand_connections_are_open_at_once() {
    let count = CONNECTIONS.min(descriptors_left());
    if count < CONNECTIONS {
        eprintln!(
            "only {count} connections: the limit of open files of this process allows no more"
        );
    }
    let server = Server::ringcached(&["-c", &(count + 100).to_string(), "-t", "2"]);
    let mut connections: Vec<Connection> = (0..count).map(|_| server.connect()).collect();
    for (number, connection) in connections.iter_mut().enumerate() {
        connection.send(format!(
            "set k{} 0 0 5\r\n{number:05}\r\nget k{}\r\n",
            number % 7,
            number % 7
        ));
        let expected = format!("STORED\r\nVALUE k{} 0 5\r\n{number:05}\r\nEND\r\n", number % 7);
        assert_eq!(String::from_utf8_lossy(&connection.receive(expected.len())), expected);
    }
    let stat =
        connections[count - 1].stat("stats", "curr_connections").expect("the statistic exists");
    assert!(stat.parse::<usize>().expect("a number") >= count, "{stat} of {count}");
}

#[test]
fn idle_connections_cost_little_memory() {
    const IDLE: usize = 1_000;
    const BYTES_MAX: u64 = 2 << 20;
    let server = Server::ringcached(&["-c", "2000", "-t", "1"]);
    let mut connections: Vec<Connection> = (0..IDLE).map(|_| server.connect()).collect();
    // Each connection is used once, so that the memory that it keeps afterwards is counted.
    connections.iter_mut().for_each(|connection| assert_eq!(connection.ask("mn"), "MN"));
    drop(connections);
    let before = stable_bytes(&server);
    let mut connections: Vec<Connection> = (0..IDLE).map(|_| server.connect()).collect();
    connections.iter_mut().for_each(|connection| assert_eq!(connection.ask("mn"), "MN"));
    let cost = stable_bytes(&server).saturating_sub(before);
    assert!(cost < BYTES_MAX, "{IDLE} idle connections cost {cost} bytes");
}

/// All connections are listed, whichever workers serve them.
#[test]
fn every_connection_is_listed() {
    let server = Server::ringcached(&["-t", "2", "-o", "relaxed_privileges"]);
    let mut connections: Vec<Connection> = (0..6).map(|_| server.connect()).collect();
    assert_eq!(connections[0].ask("debugtime p"), "OK");
    connections.iter_mut().for_each(|connection| assert_eq!(connection.ask("mn"), "MN"));
    connections[0].send("stats conns\r\n");
    let listed =
        String::from_utf8(connections[0].receive_until(b"END\r\n")).expect("stats are text");
    assert_eq!(
        listed.matches(":addr tcp:127.0.0.1:").count() - listed.matches("conn_listening").count(),
        6,
        "{listed}"
    );
    assert!(listed.matches(":secs_since_last_cmd 0").count() >= 6, "{listed}");
    for worker in 0..2 {
        assert_eq!(
            listed.matches(&format!(":ringcache_worker {worker}\r\n")).count(),
            3,
            "{listed}"
        );
    }
}

/// The names are those that memcached shows for the same input.
#[test]
fn each_connection_shows_its_state() {
    let server = Server::ringcached(&["-t", "2"]);
    let set = Frame::request(code::APPEND).key("key").value("value").bytes();
    let inputs: [(&[u8], &str); 10] = [
        (b"", "conn_new_cmd"),
        (b"mn\r\n", "conn_read"),
        (b"mn\r\nset k 0", "conn_read"),
        (b"set k 0 0 5\r\n", "conn_nread"),
        (b"set k 0 0 5\r\nvalue\r", "conn_nread"),
        (b"set k 0 0 500000\r\nvalue", "conn_nread"),
        (b"set k 0 0 5000000\r\nvalue", "conn_swallow"),
        (&set[..25], "conn_read"),
        (&set[..set.len() - 1], "conn_nread"),
        (b"watch\r\n", "conn_watch"),
    ];
    let mut asking = server.connect();
    for (input, state) in inputs {
        let mut connection = server.connect();
        connection.send(input);
        let mut expected = vec!["conn_listening", "conn_parse_cmd", state];
        expected.sort_unstable();
        await_value(|| states(&mut asking), |states| *states == expected);
        drop(connection);
        await_value(|| states(&mut asking), |states| states.len() == 2);
    }
}

/// The states in `stats conns`, sorted.
fn states(connection: &mut Connection) -> Vec<String> {
    connection.send("stats conns\r\n");
    let listed = String::from_utf8(connection.receive_until(b"END\r\n")).expect("stats are text");
    let states = listed.lines().filter_map(|line| line.split_once(":state "));
    let mut states: Vec<String> = states.map(|(_, state)| state.to_owned()).collect();
    states.sort_unstable();
    states
}

#[test]
fn connections_over_a_unix_socket_show_its_path() {
    let server = Server::ringcached_on(Transport::Unix, &["-t", "2"]);
    let mut connection = server.connect();
    connection.send("stats conns\r\n");
    let listed = String::from_utf8(connection.receive_until(b"END\r\n")).expect("stats are text");
    assert_eq!(listed.matches(":addr unix:/").count(), 2, "{listed}");
    assert_eq!(listed.matches(":listen_addr unix:/").count(), 1, "{listed}");
}

#[test]
fn a_connection_over_the_limit_gets_an_error() {
    const MAX: usize = 64;
    let server = Server::ringcached(&["-c", &MAX.to_string(), "-t", "2"]);
    let mut connections = Vec::new();
    let refused = (0..MAX * 3).find_map(|_| {
        let mut connection = server.connect();
        // The server sends the refusal without a request, so it arrives before the reply or instead
        // of it.
        let _ = connection.try_send("mn\r\n");
        let reply = connection.receive_line();
        if reply == "MN" {
            connections.push(connection);
            return None;
        }
        Some(reply)
    });
    assert_eq!(refused.as_deref(), Some("ERROR Too many open connections"));
    assert!(connections.len() <= MAX, "{} were accepted", connections.len());
    assert_eq!(connections[0].ask("mn"), "MN", "the others are served");
    drop(connections);
    assert!(holds_within(REPLY_TIMEOUT, || Connection::open(server.address())
        .is_ok_and(|mut again| again.ask("mn") == "MN")));
    assert!(server.stat_number("rejected_connections") >= 1);
}

#[test]
fn the_server_survives_a_storm_of_connections() {
    let mut server = Server::ringcached(&["-c", "200", "-t", "2"]);
    std::thread::scope(|scope| {
        for thread in 0..4 {
            let address = server.address().clone();
            scope.spawn(move || {
                for number in 0..1_000 {
                    let Ok(mut connection) = Connection::open(&address) else { continue };
                    // Closes the connection immediately, after half a command, or without reading
                    // the reply.
                    let sent = ["", "get k", "get k\r\n"][(number + thread) % 3];
                    let _ = connection.try_send(sent);
                }
            });
        }
    });
    assert!(server.is_running(), "{}", server.stderr());
    assert!(holds_within(REPLY_TIMEOUT, || server.connect().ask("mn") == "MN"));
    // The connection that requests the statistics is counted too.
    assert!(
        holds_within(REPLY_TIMEOUT, || server.stat_number("curr_connections") <= 5),
        "{}",
        server.stat("curr_connections")
    );
}

#[test]
fn the_server_survives_a_lack_of_descriptors() {
    let mut server = Server::ringcached(&["-t", "2"]);
    let mut early = server.connect();
    assert_eq!(early.ask("mn"), "MN");
    // Only five descriptors remain, as if something else had used the rest.
    let held =
        std::fs::read_dir(format!("/proc/{}/fd", server.pid())).expect("the server runs").count();
    server.limit_descriptors(held + 5);
    let connections: Vec<_> =
        (0..50).filter_map(|_| Connection::open(server.address()).ok()).collect();
    assert_eq!(early.ask("mn"), "MN", "existing connections are served");
    std::thread::sleep(Duration::from_millis(200));
    assert!(server.is_running(), "{}", server.stderr());
    drop(connections);
    assert!(
        holds_within(REPLY_TIMEOUT, || replies_in_time(&server)),
        "new connections are served again"
    );
}

#[test]
fn a_limit_of_open_files_without_room_for_a_client_is_refused() {
    // Not even root may raise the limit as far as this -c needs.
    let flags = ["-c", "2147483647", "-t", "4", "-l", "127.0.0.1", "-p", "-1"];
    let output = crate::server::run_limited(32, &flags);
    let text = String::from_utf8_lossy(&output.stderr).into_owned();
    assert_eq!(output.status.code(), Some(71));
    assert!(text.contains("the limit of open files is 32, but at least"), "{text}");
}

#[test]
fn unread_large_replies_are_not_buffered() {
    const VALUE: usize = 1_000_000;
    const GETS: usize = 2_000;
    let server = Server::ringcached(&["-t", "1"]);
    let mut connection = server.connect();
    connection.send(format!("set k 0 0 {VALUE}\r\n{}\r\n", "v".repeat(VALUE)));
    assert_eq!(connection.receive_line(), "STORED");
    let before = server.resident_bytes();
    connection.set_timeouts(Duration::from_millis(300));
    // Requests two gigabytes of replies and reads none. The sending ends when the server stops
    // reading.
    let _ = connection.try_send("get k\r\n".repeat(GETS));
    assert_eq!(server.connect().ask("mn"), "MN", "others are served meanwhile");
    let grown = server.resident_bytes().saturating_sub(before);
    assert!(grown < 16 << 20, "the server buffers {grown} bytes");
    connection.set_timeouts(Duration::from_secs(20));
    let reply = format!("VALUE k 0 {VALUE}\r\n{}\r\nEND\r\n", "v".repeat(VALUE));
    for _ in 0..5 {
        assert!(
            connection.receive(reply.len()) == reply.as_bytes(),
            "the delayed replies arrive in order"
        );
    }
}

#[test]
fn unread_small_replies_are_not_buffered() {
    let server = Server::ringcached(&["-t", "2"]);
    let before = server.resident_bytes();
    let requests = "mg none k Oabcdefghijklmnopqrstuvwxyz\r\n".repeat(10_000);
    let mut connections: Vec<Connection> = (0..20).map(|_| server.connect()).collect();
    for connection in &mut connections {
        connection.set_timeouts(Duration::from_millis(100));
        while connection.try_send(&requests).is_ok() {}
    }
    let grown = server.resident_bytes().saturating_sub(before);
    assert!(
        grown < 32 << 20,
        "the server buffers {grown} bytes for {} connections",
        connections.len()
    );
    assert_eq!(server.connect().ask("mn"), "MN");
}

#[test]
fn idle_connections_are_closed_after_the_timeout() {
    let server = Server::ringcached(&["-o", "idle_timeout=1000,relaxed_privileges"]);
    let mut connection = server.connect();
    assert_eq!(connection.ask("mn"), "MN");
    server.connect().send("debugtime 1001\r\n");
    assert_eq!(connection.receive_to_end(), b"");
    assert!(server.stat_number("idle_kicks") >= 1);
}

#[test]
fn connections_are_spread_over_one_worker_per_core() {
    let server = Server::ringcached(&["-t", "4"]);
    let mut connections: Vec<Connection> = (0..40).map(|_| server.connect()).collect();
    connections.iter_mut().for_each(|connection| assert_eq!(connection.ask("mn"), "MN"));
    connections[0].send("stats conns\r\n");
    let listed =
        String::from_utf8(connections[0].receive_until(b"END\r\n")).expect("stats are text");
    let counts = [0, 1, 2, 3]
        .map(|worker| listed.matches(&format!(":ringcache_worker {worker}\r\n")).count());
    let (serving, others) =
        counts.split_at(ringcache_uring::sys::allowed_processors().len().min(4));
    assert!(serving.iter().all(|count| count.abs_diff(40 / serving.len()) <= 2), "{counts:?}");
    assert!(others.iter().all(|count| *count == 0), "{counts:?}");
}

/// Resident memory once it has stopped changing.
fn stable_bytes(server: &Server) -> u64 {
    let mut last = server.resident_bytes();
    for _ in 0..100 {
        std::thread::sleep(Duration::from_millis(50));
        let bytes = server.resident_bytes();
        if bytes == last {
            break;
        }
        last = bytes;
    }
    last
}

fn replies_in_time(server: &Server) -> bool {
    let Ok(mut connection) = Connection::open(server.address()) else { return false };
    connection.set_timeouts(Duration::from_millis(500));
    connection.try_send("mn\r\n").is_ok() && connection.receive_line() == "MN"
}

/// How many sockets this process may still open.
fn descriptors_left() -> usize {
    let limits = std::fs::read_to_string("/proc/self/limits").expect("Linux has it");
    let line = limits
        .lines()
        .find(|line| line.starts_with("Max open files"))
        .expect("the limit is listed");
    let soft: usize =
        line.split_whitespace().nth(3).and_then(|number| number.parse().ok()).unwrap_or(1024);
    // Other tests of this binary hold sockets at the same time.
    soft.saturating_sub(500)
}
