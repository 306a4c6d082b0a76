//! Neighbours that burden a cache while an event happens.

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use ringcache_test_support::documents::document;
use ringcache_test_support::error::or_panic;
use ringcache_test_support::random::Random;
use ringcache_test_support::server::{Connection, ServerAddress};
use ringcache_test_support::writers::records::{FetchedRecord, identify, key};

use crate::table::Pressure;

const READERS: u64 = 8;
/// The gets that a reader sends before it pauses. Their replies exceed the buffers of a socket.
const PIPELINE: usize = 300;
const READER_PAUSE: Duration = Duration::from_secs(1);
const JOB_VALUE_BYTES: usize = 1_000;
const JOB_BATCH: usize = 500;

/// The threads that cause one kind of pressure.
#[derive(Default)]
pub struct Neighbours {
    should_stop: Arc<AtomicBool>,
    threads: Vec<JoinHandle<()>>,
}

impl Neighbours {
    /// The clients use `node`, which must keep running. `keys` are those of the writers.
    pub fn start(pressure: Pressure, node: &ServerAddress, keys: Range<u32>, seed: u64) -> Self {
        let count = match pressure {
            Pressure::None => 0,
            Pressure::Job | Pressure::BusyCore => 1,
            Pressure::PausedReaders => READERS,
        };
        let should_stop = Arc::new(AtomicBool::new(false));
        let threads = (0..count).map(|number| {
            let (should_stop, keys) = (Arc::clone(&should_stop), keys.clone());
            let mut client = or_panic(Connection::open(node));
            let mut random = Random(seed * READERS + number);
            thread::spawn(move || {
                let is_running = || !should_stop.load(Ordering::Relaxed);
                match pressure {
                    Pressure::Job => load(&mut client, &mut random, |_| is_running()),
                    Pressure::PausedReaders => {
                        while is_running() {
                            read_after_pause(&mut client, &keys, &mut random);
                        }
                    }
                    Pressure::BusyCore | Pressure::None => while is_running() {},
                }
            })
        });
        Self { threads: threads.collect(), should_stop }
    }

    /// Ends the pressure. Panics if a neighbour has got a wrong reply, or lost its connection.
    pub fn finish(mut self) {
        self.should_stop.store(true, Ordering::Relaxed);
        for thread in self.threads.drain(..) {
            thread.join().expect("a neighbour has failed");
        }
    }
}

impl Drop for Neighbours {
    fn drop(&mut self) {
        self.should_stop.store(true, Ordering::Relaxed);
    }
}

/// Stores new keys at full speed while `continues` accepts the bytes so far. The values shrink to
/// about a third.
pub fn load(client: &mut Connection, random: &mut Random, continues: impl Fn(u64) -> bool) {
    let text = String::from_utf8(document(0, random.next() >> 1, 1 << 20)).expect("ASCII");
    let mut bytes = 0;
    while continues(bytes) {
        let stores = (0..JOB_BATCH).map(|_| {
            let value = &text[random.index(text.len() - JOB_VALUE_BYTES)..][..JOB_VALUE_BYTES];
            format!("ms job:{:x} {JOB_VALUE_BYTES} q\r\n{value}\r\n", random.next())
        });
        client.send(String::from_iter(stores) + "mn\r\n");
        // Stores fail during a failover.
        while !client.receive_line().starts_with("MN") {}
        bytes += (JOB_BATCH * JOB_VALUE_BYTES) as u64;
    }
}

/// Checks every byte of the replies. The writers change these keys, so any of their values fits.
fn read_after_pause(client: &mut Connection, keys: &Range<u32>, random: &mut Random) {
    let numbers =
        Vec::from_iter((0..PIPELINE).map(|_| keys.start + random.index(keys.len()) as u32));
    client.send(String::from_iter(numbers.iter().map(|it| format!("mg {} v f\r\n", key(*it)))));
    thread::sleep(READER_PAUSE);
    for number in numbers {
        let line = client.receive_line();
        match Vec::from_iter(line.split_whitespace())[..] {
            ["EN"] | ["SERVER_ERROR", ..] => {}
            ["VA", bytes, flags] => {
                let value = client.try_receive_value(bytes.parse().expect(&line)).expect(&line);
                let flags = flags[1..].parse().expect(&line);
                let record = FetchedRecord { value, flags, expires: 0 };
                identify(number, Some(&record)).expect("a paused reader gets the right bytes");
            }
            _ => panic!("a paused reader has got {line:?}"),
        }
    }
}
