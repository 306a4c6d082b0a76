//! Stops, crashes and starts in any order: clients reach the running node.

use std::os::unix::net::UnixStream;
use std::process::Command;

use crate::ports::free_port;
use crate::server::{Directory, Server, ringcached_path, run, run_ringcached};

#[test]
fn a_killed_node_starts_again_at_once() {
    let directory = Directory::create();
    let memory = directory.path().join("memory");
    let memory = memory.to_str().expect("UTF-8");
    let (port, udp_port) = (free_port().to_string(), free_port().to_string());
    let mut server = Server::ringcached(&["-p", &port, "-U", &udp_port, "-e", memory]);
    for round in 0..10 {
        // Requests in flight keep more of the process's sockets open.
        let clients: Vec<_> = (0..10).map(|_| server.connect()).collect();
        drop(server);
        // If the server does not start, this panics with its log.
        server = Server::ringcached(&["-p", &port, "-U", &udp_port, "-e", memory]);
        assert_eq!(server.connect().ask("mn"), "MN", "round {round}");
        drop(clients);
    }
}

#[test]
fn a_node_does_not_replace_the_socket_of_a_running_one() {
    let directory = Directory::create();
    let path = directory.path().join("socket");
    let server = Server::ringcached_at(&path);
    let second =
        run(Command::new(ringcached_path()).args(["--admin-socket", "off", "-s"]).arg(&path));
    let text = String::from_utf8_lossy(&second.stderr).into_owned();
    assert!(
        second.status.code() == Some(71) && text.contains("another process listens there"),
        "{text}"
    );
    assert_eq!(server.connect().ask("mn"), "MN");
}

#[test]
fn a_stopping_node_keeps_the_socket_of_its_successor() {
    let directory = Directory::create();
    let path = directory.path().join("socket");
    let mut first = Server::ringcached_at(&path);
    std::fs::remove_file(&path).expect("the first node listens there");
    let second = Server::ringcached_at(&path);
    first.signal("TERM");
    assert!(first.wait().success());
    UnixStream::connect(&path).expect("the file of the second node stays");
    assert_eq!(second.connect().ask("mn"), "MN");
}

#[test]
fn a_port_in_use_is_an_error_that_names_it() {
    let server = Server::ringcached(&[]);
    let output = run_ringcached(&["-l", "127.0.0.1", "-p", &server.port().to_string()]);
    let text = String::from_utf8_lossy(&output.stderr).into_owned();
    assert!(
        output.status.code() == Some(71) && text.contains(&server.port().to_string()),
        "{text}"
    );
}
