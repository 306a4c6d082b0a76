//! Tests of both drivers with real sockets, with and without each optional kernel feature.

mod readiness;

use std::collections::VecDeque;
use std::fs::File;
use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::rc::Rc;
use std::sync::{Arc, mpsc};
use std::time::Duration;

use super::dispatch::Backend;
use super::uring::UringDriver;
use super::uring::buffers::Buffering;
use super::{Completion, Driver, IoInterface, Outgoing, Received, Wait, ZeroCopy};
use crate::connection::ConnectionId;
use crate::limits::{RECEIVE_BUFFER_BYTES, RECEIVE_BUFFERS_WHOLE};
use crate::wakers::Wakers;

const CONNECTION: ConnectionId = ConnectionId { connection: 3, generation: 9 };

struct Fixture {
    driver: Driver,
    wakers: Arc<Wakers>,
    completions: VecDeque<Completion>,
}

impl Fixture {
    fn new(create: impl FnOnce(&Wakers) -> Driver) -> Self {
        let wakers = Arc::new(Wakers::new(1).expect("eventfds can be created"));
        Self { driver: create(&wakers), wakers, completions: VecDeque::new() }
    }

    /// A fixture for each interface, with the least receive memory.
    fn both() -> impl Iterator<Item = Self> {
        [IoInterface::Uring, IoInterface::Epoll].into_iter().map(|interface| {
            eprintln!("with {}", interface.name());
            Self::new(|wakers| Driver::new(interface, wakers, 0, 0).expect("it is available"))
        })
    }

    /// A ring as on kernels that use a whole buffer for each receive.
    fn with_whole_buffers() -> Self {
        Self::new(|wakers| {
            let ring = UringDriver::new(wakers.event(0), Buffering::Whole, u64::MAX);
            Driver(Backend::Uring(ring.expect("io_uring is available")))
        })
    }

    /// Waits for the next completion.
    fn next(&mut self) -> Completion {
        for _ in 0..100 {
            if let Some(completion) = self.completions.pop_front() {
                return completion;
            }
            self.driver.submit(Wait::UpTo(Duration::from_millis(100)));
            self.driver.take_completions(&mut self.completions, &self.wakers);
        }
        panic!("no completion within ten seconds");
    }

    /// Receives `bytes` bytes, with as many requests as necessary.
    fn receive(&mut self, socket: &OwnedFd, bytes: usize) -> Vec<u8> {
        let mut all = Vec::new();
        while all.len() < bytes {
            let Completion::Received { connection_id, received, more } = self.next() else {
                panic!("expected a receive completion")
            };
            assert_eq!(connection_id, CONNECTION);
            match received {
                Received::Bytes(chunk) => {
                    all.extend_from_slice(self.driver.bytes(&chunk));
                    self.driver.release(chunk);
                }
                Received::NoBuffer => assert!(!more, "another request is needed"),
                _ => panic!("the peer only sends"),
            }
            if !more {
                self.driver.receive(CONNECTION, socket.as_fd());
            }
        }
        all
    }
}

fn pair() -> (OwnedFd, UnixStream) {
    let (ours, theirs) = UnixStream::pair().expect("sockets can be created");
    (ours.into(), theirs)
}

fn pair_of_unix() -> (OwnedFd, File) {
    let (ours, theirs) = pair();
    (ours, OwnedFd::from(theirs).into())
}

fn pair_of_tcp() -> (OwnedFd, File) {
    let listener = TcpListener::bind("127.0.0.1:0").expect("loopback has free ports");
    let theirs =
        TcpStream::connect(listener.local_addr().expect("it is bound")).expect("it listens");
    theirs.set_nodelay(true).expect("it is a TCP socket");
    (listener.accept().expect("it was connected").0.into(), OwnedFd::from(theirs).into())
}

fn pattern(bytes: usize) -> Vec<u8> {
    (0..bytes).map(|at| (at * 31 / 16) as u8).collect()
}

