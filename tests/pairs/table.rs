//! The features that are tested together, and a list of setups in which each pair of them occurs. A
//! new feature adds its value here, and its flags or its event in `deployment`.

use std::collections::BTreeSet;

use ringcache_test_support::random::Random;

macro_rules! axis {
    ($(#[$comment:meta])* $name:ident: $($value:ident),*) => {
        $(#[$comment])*
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum $name { $($value),* }

        impl $name {
            pub const ALL: &[$name] = &[$($name::$value),*];
        }
    };
}

axis! {
    /// The nodes. A cluster has two groups of a primary and a replica. `Proxied` is `Voters`
    /// with a `read-lag`, whose clients use a `--proxy`. `Recommended` is `Voters` with a spare and
    /// `--keep always`. `Hashing` is `Voters` with `--client-hashing` for its first two nodes, and
    /// `Listed` is `Recommended` with that flag.
    Shape: Single, Replica, Peers, Voters, Etcd, Proxied, Hashing, Recommended, Listed
}
axis! {
    /// All but `Roomy` have less `-m` than the keys need. `Refusing` is `-M`. `Compressing` evicts
    /// too.
    Memory: Roomy, Evicting, Refusing, Flash, Unequal, Compressing
}
axis! {
    /// `Expiring` values are small, and some of them live for a few seconds.
    Values: Small, Medium, Large, Expiring
}
axis! {
    /// `Tls` and `SlowLink` are about the links between nodes.
    Transport: Uring, Epoll, Tls, SlowLink
}
axis! {
    /// What happens to a primary. `Restart` keeps its records with `-e`, and `Reboot` loses that
    /// file. `Renew` replaces the authority and all certificates before a restart. `Pause` stops
    /// the disk with the files of all nodes. `StalledLog` is `Terminate` while no log is read.
    /// After a `Crash`, the node starts at once with its memory file. An `Incident` is a random
    /// `Fault` of the kit. `Stall` suspends it for longer than a failover takes.
    Event: Kill, Terminate, Restart, Move, Drain, Restore, Flush, Reboot, Renew, Pause, StalledLog,
    Crash, Incident, Stall
}
axis! {
    /// What other users of the machine do during an event of the campaign. A `Job` loads new keys
    /// at full speed.
    Pressure: None, Job, PausedReaders, BusyCore
}

/// One value of each axis.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Setup(pub Shape, pub Memory, pub Values, pub Transport, pub Event);

impl Setup {
    pub fn is_cluster(self) -> bool {
        !matches!(self.0, Shape::Single | Shape::Replica | Shape::Peers)
    }

    /// Whether the nodes keep their records in a crash, and have a spare.
    pub fn is_recommended(self) -> bool {
        matches!(self.0, Shape::Recommended | Shape::Listed)
    }

    fn is_possible(self) -> bool {
        let Setup(shape, memory, _, transport, event) = self;
        let needs_links =
            memory == Memory::Unequal || matches!(transport, Transport::Tls | Transport::SlowLink);
        // The campaign has these shapes and events.
        (!self.is_recommended() && !matches!(event, Event::Crash | Event::Incident))
            && (shape != Shape::Single || !needs_links)
            // The clients' list decides where slots are.
            && (shape != Shape::Hashing || event != Event::Move)
            && (event != Event::Renew || transport == Transport::Tls)
            && (self.is_cluster() || !matches!(event, Event::Move | Event::Drain | Event::Stall))
    }

    /// Its pairs of values. An event counts as two features, because a cluster handles it by
    /// itself, and an operator does for other nodes.
    fn pairs(self) -> impl Iterator<Item = [usize; 2]> {
        let Setup(shape, memory, values, transport, event) = self;
        let event = 2 * event as usize + usize::from(self.is_cluster());
        let own = [shape as usize, memory as usize, values as usize, transport as usize, event];
        let feature = move |axis: usize| 100 * axis + own[axis];
        (0..own.len()).flat_map(move |one| (0..one).map(move |other| [one, other].map(feature)))
    }
}

/// All possible setups.
pub fn all() -> Vec<Setup> {
    let mut all = Vec::new();
    for (&shape, &memory) in product(Shape::ALL, Memory::ALL) {
        for (&values, &transport) in product(Values::ALL, Transport::ALL) {
            all.extend(Event::ALL.iter().map(|it| Setup(shape, memory, values, transport, *it)));
        }
    }
    all.retain(|setup| setup.is_possible());
    all
}

fn product<'a, A, B>(first: &'a [A], second: &'a [B]) -> impl Iterator<Item = (&'a A, &'a B)> {
    first.iter().flat_map(move |one| second.iter().map(move |other| (one, other)))
}

/// Setups that together have every possible pair. Each is the one that adds the most pairs, and the
/// seed decides between equal ones.
pub fn covering(seed: u64) -> Vec<Setup> {
    let (all, mut random, mut chosen) = (all(), Random(seed), Vec::new());
    let mut missing: BTreeSet<_> = all.iter().flat_map(|setup| setup.pairs()).collect();
    while !missing.is_empty() {
        let gain = |setup: &Setup| setup.pairs().filter(|pair| missing.contains(pair)).count();
        let best = *all.iter().max_by_key(|it| (gain(it), random.next())).expect("there are some");
        best.pairs().for_each(|pair| _ = missing.remove(&pair));
        chosen.push(best);
    }
    chosen
}

#[test]
fn few_setups_have_every_possible_pair() {
    let chosen = covering(1);
    let pairs = |all: &[Setup]| BTreeSet::from_iter(all.iter().flat_map(|setup| setup.pairs()));
    assert_eq!(pairs(&chosen), pairs(&all()));
    let of_one_memory = all().into_iter().filter(|it| it.1 == Memory::Roomy);
    let events = BTreeSet::from_iter(of_one_memory.map(|it| (it.4 as u8, it.is_cluster())));
    let least = events.len() * Memory::ALL.len();
    assert!(chosen.len() < least + 5, "{} setups, and at least {least} are needed", chosen.len());
}
