//! A cache inside a program, without a server: `cargo run -p ringcache-engine --example embedded`.

use std::fs::File;
use std::io::Read;
use std::time::{SystemTime, UNIX_EPOCH};

use ringcache_engine::{
    Engine, EngineOptions, Expiry, HashSeed, KeyHash, Lookup, Now, Op, Store, Write,
};

fn main() -> Result<(), Box<dyn std::error::Error>> {
    // Once per process, before any key is hashed. The default seed is zero, which is no secret.
    let mut seed = [0; 16];
    File::open("/dev/urandom")?.read_exact(&mut seed)?;
    HashSeed(u128::from_le_bytes(seed)).set_own();

    let options = EngineOptions { memory_bytes: 64 << 20, shards: 1, ..EngineOptions::default() };
    let (engine, mut shards) = Engine::open(&options, 1)?;
    let mut reader = engine.reader();
    let now =
        Now::from_unix_millis(SystemTime::now().duration_since(UNIX_EPOCH)?.as_millis() as u64);

    let key = b"greeting";
    let hash = KeyHash::of(key);
    shards[0]
        .apply(&Write { hash, key, op: Op::Store(Store::set(b"hello", 0, Expiry::NEVER)) }, now);
    if let Lookup::Hit(record) = reader.get(hash, key, now) {
        println!("{}", String::from_utf8_lossy(record.value()));
    }
    // Call both regularly: memory is reused only after every reader has ended its turn, and
    // expiry and eviction run in `maintain`.
    reader.end_turn();
    shards[0].maintain(now);
    Ok(())
}
