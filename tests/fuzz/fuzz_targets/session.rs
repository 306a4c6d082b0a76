//! Arbitrary bytes to a session, split arbitrarily, on a node with one shard and on one with three:
//! no panic, no request without a reply, and the same replies from both, because the shard of a key
//! must not matter.

#![no_main]

mod world;

use libfuzzer_sys::fuzz_target;
use ringcache_node::config::Config;
use world::World;

/// Whether a longer line is truncated depends on how the input is split.
const COMPARABLE_LINE_BYTES: usize = 1_000;

fuzz_target!(|data: &[u8]| {
    let Some((&pieces, input)) = data.split_first() else { return };
    let whole = World::new(1, Config::default()).play(input, usize::MAX);
    let split = World::new(3, Config::default()).play(input, 1 + usize::from(pieces));
    if is_comparable(input) {
        assert_eq!(whole.escape_ascii().to_string(), split.escape_ascii().to_string());
    }
});

/// Whether the replies of two nodes must be equal: they have no CAS uniques, statistics or
/// truncated lines. Another target tests frames.
fn is_comparable(input: &[u8]) -> bool {
    let has = |part: &[u8]| input.windows(part.len()).any(|window| window == part);
    let depends_on_node =
        [&b"gets"[..], b"dump", b"gats", b"cas", b"stats", b"me", b" c", b" E", b" C"]
            .into_iter()
            .any(has);
    let is_frames = input.first() == Some(&0x80);
    !depends_on_node
        && !is_frames
        && input.split(|byte| *byte == b'\n').all(|line| line.len() < COMPARABLE_LINE_BYTES)
}