#[test]
fn bytes_arrive_in_order_with_every_kind_of_buffer() {
    for mut fixture in Fixture::both().chain([Fixture::with_whole_buffers()]) {
        let (ours, mut theirs) = pair();
        fixture.driver.receive(CONNECTION, ours.as_fd());
        let all = pattern(20 * RECEIVE_BUFFER_BYTES + 77);
        let sent = all.clone();
        let sender = std::thread::spawn(move || {
            for piece in sent.chunks(5_003) {
                theirs.write_all(piece).expect("the driver reads");
            }
            theirs
        });
        assert_eq!(fixture.receive(&ours, all.len()), all);
        drop(sender.join().expect("the sender does not panic"));
        loop {
            let Completion::Received { received, more, .. } = fixture.next() else {
                panic!("expected a receive completion")
            };
            if matches!(received, Received::End) {
                break assert!(!more, "nothing follows the end");
            }
            // The previous loop had just requested another receive.
            assert!(matches!(received, Received::NoBuffer));
            fixture.driver.receive(CONNECTION, ours.as_fd());
        }
    }
}

#[test]
fn a_ring_stops_receiving_while_no_buffer_is_free() {
    let mut fixture = Fixture::with_whole_buffers();
    let (ours, mut theirs) = pair();
    fixture.driver.receive(CONNECTION, ours.as_fd());
    let mut kept = Vec::new();
    let piece = pattern(100);
    for _ in 0..RECEIVE_BUFFERS_WHOLE {
        theirs.write_all(&piece).expect("it fits");
        let Completion::Received { received: Received::Bytes(chunk), .. } = fixture.next() else {
            panic!("bytes were sent")
        };
        kept.push(chunk);
    }
    theirs.write_all(b"late").expect("it fits");
    let Completion::Received { received: Received::NoBuffer, more: false, .. } = fixture.next()
    else {
        panic!("every buffer is in use")
    };
    for chunk in kept {
        assert_eq!(fixture.driver.bytes(&chunk), piece);
        fixture.driver.release(chunk);
    }
    fixture.driver.receive(CONNECTION, ours.as_fd());
    assert_eq!(fixture.receive(&ours, 4), b"late");
}

#[test]
fn a_nonblocking_send_writes_what_fits() {
    for mut fixture in Fixture::both() {
        let (ours, mut theirs) = pair();
        let all = pattern(4 << 20);
        let mut outgoing = Box::<Outgoing>::default();
        outgoing.output.push(&all);
        fixture.driver.send(CONNECTION, ours.as_fd(), outgoing, true);
        let Completion::Sent { connection_id, outgoing, result } = fixture.next() else {
            panic!("expected a send completion")
        };
        assert_eq!(connection_id, CONNECTION);
        let sent = result.expect("a part fits");
        assert!(0 < sent && sent < all.len(), "only a part fits");
        assert_eq!(outgoing.unsent_bytes(), all.len() - sent);
        let reader = std::thread::spawn(move || {
            let mut read = vec![0; 4 << 20];
            theirs.read_exact(&mut read).expect("all is sent");
            read
        });
        fixture.driver.send(CONNECTION, ours.as_fd(), outgoing, false);
        let Completion::Sent { outgoing, .. } = fixture.next() else {
            panic!("expected a send completion")
        };
        assert_eq!(outgoing.unsent_bytes(), 0);
        assert!(reader.join().expect("the reader does not panic") == all, "the bytes are the same");
    }
}

#[test]
fn a_failed_send_returns_the_replies() {
    for mut fixture in Fixture::both() {
        let (ours, theirs) = pair();
        drop(theirs);
        let mut outgoing = Box::<Outgoing>::default();
        outgoing.output.push(b"hello");
        fixture.driver.send(CONNECTION, ours.as_fd(), outgoing, true);
        let Completion::Sent { outgoing, result, .. } = fixture.next() else {
            panic!("expected a send completion")
        };
        assert_eq!((result, outgoing.unsent_bytes()), (Err(libc::EPIPE), 5));
    }
}

