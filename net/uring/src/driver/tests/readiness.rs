//! Cases in which a driver that is told of each change only once could forget a socket.

use std::io::{Read, Write};
use std::net::UdpSocket;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};

use rustix::net::{SendFlags, Shutdown, send, shutdown};

use super::{CONNECTION, Fixture, pair, pair_of_tcp, pair_of_unix, pattern};
use crate::connection::ConnectionId;
use crate::driver::{Completion, DatagramEnds, Outgoing, OutgoingDatagram, Received, Wait};
use crate::limits::{RECEIVE_BUFFER_BYTES, RECEIVE_BUFFERS_MIN, UDP_BUFFERS};
use crate::sys;

impl Fixture {
    /// The next completion, which is that of a receive. The bytes are empty at the end of the
    /// stream, and `None` if no buffer was free.
    fn next_received(&mut self) -> (ConnectionId, Option<Vec<u8>>, bool) {
        let Completion::Received { connection_id, received, more } = self.next() else {
            panic!("expected a receive completion")
        };
        let bytes = match received {
            Received::Bytes(chunk) => {
                let bytes = self.driver.bytes(&chunk).to_vec();
                self.driver.release(chunk);
                Some(bytes)
            }
            Received::End => Some(Vec::new()),
            Received::NoBuffer => None,
            _ => panic!("the connection has failed"),
        };
        (connection_id, bytes, more)
    }

    /// Starts a send that is too long for the socket's buffer, and returns its index.
    fn block_send(&mut self, socket: &OwnedFd, bytes: &[u8]) -> u32 {
        let mut outgoing = Box::<Outgoing>::default();
        outgoing.output.push(bytes);
        let index = self.driver.send(CONNECTION, socket.as_fd(), outgoing, false);
        self.driver.submit(Wait::No);
        self.driver.take_completions(&mut self.completions, &self.wakers);
        assert!(self.completions.is_empty(), "the send waits for room");
        index
    }
}

#[test]
fn the_end_of_a_stream_is_reported_if_it_arrives_with_data() {
    for kind in [pair_of_tcp, pair_of_unix] {
        for mut fixture in Fixture::both() {
            let (ours, mut theirs) = kind();
            fixture.driver.receive(CONNECTION, ours.as_fd());
            fixture.driver.submit(Wait::No);
            theirs.write_all(b"last").expect("it fits");
            shutdown(&theirs, Shutdown::Write).expect("it is connected");
            assert_eq!(fixture.receive(&ours, 4), b"last");
            assert_eq!(fixture.next_received(), (CONNECTION, Some(vec![]), false));
        }
    }
}

#[test]
fn data_after_a_short_read_is_received() {
    for mut fixture in Fixture::both() {
        let (ours, mut theirs) = pair_of_tcp();
        for (sent, limit, expected) in
            [("ab", 9, "ab"), ("cdefg", 2, "cd"), ("", 3, "efg"), ("h", 9, "h")]
        {
            // The data arrives while no request is active.
            theirs.write_all(sent.as_bytes()).expect("it fits");
            fixture.driver.submit(Wait::No);
            fixture.driver.receive_once(CONNECTION, ours.as_fd(), limit);
            assert_eq!(fixture.next_received(), (CONNECTION, Some(expected.into()), false));
        }
        fixture.driver.receive(CONNECTION, ours.as_fd());
        for bytes in [1, RECEIVE_BUFFER_BYTES, 2, RECEIVE_BUFFER_BYTES + 1] {
            theirs.write_all(&pattern(bytes)).expect("it fits");
            assert_eq!(fixture.receive(&ours, bytes), pattern(bytes));
        }
    }
}

/// Method: a read ends before the urgent byte, although more data follows it.
#[test]
fn urgent_data_does_not_stall_a_receive() {
    for mut fixture in Fixture::both() {
        let (ours, mut theirs) = pair_of_tcp();
        fixture.driver.receive(CONNECTION, ours.as_fd());
        fixture.driver.submit(Wait::No);
        send(&theirs, b"before!", SendFlags::OOB).expect("it fits");
        theirs.write_all(b"after").expect("it fits");
        assert_eq!(fixture.receive(&ours, 11), b"beforeafter");
    }
}

