//! Benchmarks the queues between workers, with both ends in one thread. This measures the
//! instructions, but not the transfer of cache lines between cores.

use std::hint::black_box;

use criterion::{Criterion, Throughput, criterion_group, criterion_main};
use ringcache_engine::{Expiry, KeyHash, Op, ShardId, Store, Write};
use ringcache_fixtures::{VALUE_BYTES, key};
use ringcache_uring::connection::ConnectionId;
use ringcache_uring::queue::queue;
use ringcache_worker::mesh::{MeshEnd, Message, mesh};

fn queues(criterion: &mut Criterion) {
    let (mut producer, mut consumer) = queue::<u64>(256);
    let mut group = criterion.benchmark_group("queue");
    for messages in [1, 64] {
        group.throughput(Throughput::Elements(messages));
        group.bench_function(format!("push and pop {messages}"), |bencher| {
            bencher.iter(|| {
                for message in 0..messages {
                    producer.push(black_box(message)).expect("the queue is empty");
                }
                for _ in 0..messages {
                    black_box(consumer.pop().expect("the queue has messages"));
                }
            });
        });
    }
    group.finish();
}

/// Sends writes to the other worker, which returns their batch without executing them.
fn batches(criterion: &mut Criterion) {
    let (ends, _wakers) = mesh::<()>(2).expect("event descriptors can be created");
    let [mut near, mut far]: [MeshEnd<()>; 2] =
        ends.try_into().unwrap_or_else(|_| panic!("two workers have two ends"));
    let mut group = criterion.benchmark_group("mesh");
    for writes in [1, 64] {
        group.throughput(Throughput::Elements(writes));
        group.bench_function(format!("{writes} writes there and back"), |bencher| {
            bencher.iter(|| there_and_back(&mut near, &mut far, writes));
        });
    }
    group.finish();
}

fn there_and_back(near: &mut MeshEnd<()>, far: &mut MeshEnd<()>, writes: u64) {
    for number in 0..writes {
        let key = key(number);
        let op = Op::Store(Store::set(&[b'v'; VALUE_BYTES], 0, Expiry::NEVER));
        let write = Write { hash: KeyHash::of(&key), key: &key, op };
        near.outbox.push(ShardId(1), ConnectionId { connection: 0, generation: 0 }, &write, true);
    }
    near.outbox.flush(|_| {});
    while let Some(message) = far.inbox.take(0) {
        let Message::Writes(batch) = message else { panic!("only writes were sent") };
        far.outbox.return_batch(0, batch);
    }
    far.outbox.flush(|_| {});
    while let Some(message) = near.inbox.take(1) {
        let Message::Outcomes(batch) = message else { panic!("only batches come back") };
        near.outbox.recycle(1, batch);
    }
}

criterion_group!(benches, queues, batches);
criterion_main!(benches);