#[test]
fn a_stopped_request_completes_once_more() {
    for mut fixture in Fixture::both() {
        let (ours, _theirs) = pair();
        fixture.driver.receive(CONNECTION, ours.as_fd());
        fixture.driver.submit(Wait::No);
        fixture.driver.stop_receiving(CONNECTION, ours.as_fd());
        let Completion::Received { received: Received::Canceled, more: false, .. } = fixture.next()
        else {
            panic!("receiving was stopped")
        };
        let mut outgoing = Box::<Outgoing>::default();
        outgoing.output.push(&pattern(4 << 20));
        let index = fixture.driver.send(CONNECTION, ours.as_fd(), outgoing, false);
        fixture.driver.submit(Wait::No);
        fixture.driver.stop_sending(CONNECTION, index);
        let Completion::Sent { .. } = fixture.next() else { panic!("the send was stopped") };
    }
}

/// A closed client must not cancel the send of another one that has reused its index.
#[test]
fn a_cancel_affects_only_its_own_connection() {
    for mut fixture in Fixture::both() {
        let (ours, mut theirs) = pair();
        let all = pattern(4 << 20);
        let mut outgoing = Box::<Outgoing>::default();
        outgoing.output.push(&all);
        let index = fixture.driver.send(CONNECTION, ours.as_fd(), outgoing, false);
        fixture.driver.submit(Wait::No);
        fixture.driver.stop_sending(
            ConnectionId { generation: CONNECTION.generation + 1, ..CONNECTION },
            index,
        );
        let reader = std::thread::spawn(move || {
            let mut received = vec![0; 4 << 20];
            theirs.read_exact(&mut received).expect("everything is sent");
            received
        });
        let Completion::Sent { outgoing, .. } = fixture.next() else {
            panic!("expected a send completion")
        };
        assert_eq!(outgoing.unsent_bytes(), 0);
        assert!(reader.join().expect("the reader does not panic") == all, "the bytes are the same");
    }
}

#[test]
fn each_request_accepts_one_connection_until_all_are_canceled() {
    for mut fixture in Fixture::both() {
        let listener = TcpListener::bind("127.0.0.1:0").expect("loopback is available");
        let address = listener.local_addr().expect("it is bound");
        (0..5).for_each(|_| fixture.driver.accept(5, listener.as_fd()));
        let clients: Vec<_> =
            (0..3).map(|_| TcpStream::connect(address).expect("it listens")).collect();
        for _ in &clients {
            let Completion::Accepted { listener: 5, socket: Ok(_) } = fixture.next() else {
                panic!("three clients have connected")
            };
        }
        fixture.driver.stop_accepting(5);
        for _ in 0..2 {
            let Completion::Accepted { socket: Err(_), .. } = fixture.next() else {
                panic!("accepting was stopped")
            };
        }
    }
}

#[test]
fn a_sleeping_driver_is_woken_by_message_and_by_event() {
    for (interface, by_message) in
        [(IoInterface::Uring, true), (IoInterface::Uring, false), (IoInterface::Epoll, false)]
    {
        let wakers = Arc::new(Wakers::new(2).expect("eventfds can be created"));
        let (sleeper_wakers, (created, exists)) = (Arc::clone(&wakers), mpsc::channel());
        let sleeper = std::thread::spawn(move || {
            let mut driver =
                Driver::new(interface, &sleeper_wakers, 0, 0).expect("it is available");
            created.send(()).expect("the test waits");
            let start = std::time::Instant::now();
            // Several times, because epoll never resets the eventfd.
            for _ in 0..3 {
                driver.submit(Wait::UpTo(Duration::from_secs(60)));
                driver.take_completions(&mut VecDeque::new(), &sleeper_wakers);
            }
            start.elapsed()
        });
        exists.recv().expect("the sleeper does not panic");
        let mut driver = Driver::new(interface, &wakers, 1, 0).expect("it is available");
        if let (Backend::Uring(ring), false) = (&mut driver.0, by_message) {
            ring.never_send_messages();
        }
        let mut completions = VecDeque::new();
        // One wake-up is enough for a sleeping worker; the others are for one that was not asleep
        // yet.
        while !sleeper.is_finished() {
            driver.wake(0, &wakers);
            driver.submit(Wait::UpTo(Duration::from_millis(10)));
            driver.take_completions(&mut completions, &wakers);
        }
        let slept = sleeper.join().expect("the sleeper does not panic");
        assert!(slept < Duration::from_secs(60), "{interface:?}, by message: {by_message}");
    }
}

