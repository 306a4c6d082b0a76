//! Measures the memory overhead per record in a full cache, for four value sizes. The limits detect
//! changes of the byte formats that cost memory.

use ringcache_engine::{Engine, EngineOptions, Expiry, KeyHash, Now, Op, Store, Write};

const KEY_BYTES: u64 = 20;

/// Bytes per record in addition to key and value, measured after all first records were evicted.
fn overhead_per_record(memory_bytes: u64, value_bytes: u64) -> f64 {
    let options = EngineOptions { memory_bytes, ..EngineOptions::default() };
    let (engine, mut shards) = Engine::open(&options, 1).expect("memory");
    let mut reader = engine.reader();
    let now = Now::from_unix_millis(1_800_000_000_000);
    let value = vec![7; value_bytes as usize];
    for number in 0..memory_bytes * 3 / (KEY_BYTES + value_bytes + 40) {
        let key = format!("key:{number:016}");
        let op = Op::Store(Store::set(&value, 0, Expiry::NEVER));
        shards[0].apply(&Write { hash: KeyHash::of(key.as_bytes()), key: key.as_bytes(), op }, now);
        if number.is_multiple_of(64) {
            shards[0].maintain(now);
            reader.end_turn();
        }
    }
    let stats = engine.stats(shards[0].id());
    assert!(stats.evictions > 0, "the cache is full");
    assert!(engine.memory_used() <= memory_bytes);
    memory_bytes as f64 / stats.items as f64 - (KEY_BYTES + value_bytes) as f64
}

#[test]
fn a_full_cache_has_little_overhead() {
    // Larger values need more memory, or the unused ends of slabs would distort the result.
    for (megabytes, value_bytes, most) in
        [(64, 10, 44.0), (64, 64, 44.0), (256, 200, 44.0), (256, 1000, 44.0)]
    {
        let overhead = overhead_per_record(megabytes << 20, value_bytes);
        println!("{value_bytes}-byte values in {megabytes} MiB: {overhead:.1} extra bytes");
        assert!(overhead <= most, "{overhead:.1} bytes of overhead with {value_bytes}-byte values");
    }
}