#[test]
fn more_data_than_the_receive_memory_holds_is_not_lost() {
    let sent = pattern(RECEIVE_BUFFER_BYTES + 1_000);
    for mut fixture in Fixture::both() {
        let mut pairs: Vec<_> = (0..4 * RECEIVE_BUFFERS_MIN).map(|_| pair()).collect();
        for (connection, (ours, theirs)) in (0..).zip(&mut pairs) {
            theirs.write_all(&sent).expect("it fits");
            fixture.driver.receive(ConnectionId { connection, ..CONNECTION }, ours.as_fd());
        }
        let mut all = vec![Vec::new(); pairs.len()];
        while all.iter().any(|received| received.len() < sent.len()) {
            let (connection_id, bytes, more) = fixture.next_received();
            let at = connection_id.connection as usize;
            all[at].extend(bytes.unwrap_or_default());
            if !more {
                fixture.driver.receive(connection_id, pairs[at].0.as_fd());
            }
        }
        assert!(all.iter().all(|received| *received == sent));
    }
}

/// Method: `dup2` closes the socket and reuses its number in one step, so that no other test can
/// take the number.
#[test]
fn a_reused_descriptor_is_a_new_socket() {
    for mut fixture in Fixture::both() {
        let mut descriptor = pair().0;
        let number = descriptor.as_raw_fd();
        for generation in 0..3 {
            let (ours, mut theirs) = pair();
            rustix::io::dup2(ours, &mut descriptor).expect("both are open");
            assert_eq!(descriptor.as_raw_fd(), number);
            let id = ConnectionId { generation, ..CONNECTION };
            fixture.driver.receive_once(id, descriptor.as_fd(), 9);
            fixture.driver.submit(Wait::No);
            theirs.write_all(b"new").expect("it fits");
            assert_eq!(fixture.next_received(), (id, Some(b"new".into()), false));
        }
    }
}

#[test]
fn a_closed_socket_ends_the_stream_of_its_peer() {
    for mut fixture in Fixture::both() {
        let (ours, mut theirs) = pair();
        theirs.write_all(b"a").expect("it fits");
        fixture.driver.receive_once(CONNECTION, ours.as_fd(), 9);
        assert_eq!(fixture.next_received().1, Some(b"a".into()));
        fixture.driver.close(ours);
        fixture.driver.submit(Wait::No);
        assert_eq!(theirs.read(&mut [0]).expect("it was closed in order"), 0);
    }
}

#[test]
fn a_blocked_send_continues_when_the_peer_reads() {
    let all = pattern(1 << 20);
    for mut fixture in Fixture::both() {
        let (ours, mut theirs) = pair();
        // Twice, because the first send leaves the socket watched for room.
        for _ in 0..2 {
            fixture.block_send(&ours, &all);
            let mut read = vec![0; all.len()];
            std::thread::scope(|scope| {
                scope.spawn(|| theirs.read_exact(&mut read).expect("all is sent"));
                let Completion::Sent { outgoing, result, .. } = fixture.next() else {
                    panic!("expected a send completion")
                };
                assert_eq!((result, outgoing.unsent_bytes()), (Ok(all.len()), 0));
            });
            assert!(read == all, "the bytes are the same");
        }
    }
}

#[test]
fn a_canceled_send_reports_its_progress() {
    let all = pattern(1 << 20);
    for mut fixture in Fixture::both() {
        let (ours, mut theirs) = pair();
        let index = fixture.block_send(&ours, &all);
        fixture.driver.stop_sending(CONNECTION, index);
        let Completion::Sent { outgoing, result: Ok(sent), .. } = fixture.next() else {
            panic!("a part was sent")
        };
        assert!(sent > 0 && outgoing.unsent_bytes() == all.len() - sent);
        shutdown(&ours, Shutdown::Write).expect("it is connected");
        let mut read = Vec::new();
        theirs.read_to_end(&mut read).expect("the stream ends");
        assert!(read == all[..sent], "{} bytes of {sent} have arrived", read.len());
    }
}

