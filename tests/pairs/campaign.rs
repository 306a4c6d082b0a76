//! One cluster in the setup that the manual recommends, full, through many events under pressure.

use ringcache_test_support::random::Random;
use ringcache_test_support::server::{self, Server};
use ringcache_test_support::text;

use crate::pressure::{Neighbours, load};
use crate::table::{Event, Memory, Pressure, Setup, Shape, Transport, Values};
use crate::{Run, variable};

const SETUP: Setup =
    Setup(Shape::Recommended, Memory::Compressing, Values::Medium, Transport::Tls, Event::Kill);
/// The first rounds. Later ones are random.
const SHORT_ROUND: [(Event, Pressure); 4] = [
    (Event::Restart, Pressure::PausedReaders),
    (Event::Crash, Pressure::Job),
    (Event::Move, Pressure::BusyCore),
    (Event::Kill, Pressure::PausedReaders),
];
const EVENTS: [Event; 10] = {
    use Event::{Crash, Drain, Flush, Incident, Kill, Move, Restart, Stall, Terminate};
    [Kill, Crash, Terminate, Restart, Move, Drain, Flush, Stall, Incident, Incident]
};
/// Each half of a shorter campaign does not reach the usual peaks.
const ROUNDS_FOR_GROWTH: usize = 40;

/// What a process holds between two rounds.
#[derive(Clone, Copy, Debug)]
struct Footprint {
    /// Without the pages of the program, which the kernel can drop.
    resident_mib: u64,
    descriptors: u64,
}

impl Footprint {
    fn of(node: &Server) -> Self {
        let open = std::fs::read_dir(format!("/proc/{}/fd", node.pid())).expect("it runs");
        let status =
            std::fs::read_to_string(format!("/proc/{}/status", node.pid())).expect("it runs");
        let kib = |name| {
            let line = status.lines().find_map(|line| line.strip_prefix(name)).expect(name);
            line.trim_end_matches("kB").trim().parse::<u64>().expect(name)
        };
        let resident_mib = (kib("RssAnon:") + kib("RssShmem:")) >> 10;
        Self { resident_mib, descriptors: open.count() as u64 }
    }

    fn peak(all: &[Self]) -> Self {
        let highest = |of: fn(&Self) -> u64| all.iter().map(of).max().unwrap_or(0);
        let resident_mib = highest(|it| it.resident_mib);
        Self { resident_mib, descriptors: highest(|it| it.descriptors) }
    }
}

/// Goal: the checks of every setup hold in each round, and the node that is never stopped does not
/// grow. `RINGCACHE_PAIRS_ROUNDS` sets the number of rounds.
#[test]
fn the_recommended_setup_survives_events_under_pressure() {
    survive(SETUP);
}

#[test]
fn it_survives_them_with_client_hashing() {
    survive(Setup(Shape::Listed, SETUP.1, SETUP.2, SETUP.3, SETUP.4));
}

fn survive(setup: Setup) {
    let (seed, rounds) = (variable("SEED", 1), variable("ROUNDS", SHORT_ROUND.len() as u64));
    let mut run = Run::start(setup, seed).expect("it needs no other program");
    let (mut random, mut footprints) = (Random(seed), Vec::new());
    for round in 0..rounds {
        if round == 0 || run.event() == Event::Flush {
            fill(&run, &mut random);
        }
        let drawn = (*random.pick(&EVENTS), *random.pick(Pressure::ALL));
        let (event, pressure) = SHORT_ROUND.get(round as usize).copied().unwrap_or(drawn);
        // The clients' list decides where slots are.
        let event =
            if (setup.0, event) == (Shape::Listed, Event::Move) { Event::Stall } else { event };
        let held = Footprint::of(run.deployment.nodes.node(0));
        println!("round {round} of seed {seed}: {event:?} under {pressure:?}; {held:?}");
        footprints.push(held);
        run.deployment.setup.4 = event;
        let node = run.deployment.nodes.node(0).address().clone();
        let keys = run.writers.keys();
        let start = || Neighbours::start(pressure, &node, keys, random.next() >> 8);
        run.disturb_and_check(pressure, start);
    }
    let (earlier, later) = footprints.split_at(footprints.len() / 2);
    let (before, after) = (Footprint::peak(earlier), Footprint::peak(later));
    println!("the peaks of both halves: {before:?}, {after:?}");
    if footprints.len() >= ROUNDS_FOR_GROWTH {
        let mut asked = run.deployment.nodes.node(0).launch.command();
        let needed = text(&server::run(asked.arg("--memory-needed")).stdout);
        assert!(after.resident_mib <= needed.trim().parse().expect("MiB"), "more than {needed}");
        assert!(after.resident_mib <= before.resident_mib * 11 / 10, "the memory grows");
        assert!(after.descriptors <= before.descriptors * 11 / 10, "descriptors leak");
    }
}

/// Goal: a replica follows whatever its primary accepts, although both must compress it.
#[test]
fn a_loading_job_causes_no_full_copy() {
    let run = Run::start(SETUP, 1).expect("it needs no other program");
    // With `semi-sync`, the job would wait for the replica in any case.
    run.deployment.nodes.set("replication-mode", "async");
    // A job whose writes are forwarded is too slow to outrun compression.
    let nodes = &run.deployment.nodes;
    let primary = nodes.primary();
    nodes.json(&format!("move 0-16383 {} --evict", nodes.address(primary)));
    let mut random = Random(1);
    // A busy machine can cause a failover at any time, but not in each of three attempts.
    let is_followed = (0..3).any(|_| {
        let (before, bytes) = (run.deployment.full_copies(), 12 * run.deployment.cache_bytes());
        load(&mut nodes.node(primary).connect(), &mut random, |stored| stored < bytes);
        run.write_and_hold();
        run.deployment.full_copies() == before
    });
    assert!(is_followed, "each job has caused a full copy");
    assert!(run.deployment.nodes.running().any(|node| node.stat_number("evictions") > 0));
    run.writers.assert_nothing_wrong(run.deployment.serving());
}

/// Turns the cache over, and then lets the writers store their keys again.
fn fill(run: &Run, random: &mut Random) {
    let bytes = 4 * run.deployment.cache_bytes();
    load(&mut run.deployment.serving().connect(), random, |stored| stored < bytes);
    run.write_and_hold();
}
