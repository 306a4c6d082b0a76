//! Tests of the mesh with real threads and with full queues.

use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;

use ringcache_engine::{
    Delete, Engine, EngineOptions, Expiry, KeyHash, Now, Op, Shard, ShardId, Status, Store, Write,
};
use ringcache_uring::loan::Lender;

use super::{ConnectionId, LoanTerms, Message, mesh, queue};
use crate::limits::{MESH_BATCH_WRITES, MESH_QUEUE_MESSAGES};

fn delete(key: &[u8]) -> Write<'_> {
    Write { hash: KeyHash::of(key), key, op: Op::Delete(Delete::default()) }
}

#[test]
fn a_queue_between_threads_is_complete_and_in_order() {
    const MESSAGES: u64 = 300_000;
    let (mut producer, mut consumer) = queue::queue::<Box<u64>>(8);
    let sender = thread::spawn(move || {
        for number in 0..MESSAGES {
            let mut message = Box::new(number);
            while let Err(back) = producer.push(message) {
                message = back;
                thread::yield_now();
            }
        }
    });
    for expected in 0..MESSAGES {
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
}

#[test]
fn a_full_queue_returns_the_message() {
    let (mut producer, mut consumer) = queue::queue(2);
    assert_eq!((producer.push(1), producer.push(2), producer.push(3)), (Ok(()), Ok(()), Err(3)));
    assert_eq!(consumer.pop(), Some(1));
    assert_eq!(producer.push(3), Ok(()));
    assert_eq!((consumer.pop(), consumer.pop(), consumer.pop()), (Some(2), Some(3), None));
}

#[test]
fn messages_wait_in_order_while_the_queue_is_full() {
    let (mut ends, _wakers) = mesh::<()>(2).expect("eventfds can be created");
    let (mut receiver, mut sender) = (ends.pop().expect("two"), ends.pop().expect("two"));
    let writes = (MESH_QUEUE_MESSAGES + 3) * MESH_BATCH_WRITES;
    for number in 0..writes {
        let connection_id = ConnectionId { connection: number as u32, generation: 1 };
        sender.outbox.push(ShardId(1), connection_id, &delete(b"k"), true);
    }
    let mut expected = 0;
    while expected < writes {
        let mut woken = 0;
        sender.outbox.flush(|worker| woken += u32::from(worker == 1));
        assert_eq!(woken, 1, "the receiver has a new message");
        assert!(receiver.inbox.take_senders().eq([0]));
        while let Some(message) = receiver.inbox.take(0) {
            let Message::Writes(batch) = message else { panic!("only writes were sent") };
            for connection_id in batch.connection_ids() {
                assert_eq!(connection_id.connection as usize, expected);
                expected += 1;
            }
        }
    }
    assert!(!sender.outbox.is_blocked());
    assert!(receiver.inbox.is_empty());
    assert!(!sender.outbox.is_idle(), "the batches have not been returned");
}

/// Goal: real threads lose no update, and the owner always gets its value back.
#[test]
fn a_lent_value_has_one_user_at_a_time() {
    const BORROWED_MIN: u64 = 20_000;
    let (mut lender, mut count, is_over) = (Lender::<u64, ()>::new(), 0, AtomicBool::new(false));
    let add = |count: &mut u64| *count = std::hint::black_box(*count) + 1;
    let additions: u64 = thread::scope(|scope| {
        let borrowers = [lender.borrower(), lender.borrower()].map(|mut borrower| {
            let is_over = &is_over;
            scope.spawn(move || {
                let mut added = 0;
                while !is_over.load(Ordering::Relaxed) {
                    added += borrower.borrow().map(|(count, ())| add(count)).map_or(0, |()| 1);
                    if added % 7 == 0 || !borrower.is_holding() || borrower.is_wanted() {
                        borrower.give_back();
                        thread::yield_now();
                    }
                }
                added
            })
        });
        let mut own = 0;
        while count - own < BORROWED_MIN {
            lender.lend(&mut count, &mut (), thread::yield_now);
            add(&mut count);
            own += 1;
        }
        is_over.store(true, Ordering::Relaxed);
        own + borrowers.into_iter().map(|borrower| borrower.join().unwrap()).sum::<u64>()
    });
    assert_eq!(count, additions);
}

/// Goal: a write to a lent shard never overtakes one that is still in the mesh.
#[test]
fn a_shard_is_borrowed_only_while_it_is_lent_and_no_write_is_on_its_way() {
    let options = EngineOptions { shards: 2, ..EngineOptions::default() };
    let (_engine, mut shards) = Engine::open(&options, 1).unwrap();
    let key = (b'a'..).map(|letter| [letter]).find(|key| KeyHash::of(key).shard(2).0 == 1).unwrap();
    let (write, now) = (delete(&key), Now::from_unix_millis(1_800_000_000_000));
    let (mut ends, _) = mesh::<()>(2).unwrap();
    let [sender, owner] = &mut ends[..] else { panic!("there are two workers") };
    let outbox = &mut sender.outbox;
    assert!(outbox.write_if_lent(ShardId(1), &write, now).is_none(), "the owner is awake");
    outbox.push(ShardId(1), ConnectionId::from_bits(0), &write, false);
    owner.lender.lend(&mut shards[1], &mut LoanTerms::default(), || {
        assert!(outbox.write_if_lent(ShardId(1), &write, now).is_none(), "a batch is being filled");
        outbox.flush(|_| {});
        assert!(outbox.write_if_lent(ShardId(1), &write, now).is_none(), "a batch is in flight");
        let Some(Message::Writes(batch)) = owner.inbox.take(0) else { panic!("it was sent") };
        outbox.recycle(1, batch);
        let outcome = outbox.write_if_lent(ShardId(1), &write, now).expect("nothing is earlier");
        assert_eq!(outcome.status, Status::NotFound);
        assert!(!outbox.borrowed.end_turn(now, false), "an empty shard needs no maintenance");
    });
    assert_eq!(outbox.borrowed.take_count(), 1);
}

#[test]
fn a_write_that_has_waited_in_the_mesh_has_the_version_of_its_admission() {
    let options = EngineOptions { shards: 2, ..EngineOptions::default() };
    let (engine, mut shards) = Engine::open(&options, 1).unwrap();
    let key = (b'a'..).map(|letter| [letter]).find(|key| KeyHash::of(key).shard(2).0 == 1).unwrap();
    let admitted = Now::from_unix_millis(1_800_000_000_000);
    let (mut ends, _) = mesh::<()>(2).unwrap();
    let [sender, owner] = &mut ends[..] else { panic!("there are two workers") };
    sender.outbox.begin_turn(admitted);
    let write = Write { op: Op::Store(Store::set(b"value", 0, Expiry::NEVER)), ..delete(&key) };
    sender.outbox.push(ShardId(1), ConnectionId::from_bits(0), &write, false);
    sender.outbox.flush(|_| {});
    let Some(Message::Writes(mut batch)) = owner.inbox.take(0) else { panic!("it was sent") };
    let apply_to_lock = |_: &mut Shard, _: &Write<'_>| unreachable!("the key is no lock");
    let reader = engine.reader();
    assert!(batch.apply(&mut shards[1], &reader, None, admitted.plus(5), apply_to_lock));
    assert_eq!(shards[1].latest().unix_millis(), admitted.unix_millis);
}
