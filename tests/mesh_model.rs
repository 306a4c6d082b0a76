//! Explores every interleaving of the mesh's queue, doorbell, sleep flag and loans, of the times of
//! writes, and of held records, with loom, on the server's own source files.
//!
//! A lost wake-up appears as a deadlock, a missing ordering as two threads in one slot. To see the
//! models fail, remove the fence from `SleepFlag::must_wake`, or publish a position or a
//! loan with `Relaxed`.

#[path = "../net/uring/src/doorbell.rs"]
#[expect(dead_code, reason = "the models have few senders")]
mod doorbell;
#[path = "../net/worker/src/held_records.rs"]
mod held_records;
#[path = "../net/uring/src/loan.rs"]
mod loan;
#[path = "../net/uring/src/queue.rs"]
mod queue;
#[path = "../net/uring/src/sleep_flag.rs"]
mod sleep_flag;
#[path = "../net/worker/src/write_times.rs"]
mod write_times;

/// Loom's replacements for the types that `net/uring/src/lib.rs` provides to these files.
mod sync {
    use std::ops::Deref;

    pub use loom::cell::UnsafeCell;
    pub use loom::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering, fence};
    pub use loom::sync::{Arc, Condvar, Mutex, MutexGuard};

    /// One poll reaches both ways in which an owner gets its value back.
    pub const SPINS: usize = 1;

    /// A model needs no padding.
    pub struct CachePadded<T>(T);

    impl<T> CachePadded<T> {
        pub fn new(value: T) -> Self {
            Self(value)
        }
    }

    impl<T> Deref for CachePadded<T> {
        type Target = T;

        fn deref(&self) -> &T {
            &self.0
        }
    }
}

use loom::cell::Cell;
use loom::sync::{Arc, Notify};
use loom::thread;
use ringcache_engine::{KeyHash, SlotSet};

use doorbell::{Doorbell, Senders};
use held_records::{HeldRecords, Hold, KeyWrites, MissedKind};
use loan::{Borrower, Lender};
use queue::{Consumer, Producer, queue};
use sleep_flag::SleepFlag;

/// A worker whose turn began earlier does not hide the write of another one.
#[test]
fn the_latest_write_time_stays() {
    explore(|| {
        let at = std::time::Duration::from_secs;
        let times = Arc::new(write_times::WriteTimes::new(1));
        let of_other = Arc::clone(&times);
        let other = thread::spawn(move || of_other.note(Some(7), at(1)));
        times.note(Some(7), at(2));
        other.join().expect("it does not panic");
        assert_eq!(times.last(7), at(2));
    });
}

/// After waiting for the other worker to process a takeover, a worker sees that worker's new hold,
/// even if another hold in the same slot is released concurrently.
#[test]
fn a_hold_is_visible_once_its_takeover_is_complete() {
    explore(|| {
        let held = Arc::new(HeldRecords::default());
        let hash = KeyHash(7);
        let mut slots = SlotSet::default();
        slots.insert(hash.slot());
        held.note_takeover(None, 0);
        held.note_takeover(None, 1);
        held.add(Hold::Slot(hash.slot().0));
        let of_other = Arc::clone(&held);
        let other = thread::spawn(move || {
            of_other.add(Hold::Key(hash.0));
            of_other.note_write(hash, MissedKind { invalidates: true, is_store_in_doubt: true });
            of_other.note_takeover(Some(0), 1);
        });
        held.release(Hold::Slot(hash.slot().0));
        if held.is_complete_for(1) {
            assert_eq!(held.find(hash), Some(Hold::Key(hash.0)));
            assert!(held.has_any_in(&slots));
            let writes = KeyWrites {
                last: 1,
                has_invalidation: true,
                has_store_in_doubt: true,
                is_unordered: false,
            };
            assert_eq!(held.writes_of(hash), writes);
        }
        other.join().expect("it does not panic");
        assert!(held.is_complete_for(1));
        assert_eq!(held.find(KeyHash(8)), None);
    });
}

/// Three messages through two slots: the queue is full, and its positions wrap around.
#[test]
fn messages_arrive_once_and_in_order() {
    explore(|| {
        let (mut producer, mut consumer) = queue::<Box<u32>>(2);
        let sender = thread::spawn(move || {
            for number in 0..3 {
                let mut message = Box::new(number);
                while let Err(back) = producer.push(message) {
                    message = back;
                    thread::yield_now();
                }
            }
        });
        for expected in 0..3 {
            let message = loop {
                match consumer.pop() {
                    Some(message) => break message,
                    None => thread::yield_now(),
                }
            };
            assert_eq!(*message, expected);
        }
        assert!(consumer.is_empty());
        sender.join().expect("the sender does not panic");
    });
}

