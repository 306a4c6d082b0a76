//! Tests of the ring with a handler that echoes everything.

use std::io::{Read, Write};
use std::os::unix::net::UnixStream;

use super::*;

/// Echoes every byte, and records the end of the connection.
struct Echo {
    closed: bool,
}

impl StreamHandler for Echo {
    fn handle_bytes(&mut self, _connection: usize, bytes: &[u8], output: &mut Vec<u8>) {
        output.extend_from_slice(bytes);
    }
    fn handle_close(&mut self, _connection: usize, error: Option<io::Error>) {
        assert!(error.is_none(), "{error:?}");
        self.closed = true;
    }
}

#[test]
fn echoes_more_bytes_than_all_buffers_hold() {
    let (near, far) = UnixStream::pair().unwrap();
    let total = 4 << 20;
    let client = std::thread::spawn(move || {
        let sent: Vec<u8> = (0..total).map(|i: u32| (i % 251) as u8).collect();
        let mut writer = far.try_clone().unwrap();
        let copy = sent.clone();
        let writing = std::thread::spawn(move || writer.write_all(&copy).unwrap());
        let mut back = vec![0; sent.len()];
        let mut reader = far;
        reader.read_exact(&mut back).unwrap();
        writing.join().unwrap();
        assert!(sent == back, "the bytes came back changed");
    });
    let mut ring = ClientRing::new(1).unwrap();
    ring.add(near.into()).unwrap();
    let mut echo = Echo { closed: false };
    while !echo.closed {
        ring.turn(TurnWait::AtMost(Duration::from_secs(5)), &mut echo).unwrap();
    }
    client.join().unwrap();
}

#[test]
fn drops_with_operations_in_flight() {
    let (near, _far) = UnixStream::pair().unwrap();
    let mut ring = ClientRing::new(1).unwrap();
    let number = ring.add(near.into()).unwrap();
    ring.output(number, |output| output.resize(8 << 20, b'x'));
    ring.turn(TurnWait::Poll, &mut Echo { closed: false }).unwrap();
}
