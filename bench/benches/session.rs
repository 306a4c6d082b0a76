//! Benchmarks a session without sockets: bytes in, bytes out. The shard has a thousand records,
//! which fit the CPU caches, so that mostly parsing, hashing, lookup and encoding are measured.

use criterion::{Criterion, Throughput, criterion_group, criterion_main};
use ringcache_fixtures::{BATCH, FilledSession};

fn session(criterion: &mut Criterion) {
    let mut fixture = FilledSession::new();
    let mut group = criterion.benchmark_group("session, 16 requests in one buffer");
    group.throughput(Throughput::Elements(BATCH as u64));
    for (name, input) in [
        ("get", FilledSession::batch(|number| FilledSession::request("get", number, "\r\n"))),
        ("get of 16 keys", FilledSession::multiget(BATCH)),
        (
            "mg with v",
            FilledSession::batch(|number| FilledSession::request("mg", number, " v\r\n")),
        ),
        ("set", FilledSession::batch(FilledSession::set)),
        ("unknown command", FilledSession::batch(|_| b"fetch something\r\n".to_vec())),
    ] {
        group.bench_function(name, |bencher| bencher.iter(|| fixture.turn(&input)));
    }
    group.finish();
}

criterion_group!(benches, session);
criterion_main!(benches);
