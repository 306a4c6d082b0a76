//! Expiry on a node whose system clock is set repeatedly.

use std::collections::HashMap;

use ringcache_engine::Now;

use super::{Random, SHARDS, World};

const STEADY_MILLIS: u64 = 200_000_000_000;
const WALL_MILLIS: u64 = 1_800_000_000_000;
/// Differences between the wall clock and the true time, in seconds.
const STEPS: [i64; 5] = [0, 3600, -3600, 2 * 86_400, -2 * 86_400];

#[test]
fn times_to_live_do_not_depend_on_the_wall_clock() {
    for seed in 0..20 {
        let mut random = Random(seed);
        let mut world = World::new(SHARDS[random.index(3)]);
        // For each key, the second at which it expires, and whether the wall clock decides that
        // instead of the steady clock.
        let mut expected: HashMap<usize, (u64, bool)> = HashMap::new();
        let (mut second, mut ahead) = (0u64, 0i64);
        for _ in 0..2000 {
            let wall = (WALL_MILLIS / 1000 + second).saturating_add_signed(ahead);
            world.now = Now::of_clocks(STEADY_MILLIS + second * 1000, wall * 1000);
            let key = random.index(50);
            let ttl = 1 + random.index(900) as u64;
            match random.index(8) {
                0 => second += random.index(100) as u64,
                1 => ahead = STEPS[random.index(STEPS.len())],
                2 => {
                    world.ask(format!("set k{key} 0 {ttl} 1\r\nx\r\n"));
                    expected.insert(key, (second + ttl, false));
                }
                3 => {
                    world.ask(format!("set k{key} 0 {} 1\r\nx\r\n", wall + ttl));
                    expected.insert(key, (wall + ttl, true));
                }
                _ => {
                    let left = expected.get(&key).map_or(0, |(end, by_wall)| {
                        end.saturating_sub(if *by_wall { wall } else { second })
                    });
                    let reply = world.ask(format!("mg k{key} t\r\n"));
                    let wanted =
                        if left == 0 { "EN\r\n".to_owned() } else { format!("HD t{left}\r\n") };
                    assert_eq!(String::from_utf8_lossy(&reply), wanted, "seed {seed}, key {key}");
                    if left == 0 {
                        // A record that was reclaimed does not return when the clock is set back.
                        expected.remove(&key);
                        world.ask(format!("delete k{key}\r\n"));
                    }
                }
            }
        }
    }
}
