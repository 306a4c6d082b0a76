//! Tests of socket options, with real sockets.

use std::io::{ErrorKind, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::os::fd::AsFd;
use std::time::Duration;

use super::{reset_on_close, set_acknowledge_timeout};

fn connection() -> (TcpStream, TcpStream) {
    let listener = TcpListener::bind("127.0.0.1:0").expect("loopback has free ports");
    let address = listener.local_addr().expect("it is bound");
    let client = TcpStream::connect(address).expect("it listens");
    (client, listener.accept().expect("a client has connected").0)
}

#[test]
fn a_reset_reaches_the_other_end() {
    let (client, mut accepted) = connection();
    reset_on_close(client.as_fd()).expect("every socket has this option");
    drop(client);
    let error = accepted.read(&mut [0]).expect_err("not the regular end of the stream");
    assert_eq!(error.kind(), ErrorKind::ConnectionReset);
}

#[test]
fn a_connection_ends_if_data_is_not_acknowledged() {
    let (mut client, _accepted) = connection();
    set_acknowledge_timeout(client.as_fd(), Duration::from_millis(100)).expect("it is TCP");
    client.set_write_timeout(Some(Duration::from_secs(20))).expect("a positive time");
    let error = loop {
        if let Err(error) = client.write_all(&[0; 64 * 1024]) {
            break error;
        }
    };
    assert_eq!(error.kind(), ErrorKind::TimedOut);
}