/// A worker that announces its sleep, checks its queues again, and sleeps; and the senders that
/// wake it after a push.
struct Sleeper {
    sleep_flag: SleepFlag,
    doorbell: Doorbell,
    /// Replaces the system call in which a worker sleeps, and the message that wakes it.
    woken: Notify,
}

impl Sleeper {
    fn new() -> Arc<Self> {
        let doorbell = Doorbell::default();
        Arc::new(Self { sleep_flag: SleepFlag::default(), doorbell, woken: Notify::new() })
    }

    fn send(&self, sender: u16, producer: &mut Producer<u32>, message: u32) {
        producer.push(message).expect("the queue has room");
        self.doorbell.ring(sender);
        if self.sleep_flag.must_wake() {
            self.woken.notify();
        }
    }

    fn receive(&self, queues: &mut [Consumer<u32>], messages: usize) -> Vec<u32> {
        let mut received = Vec::new();
        loop {
            let mut senders = Senders::default();
            self.doorbell.take(&mut senders);
            for sender in senders {
                received.extend(std::iter::from_fn(|| queues[usize::from(sender)].pop()));
            }
            if received.len() == messages {
                return received;
            }
            self.sleep_flag.set_asleep();
            if self.doorbell.is_silent() {
                self.woken.wait();
            }
            self.sleep_flag.set_awake();
            assert!(!self.sleep_flag.is_asleep(), "only the owner sets the flag");
        }
    }
}

#[test]
fn no_worker_sleeps_through_a_message() {
    explore(|| {
        let (mut producer, consumer) = queue(2);
        let sleeper = Sleeper::new();
        let waker = Arc::clone(&sleeper);
        let sender = thread::spawn(move || {
            waker.send(0, &mut producer, 1);
            waker.send(0, &mut producer, 2);
        });
        assert_eq!(sleeper.receive(&mut [consumer], 2), [1, 2]);
        sender.join().expect("the sender does not panic");
    });
}

#[test]
fn two_senders_wake_one_sleeper() {
    explore(|| {
        let (mut first, from_first) = queue(2);
        let (mut second, from_second) = queue(2);
        let sleeper = Sleeper::new();
        let (waker, other_waker) = (Arc::clone(&sleeper), Arc::clone(&sleeper));
        let one = thread::spawn(move || waker.send(0, &mut first, 1));
        let other = thread::spawn(move || other_waker.send(1, &mut second, 2));
        let mut received = sleeper.receive(&mut [from_first, from_second], 2);
        received.sort_unstable();
        assert_eq!(received, [1, 2]);
        one.join().expect("the sender does not panic");
        other.join().expect("the sender does not panic");
    });
}

/// Adds one to the value if it is offered. Loom fails the model if two threads access the cell
/// without an order between them.
fn add_if_lent(borrower: &mut Borrower<Cell<u32>, Cell<u32>>) -> u32 {
    let added =
        borrower.borrow().map(|(value, step)| value.set(value.get() + step.get())).is_some();
    assert_eq!(added, borrower.is_holding());
    if borrower.is_wanted() {
        borrower.give_back();
    }
    u32::from(added)
}

/// The owner sleeps twice, and the borrower keeps the value between two writes unless it is wanted.
/// An owner that never gets it back appears as a deadlock.
#[test]
fn an_owner_and_a_borrower_take_turns() {
    explore(|| {
        let (mut lender, mut value) = (Lender::default(), Cell::new(0));
        let mut borrower = lender.borrower();
        let other = thread::spawn(move || add_if_lent(&mut borrower) + add_if_lent(&mut borrower));
        for _ in 0..2 {
            lender.lend(&mut value, &mut Cell::new(1), thread::yield_now);
            value.set(value.get() + 10);
        }
        let added = other.join().expect("the borrower does not panic");
        assert_eq!(value.get(), 20 + added);
    });
}

#[test]
fn two_borrowers_exclude_each_other() {
    explore(|| {
        let (mut lender, mut value) = (Lender::default(), Cell::new(0));
        let others = [lender.borrower(), lender.borrower()]
            .map(|mut borrower| thread::spawn(move || add_if_lent(&mut borrower)));
        lender.lend(&mut value, &mut Cell::new(1), thread::yield_now);
        value.set(value.get() + 10);
        let added = others.map(|other| other.join().expect("a borrower does not panic"));
        assert_eq!(value.get(), 10 + added[0] + added[1]);
    });
}

/// Explores schedules with up to three preemptions: every known lost wake-up of such a protocol
/// needs at most two.
fn explore(model: impl Fn() + Sync + Send + 'static) {
    let mut explorer = loom::model::Builder::new();
    explorer.preemption_bound = Some(3);
    explorer.check(model);
}