#[test]
fn the_alarm_fires_once_each_time_it_is_set() {
    for mut fixture in Fixture::both() {
        for _ in 0..2 {
            fixture.driver.set_alarm(|| Duration::from_millis(1));
            fixture.driver.set_alarm(|| panic!("it is already set"));
            fixture.driver.submit(Wait::Alarm);
            fixture.driver.take_completions(&mut fixture.completions, &fixture.wakers);
            assert!(fixture.completions.is_empty(), "no other completion exists");
        }
    }
}

#[test]
fn completions_of_nonblocking_sends_are_not_pending_work() {
    for mut fixture in Fixture::both() {
        let (ours, mut theirs) = pair();
        fixture.driver.receive(CONNECTION, ours.as_fd());
        let mut outgoing = Box::<Outgoing>::default();
        outgoing.output.push(b"hello");
        fixture.driver.send(CONNECTION, ours.as_fd(), outgoing, true);
        fixture.driver.submit(Wait::No);
        assert!(!fixture.driver.has_pending_work(), "the send was expected to complete");
        theirs.write_all(b"hello").expect("it fits");
        assert!(fixture.driver.has_pending_work());
        fixture.driver.submit(Wait::No);
        assert!(fixture.driver.has_pending_work(), "completions stay until they are taken");
        assert!(matches!(fixture.next(), Completion::Sent { result: Ok(5), .. }));
        assert!(matches!(fixture.next(), Completion::Received { .. }));
        assert!(!fixture.driver.has_pending_work());
    }
}

/// Goal: buffers can be reused as soon as a send has completed. Loopback copies anyway, and Unix
/// sockets refuse zero-copy sends; both then get plain ones.
#[test]
fn zero_copy_sends_fall_back_without_losing_a_byte() {
    let kinds = [pair_of_tcp, pair_of_unix].into_iter();
    for (mut fixture, (ours, theirs)) in
        kinds.flat_map(|kind| Fixture::both().map(move |fixture| (fixture, kind())))
    {
        let state = Rc::<ZeroCopy>::default();
        let reader = std::thread::spawn(move || {
            let mut received = vec![];
            (&theirs).read_to_end(&mut received).map(|_| received)
        });
        let (all, mut buffer) = (pattern(3_000_000), Box::<Outgoing>::default());
        for piece in all.chunks(300_001) {
            buffer.output.push(piece);
            while buffer.unsent_bytes() > 0 {
                fixture.driver.send_bulk(CONNECTION, ours.as_fd(), buffer, &state);
                let Completion::Sent { outgoing, result: Ok(_) | Err(libc::EAGAIN), .. } =
                    fixture.next()
                else {
                    panic!("the send has failed")
                };
                buffer = outgoing;
            }
            buffer.reuse();
        }
        drop(ours);
        assert!(reader.join().expect("it does not panic").expect("it can read") == all);
        for _ in (0..1000).take_while(|_| state.has_pinned()) {
            fixture.driver.submit(Wait::UpTo(Duration::from_millis(10)));
            fixture.driver.take_completions(&mut fixture.completions, &fixture.wakers);
        }
        buffer.output.push(&all[..300_000]);
        let is_ring = matches!(fixture.driver.0, Backend::Uring(_));
        assert!(!state.has_pinned());
        assert!(!is_ring || !state.should_use(&buffer));
        assert_eq!(Rc::strong_count(&state), 1, "a send is still in flight");
    }
}
