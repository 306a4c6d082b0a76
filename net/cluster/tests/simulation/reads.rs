//! Reads from copies and replicas, at members and at proxies, with the shipped rules.
//!
//! Goal: a hit has every write that was acknowledged more than `read-lag` before the read, and
//! every acknowledged write of its reader. Method: `reader` does what a worker does around the
//! rules, and each hit is compared with the history of its key.

mod reader;

use std::sync::Mutex;
use std::time::Duration;

use ringcache_cluster::reads::ReadRules;
use ringcache_cluster::{WithoutMajority, settings};

use crate::cluster::random_options;
use crate::machine::{MS, Micros};
use crate::random::Random;
use crate::records::KEYS;
use crate::scenarios::{newest, options, started};
use crate::world::World;
use reader::{Hits, Letter, Post, Reader};

const PROXIES: usize = 2;
/// The time between two turns of the readers.
const STEP: Micros = 3 * MS;

struct Reading {
    world: World,
    lag: Micros,
    /// One for each machine, and then the proxies.
    readers: Vec<Reader>,
    post: Post,
    /// For each key, since when each version has been acknowledged.
    history: [Vec<(Micros, u64)>; KEYS],
}

impl Reading {
    fn new(world: World) -> Self {
        let known = newest(&world);
        let rules = ReadRules::of(&known);
        let lag = rules.map_or(Duration::ZERO, |rules| rules.lag).as_micros() as Micros;
        let readers = (0..world.machines.len() + PROXIES).map(|at| Reader::new(at, &world));
        let (readers, post) = (readers.collect(), Post::default());
        Self { world, lag, readers, post, history: Default::default() }
    }

    /// The oldest version that a read may return if it begins now and may lag by this time.
    fn oldest(&self, key: usize, lag: Micros) -> u64 {
        let acknowledged =
            self.history[key].iter().rev().find(|(at, _)| at + lag <= self.world.now);
        acknowledged.map_or(0, |(_, version)| *version)
    }

    /// Each reader has a turn, in which this share of them reads, and this share writes.
    fn step(&mut self, reads: usize, writes: usize) {
        self.world.run_for(STEP);
        for (key, history) in self.history.iter_mut().enumerate() {
            let version = self.world.oracle.replicated(key);
            if history.last().is_none_or(|(_, last)| version > *last) {
                history.push((self.world.now, version));
            }
        }
        let mut letters = self.post.take_due(self.world.now);
        for at in 0..self.readers.len() {
            let (key, may_lag) = (self.world.random.index(KEYS), self.world.random.percent(80));
            let oldest = self.oldest(key, if may_lag { self.lag } else { 0 });
            let (world, post, reader) = (&mut self.world, &mut self.post, &mut self.readers[at]);
            if !reader.begin_turn(world) {
                continue;
            }
            for Letter { from, message, .. } in letters.extract_if(.., |letter| letter.to == at) {
                reader.receive(from, message, world, post);
            }
            if world.random.percent(reads) {
                reader.read((key, may_lag), oldest, world, post);
            }
            if world.random.percent(writes) {
                reader.write(key, world);
            }
            reader.end_turn(world, post);
        }
        // They wait for a process that is suspended.
        letters.retain(|letter| self.world.machines[letter.to].process.is_some());
        self.post.letters.extend(letters);
    }

    fn run(&mut self, time: Micros, reads: usize, writes: usize) {
        (0..time / STEP).for_each(|_| self.step(reads, writes));
    }

    fn hits(&self) -> Hits {
        let all = self.readers.iter().map(|reader| reader.hits);
        all.fold([0; 3], |sum, hits| std::array::from_fn(|at| sum[at] + hits[at]))
    }

    fn proxies_know_the_newest_topology(&self) -> bool {
        let mut proxies = self.readers.iter().rev().take(PROXIES);
        proxies.all(|proxy| proxy.epoch() == newest(&self.world).epoch)
    }
}

#[test]
fn no_read_is_older_than_the_lag_under_random_faults() {
    let totals = Mutex::new([0; 3]);
    crate::run_seeds(100, |seed| {
        let mut random = Random(seed);
        let mut options = random_options(&mut random);
        let lag = ["0", "20ms", "100ms", "2s"][seed as usize % 4];
        for (name, value) in [("read-lag", lag), ("read-wait", "1s")] {
            settings::set(&mut options.settings, name, value).expect("valid");
        }
        let options = if seed % 5 == 4 { crate::store::with_store(options) } else { options };
        let mut world = World::new(random.next(), options);
        world.start_in_any_order();
        world.await_healing();
        world.links.entry_time = random.percent(30).then_some(10 * MS);
        let mut reading = Reading::new(world);
        for _ in 0..200 {
            let world = &mut reading.world;
            let at = random.index(world.machines.len());
            match random.index(100) {
                0..=2 => world.inject_fault(at),
                3..=6 => world.move_slots(),
                7..=9 => world.start_if_stopped(at),
                _ => {}
            }
            reading.run(5 * STEP, 60, 3);
        }
        let (mut totals, hits) = (totals.lock().expect("no panic with the lock"), reading.hits());
        totals.iter_mut().zip(hits).for_each(|(total, count)| *total += count);
    });
    let [checked, copied, replicated] = totals.into_inner().expect("no panic with the lock");
    println!("{checked} hits after a check, {copied} at once, {replicated} on replicas");
    let is_one_seed = std::env::var(crate::SINGLE_SEED).is_ok();
    assert!(is_one_seed || checked.min(copied).min(replicated) > 0);
}

fn with_lag(machines: usize, replicas: u8) -> Reading {
    let mut options = options(machines, replicas, WithoutMajority::Serve);
    settings::set(&mut options.settings, "read-lag", "100ms").expect("valid");
    Reading::new(started(1, options))
}

#[test]
fn an_idle_replica_answers_reads() {
    let mut reading = with_lag(2, 1);
    (0..KEYS).for_each(|key| reading.world.use_key(key));
    reading.run(500 * MS, 0, 0);
    reading.run(500 * MS, 100, 0);
    assert!(reading.hits()[2] > 0, "{:?}", reading.hits());
}

/// Goal: a node that was replaced without knowing it keeps no proxy from the new topology.
#[test]
fn a_proxy_leaves_a_deposed_primary() {
    for deposed in 0..3 {
        let mut reading = with_lag(3, 2);
        reading.run(500 * MS, 0, 0);
        let before = newest(&reading.world).epoch;
        reading.world.isolate(deposed, 60_000 * MS, true, true);
        reading.run(4_000 * MS, 0, 0);
        assert!(
            newest(&reading.world).epoch > before && reading.proxies_know_the_newest_topology()
        );
    }
}
