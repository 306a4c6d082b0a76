//! nutcracker, also called twemproxy, as a proxy for two servers: one over TCP, one over a Unix
//! socket.

use std::path::{Path, PathBuf};

use ringcache_test_support::ports::free_port;
use ringcache_test_support::wait::holds_within;

use crate::server::{
    Connection, Directory, Launch, REPLY_TIMEOUT, Server, ServerAddress, peer_program,
};

const KEYS: usize = 200;

#[test]
fn two_servers_behind_a_proxy() {
    let Some(program) = installed_for_root().or_else(|| peer_program("nutcracker")) else { return };
    let directory = Directory::create();
    let socket = directory.path().join("second");
    let first = Server::ringcached(&["-t", "2"]);
    let second = Server::ringcached_at(&socket);
    let proxy = start_proxy(&program, &directory, first.port(), &socket);
    let mut connection = proxy.connect();

    for key in 0..KEYS {
        assert_eq!(connection.ask(&format!("set key{key} {key} 0 5\r\nvalue")), "STORED");
    }
    let counts = [&first, &second].map(|server| server.stat_number("curr_items") as usize);
    assert!(counts[0] > 0 && counts[1] > 0 && counts[0] + counts[1] == KEYS, "{counts:?}");
    each_command_arrives(&mut connection);
    assert_eq!(found(&mut connection), KEYS);

    // Without the second server, the first one gets all keys, and those of the second one are
    // misses.
    drop(second);
    assert!(
        holds_within(REPLY_TIMEOUT, || found(&mut proxy.connect()) == counts[0]),
        "the proxy sees the loss"
    );
    let second = Server::ringcached_at(&socket);
    assert!(
        holds_within(REPLY_TIMEOUT, || {
            let mut connection = proxy.connect();
            for key in 0..KEYS {
                connection.ask(&format!("set key{key} {key} 0 5\r\nvalue"));
            }
            found(&mut connection) == KEYS && second.stat_number("curr_items") as usize == counts[1]
        }),
        "the proxy comes back"
    );
}

fn each_command_arrives(connection: &mut Connection) {
    for (command, reply) in [
        ("get key7", "VALUE key7 7 5\r\nvalue\r\nEND\r\n"),
        ("get none", "END\r\n"),
        ("add key7 0 0 1\r\nx", "NOT_STORED\r\n"),
        ("replace key7 7 0 5\r\nother", "STORED\r\n"),
        ("append key7 0 0 1\r\n+", "STORED\r\n"),
        ("prepend key7 0 0 1\r\n-", "STORED\r\n"),
        ("get key7", "VALUE key7 7 7\r\n-other+\r\nEND\r\n"),
        ("set count 0 0 2\r\n40", "STORED\r\n"),
        ("incr count 2", "42\r\n"),
        ("decr count 50", "0\r\n"),
        ("touch count 100", "TOUCHED\r\n"),
        ("delete count", "DELETED\r\n"),
        ("delete count", "NOT_FOUND\r\n"),
    ] {
        connection.send(format!("{command}\r\n"));
        let received = connection.receive(reply.len());
        assert_eq!(String::from_utf8_lossy(&received), reply, "{command}");
    }
    connection.send("gets key7\r\n");
    let found = String::from_utf8(connection.receive_until(b"END\r\n")).expect("the reply is text");
    let unique = found.split_whitespace().nth(4).expect("gets returns a CAS unique");
    assert_eq!(connection.ask(&format!("cas key7 7 0 5 {unique}\r\nvalue")), "STORED");
    assert_eq!(connection.ask(&format!("cas key7 7 0 5 {unique}\r\nother")), "EXISTS");
}

/// Requests all keys with one `get`, and returns the number of hits.
fn found(connection: &mut Connection) -> usize {
    let keys: Vec<String> = (0..KEYS).map(|key| format!("key{key}")).collect();
    connection.send(format!("get {}\r\n", keys.join(" ")));
    let mut count = 0;
    loop {
        let line = connection.receive_line();
        if !line.starts_with("VALUE ") {
            return count;
        }
        connection.receive_line();
        count += 1;
    }
}

/// Debian installs it in a folder that is only in the PATH of root.
fn installed_for_root() -> Option<PathBuf> {
    Some(PathBuf::from("/usr/sbin/nutcracker")).filter(|path| path.is_file())
}

fn start_proxy(program: &Path, directory: &Directory, first: u16, second: &Path) -> Server {
    let socket = directory.path().join("proxy");
    let pool = format!(
        "ringcache:\n  listen: {} 0600\n  hash: fnv1a_64\n  distribution: ketama\n  \
         timeout: 10000\n  auto_eject_hosts: true\n  server_retry_timeout: 100\n  \
         server_failure_limit: 1\n  servers:\n   \
         - 127.0.0.1:{first}:1 first\n   - {}:1 second\n",
        socket.display(),
        second.display()
    );
    let file = directory.write("nutcracker.yml", pool).display().to_string();
    // The port for its statistics can't be disabled.
    let arguments = ["-c", &file, "-a", "127.0.0.1", "-s", &free_port().to_string()];
    let address = ServerAddress::Unix(socket);
    Server::start(Launch::other(program.into(), directory.clone(), &arguments, address))
}
