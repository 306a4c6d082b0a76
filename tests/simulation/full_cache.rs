//! Nodes of equal size that have turned over ten times under skewed reads. Broken links and
//! failovers must not remove a record that was stored or read again within the last third of a
//! turnover.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use ringcache_engine::{Expiry, KeyHash, Op, Status, Store, Write};

use crate::clients::PendingWrite;
use crate::node::{Node, NodeConfig};
use crate::world::World;

const MEMORY: u64 = 2 << 20;
static VALUE: [u8; 6000] = [7; 6000];

struct FullCache {
    world: World,
    written: u64,
    /// The written bytes at the last use of each key.
    used: BTreeMap<String, u64>,
    unread: BTreeSet<String>,
}

impl FullCache {
    fn new(seed: u64) -> Self {
        let mut world = World::new(seed, false);
        let first = world.nodes[0].config;
        for index in 0..world.nodes.len() {
            let config = NodeConfig { index, memory_bytes: MEMORY, window_bytes: 1 << 20, ..first };
            world.nodes[index] = Node::start(config, (index > 0).then_some(0), &mut world.random);
        }
        world.oracle.evicts = true;
        Self { world, written: 0, used: BTreeMap::new(), unread: BTreeSet::new() }
    }

    /// Lets some time pass, and waits for the replicas.
    fn settle(&mut self, steps: u32, pause: Duration) {
        let is_settled = (0..10_000).any(|step| {
            self.world.step(pause);
            step >= steps && self.world.is_in_sync()
        });
        assert!(is_settled, "the replicas do not catch up");
    }

    fn request(&mut self) {
        let Self { world, written, used, unread } = self;
        let rank =
            ((world.random.below(1 << 20) as f64 / f64::from(1 << 20)).powi(5) * 1e4) as usize;
        let (name, moment) =
            (format!("page:{rank}"), world.nodes[world.primary].moment(world.wall(), world.at));
        let (primary, key) = (&mut world.nodes[world.primary], name.as_bytes());
        if !primary.read(key, moment.now) {
            let unused = used.get(&name).map_or(MEMORY, |at| *written - at);
            assert!(unused >= MEMORY / 3, "{name} was evicted {unused} bytes after its use");
            let value = &VALUE[..[200, 900, 900, 6000][rank % 4]];
            let write = Write {
                hash: KeyHash::of(key),
                key,
                op: Op::Store(Store::set(value, 0, Expiry::NEVER)),
            };
            let reply = primary.write(world.issued.len() as u32, &write, moment);
            world.issued.push(PendingWrite::Other);
            if reply.is_some_and(|reply| reply.status != Status::Stored) {
                return;
            }
            *written += value.len() as u64 + 40;
            unread.insert(name.clone());
        } else if unread.remove(&name) {
            return;
        }
        used.insert(name, *written);
    }

    fn serve(&mut self, turnovers: u64) {
        let end = self.written + turnovers * MEMORY;
        while self.written < end {
            self.settle(16, Duration::from_millis(1));
            (0..20).for_each(|_| self.request());
            if self.world.random.one_in(100) {
                self.world.network.cut_all(self.world.primary);
            }
        }
    }
}

#[test]
fn recent_records_survive_failovers() {
    for seed in 1..=6 {
        println!("seed {seed}");
        let mut cache = FullCache::new(seed);
        cache.serve(10);
        for _ in 0..3 {
            cache.settle(150, Duration::from_millis(20));
            assert!(cache.world.fail_over(false));
            cache.serve(1);
        }
    }
}