#[test]
fn a_blocked_send_ends_when_the_peer_leaves() {
    for mut fixture in Fixture::both() {
        let (ours, theirs) = pair();
        fixture.block_send(&ours, &pattern(1 << 20));
        drop(theirs);
        let Completion::Sent { outgoing, .. } = fixture.next() else {
            panic!("expected a send completion")
        };
        assert!(outgoing.unsent_bytes() > 0);
    }
}

/// Receives the next datagram on the socket with the number 7.
fn next_datagram(fixture: &mut Fixture, socket: &UdpSocket) -> (DatagramEnds, Vec<u8>) {
    loop {
        let Completion::Datagram { socket: 7, received, more } = fixture.next() else {
            panic!("expected a datagram")
        };
        if !more {
            fixture.driver.receive_datagrams(7, socket.as_fd()).expect("it is registered");
        }
        if let Received::Bytes(chunk) = received {
            let (ends, bytes) = fixture.driver.datagram(&chunk).expect("it is complete");
            let datagram = (ends, bytes.to_vec());
            fixture.driver.release_datagram(chunk);
            return datagram;
        }
    }
}

#[test]
fn datagrams_arrive_and_leave_with_their_addresses() {
    for mut fixture in Fixture::both() {
        let bound = sys::bind_udp(&([127, 0, 0, 1], 0).into(), false);
        let ours = UdpSocket::from(bound.expect("loopback has free ports"));
        let address = ours.local_addr().expect("it is bound");
        let client = UdpSocket::bind("127.0.0.1:0").expect("loopback has free ports");
        let ends = DatagramEnds { remote: client.local_addr().expect("it is bound"), local: None };
        fixture.driver.receive_datagrams(7, ours.as_fd()).expect("it can be registered");
        // More than there are buffers.
        let lengths = 1..3 * usize::from(UDP_BUFFERS);
        for length in lengths.clone() {
            client.send_to(&pattern(length), address).expect("it fits");
        }
        for length in lengths {
            assert_eq!(next_datagram(&mut fixture, &ours), (ends, pattern(length)));
        }
        let local = Some([127, 0, 0, 2].into());
        let (ends, bytes) = (DatagramEnds { local, ..ends }, b"reply".to_vec());
        let reply = Box::new(OutgoingDatagram { socket: 7, ends, bytes });
        fixture.driver.send_datagram(ours.as_fd(), reply, true);
        assert!(matches!(fixture.next(), Completion::DatagramSent { result: Ok(5), .. }));
        let (bytes, source) = client.recv_from(&mut [0; 9]).expect("it was sent");
        assert_eq!((bytes, Some(source.ip()), source.port()), (5, local, address.port()));
        fixture.driver.stop_receiving_datagrams(7);
        let Completion::Datagram { received: Received::Canceled, more: false, .. } = fixture.next()
        else {
            panic!("receiving was stopped")
        };
    }
}

#[test]
fn input_arrives_although_each_turn_awaits_a_send() {
    for mut fixture in Fixture::both() {
        let (socket, mut peer) = pair();
        fixture.driver.receive(CONNECTION, socket.as_fd());
        peer.write_all(b"request").unwrap();
        for _ in 0..2 {
            let mut outgoing = Box::<Outgoing>::default();
            outgoing.output.push(b"reply");
            fixture.driver.send(CONNECTION, socket.as_fd(), outgoing, true);
            fixture.driver.await_last_send();
            fixture.driver.submit(Wait::Alarm);
            fixture.driver.take_completions(&mut fixture.completions, &fixture.wakers);
        }
        assert!(fixture.completions.iter().any(|it| matches!(it, Completion::Received { .. })));
    }
}
